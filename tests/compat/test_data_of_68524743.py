"""The data that commit 68524743 stored opens whole. `tests/data/README.md` describes the archive."""

import asyncio
import json
import pickle
import shutil
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime

import pytest
from compat.stored_data import WITH_CLOCK, ClusterDataAt, ServerAt, stored, unpacked
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from magnetar.client.sync import connect
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.model.codec import decode_bookie, decode_broker
from magnetar.metadata.model.keyspace import Keyspace

SOON_AFTER = datetime(2027, 1, 4, 19, tzinfo=UTC)
"""The undo window and the delays end two days after the data was written."""
MAGNETAR = sys.executable, "-c", WITH_CLOCK, str(SOON_AFTER.timestamp())
WAIT_S = 60


@pytest.fixture(scope="module", params=["stopped", "killed"])
def name(request):
    return request.param


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpacked(tmp_path_factory.mktemp("stored"), "68524743")


@pytest.fixture(scope="module")
def kept(folder, name):
    return json.loads((folder / f"{name}.json").read_text())


@pytest.fixture(scope="module")
def server(folder, name):
    if name == "killed":
        shutil.copy(folder / "killed/metadata/metadata.sqlite", folder / "killed")
        server = ClusterDataAt(SOON_AFTER, folder / name, bookies=3)
    else:
        server = ServerAt(SOON_AFTER, folder / name)
    with server:
        yield server


@pytest.fixture
def client(server):
    with connect(server.address) as client:
        yield client


def kafka(server):
    return {"bootstrap.servers": f"127.0.0.1:{server.kafka_port}"}


def committed(server, group, topic):
    with closing(Consumer(kafka(server) | {"group.id": group})) as consumer:
        return consumer.committed([TopicPartition(topic, 0)], WAIT_S)[0].offset


def waiting(client, topic, subscription="work"):
    count = client.admin.subscriptions.describe(topic, subscription).backlog_messages
    with client.queue_consumer(topic, subscription=subscription) as queue:
        return [queue.receive(WAIT_S).payload for _ in range(count)]


def test_the_cluster_matches_its_definitions_and_acls(client, folder, name):
    plan = client.admin.definitions.plan(folder / f"{name}.toml")
    assert (plan.changes, plan.notices) == ((), ())


def test_a_restored_copy_stays_hidden_and_is_named_by_an_erasure(server, client):
    admin = AdminClient(kafka(server))
    assert {"bills", "hidden"} & admin.list_topics(timeout=WAIT_S).topics.keys() == {"bills"}
    assert waiting(client, "hidden") == [b"1", b"2", b"3"]
    [copy] = client.admin.topics.erase("bills", dry_run=True).copies
    assert "public/default/hidden" in copy


@pytest.mark.parametrize("topic", ["undeleted", "deleted", "bills"])
def test_a_restored_topic_has_its_positions_producers_and_schedule(server, client, kept, topic):
    at, scheduled = kept[topic]
    if topic == "deleted":
        client.admin.topics.restore(topic, datetime.fromisoformat(at), last_positions=True)
    with client.producer(topic, name="till") as producer:
        producer.send(b"again", sequence=2)
    assert [one.payload for one in stored(client, topic)] == [b"1", b"2", b"3"]
    assert waiting(client, topic) == [b"1", b"3"]
    assert committed(server, "stats", topic) == 2
    with client.producer(topic) as producer:
        assert producer.cancel(scheduled)
    assert client.admin.subscriptions.describe(f"{topic}.later", "schedule").backlog_messages == 1


def test_large_messages_are_whole(client):
    assert waiting(client, "scans") == [b"0123456789" * 900_000, b"0123456789" * 900_000 + b"z", b"small"]


def test_kafka_keeps_the_settings_of_a_topic_and_the_offsets_in_the_view(server):
    admin = AdminClient(kafka(server))
    assert len(admin.list_topics("photos", WAIT_S).topics["photos"].partitions) == 2
    [settings] = admin.describe_configs([ConfigResource("topic", "photos")]).values()
    assert int(settings.result(WAIT_S)["max.message.bytes"].value) == 12 << 20
    assert committed(server, "monitor", "__consumer_offsets") == 1


def test_a_pickled_part_of_a_batch_has_only_its_messages(client, kept):
    jobs = waiting(client, "jobs")
    assert jobs == [b"%d" % number * 99 for number in range(9)]
    assert [one.payload for one in pickle.loads(bytes.fromhex(kept["part"]))] == jobs[:2]


def test_the_registrations_keep_their_nodes_and_listeners(folder):
    async def read(prefix):
        async with await SqliteStore.open(folder / "killed/metadata/metadata.sqlite") as store:
            return [item.value for item in (await store.range(prefix)).items]

    keyspace = Keyspace("magnetar")
    assert [decode_bookie(one).node for one in asyncio.run(read(keyspace.bookies_prefix()))] == ["a", "a", "b"]
    brokers = map(decode_broker, asyncio.run(read(keyspace.brokers_prefix())))
    assert [list(dict(one.kafka_listeners)) for one in brokers] == [["host"], ["host"]]


def test_the_pipeline_continues_with_another_rate_and_is_rebuilt_for_another_zone(tmp_path):
    def owed():
        command = [*MAGNETAR, "run", program, "--no-wait", "--server", server.address]
        subprocess.run(command, cwd=tmp_path, check=True)
        return [json.loads(one.payload)["owed"] for one in stored(client, "owed")]

    program = unpacked(tmp_path, "68524743") / "fees.py"
    with ServerAt(SOON_AFTER, tmp_path / "stopped") as server, connect(server.address) as client:
        (tmp_path / "rate.txt").write_text("3")
        with client.producer("orders") as producer:
            producer.send(b'{"shop": "north", "price": 100}')
        assert owed() == [21, 21 + 301]
        program.write_text(program.read_text().replace("hours=1", "hours=2"))
        assert owed()[-1] == 32 + 302
