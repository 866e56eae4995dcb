"""What Kafka clients read, published by them or by others."""

import asyncio
import random
import time

import pytest

from magnetar.catalog.errors import not_owner
from magnetar.catalog.partitions import Partitions
from magnetar.kafka.handlers import fetch, list_offsets
from magnetar.kafka.network.response_memory import RESPONSE_BYTES_LEAST, UNREAD_BYTES_MAX
from magnetar.kafka.partitions import filling, lookup, time_index, time_search
from magnetar.kafka.partitions import reader as partition_read
from magnetar.kafka.partitions.conversion import BATCH_BYTES
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.timestamps import TimestampTracker
from magnetar.metadata.model.records import AutoScaling, Policy, ScalingPolicy
from magnetar.node.rpc import unavailable
from magnetar.wire.kafka_encoding import SLICE
from testing.broker_world import PATIENCE_S, TOPIC, batch, eventually
from testing.kafka_log import lose_entries, partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, altered, record_batch

LONG_MS = 20_000


@pytest.fixture
async def shard(broker):
    """Of the first of two partitions."""
    await broker.topics.create(TOPIC, 2, Partitions())
    return await partition_at(broker)


@pytest.fixture
def reader(broker, shard):
    return KafkaReader(broker)


async def test_messages_of_both_doors_are_in_one_order(reader, produce, shard):
    async with produce() as native:
        await native.open(shard.shard_id)
        await native.publish(batch(1, count=2, keys=[b"k", b"k"]))
        await native.responses(1)
        assert await reader.publish(record_batch([b"kafka", KafkaRecord(None, b"k")], codec=1)) == 2
        await native.publish(batch(2, 1, size=3))
        await native.responses(1)
    found = await reader.read(partition_bytes=1 << 20)
    assert [offset for offset, _ in found] == [0, 1, 2, 3, 4]
    assert [(record.value, record.key) for _, record in found] == [
        (b"0.........", b"k"),
        (b"1.........", b"k"),
        (b"kafka", None),
        (None, b"k"),
        (b"2..", None),
    ]
    assert [offset for offset, _ in await reader.read(4)] == [4]


async def test_at_the_end_it_waits_for_the_next_message_of_any_partition(reader, shard):
    await reader.publish(record_batch([b"a"]))
    reading = asyncio.create_task(reader.fetch(1, 0, max_wait_ms=LONG_MS))
    await eventually(lambda: shard.readers == 1)
    assert shard.in_use
    await reader.publish(record_batch([b"b"]), partition=1)
    first, second = await reading
    assert (first["high_watermark"], first["records"]) == (1, [])
    assert (second["high_watermark"], second["last_stable_offset"], bool(second["records"])) == (1, 1, True)
    assert shard.readers == 0
    assert await reader.read(1, max_wait_ms=10) == []


async def test_it_waits_until_the_answer_is_as_large_as_the_client_wants(reader, shard):
    reading = asyncio.create_task(reader.read(0, min_bytes=150, max_wait_ms=LONG_MS))
    for number in range(3):
        await eventually(lambda: shard.readers == 1)
        await reader.publish(record_batch([b"%d" % number]))
    assert [record.value for _, record in await reading] == [b"0", b"1", b"2"]


async def test_a_client_that_waits_for_many_messages_is_no_work_at_each(reader, shard, monkeypatch):
    monkeypatch.setattr(fetch, "GATHER_S", 0.05)
    reads, read = 0, shard.log.read

    async def counted(*arguments, **options):
        nonlocal reads
        reads += 1
        return await read(*arguments, **options)

    monkeypatch.setattr(shard.log, "read", counted)
    reading = asyncio.create_task(reader.read(0, min_bytes=1 << 20, max_wait_ms=100))
    for number in range(20):
        await reader.publish(record_batch([b"%d" % number]))
    await reading
    assert reads <= 4


async def test_a_shard_that_moves_away_ends_the_wait(reader, shard):
    reading = asyncio.create_task(reader.fetch(0, 0, max_wait_ms=LONG_MS))
    await eventually(lambda: shard.readers == 1)
    shard.release("another broker serves the shard")
    moved, other = await reading
    assert moved["error_code"] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert other["high_watermark"] == 0


