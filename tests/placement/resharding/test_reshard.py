"""Splits and merges of shards while they are in use: the decisions, and cuts in a cluster in one process."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import grpc.aio
import pytest

from magnetar.catalog import layout
from magnetar.catalog.layout import CannotReshard
from magnetar.managed_log.cursors.codec import replay_entry
from magnetar.managed_log.cursors.cursor import CursorReplay
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import (
    Anchor,
    ReshardKind,
    ShardRecord,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Operation, Put
from magnetar.metadata.txns import layouts
from magnetar.placement.resharding import reshard, reshard_task
from magnetar.placement.resharding.reshard import EndedParent, NextStep, inherited_state, next_step
from magnetar.shard.producers.dedup import ProducerState
from magnetar.shard.producers.inherited import ParentProducers
from magnetar.shard.producers.snapshot import decode_states
from magnetar.shard.subscriptions import shard_subscriptions
from magnetar.v1 import admin_pb2, common_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal, sampled
from testing.consume_world import QUEUE, STREAM, ConsumeClient
from testing.faulty_store import Fault, before, delay_request, deliver, hang, lose_reply, lose_request

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

REFUSED = common_pb2.ERROR_REASON_REFUSED
NOW_US = 10_000_000_000
WRONG_SHARD = common_pb2.ERROR_REASON_WRONG_SHARD
Connect = Callable[["Broker"], Calls]


# --- decisions ---

BEFORE, _ = layout.new_topic(TOPIC, [1], 5)
PLAN = layout.split_evenly(BEFORE, 1, 2)


def cut(record: TopicRecord, child_ids: Sequence[int] = (2, 3), shard_id: int = 1) -> TopicRecord:
    plan = layout.split_evenly(record, shard_id, 2)
    return layout.resharded(record, plan, child_ids, now_us=9, mark=b"m", reason="a test")


@pytest.mark.parametrize(
    ("found", "revision", "refused", "step"),
    [
        (cut(BEFORE), 8, False, NextStep.SERVE),
        (cut(cut(BEFORE), (4, 5), 2), 9, True, NextStep.SERVE),
        (layout.retired(cut(cut(BEFORE), (4, 5), 2), 1), 10, True, NextStep.SERVE),
        (layout.deleting(cut(BEFORE)), 9, False, NextStep.SERVE),
        (BEFORE, 7, False, NextStep.SEND_AGAIN),
        (BEFORE, 7, True, NextStep.GIVE_UP),
        (replace(BEFORE, by_use=True), 8, True, NextStep.BUILD_AGAIN),
        (replace(BEFORE, partitions=1), 8, True, NextStep.GIVE_UP),
        (cut(BEFORE, (8, 9)), 8, True, NextStep.GIVE_UP),
        (layout.deleting(BEFORE), 8, False, NextStep.GIVE_UP),
        (None, 0, False, NextStep.GIVE_UP),
    ],
)
def test_the_topic_s_record_alone_shows_whether_a_cut_was_applied(
    found: TopicRecord | None, revision: int, refused: bool, step: NextStep
) -> None:
    assert next_step(PLAN, [2, 3], 7, found, revision, refused=refused) is step


SEEN = SubscriptionRecord(TOPIC, "audit", 4, SubscriptionType.QUEUE, seeks=2)


def ended(producers: int, end_offset: int = 5, first_slot: int = 0, idle_us: int = 0) -> EndedParent:
    """A parent whose producers are unnamed, and stored sequence 7."""
    states = [ProducerState(b"%016d" % i, 0, 7, NOW_US - idle_us, (), 0) for i in range(producers)]
    return EndedParent(end_offset, 100 + end_offset, ParentProducers(first_slot, 65535, states))


def test_children_begin_behind_all_parents_and_with_every_subscription() -> None:
    record, _ = layout.new_topic(TOPIC, [1, 2], 5)
    inherited = inherited_state(
        layout.merge(record, [1, 2]), [ended(0, 9), ended(1, 5, first_slot=32768)], [SEEN], now_us=NOW_US
    )
    assert (inherited.start_offset, inherited.last_time_us) == (9, 109)
    replay = CursorReplay()
    replay_entry(inherited.states[0], replay)
    cursor = replay.finish().cursors["audit"]
    assert (cursor.floor, cursor.subscription_id, cursor.type, cursor.seeks) == (9, 4, SubscriptionType.QUEUE, 2)
    assert replay.covered_offset == 9
    [state] = decode_states(replay.producers)
    assert [(part.first_slot, part.last_sequence) for part in state.inherited] == [(32768, 7)]


def test_a_cut_forgets_producers_that_were_idle_before_it_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reshard, "STATE_BYTES_MAX", 10_000)
    with pytest.raises(CannotReshard, match=r"500 producers use shard 1, but .* can inherit .* only about \d+"):
        inherited_state(PLAN, [ended(500)], [], now_us=NOW_US)
    inherited = inherited_state(PLAN, [ended(500, idle_us=3_600_000_000)], [], now_us=NOW_US)
    assert 5_000 < max(map(len, inherited.states)) <= 10_000


# --- cuts ---


class Topic:
    """A topic with one shard, that broker serves, and a client of it."""

    def __init__(self, cluster: Cluster, broker: Broker, calls: Calls, shard: int) -> None:
        self.cluster = cluster
        self.broker = broker
        self.calls = calls
        self.shard = shard

    async def split(self, mark: bytes = b"mark", **how: Any) -> admin_pb2.CutDescription:
        request = admin_pb2.SplitShardRequest(topic=TOPIC, mark=mark, **{"shard_id": self.shard, **how})
        return (await self.calls.admin("SplitShard", request, admin_pb2.SplitShardResponse)).cut

    async def record(self, shard_id: int | None = None) -> ShardRecord:
        return (await ShardMetadata.load(self.cluster.store, KEYSPACE, shard_id or self.shard)).record

    async def layout(self) -> TopicRecord:
        found = await self.broker.topics.find(TOPIC)
        assert found is not None
        return found.record

    def cuts_meet(self, *faults: Fault) -> None:
        """Transactions that cut shards meet these faults, in this order."""
        waiting: Iterator[Fault] = iter(faults)

        def fault_of(operations: Sequence[Operation]) -> Fault:
            is_cut = any(isinstance(one, Put) and one.key == KEYSPACE.topic(TOPIC) for one in operations)
            return next(waiting, deliver) if is_cut else deliver

        self.cluster.store.fault_of = fault_of


@pytest.fixture
async def topic(cluster: Cluster, broker: Broker, connect: Connect) -> Topic:
    calls = connect(broker)
    created = await calls.create_topic()
    return Topic(cluster, broker, calls, created.shards[0].shard_id)


async def test_a_split_seals_its_parent_and_its_children_go_on_at_its_end(topic: Topic) -> None:
    async with ProduceClient(topic.calls) as producer, ConsumeClient(topic.calls) as consumer:
        await consumer.open(topic.shard, kind=STREAM)
        await producer.open(topic.shard)
        await producer.publish(*(batch(i, i - 1, slot=i % 2 * 40000) for i in range(5)))
        await producer.responses(5)
        done = await topic.split()
        assert (await producer.error()).error.reason == WRONG_SHARD
        low, high = (part.shard_id for part in done.children)
        parent, child = await topic.record(), await topic.record(low)
        assert (parent.state, parent.segments[-1].end_offset, parent.next_ledger) == (ShardState.SEALED, 5, 0)
        assert (child.state, child.start_offset, child.parents, child.last_slot) == (
            ShardState.OPEN,
            5,
            (topic.shard,),
            32767,
        )
        opened = await producer.open(low, handle=2)
        assert [(p.first_slot, p.last_slot, p.last_sequence) for p in opened.parents] == [(0, 32767, 4)]
        await producer.publish(batch(5), handle=2)
        assert await producer.responses(1) == [(2, 5, 5, 5)]
        await producer.open(high, handle=3)
        await producer.publish(batch(6, slot=40000), handle=3)
        assert await producer.responses(1) == [(3, 6, 6, 5)]
        with pytest.raises(AssertionError, match="new shards have replaced it"):
            await producer.open(topic.shard, handle=4)
        assert (await consumer.open(low, handle=2, kind=STREAM)).next_offset == 5
    assert 0 < done.paused_s < 2
    metrics = topic.broker.metrics.cuts
    assert sampled(metrics._pause, "magnetar_broker_cut_pause_seconds_sum") == done.paused_s
    assert sampled(metrics._outcomes, "magnetar_broker_cuts_total", kind="split", outcome="done") == 1
    record = await topic.layout()
    assert [shard.state for shard in record.shards] == [ShardState.SEALED, ShardState.OPEN, ShardState.OPEN]
    assert (record.layout_epoch, record.cuts[-1].kind) == (2, ReshardKind.SPLIT)


async def test_a_named_producer_goes_on_in_a_child_without_a_read_of_its_name_and_an_older_one_is_refused(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Publishing pauses until the child is open. The older connection stored a batch, the newer one nothing."""
    read: list[str] = []
    producer_epoch = topic.broker.topics.producers.epoch

    async def counted(name_of_topic: str, name: str) -> int:
        read.append(name)
        return await producer_epoch(name_of_topic, name)

    async with ProduceClient(topic.calls) as old, ProduceClient(topic.calls) as new:
        first = await topic.calls.register("p")
        named = {"producer_id": first.producer_id, "name": "p"}
        await old.open(topic.shard, epoch=first.epoch, **named)
        await old.publish(batch(0, producer_id=first.producer_id, epoch=first.epoch))
        await old.responses(1)
        second = await topic.calls.register("p")
        await new.open(topic.shard, epoch=second.epoch, **named)
        low, high = (child.shard_id for child in (await topic.split()).children)
        await old.error(), await new.error()
        monkeypatch.setattr(topic.broker.topics.producers, "epoch", counted)
        await new.open(low, handle=2, epoch=second.epoch, **named)
        assert read == []
        await old.send_open(high, handle=2, epoch=first.epoch, **named)
        assert (await old.error()).error.reason == common_pb2.ERROR_REASON_PRODUCER_FENCED
        assert read == ["p"]


