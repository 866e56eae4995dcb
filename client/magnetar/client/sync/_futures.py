"""The futures that `send_nowait`, `ack` and `nack` return.

Most programs ignore most of these futures, and a full `Future` costs more than the send itself. A future therefore gets
its lock and its lists only on first use, which *builds* it. The client keeps no reference to any other future, so an
ignored one is freed at once, and costs the garbage collector nothing.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import repeat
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


class _Followers:
    """The futures that get the outcome of one batch or ack group.

    Attributes:
        indices: The index in the batch of each future's message, or 0 for an ack group.
        built: Those of the futures that are built.
        parts: After the batch was divided, the followers of each new batch.
        is_over: Whether the futures have their outcome.
    """

    __slots__ = ("built", "group", "indices", "is_over", "parts")

    def __init__(self, group: Completion) -> None:
        self.group = group
        self.indices: list[int] = []
        self.built: dict[LazyFuture[Any], None] = {}
        self.parts: dict[Completion, _Followers] = {}
        self.is_over = False

    def has_others(self, is_excluded: Callable[[LazyFuture[Any]], bool]) -> bool:
        """Returns whether any future is not built, or not excluded."""
        return sum(map(is_excluded, list(self.built))) < len(self.indices)


class LazyFuture(Future[T]):
    """The outcome of one request.

    All methods of `Future`, and also `wait` and `as_completed`, read `_condition` before any other state. That read
    builds the future.
    """

    _waiters: _Waiters
    _exception: BaseException | None = None
    _is_seen = _is_built = False
    _state = "PENDING"
    _followers: _Followers | None = None
    _index = 0

    def __init__(self, outcomes: Outcomes) -> None:
        self._outcomes = outcomes

    def _build(self) -> threading.Condition:
        with self._outcomes.building:
            if "_condition" not in vars(self):
                self._waiters = _Waiters(self._outcomes.inbox)
                self._done_callbacks: list[object] = []
                self._is_built = True  # This comes first, because the event loop may start the request at any time.
                self._join()
                self._condition = threading.Condition()
        return self._condition

    def _join(self) -> None:
        """Joins the followers of the batch that has the message now. The caller holds the lock `building`."""
        followers, index = self._followers, self._index
        if followers is None:
            return
        while isinstance(group := followers.group, Batch) and group.moved is not None and followers.parts:
            part, index = group.moved[index]
            followers = followers.parts[part]
        if followers.is_over and self not in followers.built:  # Ctrl-C can make a thread build the future twice.
            self._state = "FINISHED"
            if group.error is None:
                return
            self._result, self._exception = None, group.error.again()
        followers.built[self] = None
        self._waiters.group = group
        if self._waiters.is_awaited:
            group.hurry()

    def _value(self) -> Any:
        group = self._followers and self._followers.group
        return Receipt(group, self._index).result() if isinstance(group, Batch) else None

    _condition: threading.Condition = _Computed(_build)  # type: ignore[assignment]
    _result: Any = _Computed(_value)

    def _see(self) -> None:
        self._is_seen = True
        if not self.done():
            self._waiters.hurry()

    def result(self, timeout: float | None = None) -> T:
        followers = self._followers
        if followers is not None and followers.is_over and followers.group.error is None and not self._is_built:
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
        failures: The failed requests of which the application had not checked all futures, each with its error.
        on_failure: If set, the event loop passes failures to this function instead of keeping them.
        callbacks_hurry: Whether adding a callback counts as waiting for the outcome.
        keeps_outages: Whether `failures` includes those that an outage has caused.
    """

    def __init__(self, portal: Callable[[], Portal]) -> None:
        self._portal = portal
        self.building = threading.RLock()
        self.failures = deque[tuple[_Followers, MagnetarError]]()
        self.on_failure: Callable[[MagnetarError], None] | None = None
        self.callbacks_hurry = self.keeps_outages = True
        self._pending: dict[Completion, _Followers] = {}

    @property
    def inbox(self) -> Inbox:
        return self._portal().inbox

    def raise_unseen(self) -> None:
        """Raises the failure of a future that the application ignored. The failure is raised only once."""
        unseen = None
        with suppress(IndexError):  # Other threads may pop too.
            while self.failures:
                followers, error = self.failures.popleft()
                if unseen is None and followers.has_others(_is_settled):
                    unseen = error
        if unseen is not None:
            raise unseen.again()

    # --- called in the event loop ---

    def follow(self, future: LazyFuture[Any], group: Completion, index: int = 0) -> None:
        """Gives the future the outcome of an ack group, or of the message at this index of a batch."""
        followers = (known := self._pending.get(group)) or _Followers(group)
        followers.indices.append(index)
        group.listened += 1
        future._index = index
        future._followers = followers  # This comes first, because another thread may build the future at any time.
        if future._is_built:
            self._adopt(future)
        if known is None:
            self._listen(followers)

    def follow_all(self, futures: Sequence[LazyFuture[Any]], group: Completion) -> None:
        """Like `follow`, for several futures of one ack group."""
        followers = (known := self._pending.get(group)) or _Followers(group)
        followers.indices += repeat(0, len(futures))
        group.listened += len(futures)
        for future in futures:
            future._followers = followers
            if future._is_built:
                self._adopt(future)
        if known is None:
            self._listen(followers)

    def refuse(self, future: LazyFuture[Any], error: MagnetarError) -> None:
        """Fails the future of a request that could not start."""
        (refusal := Completion()).end(error)
        self.follow(future, refusal)

    def _adopt(self, future: LazyFuture[Any]) -> None:
        with self.building:
            future._join()

    def _listen(self, followers: _Followers) -> None:
        group = followers.group
        self._pending[group] = followers
        Completion.listen(group, partial(self._notified, group), 0)  # An ack group's own method would hurry it.

    def _notified(self, group: Completion) -> None:
        """Completes futures only in a later callback, because their own callbacks may use the client."""
        followers = self._pending.pop(group)
        if isinstance(group, Batch) and group.moved is not None:
            self._divide(followers, group.moved)
            return
        if group.error is not None:
            self._record(followers, group.error)
        self.inbox.loop.call_soon(self._complete, followers)

    def _divide(self, followers: _Followers, places: Sequence[tuple[Batch, int]]) -> None:
        """Lets the futures of a divided batch follow the new batches."""
        parts: dict[Completion, _Followers] = {}
        for part, index in map(places.__getitem__, followers.indices):
            if part not in parts:
                parts[part] = self._pending.get(part) or _Followers(part)
            parts[part].indices.append(index)
            part.listened += 1
        with self.building:
            followers.parts, built, followers.built = parts, followers.built, {}
            for future in built:
                future._join()
        for group, own in parts.items():
            if group not in self._pending:
                self._listen(own)

    def _record(self, followers: _Followers, error: MagnetarError) -> None:
        """Keeps a failure before its futures are done, so that any call after that moment raises it."""
        if self.on_failure is None:
            if (self.keeps_outages or not isinstance(error, RetriableError)) and followers.has_others(_is_settled):
                self.failures.append((followers, error))
        elif followers.has_others(Future.cancelled):
            self.on_failure(error)

    def _complete(self, followers: _Followers) -> None:
        with self.building:
            followers.is_over, built, error = True, list(followers.built), followers.group.error
        for future in built:
            if not future.set_running_or_notify_cancel():
                continue
            if error is None:
                future.set_result(future._value())
            else:
                future._result = None
                future.set_exception(error.again())
        if error is None:
            followers.built.clear()


def _is_settled(future: LazyFuture[Any]) -> bool:
    """Returns whether the application has seen the outcome, or does not want it."""
    return future._is_seen or future.cancelled()