async def test_an_offset_beyond_the_end_is_out_of_range_only_at_the_owner(reader, shard, monkeypatch):
    (response,) = await reader.fetch(7, max_wait_ms=LONG_MS)
    assert (response["error_code"], response["high_watermark"]) == (ErrorCode.OFFSET_OUT_OF_RANGE, -1)

    async def replaced():
        raise not_owner(shard.shard_id)

    monkeypatch.setattr(shard, "check_owned", replaced)
    (response,) = await reader.fetch(7, max_wait_ms=LONG_MS)
    assert response["error_code"] == ErrorCode.NOT_LEADER_OR_FOLLOWER


async def test_a_partition_with_an_error_has_empty_records(reader, shard):
    """Where they are missing, librdkafka cannot read the whole answer, and reads nothing from other partitions."""
    (response,) = await reader.fetch(7, max_wait_ms=LONG_MS)
    assert (response["error_code"], response["records"]) == (ErrorCode.OFFSET_OUT_OF_RANGE, ())


async def test_an_answer_has_whole_batches_and_at_least_one(reader, shard):
    for number in range(4):
        await reader.publish(record_batch([b"%d" % number * 1000]))
    size = len(record_batch([b"0" * 1000]))
    for limits in ({"partition_bytes": 10}, {"max_bytes": 10}, {"partition_bytes": size * 2 - 1}):
        assert [offset for offset, _ in await reader.read(1, max_wait_ms=LONG_MS, **limits)] == [1]
    assert [offset for offset, _ in await reader.read(1, partition_bytes=size * 2)] == [1, 2]
    await reader.publish(record_batch([b"x" * 1000]), partition=1)
    first, second = await reader.fetch(0, 0, max_bytes=size + 10)
    assert [bool(first["records"]), bool(second["records"])].count(True) == 1


async def test_others_are_served_while_a_client_gets_very_many_batches(reader, shard, monkeypatch):
    monkeypatch.setattr(partition_read, "BATCHES_AT_ONCE", 1)
    monkeypatch.setattr("magnetar.managed_log.segments.span.SLICE_ROWS_MAX", 2)
    for number in range(18):
        await reader.publish(record_batch([b"%d" % number]))
    turns = 0

    async def others():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    running = asyncio.create_task(others())
    assert len(await reader.read()) == 18
    running.cancel()
    assert turns >= 9