async def test_what_many_producers_leave_to_the_children_is_computed_while_others_are_served(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[threading.Thread] = []

    def observed(*arguments: Any) -> reshard.InheritedState:
        threads.append(threading.current_thread())
        return inherited_state(*arguments)

    monkeypatch.setattr(reshard_task, "inherited_state", observed)
    monkeypatch.setattr(reshard_task, "PRODUCERS_IN_THREAD_MIN", 2)
    async with ProduceClient(topic.calls) as producer:
        for handle in (1, 2):
            await producer.open(topic.shard, handle, producer_id=bytes([handle]) * 16)
            await producer.publish(batch(0, producer_id=bytes([handle]) * 16), handle=handle)
        await producer.responses(2)
        await topic.split()
    assert len(threads) == 2
    assert threading.main_thread() not in threads


async def test_a_request_that_is_sent_again_is_carried_out_once(topic: Topic) -> None:
    first, second = await asyncio.gather(topic.split(), topic.split())
    third = await topic.split()
    assert list(first.children) == list(second.children) == list(third.children)
    assert len((await topic.layout()).shards) == 3
    error = await refusal(topic.split(b"another"))
    assert error.reason == REFUSED
    assert "use one of those shards" in error.message


async def test_of_two_requests_for_one_shard_the_second_learns_what_became_of_it(topic: Topic) -> None:
    responses = await asyncio.gather(topic.split(b"a"), topic.split(b"b"), return_exceptions=True)
    [refused] = [response for response in responses if isinstance(response, grpc.aio.AioRpcError)]
    assert "was split into" in str(refused.details())
    assert len((await topic.layout()).shards) == 3
    assert topic.broker.served.get(topic.shard) is not None


@pytest.mark.parametrize("fault", [lose_request, lose_reply, delay_request])
async def test_a_cut_without_an_answer_is_applied_once(topic: Topic, fault: Fault) -> None:
    topic.cuts_meet(fault, fault)
    done = await topic.split()
    await topic.cluster.store.arrive()
    record = await topic.layout()
    assert [shard.shard_id for shard in record.shards] == [topic.shard, *(part.shard_id for part in done.children)]
    # The watches showed the children before the answer came, and no broker claimed them for that.
    assert [(await topic.record(part.shard_id)).epoch for part in done.children] == [1, 1]
    async with ProduceClient(topic.calls) as producer:
        await producer.open(done.children[0].shard_id)
        await producer.publish(batch(0))
        await producer.responses(1)


async def test_a_cut_that_is_refused_leaves_the_shard_as_it_was(topic: Topic) -> None:
    async def change_parent(store: Any, send: Callable[[], Awaitable[Any]]) -> Any:
        key = KEYSPACE.shard(topic.shard)
        found = await store.inner.get(key)
        await store.inner.txn([], [Put(key, found.value)])
        return await send()

    topic.cuts_meet(change_parent)
    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(batch(0))
        await producer.responses(1)
        done = await topic.split()
        await producer.error()
        assert (await topic.record()).segments[-1].end_offset == 1
        assert [p.last_sequence for p in (await producer.open(done.children[0].shard_id, handle=2)).parents] == [0]
    assert topic.broker.metrics.cuts._outcomes.labels("split", "given up")._value.get() == 1
    assert len((await topic.layout()).shards) == 3
    assert not topic.broker.served.tasks()


async def test_a_cut_whose_owner_gets_a_new_session_is_given_up_and_made_again(topic: Topic) -> None:
    """The store answers "compare failed" for a reason that the topic's record does not show."""

    async def lose_session(store: Any, _send: Callable[[], Awaitable[Any]]) -> Any:
        await topic.cluster.end_session(topic.broker)
        raise MetadataUnavailable("no answer")

    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(batch(0))
        await producer.responses(1)
        topic.cuts_meet(lose_session)
        done = await topic.split()
        assert topic.broker.metrics.cuts._outcomes.labels("split", "given up")._value.get() == 1
        await producer.error()
        opened = await producer.open(done.children[0].shard_id, handle=2)
        assert [part.last_sequence for part in opened.parents] == [0]


async def test_a_topic_that_is_deleted_during_a_cut_leaves_nothing(topic: Topic) -> None:
    topic.cuts_meet(before(lambda: topic.broker.topics.mark_deleting(TOPIC)))
    assert (await refusal(topic.split())).reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    await topic.calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=TOPIC), admin_pb2.DeleteTopicResponse)
    assert (await topic.cluster.store.range(KEYSPACE.shards_prefix())).items == ()
    assert await topic.broker.topics.find(TOPIC) is None


