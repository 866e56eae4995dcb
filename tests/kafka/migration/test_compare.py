"""`magnetar kafka compare` between two brokers. `clients/test_mirror_maker.py` runs it against Apache Kafka."""

from __future__ import annotations

import asyncio
import json
import ssl

import pytest
from confluent_kafka import Producer
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from magnetar.catalog.partitions import PARTITIONS_MAX
from magnetar.cli.kafka import cluster as kafka_cluster
from magnetar.cli.kafka import survey
from magnetar.cli.verbs import run_command_line
from magnetar.client import connect
from testing.broker_world import Cluster
from testing.kafka_user import KafkaUser
from testing.ports import free_port
from testing.secured_kafka import broker, ca, token, user

__all__ = ["broker", "ca", "token"]

MESSAGES = [("k", str(number)) for number in range(6)]


@pytest.fixture
def old(bootstrap) -> KafkaUser:
    return KafkaUser(bootstrap)


@pytest.fixture
async def new(tmp_path):
    (tmp_path / "new").mkdir()
    async with Cluster(tmp_path / "new") as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", max_message_bytes=1 << 20)
        yield KafkaUser(f"127.0.0.1:{broker._kafka.port}")


@pytest.fixture
def compare(bootstrap, new, capfd, monkeypatch):
    """Returns the exit code, and the JSON document or the error."""
    monkeypatch.setattr(kafka_cluster, "REFUSED_GRACE_S", 0)

    async def run(*options: object):
        capfd.readouterr()
        words = ["kafka", "compare", bootstrap, "--new-servers", new.address, "--output", "json", *map(str, options)]
        exit_code = await asyncio.to_thread(run_command_line, words)
        out, err = capfd.readouterr()
        return exit_code, next((json.loads(line) for line in out.splitlines() if line.startswith("{")), err)

    return run


def listed(found) -> set[str]:
    return {f"{one['severity']} {one['kind']} {one['subject']}" for one in found["differences"]}


async def test_each_part_of_a_message_and_of_a_topic_is_compared(old, new, compare):
    changes = {"key": {}, "null": {}, "header": {"headers": {"a": None}}, "time": {"timestamp": 2}, "same": {}}

    def fill() -> None:
        for topic, options in changes.items():
            for side in (old, new):
                side.create(topic, {"cleanup.policy": "compact,delete" if side is old else "delete, compact"})
            old.send(topic, [("k", "")], timestamp=1)
            new.send(
                topic, [{"key": ("K", ""), "null": ("k", None)}.get(topic, ("k", ""))], **{"timestamp": 1} | options
            )
        old.create("absent")
        old.create("other", {"retention.ms": -1})
        new.create("other", {}, 2)

    await asyncio.to_thread(fill)
    exit_code, found = await compare()
    expected = {f"divergence messages {topic}:0" for topic in changes if topic != "same"}
    expected |= {"lag topic absent", "divergence setting other", "divergence partitions other"}
    assert (exit_code, {line for line in listed(found) if not line.startswith("notice")}) == (10, expected)
    assert [(await compare("--topics", topic))[0] for topic in ("same", "absent", "none")] == [0, 3, 1]
    assert (await compare("--print", "switch", "--topics", "key"))[0] == 10
    _, created, altered = (await compare("--print", "topics"))[1]["lines"]
    assert "--create --topic absent --partitions 1 --config cleanup.policy=delete" in created
    assert altered.endswith("--topic other --add-config 'retention.ms=[-1]'")


async def test_groups_are_compared_by_their_next_message(old, new, compare):
    groups = {"same": 2, "behind": 1, "ahead": 3, "untranslated": 40, "it's absent": None}

    def fill() -> Producer:
        for side, messages in ((old, MESSAGES), (new, MESSAGES[2:])):
            side.create("orders", {"max.message.bytes": 1000})
            side.send("orders", messages, timestamp=1)
        old.delete_records("orders", 2)
        for group, offset in groups.items():
            old.commit(group, {("orders", 0): 4})
            if offset:
                new.commit(group, {("orders", 0): offset})
        producer = Producer(old.settings | {"transactional.id": "open"})
        producer.init_transactions(30)
        producer.begin_transaction()
        producer.produce("orders", "undecided")
        producer.flush(30)
        return producer

    producer = await asyncio.to_thread(fill)
    expected = {f"divergence group {group} on orders:0" for group in list(groups)[2:]}
    assert listed((await compare())[1]) == {*expected, "lag group behind on orders:0", "lag messages orders:0"}
    await asyncio.to_thread(producer.abort_transaction, 30)
    exit_code, found = await compare("--groups", "same")
    assert (exit_code, found["compared"]) == (0, {"groups": 1, "topics": 1, "partitions": 1, "messages": 4})
    assert "\n".join((await compare("--print", "switch"))[1]["lines"]).count("orders,0,2") == 4


