"""Allocates ports for servers that cannot pick a free port, or whose port must be known before they start."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from random import SystemRandom

FIRST, END = 20_000, 32_000
"""Outside of the range from which the system takes ports for connections: none of those takes it meanwhile."""


def free_ports(count: int) -> list[int]:
    """They follow each other."""
    while True:
        first = SystemRandom().randrange(FIRST, END)
        ports = list(range(first, first + count))
        with ExitStack() as bound:
            try:
                for port in ports:
                    bound.enter_context(socket.create_server(("127.0.0.1", port)))
            except OSError:
                continue
        return ports


def free_port() -> int:
    return free_ports(1)[0]
