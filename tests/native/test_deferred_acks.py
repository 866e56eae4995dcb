"""What a job costs in frames and fsyncs, and who ends the delay of an acknowledgement that nobody waited for.

The delays are an hour long here, so a test hangs if its acknowledgement is not hurried.
"""

import asyncio
from collections import Counter
from concurrent import futures

import pytest

from magnetar.bookie.group_commit import GroupCommit
from magnetar.client import EARLIEST, connect, sync
from magnetar.client._core.acks import DEFERRABLE_GROUPS_MAX
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.rpc import GrpcStream
from magnetar.ledger import add_queue
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.native import consume
from magnetar.node.rpc import ServerStream
from magnetar.shard.dispatch.dispatcher import Dispatch
from testing.broker_world import KEYSPACE, PATIENCE_S, eventually

JOBS = 40
QUEUE = {"subscription": "s", "start": EARLIEST}


@pytest.fixture
async def broker(cluster, monkeypatch):
    for module, name in ((add_queue, "DEFER_S_MIN"), (add_queue, "DEFER_S_MAX"), (consume, "DEFER_RESPONSE_S")):
        monkeypatch.setattr(module, name, 3600.0)
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    return await cluster.start_broker()


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        yield client


@pytest.fixture
def counts(monkeypatch):
    """The client's frames in each direction, and the fsyncs of all bookies."""
    counts = Counter()

    def count(owner, name, what):
        original = getattr(owner, name)

        async def counted(*arguments):
            result = await original(*arguments)
            counts[what] += 1
            return result

        monkeypatch.setattr(owner, name, counted)

    count(GrpcStream, "write", "sent")
    count(GrpcStream, "read", "received")
    count(GroupCommit, "_make_durable", "fsyncs")
    return counts


def floor_in_memory(broker, topic="jobs"):
    (shard,) = (shard for shard in broker.served if shard.topic.endswith(topic))
    return shard.log.cursors["s"].floor


async def unawaited_ack(broker, client, consumer, topic="jobs"):
    async with client.producer(topic) as producer:
        sent = await producer.send(b"job")
    ack = consumer.ack(await consumer.receive())
    await eventually(lambda: floor_in_memory(broker, topic) == sent.offset + 1)
    assert not ack.done()
    return ack


async def test_a_job_costs_four_frames_at_the_client_and_one_fsync_at_each_bookie(broker, client, counts):
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE, prefetch=1000) as queue:
        await producer.send(b"first")
        await queue.ack(await queue.receive())
        counts.clear()
        for number in range(JOBS):
            await producer.send(b"job")
            queue.ack(await queue.receive())
            await eventually(lambda: floor_in_memory(broker) == number + 2)  # noqa: B023
        await eventually(lambda: counts["sent"] >= 2 * JOBS)  # A write may return after the broker has handled it.
        assert counts["sent"] == 2 * JOBS
        assert 2 * JOBS <= counts["received"] <= 2 * JOBS + 2  # A topic's layout may arrive meanwhile.
        assert counts["fsyncs"] <= 3 * (JOBS + 1)  # The slowest bookie may still be storing the first acknowledgement.


async def test_a_job_costs_one_dispatch_pass_to_read_it_and_one_to_deliver_it(broker, client, monkeypatch):
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE, prefetch=1000) as queue:
        await producer.send(b"first")
        await queue.ack(await queue.receive())
        passes, dispatch = [], Dispatch.dispatch
        monkeypatch.setattr(Dispatch, "dispatch", lambda core, end: passes.append(end) or dispatch(core, end))
        for _ in range(JOBS):
            await producer.send(b"job")
            await queue.ack(await queue.receive())
        assert 2 * JOBS <= len(passes) < 3 * JOBS  # Periodic work may also wake the dispatcher.


async def test_a_response_that_is_queued_during_a_write_waits_for_the_next_delivery(broker, client, monkeypatch):
    write, respond = ServerStream.write, consume.ConsumeSession._respond_later
    is_queued, frames = asyncio.Event(), []

    async def slow_write(stream, data):
        if stream.caller.method == "Consume":
            frames.append(data)
        await write(stream, data)
        if stream.caller.method == "Consume":
            await is_queued.wait()

    async with (
        client.queue_consumer("jobs", **QUEUE, prefetch=1000) as queue,
        client.producer("jobs") as producer,
        client.producer("other") as other,
    ):
        monkeypatch.setattr(consume.ConsumeSession, "_respond_later", lambda *given: (respond(*given), is_queued.set()))
        ack = await unawaited_ack(broker, client, queue)
        monkeypatch.setattr(ServerStream, "write", slow_write)
        await producer.send(b"second")
        await queue.receive()
        monkeypatch.setattr(add_queue, "DEFER_S_MIN", 0.0)
        await other.send(b"takes the acknowledgement to the bookies")
        await is_queued.wait()
        await producer.send(b"third")
        await queue.receive()
        await eventually(ack.done)
        assert len(frames) == 2


