"""At most one committed transaction acknowledges a message, and the input of a failed transaction comes again."""

import asyncio
import copy
import pickle
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from unittest.mock import patch

import pytest

from magnetar.client import (
    EARLIEST,
    LATEST,
    Backoff,
    Client,
    DeadLetter,
    InvalidArgument,
    Message,
    TransactionAborted,
    TransactionConflict,
    connect,
    sync,
)
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.open_transaction import OpenTransaction, publish_aborted

KINDS = ["stream", "queue", "key-ordered"]


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer(TOPIC) as producer:
            await producer.send_many([b"0", b"1", b"2"], ["k"] * 3)
        yield client


@pytest.fixture
async def consume(client):
    async with AsyncExitStack() as stack:

        async def open_consumer(kind: str, **options):
            options |= {"subscription": "s", "start": EARLIEST}
            if kind == "stream":
                return await stack.enter_async_context(client.stream_consumer(TOPIC, **options))
            options |= {"key_ordered": kind == "key-ordered", "redelivery": Backoff(0, 0), "prefetch": 10}
            return await stack.enter_async_context(client.queue_consumer(TOPIC, **options))

        yield open_consumer


async def take(consumer, count: int = 1) -> list[Message]:
    return [await consumer.receive(timeout=PATIENCE_S) for _ in range(count)]


async def payloads(consumer, count: int) -> list[bytes]:
    return [message.payload for message in await take(consumer, count)]


async def assert_silent(consumer) -> None:
    with pytest.raises(TimeoutError):
        await consumer.receive(timeout=0.1)


async def acknowledge(client: Client, *messages) -> None:
    async with client.transaction() as tx:
        for message in messages:
            tx.ack(message)


async def hold(client: Client, message) -> OpenTransaction:
    """The transaction runs in another task, which stands for the one that has received the message."""
    receivers = message.batch.source._core.receivers
    with patch.object(receivers, "caller", lambda: receivers.latest):
        return await OpenTransaction.begin(client, lambda tx: tx.ack(message))


