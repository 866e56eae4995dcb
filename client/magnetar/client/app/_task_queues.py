"""Runs a function before a worker process of Celery or RQ ends.

Celery and RQ end their forked processes with `os._exit`, which runs no `atexit` functions. On SIGHUP, Celery also
replaces its main process without them. It sends a signal in both cases. The application's receivers may still publish,
so the signal's `send` is wrapped. RQ forks for each job and has no hook for libraries, so the methods that record the
job's outcome are wrapped.
"""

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
    for name in RQ_OUTCOMES:
        method = getattr(worker, name, None)
        if method is not None and getattr(method, "magnetar_calls", None) is not function:
            setattr(worker, name, _preceded_by(function, method))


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