async def test_the_acknowledgements_of_all_shards_join_the_next_message(broker, client, counts, monkeypatch):
    async with (
        client.queue_consumer("jobs", **QUEUE) as jobs,
        client.queue_consumer("mails", **QUEUE) as mails,
        client.producer("other") as producer,
    ):
        await producer.send(b"first")
        acks = [await unawaited_ack(broker, client, jobs), await unawaited_ack(broker, client, mails, "mails")]
        calls, rpc = [], broker.served._parts.ledgers._bookies.rpc
        monkeypatch.setattr(broker.served._parts.ledgers._bookies, "rpc", lambda one: calls.append(one) or rpc(one))
        monkeypatch.setattr(add_queue, "DEFER_S_MIN", 0.0)
        monkeypatch.setattr(consume, "DEFER_RESPONSE_S", 0.0)
        await producer.send(b"second")
        await eventually(lambda: all(ack.done() for ack in acks))
        assert sorted(calls) == ["bookie0", "bookie1", "bookie2"]


async def test_without_other_traffic_the_timers_store_and_confirm(broker, client, monkeypatch):
    monkeypatch.setattr(add_queue, "DEFER_S_MAX", 0.01)
    monkeypatch.setattr(consume, "DEFER_RESPONSE_S", 0.01)
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE) as queue:
        await producer.send(b"job")
        await eventually(queue.ack(await queue.receive()).done)


async def by_callback(ack):
    called = asyncio.Event()
    ack.add_done_callback(lambda _: called.set())
    await called.wait()


async def by_await(ack):
    await ack


@pytest.mark.parametrize("kind", ["queue_consumer", "stream_consumer"])
@pytest.mark.parametrize("wait", [by_await, by_callback, lambda ack: asyncio.to_thread(asyncio.run, by_await(ack))])
async def test_waiting_later_starts_the_write(broker, client, kind, wait):
    async with getattr(client, kind)("jobs", **QUEUE) as consumer:
        ack = await unawaited_ack(broker, client, consumer)
        await wait(ack)
        assert ack.result() is None


@pytest.mark.parametrize(
    "wait",
    [
        lambda ack: ack.result(PATIENCE_S),
        lambda ack: futures.wait([ack], PATIENCE_S),
        lambda ack: next(futures.as_completed([ack], PATIENCE_S)),
    ],
    ids=["result", "wait", "as_completed"],
)
async def test_a_future_of_the_blocking_client_is_deferred_until_somebody_waits(broker, wait):
    def work():
        with sync.connect(broker.address) as client, client.queue_consumer("jobs", **QUEUE) as queue:
            with client.producer("jobs") as producer:
                producer.send(b"job")
            ack = queue.ack(queue.receive())
            asyncio.run(eventually(lambda: floor_in_memory(broker) == 1))
            assert not ack.done()
            wait(ack)
            assert ack.done()
            return ack.result()

    assert await asyncio.to_thread(work) is None


async def test_closing_a_consumer_confirms_its_acknowledgements(broker, client):
    async with client.queue_consumer("jobs", **QUEUE) as queue:
        ack = await unawaited_ack(broker, client, queue)
    assert ack.result() is None


async def test_a_stream_hands_its_shard_to_another_consumer_without_delay(broker, client):
    await client.admin.topics.create("jobs", shards=2)
    async with client.producer("jobs") as producer, client.stream_consumer("jobs", **QUEUE) as first:
        for key in range(20):
            await producer.send(b"job", key=str(key))
        acks = {(message := await first.receive()).id.shard: first.ack(message) for _ in range(20)}
        async with client.stream_consumer("jobs", **QUEUE):
            await eventually(lambda: any(ack.done() for ack in acks.values()))


async def test_a_stopping_broker_stores_what_it_has_deferred(cluster, broker, client):
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE):
        await producer.send(b"job")
    (shard,) = broker.served
    durable = shard.log.ack("s", floor=1, deferrable=True)
    cluster.brokers.remove(broker)
    await broker.stop()
    assert durable.result() is None


async def test_an_acknowledgement_without_the_flag_is_not_deferred(broker, client, monkeypatch):
    next_frame = ConsumeStream._next_frame

    def without_the_flag(stream):
        request = consume.broker_pb2.ConsumeRequest.FromString(next_frame(stream) or b"")
        for ack in request.acks:
            ack.ClearField("deferrable")
        return request.SerializeToString() or None

    monkeypatch.setattr(ConsumeStream, "_next_frame", without_the_flag)
    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE) as queue:
        await producer.send(b"job")
        await eventually(queue.ack(await queue.receive()).done)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"prefetch": 1}, {"key_ordered": True}])
async def test_no_message_waits_for_a_deferred_write(broker, client, options):
    """A worker with one message at a time, or with one busy key, gets through more groups than may be in flight."""
    count, handled = DEFERRABLE_GROUPS_MAX + 50, []

    async def handle(message):
        handled.append(message.payload)
        await asyncio.sleep(0)

    async with client.producer("jobs") as producer, client.queue_consumer("jobs", **QUEUE, **options) as queue:
        for number in range(count):
            producer.send_nowait(b"%d" % number, key="k")
        await producer.flush()
        worker = asyncio.create_task(queue.run(handle, concurrency=1, stop_on=()))
        await eventually(lambda: floor_in_memory(broker) == count)
        queue.stop()
        await worker
    assert handled == [b"%d" % number for number in range(count)]
