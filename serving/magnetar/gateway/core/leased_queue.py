"""A consumer that leases the messages of a queue for callers, and changes any lease by its receipt.

1. The consumer asks for offers only while callers want messages. An idle gateway therefore keeps no messages and no
   keys from other consumers.
2. A caller receives a message only when its lease is durable. The lease begins uncounted and GRACE_S longer than the
   visibility timeout. If the gateway dies before it reports that the caller has the message, no attempt is used up.
3. A message whose last attempt failed becomes a dead letter when it is offered again. So that this does not have to
   wait for the next pull, the consumer *sweeps*: it asks for offers for a moment.
"""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from magnetar.client import Backoff, Client, DeadLetter, Message, QueueConsumer, Start
from magnetar.client._tooling.admin import first_unacknowledged
from magnetar.client._tooling.consumers import LeaseCall, LeaseFetcher, core_of, topic_consumer_of
from magnetar.client._tooling.messages import failed_attempts, source_of
from magnetar.client._tooling.producers import EndOf
from magnetar.gateway.core.receipts import LEASE_ID_BITS, Receipt, Subscription
from magnetar.gateway.core.shares import Shares
from magnetar.gateway.core.sizes import size_of
from magnetar.gateway.core.worker_lock import Worker, WorkerLock
from magnetar.gateway.settings import FETCH_S, LINGER_S, LINGERS_MAX, RECEIPTS_MAX, REQUEST_BYTES_MAX
from magnetar.runtime.tasks import TaskSet
from magnetar.v1.broker_pb2 import LEASE_ACTION_NACK, LEASE_ACTION_RELEASE, LEASE_ACTION_RENEW, LeaseAction
from magnetar.wire.filters import Filter

GRACE_S = 2.0
"""The time that the gateway has to count a delivery before the broker lets its lease expire."""

IDLE_AFTER_S = 0.1
"""How long the consumer keeps its offers after the last pull. It is well below the minimum wait of a pull."""

PASSED_OVER_S = 0.1
"""How long a pull waits for the shards whose offers the previous pull did not use."""

ROUND_MESSAGES_MAX = 4000
"""The most offers that are counted in order to divide them among pulls."""

SWEEPS = 3
SWEEP_INTERVAL_S = 1.0
SWEEP_MESSAGES = 100

_BACKOFF = Backoff()

Calls = list[tuple[LeaseCall | None, list[Receipt]]]
"""Requests with their receipts. There is no request for the receipts of a shard that the topic does not have."""


class QueueOptions(NamedTuple):
    """How a caller uses a queue. With 0 there are no dead letters, and with None the key order is inherited."""

    deliveries_max: int = 0
    key_ordered: bool | None = None
    where: Filter = ()


def is_suspect(message: Message) -> bool:
    """Returns whether the message was among several of which one may have made an earlier caller fail."""
    return message.redelivery_count > failed_attempts(message)


