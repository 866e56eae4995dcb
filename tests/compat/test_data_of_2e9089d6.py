"""The data that commit 2e9089d6 stored opens whole. `tests/data/README.md` describes the archive."""

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

import httpx
import pulsar
import pytest
from compat.stored_data import WITH_CLOCK, ClusterDataAt, ServerAt, stored, unpacked

from magnetar.client import IdempotencyKeyReused
from magnetar.client.sync import connect
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster.backup_task import restore
from testing.gateway_world import JSONL, gateway_for

SOON_AFTER = datetime(2027, 1, 1, 13, tzinfo=UTC)
"""Idempotency keys and leases end one day after the data was written, and delayed messages are due after two."""

WAIT_S = 30


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpacked(tmp_path_factory.mktemp("stored"), "2e9089d6")


@pytest.fixture(scope="module")
def kept(folder):
    """The receipts and message ids that an application stored."""
    return json.loads((folder / "kept.json").read_text())


@pytest.fixture(scope="module")
def stopped(folder):
    """Each test uses other topics of it."""
    with ServerAt(SOON_AFTER, folder / "stopped", pulsar=True) as server:
        yield server


@pytest.fixture(scope="module")
def killed(folder):
    with ServerAt(SOON_AFTER, folder / "killed", pulsar=True) as server:
        yield server


@pytest.fixture(scope="module")
def backup(folder):
    async def fill():
        store = await SqliteStore.open(data / "metadata.sqlite")
        await restore(store, folder / "metadata.backup", now_us=int(SOON_AFTER.timestamp() * 1e6))
        await store.close()

    (data := folder / "restored").mkdir()
    (folder / "bookie").rename(data / "bookie0")
    asyncio.run(fill())
    with ClusterDataAt(SOON_AFTER, data) as server:
        yield server


@pytest.fixture
def name():
    """The cluster of a test, unless the test has this parameter."""
    return "stopped"


@pytest.fixture
def server(request, name):
    return request.getfixturevalue(name)


@pytest.fixture
def client(server):
    with connect(server.address) as client:
        yield client


@pytest.fixture
def pulsar_client(server):
    with closing(pulsar.Client(server.pulsar_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))) as client:
        yield client


everywhere = pytest.mark.parametrize("name", ["stopped", "killed", "backup"])
with_pulsar = pytest.mark.parametrize("name", ["stopped", "killed"])


def payloads(client, topic):
    return [message.payload.decode() for message in stored(client, topic)]


def run(server, folder, *arguments):
    environment = os.environ | {"MAGNETAR_SERVER": server.address}
    return subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)


@everywhere
def test_the_cluster_matches_its_definitions(client, folder):
    plan = client.admin.definitions.plan(folder / "shop.toml")
    assert (plan.changes, plan.notices) == ((), ())


def test_the_backup_has_the_settings_for_repair(backup):
    with connect(backup.address) as client:
        assert client.admin.cluster.repair().keep_deleted == 2 * 86_400
        [bookie] = client.admin.bookies.list()
    assert SOON_AFTER + timedelta(hours=11) < bookie.maintenance_until < SOON_AFTER + timedelta(hours=12)


@everywhere
def test_repeats_return_the_kept_ids(client, kept, name):
    with client.producer("payments") as producer:
        ids = [
            producer.send(b"%d" % n, key=f"c{n}" if n % 2 else None, idempotency_key=f"request-{n}") for n in range(8)
        ]
        assert list(map(str, ids)) == kept[name]["payments"]
        assert sorted(payloads(client, "payments")) == list("01234567")
        producer.send(b"8", idempotency_key="request-8")
        with pytest.raises(IdempotencyKeyReused):
            producer.send(b"9", idempotency_key="request-8")


@everywhere
def test_the_filter_and_its_position_are_kept(client):
    with client.producer("events") as producer:
        for kind in ("created", "paid"):
            producer.send(f"{kind} later".encode(), properties={"type": kind})
    with client.queue_consumer("events", subscription="mail", where={"type": ["paid", "shipped"]}) as queue:
        assert [queue.receive(WAIT_S).payload for _ in range(2)] == [b"shipped", b"paid later"]


@with_pulsar
def test_pulsar_subscriptions_continue_and_messages_keep_their_fields(client, pulsar_client, kept, name):
    def received(subscription, kind, count):
        consumer = pulsar_client.subscribe("jobs", subscription, kind)
        return sorted((consumer.receive(1000 * WAIT_S) for _ in range(count)), key=pulsar.Message.data)

    backlogs = {one.subscription: one.backlog_messages for one in client.admin.subscriptions.list("jobs")}
    assert backlogs == {"shared": 5, "keys": 5, "log": 2}
    assert [one.data() for one in received("log", pulsar.ConsumerType.Failover, 2)] == [b"4", b"delayed"]
    for subscription, kind in (("shared", pulsar.ConsumerType.Shared), ("keys", pulsar.ConsumerType.KeyShared)):
        *batched, single = received(subscription, kind, 4)
        assert [(one.data(), one.partition_key(), one.properties(), one.event_timestamp()) for one in batched] == [
            (b"%d" % n, f"k{n}", {"n": str(n)}, 1000 + n) for n in (0, 2, 3)
        ]
        assert all(one.ordering_key() for one in batched)
        assert (single.data(), single.producer_name()) == (b"4", "till")
    start = pulsar.MessageId.deserialize(bytes.fromhex(kept[name]["pulsar id"]))
    assert (
        pulsar_client.create_reader("jobs", start, start_message_id_inclusive=True).read_next(1000 * WAIT_S).data()
        == b"4"
    )


