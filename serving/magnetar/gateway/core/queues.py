"""Pulls the messages of queues, and acknowledges, nacks and extends them by receipt, for both protocols.

The brokers store a lease for each delivery (`leased_queue.py`), so every request works at any gateway.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import product
from typing import Protocol, TypeVar
from weakref import WeakValueDictionary

from magnetar.client import (
    InvalidArgument,
    Message,
    Start,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.leased_queue import LeasedQueue, QueueOptions
from magnetar.gateway.core.metrics import GatewayMetrics
from magnetar.gateway.core.pool import Pool
from magnetar.gateway.core.pulls import Pulls
from magnetar.gateway.core.receipts import Receipt, Subscription, parse_receipts
from magnetar.gateway.core.worker_lock import Worker
from magnetar.gateway.settings import DEAD_LETTERS_MAX, DELIVERIES_MAX, FETCH_S, Limits
from magnetar.runtime.bounded import bounded_map
from magnetar.v1.broker_pb2 import (
    LEASE_ACTION_ACK,
    LEASE_ACTION_EXTEND,
    LEASE_ACTION_NACK,
    LEASE_ACTION_RETURN,
    LeaseAction,
)
from magnetar.wire.filters import Filter

T = TypeVar("T")


COPY_S = 60.0
"""How long a message stays hidden while it is copied to the dead letter topic."""

REQUESTED = "the worker gave up on it"


class Watcher(Protocol):
    """Follows some deliveries of a subscription, and learns of all requests for it that this gateway handles."""

    def __len__(self) -> int: ...
    def settled(self, receipts: Collection[Receipt]) -> None: ...
    def extended(self, receipts: Collection[Receipt], visibility_s: float) -> None: ...


class Call(Watcher, Protocol):
    """A gRPC call with a consumer of its own. It learns which requests came from its caller."""

    queue: LeasedQueue

    def requested(self, receipts: Collection[Receipt], *, is_finished: bool) -> None: ...
    async def extend(self, receipts: Collection[Receipt], visibility_s: float) -> list[Receipt]: ...


class Queues:
    """The queues of one gateway.

    The requests with receipts return the receipts for which they had no effect, once the other changes are durable.
    Their argument `via` is the gRPC call of the request. Without it, they use a consumer from the pool.
    """

    def __init__(self, callers: Callers, limits: Limits, metrics: GatewayMetrics) -> None:
        self.pool: Pool[Pulls] = Pool("queues", limits.queues, limits.idle_s, is_busy=lambda one: one.has_last_attempts)
        self._filters: dict[Subscription, list[Filter]] = {}
        """The filters that the pulls of open queues have named."""
        self._callers = callers
        self._metrics = metrics
        self._watchers: dict[tuple[str, str], list[Watcher]] = {}
        self._workers: WeakValueDictionary[tuple[str, str], Worker] = WeakValueDictionary()
        """The workers that have a pull in flight, by token and id."""

    @property
    def deliveries(self) -> int:
        """The number of messages that this gateway has delivered, and that are in flight as far as it knows."""
        return sum(len(one) for watchers in self._watchers.values() for one in watchers)

    async def close(self, timeout_s: float) -> None:
        await self.pool.close(timeout_s)

    @contextmanager
    def watching(self, subscription: Subscription, watcher: Watcher) -> Iterator[None]:
        watchers = self._watchers.setdefault(subscription[1:], [])
        watchers.append(watcher)
        try:
            yield
        finally:
            watchers.remove(watcher)
            if not watchers:
                del self._watchers[subscription[1:]]

    async def pull(
        self,
        subscription: Subscription,
        options: QueueOptions,
        start: Start,
        count: int,
        wait_s: float,
        visibility_s: float,
        worker_id: str = "",
    ) -> list[tuple[str, Message]]:
        """Returns up to `count` messages with their receipts."""
        worker = self._workers.setdefault((subscription.token, worker_id), Worker()) if worker_id else None

        async def pull(pulls: Pulls) -> list[tuple[str, Message]]:
            if leased := await pulls.queue.pull(count, max(wait_s, FETCH_S), visibility_s, worker):
                pulls.delivered(leased, visibility_s)
            return [(receipt.text(subscription), message) for receipt, message in leased.items()]

        return await self._pooled(subscription, options, start, pull)

    async def ack(self, subscription: Subscription, texts: Sequence[str], via: Call | None = None) -> list[str]:
        receipts, short = parse_receipts(texts, subscription)
        return short + await self._settle(subscription, LEASE_ACTION_ACK, receipts, 0.0, via)

    async def nack(
        self, subscription: Subscription, texts: Sequence[str], delay_s: float | None, via: Call | None = None
    ) -> list[str]:
        receipts, short = parse_receipts(texts, subscription)
        return short + await self._settle(subscription, LEASE_ACTION_NACK, receipts, delay_s, via)

    async def extend(
        self, subscription: Subscription, texts: Sequence[str], visibility_s: float, via: Call | None = None
    ) -> list[str]:
        receipts, short = parse_receipts(texts, subscription)
        return short + await self._settle(subscription, LEASE_ACTION_EXTEND, receipts, visibility_s, via)

    async def release(
        self, subscription: Subscription, texts: Sequence[str], delay_s: float, via: Call | None = None
    ) -> list[str]:
        """Like `nack`, but the deliveries are not failed attempts."""
        receipts, short = parse_receipts(texts, subscription)
        return short + await self._settle(subscription, LEASE_ACTION_RETURN, receipts, delay_s, via)

    async def dead_letter(
        self, subscription: Subscription, texts: Sequence[str], reason: str, via: Call | None = None
    ) -> list[str]:
        """Moves messages to the dead letter topic.

        1. Their leases are extended. This proves that the caller still has the messages, and keeps them hidden.
        2. They are copied. If that fails, they are redelivered when the leases end.
        3. They are acknowledged.
        """
        if len(texts) > DEAD_LETTERS_MAX:
            raise InvalidArgument(f"a request may make at most {DEAD_LETTERS_MAX} dead letters: split it")
        receipts, short = parse_receipts(texts, subscription)
        expired = set(await self._settle(subscription, LEASE_ACTION_EXTEND, receipts, COPY_S, via))
        held = [receipt for receipt, text in receipts.items() if text not in expired]

        async def copy(pulls: Pulls) -> list[bool]:
            return await bounded_map(
                lambda receipt: pulls.queue.copy_to_dead_letters(subscription, receipt, reason or REQUESTED), held
            )

        if held:
            # Only a consumer with a limit has a dead letter topic. It applies the limit only if somebody pulls.
            limited = held[0]._replace(deliveries_max=held[0].deliveries_max or DELIVERIES_MAX)
            options = self._options_for(subscription, limited, needs_dead_letters=True)
            results = await self._pooled(subscription, options, None, copy)
            expired.update(receipts[one] for one, is_copied in zip(held, results, strict=True) if not is_copied)
            copied = {one: text for one, text in receipts.items() if text not in expired}
            expired.update(await self._settle(subscription, LEASE_ACTION_ACK, copied, 0.0, via))
        return short + [text for text in receipts.values() if text in expired]

    async def _settle(
        self,
        subscription: Subscription,
        action: LeaseAction,
        receipts: dict[Receipt, str],
        seconds: float | None,
        via: Call | None,
    ) -> list[str]:
        last = [] if action == LEASE_ACTION_ACK else [receipt for receipt in receipts if receipt.is_last]

        async def settle(pulls: Pulls) -> list[Receipt]:
            refused = await pulls.queue.settle(action, receipts, seconds)
            if last and action == LEASE_ACTION_EXTEND:
                pulls.watch(set(last).difference(refused), seconds or 0.0)
            return refused

        if not receipts:
            return []
        if via is not None:
            via.requested(receipts, is_finished=action != LEASE_ACTION_EXTEND)
            if action == LEASE_ACTION_EXTEND:
                refused = await via.extend(receipts, seconds or 0.0)
            else:
                refused = await via.queue.settle(action, receipts, seconds)
        else:
            options = self._options_for(subscription, next(iter(last or receipts)), needs_dead_letters=bool(last))
            refused = await self._pooled(subscription, options, None, settle)
        for watcher in self._watchers.get(subscription[1:], ()):
            if action == LEASE_ACTION_EXTEND:
                watcher.settled(refused)
                if watcher is not via:
                    watcher.extended(receipts, seconds or 0.0)
            else:
                watcher.settled(receipts)
        return [receipts[receipt] for receipt in refused]

    def _options_for(self, subscription: Subscription, receipt: Receipt, *, needs_dead_letters: bool) -> QueueOptions:
        """Chooses the consumer for a request. It prefers the one that is open for the caller's pulls."""
        for key_ordered, where in product((None, True, False), ((), *self._filters.get(subscription, ()))):
            if (subscription, options := QueueOptions(receipt.deliveries_max, key_ordered, where)) in self.pool:
                return options
        return QueueOptions(receipt.deliveries_max if needs_dead_letters else 0)

    async def _pooled(
        self,
        subscription: Subscription,
        options: QueueOptions,
        start: Start | None,
        work: Callable[[Pulls], Awaitable[T]],
    ) -> T:
        """Runs `work` with the consumer that all requests with the same token, subscription and options share."""

        async def attempt() -> T:
            async with self.pool.use((subscription, options), lambda: self._open(subscription, options, start)) as one:
                return await work(one)

        # The topic or the subscription of an open consumer may have been deleted since the last request.
        with suppress(TopicNotFound, SubscriptionNotFound):
            return await attempt()
        return await attempt()

    @asynccontextmanager
    async def _open(
        self, subscription: Subscription, options: QueueOptions, start: Start | None
    ) -> AsyncIterator[Pulls]:
        async with (
            self._callers.client(subscription.token) as client,
            LeasedQueue.open(client, subscription, options, start) as queue,
        ):
            pulls = Pulls(queue, self._metrics.expired.inc)
            if options.where:
                self._filters.setdefault(subscription, []).append(options.where)
            try:
                with self.watching(subscription, pulls):
                    yield pulls
            finally:
                if options.where:
                    self._filters[subscription].remove(options.where)
                    if not self._filters[subscription]:
                        del self._filters[subscription]
                pulls.close()
