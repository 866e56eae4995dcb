"""Keeps the gates of a shard's subscriptions in line with their records (see `dispatch/gate.py`).

A subscription that is neither paused nor limited has no gate and no task. Otherwise:

1. A timer ends a timed pause. The record does not change then, so that the end needs no metadata write.
2. With a concurrency limit, the shard's places follow the topic's layout, and the records of sealed shards that the
   subscription has consumed.
3. With a rate limit, a task gets the tokens that the gate asks for, and returns those that stay unused. While the
   broker that has the bucket does not respond, the shard delivers nothing. A share of its own would exceed the rate,
   because other shards may still reach the bucket and take all its tokens.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import structlog

from magnetar.catalog.drained_records import FollowedSubscription
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.controls import controls_to_message
from magnetar.metadata.model.records import Drained, SubscriptionRecord, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.limits.shared_rate import portion_of
from magnetar.shard.subscriptions.controls import first_open_shard, places_of, unfinished
from magnetar.shard.subscriptions.subscription import Subscription
from magnetar.v1 import controls_pb2

KEPT_S = 0.1
"""How long a shard keeps tokens that it does not use."""

RETRY_S = 0.2
REREAD_S = 10.0
"""How often the records of unfinished sealed shards are read, in case the watch has missed a change."""

CLOCK_CHECKED_S = 10.0
"""The longest interval between checks of a timed pause. A single long timer would not notice if the clock jumped."""

TakeTokens = Callable[[controls_pb2.TakeTokensRequest], Awaitable[int]]
"""Returns the tokens that a shard may use now, which may be none, after waiting briefly for them.

Raises RpcError, MetadataError or TimeoutError.
"""

log = structlog.get_logger("magnetar.dispatch")


async def _no_bucket(request: controls_pb2.TakeTokensRequest) -> int:
    raise unavailable("the shard is not served")


class ShardControls:
    """The controls of all subscriptions of one shard."""

    __slots__ = ("_log", "_records", "_tasks", "_topics", "take_tokens")

    def __init__(self, shard_log: ManagedLog, topics: TopicCatalog) -> None:
        self.take_tokens: TakeTokens = _no_bucket
        self._log = shard_log
        self._topics = topics
        self._records: dict[str, SubscriptionRecord] = {}
        """The newest record of each subscription that has or had controls."""
        self._tasks: dict[str, ControlsTask] = {}

    def follow(self, record: SubscriptionRecord, subscription: Subscription | None) -> None:
        """Applies the record's controls to the open subscription, if there is one. A stale record changes nothing."""
        name, known = record.name, self._records.get(record.name)
        if known is not None and known.subscription_id == record.subscription_id:
            record = max(record, known, key=lambda one: (one.controls.changes, one.seeks))
        if not record.controls.changes:
            return
        self._records[name] = record
        if subscription is None:
            return
        if name not in self._tasks:
            self._tasks[name] = ControlsTask(self._log, self._topics, subscription, record, self.take_tokens)
            subscription.on_closed = lambda: self._tasks.pop(name).stop()
        self._tasks[name].follow(record)

    def forget(self, name: str) -> None:
        self._records.pop(name, None)

    def layout_changed(self, layout: TopicRecord) -> None:
        for task in self._tasks.values():
            task.layout_changed(layout)