async def test_the_late_cut_of_a_replaced_owner_changes_nothing(cluster: Cluster, connect: Connect) -> None:
    a, b = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    calls = connect(b)
    shard = (await calls.create_topic()).shards[0].shard_id
    move = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id="a")
    await calls.admin("MoveShard", move, admin_pb2.MoveShardResponse)
    topic = Topic(cluster, b, calls, shard)
    async with ProduceClient(connect(a)) as producer:
        await producer.open(shard)
        await producer.publish(batch(0))
        await producer.responses(1)
        topic.cuts_meet(hang)
        splitting = asyncio.create_task(topic.split())
        await cluster.store.hanging.wait()
    await cluster.kill(a)
    await cluster.end_session(a)
    done = await splitting
    assert [result.succeeded for result in await cluster.store.arrive()] == [False]
    record = await topic.layout()
    assert [one.shard_id for one in record.shards] == [shard, *(part.shard_id for part in done.children)]
    async with ProduceClient(calls) as producer:
        assert [p.last_sequence for p in (await producer.open(done.children[0].shard_id)).parents] == [0]


async def test_a_subscription_that_is_created_during_a_cut_misses_nothing_of_the_new_shards(topic: Topic) -> None:
    records = topic.broker.topics.subscriptions
    topic.cuts_meet(before(lambda: records.create(TOPIC, "late", SubscriptionType.STREAM, Anchor.LATEST)))
    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(*(batch(i, i - 1) for i in range(5)))
        await producer.responses(5)
        child = (await topic.split()).children[0].shard_id
        await producer.error()
        await producer.open(child, handle=2)
        await producer.publish(batch(5), handle=2)
        await producer.responses(1)
    shard = await topic.broker.shard(TOPIC, child)
    await eventually(lambda: "late" in shard.log.cursors)
    assert shard.log.cursors["late"].floor == 5