class LeasedQueue:
    """Takes and changes the leases of one subscription, following the rules in the module docstring."""

    def __init__(self, client: Client, consumer: QueueConsumer, deliveries_max: int) -> None:
        self._client = client
        self._consumer = consumer
        self._core = core_of(consumer)
        self._topic = topic_consumer_of(consumer)
        self._deliveries_max = deliveries_max
        self._loop = asyncio.get_running_loop()
        self._worker_lock = WorkerLock()
        self._shares = Shares()
        self._wanting = 0
        self._was_idle = False
        self._idle: asyncio.TimerHandle | None = None
        self._sweeps_left = 0
        self._tasks = TaskSet()

    @classmethod
    @asynccontextmanager
    async def open(
        cls, client: Client, subscription: Subscription, options: QueueOptions, start: Start | None
    ) -> AsyncIterator[LeasedQueue]:
        """Joins a queue for the duration of the block. Without `start`, the topic and the subscription must exist."""
        consumer = client.queue_consumer(
            subscription.topic,
            subscription=subscription.name,
            start="latest" if start is None else start,
            create=start is not None,
            where=dict(options.where),
            key_ordered=options.key_ordered,
            dead_letter=DeadLetter(options.deliveries_max) if options.deliveries_max else None,
        )
        queue = cls(client, consumer, options.deliveries_max)
        queue._topic.use_fetchers(partial(LeaseFetcher, must_exist=start is None))
        queue._core.pause()
        async with consumer:
            try:
                yield queue
            finally:
                for task in queue._tasks:
                    task.cancel()

    # --- taking leases ---

    async def pull(
        self, count: int, wait_s: float, visibility_s: float, worker: Worker | None = None
    ) -> dict[Receipt, Message]:
        """Leases up to `count` messages. The result is empty if none became available within `wait_s`."""
        deadline_s, worker = self._loop.time() + wait_s, worker or Worker()
        while True:
            with self._taking() as taking:
                self._shares.waiting += 1
                try:
                    await self._collect_in_turn(taking, _Pull(count, deadline_s, visibility_s, worker))
                finally:
                    self._shares.waiting -= 1
                leased = await self._granted(taking, visibility_s)
            if leased or self._loop.time() >= deadline_s:
                return leased

    async def take(self, count: int, visibility_s: float, suspects_max: int) -> dict[Receipt, Message]:
        """Waits for offers, and leases up to `count` of them. It stops after `suspects_max` suspects."""
        with self._taking() as taking:
            await self._prefer_oldest(count)
            messages = await self._consumer.receive_batch(count)
            ends = [at + 1 for at, message in enumerate(messages) if is_suspect(message)]
            if len(ends) >= suspects_max:
                self._core.receive_queue.take_back(messages[ends[suspects_max - 1] :])
                del messages[ends[suspects_max - 1] :]
            self._request(taking, messages, visibility_s)
            return await self._granted(taking, visibility_s)

    async def _collect_in_turn(self, taking: _Taking, pull: _Pull) -> None:
        try:
            async with asyncio.timeout_at(pull.deadline_s):
                await self._worker_lock.acquire(pull.worker)
        except TimeoutError:
            return
        try:
            await self._collect(taking, pull)
        finally:
            self._worker_lock.release()

    async def _collect(self, taking: _Taking, pull: _Pull) -> None:
        """Requests leases. It lingers for the rest of a backlog only if no other caller is pulling."""
        count, wait_s = pull.count_max, pull.deadline_s - self._loop.time()
        await self._prefer_oldest(count)
        size_bytes, empty_after_s = 0, self._loop.time() + FETCH_S
        for _ in range(1 + LINGERS_MAX):
            if not (messages := await self._consumer.receive_batch(count - len(taking.messages), wait_s)):
                return
            if self._worker_lock.is_behind(pull.worker) or (taking.messages and self._shares.waiting > 1):
                self._core.receive_queue.take_back(messages)
                return
            pull.worker.move_to_back()
            is_shared = self._shares.callers(self._loop.time()) > 1
            self._request(taking, self._share_of(messages) if is_shared else messages, pull.visibility_s)
            if is_shared or len(taking.messages) == count or self._loop.time() >= empty_after_s:
                return
            size_bytes, wait_s = size_bytes + sum(map(size_of, messages)), LINGER_S
            if size_bytes >= REQUEST_BYTES_MAX:
                return

    def _share_of(self, messages: list[Message]) -> list[Message]:
        """Returns the offers that this pull may keep, and leaves the others for the next pulls."""
        count, now_s = len(messages), self._loop.time()
        if count > 1 and self._shares.needs_round(now_s):
            messages = self._core.receive_queue.take(ROUND_MESSAGES_MAX, messages)
            self._shares.begin_round(len(messages), now_s)
        count = max(1, self._shares.take(count))
        if count < len(messages):
            self._core.receive_queue.take_back(messages[count:])
        return messages[:count]

    async def _prefer_oldest(self, count: int) -> None:
        """Waits for the offers of other shards after a pause. Otherwise the fastest shard would serve every pull."""
        was_idle, self._was_idle = self._was_idle, False
        if not was_idle or len(self._topic.fetchers) == 1:
            return
        fetchers = [one for one in self._topic.fetchers.values() if isinstance(one, LeaseFetcher)]
        self._core.taken_at_once = count
        with suppress(TimeoutError):
            async with asyncio.timeout(PASSED_OVER_S):
                while any(fetcher.is_passed_over for fetcher in fetchers):
                    await self._core.change()
        for fetcher in fetchers:
            fetcher.is_passed_over = False
        self._core.receive_queue.sort_by_age()

    def _request(self, taking: _Taking, messages: Sequence[Message], visibility_s: float) -> None:
        by_source: dict[object, list[Message]] = defaultdict(list)
        for message in messages:
            by_source[source_of(message)].append(message)
        lease_id, limit = int.from_bytes(secrets.token_bytes(LEASE_ID_BITS // 8)), self._deliveries_max
        for source, own in by_source.items():
            assert isinstance(source, LeaseFetcher)
            call = source.take(own, lease_id, self._loop.time() + visibility_s + GRACE_S)
            receipts = []
            for offset, message in zip(call.offsets, own, strict=True):
                is_last = limit > 0 and failed_attempts(message) + 1 >= limit
                redeliveries = min(message.redelivery_count, 255)
                receipts.append(
                    Receipt(source.shard_id, offset, call.cursor_version, lease_id, redeliveries, limit, is_last)
                )
            taking.messages.update(zip(receipts, own, strict=True))
            taking.calls.append((call, receipts))

    async def _granted(self, taking: _Taking, visibility_s: float) -> dict[Receipt, Message]:
        """Returns the messages whose leases are durable. A shard's error is raised only if there are none."""
        leased, calls = taking.messages, taking.calls
        for receipt in await _without_effect(calls):
            del leased[receipt]
        if not leased:
            _raise_failure(calls)
        elif any(call and call.until_s - GRACE_S / 2 < self._loop.time() + visibility_s for call, _ in calls):
            # A slow shard has used up the time of these leases.
            for receipt in await _without_effect(self.send(LEASE_ACTION_RENEW, leased, visibility_s + GRACE_S)):
                del leased[receipt]
        return leased

    @contextmanager
    def _taking(self) -> Iterator[_Taking]:
        """Asks for offers during the block. If the block fails, no caller gets its messages, so they are released."""
        taking = _Taking({}, [])
        self._wanting += 1
        if self._idle is not None:
            self._idle.cancel()
        self._core.resume()
        try:
            yield taking
        except BaseException:
            self.send(LEASE_ACTION_RELEASE, taking.messages)
            raise
        finally:
            self._wanting -= 1
            if not self._wanting:
                self._idle = self._loop.call_later(IDLE_AFTER_S, self._pause)

    def _pause(self) -> None:
        self._was_idle = True
        self._core.pause()

    # --- changing leases ---

    async def settle(self, action: LeaseAction, receipts: Collection[Receipt], seconds: float | None) -> list[Receipt]:
        """Like `send`, but waits until the change is durable. Returns the receipts for which it had no effect."""
        self._core.check_usable(outages=False)
        if unknown := {receipt.shard for receipt in receipts} - self._topic.fetchers.keys():
            await self._topic.find_shards(unknown)
        calls = self.send(action, receipts, seconds)
        without_effect = await _without_effect(calls)
        _raise_failure(calls)
        return without_effect

    def send(
        self, action: LeaseAction, receipts: Iterable[Receipt], seconds: float | None = 0.0, *, is_excused: bool = False
    ) -> Calls:
        """Sends requests to the brokers. `seconds` is the duration, or None for the default delay of a nack."""
        groups: dict[tuple[int, int, float], list[Receipt]] = defaultdict(list)
        for receipt in receipts:
            duration_s = _BACKOFF.delay_s(receipt.redeliveries) if seconds is None else seconds
            if receipt.is_last and action == LEASE_ACTION_NACK:
                duration_s = 0.0
                self.sweep()
            groups[receipt.shard, receipt.cursor_version, duration_s].append(receipt)
        calls: Calls = []
        for (shard, version, duration_s), group in groups.items():
            fetcher, until_s = self._topic.fetchers.get(shard), self._loop.time() + duration_s
            for start in range(0, len(group), RECEIPTS_MAX):
                part = group[start : start + RECEIPTS_MAX]
                offsets, ids = [one.offset for one in part], [one.lease_id for one in part]
                call = LeaseCall(action, version, offsets, ids, until_s, is_excused=is_excused)
                calls.append((fetcher.send(call) if isinstance(fetcher, LeaseFetcher) else None, part))
        return calls

    async def copy_to_dead_letters(self, subscription: Subscription, receipt: Receipt, reason: str) -> bool:
        """Stores a dead letter for a leased message. Returns False if the message has been acknowledged.

        The message is read again, because gateways keep no payloads. A repeated call stores no second copy.
        """
        message = await first_unacknowledged(self._client, subscription.topic, subscription.name, *receipt[:2])
        if receipt.shard not in self._topic.fetchers:
            await self._topic.find_shards({receipt.shard})
        fetcher = self._topic.fetchers.get(receipt.shard)
        if message is None or fetcher is None or (message.id.shard, message.id.offset) != receipt[:2]:
            return False
        assert isinstance(fetcher, LeaseFetcher)
        assert self._topic.letters is not None
        attempt = fetcher.attempt(receipt.offset)
        await self._topic.letters.store_copy(message.batch, message.index, attempt, reason, message.redelivery_count)
        return True

    def sweep(self) -> None:
        """Turns the messages that have used up their attempts into dead letters, in the background."""
        if not self._sweeps_left:
            self._tasks.spawn(self._sweep(), name="sweep dead letters")
        self._sweeps_left = SWEEPS

    async def _sweep(self) -> None:
        while self._sweeps_left:
            if not self._wanting:
                self._core.taken_at_once = SWEEP_MESSAGES
            with self._taking():
                await asyncio.sleep(IDLE_AFTER_S)
            await asyncio.sleep(SWEEP_INTERVAL_S)
            self._sweeps_left -= 1


class _Pull(NamedTuple):
    """A pull in line."""

    count_max: int
    deadline_s: float
    visibility_s: float
    worker: Worker


class _Taking(NamedTuple):
    """The messages for which one pull has requested leases."""

    messages: dict[Receipt, Message]
    calls: Calls


async def _without_effect(calls: Calls) -> list[Receipt]:
    found = []
    for call, _ in calls:
        if call is not None:
            call.listened += 1  # Only a request that somebody waits for fails when its shard is unreachable.
    for call, receipts in calls:
        if call is None:
            found += receipts
        else:
            await EndOf(call)
            found += [receipts[index] for index in call.without_effect]
    return found


def _raise_failure(calls: Calls) -> None:
    for call, _ in calls:
        if call is not None and call.error is not None:
            raise call.error.again()
