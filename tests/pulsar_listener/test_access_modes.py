"""Exclusive producers, and holders that have frozen."""

import asyncio

import pytest

from magnetar.client import ProducerFenced
from magnetar.pulsar.network import connection
from magnetar.pulsar.protocol.errors import ErrorCode
from testing.pulsar import Refused


async def code_of(request):
    with pytest.raises(Refused) as refused:
        await request
    return refused.value.code


async def test_an_exclusive_producer_keeps_all_others_out_until_it_closes(raw, native):
    await raw.producer("t", 1)
    assert await code_of(raw.producer("t", access="EXCLUSIVE")) == ErrorCode.PRODUCER_FENCED
    await raw.ask("close_producer", producer_id=1)
    await raw.producer("t", access="EXCLUSIVE")
    assert await code_of(raw.producer("t", 1)) == ErrorCode.PRODUCER_BUSY
    assert await code_of(raw.producer("t", 1, access="EXCLUSIVE")) == ErrorCode.PRODUCER_FENCED
    with pytest.raises(ProducerFenced, match="Pulsar producer"):
        async with native.producer("t") as producer:
            await producer.send(b"x")
    await raw.publish(b"x")
    await raw.ask("close_producer", producer_id=0)
    async with native.producer("t") as producer:
        await producer.send(b"x")
    async with native.producer("t", name="leader", access="exclusive") as producer:
        await producer.send(b"x")


async def test_a_scheduled_message_waits_for_an_exclusive_producer_without_spinning(raw, native, broker):
    await raw.producer("t", access="EXCLUSIVE")
    async with native.reader("t") as reader, native.producer("t") as producer:
        await producer.send(b"due", deliver_after=0.1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.receive(), 1.5)
        before = await broker.topics.subscriptions.revision()
        await asyncio.sleep(0.5)
        assert await broker.topics.subscriptions.revision() - before < 5
        await raw.ask("close_producer", producer_id=0)
        assert (await reader.receive()).payload == b"due"


async def test_waiting_producers_take_turns_and_a_closed_one_is_passed_over(raw):
    epoch = (await raw.producer("t", access="WAIT")).access_epoch
    for number in 1, 2, 3:
        assert not (await raw.producer("t", number, access="WAIT", name=f"p{number}")).is_ready
    await raw.ask("close_producer", producer_id=1)
    for leaving, successor in (0, 2), (2, 3):
        await raw.ask("close_producer", producer_id=leaving)
        opened = (await raw.receive("producer_opened")).body
        assert (opened.name, opened.is_ready, opened.access_epoch > epoch) == (f"p{successor}", True, True)
        epoch = opened.access_epoch
        await raw.publish(b"x", producer_id=successor)


async def test_a_replaced_producer_stays_fenced_at_the_next_owner(cluster, broker, raw, dial):
    old = (await raw.producer("t", access="EXCLUSIVE")).access_epoch
    new = (await (await dial(broker)).producer("t", access="FENCE")).access_epoch
    await raw.receive("close_producer")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("successor", pulsar_listen="127.0.0.1:0")
    raw = await dial(successor)
    for mode in "EXCLUSIVE", "WAIT", "FENCE":
        assert await code_of(raw.producer("t", access=mode, access_epoch=old)) == ErrorCode.PRODUCER_FENCED
    for client in raw, await dial(successor):  # The second connection replaces the first.
        assert (await client.producer("t", access="EXCLUSIVE", access_epoch=new)).access_epoch == new
        await client.publish(b"x")


async def test_a_frozen_client_loses_what_another_one_asks_for(broker, dial, monkeypatch):
    monkeypatch.setattr(connection, "PROBE_S", 0.05)
    for kind, fields in [
        ("subscribe", {"subscription": "s"}),
        ("open_producer", {"name": "only"}),
        ("open_producer", {"access": "EXCLUSIVE"}),
    ]:
        frozen, successor, topic = await dial(broker), await dial(broker), f"t{next(iter(fields))}"
        await frozen.ask(kind, topic=topic, **fields)
        await successor.ask(kind, topic=topic, **fields)
        with pytest.raises((EOFError, OSError)):
            await frozen.receive()
