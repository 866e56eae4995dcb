"""Magnetar's processes that another one starts: they end with it, and only through it does Ctrl-C reach them.

`workers.py` starts brokers this way. The command starts the cluster of `magnetar bench --local`, and calls
`end_with_parent` in each server process.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

MAGNETAR = (sys.executable, "-m", "magnetar.cli.main")

PARENT = "MAGNETAR_PARENT"
"""The environment variable with the process id of a child's parent."""

PR_SET_PDEATHSIG = 1
"""From Linux's prctl.h: the signal a process gets when its parent has ended."""


def child_environment(**defaults: str) -> dict[str, str]:
    """The environment for a process that ends with this one."""
    return {**defaults, **os.environ, PARENT: str(os.getpid())}


def end_with_parent() -> None:
    """Has the kernel send SIGTERM to this process when its parent has ended, however that happens.

    A child calls it first of all. Its parent could do so between fork and exec, but that code would run in a copy of a
    process with gRPC's threads.
    """
    parent = os.environ.pop(PARENT, "")
    if parent:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        if str(os.getppid()) != parent:
            sys.exit(1)
