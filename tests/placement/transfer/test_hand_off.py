"""The hand-off of a shard between living brokers: what producers and consumers see, and crashes in between."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import pytest

from magnetar.broker.admin.brokers import BrokerAdmin
from magnetar.broker.broker import Broker
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.codec import encode_drain
from magnetar.metadata.model.records import Anchor, Drain, LedgerState, ShardRecord, SubscriptionType
from magnetar.metadata.store import Operation, Put
from magnetar.node.rpc import RpcError, unavailable
from magnetar.placement import served_shards
from magnetar.placement.balancing import balance_task
from magnetar.placement.balancing.balance import BrokerLoad
from magnetar.placement.balancing.balance_task import totals_of
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.placement.cluster_view import LiveBroker, preferred_broker
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.placement.shard_table import ServingState
from magnetar.placement.transfer import hand_off_task, incoming
from magnetar.placement.transfer.hand_off import Expectation, HandOffStep, SourceResponse
from magnetar.v1 import admin_pb2, common_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import QUEUE, STREAM, ConsumeClient

NOT_OWNER = common_pb2.ERROR_REASON_NOT_OWNER
UNAVAILABLE = common_pb2.ERROR_REASON_UNAVAILABLE
SHARDS = 24
Connect = Callable[[Broker], Calls]


class Pair:
    """Broker a serves all shards of a topic, and b none."""

    def __init__(self, cluster: Cluster, a: Broker, b: Broker, shards: dict[int, int], connect: Connect) -> None:
        self.cluster = cluster
        self.a = a
        self.b = b
        self.slots = shards
        self.shard = next(iter(shards))
        self.connect = connect

    async def metadata(self) -> ShardMetadata:
        return await ShardMetadata.load(self.cluster.store, KEYSPACE, self.shard)

    async def record(self) -> ShardRecord:
        return (await self.metadata()).record

    async def move(self, to: Broker, through: Broker | None = None) -> admin_pb2.MoveShardResponse:
        request = admin_pb2.MoveShardRequest(shard_id=self.shard, to_broker_id=to.settings.id, reason="a test")
        return await self.connect(through or self.a).admin("MoveShard", request, admin_pb2.MoveShardResponse)

    def batch(self, last: int) -> bytes:
        return batch(last, last - 1, slot=self.slots[self.shard])


@pytest.fixture
async def pair(cluster: Cluster, connect: Connect) -> Pair:
    a = await cluster.start_broker("a")
    topic = await connect(a).create_topic(shards=SHARDS)
    for shard in topic.shards:
        await a.shard(TOPIC, shard.shard_id)
    b = await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    return Pair(cluster, a, b, {shard.shard_id: shard.first_slot for shard in topic.shards}, connect)


# --- the decisions of a target ---


@pytest.mark.parametrize(
    ("reported", "recorded", "source", "step"),
    [
        (None, False, None, HandOffStep.WAIT),
        (None, False, SourceResponse.HANDING_OFF, HandOffStep.WAIT),
        (None, False, SourceResponse.NOT_HANDING_OFF, HandOffStep.CLAIM),
        (None, False, SourceResponse.SILENT, HandOffStep.FENCE),
        (False, False, None, HandOffStep.CLAIM),
        (False, False, SourceResponse.SILENT, HandOffStep.CLAIM),
        (True, False, None, HandOffStep.ACCEPT),
        (True, True, SourceResponse.SILENT, HandOffStep.ACCEPT),
        (None, True, None, HandOffStep.ACCEPT),
        (None, True, SourceResponse.SILENT, HandOffStep.ACCEPT),
        (False, True, None, HandOffStep.ACCEPT),
    ],
)
def test_a_target_fences_only_after_silence_and_without_a_report(
    reported: bool | None, recorded: bool, source: SourceResponse | None, step: HandOffStep
) -> None:
    assert Expectation(reported, recorded, source).next_step() is step


async def test_a_shard_of_an_internal_topic_moves_like_any_other(cluster: Cluster) -> None:
    a = await cluster.start_broker("a")
    [shard] = (await a.topics.get_or_create_internal(KAFKA_GROUPS, 1)).shards
    await a.shard(KAFKA_GROUPS, shard.shard_id)
    b = await cluster.start_broker("b")
    await eventually(lambda: len(a.view.brokers()) == len(b.view.brokers()) == 2)
    [target] = [one for one in a.view.brokers() if one.owner.broker_id == "b"]
    await a.placement.hand_off_task.hand_off(shard.shard_id, target, "a test")
    assert [one.topic for one in b.served] == [KAFKA_GROUPS]


# --- closed shards ---


async def test_a_closed_shard_is_handed_off_by_one_transaction_and_stays_closed(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.a, pair.b
    async with ProduceClient(pair.connect(a)) as client:
        await client.open(pair.shard)
        await client.publish(*(pair.batch(i) for i in range(3)))
        await client.responses(3)
    for broker in (a, b):
        monkeypatch.setattr(broker.placement.takeovers, "begin", lambda shards: None)
    shard = a.served.get(pair.shard)
    assert shard is not None
    shard.log.ownership.abandon()
    a.served.remove(shard)
    before = await pair.record()
    sent = pair.cluster.store.sent
    await pair.move(b)
    after = await pair.metadata()
    assert (after.record.owner, after.epoch) == (b.ownership.session, before.epoch + 1)
    assert {ledger.state for ledger in after.ledgers.values()} == {LedgerState.IN_RECOVERY}
    assert pair.cluster.store.sent == sent + 1
    assert a.served.get(pair.shard) is b.served.get(pair.shard) is None
    assert not a.served.is_busy(pair.shard)
    async with ProduceClient(pair.connect(b)) as client:
        assert (await client.open(pair.shard)).last_sequence == 2


async def test_a_request_during_the_hand_off_of_a_closed_shard_is_redirected_to_its_new_owner(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.a, pair.b
    monkeypatch.setattr(a.placement.takeovers, "begin", lambda shards: None)
    shard = a.served.get(pair.shard)
    assert shard is not None
    await shard.close()
    a.served.remove(shard)
    await a.ownership.claim(pair.shard, preferred_or_not=True)
    [target] = [broker for broker in a.view.brokers() if broker.owner.broker_id == "b"]
    moving = asyncio.create_task(a.placement.hand_off_task.hand_off(pair.shard, target, "a test"))
    await asyncio.sleep(0)
    assert a.served.is_busy(pair.shard)
    with pytest.raises(RpcError) as refused:
        await a.served.open(pair.shard)
    assert (refused.value.reason, refused.value.owner) == (NOT_OWNER, b.address)
    await moving
    assert (await pair.record()).owner == b.ownership.session


# --- what clients see ---


async def test_a_producer_is_redirected_after_its_answers_and_continues_at_the_new_owner(pair: Pair) -> None:
    a, b = pair.a, pair.b
    async with ProduceClient(pair.connect(a)) as client:
        await client.open(pair.shard)
        await client.publish(*(pair.batch(i) for i in range(20)))
        moving = asyncio.create_task(pair.move(b))
        error = await client.error()
        assert (error.error.reason, error.error.owner) == (NOT_OWNER, b.address)
        stored = len(client.stored)
    # Requests that reach the target before the shard wait there.
    async with ProduceClient(pair.connect(b)) as client:
        assert (await client.open(pair.shard)).last_sequence == stored - 1
        await client.publish(*(pair.batch(i) for i in range(stored, 25)))
        assert [response[3] for response in await client.responses(25 - stored)] == list(range(stored, 25))
    assert (await moving).from_broker_id == "a"
    assert a.served.get(pair.shard) is None


async def test_a_busy_shard_is_handed_off_with_a_ledger_and_nothing_to_recover(pair: Pair) -> None:
    before = await pair.record()
    async with ProduceClient(pair.connect(pair.a)) as client:
        await client.open(pair.shard)
        await client.publish(pair.batch(0))
        await client.responses(1)
    await pair.move(pair.b, through=pair.b)
    metadata = await pair.metadata()
    assert metadata.record.owner == pair.b.ownership.session
    assert metadata.record.epoch == before.epoch + 1
    assert [ledger.state for ledger in metadata.ledgers.values()] == [LedgerState.OPEN]
    assert metadata.record.segments[-1].ledger_id in metadata.ledgers
    # There and back: an empty ledger is not kept.
    await pair.move(pair.a)
    metadata = await pair.metadata()
    assert [segment.messages for segment in metadata.record.segments] == [1]
    assert not metadata.ledgers
    assert metadata.record.epoch == before.epoch + 2


async def test_messages_that_were_acknowledged_or_are_held_are_not_delivered_to_other_consumers(pair: Pair) -> None:
    a, b = pair.a, pair.b
    async with ProduceClient(pair.connect(a)) as producer:
        await producer.open(pair.shard)
        await producer.publish(*(pair.batch(i) for i in range(10)))
        await producer.responses(10)
    async with ConsumeClient(pair.connect(a)) as first, ConsumeClient(pair.connect(a)) as second:
        await first.open(pair.shard, name="jobs", kind=QUEUE, consumer="first", messages=6)
        assert len(await first.offsets(6, batch_size=1)) == 6
        await second.open(pair.shard, name="jobs", kind=QUEUE, consumer="second", messages=0)
        assert not (await first.ack((0, 2), request_id=5)).HasField("error")  # type: ignore[union-attr]
        await pair.move(b)
        for client in (first, second):
            error = (await client.error()).error
            assert (error.reason, error.owner) == (NOT_OWNER, b.address)
    loop = asyncio.get_running_loop()
    shard = b.served.get(pair.shard)
    assert shard is not None
    shard.grace_ends_at = loop.time() + 3600
    async with ConsumeClient(pair.connect(b)) as second, ConsumeClient(pair.connect(b)) as first:
        await second.open(pair.shard, name="jobs", kind=QUEUE, consumer="second", messages=100)
        assert shard.subscriptions["jobs"].facts().blockers[0].reason == "new-owner"
        # With the other one, all consumers that the former owner named are there: the wait ends at once.
        await first.open(pair.shard, name="jobs", kind=QUEUE, consumer="first", messages=0, held=[(2, 6)])
        assert sorted(await second.offsets(4, batch_size=1)) == [6, 7, 8, 9]


async def test_a_late_report_of_an_earlier_hand_off_takes_no_acknowledgement_back(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that was given up may still deliver what was sent through it."""
    report, reports = pair.a.placement.hand_off_task._report, []

    async def report_late(target: LiveBroker, request: admin_pb2.TakeShardRequest) -> None:
        reports.append(request)
        for one in (reports[0], request):
            await report(target, one)

    monkeypatch.setattr(pair.a.placement.hand_off_task, "_report", report_late)
    await pair.a.topics.subscriptions.create(TOPIC, "s", SubscriptionType.STREAM, Anchor.EARLIEST)
    async with ProduceClient(pair.connect(pair.a)) as client:
        await client.open(pair.shard)
        await client.publish(*(pair.batch(i) for i in range(3)))
        await client.responses(3)
    shard = pair.a.served.get(pair.shard)
    await eventually(lambda: "s" in shard.log.cursors)
    await pair.move(pair.b)
    await pair.move(pair.a)
    await pair.a.served.get(pair.shard).log.ack("s", floor=2)
    await pair.move(pair.b)
    assert pair.b.served.get(pair.shard).log.cursors["s"].floor == 2


