"""What Kafka clients publish: the handlers as a connection calls them, over a whole cluster."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import MessageSizeTooLargeError

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.handlers import produce
from magnetar.kafka.handlers.produce import ProduceRequests
from magnetar.kafka.partitions import sequences, validation
from magnetar.kafka.partitions.configs import RECORDS_OVERHEAD_BYTES
from magnetar.kafka.partitions.connection_producers import IDLE_S, PRODUCERS_MAX
from magnetar.kafka.partitions.producer import ProducedBatch
from magnetar.kafka.protocol.apis import ApiKey, KafkaConnection, KafkaRequest
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.rpc import unavailable
from magnetar.wire.batch import kafka_records_of
from magnetar.wire.kafka_records import parse_records_header
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.kafka_log import partition_at, records_in
from testing.record_batches import KafkaRecord, altered, record_batch

TOO_LATE_MS = 500
PROMPT_S = 5.0
"""Much less than the timeout of a request, which is 30 s."""


class Connection:
    """One of a Kafka client. `cut`: why the broker has closed it."""

    def __init__(self, requests: ProduceRequests) -> None:
        self._handlers = requests.handlers()
        self.cut = ""
        self.connection = KafkaConnection(disconnect=self._cut)

    def _cut(self, why: str) -> None:
        self.cut = why

    async def call(self, key: int, **body: Any) -> Any:
        return await self._handlers[key](KafkaRequest(key, 9, "test", body, self.connection))

    async def request(self, *partitions: tuple[int, bytes], topic="orders", acks=-1, timeout_ms=30_000) -> Any:
        """The answer, or the future that will be it."""
        data = [{"index": index, "records": memoryview(records)} for index, records in partitions]
        topics = [{"name": topic, "partition_data": data}]
        return await self.call(ApiKey.PRODUCE, acks=acks, timeout_ms=timeout_ms, topic_data=topics)

    async def publish(self, records: bytes, partition: int = 0, **options: Any) -> tuple[int, int]:
        """Error and first offset."""
        return await result(await self.request((partition, records), **options))


async def result(response: Any) -> tuple[int, int]:
    if isinstance(response, asyncio.Future):
        response = await response
    (topic,) = response["responses"]
    (partition,) = topic["partition_responses"]
    return partition["error_code"], partition["base_offset"]


@pytest.fixture
def requests(broker):
    return ProduceRequests(broker.api)


@pytest.fixture
async def shard(broker):
    """Of the only partition."""
    await broker.topics.create(TOPIC, 1, Partitions())
    return await partition_at(broker)


@pytest.fixture
def client(requests, shard):
    return Connection(requests)


def numbered(first: int, records: int = 1, *, epoch: int = 0, producer: int = 7) -> bytes:
    values = [b"%d" % number for number in range(first, first + records)]
    return record_batch(values, producer=(producer, epoch, first))


async def test_each_batch_is_stored_once_and_answered_with_its_offset(requests, client, shard):
    assert await client.publish(numbered(0, 3)) == (0, 0)
    assert await client.publish(numbered(3, 2)) == (0, 3)
    assert await client.publish(numbered(0, 3)) == (0, 0)
    client.connection.end()
    assert await Connection(requests).publish(numbered(3, 2)) == (0, 3)
    assert [record.value for record in await records_in(shard)] == [b"0", b"1", b"2", b"3", b"4"]


async def test_batches_without_a_producer_id_are_never_duplicates(client, shard):
    batch = record_batch([b"a", b"b"])
    assert [await client.publish(batch) for _ in range(3)] == [(0, 0), (0, 2), (0, 4)]


async def test_clients_that_connect_for_each_message_are_one_producer_to_the_shard(requests, shard):
    """It remembers each for an hour. Those that are connected at the same time are different ones."""
    batch = record_batch([b"a"])
    for offset in range(5):
        client = Connection(requests)
        assert await client.publish(batch) == (0, offset)
        client.connection.end()
    assert len(shard.producers) == 1
    both = [Connection(requests) for _ in range(2)]
    assert [await client.publish(batch) for client in (*both, *both)] == [(0, offset) for offset in range(5, 9)]
    assert len(shard.producers) == 2


async def test_nothing_is_answered_before_it_is_stored_whatever_acks_says(cluster, client, shard):
    cluster.disk.clear()
    responses = [await client.request((0, numbered(number)), acks=1) for number in range(3)]
    again = await client.request((0, numbered(1)))
    await asyncio.sleep(0.01)
    assert not any(response.done() for response in (*responses, again))
    cluster.disk.set()
    assert [await result(response) for response in (*responses, again)] == [(0, 0), (0, 1), (0, 2), (0, 1)]


async def test_a_shard_that_stores_nothing_answers_and_loses_nothing(cluster, client, shard):
    cluster.disk.clear()
    first = await client.request((0, numbered(0)), timeout_ms=TOO_LATE_MS)
    assert (await result(first))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    # At once from here on: what the log has may be stored, anything else is not.
    for _ in range(2):
        assert (await client.publish(numbered(0)))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        assert (await client.publish(numbered(1)))[0] == ErrorCode.NOT_ENOUGH_REPLICAS
    assert (await client.publish(numbered(2)))[0] in (ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_LEADER_OR_FOLLOWER)
    cluster.disk.set()
    await eventually(lambda: shard.log.end_offset == 1)
    assert [await client.publish(numbered(number)) for number in range(3)] == [(0, 0), (0, 1), (0, 2)]


async def test_repetitions_for_a_shard_that_stores_nothing_take_no_memory(cluster, client, shard, requests):
    cluster.disk.clear()
    await result(await client.request((0, numbered(0)), timeout_ms=TOO_LATE_MS))
    shard.pending.take(1 << 30)
    async with asyncio.timeout(PROMPT_S):
        for _ in range(3):
            assert (await client.publish(numbered(0)))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    shard.pending.release(1 << 30)
    (used,) = requests._connections.values()
    (producer,) = used._producers.values()
    assert [len(batches) for batches in producer.opening.in_flight.values()] == [1]


async def test_a_producer_that_cannot_be_opened_holds_up_its_connection_once(cluster, client, shard, requests):
    """Its batches come with those of other partitions, again and again."""
    cluster.disk.clear()
    await client.request((0, numbered(0)))
    client.connection.end()
    again = Connection(requests)
    assert (await again.publish(numbered(0), timeout_ms=TOO_LATE_MS))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    async with asyncio.timeout(PROMPT_S):
        assert (await again.publish(numbered(0)))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    cluster.disk.set()
    await eventually(lambda: shard.log.end_offset == 1)
    (producer,) = requests._connections[again.connection]._producers.values()
    await eventually(lambda: producer.is_open(0))
    assert [await again.publish(numbered(number)) for number in range(2)] == [(0, 0), (0, 1)]


async def test_a_shard_that_fails_to_open_again_and_again_holds_up_a_client_once(broker, client, shard, monkeypatch):
    """Each opening takes as long as the bookies do not answer. The client repeats its batch with those of others."""
    openings: list[asyncio.Future] = []

    def opening(*_):
        openings.append(asyncio.get_running_loop().create_future())
        return openings[-1]

    monkeypatch.setattr(broker.api.lookup, "shard", opening)
    assert (await client.publish(numbered(0), timeout_ms=TOO_LATE_MS))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    async with asyncio.timeout(PROMPT_S):
        for _ in range(3):
            openings[-1].set_exception(unavailable("too few bookies answer"))
            await asyncio.sleep(0)
            assert (await client.publish(numbered(0)))[0] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert len(openings) == 4
    openings[-1].set_result(shard)
    await eventually(lambda: shard.in_use)
    assert await client.publish(numbered(0)) == (0, 0)


async def test_what_was_under_way_at_a_lost_shard_is_perhaps_stored(cluster, client, shard):
    cluster.disk.clear()
    under_way = await client.request((0, numbered(0)))
    shard.log.ownership.abandon("replaced")
    shard.release("another broker serves the shard")
    assert (await result(under_way))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND


async def test_after_a_refused_batch_later_ones_wait_for_it(broker, client, shard):
    """The shard knows nothing of the producer: it would accept any sequence."""
    broker.api.publishing.sizes.default_bytes = 1_000
    large = record_batch([b"x" * 100_000], producer=(7, 0, 0))
    assert (await client.publish(large))[0] == ErrorCode.MESSAGE_TOO_LARGE
    assert (await client.publish(numbered(1)))[0] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert [await client.publish(numbered(number)) for number in range(2)] == [(0, 0), (0, 1)]


async def test_a_batch_that_comes_before_the_first_one_of_its_producer_waits_for_it(client, shard):
    """Java sends new batches to a shard's new owner while the last owner still has to refuse earlier ones."""
    assert (await client.publish(numbered(1)))[0] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert [await client.publish(numbered(number)) for number in range(2)] == [(0, 0), (0, 1)]