async def backlog(client: Client) -> int:
    return (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages


async def fail_with(client: Client, message) -> None:
    async def fail() -> None:
        async with client.transaction() as tx:
            tx.ack(message)
            raise KeyError

    with pytest.raises(KeyError):
        await fail()


@pytest.mark.parametrize("kind", KINDS)
async def test_messages_are_acknowledged_by_the_commit_and_only_once(client, consume, kind):
    first, second, third = await take(await consume(kind), 3)
    waiting = await hold(client, first)
    assert await backlog(client) == 3
    await waiting.commit()
    assert await backlog(client) == 2
    await acknowledge(client, second, third)
    assert await backlog(client) == 0
    with pytest.raises(TransactionConflict):
        await acknowledge(client, third)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("failure", ["exception", "abort"])
async def test_the_input_of_a_failed_transaction_is_delivered_again(client, consume, kind, failure):
    consumer = await consume(kind)
    *_, last = messages = await take(consumer, 3)
    await acknowledge(client, *messages[:2])
    await (fail_with(client, last) if failure == "exception" else (await hold(client, last)).abort())
    [again] = await take(consumer)
    assert again.payload == b"2"
    await acknowledge(client, again)
    assert await backlog(client) == 0


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("commits", [True, False])
async def test_the_next_consumer_gets_a_held_message_only_after_an_abort(client, consume, kind, commits):
    first = await consume(kind)
    waiting = await hold(client, *await take(first))
    await first.close()
    second = await consume(kind)
    if kind == "queue":
        assert await payloads(second, 2) == [b"1", b"2"]
    await assert_silent(second)
    assert "held-by-transaction" in [cause.code for cause in await client.admin.subscriptions.explain(TOPIC, "s")]
    await (waiting.commit() if commits else waiting.abort())
    expected = [b"0"] * (not commits) + [b"1", b"2"] * (kind != "queue")
    assert await payloads(second, len(expected)) == expected
    await assert_silent(second)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_second_transaction_conflicts_with_a_hold(client, consume, kind):
    [message] = await take(await consume(kind))
    waiting = await hold(client, message)
    with pytest.raises(TransactionConflict, match="another transaction"):
        await acknowledge(client, message)
    await waiting.commit()
    assert await backlog(client) == 2


@pytest.mark.parametrize("kind", KINDS)
async def test_a_message_that_someone_else_has_acknowledged_conflicts(client, consume, broker, kind):
    consumer = await consume(kind)
    messages = await take(consumer, 3)
    [shard] = broker.served.of_topic(TOPIC)
    await shard.subscriptions["s"].ack(None, *((1, ()) if kind == "stream" else (0, [(0, 1)])))
    with pytest.raises(TransactionConflict, match="already acknowledged"):
        await acknowledge(client, *messages[2:] if kind == "stream" else messages)
    again = await take(consumer, 2)
    assert [(one.payload, one.redelivery_count) for one in again] == [(b"1", 0), (b"2", 0)]
    await acknowledge(client, *again)
    assert await backlog(client) == 0


@pytest.mark.parametrize("kind", KINDS)
async def test_a_seek_drops_holds_and_makes_earlier_messages_conflict(client, consume, kind):
    consumer = await consume(kind)
    first, second = await take(consumer, 2)
    waiting = await hold(client, first)
    await consumer.seek(EARLIEST)
    await waiting.commit()
    with pytest.raises(TransactionConflict):
        await acknowledge(client, second)
    assert (await backlog(client), await payloads(consumer, 3)) == (3, [b"0", b"1", b"2"])


async def test_an_ordinary_acknowledgement_of_a_stream_waits_for_an_earlier_transaction(client, consume):
    consumer = await consume("stream")
    first, second = await take(consumer, 2)
    waiting = await hold(client, first)
    dropped = consumer.ack(second)
    await waiting.abort()
    with pytest.raises(TransactionAborted):
        await dropped
    assert await backlog(client) == 3
    first, second = await take(consumer, 2)
    waiting = await hold(client, first)
    kept = consumer.ack(second)
    await waiting.commit()
    await kept
    assert await backlog(client) == 1


async def test_gaps_in_a_stream_cause_no_conflict(client, consume):
    async with client.producer(TOPIC) as producer:
        for number in range(3, 6):
            await publish_aborted(client, producer, b"aborted")
            await producer.send(b"%d" % number)
    for message in await take(await consume("stream"), 6):
        await acknowledge(client, message)
    assert await backlog(client) == 0


@pytest.mark.parametrize("commits", [True, False])
async def test_a_transaction_in_a_child_shard_covers_the_parent(client, consume, broker, commits):
    [parent] = broker.served.of_topic(TOPIC)
    await client.admin.topics.split(TOPIC, parent.shard_id)
    async with client.producer(TOPIC) as producer:
        await producer.send(b"3", key="k")
    consumer = await consume("stream")
    waiting = await hold(client, (await take(consumer, 4))[-1])
    assert len(parent.unsettled_tags()) == 1
    if commits:
        await waiting.commit()
        assert await backlog(client) == 0
    else:
        await waiting.abort()
        assert await payloads(consumer, 4) == [b"0", b"1", b"2", b"3"]


async def test_failed_transactions_count_toward_a_dead_letter(client, consume):
    consumer = await consume("queue", dead_letter=DeadLetter(after=2, topic=f"{TOPIC}.letters"))
    first, *rest = await take(consumer, 3)
    await acknowledge(client, *rest)
    await fail_with(client, first)
    await fail_with(client, *await take(consumer))
    async with client.reader(f"{TOPIC}.letters", create=True) as letters:
        assert await payloads(letters, 1) == [b"0"]


async def test_an_ack_timeout_stops_with_the_commit_and_conflicts_before_it(client, consume):
    consumer = await consume("queue", ack_timeout=PATIENCE_S)
    first, second = await take(consumer, 2)
    waiting = await hold(client, first)
    fetcher = first.batch.source
    assert first.id.offset not in fetcher._deadlines._usual
    fetcher.extend(second.batch, second.index, 0)
    await eventually(lambda: not fetcher.is_held(second.batch, second.index))
    with pytest.raises(TransactionConflict, match="ack timeout"):
        await acknowledge(client, second)
    await waiting.commit()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_new_owner_keeps_the_hold(cluster, broker, client, consume, kind):
    first = await consume(kind)
    waiting = await hold(client, *await take(first))
    await first.close()
    client._parts.brokers.learn([(await cluster.start_broker("broker1")).address])
    await cluster.kill(broker)
    await cluster.end_session(broker)
    second = await consume(kind)
    await waiting.commit()
    assert await payloads(second, 2) == [b"1", b"2"]


async def give_back(how: str, client, consumer, message: Message) -> None:
    if how == "transaction":
        with suppress(TransactionConflict, asyncio.CancelledError):
            async with client.transaction() as tx:
                tx.ack(message)
                if message.batch.source.is_held(message.batch, message.index):
                    raise asyncio.CancelledError  # Like a conflict, this does not count as an attempt.
    elif how == "exception":
        with suppress(LookupError):
            async with message:
                raise LookupError
    elif how == "nack":
        await consumer.nack(message.copy())
    else:
        await consumer.postpone(message, 0)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("how", ["nack", "postpone", "transaction", "exception"])
async def test_neither_its_block_nor_its_batch_acknowledges_a_returned_message(client, consume, how, is_late):
    consumer = await consume("queue", ack_timeout=3600)
    message, *others = await take(consumer, 3)
    fetcher = message.batch.source
    async with message:
        if is_late:
            fetcher.extend(message.batch, message.index, 0)
            await eventually(lambda: not fetcher.is_held(message.batch, message.index))
        await give_back(how, client, consumer, message)
        [again] = await take(consumer)
    for finished in (message.batch, *others):
        await consumer.ack(finished)
    for backlog in (1, 0):
        [cursor] = (await client.admin.subscriptions.describe(TOPIC, "s")).shards
        assert cursor.backlog_messages == backlog
        await consumer.ack(again)


async def test_an_id_from_before_a_failed_transaction_acknowledges_nothing(client, consume):
    consumer = await consume("stream")
    first, _, old = await take(consumer, 3)
    await fail_with(client, first)
    *_, new = await take(consumer, 3)
    for message, left in ((old, 3), (new, 0)):
        await consumer.ack(message.id)
        assert await backlog(client) == left


@pytest.mark.parametrize("commits", [False, True])
async def test_a_block_that_ends_during_the_commit_leaves_its_message_to_the_transaction(client, consume, commits):
    consumer = await consume("queue")
    message, *others = await take(consumer, 3)
    async with message:
        waiting = await hold(client, message)
    for other in others:
        await consumer.ack(other)
    if commits:
        await waiting.commit()
        assert await backlog(client) == 0
        await assert_silent(consumer)
    else:
        await waiting.abort()
        assert await payloads(consumer, 1) == [b"0"]


async def test_every_kept_form_of_an_id_names_its_delivery(client, consume):
    def forms(message: Message) -> list:
        id, whole, alone = pickle.loads(pickle.dumps((message.id, message, message.copy())))
        return [copy.copy(message.id), copy.deepcopy(message.id), id, whole.id, alone.id, message.id.receipt]

    consumer, outdated = await consume("stream"), []
    async with client.producer(TOPIC) as producer:
        await producer.send_many([b"3", b"4", b"5"], ["k"] * 3)
    for _ in range(2):
        *_, last = await take(consumer, 6)
        outdated += forms(last)
        await fail_with(client, last)
    messages = await take(consumer, 6)
    for id in outdated:
        await consumer.ack(id)
    assert await backlog(client) == 6
    for index, message in enumerate(messages):
        await consumer.ack(forms(message)[index])
        assert await backlog(client) == 5 - index


async def test_a_position_has_no_effect_until_it_is_received_again_and_is_then_refused(client, consume):
    consumer = await consume("stream")
    *_, last = await take(consumer, 3)
    await fail_with(client, last)
    for _ in range(3):
        await consumer.ack(str(last.id))
        assert await backlog(client) == 3
        await take(consumer)
    with pytest.raises(InvalidArgument, match=r"message\.id\.receipt"):
        consumer.ack(str(last.id))
    assert await backlog(client) == 3


async def test_a_transaction_of_another_task_does_not_cover_messages_that_it_does_not_name(client, consume):
    async def commit(*messages: Message) -> None:
        async with client.transaction() as tx:
            for message in messages:
                tx.ack(message)

    consumer = await consume("stream")
    *_, last = await take(consumer, 3)
    with pytest.raises(TransactionConflict, match="may be handling earlier messages"):
        await asyncio.create_task(commit(last))
    assert await backlog(client) == 3
    await asyncio.create_task(commit(*await take(consumer, 3)))
    assert await backlog(client) == 0


@pytest.mark.parametrize("kind", ["queue", "key-ordered"])
@pytest.mark.parametrize("how", ["abort", "transaction", "exception"])
async def test_a_returned_message_can_still_become_a_dead_letter(client, consume, kind, how):
    consumer = await consume(kind, dead_letter=DeadLetter(topic=f"{TOPIC}.letters"))
    *others, message = await take(consumer, 3)
    for other in others:
        await consumer.ack(other)
    await (fail_with(client, message) if how == "abort" else give_back(how, client, consumer, message))
    for _ in range(2):
        await consumer.dead_letter(message, "invalid")
        assert await backlog(client) == 0
    async with client.reader(f"{TOPIC}.letters", stop=LATEST) as letters:
        assert [(one.payload, one.properties["dead-letter.reason"]) async for one in letters] == [(b"2", "invalid")]


async def test_a_blocking_ack_of_a_position_ignores_what_is_received_after_the_call(broker, client):
    def work() -> None:
        with (
            sync.connect(broker.address, timeout=PATIENCE_S) as blocking,
            blocking.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer,
        ):
            _, old = next(consumer), next(consumer)
            with suppress(KeyError), blocking.transaction() as tx:
                tx.ack(old)
                raise KeyError
            next(consumer)
            assert consumer._queue.fetched
            received = threading.Event()
            consumer._portal().post(lambda: received.wait(PATIENCE_S))
            acknowledged = consumer.ack(str(old.id))
            next(consumer)
            received.set()
            acknowledged.result()

    await asyncio.to_thread(work)
    assert await backlog(client) == 3
