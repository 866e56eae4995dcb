"""Combines concurrent lookups of layouts into few calls.

A few lookups at a time are sent as calls of their own. Further ones queue, and are sent together, one call at a time.
A lookup that such a call leaves open is sent alone after all, because another broker may be able to respond to it.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import UNAVAILABLE, BrokerError
from magnetar.client._transport.rpc import BROKER_SERVICE
from magnetar.v1 import broker_pb2

ALONE_MAX = 4
"""With this many lookups in calls of their own, further lookups queue."""
LEFT_OPEN_MAX = 64
"""The maximum number of concurrent calls for the lookups that bulk calls have left open."""
TOPICS_PER_CALL_MAX = 100

_BULK = BROKER_SERVICE + "ResolveTopics"

_Outcome = broker_pb2.ResolveResponse | BrokerError | None
"""None means that the lookup has to be sent alone."""
_Lookup = tuple[broker_pb2.ResolveRequest, asyncio.Future[_Outcome]]


class Lookups:
    """Sends a client's lookups. `attempt_s` returns the time that one broker has to respond."""

    def __init__(self, brokers: Brokers, attempt_s: Callable[[], float]) -> None:
        self._brokers = brokers
        self._attempt_s = attempt_s
        self._alone = 0
        self._left_open = asyncio.Semaphore(LEFT_OPEN_MAX)
        self._queue: deque[_Lookup] = deque()
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._answered_at = -math.inf

    async def resolve(self, request: broker_pb2.ResolveRequest, deadline: float) -> broker_pb2.ResolveResponse:
        """Asks each known broker at most once, and learns the brokers in the response. Raises BrokerError.

        The deadline moves while the lookups that are ahead in the queue get their responses.
        """
        loop = asyncio.get_running_loop()
        if self._alone < ALONE_MAX or self._is_stopped:
            self._alone += 1
            try:
                return await self._ask_alone(request, deadline)
            finally:
                self._alone -= 1
        timeout_s = deadline - loop.time()
        outcome = await self._ask_together(request, timeout_s)
        if isinstance(outcome, BrokerError):
            raise outcome
        if outcome is not None:
            return outcome
        async with self._left_open:
            return await self._ask_alone(request, max(deadline, self._answered_at + timeout_s))

    async def stop(self) -> None:
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _ask_alone(self, request: broker_pb2.ResolveRequest, deadline: float) -> broker_pb2.ResolveResponse:
        method, data = BROKER_SERVICE + "Resolve", request.SerializeToString()
        reply = await self._brokers.ask_several(method, data, deadline, self._attempt_s(), is_stale=self._is_stale)
        response = broker_pb2.ResolveResponse.FromString(reply)
        self._brokers.learn(response.brokers)
        return response

    def _is_stale(self, data: bytes) -> bool:
        """Returns whether the response is stale. If so, learns its brokers, which may have a current layout.

        A ResolveTopicsResponse has the same numbers for these fields.
        """
        response = broker_pb2.ResolveResponse.FromString(data)
        if response.stale:
            self._brokers.learn([*response.brokers, *(shard.owner for shard in response.layout.shards)])
        return response.stale

    async def _ask_together(self, request: broker_pb2.ResolveRequest, timeout_s: float) -> _Outcome:
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[_Outcome] = loop.create_future()
        self._queue.append((request, outcome))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="resolve topics")
            self._task.add_done_callback(self._ended)
        began = loop.time()
        try:
            while not outcome.done():
                if (left_s := max(began, self._answered_at) + timeout_s - loop.time()) <= 0:
                    problem = "no broker responded to the lookup in time: see `magnetar cluster health`"
                    return BrokerError(UNAVAILABLE, f"{problem} (topic=`{request.topic}`)", silence=True)
                await asyncio.wait({outcome}, timeout=None if left_s == math.inf else left_s)
            return outcome.result()
        finally:
            outcome.cancel()

    async def _run(self) -> None:
        while self._queue and not self._is_stopped:
            taken = [self._queue.popleft() for _ in range(min(len(self._queue), TOPICS_PER_CALL_MAX))]
            try:
                await self._call([lookup for lookup in taken if not lookup[1].done()])
            finally:
                for _, outcome in taken:
                    _finish(outcome, None)

    def _ended(self, task: asyncio.Task[None]) -> None:
        while self._queue and task is self._task:
            _finish(self._queue.popleft()[1], None)

    async def _call(self, lookups: list[_Lookup]) -> None:
        if not lookups:
            return
        time = asyncio.get_running_loop().time
        data = broker_pb2.ResolveTopicsRequest(lookups=[request for request, _ in lookups]).SerializeToString()
        try:
            reply = await self._brokers.ask_several(_BULK, data, math.inf, self._attempt_s(), _BULK, self._is_stale)
        except BrokerError as refused:
            for _, outcome in () if refused.final else lookups:
                _finish(outcome, refused.copy())
            return
        self._answered_at = time()
        response = broker_pb2.ResolveTopicsResponse.FromString(reply)
        self._brokers.learn(response.brokers)
        for (request, outcome), result in zip(lookups, response.results, strict=False):
            if result.HasField("layout") and (request.accepts_stale or not response.stale):
                _finish(outcome, broker_pb2.ResolveResponse(layout=result.layout, stale=response.stale))
            elif result.HasField("error") and (error := BrokerError.of(result.error)).final:
                _finish(outcome, error)


def _finish(future: asyncio.Future[_Outcome], outcome: _Outcome) -> None:
    if not future.done():
        future.set_result(outcome)
