"""Suspends a process, which then looks to its clients like a frozen machine."""

import signal
import subprocess
import time
from contextlib import suppress
from typing import Any

import psutil

SUSPEND_S = 30.0


def suspend(process: subprocess.Popen[Any]) -> None:
    """Sends SIGSTOP and waits until all threads of the process have stopped.

    The signal is delivered to one thread, which then stops the others. On a busy machine, the other threads can still
    respond to a request in the meantime. `waitpid` cannot be used, because a `ForkedServer` is not a child process.
    """
    process.send_signal(signal.SIGSTOP)
    deadline = time.monotonic() + SUSPEND_S
    while not all(_has_stopped(thread.id) for thread in psutil.Process(process.pid).threads()):
        assert time.monotonic() < deadline, f"process {process.pid} did not stop within {SUSPEND_S} s"
        time.sleep(0.001)


def _has_stopped(thread_id: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(thread_id).status() == psutil.STATUS_STOPPED
    return True