async def test_the_active_consumer_of_a_stream_stays_the_active_one(pair: Pair) -> None:
    a, b = pair.a, pair.b
    async with ConsumeClient(pair.connect(a)) as active, ConsumeClient(pair.connect(a)) as standby:
        assert (await active.open(pair.shard, name="audit", kind=STREAM, consumer="active")).active
        assert not (await standby.open(pair.shard, name="audit", kind=STREAM, consumer="standby")).active
        await pair.move(b)
        shard = b.served.get(pair.shard)
        assert shard is not None
        shard.grace_ends_at = asyncio.get_running_loop().time() + 3600
        async with ConsumeClient(pair.connect(b)) as standby_there, ConsumeClient(pair.connect(b)) as active_there:
            opening = asyncio.create_task(standby_there.open(pair.shard, name="audit", kind=STREAM, consumer="standby"))
            await eventually(lambda: "audit" in shard.subscriptions)
            assert (await active_there.open(pair.shard, name="audit", kind=STREAM, consumer="active")).active
            assert not (await opening).active


@pytest.mark.slow
async def test_a_subscription_without_consumers_delivers_at_once(pair: Pair) -> None:
    async with ConsumeClient(pair.connect(pair.a)) as client:
        await client.open(pair.shard, name="jobs", kind=QUEUE, consumer="gone")
        await client.close()
        await pair.move(pair.b)
    shard = pair.b.served.get(pair.shard)
    assert shard is not None
    async with ConsumeClient(pair.connect(pair.b)) as client:
        await client.open(pair.shard, name="jobs", kind=QUEUE, consumer="new")
        assert not shard.subscriptions["jobs"].in_grace_period


