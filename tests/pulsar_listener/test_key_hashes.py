"""A native producer can choose partitions as Pulsar's clients do."""

import asyncio
from collections import defaultdict

import pytest

from magnetar.broker.compaction import partitioners
from magnetar.client import EARLIEST, ClientClosed, InvalidArgument
from magnetar.client._producer.pulsar_keys import HASHES
from testing.broker_world import eventually
from testing.pulsar_consumers import TOPIC

KEYS = ["0123456789abcdefghij"[:length] for length in range(1, 21)] + ["clé", "日本語のキー", "😀"]


def test_the_hashes_have_their_published_values():
    java, murmur3 = HASHES["pulsar-java"], HASHES["pulsar-murmur3"]
    assert [java(text) for text in ("", "hello", "polygenelubricants", "😀")] == [0, 99162322, 1 << 31, 1772899]
    texts = "", "test", "Hello, world!", "The quick brown fox jumps over the lazy dog"
    assert [murmur3(text) for text in texts] == [0, 0xBA6BD213, 0xC0363E43, 0x2E4FF723]


@pytest.mark.parametrize("partitions", [3, 4])
async def test_a_key_gets_the_same_partition_and_slot_as_from_the_python_client(
    native, pulsar_client, broker, caplog, partitions
):
    def publish():
        producer = pulsar_client.create_producer("t")
        for key in KEYS:
            producer.send(b"", partition_key=key)

    await native.admin.topics.create("t", partitions=partitions)
    await asyncio.to_thread(publish)
    async with native.producer("t", key_hash="pulsar-boost") as producer:
        await asyncio.gather(*(producer.send_nowait(b"", key=key) for key in KEYS))
        await producer.send_many([b""] * len(KEYS), keys=KEYS)
        await producer.send_many([b""] * len(KEYS), keys=KEYS, properties=[{"a": "b"}] * len(KEYS))
        async with native.transaction() as transaction:
            for key in KEYS:
                transaction.send(producer, b"", key=key)
    places = defaultdict(set)
    async with native.reader("t", start=EARLIEST) as reader:
        for _ in range(5 * len(KEYS)):
            message = await reader.receive()
            places[message.key].add((message.id.shard, *message.batch.slots[message.index : message.index + 1]))
    assert [len(places[key]) for key in KEYS] == [1] * len(KEYS)
    assert "loses its order" not in caplog.text + str(broker.protocols[-1].notices())


async def test_compaction_does_not_take_such_keys_for_native_ones(native, broker):
    await native.admin.topics.create("t", partitions=2)
    async with native.producer("t", key_hash="pulsar-java") as producer:
        ids = await producer.send_many([b""] * len(KEYS), keys=KEYS)
    place = partitioners.places_of(await broker.topics.get(TOPIC))[ids[0].shard]
    [batch] = (await broker.api.lookup.served(ids[0].shard).log.read_entry(0)).batches
    assert partitioners.followed_by_batch(batch.batch, place, partitioners.NATIVE) == 0


async def test_no_key_is_sent_to_another_partition(native):
    async def refused(topic, **options):
        with pytest.raises(InvalidArgument, match="key_hash"):
            async with native.producer(topic, **options):
                pass

    await native.admin.topics.create("elastic", shards=2)
    await refused("elastic", key_hash="pulsar-java")
    await refused("t", key_hash="java")
    await native.admin.topics.create("t", partitions=2)
    async with native.producer("t", key_hash="pulsar-java") as producer:
        with pytest.raises(InvalidArgument, match="cannot schedule"):
            await producer.send(b"", key="k", deliver_after=60)
        await native.admin.topics.add_partitions("t", total=3)
        await eventually(lambda: producer._lifetime.over is not None)
        with pytest.raises(ClientClosed, match="partitions have changed"):
            await producer.send(b"", key="k")
    await refused("t", key_hash="pulsar-java")