async def test_openings_during_a_cut_wait_for_its_outcome(topic: Topic) -> None:
    arrived, go_on = asyncio.Event(), asyncio.Event()

    async def hold(_store: Any, send: Callable[[], Awaitable[Any]]) -> Any:
        arrived.set()
        await go_on.wait()
        return await send()

    topic.cuts_meet(hold)
    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        splitting = asyncio.create_task(topic.split())
        await arrived.wait()
        await producer.publish(batch(0))
        await producer.send_open(topic.shard, handle=2, producer_id=b"q" * 16)
        await eventually(lambda: any(task.get_name() == "open producer 2" for task in asyncio.all_tasks()))
        go_on.set()
        done = await splitting
        assert {(await producer.error()).handle, (await producer.error()).handle} == {1, 2}
        assert producer.stored == []
        assert (await producer.open(done.children[0].shard_id, handle=3)).last_sequence == -1


async def test_producers_go_on_when_the_store_refuses_to_show_a_shard_that_was_cut(topic: Topic) -> None:
    refusals = [MetadataError("etcd refuses the request")]

    async def refuse_once(prefix: str) -> None:
        if refusals and prefix == KEYSPACE.shard_prefix(topic.shard):
            raise refusals.pop()

    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(batch(0))
        await producer.responses(1)
        topic.cluster.store.before_range = refuse_once
        topic.cuts_meet(lose_reply)
        done = await topic.split()
        assert not refusals
        await producer.error()
        opened = await producer.open(done.children[0].shard_id, handle=2)
        assert [part.last_sequence for part in opened.parents] == [0]


