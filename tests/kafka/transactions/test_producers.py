"""The requests of transactional producers, in orders that real clients produce only by accident."""

import asyncio
from functools import partial

import pytest

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.wire.batch import kafka_records_of
from magnetar.wire.kafka_records import parse_records_header
from testing.broker_world import eventually, sampled
from testing.kafka_log import partition_at
from testing.kafka_transactional_producer import NAME, RawProducer, retried
from testing.record_batches import read_records

OK = ErrorCode.NONE


async def visible(broker, partition: int = 0) -> list[str]:
    """Returns the committed values, once no transaction is unsettled."""
    log, found, offset = (await partition_at(broker, partition)).log, [], 0
    await eventually(lambda: log.stable_offset == log.end_offset)
    while entries := await log.read(offset):
        for batch in (batch for entry in entries for batch in entry.batches):
            records = bytes(kafka_records_of(batch.batch))
            assert not parse_records_header(records, in_transaction=True).is_transactional
            found += (record.value.decode() for _, record in read_records(records))
        offset = entries[-1].end_offset
    return found


async def write(producer: RawProducer, value: str) -> None:
    if producer.version == 1:
        assert await retried(producer.add) is OK
    assert await retried(partial(producer.send, value)) is OK


async def test_a_new_id_starts_at_epoch_0_and_each_later_producer_gets_a_higher_epoch(started):
    first, second, other = await started(), await started(), await started(name="other")
    assert (first.pair[1], second.pair, other.pair[1]) == (0, (first.pair[0], 1), 0)
    assert other.pair[0] != first.pair[0]


async def test_each_producer_without_a_transactional_id_gets_a_producer_id_of_its_own(connected):
    producers = [RawProducer(await connected(), name=None) for _ in range(3)]
    assert [await producer.init() for producer in producers] == [OK] * 3
    assert len({producer.pair[0] for producer in producers}) == 3
    assert {producer.pair[1] for producer in producers} == {0}


@pytest.mark.parametrize("version", [1, 2])
async def test_a_fenced_producer_can_do_nothing(broker, started, version):
    old = await started(version)
    await write(old, "old")
    assert await retried(old.add_group) is OK
    new = await started(version)
    assert await old.send("later") is await old.send_offset(1) is ErrorCode.INVALID_PRODUCER_EPOCH
    requests = (old.add, old.add_group, old.init, partial(old.end, commit=True), partial(old.end, commit=False))
    assert {await request() for request in requests} == {ErrorCode.PRODUCER_FENCED}
    await write(new, "new")
    assert await new.end(commit=True) is OK
    assert await visible(broker) == ["new"]


async def test_invalid_requests_change_nothing(broker, started, connected):
    producer = await started()
    assert await producer.end(commit=True) is await producer.send("a") is ErrorCode.INVALID_TXN_STATE
    assert await producer.add(0, 2) is ErrorCode.OPERATION_NOT_ATTEMPTED
    assert await producer.add(2) is await producer.add(topic="absent") is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    await write(producer, "b")
    assert await producer.send("c", partition=1) is ErrorCode.INVALID_TXN_STATE
    assert await producer.copy().init(timeout_ms=0) is ErrorCode.INVALID_TRANSACTION_TIMEOUT
    stranger = producer.copy()
    stranger.name = "unknown"
    assert await stranger.end(commit=True) is await stranger.send("d") is ErrorCode.INVALID_PRODUCER_ID_MAPPING
    for name in ("", "n" * 1_001):
        stranger.name = name
        assert await stranger.init() is ErrorCode.INVALID_REQUEST
    assert await producer.end(commit=True) is await producer.end(commit=True) is OK
    assert await producer.end(commit=False) is await producer.send("e") is ErrorCode.INVALID_TXN_STATE
    assert await visible(broker) == ["b"]


@pytest.mark.parametrize("version", [1, 2])
async def test_another_process_commits_and_repeats_the_commit_as_flink_does(broker, started, connected, version):
    producer = await started(version)
    await write(producer, "a")
    for committer in (producer.copy(await connected()), producer.copy(await connected())):
        assert await retried(partial(committer.end, commit=True)) is OK
    producer.version = 1
    assert await producer.end(commit=True) is OK
    assert await producer.end(commit=False) is ErrorCode.INVALID_TXN_STATE
    assert await visible(broker) == ["a"]