# --- crashes and failures ---


def replace_call(
    monkeypatch: pytest.MonkeyPatch, broker: Broker, method: str, by: Callable[[], Awaitable[Any]]
) -> None:
    """This broker's calls of this method do not reach the other one."""
    call = broker.peers.call

    async def replaced(address: str, name: str, *arguments: Any, **named: Any) -> Any:
        return await (by() if name == ADMIN_SERVICE + method else call(address, name, *arguments, **named))

    monkeypatch.setattr(broker.peers, "call", replaced)


@pytest.mark.slow
async def test_a_target_whose_session_ended_gets_no_shard_and_the_source_goes_on_serving(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ready() -> admin_pb2.ReceiveShardResponse:
        return admin_pb2.ReceiveShardResponse(session=999_999)

    replace_call(monkeypatch, pair.a, "ReceiveShard", ready)
    # A second attempt may find the shard not open yet, and hand it off closed.
    monkeypatch.setattr(hand_off_task, "MOVE_ATTEMPTS", 1)
    async with ProduceClient(pair.connect(pair.a)) as client:
        await client.open(pair.shard)
        await client.publish(pair.batch(0))
        await client.responses(1)
        assert (await refusal(pair.move(pair.b))).reason == UNAVAILABLE
        assert (await client.error()).error.reason == NOT_OWNER
        assert (await client.open(pair.shard)).last_sequence == 0
    assert (await pair.record()).owner == pair.a.ownership.session


async def test_a_target_that_begins_to_stop_meanwhile_gets_no_shard(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = pair.b.served.plan_ledger

    async def plan_late(*arguments: Any) -> Any:
        await pair.b.ownership.leave()
        return await plan(*arguments)

    monkeypatch.setattr(pair.b.served, "plan_ledger", plan_late)
    monkeypatch.setattr(hand_off_task, "MOVE_ATTEMPTS", 1)
    assert (await refusal(pair.move(pair.b))).reason == UNAVAILABLE
    assert pair.a.served.get(pair.shard) is not None
    assert (await pair.record()).owner == pair.a.ownership.session


async def test_a_shard_that_cannot_be_opened_does_not_hold_up_a_broker_that_stops(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(served_shards, "BUSY_S", 3600.0)
    bookies_are_back = asyncio.Event()

    async def wait_for_bookies() -> None:
        await bookies_are_back.wait()

    pair.a.served.begin(max(pair.slots) + 1, ServingState.OPENING, wait_for_bookies())
    pair.cluster.brokers.remove(pair.a)
    stopping = asyncio.create_task(pair.a.stop())
    await eventually(lambda: {pair.b.view.recorded_owner(shard) for shard in pair.slots} == {pair.b.ownership.session})
    bookies_are_back.set()
    await stopping


async def test_a_new_owner_that_does_not_answer_does_not_hold_up_a_broker_that_stops(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    report, reached, responses = pair.a.placement.hand_off_task._report, asyncio.Event(), asyncio.Event()

    async def report_slowly(target: LiveBroker, request: admin_pb2.TakeShardRequest) -> None:
        if request.shard_id == pair.shard:
            reached.set()
            await responses.wait()
        await report(target, request)

    monkeypatch.setattr(pair.a.placement.hand_off_task, "_report", report_slowly)
    [target] = [broker for broker in pair.a.view.brokers() if broker.owner.broker_id == "b"]
    moving = asyncio.create_task(pair.a.placement.hand_off_task.hand_off(pair.shard, target, "a test"))
    await reached.wait()
    pair.cluster.brokers.remove(pair.a)
    stopping = asyncio.create_task(pair.a.stop())
    await eventually(lambda: {pair.b.view.recorded_owner(shard) for shard in pair.slots} == {pair.b.ownership.session})
    responses.set()
    await asyncio.gather(moving, stopping)


async def test_a_source_that_crashes_before_the_transaction_is_fenced_before_its_lease_ends(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.a, pair.b
    monkeypatch.setattr(incoming, "SILENCE_S", 0.05)
    shard = await a.shard(TOPIC, pair.shard)
    ask_source, reached, is_dead = b.placement.expected_shards.ask_source, asyncio.Event(), asyncio.Event()

    async def hang(*_: Any) -> None:
        reached.set()
        await asyncio.Event().wait()

    async def ask_when_dead(address: str, shard_id: int) -> SourceResponse:
        """Unlike a real kill, that of the test takes time, in which the source denies the hand-off."""
        await is_dead.wait()
        return await ask_source(address, shard_id)

    async with ProduceClient(pair.connect(a)) as client:
        await client.open(pair.shard)
        await client.publish(pair.batch(0))
        await client.responses(1)
    monkeypatch.setattr(shard.log.ownership, "hand_off", hang)
    monkeypatch.setattr(b.placement.expected_shards, "ask_source", ask_when_dead)
    moving = asyncio.create_task(pair.move(b))
    await reached.wait()
    await pair.cluster.kill(a)
    is_dead.set()
    async with ProduceClient(pair.connect(b)) as client:
        assert (await client.open(pair.shard)).last_sequence == 0
    assert b.view.living(a.ownership.session) is not None  # type: ignore[arg-type]
    moving.cancel()
    await asyncio.gather(moving, return_exceptions=True)


async def test_a_source_that_crashes_after_the_transaction_leaves_a_shard_that_the_target_finds(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.a, pair.b
    reached = asyncio.Event()

    async def hang(*_: Any) -> None:
        reached.set()
        await asyncio.Event().wait()

    async with ProduceClient(pair.connect(a)) as client:
        await client.open(pair.shard)
        await client.publish(pair.batch(0))
        await client.responses(1)
    replace_call(monkeypatch, a, "TakeShard", hang)
    moving = asyncio.create_task(pair.move(b))
    await reached.wait()
    epoch = (await pair.record()).epoch
    await pair.cluster.kill(a)
    async with ProduceClient(pair.connect(b)) as client:
        assert (await client.open(pair.shard)).last_sequence == 0
        await client.publish(pair.batch(1))
        assert await client.responses(1) == [(1, 1, 1, 1)]
    assert (await pair.record()).epoch == epoch
    moving.cancel()
    await asyncio.gather(moving, return_exceptions=True)


async def is_stored(client: ProduceClient, pair: Pair, sequence: int) -> bool:
    """Whether this broker opens the producer and stores its next message. Else it is not the owner, or was fenced."""
    await client.send_open(pair.shard)
    await client.until(lambda: bool(client.opened or client.errors))
    if not client.opened:
        return False
    assert client.opened[0].last_sequence in (sequence - 1, sequence)
    await client.publish(pair.batch(sequence))
    await client.until(lambda: bool(client.stored or client.errors))
    assert client.stored in ([], [(1, sequence, sequence, sequence)])
    return bool(client.stored)


async def publish_anywhere(pair: Pair, sequence: int) -> None:
    """As clients do: at one broker after the other, until the message is stored."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            for broker in (pair.a, pair.b):
                async with ProduceClient(pair.connect(broker)) as client:
                    if await is_stored(client, pair, sequence):
                        return


@pytest.mark.slow
async def test_a_hand_off_that_is_cancelled_at_any_point_loses_nothing(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At each further shard it is cancelled a few turns of the loop later."""
    monkeypatch.setattr(incoming, "SILENCE_S", 0.05)
    a = pair.a
    [target] = [broker for broker in a.view.brokers() if broker.owner.broker_id == "b"]
    for turns, shard_id in enumerate(pair.slots):
        pair.shard = shard_id
        async with ProduceClient(pair.connect(a)) as client:
            await client.open(shard_id)
            await client.publish(pair.batch(0))
            await client.responses(1)
        await a.shard(TOPIC, shard_id)
        request = asyncio.create_task(a.placement.hand_off_task.hand_off(shard_id, target, "a test"))
        for _ in range(4 * turns):
            await asyncio.sleep(0)
        tasks = {request, *a.placement.hand_off_task.tasks()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await publish_anywhere(pair, 1)


async def test_a_shard_moves_although_its_new_owner_answered_too_late_at_first(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, lost = pair.a.peers.call, list[str]()

    async def late(address: str, method: str, *arguments: Any, **named: Any) -> Any:
        response = await call(address, method, *arguments, **named)
        if method.endswith("ReceiveShard") and not lost:
            lost.append(method)
            raise unavailable("no answer")
        return response

    monkeypatch.setattr(pair.a.peers, "call", late)
    assert (await pair.move(pair.b)).from_broker_id == "a"
    assert lost
    assert pair.b.served.get(pair.shard) is not None


@pytest.mark.slow
async def test_a_refused_move_names_its_reason(pair: Pair) -> None:
    calls = pair.connect(pair.a)
    for request, words in (
        (admin_pb2.MoveShardRequest(shard_id=pair.shard, to_broker_id="c"), "no such broker"),
        (admin_pb2.MoveShardRequest(shard_id=999, to_broker_id="b"), "no such shard"),
    ):
        error = await refusal(calls.admin("MoveShard", request, admin_pb2.MoveShardResponse))
        assert error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT
        assert words in error.message
    assert (await pair.move(pair.a)).from_broker_id == "a"


@pytest.mark.slow
async def test_a_move_calls_other_brokers_and_never_the_broker_that_makes_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    called: list[str] = []

    def recorded(broker: Broker) -> None:
        call = broker.peers.call

        async def record(address: str, *arguments: Any, **named: Any) -> Any:
            assert address != broker.address
            called.append(address)
            return await call(address, *arguments, **named)

        monkeypatch.setattr(broker.peers, "call", record)

    a, b = pair.a, pair.b
    recorded(a)
    recorded(b)
    assert (await a.placement.hand_off_task.move(pair.shard, "b", "a test")).source == "a"
    assert (await a.placement.hand_off_task.move(pair.shard, "a", "a test")).source == "b"
    assert a.served.get(pair.shard) is not None
    assert {a.address, b.address} <= set(called)


# --- draining ---


async def drain(calls: Calls, broker: str, dry_run: bool = False) -> admin_pb2.DrainBrokerResponse:
    request = admin_pb2.DrainBrokerRequest(broker_id=broker, dry_run=dry_run)
    return await calls.admin("DrainBroker", request, admin_pb2.DrainBrokerResponse)


async def states(calls: Calls) -> dict[str, tuple[str, int]]:
    response = await calls.admin("ListBrokers", admin_pb2.ListBrokersRequest(), admin_pb2.ListBrokersResponse)
    return {b.broker_id: (admin_pb2.BrokerState.Name(b.state)[13:], b.shards) for b in response.brokers}


@pytest.mark.slow
async def test_a_drained_broker_hands_off_all_shards_and_accepts_none_until_it_is_undrained(pair: Pair) -> None:
    a, b, calls = pair.a, pair.b, pair.connect(pair.b)
    planned = await drain(calls, "a", dry_run=True)
    assert (planned.shards, [(s.broker_id, s.shards) for s in planned.shares]) == (SHARDS, [("b", SHARDS)])
    assert (await states(calls))["a"] == ("SERVING", SHARDS)
    await drain(calls, "a")
    await eventually(lambda: len(b.served) == SHARDS and len(a.served) == 0)
    assert await states(calls) == {"a": ("DRAINING", 0), "b": ("SERVING", SHARDS)}
    await pair.connect(a).create_topic("public/default/later", shards=8)
    for shard in (await a.topics.get("public/default/later")).shards:
        with pytest.raises(RpcError) as refused:
            await a.shard("public/default/later", shard.shard_id)
        assert (refused.value.reason, refused.value.owner) == (NOT_OWNER, b.address)
    assert "undrain" in (await refusal(pair.move(a, through=b))).message
    assert "no other broker" in (await refusal(drain(calls, "b"))).message
    assert "no such broker" in (await refusal(drain(calls, "c"))).message
    undrain = admin_pb2.UndrainBrokerRequest(broker_id="a")
    assert (await calls.admin("UndrainBroker", undrain, admin_pb2.UndrainBrokerResponse)).was_draining
    assert not (await calls.admin("UndrainBroker", undrain, admin_pb2.UndrainBrokerResponse)).was_draining
    await eventually(lambda: not a.view.drained("a"))
    mine = [
        shard.shard_id
        for shard in (await a.topics.get("public/default/later")).shards
        if preferred_broker(shard.shard_id, ["a", "b"]) == "a"
    ]
    await a.shard("public/default/later", mine[0])


async def test_of_two_drains_at_once_one_is_tried_again_and_refused(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    both = asyncio.Barrier(2)
    drained = BrokerAdmin._drained

    async def read_together(self: BrokerAdmin) -> set[str]:
        found = await drained(self)
        await both.wait()
        return found

    monkeypatch.setattr(BrokerAdmin, "_drained", read_together)
    asked = [drain(pair.connect(pair.a), "b"), drain(pair.connect(pair.b), "a")]
    responses = await asyncio.gather(*asked, return_exceptions=True)
    assert sum(isinstance(response, grpc.aio.AioRpcError) for response in responses) == 1
    await eventually(lambda: pair.a.view.drained("a") != pair.a.view.drained("b"))


async def test_two_drained_brokers_do_not_hand_off_to_each_other(pair: Pair) -> None:
    a, b = pair.a, pair.b
    wishes: list[Operation] = [Put(KEYSPACE.broker_drain(name), encode_drain(Drain(name))) for name in ("a", "b")]
    await pair.cluster.store.txn([], wishes)
    await eventually(lambda: all(one.view.drained(name) for one in (a, b) for name in ("a", "b")))
    assert a.placement.drainer.shards() == b.placement.drainer.shards() == set()
    assert a.ownership.successor(pair.shard) is not None, "a stopping broker still hands off its shards"


@pytest.mark.slow
async def test_a_drained_broker_is_still_drained_after_a_restart(pair: Pair) -> None:
    await drain(pair.connect(pair.b), "a")
    await eventually(lambda: len(pair.b.served) == SHARDS)
    await pair.a.stop()
    pair.cluster.brokers.remove(pair.a)
    again = await pair.cluster.start_broker("a")
    assert again.view.drained("a")
    assert (await states(pair.connect(pair.b)))["a"] == ("DRAINING", 0)


# --- balancing ---


@pytest.mark.slow
async def test_the_elected_broker_moves_a_busy_shard_and_a_failed_move_is_no_error(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = pair.a, pair.b
    leader, other = (a, b) if a.placement.balance_task.is_leader else (b, a)
    await eventually(lambda: leader.placement.balance_task.is_leader)
    assert not other.placement.balance_task.is_leader
    loads = dict.fromkeys(list(pair.slots)[:4], 100000.0)
    moved: list[int] = []

    async def measured(*_: object) -> list[BrokerLoad]:
        found = []
        for broker in (a, b):
            served = {shard.shard_id for shard in broker.served}
            mine = (ShardLoad(shard, load, 100.0) for shard, load in loads.items() if shard in served)
            found.append(BrokerLoad(broker.settings.id, tuple(mine)))
        return found

    monkeypatch.setattr(balance_task, "measured_loads", measured)
    await leader.placement.balance_task.round()
    moved = [shard.shard_id for shard in b.served]
    assert sorted(moved) == list(loads)[:2]
    # The loads are even.
    await leader.placement.balance_task.round()
    assert [shard.shard_id for shard in b.served] == moved
    # The next loads are of shards that do not exist.
    wrong = tuple(ShardLoad(shard, 100_000.0, 100.0) for shard in range(9001, 9005))

    async def measured_wrongly(*_: object) -> list[BrokerLoad]:
        return [BrokerLoad("a", wrong), BrokerLoad("b", ())]

    monkeypatch.setattr(balance_task, "measured_loads", measured_wrongly)
    await leader.placement.balance_task.round()
    assert leader.metrics.balancer_moves.labels("failed")._value.get() == 2


async def test_a_broker_reports_what_is_published_to_its_shards(pair: Pair) -> None:
    shard = pair.a.served.get(pair.shard)
    assert shard is not None
    loop = asyncio.get_running_loop()
    async with ProduceClient(pair.connect(pair.a)) as client:
        await client.open(pair.shard)
        pair.a.placement.balance_task.loads.sample(loop.time(), [totals_of(shard)])
        await client.publish(*(pair.batch(i) for i in range(50)))
        await client.responses(50)
    totals = [totals_of(shard)]
    pair.a.placement.balance_task.loads.sample(loop.time() + 60, totals)
    response = await pair.connect(pair.a).admin(
        "ReportLoads", admin_pb2.ReportLoadsRequest(), admin_pb2.ReportLoadsResponse
    )
    [load] = response.loads
    assert load.shard_id == pair.shard
    assert load.bytes_per_s > load.messages_per_s > 0


async def test_a_broker_has_more_time_to_stop_with_more_open_shards_unless_a_limit_is_set(pair: Pair) -> None:
    assert pair.a.stop_s() > pair.b.stop_s()
    pair.a.settings = pair.a.settings.model_copy(update={"stop_s": 3.0})
    assert pair.a.stop_s() == 3.0


@pytest.mark.slow
async def test_a_shard_without_an_owner_can_be_moved(pair: Pair) -> None:
    shard = await pair.a.shard(TOPIC, pair.shard)
    await shard.close()
    pair.a.served.remove(shard)
    assert (await pair.record()).owner is None
    assert (await pair.move(pair.b)).from_broker_id == ""
    assert pair.b.served.get(pair.shard) is not None
    assert (await pair.record()).owner == pair.b.ownership.session


@pytest.mark.slow
async def test_an_owner_that_does_not_answer_is_fenced_by_a_move(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = pair.a, pair.b
    monkeypatch.setattr(incoming, "SILENCE_S", 0.05)
    async with ProduceClient(pair.connect(a)) as client:
        await client.open(pair.shard)
        await client.publish(pair.batch(0))
        await client.responses(1)

    async def silent() -> None:
        raise RpcError(UNAVAILABLE, "no answer")

    # The target expects the shard and claims it without a call to itself.
    monkeypatch.setattr(b.peers, "call", None)
    replace_call(monkeypatch, b, "AskHandOff", silent)
    assert (await pair.move(b, through=b)).from_broker_id == "a"
    assert (await pair.record()).owner == b.ownership.session
    async with ProduceClient(pair.connect(b)) as client:
        assert (await client.open(pair.shard)).last_sequence == 0