async def test_a_cut_that_is_too_large_for_a_transaction_is_refused_and_not_tried_again(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layouts, "OPERATIONS_MAX", 5)
    error = await refusal(topic.split())
    assert error.reason == REFUSED
    assert "fewer parts" in error.message
    assert topic.broker.metrics.cuts._outcomes.labels("split", "given up")._value.get() == 1
    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(batch(0))
        await producer.responses(1)


async def test_a_new_shard_that_is_split_again_does_not_fill_the_transaction_with_its_state(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reshard_task, "SPREAD_S", 3600.0)
    records = topic.broker.topics.subscriptions
    for number in range(10):
        await records.create(TOPIC, f"{number:0200}", SubscriptionType.QUEUE, Anchor.LATEST)
    child = (await topic.split()).children[0].shard_id
    assert len((await topic.record(child)).inline_cursors) > 2_000
    await topic.split(b"again", shard_id=child)
    parent = await topic.record(child)
    assert (parent.state, parent.inline_cursors) == (ShardState.SEALED, b"")


async def test_a_cut_waits_for_a_slow_disk_and_is_refused_once_if_it_is_too_slow(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def accept(shard_id: int, number: int) -> None:
        """A batch that the disks do not store yet."""
        await producer.open(shard_id, handle=number)
        topic.cluster.disk.clear()
        await producer.publish(batch(number, -1), handle=number)
        served = await topic.broker.shard(TOPIC, shard_id)
        await eventually(lambda: not served.log._appender.is_idle)

    monkeypatch.setattr(reshard_task, "PAUSE_S", 0.5)
    async with ProduceClient(topic.calls) as producer:
        await accept(topic.shard, 0)
        asyncio.get_running_loop().call_later(1.0, topic.cluster.disk.set)
        child = (await topic.split()).children[0].shard_id
        assert (await producer.error()).error.reason == WRONG_SHARD
        assert (await topic.record(topic.shard)).segments[-1].end_offset == 1

        monkeypatch.setattr(reshard_task, "ACCEPTED_S", 0.1)
        await accept(child, 2)
        with pytest.raises(grpc.aio.AioRpcError, match=r"took more than 0.1 s .* when their disks are less busy"):
            await topic.split(b"again", shard_id=child)
        topic.cluster.disk.set()
        assert (await producer.error()).error.reason == common_pb2.ERROR_REASON_NOT_OWNER
        assert (await producer.open(child, handle=3)).last_sequence == 2


async def test_a_deleted_topic_takes_its_new_shards_with_it(topic: Topic) -> None:
    await topic.split()
    await topic.calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=TOPIC), admin_pb2.DeleteTopicResponse)
    assert (await topic.cluster.store.range(KEYSPACE.shards_prefix())).items == ()


async def test_a_dry_run_names_the_shard_and_changes_nothing(topic: Topic) -> None:
    planned = await topic.split(b"", shard_id=0, dry_run=True, key="a customer")
    assert [part.shard_id for part in planned.parents] == [topic.shard]
    assert [part.last_slot - part.first_slot for part in planned.children][1] == 0
    assert len((await topic.layout()).shards) == 1


async def test_a_dry_run_finds_producers_that_are_too_many(topic: Topic, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reshard, "STATE_BYTES_MAX", 100)
    async with ProduceClient(topic.calls) as producer:
        for number in range(1, 6):
            producer_id = b"%016d" % number
            await producer.open(topic.shard, number, producer_id)
            await producer.publish(batch(0, producer_id=producer_id), handle=number)
        await producer.responses(5)
        for mark, dry_run in ((b"", True), (b"mark", False)):
            assert "5 producers use shard 1" in (await refusal(topic.split(mark, dry_run=dry_run))).message


