"""Parses server addresses of the form host:port, where an IPv6 host is in brackets.

Pure: this module does no I/O.
"""

import re
from ipaddress import AddressValueError, IPv6Address, ip_address

PORT_MAX = 65_535
BROKER_PORT = 7650


def split_address(text: str, *, port_min: int = 0, usual_port: int = BROKER_PORT) -> tuple[str, int]:
    """Returns the host, including any brackets, and the port. For a listening server, port 0 means any free port.

    Raises:
        ValueError: The address is invalid. The message shows how it should have been written.
    """
    host, _, port = text.rpartition(":")
    named = re.fullmatch(r"[^\s\[\]/:]+", host) or (host[:1] + host[-1:] == "[]" and _is_ipv6(host[1:-1]))
    if not named or not port:
        raise ValueError(f"must be host:port, such as {_corrected(text, usual_port)}")
    if not re.fullmatch(r"[0-9]{1,6}", port) or not port_min <= int(port) <= PORT_MAX:
        raise ValueError(
            f"must be host:port with a port of {port_min} to {PORT_MAX}, such as {_corrected(text, usual_port)}"
        )
    return host, int(port)


def bracketed(host: str) -> str:
    """Returns a host in the form that precedes a port, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def is_loopback_address(address: str) -> bool:
    """Returns whether host:port means a different server on every machine."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _corrected(text: str, usual_port: int) -> str:
    """Guesses the intended address from a URL, a host or port alone, or an IPv6 address without brackets."""
    rest = re.sub(r"^\w+://|/.*$", "", text.strip())
    host, _, port = rest.rpartition(":")
    if not re.fullmatch(r"[0-9]{4,5}", port) or int(port) > PORT_MAX:
        host, port = rest, str(usual_port)
    if _is_ipv6(host.strip("[]")):
        return f"[{host.strip('[]')}]:{port}"
    if _is_ipv6(rest):
        return f"[{rest}]:{usual_port}"
    name = re.match(r"(?!\d+$)[\w.-]+", host.strip("[]"))
    return f"{name[0] if name else 'localhost'}:{port}"


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except AddressValueError:
        return False
    return True