@with_pulsar
def test_pulsar_keeps_its_sequence_ids_partitions_and_schemas(server, client, pulsar_client):
    class Reading(pulsar.schema.Record):
        degrees = pulsar.schema.Integer()

    producer = pulsar_client.create_producer("clicks-partition-1", producer_name="web")
    assert producer.last_sequence_id() == 41
    producer.send(b"twice", sequence_id=41)
    pulsar_client.create_producer("clicks-partition-0").send(b"elsewhere")
    assert sorted(payloads(client, "clicks")) == ["elsewhere", "once"]
    assert client.admin.subscriptions.describe("clicks", "one").backlog_messages == 1
    assert pulsar_client.get_topic_partitions("single") == ["persistent://public/default/single-partition-0"]
    schema = httpx.get(f"{server.http_url}/admin/v2/schemas/public/default/readings/schema", trust_env=False).json()
    assert (schema["type"], json.loads(schema["data"])["fields"][0]["name"]) == ("JSON", "degrees")
    reader = pulsar_client.create_reader("readings", pulsar.MessageId.earliest, pulsar.schema.JsonSchema(Reading))
    assert reader.read_next(1000 * WAIT_S).value().degrees == 21


async def test_a_repeated_request_returns_the_kept_ids(stopped, kept):
    async with gateway_for(stopped.address, "bills") as gateway:
        assert (await gateway.post("1\n2\n", {**JSONL, "Idempotency-Key": "march"})).json() == {"ids": kept["bills"]}


async def test_each_kafka_key_waits_behind_its_own_lease(stopped, kept):
    async with gateway_for(stopped.address, "accounts") as gateway:
        assert await gateway.pull(wait=0.5) == []
        for key in "ba":
            assert (await gateway.on_queue("ack", {"receipt": kept["receipts"][f"{key}1"]})).status_code == 204
            assert [one["payload"] for one in await gateway.pull(max_messages=10)] == [f"{key}2"]


def test_the_pipeline_continues_from_its_state(stopped, client, folder):
    with client.producer("orders") as orders:
        orders.send(b'{"id": 40, "shop": "north", "price": 40}', key="40")
        orders.send(b'{"id": 50, "shop": "test", "price": 1}', key="50")
    program = folder / "sales.py"
    declared = 'Pipeline("sales")\npipeline.stream("orders")'  # The upgrade steps begin here.
    program.write_text(program.read_text().replace(' unmatched="delete",', "").replace('Pipeline("sales")', declared))
    client.admin.topics.policy("large", cleanup="compact")
    command = "-m", "magnetar", "run", "sales.py", "--no-wait", "--no-rebuild", "regions"
    assert run(stopped, folder, *command).returncode == 0
    with client.table("totals") as totals, client.table("balances") as balances, client.table("large") as large:
        assert dict(totals) == {"north": b'{"shop":"north","spent":70}'}
        assert ([json.loads(balances[id])["so_far"] for id in ("40", "50")], sorted(large)) == (
            [70, 1000],
            ["20", "30", "40"],
        )
    *joined, tombstone = payloads(client, "regions")  # The order without a shop is deleted.
    assert (list(map(json.loads, joined)), tombstone) == ([{"id": id, "region": "eu"} for id in (10, 20, 40)], "")


def test_the_django_tasks_run(stopped, folder):
    ran = run(stopped, folder, "-c", "import jobs; jobs.run_workers()")
    assert (ran.returncode, sorted(ran.stdout.split())) == (0, ["aa", "bbb"])


def test_the_outbox_is_published_once_and_days_later_the_delayed_messages_are_due(kept, tmp_path):
    data = unpacked(tmp_path, "2e9089d6") / "stopped"
    with ServerAt(SOON_AFTER, data) as server, connect(server.address) as client:
        relay = "outbox", "relay", "sqlite:///shop.db", "--no-wait"
        run(server, tmp_path, "-c", WITH_CLOCK, str(SOON_AFTER.timestamp()), *relay)
        with client.reader("invoices", schema=dict) as reader:
            first, second = (reader.receive(WAIT_S) for _ in range(2))
        assert [(one.value["id"], one.idempotency_key) for one in (first, second)] == [*enumerate(kept["invoices"], 1)]
        assert (second.properties, second.event_time.timestamp()) == ({"land": "Österreich"}, 1_798_135_200)
        assert (len(stored(client, "invoices")), len(stored(client, "reminders.later"))) == (2, 1)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        assert database.execute("SELECT topic FROM magnetar_outbox").fetchall() == [("public/default/prices",)]
    with ServerAt(SOON_AFTER + timedelta(days=3), data) as server, connect(server.address) as client:
        with client.queue_consumer("jobs", subscription="shared") as queue:
            assert {queue.receive(WAIT_S).payload for _ in range(5)} == {b"0", b"2", b"3", b"4", b"delayed"}
        with client.reader("reminders") as reader:
            assert reader.receive(WAIT_S).payload == b"due"
