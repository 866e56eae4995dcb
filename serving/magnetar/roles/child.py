"""Child processes of Magnetar, which exit with their parent and receive Ctrl-C only through it.

`workers.py` starts brokers this way. The CLI starts the cluster of `magnetar bench --local` this way, and calls
`end_with_parent` in each server process.
"""

import ctypes
import os
import signal
import sys
import threading
import time

from magnetar.roles.systemd import NOTIFY_SOCKET

MAGNETAR = (sys.executable, "-m", "magnetar.cli.main")

PARENT = "MAGNETAR_PARENT"
"""The environment variable with the process id of a child's parent."""

PARENT_CHECK_S = 0.5

PR_SET_PDEATHSIG = 1
"""The option, from Linux's prctl.h, that sets the signal a process receives when its parent exits."""


def child_environment(**defaults: str) -> dict[str, str]:
    """Returns the environment for a child that must exit with this process, and must not notify systemd."""
    inherited = {name: value for name, value in os.environ.items() if name != NOTIFY_SOCKET}
    return {**defaults, **inherited, PARENT: str(os.getpid())}


def end_with_parent() -> None:
    """Asks the kernel to send SIGTERM to this process when its parent exits for any reason.

    A child calls this before anything else. The parent could make the request between fork and exec, but running code
    in a forked copy of a process with gRPC threads is unsafe.
    """
    parent = os.environ.pop(PARENT, "")
    if parent:
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
        else:
            threading.Thread(target=_stop_when_orphaned, args=(int(parent),), name="parent", daemon=True).start()
        if str(os.getppid()) != parent:
            sys.exit(1)


def _stop_when_orphaned(parent: int) -> None:
    """Emulates PR_SET_PDEATHSIG on systems other than Linux, by checking whether the parent's process id has
    changed.
    """
    while os.getppid() == parent:
        time.sleep(PARENT_CHECK_S)
    os.kill(os.getpid(), signal.SIGTERM)
