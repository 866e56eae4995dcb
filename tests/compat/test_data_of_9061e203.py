"""The data that commit 9061e203 stored opens whole. `tests/data/README.md` describes the archive."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from compat.stored_data import ServerAt, stored, unpacked
from kafka import KafkaConsumer, TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType, KafkaAdminClient
from pydantic import BaseModel

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import connect

DAY_AFTER = datetime(2026, 12, 28, tzinfo=UTC)
"""The day after the data was written. Retention and expiry would delete parts of it by the real clock."""
YEAR_AFTER = datetime(2027, 12, 28, tzinfo=UTC)


class Order(BaseModel):
    id: int


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return unpacked(tmp_path_factory.mktemp("stored"), "9061e203")


@pytest.fixture(scope="module")
def server(folder):
    """Each test uses other topics of it."""
    with ServerAt(DAY_AFTER, folder / "data") as server:
        yield server


@pytest.fixture
def client(server):
    with connect(server.address) as client:
        yield client


def test_a_split_topic_delivers_all_values_of_its_schema_with_each_key_in_order(client):
    with client.stream_consumer("orders", subscription="audit", schema=Order) as consumer:
        messages = [consumer.receive(timeout=10) for _ in range(200)]
    by_key = {f"c{n}": [message.value.id for message in messages if message.key == f"c{n}"] for n in range(10)}
    assert by_key == {f"c{n}": list(range(n, 200, 10)) for n in range(10)}
    assert len({message.id.shard for message in messages}) == 3
    assert len(stored(client, "orders")) == 200


def test_the_dead_letter_has_its_reason(client):
    (letter,) = stored(client, "jobs.work.dead")
    assert letter.properties["dead-letter.reason"] == "no address"
    assert client.admin.subscriptions.describe("jobs", "work").backlog_messages == 0


def test_the_scheduled_message_waits_and_is_delivered_when_it_is_due(client, tmp_path):
    assert [message.payload for message in stored(client, "jobs.later")] == [b"next year"]
    assert b"next year" not in [message.payload for message in stored(client, "jobs")]
    with (
        ServerAt(YEAR_AFTER, unpacked(tmp_path, "9061e203") / "data") as later,
        connect(later.address) as later_client,
        later_client.queue_consumer("jobs", subscription="work") as queue,
    ):
        assert queue.receive(timeout=30).payload == b"next year"


def test_kafka_clients_find_records_settings_and_the_offset_of_their_group(server, client):
    address, partition = f"127.0.0.1:{server.kafka_port}", TopicPartition("prices", 0)
    consumer = KafkaConsumer(
        bootstrap_servers=address, group_id="billing", enable_auto_commit=False, consumer_timeout_ms=30_000
    )
    admin = KafkaAdminClient(bootstrap_servers=address)
    try:
        consumer.assign([partition])
        assert consumer.committed(partition) == 40
        consumer.seek(partition, 0)
        records = [next(consumer) for _ in range(101)]
        configs = admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, "prices")])
    finally:
        consumer.close()
        admin.close()
    assert configs["topic"]["prices"]["cleanup.policy"]["value"] == "compact"
    assert [record.offset for record in records] == list(range(101))
    assert len({record.key for record in records}) == 5
    assert [record.value is None for record in records] == [False] * 100 + [True]
    assert [(message.key.encode(), message.payload) for message in stored(client, "prices")] == [
        (record.key, record.value or b"") for record in records
    ]


def test_the_grant_is_there_and_is_not_enforced(client):
    (grant,) = client.admin.access.list()
    assert (grant.principal, grant.actions, grant.topics) == ("token:shop", ("produce",), "public/default/*")
    assert client.admin.access.mode().mode != "enforce"


def test_the_pipeline_continues_from_its_state(server, client, folder):
    with client.producer("clicks") as producer:
        producer.send(b'{"user": "u1"}')
    command = [sys.executable, "-m", "magnetar", "run", "counts.py", "--no-wait"]
    subprocess.run(command, cwd=folder, env=os.environ | {"MAGNETAR_SERVER": server.address}, check=True)
    with client.reader("counted", start=EARLIEST, stop=LATEST) as reader:
        counted = [json.loads(message.payload) for message in reader]
    assert counted == [{"user": "u1", "n": n} for n in (1, 2, 3, 4)]