async def test_a_producer_continues_after_a_timeout_only_with_a_new_epoch(broker, started):
    producer = await started(timeout_ms=1)
    assert await producer.add() is OK
    timeouts = broker.transactions.metrics.ended["timeout"]
    await eventually(lambda: sampled(timeouts, "magnetar_broker_transactions_total") == 1)
    assert await producer.add() is await producer.end(commit=True) is ErrorCode.INVALID_PRODUCER_EPOCH
    assert NAME in broker.transactions.notices()[0]
    unanswered = producer.copy()
    assert await retried(unanswered.init) is await producer.init() is OK
    assert unanswered.pair == producer.pair
    await write(producer, "a")
    assert await producer.end(commit=True) is OK
    assert await visible(broker) == ["a"]


@pytest.mark.parametrize("version", [1, 2])
async def test_a_delayed_commit_does_not_commit_the_next_transaction(broker, started, connected, version):
    producer = await started(version)
    await write(producer, "a")
    delayed, producer.client = producer.copy(), await connected()
    assert await retried(partial(producer.end, commit=True)) is OK
    await write(producer, "half")
    assert await delayed.end(commit=True) is not OK
    assert await producer.end(commit=False) is OK
    assert await visible(broker) == ["a"]


async def test_a_delayed_batch_of_an_aborted_transaction_keeps_the_next_from_committing(broker, started, connected):
    producer = await started()
    await write(producer, "aborted")
    delayed, producer.client = producer.copy(), await connected()
    assert await retried(partial(producer.end, commit=False)) is await producer.add() is OK
    assert await delayed.send("x") is OK
    assert await producer.send("y") is ErrorCode.UNKNOWN_PRODUCER_ID
    assert await retried(producer.init) is OK
    await write(producer, "y")
    assert await producer.end(commit=True) is OK
    assert await visible(broker) == ["y"]


@pytest.mark.parametrize("version", [1, 2])
async def test_a_delayed_batch_does_not_follow_those_of_the_next_transaction(broker, started, connected, version):
    producer = await started(version)
    assert await producer.add() is OK
    delayed, producer.client = producer.copy(), await connected()
    delayed.sequences[0] = 1
    assert await retried(partial(producer.end, commit=False)) is OK
    await write(producer, "a")
    producer.client.close()
    await eventually(lambda: len(broker.protocols[0]._connections) == 1)
    assert await delayed.send("delayed") is not OK
    producer.client = await connected()
    assert await retried(partial(producer.end, commit=True)) is OK
    assert await visible(broker) == ["a"]


async def test_a_delayed_batch_does_not_follow_those_that_an_earlier_owner_stored(cluster, broker, started, connected):
    """The client has given up its connection to the successor, which does not know of the newer connection."""
    producer = await started()
    await write(producer, "aborted")
    successor = await cluster.start_broker("successor", kafka_listen="127.0.0.1:0")
    delayed = producer.copy(await connected(successor))
    delayed.sequences[0] += 1
    await delayed.client.ask(ApiKey.API_VERSIONS, version=0)  # A connection gets its number with its first request.
    assert await producer.end(commit=False) is OK
    await write(producer, "a")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    producer.client = await connected(successor)
    assert await retried(producer.add) is OK
    assert await delayed.send("delayed") is ErrorCode.NOT_ENOUGH_REPLICAS
    assert await retried(partial(producer.send, "b")) is await retried(partial(producer.end, commit=True)) is OK
    assert await visible(successor) == ["a", "b"]


async def test_a_delayed_batch_does_not_open_a_transaction(broker, started):
    producer = await started(2)
    first = producer.copy()
    assert await producer.end(commit=False) is OK
    assert await first.send("delayed") is ErrorCode.INVALID_PRODUCER_EPOCH
    await write(producer, "a")
    producer.version = 1  # Flink's committer keeps the epoch.
    assert await retried(partial(producer.end, commit=True)) is OK
    producer.version = 2
    assert await producer.send("delayed") is ErrorCode.INVALID_TXN_STATE
    assert await visible(broker) == ["a"]


async def test_a_batch_that_reuses_the_sequence_of_an_aborted_batch_is_not_confirmed(broker, started):
    producer = await started()
    await write(producer, "a")
    producer.sequences[0] -= 1
    assert await producer.send("a") is OK
    assert await producer.end(commit=False) is await producer.add() is OK
    producer.sequences[0] -= 1
    assert await producer.send("a") is ErrorCode.UNKNOWN_PRODUCER_ID


