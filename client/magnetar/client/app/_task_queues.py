"""Runs a function before a worker process of Celery, RQ or `multiprocessing.Pool` ends.

Celery and RQ end their forked processes with `os._exit`, which runs no `atexit` functions. On SIGHUP, Celery also
replaces its main process without them. It sends a signal in both cases. The application's receivers may still publish,
so the signal's `send` is wrapped. RQ forks for each job and has no hook for libraries, so the methods that record the
job's outcome are wrapped.

Leaving `with Pool()` terminates the workers, usually as soon as their last result has arrived. A handler for that
signal would keep a worker alive that hangs in C code, so the function runs before each result is sent instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

CELERY_SIGNALS = ("worker_process_shutdown", "worker_shutdown")
RQ_OUTCOMES = ("handle_job_success", "handle_job_failure", "handle_job_retry")


def before_worker_exit(function: Callable[[], None]) -> None:
    """Does nothing for a library that the application has not imported, or if the function is registered already."""
    for name in CELERY_SIGNALS:
        signal = getattr(sys.modules.get("celery.signals"), name, None)
        if signal is not None and getattr(signal.send, "magnetar_calls", None) is not function:
            signal.send = _followed_by(function, signal.send)
    worker = getattr(sys.modules.get("rq.worker"), "Worker", None)
    for owner, name in (*((worker, name) for name in RQ_OUTCOMES), (_pipe_of_results(), "send_bytes")):
        method = getattr(owner, name, None)
        if method is not None and getattr(method, "magnetar_calls", None) is not function:
            setattr(owner, name, _preceded_by(function, method))


def _pipe_of_results() -> object | None:
    """Returns the connection to the parent, if this process is a worker of a `multiprocessing.Pool`."""
    if (pool := sys.modules.get("multiprocessing.pool")) is None:
        return None
    process = sys.modules["multiprocessing"].current_process()
    return getattr(process._args[1], "_writer", None) if getattr(process, "_target", None) is pool.worker else None


def _followed_by(function: Callable[[], None], method: Callable[..., object]) -> Callable[..., object]:
    @wraps(method)
    def call_both(*arguments: Any, **keywords: Any) -> object:
        try:
            return method(*arguments, **keywords)
        finally:
            function()

    vars(call_both)["magnetar_calls"] = function
    return call_both


def _preceded_by(function: Callable[[], None], method: Callable[..., object]) -> Callable[..., object]:
    @wraps(method)
    def call_both(*arguments: Any, **keywords: Any) -> object:
        function()
        return method(*arguments, **keywords)

    vars(call_both)["magnetar_calls"] = function
    return call_both
