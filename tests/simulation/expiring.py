"""A topic whose policy drops messages that are older than a TTL or that exceed a backlog quota.

1. The TTL drops no message that is younger than the TTL or that a consumer holds.
2. By the end of the run the TTL has dropped all remaining messages, even without a consumer. A quota keeps as many
   messages as fit into it.
3. Each message reaches a consumer, unless a TTL or a `drop-oldest` quota has dropped it.

In some seeds an operator keeps changing the policy, including to plain retention or to a quota that blocks producers.
"""

import asyncio
import math
import random
from collections.abc import Callable, Mapping
from typing import Any

from pyroaring import BitMap64
from simulation.backlogs import counted
from simulation.oracle import Oracle

from magnetar.client import EARLIEST, QuotaExceeded
from magnetar.client.client import Client
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.subscriptions.retention.ttl import Expiry

TOPIC = "public/default/expiring"
SUBSCRIPTION = "tasks"
SHARE = 0.25
"""Of the seeds that have it."""
WORKERS = 2
HELD_MAX_S = 12.0
"""Workers have messages for up to so long."""
LOOK_S = 0.5
SIZE, QUOTA = 500, 5_000
SENT_AT_END = 20
KEPT = range(QUOTA // SIZE // 2, QUOTA // SIZE + 1)
"""Messages that the quota leaves: each takes more than its payload."""

DROPPING = ({"ttl": 1.0}, {"ttl": 4.0}, {"quota_bytes": QUOTA, "quota_action": "drop-oldest"})
POLICIES = (*DROPPING, {"quota_bytes": QUOTA, "quota_action": "wait"}, {"retention": 2.0}, {"retention_bytes": QUOTA})
"""None has both a TTL and a quota: so it is known which of them took a message."""
CHANGED_AFTER = 4
"""Pauses."""

Place = tuple[int, int]


class Expiring:
    """`sent`: when each message that was confirmed was sent. `received`: by a consumer. `_lost`: to the policy."""

    def __init__(self, rng: random.Random, oracle: Oracle, clock_spread_s: Callable[[], float]) -> None:
        self._policy = rng.choice(DROPPING)
        self.is_changed = rng.random() < 0.5
        self._oracle = oracle
        self._clock_spread_s = clock_spread_s
        self._lost: set[Place] = set()
        self.sent: dict[Place, float] = {}
        self.received: set[Place] = set()
        self._observe()

    async def prepare(self, client: Client) -> None:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, SUBSCRIPTION, type="queue", start=EARLIEST)
        await self.set_policy(client)

    async def set_policy(self, client: Client, values: Mapping[str, Any] | None = None) -> None:
        """Only these values apply afterwards; without any, those of the seed."""
        values = values or self._policy
        others = sorted({name for policy in POLICIES for name in policy} - values.keys())
        await client.admin.topics.policy(TOPIC, unset=others, **values, allow_drop=True)

    def _observe(self) -> None:
        pass_below = Expiry.pass_below

        def observed(
            expiry: Expiry, offset: int, rules: RetentionRules, *, spares_pending: bool, **more: Any
        ) -> set[str]:
            shard_log = expiry._log
            if shard_log.record.topic != TOPIC:
                return pass_below(expiry, offset, rules, spares_pending=spares_pending, **more)
            cursor, subscription = shard_log.cursors[SUBSCRIPTION], expiry._subscriptions.get(SUBSCRIPTION)
            had = _unacknowledged(cursor, offset)
            pending = BitMap64() if subscription is None else _pending(subscription._core)
            result = pass_below(expiry, offset, rules, spares_pending=spares_pending, **more)
            lost = had - _unacknowledged(cursor, offset)
            self._taken([(shard_log.shard_id, one) for one in lost], rules, pending)
            return result

        Expiry.pass_below = observed  # type: ignore[method-assign]

    def _taken(self, places: list[Place], rules: RetentionRules, pending: BitMap64) -> None:
        self._lost.update(places)
        if rules.drops_oldest or not places:
            return
        if not rules.ttl_us:
            self._oracle.fail(f"expiry: the policy drops nothing, and these are gone: {places} {rules}")
        if had := [offset for _, offset in places if offset in pending]:
            self._oracle.fail(f"expiry: consumers had what the TTL took: offsets={had}")
        before = self._oracle.now() - rules.ttl_us / 1e6 + self._clock_spread_s()
        if early := [place for place in places if self.sent.get(place, -math.inf) > before]:
            self._oracle.fail(f"expiry: the TTL of {rules.ttl_us} us took these too early: {early}")

    async def check(self, client: Client) -> None:
        has_ttl = "ttl" in self._policy
        if has_ttl and self._clock_spread_s():
            return  # A log that is open does not age when a clock jumps.
        if self.is_changed:
            await self.set_policy(client)
        async with client.producer(TOPIC) as producer:
            for _ in range(SENT_AT_END):
                await producer.send(bytes(SIZE))
        while True:
            left = (await counted(client, TOPIC, SUBSCRIPTION)).backlog_messages
            if left in (range(1) if has_ttl else KEPT):
                break
            # Until its owner hears of a change, a shard follows the policy before it.
            if not has_ttl and left < KEPT.start:
                if self.is_changed:
                    break
                self._oracle.fail(f"expiry: a quota of {QUOTA} bytes left only {left} messages of {SIZE} bytes")
            await asyncio.sleep(LOOK_S)
        if gone := sorted(self.sent.keys() - self.received - self._lost):
            self._oracle.fail(f"expiry: no consumer got these, and the policy did not take them: {gone}")


def _unacknowledged(cursor: Cursor, end: int) -> BitMap64:
    offsets = BitMap64()
    offsets.add_range(cursor.floor, max(cursor.floor, end))
    return offsets - cursor.acked


def _pending(core: Any) -> BitMap64:
    assert isinstance(core, QueueDispatch)
    return BitMap64(offset for consumer in core.consumers.values() for offset in consumer.pending)


class Filling:
    """Publishes what may be lost."""

    errors = (QuotaExceeded,)

    def __init__(self, actor: Any, expiring: Expiring) -> None:
        self._actor = actor
        self._expiring = expiring

    async def live(self, client: Client) -> None:
        if not self._actor.take():
            return
        async with client.producer(TOPIC) as producer:
            while self._actor.take():
                began = self._actor.oracle.now()
                place = await producer.send(bytes(SIZE))
                if place.offset is not None:
                    self._expiring.sent[place.shard, place.offset] = began
                await self._actor.pause()


class Lingering:
    """Has messages for a while before it acknowledges them."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, expiring: Expiring) -> None:
        self._actor = actor
        self._expiring = expiring

    async def live(self, client: Client) -> None:
        rng = self._actor.rng
        if not self._actor.take():
            return
        async with client.queue_consumer(TOPIC, subscription=SUBSCRIPTION, prefetch=4) as queue:
            while self._actor.take():
                messages = await queue.receive_batch(4, timeout=1.0)
                self._expiring.received.update((one.id.shard, one.id.offset) for one in messages)
                await self._actor.workload.pause(rng.choice([0.0, 1.0, HELD_MAX_S]) * rng.random())
                for message in messages:
                    queue.ack(message)
                if rng.random() < 0.1:
                    return


class Changing:
    """Sets one policy after the other, and in the end that of the seed: no producer is left waiting."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, expiring: Expiring) -> None:
        self._actor = actor
        self._expiring = expiring

    async def live(self, client: Client) -> None:
        while self._actor.take():
            await self._expiring.set_policy(client, self._actor.rng.choice(POLICIES))
            for _ in range(CHANGED_AFTER):
                await self._actor.pause()
        await self._expiring.set_policy(client)
