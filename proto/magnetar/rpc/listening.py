"""Gives the host `::` the same meaning on every port that gRPC gives it: all addresses of IPv6 and of IPv4."""

import socket


def bindable(host: str) -> str:
    """Returns the host without brackets. On a machine without IPv6, `::` becomes 0.0.0.0."""
    host = host.strip("[]")
    return "0.0.0.0" if host == "::" and not socket.has_dualstack_ipv6() else host


def listening_socket(host: str, port: int, backlog: int) -> socket.socket:
    """Opens a TCP socket that listens. Raises OSError."""
    host = bindable(host)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=backlog, dualstack_ipv6=host == "::")
