"""Receipts, deduplication, and what happens to a producer when its shard stops accepting."""

import asyncio

import pytest

from magnetar.client import LATEST, connect
from magnetar.pulsar.ids import whole_entry
from magnetar.pulsar.producers import producer
from magnetar.pulsar.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.pulsar import Refused, address_of, send_content

TOPIC = "public/default/orders"
DUPLICATE = -1


async def values_at(broker):
    async with connect(broker.address) as client, client.reader(TOPIC, stop=LATEST) as reader:
        return [message.payload async for message in reader]


async def set_deduplication(broker, native, value):
    before = broker.topics.policies.known
    await native.admin.namespaces.policy("public/default", pulsar_deduplication=value)
    await eventually(lambda: broker.topics.policies.known != before)


@pytest.fixture
async def deduplication(broker, native):
    await set_deduplication(broker, native, "on")


async def test_receipts_follow_the_write_in_order_and_echo_both_sequence_ids(cluster, raw, registry):
    await raw.producer(TOPIC)
    cluster.disk.clear()
    raw.send([b"a", b"b"], 7, highest_sequence=8)
    raw.send(b"c", 9)
    raw.tell("close_producer", producer_id=0, request_id=99)
    await raw.sync()
    assert (raw.unread, registry.get_sample_value("magnetar_pulsar_producers")) == ([], 1)
    cluster.disk.set()
    receipts = [(await raw.receive()).body for _ in range(2)]
    assert [(one.sequence, one.highest_sequence, one.id.entry) for one in receipts] == [(7, 8, 2), (9, 0, 18)]
    assert (await raw.receive()).body.request_id == 99
    assert registry.get_sample_value("magnetar_pulsar_producers") == 0
    assert registry.get_sample_value("magnetar_pulsar_commands_total", {"command": "send"}) == 2


async def test_without_deduplication_a_restarted_producer_loses_nothing(broker, raw):
    for value in b"first", b"second":
        assert (await raw.producer(TOPIC, name="p")).last_sequence == -1
        await raw.publish(value, 0)
        await raw.ask("close_producer", producer_id=0)
    assert await values_at(broker) == [b"first", b"second"]


async def test_a_name_is_busy_until_its_connection_ends(broker, raw, dial, registry):
    other = await dial(broker)
    await raw.producer(TOPIC, name="any name: é")
    await raw.producer(TOPIC, name="any name: é")  # A client repeats a request that has timed out.
    async with raw.answering_pings():
        with pytest.raises(Refused) as refused:
            await other.producer(TOPIC, name="any name: é", attempt=1)
    assert refused.value.code == ErrorCode.PRODUCER_BUSY
    raw.close()
    await eventually(lambda: not registry.get_sample_value("magnetar_pulsar_producers"))
    await other.producer(TOPIC, name="any name: é")


async def test_a_reconnected_producer_waits_for_its_earlier_sends_and_replaces_them(
    cluster, broker, raw, dial, deduplication
):
    name, again = (await raw.producer(TOPIC)).name, await dial(broker)
    cluster.disk.clear()
    raw.send(b"in flight", 0)
    await raw.sync()
    opening = asyncio.create_task(again.producer(TOPIC, name=name, named_by_user=False, attempt=1))
    await raw.receive("close_producer")
    raw.send(b"late", 1)
    await raw.sync()
    assert not opening.done()
    cluster.disk.set()
    assert (await opening).last_sequence == 0
    assert (await again.publish(b"in flight", 0)).entry == DUPLICATE
    assert await values_at(broker) == [b"in flight"]


@pytest.mark.parametrize(
    "batches", [[(0, 5), (1, 4), (2, 3)], [(2, 3), (1, 4), (0, 5)]], ids=["by first", "by highest"]
)
@pytest.mark.parametrize("crashes", [False, True], ids=["stopped", "killed"])
async def test_interleaved_batches_are_stored_once_across_owners(
    cluster, broker, raw, dial, deduplication, batches, crashes
):
    async def publish(client, some):
        sends = [([{"sequence": n, "value": b"%d" % n} for n in one], one[0]) for one in some]
        return [(await client.publish(*send)).entry for send in sends]

    await raw.producer(TOPIC, name="p")
    assert await publish(raw, batches[:2] * 2) == [whole_entry(0), whole_entry(2), DUPLICATE, DUPLICATE]
    if crashes:
        await cluster.kill(broker)
        await cluster.end_session(broker)
    else:
        await broker.stop()
    again = await dial(await cluster.start_broker("next", pulsar_listen="127.0.0.1:0"))
    assert (await again.producer(TOPIC, name="p")).last_sequence == max(batches[0] + batches[1])
    assert await publish(again, batches) == [DUPLICATE, DUPLICATE, whole_entry(4)]


async def test_one_duplicate_does_not_discard_its_batch(broker, raw, deduplication):
    await raw.producer(TOPIC, name="p")
    await raw.publish(b"5", 5)
    await raw.publish([{"sequence": n, "value": b"%d" % n} for n in (5, 6, 4)], 4)
    assert await values_at(broker) == [b"5", b"5", b"6", b"4"]


async def test_a_duplicate_is_confirmed_only_after_its_original(cluster, raw, deduplication, monkeypatch):
    monkeypatch.setattr(producer, "WAITING_MAX", 2)
    await raw.producer(TOPIC)
    cluster.disk.clear()
    raw.send(b"a", 0)
    raw.send(b"a", 0)
    await raw.sync()
    assert raw.unread == []
    raw.send(b"b", 1)
    cluster.disk.set()
    assert [(await raw.receive()).body.id.entry for _ in range(3)] == [whole_entry(0), DUPLICATE, whole_entry(1)]