async def test_a_topic_limits_its_batches_and_the_limit_can_be_changed(broker, client, shard):
    """A batch that is stored stays a duplicate: its client would divide it, and publish its records again."""

    async def limit(size_bytes):
        settings = (("max.message.bytes", str(size_bytes)),)
        await broker.topics.change(TOPIC, lambda record: replace(record, kafka_settings=settings))
        await eventually(lambda: broker.topics.known_layout(TOPIC).kafka_settings == settings)

    first, second = numbered(0, 20), numbered(20, 20)
    await limit(len(first))
    assert await client.publish(first) == (0, 0)
    await limit(len(second) - 1)
    assert await client.publish(first) == (0, 0)
    assert (await client.publish(second))[0] == ErrorCode.MESSAGE_TOO_LARGE
    assert [await client.publish(numbered(number, 10)) for number in (20, 30)] == [(0, 20), (0, 30)]
    broker.api.publishing.sizes.default_bytes = -RECORDS_OVERHEAD_BYTES
    assert await client.publish(first) == (0, 0)


async def test_a_client_that_gives_up_a_batch_goes_on_without_it(broker, bootstrap, monkeypatch):
    """Its next record has the next sequence, which is too early as long as the refused one may come again."""
    monkeypatch.setattr(sequences, "GAP_S", 0.2)
    broker.api.publishing.sizes.default_bytes = 1_000
    async with AIOKafkaProducer(
        bootstrap_servers=bootstrap, enable_idempotence=True, max_request_size=1 << 20
    ) as producer:
        with pytest.raises(MessageSizeTooLargeError):
            await producer.send_and_wait("orders", b"x" * 100_000)
        async with asyncio.timeout(PATIENCE_S):
            assert (await producer.send_and_wait("orders", b"small")).offset == 0


