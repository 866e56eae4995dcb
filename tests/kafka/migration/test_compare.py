"""`magnetar kafka compare` between two brokers. `clients/test_mirror_maker.py` runs it against Apache Kafka."""

import asyncio
import json
import ssl
import subprocess

import pytest
from confluent_kafka import Producer
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from magnetar.catalog.partitions import PARTITIONS_MAX
from magnetar.cli.kafka import cluster as kafka_cluster
from magnetar.cli.kafka import survey
from magnetar.cli.kafka.properties import read_endpoint
from magnetar.cli.verbs import run_command_line
from magnetar.client import connect
from magnetar.kafka.protocol.apis import ApiKey
from testing.broker_world import Cluster, eventually
from testing.kafka_client import GROUP, RawKafkaClient
from testing.kafka_user import KafkaUser
from testing.ports import free_port
from testing.record_batches import KafkaRecord, altered, record_batch
from testing.secured_kafka import broker, ca, token, user

__all__ = ["broker", "ca", "token"]

MESSAGES = [("k", str(number)) for number in range(6)]


@pytest.fixture
def old(bootstrap) -> KafkaUser:
    return KafkaUser(bootstrap)


@pytest.fixture
async def new_broker(tmp_path):
    (tmp_path / "new").mkdir()
    async with Cluster(tmp_path / "new") as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        yield await cluster.start_broker(kafka_listen="127.0.0.1:0", max_message_bytes=1 << 20)


@pytest.fixture
def new(new_broker) -> KafkaUser:
    return KafkaUser(f"127.0.0.1:{new_broker.protocols[0].port}")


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
    differing = "key|null|header|time|other"
    assert [(await compare("--exclude-topics", differing + more))[0] for more in ("", "|abs", "|abs.*")] == [3, 3, 0]
    lines = (await compare("--print", "mirror-maker", "--exclude-topics", differing))[1]["lines"]
    assert {"topics = absent, same", "new.producer.compression.type = zstd"} <= set(lines)
    assert (await compare("--print", "switch", "--topics", "key"))[0] == 10
    _, created, changed = (await compare("--print", "topics"))[1]["lines"]
    assert "--create --topic absent --partitions 1 --config cleanup.policy=delete" in created
    assert changed.endswith("--topic other --add-config 'retention.ms=[-1]'")


async def test_groups_are_compared_by_their_next_message(broker, old, new, compare):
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
    [shard] = broker.served.of_topic("public/default/orders")
    await eventually(lambda: shard.log.stable_offset == shard.log.end_offset)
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


async def test_large_messages_are_carried_over_once_a_policy_allows_them(old, new, new_broker, compare):
    await asyncio.to_thread(old.create, "large", {"max.message.bytes": 40 << 20})
    await asyncio.to_thread(old.send, "large", messages := [("k", bytes(6 << 20))], timestamp=1)
    assert str((await compare("--before"))[1]).count("--max-message-bytes") == 2
    async with connect(new_broker.address) as client:
        await client.admin.namespaces.policy("public/default", max_message_bytes="64MiB")
    await eventually(lambda: new_broker.topics.policies.known)
    assert not listed((await compare("--before"))[1])
    assert f"new.producer.buffer.memory = {128 << 20}" in (await compare("--print", "mirror-maker"))[1]["lines"]
    await asyncio.to_thread(new.create, "large")
    await asyncio.to_thread(new.send, "large", messages, timestamp=1)
    assert f"max.message.bytes=[{40 << 20}]" in str((await compare("--print", "switch"))[1]["lines"])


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


async def publish(side: KafkaUser, topic: str, batch: bytes) -> None:
    await asyncio.to_thread(side.create, topic)
    async with RawKafkaClient(side.address) as client:
        data = [{"name": topic, "partition_data": [{"index": 0, "records": [batch]}]}]
        response = await client.ask(ApiKey.PRODUCE, version=9, acks=-1, timeout_ms=60_000, topic_data=data)
    assert not response["responses"][0]["partition_responses"][0]["error_code"]


async def test_no_group_is_passed_over(old, new, client, compare):
    await client.join(protocol_type="custom", session_timeout_ms=300_000, rebalance_timeout_ms=300_000)
    await client.sync(**{client.member_id: b"all"})
    assert not await client.commit(0)
    await asyncio.to_thread(new.create, "orders")
    for side, offset in ((old, 9), (new, 0)):
        await asyncio.to_thread(side.commit, "beyond", {("orders", 0): offset})
    assert listed((await compare())[1]) >= {f"divergence group {name} on orders:0" for name in (GROUP, "beyond")}
    assert "no matching group" in (await compare("--groups", "mistyped"))[1]
    assert "groups" not in (await compare("--groups", ""))[1]["compared"]


async def test_an_aborted_message_is_not_mistaken_for_a_deleted_one(old, new, compare):
    def fill() -> None:
        for side in (old, new):
            side.create("orders")
        old.send("orders", MESSAGES)
        old.delete_records("orders", 6)
        producer = Producer(old.settings | {"transactional.id": "aborts"})
        producer.init_transactions(60)
        producer.begin_transaction()
        producer.produce("orders", "aborted", timestamp=1)
        producer.flush(60)
        producer.abort_transaction(60)
        old.send("orders", MESSAGES, timestamp=2)
        new.send("orders", [(None, "aborted")], timestamp=1)
        new.send("orders", MESSAGES, timestamp=2)
        assert any(old.read("orders") for _ in range(100))

    await asyncio.to_thread(fill)
    assert "divergence extra-messages orders:0" in listed((await compare())[1])