async def test_a_retry_after_an_abort_is_confirmed_and_stored_once(broker, started, connected):
    producer = await started()
    assert await producer.add() is await producer.end(commit=False) is OK
    retry = producer.copy(await connected())
    await write(producer, "a")
    assert await retry.send("a") is await producer.end(commit=True) is OK
    assert await visible(broker) == ["a"]


async def test_an_admission_that_arrives_after_the_outcome_is_discarded(broker, started, connected):
    """With the old admission, `b` would be stored under the aborted transaction, and its commit would lose it."""
    producer, answered, released = await started(), asyncio.Event(), asyncio.Event()
    join = broker.transactions.join_named

    async def slow_join(ids, request):
        response = await join(ids, request)
        answered.set()
        await released.wait()
        return response

    broker.transactions.join_named = slow_join
    assert await producer.add() is OK
    sending = asyncio.create_task(producer.copy(await connected()).send("a"))
    await answered.wait()
    assert await producer.end(commit=False) is OK
    released.set()
    assert await sending is ErrorCode.NOT_ENOUGH_REPLICAS
    producer.client = await connected()
    await write(producer, "b")
    assert await producer.end(commit=True) is OK
    assert await visible(broker) == ["b"]


@pytest.mark.parametrize("version", [1, 2])
async def test_a_transaction_continues_on_the_next_broker(cluster, broker, started, connected, version):
    producer = await started(version)
    await write(producer, "a")
    repeated = producer.copy()
    await write(producer, "b")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("successor", kafka_listen="127.0.0.1:0")
    producer.client = repeated.client = await connected(successor)
    assert await retried(partial(repeated.send, "b")) is OK
    await write(producer, "c")
    assert await retried(partial(producer.end, commit=True)) is OK
    assert await visible(successor) == ["a", "b", "c"]


async def test_an_operator_aborts_a_transaction_by_its_transactional_id(broker, native, started):
    producer = await started()
    await write(producer, "a")
    await native.admin.transactions.abort(NAME)
    assert await producer.send("b") is await producer.end(commit=True) is ErrorCode.INVALID_PRODUCER_EPOCH
    assert await visible(broker) == []
    await native.admin.transactions.abort(NAME, release=True)
    assert await producer.add() is ErrorCode.INVALID_PRODUCER_ID_MAPPING
    assert await producer.init() is OK
    await write(producer, "c")
    assert await producer.end(commit=True) is OK
    assert await visible(broker) == ["c"]


async def test_transactions_and_their_producers_are_described(started):
    idle, done, producer = await started(name="idle"), await started(name="done"), await started()
    await write(done, "a")
    assert await done.end(commit=True) is OK
    await write(producer, "b")
    await write(producer, "c")
    assert await producer.add_group() is OK
    ask = producer.client.ask

    async def listed(**filters):
        response = await ask(ApiKey.LIST_TRANSACTIONS, **{"state_filters": [], "producer_id_filters": []} | filters)
        states = {one["transactional_id"]: one["transaction_state"] for one in response["transaction_states"]}
        return states, response["unknown_state_filters"]

    assert await listed() == ({"idle": "Empty", "done": "CompleteCommit", NAME: "Ongoing"}, [])
    assert await listed(state_filters=["Ongoing", "Dead", "Odd"]) == ({NAME: "Ongoing"}, ["Odd"])
    assert await listed(producer_id_filters=[idle.pair[0]]) == ({"idle": "Empty"}, [])
    assert await listed(duration_filter=3_600_000) == ({}, [])
    found, absent = (await ask(ApiKey.DESCRIBE_TRANSACTIONS, transactional_ids=[NAME, "x"]))["transaction_states"]
    assert (found["producer_id"], found["producer_epoch"]) == producer.pair
    assert found["topics"] == [{"topic": "orders", "partitions": [0]}]
    assert absent["error_code"] == ErrorCode.TRANSACTIONAL_ID_NOT_FOUND
    asked = [{"name": "orders", "partition_indexes": [0, 2]}]
    first, absent = (await ask(ApiKey.DESCRIBE_PRODUCERS, topics=asked))["topics"][0]["partitions"]
    producers = {
        one["producer_id"]: (one["last_sequence"], one["current_txn_start_offset"]) for one in first["active_producers"]
    }
    assert producers == {done.pair[0]: (0, -1), producer.pair[0]: (1, 1)}
    assert absent["error_code"] == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
