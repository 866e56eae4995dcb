"""The data that commit 94b8d396 stored opens whole. `tests/data/README.md` describes the archive."""

import asyncio
import json
import os
import pickle
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from compat.stored_data import ServerAt, stored, unpacked
from kafka import KafkaConsumer, TopicPartition

from magnetar.client.sync import connect
from testing.gateway_world import gateway_for

SOON_AFTER = datetime(2026, 12, 31, 9, tzinfo=UTC)
"""The leases end one day after the data was written, and the scheduled messages are due after two."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpacked(tmp_path_factory.mktemp("stored"), "94b8d396")


@pytest.fixture(scope="module")
def kept(folder):
    """The receipts and message ids that an application stored."""
    return json.loads((folder / "kept.json").read_text())


@pytest.fixture(scope="module")
def east(folder):
    """Each test uses other topics of it."""
    with ServerAt(SOON_AFTER, folder / "east") as server:
        yield server


@pytest.fixture(scope="module")
def west(folder):
    """This server was killed, so it recovers from its write-ahead logs."""
    with ServerAt(SOON_AFTER, folder / "west") as server:
        yield server


@pytest.fixture
def client(east):
    with connect(east.address) as client:
        yield client


def payloads(client, topic):
    return [message.payload.decode() for message in stored(client, topic)]


async def pulled(gateway):
    return [message["payload"] for message in await gateway.pull(max_messages=10)]


async def settle(gateway, operation, receipt, **query):
    assert (await gateway.on_queue(operation, {"receipt": receipt}, **query)).status_code == 204


@pytest.mark.parametrize("name", ["east", "west"])
async def test_leased_messages_stay_hidden_and_their_receipts_work(request, kept, name):
    server = request.getfixturevalue(name)
    async with gateway_for(server.address, "jobs") as gateway:
        assert await pulled(gateway) == ["waiting"]
        await settle(gateway, "ack", kept[name]["acked later"])
        await settle(gateway, "extend", kept[name]["expires"], visibility_timeout=600)
        await settle(gateway, "nack", kept[name]["nacked later"], delay=0)
        assert await pulled(gateway) == ["nacked later"]
    assert await asyncio.to_thread(backlog, server, "jobs", "work") == 3


def backlog(server, topic, subscription):
    with connect(server.address) as client:
        return client.admin.subscriptions.describe(topic, subscription).backlog_messages


async def test_the_queue_keeps_its_key_order_behind_a_lease(east, kept):
    async with gateway_for(east.address, "ordered") as gateway:
        assert await gateway.pull(wait=0.5) == []
        await settle(gateway, "ack", kept["a1"])
        assert await pulled(gateway) == ["a2"]


def test_days_later_the_leases_have_ended_and_the_messages_that_were_not_cancelled_are_due(kept, tmp_path):
    data = unpacked(tmp_path, "94b8d396") / "east"
    with ServerAt(SOON_AFTER, data) as server, connect(server.address) as client:
        with client.producer("reminders") as producer:
            assert [bool(producer.cancel(kept[name])) for name in ("cancelled", "cancelled later")] == [False, True]
        assert payloads(client, "reminders") == []
    with ServerAt(SOON_AFTER + timedelta(days=3), data) as server, connect(server.address) as client:
        with client.queue_consumer("jobs", subscription="work") as queue:
            found = {queue.receive(timeout=30).payload for _ in range(4)}
        assert found == {b"acked later", b"nacked later", b"expires", b"waiting"}
        with client.reader("reminders") as reader:
            assert reader.receive(timeout=30).payload == b"due"
        assert payloads(client, "reminders") == ["due"]


def test_only_the_waiting_dead_letter_is_republished(client):
    assert {one.properties["dead-letter.reason"] for one in stored(client, "bills.bank.dead")} == {"no account"}
    client.admin.topics.redrive("bills.bank.dead")
    with client.queue_consumer("bills", subscription="bank") as queue:
        assert queue.receive(timeout=30).payload == b"second"
    assert payloads(client, "bills") == ["first", "second", "first", "second"]


def test_kept_ids_acknowledge_their_messages_unless_they_are_from_before_a_seek(east, client, kept):
    ids = [kept["before seek"], kept["text"], kept["receipt"], pickle.loads(bytes.fromhex(kept["pickle"]))]
    left = []
    with client.stream_consumer("audit", subscription="log") as stream:
        assert [stream.receive(timeout=30).payload for _ in range(5)] == [b"%d" % n for n in range(1, 6)]
        for id in ids:
            stream.ack(id).result(30)
            left.append(backlog(east, "audit", "log"))
    assert left == [5, 4, 3, 2]


def test_the_kafka_group_continues_at_its_offsets(east, kept):
    partitions = [TopicPartition("payments", number) for number in range(2)]
    consumer = KafkaConsumer(
        bootstrap_servers=f"127.0.0.1:{east.kafka_port}", group_id="billing", enable_auto_commit=False,
        consumer_timeout_ms=30_000,
    )  # fmt: skip
    try:
        consumer.assign(partitions)
        committed = [consumer.committed(one, metadata=True) for one in partitions]
        records = [next(consumer) for _ in range(3)]
    finally:
        consumer.close()
    assert [(one.offset, one.leader_epoch) for one in committed] == [(3, kept["epoch"]), (4, kept["epoch"])]
    assert [one.metadata for one in committed] == ["note 0\0", "note 1\0"]
    assert sorted((one.partition, one.value) for one in records) == [(0, b"6"), (0, b"8"), (1, b"9")]


def test_the_pipeline_continues_from_its_state(east, client, folder):
    with client.producer("orders") as orders, client.producer("paid") as paid:
        orders.send(b'{"id": 4, "customer": "c1", "item": "tea", "price": 12}')
        paid.send(b'{"order_id": 2}')
    command = [sys.executable, "-m", "magnetar", "run", "books.py", "--no-wait"]
    subprocess.run(command, cwd=folder, env=os.environ | {"MAGNETAR_SERVER": east.address}, check=True)
    totals, shipped, favourites = (
        list(map(json.loads, payloads(client, topic))) for topic in ("totals", "shipped", "favourites")
    )
    assert totals == [{"customer": "c1", "spent": spent, "items": 2} for spent in (30, 42)]
    assert shipped == [{"id": 1, "item": "tea"}, {"id": 2, "item": "tea"}]
    assert favourites == [{"top": ["tea", count]} for count in (1, 2, 2, 3)]
    with client.table("unpaid") as unpaid:
        assert dict(unpaid) == {"3": b'{"id":3,"price":10}', "4": b'{"id":4,"price":12}'}


def test_replication_continues_and_messages_keep_their_ids(east, west, client, folder, kept):
    with connect(west.address) as at_west:
        for admin, name, peer in ((client.admin, "west", west), (at_west.admin, "east", east)):
            context = folder / f"{name}.toml"
            context.write_text(f'server = "{peer.address}"\n')
            admin.geo.add_peer(name, context=str(context))
        with client.producer("shop/eu/events") as producer:
            producer.send(b"2", key="k")
        client.admin.geo.wait("shop/eu")
        client.admin.geo.switch("shop/eu", to="west")
        with at_west.producer("shop/eu/events") as producer:
            producer.send(b"3", key="k")
        assert payloads(at_west, "shop/eu/events") == ["1", "2", "3"]
        assert str(stored(at_west, "shop/eu/events")[0].original_id) == kept["replicated"]