async def test_a_producer_belongs_to_its_newest_connection(requests, client, shard):
    """The broker reads the rest of a lost connection after the client has sent all again by a new one."""
    assert await client.publish(numbered(0)) == (0, 0)
    newer = Connection(requests)
    assert await newer.publish(numbered(1)) == (0, 1)
    assert await client.request((0, numbered(2))) is None
    assert "newer connection" in client.cut
    assert await newer.publish(numbered(2)) == (0, 2)


async def test_a_new_epoch_ends_the_one_before(client, shard):
    assert await client.publish(numbered(0, 5)) == (0, 0)
    assert await client.publish(numbered(0, epoch=1)) == (0, 5)
    assert (await client.publish(numbered(5)))[0] == ErrorCode.INVALID_PRODUCER_EPOCH
    assert await client.publish(numbered(1, epoch=1)) == (0, 6)


async def test_a_request_without_an_answer_ends_the_connection_if_it_fails(client, shard):
    assert await client.request((0, numbered(0)), acks=0) is None
    assert client.cut == ""
    await eventually(lambda: shard.log.end_offset == 1)
    assert await client.request((1, numbered(1)), acks=0) is None
    assert client.cut


async def test_a_batch_without_an_answer_waits_until_its_shard_is_open(cluster, client, shard, requests, monkeypatch):
    """Its client sends it once."""
    monkeypatch.setattr(produce, "TIMEOUT_MAX_S", 0.0)
    cluster.disk.clear()
    await client.request((0, numbered(0)))
    client.connection.end()
    again = Connection(requests)  # Its producer is open when the first batch is stored.
    waiting = asyncio.create_task(again.request((0, numbered(1)), acks=0))
    await eventually(lambda: again.connection in requests._connections)
    cluster.disk.set()
    assert await waiting is None
    await eventually(lambda: shard.log.end_offset == 2)
    assert again.cut == ""


async def test_a_client_without_answers_is_disconnected_if_its_shard_does_not_open(
    cluster, client, shard, requests, monkeypatch
):
    monkeypatch.setattr(produce, "NO_ACKS_S", 0.1)
    cluster.disk.clear()
    await client.request((0, numbered(0)))
    client.connection.end()
    again = Connection(requests)
    assert await again.request((0, numbered(1)), acks=0) is None
    assert "was rejected" in again.cut


