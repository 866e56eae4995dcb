"""The futures that `send_nowait`, `ack` and `nack` return.

Most programs ignore most of these futures, and a full `Future` costs more than the send itself. A future therefore gets
its lock and its lists only on first use, and all futures of one batch or ack group share one listener.
"""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from magnetar.client._core.completion import Completion
from magnetar.client._core.inbox import Inbox
from magnetar.client._core.interrupts import wait_for_future
from magnetar.client._core.portal import Portal
from magnetar.client._producer.batching import Batch
from magnetar.client._producer.receipts import Receipt
from magnetar.client.errors import MagnetarError, RetriableError

T = TypeVar("T")


class _Computed:
    """An attribute that is computed unless the object has a value of its own."""

    def __init__(self, compute: Callable[[Any], object]) -> None:
        self._compute = compute

    def __get__(self, instance: object, kind: type) -> Any:
        return self if instance is None else self._compute(instance)


class _Waiters(list[Any]):
    """Reports that somebody waits for a future.

    `concurrent.futures.wait` and `as_completed` call no method of a future. They only append to its list `_waiters`.
    """

    __slots__ = ("group", "inbox", "is_awaited")

    def __init__(self, inbox: Inbox) -> None:
        self.inbox = inbox
        self.group: Completion | None = None
        self.is_awaited = False

    def append(self, waiter: Any) -> None:
        super().append(waiter)
        self.hurry()

    def hurry(self) -> None:
        self.is_awaited = True  # This comes first, because the event loop may start the request at any time.
        if self.group is None:
            self.inbox.wake()
        else:
            self.group.hurry()


class LazyFuture(Future[T]):
    """The outcome of one request.

    All methods of `Future`, and also `wait` and `as_completed`, read `_condition` before any other state. That read
    builds the future.
    """

    _waiters: _Waiters
    _exception = None
    _is_seen = _is_built = False
    _state = "PENDING"
    _group: Completion | None = None
    _index = 0

    def __init__(self, outcomes: Outcomes) -> None:
        self._outcomes = outcomes

    def _build(self) -> threading.Condition:
        with self._outcomes.building:
            if "_condition" not in vars(self):
                self._waiters = _Waiters(self._outcomes.inbox)
                self._done_callbacks: list[object] = []
                self._is_built = True
                if self._group is not None:
                    self._waiters.group = self._group
                self._condition = threading.Condition()
        return self._condition

    def _value(self) -> Any:
        return Receipt(self._group, self._index).result() if isinstance(self._group, Batch) else None

    _condition: threading.Condition = _Computed(_build)  # type: ignore[assignment]
    _result: Any = _Computed(_value)

    def _see(self) -> None:
        self._is_seen = True
        if not self.done():
            self._waiters.hurry()

    def result(self, timeout: float | None = None) -> T:
        if self._state == "FINISHED" and self._exception is None:
            return self._result  # type: ignore[no-any-return]
        self._see()
        return super().result(wait_for_future(self, timeout))

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._see()
        return super().exception(wait_for_future(self, timeout))

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        if self._outcomes.callbacks_hurry:
            self._see()
        self._is_seen = True
        super().add_done_callback(fn)


class Outcomes:
    """Completes the futures of one producer or consumer, and keeps the failures that the application has not seen.

    Attributes:
        building: Keeps the event loop from completing a future while another thread builds it.
        failures: The failed futures that the application had not checked, each with its error.
        on_failure: If set, the event loop passes failures to this function instead of keeping them.
        callbacks_hurry: Whether adding a callback counts as waiting for the outcome.
        keeps_outages: Whether `failures` includes those that an outage has caused.
    """

    def __init__(self, portal: Callable[[], Portal]) -> None:
        self._portal = portal
        self.building = threading.RLock()
        self.failures = deque[tuple[LazyFuture[Any], MagnetarError]]()
        self.on_failure: Callable[[MagnetarError], None] | None = None
        self.callbacks_hurry = self.keeps_outages = True
        self._pending: dict[Completion, list[LazyFuture[Any]]] = {}

    @property
    def inbox(self) -> Inbox:
        return self._portal().inbox

    def raise_unseen(self) -> None:
        """Raises the failure of a future that the application ignored. The failure is raised only once."""
        unseen = None
        with suppress(IndexError):  # Other threads may pop too.
            while self.failures:
                future, error = self.failures.popleft()
                if unseen is None and not (future._is_seen or future.cancelled()):
                    unseen = error
        if unseen is not None:
            raise unseen.again()

    # --- called in the event loop ---

    def follow(self, future: LazyFuture[Any], group: Completion, index: int = 0) -> None:
        """Gives the future the outcome of an ack group, or of the message at this index of a batch."""
        future._group, future._index = group, index
        group.listened += 1
        if future._is_built:
            future._waiters.group = group
            if future._waiters.is_awaited:
                group.hurry()
        if (futures := self._pending.get(group)) is not None:
            futures.append(future)
        else:
            self._pending[group] = [future]
            Completion.listen(group, partial(self._notified, group), 0)  # An ack group's own method would hurry it.

    def follow_all(self, futures: list[LazyFuture[Any]], group: Completion) -> None:
        """Like `follow`, for several futures of one ack group."""
        for future in futures:
            future._group = group  # This comes first, because another thread may build the future at any time.
            if future._is_built:
                future._waiters.group = group
                if future._waiters.is_awaited:
                    group.hurry()
        group.listened += len(futures)
        if (known := self._pending.get(group)) is not None:
            known += futures
        else:
            self._pending[group] = futures
            Completion.listen(group, partial(self._notified, group), 0)

    def refuse(self, future: LazyFuture[Any], error: MagnetarError) -> None:
        """Fails the future of a request that could not start."""
        self._record([future], error)
        self.inbox.loop.call_soon(_fail, [future], error)

    def _notified(self, group: Completion) -> None:
        """Completes futures only in a later callback, because their own callbacks may use the client."""
        futures = self._pending.pop(group)
        if isinstance(group, Batch) and group.moved is not None:
            for future in futures:
                self.follow(future, *group.moved[future._index])
        elif group.error is None:
            self.inbox.loop.call_soon(self._succeed, futures)
        else:
            self._record(futures, group.error)
            self.inbox.loop.call_soon(_fail, futures, group.error)

    def _record(self, futures: list[LazyFuture[Any]], error: MagnetarError) -> None:
        """Keeps a failure before its futures are done, so that any call after that moment raises it."""
        if self.on_failure is None:
            if self.keeps_outages or not isinstance(error, RetriableError):
                self.failures.extend([(future, error) for future in futures if not future._is_seen])
        elif not all(future.cancelled() for future in futures):
            self.on_failure(error)

    def _succeed(self, futures: list[LazyFuture[Any]]) -> None:
        built = []
        with self.building:
            for future in futures:
                if future._is_built:
                    built.append(future)
                else:
                    future._state = "FINISHED"
        for future in built:
            if future.set_running_or_notify_cancel():
                future.set_result(future._value())


def _fail(futures: list[LazyFuture[Any]], error: MagnetarError) -> None:
    for future in futures:
        if future.set_running_or_notify_cancel():
            future._result = None
            future.set_exception(error.again())
