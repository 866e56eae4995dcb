"""Sends concurrent requests to one server in batches, so that work on many shards needs few calls.

A request is sent at once while few others are in progress. Otherwise it waits for some milliseconds, and is sent
together with the requests that arrive meanwhile. If a batch fails, each of its requests fails with the same error.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeVar

from magnetar.runtime.tasks import TaskSet

UNBATCHED_MAX = 3
"""The number of concurrent requests that are sent at once, each on its own."""

REQUESTS_MAX = 64

QUIET_S_PER_REQUEST = 0.002
"""A batch is sent once no request has joined it for this long, multiplied by the size of the previous batch."""
QUIET_S_MIN = 0.004
QUIET_S_MAX = 0.015
GATHER_S_MAX = 0.04
"""The longest time that a request waits for others."""

BUSY_S = 0.25
"""After a batch of several requests, all requests are batched for this long, because their callers will make more.

The period ends early once a request has waited while no other one was in progress.
"""

RequestT_contra = TypeVar("RequestT_contra", contravariant=True)


class BatchRejected(Exception):
    """The server applied no request of a batch, so each of them is sent again on its own."""


class Admission(Protocol[RequestT_contra]):
    """Decides which requests may share one batch."""

    def admit(self, request: RequestT_contra) -> bool:
        """Returns whether the request may join those that were admitted before, and if so, counts it in."""


class AnyRequests:
    """Admits every request."""

    def admit(self, request: object) -> bool:
        return True


class Batcher[RequestT, ResultT]:
    """Batches one kind of request.

    Args:
        send_one: Sends a request on its own.
        send_all: Sends several requests in one call, and returns their results in order. A request with the result
            None is sent again on its own. It may raise BatchRejected.
        new_admission: Creates the rule of a new batch.
    """

    def __init__(
        self,
        send_one: Callable[[RequestT], Awaitable[ResultT]],
        send_all: Callable[[Sequence[RequestT]], Awaitable[Sequence[ResultT | None]]],
        new_admission: Callable[[], Admission[RequestT]],
    ) -> None:
        self._send_one = send_one
        self._send_all = send_all
        self._new_admission = new_admission
        self._admission = new_admission()
        self._gathered: list[tuple[RequestT, asyncio.Future[ResultT | None]]] = []
        """The next batch. A result of None tells the caller to send its request on its own."""
        self._timer: asyncio.TimerHandle | None = None
        self._first_s = self._last_s = 0.0
        """When the first and the last request joined the next batch."""
        self._callers = 0
        self._last_size = 0
        self._busy_until_s = -math.inf
        self._sending = TaskSet()

    async def ask(self, request: RequestT) -> ResultT:
        """Returns the request's result. A request whose caller is cancelled may or may not be sent."""
        self._callers += 1
        try:
            is_busy = self._callers > UNBATCHED_MAX or asyncio.get_running_loop().time() < self._busy_until_s
            result = await self._join(request) if is_busy else None
            return await self._send_one(request) if result is None else result
        finally:
            self._callers -= 1

    async def _join(self, request: RequestT) -> ResultT | None:
        if not self._admission.admit(request):
            admission = self._new_admission()
            if not admission.admit(request):
                return None
            self._flush()
            self._admission = admission
        loop = asyncio.get_running_loop()
        result: asyncio.Future[ResultT | None] = loop.create_future()
        self._gathered.append((request, result))
        self._last_s = loop.time()
        if len(self._gathered) == REQUESTS_MAX:
            self._flush()
        elif self._timer is None:
            self._first_s = self._last_s
            self._flush_when_due(-math.inf)
        return await result

    def _flush_when_due(self, waited_until_s: float) -> None:
        expected = self._last_size if self._first_s < self._busy_until_s else 0
        quiet_s = min(max(expected * QUIET_S_PER_REQUEST, QUIET_S_MIN), QUIET_S_MAX)
        due_s = min(self._last_s + quiet_s, self._first_s + GATHER_S_MAX)
        if due_s <= waited_until_s:
            self._flush()
        else:
            self._timer = asyncio.get_running_loop().call_at(due_s, self._flush_when_due, due_s)

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        batch = [(request, result) for request, result in self._gathered if not result.done()]
        self._gathered, self._admission, self._timer = [], self._new_admission(), None
        if len(batch) == 1:
            batch[0][1].set_result(None)
            if self._callers == 1:
                self._busy_until_s = -math.inf
        elif batch:
            self._last_size, self._busy_until_s = len(batch), asyncio.get_running_loop().time() + BUSY_S
            self._sending.spawn(self._send(batch), "send a batch")

    async def _send(self, batch: Sequence[tuple[RequestT, asyncio.Future[ResultT | None]]]) -> None:
        futures = [future for _, future in batch]
        results: Sequence[ResultT | None]
        try:
            try:
                results = await self._send_all([request for request, _ in batch])
            except BatchRejected:
                results = [None] * len(batch)
            for future, result in zip(futures, results, strict=True):
                if not future.done():
                    future.set_result(result)
        except Exception as error:
            for future in futures:
                if not future.done():
                    future.set_exception(error)
        finally:
            for future in futures:
                future.cancel()  # Has an effect only if the event loop is being closed.
