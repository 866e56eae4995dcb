"""Makes the clock, random numbers, host name and process id of this process depend only on the seed.

The code under test gets its clock and randomness as arguments. This module covers libraries, and default arguments that
were overlooked, which would otherwise use the operating system. It replaces functions of the standard library, so use
it only in a process that runs one seed and then exits.
"""

import os
import random
import socket
import time
from typing import Any

from simulation.loop import SimulatedLoop

EPOCH_S = 1_700_000_000
"""The time at which every simulated clock starts."""
PID = 4711
"""Clients send it, and the transcript has the sizes of frames."""


def take_over(seed: int, loop: SimulatedLoop) -> None:
    """From now on nothing in this process reads a real clock or a real random number."""
    source = random.Random(f"entropy {seed}")
    original = random.Random

    class SeededRandom(original):  # type: ignore[misc,valid-type]
        def __init__(self, x: Any = None) -> None:
            super().__init__(source.getrandbits(64) if x is None else x)

    random.seed(f"module {seed}")
    random.Random = SeededRandom  # type: ignore[misc]
    os.urandom = source.randbytes
    os.getpid = lambda: PID
    socket.gethostname = lambda: "simulated"
    random._urandom = source.randbytes  # type: ignore[attr-defined]
    for name in ("monotonic", "perf_counter"):
        setattr(time, name, loop.time)
        setattr(time, f"{name}_ns", lambda: int(loop.time() * 1e9))
    time.thread_time = time.process_time = lambda: 0.0
    time.time = lambda: EPOCH_S + loop.time()
    time.time_ns = lambda: int((EPOCH_S + loop.time()) * 1e9)
