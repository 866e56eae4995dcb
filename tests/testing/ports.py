"""Allocates ports for servers that cannot pick a free port, or whose port must be known before they start.

A port looks free until its server starts, and again while the server restarts. All test processes of a user therefore
take their ports in turn from one range, and keep the position in a file.
"""

import fcntl
import os
import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path
from random import SystemRandom

FIRST, END = 10_100, 19_000
"""Below the ports that the tests of released versions pick at random, and those that the system gives to connections.
Browsers refuse port 10080.
"""

SPARE = 8
"""How many ports are skipped after each allocation, because a server's workers listen on the ports after its own."""

POSITION = Path(tempfile.gettempdir()) / f"magnetar-test-ports-{os.getuid()}"


def free_ports(count: int) -> list[int]:
    """Returns consecutive ports, which are not returned again until the whole range has been used."""
    for _ in range(FIRST, END, count + SPARE):
        first = _take(count + SPARE)
        if _are_free(ports := list(range(first, first + count))):
            return ports
    raise OSError(f"there are no {count} free consecutive ports between {FIRST} and {END}")


def free_port() -> int:
    return free_ports(1)[0]


def _take(count: int) -> int:
    with POSITION.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        first = int(file.read() or SystemRandom().randrange(FIRST, END))
        if not FIRST <= first <= END - count:
            first = FIRST
        file.truncate(0)
        file.write(str(first + count))
        file.flush()
        fcntl.flock(file, fcntl.LOCK_UN)  # Closing is not enough if another thread has forked meanwhile.
    return first


def _are_free(ports: list[int]) -> bool:
    with ExitStack() as bound:
        try:
            for port in ports:
                bound.enter_context(socket.create_server(("127.0.0.1", port)))
        except OSError:
            return False
    return True
