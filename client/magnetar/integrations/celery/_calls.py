"""Gives all steps of one call of kombu's `Producer.publish` the same deadline.

That call connects, declares and publishes, and repeats these steps after an error. kombu passes its `timeout` only to
the last step, so the other steps find the call on the stack. If a version of kombu has no such frame, the timeout
applies to each attempt to publish.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from math import inf
from time import monotonic
from types import FrameType
from typing import Any

import kombu
from kombu.exceptions import OperationalError

from magnetar.integrations.celery._errors import GatewayUnavailable
from magnetar.integrations.celery._gateways import deadline

CALL = "magnetar call"
"""The key of the `Call` in a message's properties, which are the same dict in each of kombu's retries."""

default_timeout_s: ContextVar[float] = ContextVar("magnetar default timeout", default=inf)
"""The time limit of a call that has none of its own. Outside a `batch`, only its retry policy ends such a call."""


@dataclass(slots=True)
class Call:
    """A call that sends one message.

    Attributes:
        is_retried: Whether kombu repeats the call's steps after a GatewayUnavailable.
        problem: Why the latest attempt has failed.
    """

    deadline_s: float = inf
    is_retried: bool = False
    problem: str = ""

    @contextmanager
    def limited(self) -> Iterator[None]:
        """Ends the block's requests at the deadline, and then raises an error after which kombu does not retry."""
        self._check_time()
        token = deadline.set(self.deadline_s)
        try:
            yield
        except GatewayUnavailable as error:
            self.problem = str(error)
            self._check_time()
            raise
        finally:
            deadline.reset(token)

    def _check_time(self) -> None:
        if self.is_retried and self.problem and monotonic() >= self.deadline_s:
            raise OperationalError(f"the time limit has passed, and the message may be stored: {self.problem}")


def current_call() -> Call | None:
    """Returns the call that this thread is making, if there is one."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "publish" and frame.f_globals.get("__name__") == "kombu.messaging":
            arguments = frame.f_locals
            if isinstance(properties := arguments.get("properties"), dict):
                call = properties[CALL] = properties.get(CALL) or call_with(arguments)
                return call
        frame = frame.f_back
    return None


@cache
def changed_internals() -> list[str]:
    """Returns a warning if `current_call` cannot work with the installed kombu."""
    publish = inspect.unwrap(kombu.Producer.publish)
    is_found = (publish.__code__.co_name, publish.__globals__.get("__name__")) == ("publish", "kombu.messaging")
    if (
        is_found
        and {"properties", "timeout", "confirm_timeout", "retry"} <= inspect.signature(publish).parameters.keys()
    ):
        return []
    return [
        f"kombu {kombu.__version__} has changed or wrapped Producer.publish, so sending a task may outlast its "
        "timeout: use a version of kombu that Magnetar's manual names"
    ]


def call_with(arguments: Mapping[str, Any]) -> Call:
    """Begins a call with these arguments of `Producer.publish`."""
    timeout_s = arguments.get("confirm_timeout") or arguments.get("timeout") or default_timeout_s.get()
    return Call(monotonic() + timeout_s, bool(arguments.get("retry")))
