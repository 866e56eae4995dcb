"""Two of three disks are lost for good: health names the command, and the topic goes on when the loss is accepted."""

import asyncio
from collections.abc import Callable

import pytest

from magnetar.bookie.admission import Remove
from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST
from magnetar.client import connect as connect_client
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import QUEUE, STREAM, ConsumeClient
from testing.log_world import come_back

Connect = Callable[[Broker], Calls]


async def recover(calls: Calls, ledger: int, *, accept_loss: bool = False) -> pb.RecoverLedgerResponse:
    request = pb.RecoverLedgerRequest(ledger_id=ledger, accept_loss=accept_loss)
    return await calls.admin("RecoverLedger", request, pb.RecoverLedgerResponse)


async def health(calls: Calls) -> pb.ClusterHealthResponse:
    return await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)


async def test_a_topic_goes_on_after_the_lasting_loss_of_two_disks(cluster: Cluster, connect: Connect) -> None:
    broker = await cluster.start_broker()
    calls = connect(broker)
    shard = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        await producer.publish(batch(0))
        await producer.responses(1)
        [segment] = (await calls.describe_topic()).shards[0].segments
        ledger = segment.ledger_id
        assert not (await recover(calls, ledger, accept_loss=True)).needed
        cluster.cut = {"bookie2"}
        await producer.publish(batch(1, 0))
        await producer.responses(1)
        come_back(cluster, (await broker.shard(TOPIC, shard)).log, "bookie2")
        await producer.publish(batch(2, 1))
        await producer.responses(1)
        cluster.cut = {"bookie2"}
        await producer.publish(batch(7, 2, 5))
        await producer.responses(1)
        come_back(cluster, (await broker.shard(TOPIC, shard)).log, "bookie2")
    cluster.cut = {"bookie0", "bookie1"}
    looked = await recover(calls, ledger)
    assert looked.needed
    assert set(looked.waits_for) == cluster.cut
    refused = await refusal(recover(calls, ledger, accept_loss=True))
    assert refused.reason == common_pb2.ERROR_REASON_REFUSED
    assert "forget-disk bookie0" in refused.message
    cluster.cut.clear()
    for name in ("bookie0", "bookie1"):
        await cluster.lose_disk(name)
    named = f"magnetar ledgers recover {ledger} --dry-run"
    await eventually(lambda: all(len(d.registered()) == 3 for d in cluster._directories))
    found = await health(calls)
    assert not found.healthy
    assert named in " ".join(found.problems)
    looked = await recover(calls, ledger)
    assert (looked.needed, looked.entries, looked.lost_entries, looked.lost_messages) == (True, 3, 1, 6)
    assert looked.end_known
    accepted = await recover(calls, ledger, accept_loss=True)
    assert accepted.state == metadata_pb2.LEDGER_STATE_CLOSED
    assert named not in " ".join((await health(calls)).problems)
    async with ProduceClient(calls) as producer, ConsumeClient(calls) as consumer:
        assert (await producer.open(shard)).last_sequence == 2, "the producer goes on behind what is left"
        await producer.publish(batch(8, 2))
        assert [offset for *_, offset in await producer.responses(1)] == [3]
        for number, kind in enumerate((STREAM, QUEUE), 1):
            await consumer.open(shard, number, name=f"s{number}", kind=kind)
            assert await consumer.offsets(3, batch_size=1, handle=number) == [0, 2, 3]
        await consumer.open_reader(shard, 3)
        assert await consumer.offsets(3, batch_size=1, handle=3) == [0, 2, 3]


@pytest.mark.slow
async def test_consumers_that_had_the_lost_messages_get_new_ones_with_the_same_offsets(cluster: Cluster) -> None:
    """They go on while an operator accepts the loss. What they had must not pass for the new messages."""
    broker = await cluster.start_broker()
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    async with connect_client(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        stream = client.stream_consumer(TOPIC, subscription="stream", start=EARLIEST)
        queue = client.queue_consumer(TOPIC, subscription="queue", start=EARLIEST)
        async with stream, queue:
            await producer.send(b"kept")
            cluster.cut = {"bookie2"}
            await producer.send_many([b"lost", b"lost, too"])
            for consumer in (stream, queue):
                assert [(await consumer.receive()).payload for _ in range(3)] == [b"kept", b"lost", b"lost, too"]
            [shard] = broker.served
            come_back(cluster, shard.log, "bookie2")
            [segment] = shard.log.record.segments
            for name in ("bookie0", "bookie1"):
                await cluster.lose_disk(name)
            await eventually(lambda: all(len(d.registered()) == 3 for d in cluster._directories))
            await client.admin.ledgers.recover(segment.ledger_id, accept_loss=True)
            async with client.producer(TOPIC) as later:
                await later.send_many([b"new", b"newer"])
            for consumer in (stream, queue):
                found = set[bytes]()
                while not found >= {b"new", b"newer"}:
                    found.add((await consumer.receive(timeout=PATIENCE_S)).payload)


@pytest.mark.slow
async def test_a_topic_goes_on_whose_open_ledgers_were_deleted_after_the_backup_of_the_metadata(
    cluster: Cluster, connect: Connect
) -> None:
    broker = await cluster.start_broker()
    calls = connect(broker)
    shard = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        await producer.publish(batch(0))
        await producer.responses(1)
    await cluster.kill(broker)
    found = [item async for item in listing.items(cluster.store, KEYSPACE.shards_prefix())]
    open_ledgers = [decode_ledger(item.value) for item in found if KEYSPACE.parse(item.key)[0] is KeyKind.SHARD_LEDGER]
    assert open_ledgers
    for bookie in cluster.bookies.values():
        for ledger in open_ledgers:
            await bookie._commits.control(Remove(ledger.ledger_id, 1))
    calls = connect(await cluster.start_broker("other"))
    await cluster.end_session(broker)
    async with asyncio.timeout(PATIENCE_S):
        while not any([(await recover(calls, ledger.ledger_id)).needed for ledger in open_ledgers]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    for ledger in open_ledgers:
        await recover(calls, ledger.ledger_id, accept_loss=True)
    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        await producer.publish(batch(1))
        assert len(await producer.responses(1)) == 1
