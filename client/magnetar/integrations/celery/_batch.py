"""Sends the tasks of a block in few requests.

A thread sends them while the block goes on. The server thus works at the same time as the caller, and a block that
waits for the result of one of its tasks does not hang.
"""

import os
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic, sleep
from typing import NamedTuple

from kombu.exceptions import OperationalError

from magnetar.integrations.celery._calls import Call, default_timeout_s
from magnetar.integrations.celery._errors import GatewayUnavailable
from magnetar.integrations.celery._gateways import RESPONSE_S, Gateways
from magnetar.integrations.celery._retries import Retries

LINGER_S = 0.03
"""How long the thread waits for more tasks while the block goes on."""
LATER_LINGER_S = 0.1
"""The same while tasks keep coming. Each request costs the servers as much as dozens of tasks do."""
REQUEST_BYTES_MAX = 512 << 10
"""A request with several tasks stays below the limit of 1 MiB that many proxies have."""
PENDING_BYTES_MAX = 4 << 20
"""The size of the unconfirmed tasks at which the next call waits."""


class Outgoing(NamedTuple):
    """A message for one topic. `due_s` is the second in which the broker delivers it, or 0 if it is not delayed."""

    gateways: Gateways
    topic: str
    due_s: int
    line: bytes
    task_id: str


class Batch:
    """The tasks of one block. `batch` creates it."""

    def __init__(self, timeout: float) -> None:
        self._timeout_s = timeout
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._pending: dict[Outgoing, None] = {}
        self._pending_bytes = 0
        self._failure: Exception | None = None
        self._is_sending = False
        self._is_open = True

    @property
    def unconfirmed(self) -> list[str]:
        """The ids of the tasks that the broker has not confirmed. After an error, each may or may not be stored."""
        with self._changed:
            return list(dict.fromkeys(one.task_id for one in self._pending))

    def _add(self, messages: Sequence[Outgoing], call: Call) -> bool:
        """Returns False if the block has ended. An asyncio task that began in the block still has its context."""
        with self._changed:
            while self._pending_bytes >= PENDING_BYTES_MAX and self._failure is None:
                if (left_s := call.deadline_s - monotonic()) <= 0:
                    raise OperationalError("the task was not sent in time, because earlier tasks are still waiting")
                self._changed.wait(min(left_s, self._timeout_s))
            if not self._is_open:
                return False
            if self._failure is not None:
                raise self._failure
            if not self._is_sending:
                threading.Thread(target=self._run, name="magnetar batch", daemon=True).start()
                self._is_sending = True
            for message in messages:
                self._pending[message] = None
                self._pending_bytes += len(message.line)
            if self._pending_bytes >= REQUEST_BYTES_MAX:
                self._changed.notify_all()
        return True

    def _wait(self, *, closes: bool) -> Exception | None:
        """Waits until all tasks are durable, or returns why they are not."""
        if self._pid != os.getpid():  # The parent process sends these tasks.
            return None
        with self._changed:
            self._is_open &= not closes
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._is_sending)
            return self._failure

    def _run(self) -> None:
        linger_s = LINGER_S
        try:
            while messages := self._next(linger_s):
                linger_s = LATER_LINGER_S if len(messages) > 1 else LINGER_S
                for request in _requests(messages):
                    self._publish(request)
                    with self._changed:
                        for message in request:
                            del self._pending[message]
                            self._pending_bytes -= len(message.line)
                        self._changed.notify_all()
        except Exception as error:
            with self._changed:
                self._failure, self._is_sending = error, False
                self._changed.notify_all()

    def _next(self, linger_s: float) -> list[Outgoing]:
        with self._changed:
            if self._is_open and self._pending_bytes < REQUEST_BYTES_MAX:
                self._changed.wait(linger_s)
            self._is_sending = bool(self._pending)
            self._changed.notify_all()
            return list(self._pending)

    def _publish(self, request: list[Outgoing]) -> None:
        """Retries until the time limit. The idempotency keys keep the broker from storing a task twice."""
        call, retries = Call(monotonic() + self._timeout_s, is_retried=True), Retries("send tasks")
        first, lines = request[0], [message.line for message in request]
        while True:
            try:
                with call.limited():
                    return first.gateways.publish(first.topic, lines, due_s=first.due_s)
            except GatewayUnavailable as error:
                sleep(max(0.0, min(retries.failed(error), call.deadline_s - monotonic())))


def _requests(messages: Sequence[Outgoing]) -> Iterator[list[Outgoing]]:
    groups: dict[object, list[Outgoing]] = defaultdict(list)
    for message in messages:
        groups[message.gateways.settings, message.topic, message.due_s].append(message)
    for group in groups.values():
        request, size_bytes = list[Outgoing](), 0
        for message in group:
            if request and size_bytes + len(message.line) > REQUEST_BYTES_MAX:
                yield request
                request, size_bytes = [], 0
            request.append(message)
            size_bytes += len(message.line)
        yield request


_current: ContextVar[Batch | None] = ContextVar("magnetar batch", default=None)


def add_to_batch(messages: Sequence[Outgoing], call: Call) -> bool:
    """Hands messages to the block that the caller is in. Returns False if there is none."""
    current = _current.get()
    return current is not None and current._pid == os.getpid() and current._add(messages, call)


@contextmanager
def batch(*, timeout: float = RESPONSE_S) -> Iterator[Batch]:
    """Sends the tasks of a block together, and ends the block when all of them are durable::

        with batch():
            for order in orders:
                ship.delay(order.id)

    The block applies to the current thread, greenlet or asyncio task, and has no effect on other brokers. It is not a
    transaction: tasks may start before it ends, and are also sent if it raises an exception.

    Args:
        timeout: The seconds for which each request is retried during an outage. Connecting has only Celery's
            own retries, so a block that begins during an outage can fail sooner.

    Raises:
        kombu.exceptions.OperationalError: The timeout has passed. `Batch.unconfirmed` has the affected tasks.
        Refused: The broker has refused a task. After either error, the block sends no further tasks.
    """
    if not 0 < timeout <= threading.TIMEOUT_MAX:
        raise ValueError(f"the timeout must be a positive number of seconds (timeout=`{timeout}`)")
    if (outer := _current.get()) is not None:
        outer._wait(closes=False)  # This keeps the tasks in order.
    token = _current.set(current := Batch(timeout))
    timeout_token = default_timeout_s.set(timeout)  # The calls themselves still connect and create queues.
    try:
        yield current
    finally:
        default_timeout_s.reset(timeout_token)
        _current.reset(token)
        if (failure := current._wait(closes=True)) is not None:
            raise failure