async def test_a_queue_in_a_child_does_not_wait_for_consumers_of_the_parent(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ConsumeClient(topic.calls) as consumer, ProduceClient(topic.calls) as producer:
        await consumer.open(topic.shard, kind=QUEUE)
        monkeypatch.setattr(shard_subscriptions, "RECONNECT_GRACE_S", 3600.0)
        child = (await topic.split()).children[0].shard_id
        await producer.open(child)
        await producer.publish(batch(0))
        await producer.responses(1)
        await consumer.open(child, handle=2, kind=QUEUE)
        await consumer.until(lambda: bool(consumer.deliveries))
        assert [delivery.handle for delivery in consumer.deliveries] == [2]


async def test_a_busy_shard_is_divided_where_its_traffic_has_its_middle(topic: Topic) -> None:
    shard = topic.broker.served.get(topic.shard) or await topic.broker.shard(TOPIC, topic.shard)
    for second in range(30):
        assert shard.slot_sample.stored(second * 1_000_000, 400, 1_000_000) == (second > 0)
        shard.slot_sample.add(range(200), second * 1_000_000)
    planned = await topic.split(b"", dry_run=True)
    done = await topic.split()
    assert [part.first_slot for part in planned.children] == [part.first_slot for part in done.children]
    assert done.children[1].first_slot == pytest.approx(100, abs=5)
    assert [part.share for part in done.children] == pytest.approx([0.5, 0.5])
    assert list(done.notices) == []


async def test_new_shards_spread_over_the_brokers(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reshard_task, "SPREAD_S", 0.0)
    a, b = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    calls = connect(a)
    topic = Topic(cluster, a, calls, (await calls.create_topic()).shards[0].shard_id)
    children = [part.shard_id for part in (await topic.split(parts=4)).children]
    await eventually(lambda: any(a.served.get(one) for one in children) and any(b.served.get(one) for one in children))


async def test_a_child_has_a_higher_id_than_its_parent_whichever_broker_cuts(
    cluster: Cluster, connect: Connect
) -> None:
    """Each broker has reserved its own ids. Clients take the shards of a key in the order of their ids."""
    a, b = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    calls = connect(a)
    shard = (await calls.create_topic()).shards[0].shard_id
    topic = Topic(cluster, a, calls, shard)
    for owner in ("b", "a", "b", "a"):
        move = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=owner)
        await calls.admin("MoveShard", move, admin_pb2.MoveShardResponse)
        children = [part.shard_id for part in (await topic.split(b"%d" % shard, shard_id=shard)).children]
        assert min(children) > shard
        shard = children[0]


async def test_new_shards_that_are_cut_again_do_not_move(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reshard_task, "SPREAD_S", 3600.0)
    a, _ = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == 2)
    calls = connect(a)
    topic = Topic(cluster, a, calls, (await calls.create_topic()).shards[0].shard_id)
    await a.placement.hand_off_task.move(topic.shard, "a", "it is cut here")
    children = [part.shard_id for part in (await topic.split()).children]
    for number, child in enumerate(children):
        await topic.split(b"%d" % number, shard_id=child)
    moved = []

    async def hand_off(shard_id, *_):
        moved.append(shard_id)

    monkeypatch.setattr(a.placement.hand_off_task, "hand_off", hand_off)
    monkeypatch.setattr(reshard_task, "SPREAD_S", 0.0)
    assert all(a.served.get(child).is_sealed for child in children)
    await a.placement.reshard_task._spread(children)
    assert moved == []


async def test_new_shards_that_are_deleted_while_others_move_are_left_out(
    cluster: Cluster, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reshard_task, "SPREAD_S", 3600.0)
    a, _ = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == 2)
    calls = connect(a)
    topic = Topic(cluster, a, calls, (await calls.create_topic()).shards[0].shard_id)
    await a.placement.hand_off_task.move(topic.shard, "a", "it is cut here")
    children = [part.shard_id for part in (await topic.split(parts=4)).children]
    await eventually(lambda: all(map(a.served.get, children)))
    hand_off, asked = a.placement.hand_off_task.hand_off, []

    async def after_the_deletion(shard_id, *others):
        if not asked:
            request = admin_pb2.DeleteTopicRequest(topic=TOPIC)
            await calls.admin("DeleteTopic", request, admin_pb2.DeleteTopicResponse)
        asked.append(shard_id)
        return await hand_off(shard_id, *others)

    monkeypatch.setattr(a.placement.hand_off_task, "hand_off", after_the_deletion)
    monkeypatch.setattr(reshard_task, "SPREAD_S", 0.0)
    await a.placement.reshard_task._spread(children)
    assert asked