async def test_a_quix_streams_job_cannot_switch_if_the_offsets_of_its_input_change(old, new, compare):
    def fill(side: KafkaUser, deleted: int) -> None:
        for job, messages in (("kept", MESSAGES), ("moved", MESSAGES[deleted:])):
            side.create(job)
            side.create(f"changelog__{job}--{job}--default")
            side.send(job, messages, timestamp=1)
            side.commit(job, {(job, 0): len(messages)})

    await asyncio.to_thread(fill, old, 0)
    await asyncio.to_thread(old.delete_records, "moved", 2)
    before = await compare("--before")
    await asyncio.to_thread(fill, new, 2)
    for _, found in (before, await compare()):
        assert [one for one in listed(found) if "notice" not in one] == ["divergence offsets moved on moved:0"]
    assert (await compare("--topics", "moved"))[0] == 0


async def test_messages_that_mirror_maker_changes_or_cannot_keep_are_explained(old, new, compare):
    for topic, timestamp in {"untimed": -1, "changed": -1, "negative": -5}.items():
        await publish(old, topic, record_batch([KafkaRecord(b"1", timestamp=timestamp)]))
    await publish(
        old, "header", altered(record_batch([KafkaRecord(b"", headers=(("name", b""),))]).replace(b"name", b"n\xe4me"))
    )
    await publish(old, "dense", record_batch([bytes(1_000)] * 300, codec=1))
    await asyncio.to_thread(old.alter, "dense", "retention.bytes", "200000")
    assert {one for one in listed((await compare("--before"))[1]) if one.endswith(":0")} == {
        "notice messages untimed:0", "notice messages changed:0", "divergence messages negative:0",
        "unknown messages header:0", "divergence setting dense:0",
    }  # fmt: skip
    await publish(new, "dense", record_batch([bytes(1_000)] * 300))
    assert "divergence setting dense:0" in listed((await compare("--topics", "dense"))[1])
    for topic, value, exit_code in (("untimed", b"1", 0), ("changed", b"2", 10)):
        await publish(new, topic, record_batch([value]))
        assert (await compare("--topics", topic))[0] == exit_code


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
        f"security.protocol=SASL_SSL\\\nsasl.password {token}",
        f"ssl.truststore.location=C:\\\nssl.key.pem={token}",
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\nenable.sasl.oauthbearer.unsecure.jwt=true\n"
        f"sasl.oauthbearer.config=principal=ann token={token}",
    ):
        file.write_text(wrong)
        exit_code, error = await compare("--old-config", file)
        assert exit_code in (1, 2)
        assert token not in error


@pytest.mark.process
@pytest.mark.parametrize("store", ["both.pem", "new.p12", "legacy.p12"])
async def test_the_certificate_in_a_key_store_is_presented(tmp_path, store):
    for command in (
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ann -keyout key -out crt",
        "pkcs12 -export -inkey key -in crt -passout pass:made-up -out new.p12",
        "pkcs12 -export -inkey key -in crt -passout pass:made-up -out legacy.p12 -legacy",
    ):
        await asyncio.to_thread(subprocess.run, ["openssl", *command.split()], cwd=tmp_path, check=True)
    (tmp_path / "both.pem").write_text((tmp_path / "key").read_text() + (tmp_path / "crt").read_text())
    (file := tmp_path / "client.properties").write_text(
        f"security.protocol=SSL\nssl.truststore.location={tmp_path}/crt\nssl.endpoint.identification.algorithm=\n"
        f"ssl.keystore.location={tmp_path / store}\nssl.keystore.password=made-up\nssl.key.password=made-up\n"
    )
    context, subjects = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "crt"), []
    context.load_cert_chain(tmp_path / "both.pem")
    context.verify_mode = ssl.CERT_REQUIRED

    def accept(_, writer: asyncio.StreamWriter) -> None:
        subjects.append(writer.get_extra_info("peercert")["subject"])
        writer.transport.abort()

    async with await asyncio.start_server(accept, "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = Producer(
            {"bootstrap.servers": address, "log_level": 0, **read_endpoint("old", address, file).settings}
        )
        await eventually(lambda: subjects)
        await asyncio.to_thread(client.close)
    assert subjects[0] == ((("commonName", "ann"),),)


def test_a_file_for_java_may_have_surrogate_pairs_and_settings_for_brokers(tmp_path):
    (file := tmp_path / "client.properties").write_text("ssl.client.auth=required\nssl.key.password=\\ud83d\\ude00")
    assert read_endpoint("old", "", file).settings == {"ssl.key.password": "\U0001f600"}


async def test_a_native_topic_with_a_retention_of_0_does_not_pass_for_one_with_seven_days(
    old, new, new_broker, compare
):
    await asyncio.to_thread(old.create, "orders")
    await new_broker.topics.create("public/default/orders", 1)
    assert (await compare())[0] == 0
    async with connect(new_broker.address) as client:
        await client.admin.topics.policy("orders", retention=0)
    assert (await compare())[0] == 10
    assert (await compare("--print", "topics"))[1]["lines"][-1].endswith("'retention.ms=[604800000]'")
    await asyncio.to_thread(new.alter, "orders", "retention.ms", "604800000")
    assert (await compare())[0] == 0
