"""A consumer gets only its own messages of a batch, and they are the same as if it had got the whole batch."""

import asyncio
import pickle
from array import array
from collections import Counter
from contextlib import AsyncExitStack
from random import Random

import pytest

from magnetar.client import EARLIEST, connect
from magnetar.client._fetcher.shard_fetcher import _sent_part
from magnetar.client._transport.rpc import GrpcStream
from magnetar.client.message import unpickled
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.native.parts import BatchSlicer, Part
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.wire import replicated, selection
from magnetar.wire.batch import TOMBSTONES, BatchBody, Codec, Columns, MalformedBatch, encode_batch, wrap_kafka_records
from testing.broker_world import KEYSPACE, PATIENCE_S
from testing.gateway_world import gateway_for
from testing.record_batches import KafkaRecord, altered, record_batch

PRODUCER = {"producer_id": bytes(16), "epoch": 0, "previous": -1, "last": 999}
QUEUE = {"subscription": "work", "start": EARLIEST}
JOB_BYTES = 280


def generated_batch(rng, count):
    def column(value):
        share = rng.choice((0, 0.5, 1))
        return [value() if rng.random() < share else None for _ in range(count)]

    values = [rng.choice((None, b"", rng.randbytes(200), rng.randbytes(300))) for _ in range(count)]
    keys = column(lambda: rng.randbytes(rng.randrange(4)))
    properties, times = column(lambda: {"é": str(rng.random())}), column(lambda: rng.randrange(1 << 40))
    source = replicated.Source(bytes(12), 0, 0xFFFF, 5000, 6000, 77, shard_id=9) if rng.random() < 0.5 else None
    if rng.random() < 0.4:
        headers = [tuple((name, value.encode()) for name, value in (one or {}).items()) for one in properties]
        records = list(map(KafkaRecord, values, keys, headers, [time or 0 for time in times]))
        data = wrap_kafka_records(record_batch(records, codec=rng.randrange(2)), count=count, slot=3, **PRODUCER)
    else:
        extensions = [(TOMBSTONES, selection.pack(bytes(value is None for value in values)))]
        if source and rng.random() < 0.5:
            extensions.insert(0, replicated.origin_extension(source, sorted(rng.sample(range(5000, 6000), count))))
        slots = array("H", rng.randbytes(2 * count)) if any(keys) else None
        columns = Columns([value or b"" for value in values], keys, properties, times)
        data = encode_batch(columns, slots=slots, codec=rng.choice(list(Codec)), extensions=extensions, **PRODUCER)
    return replicated.with_source(data, source) if source else data


def narrowed(data, count, indices, slicer=None):
    whole = Deliver(
        1, 1, LoadedBatch(100, count, memoryview(data)), selection.from_indices(count, indices), len(indices)
    )
    return (slicer or BatchSlicer()).narrow(1, whole).batch


def contents(batch):
    names = "id", "original_id", "payload", "key", "properties", "event_time", "deleted", "redelivery_count"
    messages = [[getattr(one, name) for name in names] for message in batch for one in (message, message.copy())]
    return messages, list(batch.slots), batch._first_published_us


