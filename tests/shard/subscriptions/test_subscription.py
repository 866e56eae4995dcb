"""Subscriptions and readers over a log whose reads and acknowledgements finish when the test completes them."""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, cast

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import CursorTable, InvalidAck
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed, Released
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import Anchor, AtOffset, AtTime, ShardRecord, ShardState, SubscriptionType
from magnetar.node.rpc import RpcError
from magnetar.shard.dispatch import dispatcher_task, redelivery
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.reader import ShardReader
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.stream_subscription import StreamSubscription
from magnetar.shard.subscriptions.subscription import Subscription
from magnetar.v1 import common_pb2
from magnetar.wire.batch import Columns, encode_batch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.selection import indices

BATCH = 10
DATA = encode_batch(Columns([b""] * BATCH), producer_id=bytes(16), epoch=0, previous=-1, last=BATCH - 1)


class ScriptedLog:
    """Batches of BATCH messages; each read waits for `response`."""

    shard_id = 5
    keeping = DEFAULT_RULES
    stable_offset = property(lambda self: self.end_offset)

    is_cache_crowded = False

    def __init__(self, batches: int, kind: SubscriptionType) -> None:
        self.table = CursorTable()
        self.table.create("s", 1, kind, 0)
        self.cursors = self.table.cursors
        self.record = ShardRecord(5, "public/default/orders", ShardState.OPEN, 1, None, 0, 65_535)
        self.start_offset = self.kept_from = 0
        self.end_offset = batches * BATCH
        self.on_end: list[Any] = []
        self.reads: list[tuple[int, asyncio.Future[None]]] = []
        self.stored = asyncio.get_running_loop().create_future()
        self.asked = asyncio.Event()

    async def read(self, offset: int, *, max_bytes: int, tail: bool) -> Span:
        response: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.reads.append((offset, response))
        self.asked.set()
        await response
        first = offset // BATCH * BATCH
        return Span.of(
            StoredEntry(at, at + BATCH, 1, [EntryBatch(at, BATCH, DATA)]) for at in range(first, self.end_offset, BATCH)
        )

    async def read_is_asked(self) -> int:
        """The offset of the oldest read not yet answered."""
        while not self.reads:
            self.asked.clear()
            await self.asked.wait()
        return self.reads[0][0]

    async def response(self, error: Exception | None = None) -> int:
        offset = await self.read_is_asked()
        response = self.reads.pop(0)[1]
        if not response.done():
            _ = response.set_result(None) if error is None else response.set_exception(error)
        return offset

    def ack(
        self, name: str, *, floor: int = 0, ranges: Sequence[tuple[int, int]] = (), deferrable: bool = False
    ) -> asyncio.Future[None]:
        if max([floor, *(end for _, end in ranges)]) > self.end_offset:
            raise InvalidAck("beyond the end")
        self.table.ack(name, floor, ranges)
        return self.stored

    def redeliver(self, name: str, change: CursorRedelivery) -> asyncio.Future[None]:
        self.table.redeliver(name, change)
        if self.stored.done():
            self.table.stored(self.table.take())
        return self.stored

    now_us = 0

    def time_us(self) -> int:
        return self.now_us

    async def seek(self, name: str, floor: int, seeks: int = 0) -> None:
        self.table.seek(name, min(floor, self.end_offset), seeks)
        await self.stored


class FakeConsumer:
    """A consumer that records its calls."""

    client = "test"
    can_release = True
    release_timeout_ms = 0
    started_us = 0

    def __init__(self, name: str = "", opening: int = 0) -> None:
        self.name = name
        self.opening = opening
        self.full = False
        self.deliveries: list[Deliver] = []
        self.ended: list[RpcError] = []
        self.caught_up_at: list[int] = []
        self.active_at: list[int] = []
        self.positions: list[int] = []
        self.changed = asyncio.Event()

    def deliver(self, delivery: Deliver) -> None:
        self.deliveries.append(delivery)
        self.changed.set()

    def caught_up(self, offset: int) -> None:
        self.caught_up_at.append(offset)
        self.changed.set()

    def activated(self, next_offset: int) -> None:
        self.active_at.append(next_offset)

    def sought(self, cursor_epoch: int, seeks: int, positions: int) -> None:
        self.positions.append(positions)

    takes_leases = False

    def acked_elsewhere(self, ranges) -> None:
        pass

    def drop_deliveries(self) -> tuple[int, int]:
        messages, size_bytes = (
            sum(g.messages for g in self.deliveries),
            sum(g.batch.size_bytes for g in self.deliveries),
        )
        self.deliveries.clear()
        return messages, size_bytes

    def end(self, refused: RpcError) -> None:
        self.ended.append(refused)
        self.changed.set()

    def offsets(self) -> list[int]:
        return [g.batch.first_offset + i for g in self.deliveries for i in indices(g.selection, g.batch.count)]

    async def has(self, count: int) -> list[int]:
        while len(self.offsets()) < count and not self.ended:
            self.changed.clear()
            await self.changed.wait()
        return self.offsets()

    async def is_ended(self) -> common_pb2.ErrorReason:
        while not self.ended:
            self.changed.clear()
            await self.changed.wait()
        return self.ended[0].reason


