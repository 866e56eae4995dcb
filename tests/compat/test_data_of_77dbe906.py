"""The data that commit 77dbe906 stored opens whole. `tests/data/README.md` describes the archive."""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pulsar
import pytest
from compat.stored_data import WITH_CLOCK, ServerAt, stored, unpacked
from confluent_kafka import Consumer, TopicPartition

from magnetar.client import IdempotencyKeyReused, MagnetarError
from magnetar.client.sync import connect
from testing.ports import free_port

SOON_AFTER = datetime(2027, 1, 2, 15, tzinfo=UTC)
"""Idempotency keys end one day after the data was written, and the undo window and a task's delay after two."""
MAGNETAR = sys.executable, "-c", WITH_CLOCK, str(SOON_AFTER.timestamp())
WAIT_S = 60


@pytest.fixture(scope="module", params=["stopped", "killed", pytest.param("rebuilt", marks=pytest.mark.long)])
def name(request):
    return request.param


@pytest.fixture(scope="module")
def data(tmp_path_factory, name):
    found = unpacked(tmp_path_factory.mktemp("stored"), "77dbe906") / name.replace("rebuilt", "killed")
    if name == "rebuilt":
        for file in found.glob("metadata.sqlite*"):
            file.unlink()
        subprocess.run([*MAGNETAR, "cluster", "restore", "--from-bookies", found], check=True)
    return found


@pytest.fixture(scope="module")
def kept(data):
    return json.loads((data.parent / "kept.json").read_text())[data.name]


@pytest.fixture(scope="module")
def server(data):
    with ServerAt(SOON_AFTER, data, pulsar=True) as server:
        yield server


@pytest.fixture
def client(server):
    with connect(server.address) as client:
        yield client


def waiting(client, topic, subscription, **options):
    count = client.admin.subscriptions.describe(topic, subscription).backlog_messages
    with client.queue_consumer(topic, subscription=subscription, **options) as queue:
        return [queue.receive(WAIT_S).payload for _ in range(count)]


def test_merged_segments_keep_their_messages_and_their_producer(client, kept):
    with client.producer("readings", name="meter") as producer:
        producer.send(b"again", sequence=7)
    messages = stored(client, "readings")
    assert [[str(one.id), one.publish_time.isoformat()] for one in messages] == kept["readings"]
    assert [number for number, one in enumerate(messages) if len(one.payload) == 6_000] == [0, 4]


def test_a_deleted_topic_can_be_restored_and_an_erased_one_cannot(client, kept):
    window = client.admin.cluster.undo_window()
    assert (window.period_s, window.disk_share) == (2 * 86_400, pytest.approx(0.2))
    client.admin.topics.restore("invoices", datetime.fromisoformat(kept["invoices"]))
    assert [one[-1:] for one in waiting(client, "invoices", "billing")] == [b"1", b"3"]
    assert [one[-1:] for one in waiting(client, "refunds", "billing")] == [b"1", b"3", b"4"]
    with pytest.raises(MagnetarError, match="erased"):
        client.admin.topics.restore("secrets", datetime.fromisoformat(kept["secrets"]))


def test_both_filters_are_kept(client):
    for types in (["paid"], ["paid", "refunded"]):
        with client.queue_consumer("events", subscription="mail", where={"type": types}) as queue:
            assert sorted(queue.receive(WAIT_S).properties["type"] for _ in types) == types


def test_idempotency_keys_keep_their_ids_and_payloads(client, kept):
    with client.producer("payments") as producer:
        assert [str(producer.send(b"12 EUR", idempotency_key=key)) for key in (81, UUID(int=82))] == kept["payments"]
        with pytest.raises(IdempotencyKeyReused):
            producer.send(b"13 EUR", idempotency_key=81)


def test_the_kafka_group_keeps_its_reset_offset(server):
    with closing(Consumer({"bootstrap.servers": f"127.0.0.1:{server.kafka_port}", "group.id": "stats"})) as consumer:
        assert [one.offset for one in consumer.committed([TopicPartition("clicks", 0)], WAIT_S)] == [1]


def test_pulsar_keeps_escaped_names_chunks_and_the_partitions_of_keys(server, client):
    with closing(pulsar.Client(server.pulsar_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))) as other:
        assert other.subscribe("tg:jobs=1", "night shift").receive(1000 * WAIT_S).data() == b"open"
        scans = other.subscribe("scans", "print")
        assert [scans.receive(1000 * WAIT_S).data() for _ in range(2)] == [b"0123456789" * 600_000, b"small"]
    shards = {one.key: one.id.shard for one in stored(client, "accounts")}
    with client.producer("accounts", key_hash="pulsar-boost") as producer:
        assert {f"k{n}": producer.send(b"", key=f"k{n}").shard for n in range(8)} == shards


def test_the_gateways_queue_the_outbox_and_the_pipeline_continue(tmp_path):
    def run(*arguments):
        subprocess.run([*MAGNETAR, *arguments, "--no-wait", "--server", server.address], cwd=tmp_path, check=True)

    with ServerAt(SOON_AFTER, unpacked(tmp_path, "77dbe906") / "stopped") as server, connect(server.address) as client:
        assert waiting(client, "mails", "work") == [b"released"]
        [letter] = stored(client, "mails.work.dead")
        assert (letter.payload, "bounced" in letter.properties.values()) == (b"dead", True)
        run("outbox", "relay", "sqlite:///shop.db")
        assert [one.idempotency_key for one in stored(client, "receipts")] == ["7"]
        results, program = len(stored(client, "owed")), tmp_path / "taxes.py"
        run("run", program)
        assert len(stored(client, "owed")) == results
        program.write_text(program.read_text().replace("PERCENT = 10", "PERCENT = 200"))
        run("run", program)
        assert [json.loads(one.payload)["owed"] for one in stored(client, "owed")[results - 1 :]] == [30, 600]


@pytest.mark.long
def test_days_later_all_celery_tasks_but_the_revoked_one_run(tmp_path):
    class WithGateway(ServerAt):
        def _command(self):
            return [*super()._command(), f"--gateway-port={port}"]

    port, notes, later = free_port(), tmp_path / "notes.txt", SOON_AFTER + timedelta(days=3)
    expected = sorted(["plain", "last", "first", "second", "später", "routed", "delayed"])
    program = f"""import sys, time
real, shift = time.time, {later.timestamp()} - time.time()
time.time = lambda: real() + shift
import celery.worker.strategy, tasks
celery.worker.strategy.to_timestamp = lambda *_: 0
tasks.app.worker_main("worker -P solo -Q celery,mail@eu,reminders --without-mingle --without-gossip".split())"""
    with WithGateway(later, unpacked(tmp_path, "77dbe906") / "stopped"):
        notes.touch()
        environment = os.environ | {"BROKER": f"magnetar://127.0.0.1:{port}/shop/tasks"}
        with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, env=environment) as worker:
            deadline = time.monotonic() + WAIT_S
            while len(notes.read_text().split()) < len(expected) and time.monotonic() < deadline:
                time.sleep(0.1)
            worker.terminate()
    assert sorted(notes.read_text().split()) == expected