def test_a_part_has_the_same_messages_as_the_whole_batch_with_a_selection():
    rng, slicer = Random(1), BatchSlicer()  # All batches have the same offset, as if compaction had replaced them.
    for _ in range(60):
        data = generated_batch(rng, count := rng.randrange(30, 70))
        for size in (1, 10):
            indices = sorted(rng.sample(range(count), size))
            cut = narrowed(data, count, indices, slicer)
            rest = 100, 5, selection.from_indices(count, indices), {indices[-1]: 2}
            whole, part = unpickled("t", 1, data, *rest), unpickled("t", 1, cut.data, *rest, _sent_part(cut.runs, size))
            assert contents(part) == contents(whole)
            assert contents(pickle.loads(pickle.dumps(part.part(size // 2)))) == contents(whole.part(size // 2))


@pytest.mark.parametrize("longest", [200, 300, 70_000])
def test_short_values_are_sliced_from_columns_of_each_width(longest):
    values = [b"a", bytes(longest), b"", b"bc", b"def"]
    data = encode_batch(Columns(values, values), **PRODUCER)
    body = BatchBody(narrowed(data, 5, [0, 2, 3]).data)
    assert body.payloads == body.keys == [b"a", b"", b"bc"]


def test_the_numbers_of_a_part_alternate_between_absent_and_present_messages():
    data = encode_batch(Columns([bytes(100)] * 20), **PRODUCER)
    assert narrowed(data, 20, [0, 1, 17]).runs == [0, 2, 15, 1, 2]
    for wrong in ([0, 2, 18], [1 << 31, 3, 0]):
        with pytest.raises(MalformedBatch):
            _sent_part(wrong, 3)


def test_a_damaged_batch_does_not_get_a_new_checksum():
    data = encode_batch(Columns([bytes(100)] * 20), **PRODUCER)
    assert not isinstance(narrowed(data[:-1] + b"!", 20, [19]), Part)


def test_a_batch_stays_whole_if_cutting_it_is_useless_costly_or_impossible():
    records = record_batch([bytes(100)] * 20)
    for data in (
        encode_batch(Columns([bytes(1000)] * 20), codec=Codec.LZ4, **PRODUCER),
        encode_batch(Columns([b"", Random(1).randbytes(999), *[bytes(100_000)] * 18]), codec=Codec.ZSTD, **PRODUCER),
        wrap_kafka_records(altered(records, records=records[61:-200]), count=20, slot=0, **PRODUCER),
    ):
        assert not isinstance(narrowed(data, 20, [0]), Part)


@pytest.fixture
async def client(cluster):
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    broker = await cluster.start_broker()
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        yield client, broker.address


@pytest.fixture
def received(monkeypatch):
    """The bytes of all frames that clients in this process read, including responses and notices."""
    counts, read = Counter(), GrpcStream.read

    async def counted(stream):
        frame = await read(stream)
        counts["bytes"] += len(frame or b"")
        return frame

    monkeypatch.setattr(GrpcStream, "read", counted)
    return counts


async def publish(client, count, **options):
    """Publishes one batch, and returns its payloads."""
    rng = Random(1)
    payloads = [rng.randbytes(JOB_BYTES // 2).hex().encode() for _ in range(count)]
    async with client.producer("jobs", **options) as producer:
        await producer.send_many(payloads, keys=range(count), properties=[{"n": str(n % 10)} for n in range(count)])
    return payloads


@pytest.mark.parametrize(
    ("workers", "jobs", "compression", "options"),
    [
        (1, 3000, "none", {}),
        (1, 150, "none", {"prefetch": 1}),  # Slow jobs arrive one by one, and their credit must not run out.
        (20, 3000, "none", {}),
        (20, 1000, "zstd", {}),
        (20, 1000, "none", {"key_ordered": True}),
        (1, 300, "lz4", {"where": {"n": ["3"]}}),
    ],
)
async def test_workers_receive_at_most_twice_the_bytes_of_their_jobs(
    client, received, workers, jobs, compression, options
):
    client, _ = client
    done, finished = {}, asyncio.Event()

    async def work(queue):
        async for message in queue:
            done[message.id.offset] = message.payload
            queue.ack(message)
            if len(done) == jobs:
                finished.set()

    async with AsyncExitStack() as stack:
        for _ in range(workers):
            queue = await stack.enter_async_context(client.queue_consumer("jobs", **QUEUE, **options))
            stack.callback(asyncio.create_task(work(queue)).cancel)
        payloads = await publish(client, 3000 if workers == 1 else jobs, compression=compression)
        await finished.wait()
        assert JOB_BYTES / 2 < received["bytes"] / len(done) <= 2 * JOB_BYTES
    assert done == {offset: payloads[offset] for offset in done}


async def test_a_nacked_message_returns_without_its_batch(client, received):
    client, _ = client
    payloads = await publish(client, 1000)
    async with client.queue_consumer("jobs", **QUEUE, prefetch=1000) as queue:
        messages = [await queue.receive() for _ in payloads]
        received.clear()
        queue.nack(messages[700], delay=0)
        again = await queue.receive()
        assert (again.id, again.payload, again.redelivery_count) == (messages[700].id, payloads[700], 1)
        assert received["bytes"] <= 2 * JOB_BYTES
        assert again.batch.to_arrow().select(["offset", "key"]).to_pylist() == [{"offset": 700, "key": b"700"}]


async def test_the_gateway_receives_at_most_twice_the_bytes_of_its_jobs(client, received):
    client, address = client
    async with client.queue_consumer("jobs", **QUEUE):
        pass
    payloads, pulled = await publish(client, 400), []
    async with gateway_for(address, "jobs") as caller:
        while len(pulled) < len(payloads):
            pulled += [one["payload"].encode() for one in await caller.pull(max_messages=20)]
    assert sorted(pulled) == sorted(payloads)
    assert JOB_BYTES < received["bytes"] / len(pulled) <= 2 * JOB_BYTES