async def test_answers_are_smaller_while_many_clients_do_not_read_theirs(reader, shard):
    """Each keeps its last one in the broker's memory."""
    for number in range(3):
        await reader.publish(record_batch([b"%d" % number * (RESPONSE_BYTES_LEAST // 2)]))
    assert [offset for offset, _ in await reader.read()] == [0, 1, 2]
    reader.unread.size_bytes = UNREAD_BYTES_MAX + 1
    assert [offset for offset, _ in await reader.read()] == [0]


async def test_a_large_native_batch_is_converted_once_for_all_groups(reader, produce, shard):
    async with produce() as native:
        await native.open(shard.shard_id)
        await native.publish(batch(2 * SLICE, count=2 * SLICE + 1))
        await native.responses(1)
    found = await asyncio.gather(*(reader.read() for _ in range(3)))
    assert [offset for offset, _ in found[0]] == list(range(2 * SLICE + 1))
    assert found[1] == found[2] == found[0]
    assert [offset for offset, _ in await reader.read(2 * SLICE)][-1] == 2 * SLICE
    (kept,) = reader.converted._kept.values()
    assert len(kept) + BATCH_BYTES == reader.converted.kept_bytes


async def test_lost_messages_are_passed(reader, shard):
    for number in range(3):
        await reader.publish(record_batch([b"%d" % number] * 3))
    lose_entries(shard, 0, 6)
    assert [offset for offset, _ in await reader.read(1)] == [3, 4, 5]
    (at_the_end,) = await reader.fetch(6, max_wait_ms=LONG_MS)
    assert at_the_end["records"]


async def test_what_cannot_be_read_has_an_error_of_its_own(reader, shard):
    await reader.publish(record_batch([b"a"]))
    responses = await reader.fetch(0, 0, 0, max_wait_ms=LONG_MS)
    assert [response.get("error_code", 0) for response in responses] == [0, 0, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]
    for topic in ("absent", "no such name"):
        (response,) = await reader.fetch(0, topic=topic)
        assert response["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    reader.connection.why_refused = lambda *_: "no right"
    (response,) = await reader.fetch(0)
    assert response["error_code"] == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert (await reader.offset_at(-1))[0] == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_a_client_that_asks_again_at_once_waits_for_messages_or_its_next_error(reader, shard, monkeypatch):
    """Else one consumer of a topic that it cannot read would keep the broker busy."""
    monkeypatch.setattr(fetch, "ERROR_PAUSE_S", LONG_MS)
    async with asyncio.timeout(PATIENCE_S):
        *_, absent = await reader.fetch(0, 0, 0, max_wait_ms=LONG_MS)
    assert absent["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    again = asyncio.create_task(reader.fetch(0, 0, 0, max_wait_ms=LONG_MS))
    await eventually(lambda: shard.readers == 1)
    await reader.publish(record_batch([b"a"]))
    first, _, absent = await again
    assert first["records"]
    assert absent["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_a_request_is_answered_in_time_although_many_partitions_cannot_be_read_now(reader, shard, monkeypatch):
    for partition in (0, 1):
        await reader.publish(record_batch([b"a"]), partition)
    monkeypatch.setattr(ManagedLog, "read", lambda *_, **__: asyncio.Event().wait())
    monkeypatch.setattr(filling, "READ_AT_ONCE", 1)
    monkeypatch.setattr(filling, "READ_S", 0.0)
    monkeypatch.setattr(filling, "READ_ALL_S", 0.0)
    responses = await reader.fetch(0, 0, max_wait_ms=LONG_MS)
    assert [response.get("error_code", 0) for response in responses] == [ErrorCode.NOT_LEADER_OR_FOLLOWER, 0]


@pytest.mark.parametrize(
    ("messages", "is_cached", "tasks"), [(1, True, 1), (1, False, 2), (partition_read.BATCHES_AT_ONCE, True, 2)]
)
async def test_partitions_are_read_concurrently_unless_all_are_at_the_cached_tail(
    reader, shard, monkeypatch, messages, is_cached, tasks
):
    for partition in (0, 1):
        await reader.publish(record_batch([b"a"] * messages), partition)
    if not is_cached:
        shard.log._cache.forget(shard.shard_id)
    readers, read = set(), partition_read.PartitionRead.read

    def noted(*arguments, **options):
        readers.add(asyncio.current_task())
        return read(*arguments, **options)

    monkeypatch.setattr(partition_read.PartitionRead, "read", noted)
    assert all(response["records"] for response in await reader.fetch(0, 0))
    assert len(readers) == tasks


async def test_shards_that_cannot_be_opened_now_hold_up_the_others_shortly(reader, broker, shard, monkeypatch):
    monkeypatch.setattr(broker.api.lookup, "shard", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(lookup, "OPEN_S", LONG_MS)
    monkeypatch.setattr(fetch, "OPEN_ALL_S", 0.0)
    async with asyncio.timeout(PATIENCE_S):
        served, closed = await reader.fetch(0, 0, max_wait_ms=LONG_MS)
    assert served["high_watermark"] == 0
    assert closed["error_code"] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    monkeypatch.setattr(list_offsets, "SEARCH_S", 0.0)
    async with asyncio.timeout(PATIENCE_S):
        assert (await reader.offset_at(-1, partition=1))[0] == ErrorCode.NOT_LEADER_OR_FOLLOWER


async def test_a_shard_that_is_not_opened_for_long_holds_up_one_request(reader, broker, shard, monkeypatch):
    """Not each one: the others have messages."""
    monkeypatch.setattr(broker.api.lookup, "shard", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(fetch, "OPEN_ALL_S", LONG_MS)
    for wait_s in (0.0, LONG_MS):
        monkeypatch.setattr(lookup, "OPEN_S", wait_s)
        async with asyncio.timeout(PATIENCE_S):
            _, closed = await reader.fetch(0, 0)
        assert closed["error_code"] == ErrorCode.NOT_LEADER_OR_FOLLOWER


async def test_shards_for_which_a_request_does_not_wait_are_opened_all_the_same(reader, broker, monkeypatch):
    """One topic after another, a consumer of many would get nothing for long."""
    names = [f"topic{number}" for number in range(3)]
    for name in names:
        await broker.topics.create(f"public/default/{name}", 1, Partitions())
        while broker.topics.known_layout(f"public/default/{name}") is None:
            await broker.topics.get(f"public/default/{name}")  # As for the client's Metadata.
    monkeypatch.setattr(fetch, "OPEN_ALL_S", 0.0)
    partitions = [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1}]
    asked = [{"topic": name, "partitions": partitions} for name in names]
    response = await reader.call(ApiKey.FETCH, topics=asked, min_bytes=1, max_wait_ms=0, max_bytes=1)
    errors = [partition["error_code"] for topic in response["responses"] for partition in topic["partitions"]]
    assert errors == [ErrorCode.NOT_LEADER_OR_FOLLOWER] * 3
    await eventually(lambda: {shard.topic for shard in broker.served} >= {f"public/default/{name}" for name in names})


async def test_a_request_that_names_very_many_unknown_topics_is_answered_in_time(reader, shard, monkeypatch):
    """Each is looked for in the metadata store. A client that waits in vain asks the same again."""
    monkeypatch.setattr(fetch, "OPEN_ALL_S", 0.0)
    (served,) = await reader.fetch(0)
    assert served["high_watermark"] == 0
    (absent,) = await reader.fetch(0, topic="absent")
    assert absent["error_code"] == ErrorCode.NOT_LEADER_OR_FOLLOWER


async def test_reading_gives_a_topic_its_partitions_and_looking_does_not(broker, reader):
    await broker.topics.create("public/default/native", 2)
    assert await reader.offset_at(-1, topic="native") == (0, 0, -1)
    assert (await broker.topics.get("public/default/native")).partitions == 0
    await reader.fetch(0, topic="native")
    assert (await broker.topics.get("public/default/native")).partitions == 2
    await broker.topics.create("public/default/elastic", 1)
    elastic = Policy(ScalingPolicy(auto=AutoScaling.ON))
    await broker.topics.change_policy("public/default/elastic", lambda _: elastic)
    (response,) = await reader.fetch(0, topic="elastic")
    assert response["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_deleted_messages_are_out_of_range(reader, shard):
    await reader.publish(record_batch([b"a", b"b", b"c"]))
    await shard.log.delete_below(2)
    (response,) = await reader.fetch(1, max_wait_ms=LONG_MS)
    assert response["error_code"] == ErrorCode.OFFSET_OUT_OF_RANGE
    (response,) = await reader.fetch(2)
    assert response["log_start_offset"] == 2
    assert (await reader.offset_at(-2), (await reader.offset_at(0))[1]) == ((0, 2, -1), 2)


async def test_an_unknown_session_is_refused(reader):
    response = await reader.call(ApiKey.FETCH, session_id=5, session_epoch=1, topics=[])
    assert response == {"error_code": ErrorCode.FETCH_SESSION_ID_NOT_FOUND, "responses": []}


@pytest.mark.parametrize("epoch", [-1, 0])
async def test_a_full_fetch_is_served_whatever_its_session_id_is(reader, epoch):
    await reader.publish(record_batch([b"a"]))
    topics = [{"topic": "orders", "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1}]}]
    response = await reader.call(
        ApiKey.FETCH, session_id=-1, session_epoch=epoch, topics=topics, min_bytes=1, max_wait_ms=0, max_bytes=1
    )
    assert response["responses"][0]["partitions"][0]["records"]


# --- ListOffsets ---


async def test_no_message_of_a_time_is_known_only_to_the_owner(reader, shard, monkeypatch):
    """Its replaced one does not have the last messages. Clients that find none begin at the end, behind them."""
    await reader.publish(record_batch([KafkaRecord(b"x", timestamp=1000)]))

    async def replaced():
        raise unavailable("another broker may have taken over")

    monkeypatch.setattr(shard, "check_end", replaced)
    assert await reader.offset_at(1000) == (0, 0, 1000)
    assert await reader.offset_at(1001) == (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1, -1)


async def test_a_time_is_found_in_and_between_batches(reader, produce, shard):
    assert await reader.offset_at(-1) == await reader.offset_at(-2) == (0, 0, -1)
    assert await reader.offset_at(5) == (0, -1, -1)
    assert await reader.offset_at(-6) == (ErrorCode.UNSUPPORTED_VERSION, -1, -1), "what newer versions ask for"
    for codec, times in ((0, [1000, 3000, 2000]), (1, [5000]), (4, [7000, 9000])):
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=time) for time in times], codec=codec))
    async with produce() as native:
        await native.open(shard.shard_id)
        await native.publish(batch(0))
        await native.responses(1)
    assert (await reader.offset_at(-1), await reader.offset_at(-2)) == ((0, 7, -1), (0, 0, -1))
    found = {time: await reader.offset_at(time) for time in (0, 1000, 1001, 3000, 3001, 5001, 7001)}
    assert found == {
        0: (0, 0, 1000),
        1000: (0, 0, 1000),
        1001: (0, 1, 3000),
        3000: (0, 1, 3000),
        3001: (0, 3, 5000),
        5001: (0, 4, 7000),
        7001: (0, 5, 9000),
    }
    (entry,) = await shard.log.read(6)
    published_ms = entry.publish_time_us // 1000
    assert await reader.offset_at(9001) == (0, 6, published_ms)
    assert await reader.offset_at(published_ms + 1) == (0, -1, -1)
    assert await reader.offset_at((1 << 63) - 1) == (0, -1, -1)


async def test_a_time_is_found_although_a_producer_s_clock_is_ahead(reader, shard):
    """Else a consumer that begins there would miss its messages."""
    now_ms = time.time_ns() // 1_000_000
    ahead_ms = [0, 600, 30_000, 500, 1_800_000]
    for ahead in ahead_ms:
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=now_ms + ahead)]))
    found = [await reader.offset_at(now_ms + ahead) for ahead in (1, 601, 30_001, 1_800_001)]
    assert found == [(0, 1, now_ms + 600), (0, 2, now_ms + 30_000), (0, 4, now_ms + 1_800_000), (0, -1, -1)]


@pytest.fixture
def without_bounds(monkeypatch):
    """Makes the broker write segments as an older release did."""
    monkeypatch.setattr(TimestampTracker, "bounds", None)


@pytest.mark.usefixtures("without_bounds")
@pytest.mark.parametrize("max_timestamp", [-1, 2_000, 99_000])
@pytest.mark.parametrize("codec", [0, 3])
async def test_a_time_is_found_in_batches_that_were_stored_with_a_wrong_maximum(reader, max_timestamp, codec):
    for times in ([1_000], [2_000, 4_000, 3_000]):
        records = record_batch([KafkaRecord(bytes(100), timestamp=time) for time in times], codec=codec)
        await reader.publish_unchecked(altered(records, max_timestamp=max_timestamp))
    found = [await reader.offset_at(time) for time in (5, 2_500, 4_001)]
    assert found == [(0, 0, 1_000), (0, 2, 4_000), (0, -1, -1)]


@pytest.fixture
def reads(shard, monkeypatch):
    """The offsets at which the shard was read. Each read returns a single entry, as if entries were large."""
    offsets, read = [], shard.log.read

    async def read_one(offset, **options):
        offsets.append(offset)
        return await read(offset, **options | {"max_bytes": 1})

    monkeypatch.setattr(shard.log, "read", read_one)
    return offsets


@pytest.mark.parametrize("spans_max", [3, 1_000])
async def test_a_search_finds_the_first_match_whatever_the_timestamps_are(reader, shard, reads, spans_max, monkeypatch):
    monkeypatch.setattr(time_index, "SPANS_MAX", spans_max)
    rng, now_ms, times = random.Random(spans_max), time.time_ns() // 1_000_000, []
    for number in range(15):
        added = [now_ms + (number - 8 + rng.randint(-3, 3)) * 86_400_000 + rng.randrange(9) for _ in range(3)]
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=time) for time in added]))
        times += added
    for start in (0, 7):
        await shard.log.delete_below(start)
        for wanted in rng.sample([*times, max(times) + 1], 20):
            matches = [(offset, time) for offset, time in enumerate(times) if offset >= start and time >= wanted]
            assert await reader.offset_at(wanted) == (0, *min(matches, default=(-1, -1)))


async def test_a_search_does_not_read_again_what_an_earlier_search_has_ruled_out(reader, reads):
    for number in range(10):
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=number)]))
    assert await reader.offset_at(6) == (0, 6, 6)
    reads.clear()
    assert await reader.offset_at(8) == (0, 8, 8)
    assert reads == [6, 7, 8]


@pytest.mark.usefixtures("without_bounds")
async def test_a_search_of_older_messages_that_runs_out_of_time_is_continued_by_the_next(reader, reads, monkeypatch):
    monkeypatch.setattr(list_offsets, "UNBOUNDED_BYTES_MAX", 0)
    monkeypatch.setattr(list_offsets, "EARLIER_S", 0.0)
    monkeypatch.setattr(time_search, "EARLIER_BYTES_MIN", 1)
    for timestamp in (1, 2, 1 << 50):
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=timestamp)]))
    assert [(await reader.offset_at(1 << 50))[1] for _ in range(3)] == [-1, -1, 2]