async def test_a_topic_that_gets_partitions_while_it_is_split_keeps_its_shards(topic: Topic) -> None:
    topic.cuts_meet(before(lambda: topic.broker.topics.with_partitions(TOPIC)))
    error = await refusal(topic.split())
    assert (error.reason, "never split or merge" in error.message) == (REFUSED, True)
    record = await topic.layout()
    assert (record.partitions, [shard.shard_id for shard in record.shards]) == (1, [topic.shard])
    async with ProduceClient(topic.calls) as producer:
        await producer.open(topic.shard)
        await producer.publish(batch(0))
        assert len(await producer.responses(1)) == 1


# --- merges ---


async def merge(calls: Calls, *shard_ids: int, mark: bytes = b"mark") -> admin_pb2.CutDescription:
    request = admin_pb2.MergeShardsRequest(topic=TOPIC, shard_ids=shard_ids, mark=mark)
    return (await calls.admin("MergeShards", request, admin_pb2.MergeShardsResponse)).cut


async def test_shards_of_two_brokers_are_merged_by_the_owner_of_the_first(cluster: Cluster, connect: Connect) -> None:
    a = await cluster.start_broker("a")
    shards = [shard.shard_id for shard in (await connect(a).create_topic(shards=3)).shards]
    b = await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    for shard_id, owner in zip(shards, (a, b, a), strict=True):
        move = admin_pb2.MoveShardRequest(shard_id=shard_id, to_broker_id=owner.settings.id)
        await connect(a).admin("MoveShard", move, admin_pb2.MoveShardResponse)
    for number, (shard_id, owner) in enumerate(zip(shards, (a, b, a), strict=True)):
        async with ProduceClient(connect(owner)) as producer:
            await producer.open(shard_id)
            slot = number * 22000
            await producer.publish(*(batch(i, i - 1, slot=slot) for i in range(number + 1)))
            await producer.responses(number + 1)
    done = await merge(connect(b), shards[1], shards[0])
    [child] = [part.shard_id for part in done.children]
    async with ProduceClient(connect(a)) as producer:
        opened = await producer.open(child)
        assert [part.last_sequence for part in opened.parents] == [0, 1]
        await producer.publish(batch(5, slot=22000))
        assert await producer.responses(1) == [(1, 5, 5, 2)]
    error = await refusal(merge(connect(b), shards[0], shards[2], mark=b"another"))
    assert error.reason == REFUSED
    assert "was merged into" in error.message


async def test_a_merge_pauses_no_shard_while_another_one_is_lost(
    cluster: Cluster, broker: Broker, connect: Connect
) -> None:
    calls = connect(broker)
    first, second = [shard.shard_id for shard in (await calls.create_topic(shards=2)).shards]
    lost = await broker.shard(TOPIC, second)

    async def lose(key: str) -> None:
        if key.startswith(KEYSPACE.root + "ids/"):  # of the child
            cluster.store.after_get = None
            broker.served.release(lost, "it was lost")

    cluster.store.after_get = lose
    await merge(calls, first, second)
    assert lost.released.is_set()
    assert broker.metrics.cuts._outcomes.labels("merge", "given up")._value.get() == 0


async def test_a_merge_goes_on_when_the_broker_that_gathered_the_shards_dies(
    cluster: Cluster, connect: Connect
) -> None:
    a, b = await cluster.start_broker("a"), await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    calls = connect(b)
    shards = [shard.shard_id for shard in (await calls.create_topic(shards=2)).shards]
    for shard_id, owner in zip(shards, ("a", "b"), strict=True):
        move = admin_pb2.MoveShardRequest(shard_id=shard_id, to_broker_id=owner)
        await calls.admin("MoveShard", move, admin_pb2.MoveShardResponse)
    await b.shard(TOPIC, shards[1])
    Topic(cluster, b, calls, shards[0]).cuts_meet(hang)
    merging = asyncio.create_task(merge(calls, *shards))
    await cluster.store.hanging.wait()
    assert a.served.get(shards[1]) is not None
    await cluster.kill(a)
    await cluster.end_session(a)
    [child] = (await merging).children
    assert (child.first_slot, child.last_slot) == (0, 65535)
    assert [result.succeeded for result in await cluster.store.arrive()] == [False]
