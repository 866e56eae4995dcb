"""A broker ends no ledger without a reason, and keeps nothing of the ledgers that it has ended."""

import gc

import pytest

from magnetar.client import connect
from magnetar.ledger.writer import WriterCore
from magnetar.metadata.model.codec import encode_loss
from magnetar.metadata.model.records import Loss
from magnetar.metadata.store import Put
from testing.broker_world import PATIENCE_S, eventually

pytestmark = pytest.mark.usefixtures("deleting_finished")

TOPIC = "public/default/orders"


def count_writers():
    return sum(type(one) is WriterCore for one in gc.get_objects())


async def test_the_writers_of_ended_ledgers_do_not_wait_for_the_garbage_collector(cluster):
    """A server examines its old objects only once in several hours."""
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with (
        connect(broker.address, timeout=PATIENCE_S) as client,
        client.producer(TOPIC) as producer,
        client.stream_consumer(TOPIC, subscription="s") as consumer,
    ):
        gc.disable()
        try:
            before = count_writers()
            for _ in range(8):
                await producer.send(b"x")
                await consumer.ack(await consumer.receive())
                [log] = [shard.log for shard in broker.served]
                ledger_id = log.record.segments[-1].ledger_id
                log.leave_bookies(["bookie0"])
                await eventually(lambda log=log, ended=ledger_id: ended not in log._shard.ledgers and log.is_idle)
            await eventually(lambda: count_writers() <= before + 2)  # One for messages, and one for cursors.
        finally:
            gc.enable()


async def test_a_lost_bookie_that_has_returned_keeps_its_ledgers_before_the_auditor_notices(cluster):
    """New ledgers use that bookie again, so they would end in every round for as long as the auditor is busy."""
    for name in ("bookie0", "absent"):
        await cluster.store.txn([], [Put(cluster.keyspace.loss(name), encode_loss(Loss(name, 1, given_up=True)))])
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        for _ in range(5):
            await producer.send(b"x")
            await broker._trim_round()
        [shard] = broker.served
        assert len(shard.log.record.segments) == 1
    assert broker._leaving.bookies() == {"absent"}