async def test_what_cannot_be_carried_over_is_listed_before_copying(old, new, compare):
    def fill() -> None:
        for topic in ("large", "keyless", "taken", "heartbeats", "fine"):
            old.create(topic, {"max.message.bytes": 3 << 20 if topic == "large" else 1000})
        old.send("large", [("k", bytes(2 << 20))])
        old.send("keyless", [(None, "1")])
        old.alter("keyless", "cleanup.policy", "compact")
        new.create("taken")
        new.send("taken", MESSAGES)

    await asyncio.to_thread(fill)
    assert listed((await compare("--before"))[1]) == {
        "divergence messages large:0", "divergence messages keyless:0", "divergence topic taken",
        "divergence topic heartbeats", "notice setting large",
    }  # fmt: skip
    assert "topics = fine, keyless, large, taken" in (await compare("--print", "mirror-maker"))[1]["lines"]
    assert survey.PARTITIONS_MAX == PARTITIONS_MAX


async def test_a_partition_that_cannot_be_read_does_not_count_as_equal(old, new, compare, monkeypatch):
    for side in (old, new):
        await asyncio.to_thread(side.create, "orders")
        await asyncio.to_thread(side.send, "orders", MESSAGES, timestamp=1)
    read = kafka_cluster.KafkaCluster.read
    monkeypatch.setattr(
        kafka_cluster.KafkaCluster, "read", lambda *given: old.delete_records("orders", 3) or read(*given)
    )
    exit_code, found = await compare()
    assert (exit_code, found["result"]) == (1, "unknown")


async def test_reading_a_native_topic_does_not_give_it_partitions(broker, compare):
    async with connect(f"127.0.0.1:{broker.port}") as client, client.producer("orders") as producer:
        await producer.send(b"1")
    assert (await compare("--before"))[1]["compared"]["messages"] == 1
    assert not (await broker.topics.read("public/default/orders")).record.partitions


async def test_wrong_arguments_are_explained(compare, bootstrap):
    for options, words in {
        ("--new-servers", bootstrap): "both addresses belong to one cluster",
        ("--new-servers", f"127.0.0.1:{free_port()}"): "cannot connect to the new cluster",
        ("--new-servers", "nowhere"): "must be host:port",
        ("--topics", "*"): "must be a regular expression",
        ("--old-config", "/no/such"): "no such file",
    }.items():
        exit_code, error = await compare(*options)
        assert exit_code
        assert words in error


async def test_a_properties_file_for_java_logs_in_and_its_secrets_are_not_printed(broker, compare, ca, token, tmp_path):
    await broker.topics.create("public/default/app-1", 1)
    der, file = ssl.PEM_cert_to_DER_cert(ca.read_text()), tmp_path / "client.properties"
    head = bytes.fromhex("feedfeed 00000002 00000001 00000002 0002 6361 0000000000000000 0005") + b"X.509"
    (tmp_path / "jks").write_bytes(head + len(der).to_bytes(4) + der + bytes(20))
    trusted, encryption = [x509.load_der_x509_certificate(der)], BestAvailableEncryption(b"a=b")
    (tmp_path / "p12").write_bytes(pkcs12.serialize_key_and_certificates(None, None, None, trusted, encryption))
    login = (
        "# For Kafka's tools\r\nsecurity.protocol : SASL_SSL\r\nsasl.mechanism=SCRAM-SHA-256\nacks=all\n"
        f"sasl.jaas.config=ScramLoginModule required \\\n  username='{user(token)}' \\\n  password=\"{token}\";\n"
        "ssl.truststore.password=a\\=b\nssl.truststore."
    )
    inline = "certificates=" + ca.read_text().replace("\n", " \\\n")
    for store in (inline, *(f"location={tmp_path / name}" for name in ("jks", "p12", "ca.crt"))):
        file.write_text(login + store)
        exit_code, found = await compare("--old-config", file, "--print", "mirror-maker")
        assert exit_code == 0, found
        assert f"old.sasl.jaas.config = ${{file:{file}:sasl.jaas.config}}" in found["lines"]
        assert token not in str(found)
    for wrong in (
        file.read_text().replace(token, token + "x"),
        f"security.protocol=SASL_SSL \\\nsasl.password={token}",
        f"security.protocol=SASL_SSL\nsasl.mechanism=PLAIN \\\nsasl.password={token}",
    ):
        file.write_text(wrong)
        exit_code, error = await compare("--old-config", file)
        assert exit_code in (1, 2)
        assert token not in error
