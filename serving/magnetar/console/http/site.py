"""The URL at which users reach a console, and the host check and cookie name derived from it.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from urllib.parse import urlsplit

LOOPBACK = ("127.0.0.1", "localhost", "[::1]")
PORT_OF = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Site:
    """The scheme and host of a console's URL.

    Attributes:
        scheme: `http` or `https`.
        host: The host, with its port unless that is the default. Empty means any loopback name of this machine.
    """

    scheme: str = "http"
    host: str = ""

    def is_meant(self, host: str) -> bool:
        """Returns whether a request with this `Host` header is addressed to the console.

        Without this check, any web page could read the cluster through a name of its own that resolves to the console's
        address (DNS rebinding).
        """
        if self.host:
            return host.lower().removesuffix(f":{PORT_OF[self.scheme]}") == self.host
        return without_port(host) in LOOPBACK

    @property
    def cookie(self) -> str:
        """The name of the login cookie.

        The name includes the port, because browsers send a host's cookies to all its ports. The `__Host-` prefix keeps
        other hosts from setting the cookie.
        """
        port = self.host.rpartition(":")[2]
        name = f"magnetar-{port}" if port.isdecimal() else "magnetar"
        return f"__Host-{name}" if self.scheme == "https" else name

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}"


def site_of(url: str) -> Site:
    """Parses and validates the URL of a console. Raises ValueError."""
    try:
        parts = urlsplit(url.strip())
        host = parts.netloc.lower().removesuffix(f":{parts.port}") if parts.port else parts.netloc.lower().rstrip(":")
    except ValueError:
        raise ValueError(f"the URL is not valid: use one such as https://console.example (url=`{url}`)") from None
    is_whole = parts.scheme in PORT_OF and parts.hostname and "@" not in host
    if not is_whole or parts.path not in ("", "/") or parts.query or parts.fragment:
        raise ValueError(f"the console's URL must have the form https://HOST or https://HOST:PORT (url=`{url}`)")
    if parts.scheme == "http" and host not in LOOPBACK:
        raise ValueError(
            f"the console's URL must begin with https://, because users send their tokens to it (url=`{url}`)"
        )
    port = f":{parts.port}" if parts.port and parts.port != PORT_OF[parts.scheme] else ""
    return Site(parts.scheme, host + port)


def without_port(host: str) -> str:
    name, colon, port = host.rpartition(":")
    return name if colon and port.isdecimal() else host