class ControlsTask:
    """Runs the gate of one open subscription."""

    def __init__(
        self,
        shard_log: ManagedLog,
        topics: TopicCatalog,
        subscription: Subscription,
        record: SubscriptionRecord,
        take_tokens: TakeTokens,
    ) -> None:
        self._log = shard_log
        self._topics = topics
        self._subscription = subscription
        self._record = record
        self._take_tokens = take_tokens
        self._loop = asyncio.get_running_loop()
        self._needs_tokens = asyncio.Event()
        self._gate = Gate(self._needs_tokens.set)
        self._layout = topics.known_layout(record.topic)
        self._followed = FollowedSubscription(record.subscription_id)
        self._pause_timer: asyncio.TimerHandle | None = None
        self._pacing: asyncio.Task[None] | None = None
        self._reading: asyncio.Task[None] | None = None
        self._has_failed = False

    def follow(self, record: SubscriptionRecord) -> None:
        self._record = record
        if record.controls.rate_per_s and self._pacing is None:
            self._pacing = self._log.tasks.keep_running(self._pace, "limit a rate", shard=self._log.shard_id)
        elif not record.controls.rate_per_s and self._pacing is not None:
            self._pacing.cancel()
            self._pacing = None
        self._follow_sealed()
        self._apply()

    def layout_changed(self, layout: TopicRecord) -> None:
        if self._layout is None or layout.layout_epoch >= self._layout.layout_epoch:
            self._layout = layout
            self._followed.forget_retired(layout.shards)
            self._follow_sealed()
            self._apply()

    def drained_changed(self, shard_id: int, record: Drained) -> None:
        self._apply()

    def stop(self) -> None:
        for work in (self._pause_timer, self._pacing, self._reading):
            if work is not None:
                work.cancel()
        self._topics.drained.unfollow(self._followed, self)

    def _apply(self) -> None:
        controls, gate, now_us = self._record.controls, self._gate, self._log.time_us()
        gate.is_paused = controls.is_paused(now_us)
        gate.set_portion(portion_of(controls.rate_per_s))
        gate.is_fair, gate.per_key, gate.places = controls.is_fair, controls.per_key, None
        if controls.concurrency:
            gate.places = places_of(self._log.shard_id, self._layout, self._record, self._followed.records)
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        if gate.is_paused and controls.paused_until_us:
            wait_s = min((controls.paused_until_us - now_us) / 1e6 + 0.001, CLOCK_CHECKED_S)
            self._pause_timer = self._loop.call_later(wait_s, self._apply)
        self._subscription.set_gate(gate if gate.is_paused or controls.is_limited else None)

    # --- concurrency ---

    def _follow_sealed(self) -> None:
        if not self._record.controls.concurrency:
            self._topics.drained.unfollow(self._followed, self)
            return
        self._followed = self._topics.drained.follow(self._record.subscription_id, self)
        if self._reading is None or self._reading.done():
            self._reading = self._log.tasks.keep_running(self._read, "divide a concurrency", shard=self._log.shard_id)

    async def _read(self) -> None:
        """Reads what the places depend on, until the layout lists this shard and all sealed shards are consumed."""
        while self._record.controls.concurrency:
            try:
                if not await self._read_once():
                    return
            except RpcError, MetadataError:
                pass  # Unknown shards count as unfinished, so the limit holds meanwhile.
            await asyncio.sleep(REREAD_S if self._is_listed else RETRY_S)

    @property
    def _is_listed(self) -> bool:
        return self._layout is not None and any(one.shard_id == self._log.shard_id for one in self._layout.shards)

    async def _read_once(self) -> bool:
        """Returns whether another round is needed."""
        if not self._is_listed:
            self.layout_changed(await self._topics.get(self._record.topic))
        assert self._layout is not None
        followed = self._followed
        async with followed.reading:  # Other shards of this broker read the same records.
            for shard_id in unfinished(self._layout, self._record, followed.records):
                if stored := await self._topics.drained.read(shard_id, followed.subscription_id):
                    followed.learn(shard_id, stored)
        self._apply()
        return not self._is_listed or bool(unfinished(self._layout, self._record, followed.records))

    # --- rate ---

    async def _pace(self) -> None:
        gate = self._gate
        while True:
            self._needs_tokens.clear()
            if gate.wanted and gate.is_paused:
                gate.wanted = 0
            if gate.wanted:
                if tokens := await self._take(gate.wanted, 0):
                    gate.grant(tokens)
                    self._subscription.wake()
            elif gate.tokens <= 0:
                await self._needs_tokens.wait()
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(KEPT_S):
                        await self._needs_tokens.wait()
                if not self._needs_tokens.is_set() and (unused := gate.give_up()):
                    await self._take(0, unused)

    async def _take(self, wanted: int, unused: int) -> int:
        record = self._record
        try:
            # The catalog's cache is empty during an outage of the metadata store, so the task keeps its own layout.
            self._layout = self._layout or await self._topics.get(record.topic)
            request = controls_pb2.TakeTokensRequest(
                topic=record.topic,
                shard_id=first_open_shard(self._layout),
                subscription_id=record.subscription_id,
                controls=controls_to_message(record.controls),
                for_shard=self._log.shard_id,
                wanted=wanted,
                unused=unused,
            )
            tokens = await self._take_tokens(request)
        except (RpcError, MetadataError, TimeoutError) as error:
            if not self._has_failed:
                log.info(
                    "a rate-limited subscription is waiting for the broker that has its token bucket",
                    shard=self._log.shard_id,
                    subscription=record.name,
                    reason=str(error) or "no response",
                )
            self._has_failed = True
            await asyncio.sleep(RETRY_S)
            return 0
        self._has_failed = False
        return tokens
