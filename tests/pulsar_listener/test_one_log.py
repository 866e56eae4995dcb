"""What a native, a Kafka or a Pulsar client publishes, all three read."""

import asyncio
import random
from datetime import UTC, datetime

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from magnetar.client import LATEST
from magnetar.pulsar.translation.inward import PLAIN_BYTES_MAX

TOPIC = "orders"
TIME_MS = 1_700_000_000_000
MESSAGES = [(b"\0\xff" * 100, "clé", {"a": "é", "b": ""}), (b"plain", None, {}), (b"", "empty", {})]


@pytest.fixture
async def broker(cluster):
    return await cluster.start_broker(kafka_listen="127.0.0.1:0", pulsar_listen="127.0.0.1:0")


@pytest.fixture
def pulsar(pulsar_client):
    import pulsar

    return pulsar


@pytest.fixture
def publish(pulsar_client):
    def run(messages, **options):
        producer = pulsar_client.create_producer(TOPIC, batching_max_publish_delay_ms=60_000, **options)
        for value, key, properties in messages:
            producer.send_async(value, None, properties=properties, partition_key=key, event_timestamp=TIME_MS)
        producer.flush()
        producer.close()

    return lambda *arguments, **options: asyncio.to_thread(run, *arguments, **options)


@pytest.fixture
def read(pulsar, pulsar_client):
    def run(count, **options):
        reader = pulsar_client.create_reader(TOPIC, pulsar.MessageId.earliest, **options)
        found = [reader.read_next(20_000) for _ in range(count)]
        assert not reader.has_message_available()
        reader.close()
        assert {one.event_timestamp() for one in found} == {TIME_MS}
        return [(one.data(), one.partition_key() or None, one.properties()) for one in found]

    return lambda *arguments, **options: asyncio.to_thread(run, *arguments, **options)


async def read_natively(native):
    async with native.reader(TOPIC, stop=LATEST) as reader:
        return [(one.payload, one.key, dict(one.properties)) async for one in reader]


async def test_three_protocols_see_the_same_values_keys_and_properties(broker, native, pulsar, publish, read):
    bootstrap, codecs = broker.protocols[0].address, pulsar.CompressionType.__members__.values()
    for codec in codecs:
        for batches in False, True:
            await publish(MESSAGES, compression_type=codec, batching_enabled=batches)
    async with native.producer(TOPIC) as producer:
        for value, key, pairs in MESSAGES:
            await producer.send(
                value, key=key, properties=pairs, event_time=datetime.fromtimestamp(TIME_MS / 1000, UTC)
            )
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, compression_type="gzip") as producer:
        for value, key, pairs in MESSAGES:
            headers = [(name, text.encode()) for name, text in pairs.items()]
            await producer.send(TOPIC, value, key and key.encode(), headers=headers, timestamp_ms=TIME_MS)
    expected = MESSAGES * 12
    assert await read_natively(native) == expected
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition(TOPIC, 0)])
        records = [await consumer.getone() for _ in expected]
    assert {one.timestamp for one in records} == {TIME_MS}
    assert [
        (one.value, one.key and one.key.decode(), {n: v.decode() for n, v in one.headers}) for one in records
    ] == expected
    assert await read(len(expected)) == expected


async def test_a_compacted_batch_shows_no_placeholders(native, publish, read):
    await native.admin.topics.create(TOPIC)
    await native.admin.topics.policy(TOPIC, cleanup="compact")
    messages = [(b"1", "a", {}), (b"2", "b", {}), (b"3", "c", {}), (b"", "c", {}), (b"4", "b", {"n": "4"})]
    await publish(messages, batching_enabled=True)
    await native.admin.topics.compact(TOPIC, wait=True)
    async with native.table(TOPIC) as table:
        assert sorted(table.values()) == [b"1", b"4"]
    assert await read(3) == await read_natively(native) == [messages[0], *messages[3:]]


async def test_an_encrypted_batch_is_one_marked_message_for_other_protocols(native, pulsar, publish, read, tmp_path):
    key, public, private = rsa.generate_private_key(65537, 2048), tmp_path / "public.pem", tmp_path / "private.pem"
    public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    keys = {"crypto_key_reader": pulsar.CryptoKeyReader(str(public), str(private))}
    await publish(
        MESSAGES, batching_enabled=True, compression_type=pulsar.CompressionType.LZ4, encryption_key="k", **keys
    )
    [(_, _, properties)] = await read_natively(native)
    assert properties["magnetar.pulsar.encrypted"] == "true"
    assert await read(3, **keys) == MESSAGES


async def test_the_largest_message_of_either_protocol_reaches_the_other(native, publish, read):
    value = random.Random(1).randbytes((5 << 20) - 100)
    await publish([(value, None, {})])
    async with native.producer(TOPIC) as producer:
        await producer.send(value + bytes(100), event_time=datetime.fromtimestamp(TIME_MS / 1000, UTC))
    assert await read(2) == await read_natively(native) == [(value, None, {}), (value + bytes(100), None, {})]


async def test_a_compressed_message_may_exceed_the_size_limit_before_compression(native, pulsar, pulsar_client, read):
    value = b"0123456789" * 700_000
    producer = await asyncio.to_thread(
        pulsar_client.create_producer, TOPIC, compression_type=pulsar.CompressionType.LZ4
    )
    await asyncio.to_thread(producer.send, value, event_timestamp=TIME_MS)
    assert await read_natively(native) == [(value, None, {})]
    assert [one[0] for one in await read(1)] == [value]


async def test_a_refused_send_fails_at_once_and_leaves_nothing_behind(native, pulsar, pulsar_client):
    def run():
        producer = pulsar_client.create_producer(TOPIC, compression_type=pulsar.CompressionType.ZSTD)
        with pytest.raises(pulsar.ChecksumError):
            producer.send(bytes(PLAIN_BYTES_MAX + 1))
        producer.send(b"next")
        producer.close()

    await asyncio.to_thread(run)
    assert await read_natively(native) == [(b"next", None, {})]