@pytest.fixture
def opened() -> Iterator[list[Subscription]]:
    subscriptions: list[Subscription] = []
    yield subscriptions
    for subscription in subscriptions:
        subscription.close(RpcError(common_pb2.ERROR_REASON_UNAVAILABLE, "the test is over"))


def subscription_of(
    log: ScriptedLog, opened: list[Subscription], kind: SubscriptionType = SubscriptionType.QUEUE
) -> Subscription:
    create = QueueSubscription if kind is SubscriptionType.QUEUE else StreamSubscription
    opened.append(create(cast(ManagedLog, log), "s", 1))
    return opened[-1]


def attached(subscription: Subscription, *consumers: FakeConsumer, messages: int = 1000) -> None:
    for consumer in consumers:
        subscription.attach(consumer)
        subscription.credit(consumer, messages, 1 << 30)


async def test_messages_read_before_a_seek_are_not_delivered_after_it(opened: list[Subscription]) -> None:
    log = ScriptedLog(3, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    attached(subscription, consumer)
    assert await log.read_is_asked() == 0
    log.stored.set_result(None)
    result = await subscription.seek(AtOffset(25))
    assert (result.next_offset, result.cursor_epoch) == (25, 2)
    await log.response()
    assert await log.response() == 25
    assert await consumer.has(5) == [25, 26, 27, 28, 29]
    assert {delivery.cursor_epoch for delivery in consumer.deliveries} == {2}


@pytest.mark.parametrize("kind", list(SubscriptionType))
async def test_consumers_hear_of_a_seek_that_another_client_made(
    opened: list[Subscription], kind: SubscriptionType
) -> None:
    """Their buffers may be full: they would go on there, and acknowledging that would undo the seek."""
    log = ScriptedLog(3, kind)
    subscription, consumer, other = subscription_of(log, opened, kind), FakeConsumer("a"), FakeConsumer("b")
    attached(subscription, consumer, other, messages=0)
    log.stored.set_result(None)
    await subscription.seek(AtOffset(5))
    await subscription.seek(AtOffset(1), by=other)
    assert (consumer.positions, other.positions) == ([1, 2], [1])


async def test_a_seek_that_is_answered_again_restarts_a_stream_only_for_its_active_consumer(
    opened: list[Subscription],
) -> None:
    log = ScriptedLog(1, SubscriptionType.STREAM)
    subscription, active, other = subscription_of(log, opened, SubscriptionType.STREAM), FakeConsumer(), FakeConsumer()
    attached(subscription, active, other)
    await log.response()
    await active.has(10)
    assert subscription.sought_before(other).next_offset == 0
    assert await active.has(10) == list(range(10))
    assert subscription.sought_before(active).next_offset == 0
    assert active.offsets() == []
    await log.response()
    assert await active.has(10) == list(range(10))


async def test_a_seek_that_is_answered_again_delivers_to_its_consumer_of_a_queue_what_it_had(
    opened: list[Subscription],
) -> None:
    log = ScriptedLog(2, SubscriptionType.QUEUE)
    subscription, one, other = subscription_of(log, opened), FakeConsumer("a"), FakeConsumer("b")
    attached(subscription, one, other, messages=10)
    await log.response()
    await one.has(10)
    await other.has(10)
    theirs, its = other.offsets(), one.offsets()
    one.deliveries.clear()  # They were sent.
    subscription.credit(one, 10, 1 << 30)
    assert subscription.sought_before(one).next_offset == 0
    assert one.offsets() == []
    await log.response()
    assert (await one.has(10), other.offsets()) == (its, theirs)


async def test_nothing_is_delivered_while_a_seek_is_being_stored(opened: list[Subscription]) -> None:
    log = ScriptedLog(3, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    attached(subscription, consumer, messages=3)
    await log.response()
    await consumer.has(3)
    seek = asyncio.create_task(subscription.seek(AtOffset(1)))
    await asyncio.sleep(0)
    subscription.ack(consumer, 0, [(1, 2)])
    subscription.credit(consumer, 10, 10)
    assert "a seek is being stored" in subscription.facts().waiting_for[0]
    log.stored.set_result(None)
    await seek
    assert consumer.offsets() == [], "deliveries that were not sent are dropped"
    await log.response()
    assert await consumer.has(13) == list(range(1, 14)), "an acknowledgement sent before the seek changes nothing"


async def test_a_consumer_with_messages_comes_back_while_a_seek_is_being_stored(opened: list[Subscription]) -> None:
    """It has acknowledged one of them before the seek, and does not know that this is stored."""
    log, other = ScriptedLog(1, SubscriptionType.QUEUE), FakeConsumer()
    log.table.ack("s", 3, [])
    subscription = subscription_of(log, opened)
    subscription.attach(other, key_ordered=True)
    seek = asyncio.create_task(subscription.seek(AtOffset(0)))
    await asyncio.sleep(0)
    subscription.attach(FakeConsumer(), key_ordered=True, held=[(2, 4)])
    subscription.credit(other, 10, 1 << 30)
    log.stored.set_result(None)
    await seek
    await log.response()
    assert await other.has(10) == list(range(10))


async def test_consumers_follow_a_seek_whose_client_is_gone_before_it_is_stored(opened: list[Subscription]) -> None:
    log = ScriptedLog(3, SubscriptionType.STREAM)
    subscription, consumer = subscription_of(log, opened, SubscriptionType.STREAM), FakeConsumer()
    attached(subscription, consumer)
    await log.response()
    await consumer.has(30)
    seek = asyncio.create_task(subscription.seek(AtOffset(20)))
    await asyncio.sleep(0)
    seek.cancel()
    await asyncio.gather(seek, return_exceptions=True)
    await log.response()
    assert await consumer.has(10) == list(range(20, 30))


async def test_a_seek_does_not_move_a_newer_subscription_with_the_same_name(
    opened: list[Subscription], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)

    async def offset_at(_time_us: int) -> int:
        log.table.delete("s")
        log.table.create("s", 2, SubscriptionType.QUEUE, 10)
        return 5

    monkeypatch.setattr(log, "offset_at", offset_at, raising=False)
    log.stored.set_result(None)
    with pytest.raises(RpcError) as refused:
        await subscription_of(log, opened).seek(AtTime(1))
    assert refused.value.reason == common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND
    assert log.cursors["s"].floor == 10


async def test_acknowledgements_count_while_a_seek_reads_the_log_and_fails(
    opened: list[Subscription], monkeypatch: pytest.MonkeyPatch
) -> None:
    log, consumer = ScriptedLog(1, SubscriptionType.QUEUE), FakeConsumer()
    subscription = subscription_of(log, opened)
    attached(subscription, consumer)
    await log.response()
    await consumer.has(10)

    async def offset_at(_time_us: int) -> int:
        subscription.ack(consumer, 0, [(0, 10)])
        raise ReadFailed("no bookie answers")

    monkeypatch.setattr(log, "offset_at", offset_at, raising=False)
    with pytest.raises(RpcError):
        await subscription.seek(AtTime(1))
    assert log.cursors["s"].floor == 10


async def test_a_failed_read_is_repeated_and_explained(
    opened: list[Subscription], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher_task, "RETRY_FIRST_S", 0.0)
    log = ScriptedLog(1, SubscriptionType.STREAM)
    subscription, consumer = subscription_of(log, opened, SubscriptionType.STREAM), FakeConsumer()
    attached(subscription, consumer)
    for _ in range(3):
        assert await log.response(ReadFailed("no bookie answers")) == 0
    await log.read_is_asked()
    assert "cannot read shard 5: no bookie answers" in subscription.facts().waiting_for[0]
    await log.response()
    assert await consumer.has(10) == list(range(10))


async def test_a_subscription_continues_above_trimmed_messages(opened: list[Subscription]) -> None:
    log = ScriptedLog(3, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    attached(subscription, consumer)
    await log.response(OffsetTrimmed(0, 20))
    assert await log.response() == 20
    assert await consumer.has(10) == list(range(20, 30))


async def test_an_internal_error_ends_the_consumers(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    attached(subscription, consumer)
    await log.response(ZeroDivisionError("a bug"))
    assert await consumer.is_ended() == common_pb2.ERROR_REASON_INTERNAL
    assert "ZeroDivisionError" not in consumer.ended[0].message
    assert log.on_end == []
    again = FakeConsumer()
    attached(subscription, again)
    await log.response()
    assert await again.has(10) == list(range(10))


async def test_a_subscription_that_failed_in_its_grace_period_serves_later_consumers(
    opened: list[Subscription],
) -> None:
    log, hour_s = ScriptedLog(1, SubscriptionType.QUEUE), 3600
    grace_ends_at = asyncio.get_running_loop().time() + hour_s
    subscription = QueueSubscription(cast(ManagedLog, log), "s", 1, grace_ends_at)
    opened.append(subscription)
    attached(subscription, FakeConsumer())
    assert subscription.in_grace_period
    subscription.close(RpcError(common_pb2.ERROR_REASON_INTERNAL, "a bug"))
    later = FakeConsumer()
    attached(subscription, later)
    await log.response()
    assert await later.has(10) == list(range(10))


async def test_a_stream_that_failed_passes_from_one_later_consumer_to_the_next(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.STREAM)
    subscription, first, second = (
        subscription_of(log, opened, SubscriptionType.STREAM),
        FakeConsumer("a"),
        FakeConsumer("b"),
    )
    attached(subscription, FakeConsumer())
    subscription.close(RpcError(common_pb2.ERROR_REASON_INTERNAL, "a bug"))
    attached(subscription, first, second)
    subscription.detach(first)
    await log.response()
    assert await second.has(10) == list(range(10))


async def test_a_queue_that_failed_still_trusts_consumers_that_live_on_with_suspects(
    opened: list[Subscription], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redelivery, "TRUSTED_AFTER_S", 0.0)
    log, later = ScriptedLog(1, SubscriptionType.QUEUE), FakeConsumer()
    log.stored.set_result(None)
    log.redeliver("s", CursorRedelivery(BitMap64([0, 1]), count=2, lost=True))
    subscription = subscription_of(log, opened)
    attached(subscription, FakeConsumer())
    subscription.close(RpcError(common_pb2.ERROR_REASON_INTERNAL, "a bug"))
    attached(subscription, later)
    await log.response()
    assert await later.has(10) == list(range(10))


async def test_a_released_log_leaves_the_notification_to_its_shard(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    attached(subscription, consumer)
    await log.response(LogReleased(5, Released(None, "fenced")))
    subscription.close(RpcError(common_pb2.ERROR_REASON_NOT_OWNER, "gone"))
    assert [refused.reason for refused in consumer.ended] == [common_pb2.ERROR_REASON_NOT_OWNER]


async def test_a_subscription_without_consumers_has_no_task(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    tasks = len(asyncio.all_tasks())
    attached(subscription, consumer)
    assert len(log.on_end) == 1
    await log.read_is_asked()
    subscription.detach(consumer)
    subscription.detach(consumer)
    assert log.on_end == []
    assert not log.reads[0][1].done() or log.reads[0][1].cancelled()
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks()) == tasks
    log.reads.clear()
    attached(subscription, consumer)
    await log.response()
    assert await consumer.has(10) == list(range(10))


async def test_a_consumer_with_a_full_buffer_gets_nothing_until_it_has_room(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, full, other = subscription_of(log, opened), FakeConsumer("full"), FakeConsumer("other")
    full.full = True
    attached(subscription, full, other, messages=5)
    await log.response()
    assert await other.has(5) == list(range(5))
    assert full.deliveries == []
    subscription.has_capacity(full, True)
    assert await full.has(5) == list(range(5, 10))
    subscription.has_capacity(full, False)
    obstacles = subscription.facts().blockers
    assert {(one.reason, one.consumer, one.messages) for one in obstacles} == {
        ("not-acknowledged", name, 5) for name in ("full", "other")
    }


async def test_nothing_is_read_for_the_order_of_keys_while_all_buffers_are_full(opened: list[Subscription]) -> None:
    """The slots of what the consumer has are not known. What is read for a full buffer is dropped."""
    log, full = ScriptedLog(1, SubscriptionType.QUEUE), FakeConsumer()
    full.full = True
    subscription = subscription_of(log, opened)
    subscription.attach(full, key_ordered=True, held=[(0, 5)])
    subscription.credit(full, 10, 1 << 30)
    for _ in range(10):
        await asyncio.sleep(0)
    assert log.reads == []
    subscription.has_capacity(full, True)
    await log.response()
    assert await full.has(5) == list(range(5, 10))


async def test_an_opening_that_waited_does_not_replace_a_newer_one(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, newer = subscription_of(log, opened), FakeConsumer("worker", opening=2)
    log.stored.set_result(None)
    attached(subscription, newer, messages=4)
    with pytest.raises(RpcError) as refused:
        subscription.attach(FakeConsumer("worker", opening=1))
    assert refused.value.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    await log.response()
    assert await newer.has(4) == [0, 1, 2, 3]
    subscription.attach(FakeConsumer("worker", opening=3))
    assert [one.reason for one in newer.ended] == [common_pb2.ERROR_REASON_UNAVAILABLE]


async def test_an_opening_that_waited_does_not_take_the_place_of_a_newer_one_that_was_lost(
    opened: list[Subscription],
) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, newer = subscription_of(log, opened), FakeConsumer("worker", opening=2)
    other, again = FakeConsumer("other"), FakeConsumer("worker", opening=3)
    log.stored.set_result(None)
    attached(subscription, newer, messages=4)
    await log.response()
    await newer.has(4)
    subscription.detach(newer)
    with pytest.raises(RpcError):
        subscription.attach(FakeConsumer("worker", opening=1))
    subscription.attach(again, held=[(0, 4)])
    attached(subscription, other)
    assert await other.has(6) == list(range(4, 10))


async def test_the_first_consumer_decides_about_the_order_of_keys(opened: list[Subscription]) -> None:
    log = ScriptedLog(1, SubscriptionType.QUEUE)
    subscription, consumer = subscription_of(log, opened), FakeConsumer()
    log.stored.set_result(None)
    attached(subscription, consumer, messages=4)
    await log.response()
    await consumer.has(4)
    with pytest.raises(RpcError) as refused:
        subscription.attach(FakeConsumer(), key_ordered=True)
    assert refused.value.reason == common_pb2.ERROR_REASON_CONSUMER_BUSY
    subscription.detach(consumer)
    epoch = subscription.attach(consumer, key_ordered=True).cursor_epoch
    subscription.detach(consumer, taken=())
    again = FakeConsumer()
    assert subscription.attach(again).cursor_epoch > epoch
    subscription.credit(again, 6, 100)
    await log.response()
    assert await again.has(6) == list(range(6))
    assert again.deliveries[0].redeliveries == (0, 1, 1, 1, 2, 1, 3, 1), "the new dispatcher keeps the counts"


async def test_a_reader_whose_position_was_trimmed_ends() -> None:
    log = ScriptedLog(3, SubscriptionType.STREAM)
    consumer, shard = FakeConsumer(), Shard(log)
    reader = await ShardReader.open(cast(ServedShard, shard), consumer, Anchor.EARLIEST)
    reader.start()
    reader.credit(5, 100)
    assert shard.readers == 1
    await log.response(OffsetTrimmed(0, 20))
    assert await consumer.is_ended() == common_pb2.ERROR_REASON_OFFSET_TRIMMED
    assert (log.on_end, shard.readers) == ([], 0)
    reader.close()
    assert shard.readers == 0


async def test_a_reader_cannot_start_below_the_log() -> None:
    log = ScriptedLog(3, SubscriptionType.STREAM)
    log.start_offset = 10
    with pytest.raises(RpcError) as refused:
        await ShardReader.open(cast(ServedShard, Shard(log)), FakeConsumer(), AtOffset(9))
    assert refused.value.reason == common_pb2.ERROR_REASON_OFFSET_TRIMMED


class Shard:
    """The part of a served shard that a reader uses."""

    shard_id = 5
    readers = 0

    def __init__(self, log: ScriptedLog) -> None:
        self.reader_tasks = {}
        self.log = log
        self.released = asyncio.Event()

    def check_served(self) -> None:
        return

    async def check_end(self) -> None:
        return


async def test_a_message_that_kills_every_consumer_does_not_stop_the_others(opened: list[Subscription]) -> None:
    log, deadly = ScriptedLog(1, SubscriptionType.QUEUE), 3
    log.stored.set_result(None)
    subscription, handled = subscription_of(log, opened), list[int]()

    async def response_reads() -> None:
        while True:
            await log.response()

    answering = asyncio.create_task(response_reads())
    for number in range(4):
        consumer = FakeConsumer(f"worker {number}")
        attached(subscription, consumer)
        while len(handled) < BATCH - 1:
            (*_, last) = got = await consumer.has(1)
            consumer.deliveries.clear()
            if deadly in got:
                break
            subscription.ack(consumer, 0, [(last, last + 1)])
            handled.append(last)
        subscription.detach(consumer)
        subscription._give_up_all()  # As after DISCONNECTED_HOLD_S.
    answering.cancel()
    assert sorted(handled) == [offset for offset in range(BATCH) if offset != deadly]
    assert log.cursors["s"].returned.count(deadly) == 3
