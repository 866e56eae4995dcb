"""Tells systemd that a server has started, as units with `Type=notify` expect (see sd_notify(3))."""

import os
import socket
from contextlib import suppress

NOTIFY_SOCKET = "NOTIFY_SOCKET"
SEND_S = 5.0


def notify_ready() -> None:
    """Reports that the process serves. Does nothing if no service manager has asked for that."""
    address = os.environ.get(NOTIFY_SOCKET, "")
    if address.startswith(("/", "@")):
        # A server must not fail because it inherited the variable from a service that has ended.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(SEND_S)
            manager.sendto(b"READY=1", "\0" + address[1:] if address[0] == "@" else address)