@pytest.mark.parametrize(
    ("records", "error"),
    [
        (b"", ErrorCode.CORRUPT_MESSAGE),
        (numbered(0)[:-1], ErrorCode.CORRUPT_MESSAGE),
        (numbered(0)[:-1] + b"x", ErrorCode.CORRUPT_MESSAGE),
        (numbered(0) * 2, ErrorCode.INVALID_RECORD),
        (record_batch([b"a"], producer=(7, 0, 0), transactional=True), ErrorCode.INVALID_RECORD),
        (record_batch([b"a"], producer=(7, -1, 0)), ErrorCode.INVALID_RECORD),
        (record_batch([b"a"], producer=(-5, 0, 0)), ErrorCode.INVALID_RECORD),
    ],
)
async def test_what_is_no_record_batch_is_refused(client, shard, records, error):
    assert (await client.publish(records))[0] == error
    assert await client.publish(numbered(0)) == (0, 0)


async def test_other_partitions_are_stored_beside_one_that_does_not_exist(client, shard):
    response = await client.request((5, numbered(0)), (0, numbered(0)), (-1, numbered(0)))
    partitions = (await response)["responses"][0]["partition_responses"]
    assert [(found["index"], found["error_code"]) for found in partitions] == [(5, 3), (0, 0), (-1, 3)]


async def test_a_producer_ends_when_its_right_is_taken_away(client, shard, monkeypatch):
    """It was opened once, and publishes for days."""
    assert await client.publish(numbered(0)) == (0, 0)
    monkeypatch.setattr(client.connection, "why_refused", lambda *_: "no right")
    client.connection.on_permissions_changed()
    assert (await client.publish(numbered(1)))[0] == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert not shard.in_use


async def test_names_that_no_topic_can_have_are_refused(client):
    assert (await client.publish(numbered(0), topic="no such topic"))[0] == ErrorCode.INVALID_TOPIC_EXCEPTION
    assert (await client.publish(numbered(0), topic="absent"))[0] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_a_request_with_more_partitions_than_a_client_can_use_ends_its_connection(client):
    assert await client.request(*[(0, b"")] * (2 * PRODUCERS_MAX)) is None
    assert "too many producers" in client.cut


async def test_records_get_the_time_of_publishing_if_the_topic_says_so(broker, client, shard):
    settings = (("message.timestamp.type", "LogAppendTime"),)
    await broker.topics.create("public/default/timed", 1, Partitions(settings=settings))
    response = await (await client.request((0, numbered(0)), topic="timed"))
    time_ms = response["responses"][0]["partition_responses"][0]["log_append_time_ms"]
    (found,) = await records_in(await partition_at(broker, topic="public/default/timed"))
    assert found.timestamp == time_ms > KafkaRecord(b"").timestamp
    broker.topics._cache.missed_changes()  # It does not know the topic's settings for a while.
    response = await (await client.request((0, numbered(1)), topic="timed"))
    assert response["responses"][0]["partition_responses"][0]["log_append_time_ms"] >= time_ms


async def test_a_producer_without_batches_does_not_keep_its_shard_in_use(requests, client, shard):
    assert await client.publish(numbered(0)) == (0, 0)
    assert shard.in_use
    (used,) = requests._connections.values()
    (producer,) = used._producers.values()
    producer.used_s -= IDLE_S
    used._close_idle()
    assert not shard.in_use
    assert await client.publish(numbered(1)) == (0, 1)


def test_the_records_of_a_refused_batch_are_freed_before_the_others_are_answered():
    answered = []
    batch = ProducedBatch(0, b"records", None, lambda: answered.append(batch.records))
    batch.fail(ErrorCode.MESSAGE_TOO_LARGE)
    assert answered == [b""]


# --- overload ---


async def test_a_batch_waits_for_capacity_as_long_as_its_request_allows(broker, client, shard, monkeypatch):
    monkeypatch.setattr("magnetar.broker_api.admission.EXPRESS_BYTES", 0)
    assert await client.publish(record_batch([b"0"])) == (0, 0)
    for offset, budget in enumerate((shard.pending, broker.budget), 1):
        budget.take(1 << 40)
        waiting = asyncio.create_task(client.publish(record_batch([b"x"])))
        await eventually(lambda: broker.api.publishing.admission.waiting)
        budget.release(1 << 40)
        broker.budget.release(0)
        budget.take(1 << 40)  # Another producer gets the capacity first.
        assert await waiting == (0, offset)
        budget.release(1 << 40)


@pytest.mark.parametrize(
    ("timeout_ms", "wait_s"), [(30_000, 29), (120_000, 119), (1_000, 0.9), (0, 0.5), (1 << 30, 300)]
)
def test_the_broker_responds_just_before_the_timeout_of_the_request(timeout_ms, wait_s):
    assert produce._timeout_s(timeout_ms) == pytest.approx(wait_s)