async def test_the_retry_of_a_failed_write_is_not_a_duplicate(cluster, broker, raw, dial, deduplication):
    await raw.producer(TOPIC, name="p")
    await raw.publish(b"0", 0)
    cluster.cut.update(cluster.bookies)
    raw.send(b"1", 1)
    await raw.sync()
    await cluster.kill(broker)
    await cluster.end_session(broker)
    cluster.heal()
    again = await dial(successor := await cluster.start_broker("next", pulsar_listen="127.0.0.1:0"))
    assert (await again.producer(TOPIC, name="p")).last_sequence == 0
    assert (await again.publish(b"1", 1)).entry == whole_entry(1)
    assert await values_at(successor) == [b"0", b"1"]


async def test_an_open_producer_follows_a_change_of_the_policy(broker, native, raw, deduplication):
    await raw.producer(TOPIC)
    assert [(await raw.publish(b"a", 0)).entry for _ in range(2)] == [whole_entry(0), DUPLICATE]
    await set_deduplication(broker, native, "off")
    assert (await raw.publish(b"a", 0)).entry == whole_entry(1)


async def test_no_send_overtakes_one_that_was_damaged(broker, raw, deduplication):
    await raw.producer(TOPIC, name="p")
    raw.send(b"0", 0)
    raw.tell("send", producer_id=0, sequence=1, content=send_content(b"1", 1)[:-1] + b"?")
    raw.send(b"2", 2)
    frames = [await raw.receive() for _ in range(3)]
    assert [one.name for one in frames] == ["receipt", "send_failed", "close_producer"]
    assert frames[1].body.code == ErrorCode.WRONG_CHECKSUM
    await raw.producer(TOPIC, name="p")
    await raw.publish(b"1", 1)
    assert await values_at(broker) == [b"0", b"1"]


async def test_a_moving_shard_sends_its_receipts_before_it_closes_the_producer(cluster, broker, raw, dial):
    await raw.producer(TOPIC)
    before = await raw.publish(b"0")
    other = await cluster.start_broker("other", pulsar_listen="127.0.0.1:0", share_after_s=3600)
    await eventually(lambda: len(broker.view.brokers()) == 2)
    [shard], [target] = broker.served, [one for one in broker.view.brokers() if one.owner.broker_id == "other"]
    cluster.disk.clear()
    raw.send(b"1", 1)
    await raw.sync()
    moving = asyncio.ensure_future(broker.placement.hand_off_task.hand_off(shard.shard_id, target, "a test"))
    await eventually(lambda: bool(shard.release_reason))
    raw.send(b"2", 2)
    await raw.sync()
    cluster.disk.set()
    await moving
    assert [(await raw.receive()).name for _ in range(2)] == ["receipt", "close_producer"]
    with pytest.raises(Refused) as refused:
        await raw.producer(TOPIC)
    assert refused.value.code == ErrorCode.NOT_READY
    await eventually(lambda: broker.api.lookup.owner(shard.shard_id) == "other")
    assert (await raw.ask("find_owner", topic=TOPIC)).url == f"pulsar://{address_of(other)}"
    again = await dial(other)
    await again.producer(TOPIC)
    assert (await again.publish(b"2", 2)).ledger == before.ledger
    assert await values_at(other) == [b"0", b"1", b"2"]


async def test_a_full_backlog_closes_the_producer_and_refuses_new_ones(broker, native, raw):
    await native.admin.topics.create(TOPIC)
    await native.admin.subscriptions.create(TOPIC, "slow", type="queue")
    await native.admin.topics.policy(TOPIC, quota_bytes=1 << 20)
    await raw.producer(TOPIC)
    await raw.publish(bytes(2 << 20))
    raw.send(b"more")
    assert (await raw.receive()).name == "close_producer"
    with pytest.raises(Refused, match="quota") as refused:
        await raw.producer(TOPIC)
    assert refused.value.code == ErrorCode.QUOTA_HOLDS


async def test_the_limits_of_a_namespace_apply(broker, native, raw, dial):
    await native.admin.limits.namespace("public/default", publish_messages=1, connections=1)
    await raw.producer(TOPIC)
    await eventually(lambda: bool(broker.api.accounts.limited))
    with pytest.raises(Refused, match="connection limit"):
        await (await dial(broker)).producer(TOPIC)
    sending = asyncio.create_task(raw.publish([b"x"] * 50))
    assert not (await asyncio.wait([sending], timeout=0.3))[0]
    await native.admin.limits.namespace("public/default", publish_messages=100_000)
    assert (await sending).entry == whole_entry(0)


async def test_a_compacted_topic_refuses_encryption_and_messages_without_keys(native, raw):
    await native.admin.topics.create(TOPIC)
    await native.admin.topics.policy(TOPIC, cleanup="compact")
    with pytest.raises(Refused, match="encrypted"):
        await raw.producer(TOPIC, encrypts=True)
    for reason, fields in ("encrypted", {"key": b"k", "encryption_keys": [b"e"]}), ("with a key", {}):
        await raw.producer(TOPIC)
        with pytest.raises(Refused, match=reason):
            await raw.publish(b"v", **fields)
