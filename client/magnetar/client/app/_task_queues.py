"""Runs a function before a worker process of Celery or RQ ends.

Both end their forked processes with `os._exit`, which runs no `atexit` functions. Celery sends a signal before that. RQ
forks for each job and has no hook for libraries, so the methods that record the job's outcome are wrapped instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

RQ_OUTCOMES = ("handle_job_success", "handle_job_failure", "handle_job_retry")


def before_worker_exit(function: Callable[[], None]) -> None:
    """Does nothing for a library that the application has not imported, or if the function is registered already."""
    if (shutdown := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)) is not None:
        shutdown.connect(lambda **_: function(), weak=False, dispatch_uid=__name__)
    worker = getattr(sys.modules.get("rq.worker"), "Worker", None)
    for name in RQ_OUTCOMES:
        method = getattr(worker, name, None)
        if method is not None and getattr(method, "magnetar_calls", None) is not function:
            setattr(worker, name, _preceded_by(function, method))


def _preceded_by(function: Callable[[], None], method: Callable[..., object]) -> Callable[..., object]:
    @wraps(method)
    def call_both(*arguments: Any, **keywords: Any) -> object:
        function()
        return method(*arguments, **keywords)

    vars(call_both)["magnetar_calls"] = function
    return call_both