async def test_one_client_with_a_short_timeout_does_not_fail_the_batches_of_others(cluster, requests, client, shard):
    cluster.disk.clear()
    assert (await client.publish(numbered(0), timeout_ms=1))[0] == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
    patient = await Connection(requests).request((0, numbered(0, producer=8)))
    cluster.disk.set()
    assert await result(patient) == (0, 1)


@pytest.fixture
async def failed(client, shard, monkeypatch):
    """Three batches without sequence numbers, of which the first two were rejected for lack of capacity."""
    batches = [record_batch([b"%d" % number]) for number in range(3)]
    assert await client.publish(record_batch([b"before"])) == (0, 0)
    shard.pending.take(1 << 30)
    with monkeypatch.context() as patch:
        patch.setattr(produce, "TIMEOUT_MAX_S", 0.0)
        assert (await client.publish(batches[0]))[0] == ErrorCode.NOT_ENOUGH_REPLICAS
    async with asyncio.timeout(PROMPT_S):
        assert (await client.publish(batches[1]))[0] == ErrorCode.NOT_ENOUGH_REPLICAS
    shard.pending.release(1 << 30)
    return batches


async def test_retries_in_their_original_order_are_accepted(client, failed):
    assert [await client.publish(batch) for batch in failed] == [(0, 1), (0, 2), (0, 3)]


@pytest.mark.parametrize("number", [1, 2])
async def test_no_batch_overtakes_one_that_failed(requests, client, failed, number):
    finished = []
    client.connection.flow.finish = finished.append
    assert (await client.publish(failed[number]))[0] == ErrorCode.NOT_ENOUGH_REPLICAS
    assert finished
    client.connection.end()
    again = Connection(requests)
    assert [await again.publish(batch) for batch in failed] == [(0, 1), (0, 2), (0, 3)]


async def test_no_batch_overtakes_one_that_was_sent_before_its_topic_existed(broker, client):
    first, second = record_batch([b"1"]), record_batch([b"2"])
    assert (await client.publish(first, topic="late"))[0] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    await broker.topics.create("public/default/late", 1, Partitions())
    assert (await client.publish(second, topic="late"))[0] == ErrorCode.NOT_ENOUGH_REPLICAS


async def test_a_producer_whose_batch_is_waiting_does_not_count_as_idle(cluster, requests, client, shard):
    cluster.disk.clear()
    waiting = await client.request((0, numbered(0)))
    (used,) = requests._connections.values()
    (producer,) = used._producers.values()
    producer.used_s -= IDLE_S
    used._close_idle()
    cluster.disk.set()
    await waiting
    used._close_idle()
    assert list(used._producers.values()) == [producer]


# --- validation ---

THREE = record_batch([b"a", b"b", b"c"])


@pytest.mark.parametrize(
    "records",
    [
        altered(THREE, records=THREE[61:-3]),
        altered(THREE, count=1),
        altered(THREE, count=4),
        altered(record_batch([b"a" * 100] * 3, codec=4), count=2),
        altered(record_batch([b"a" * 100], codec=1), records=b"not gzip"),
    ],
)
async def test_a_batch_with_invalid_records_is_rejected_and_does_not_block_its_partition(client, records):
    assert (await client.publish(records))[0] == ErrorCode.INVALID_RECORD
    assert await client.publish(THREE) == (0, 0)


@pytest.mark.parametrize("codec", [1, 2, 3, 4])
async def test_a_batch_is_limited_by_its_decompressed_size(client, codec, monkeypatch):
    monkeypatch.setattr(validation, "SMALL_BYTES_MAX", 1_000)
    monkeypatch.setattr(validation, "BODY_BYTES_MAX", 10_000)
    assert (await client.publish(record_batch([bytes(10_000)], codec=codec)))[0] == ErrorCode.MESSAGE_TOO_LARGE
    assert await client.publish(record_batch([bytes(9_900)], codec=codec)) == (0, 0)


async def test_a_missing_maximum_timestamp_is_filled_in(client, shard):
    batch = record_batch([KafkaRecord(b"x", timestamp=time) for time in (5_000, 9_000, 1_000)])
    assert await client.publish(altered(batch, max_timestamp=-1)) == (0, 0)
    (entry,) = await shard.log.read(0)
    assert parse_records_header(kafka_records_of(entry.batches[0].batch)).max_timestamp == 9_000
