"""Transactions publish atomically: consumers get committed messages only, and every transaction ends."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext

import pytest
from structlog.testing import capture_logs

from magnetar.client import (
    EARLIEST,
    LATEST,
    Batching,
    Client,
    InvalidArgument,
    MessageTooLarge,
    OperationRefused,
    Producer,
    ProducerFenced,
    TransactionAborted,
    TransactionUnknown,
    connect,
    sync,
    transaction,
)
from magnetar.client._transport.broker_error import unavailable
from magnetar.managed_log import compactor
from magnetar.managed_log.cursors import transactions as parts
from magnetar.node.rpc import RpcError
from magnetar.transactions import id_shard, participants, records, requests
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.tags import slot_of_id, tag_of
from testing.broker_world import PATIENCE_S, TOPIC, batch, eventually
from testing.open_transaction import OpenTransaction, publish_aborted

OTHER = "public/default/other"


@pytest.fixture(autouse=True)
def quick_questions(monkeypatch) -> None:
    monkeypatch.setattr(participants, "ASK_AFTER_S", 0.02)
    monkeypatch.setattr(participants, "ASK_EVERY_S", 0.05)
    monkeypatch.setattr(participants, "CHECK_S", 0.01)


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
async def producer(client) -> AsyncIterator[Producer]:
    async with client.producer(TOPIC) as producer:
        yield producer


async def read(client: Client, topic: str = TOPIC) -> list[bytes]:
    async with asyncio.timeout(PATIENCE_S), client.reader(topic, stop=LATEST) as reader:
        return [message.payload async for message in reader]


async def opened(client: Client, producer: Producer, *payloads: bytes, **options) -> OpenTransaction:
    return await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, payloads), **options)


async def joined(client: Client, count: int = 1) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while len(await client.admin.transactions.list()) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def log_of(broker, topic: str = TOPIC):
    [shard] = broker.served.of_topic(topic)
    return shard.log


async def test_a_commit_publishes_to_several_topics_and_returns_the_ids(client, producer, broker):
    await client.admin.topics.create(OTHER, shards=3)
    async with client.producer(OTHER, batching=Batching(linger=60, max_messages=2)) as other:
        for _ in range(2):
            async with client.transaction() as tx:
                tx.send(producer, b"one", key="k", properties={"a": "b"})
                tx.send_many(other, [b"%d" % n for n in range(9)], list("abcdefghi"))
                tx.delete(producer, "k")
    async with client.reader(TOPIC, stop=LATEST) as first, client.reader(OTHER, stop=LATEST) as second:
        found = {one.id: one for reader in (first, second) async for one in reader}
    assert len(found) == 22
    assert [found[one].payload for one in tx.ids] == [b"one", *(b"%d" % n for n in range(9)), b""]
    assert (found[tx.ids[0]].properties, found[tx.ids[-1]].deleted) == ({"a": "b"}, True)
    [pooled] = client._parts.coordinator._pool
    assert pooled.number == 3
    assert broker.transactions.metrics.ended["committed"]._value.get() == 2


async def test_an_exception_in_the_block_sends_nothing(client, producer):
    async def fail() -> None:
        async with client.transaction() as tx:
            tx.send(producer, b"never")
            raise KeyError

    with pytest.raises(KeyError):
        await fail()
    assert (await producer.send(b"plain")).offset == 0


@pytest.mark.parametrize("kind", ["reader", "stream", "queue", "key-ordered"])
async def test_an_open_transaction_delays_later_messages_and_an_aborted_one_is_skipped(client, producer, kind):
    await producer.send(b"before")
    first, second = await opened(client, producer, b"a1", b"a2"), await opened(client, producer, b"c1")
    await producer.send(b"after")
    options = {"subscription": "s", "start": EARLIEST}
    if kind == "reader":
        receiver = client.reader(TOPIC)
    elif kind == "stream":
        receiver = client.stream_consumer(TOPIC, **options)
    else:
        receiver = client.queue_consumer(TOPIC, key_ordered=kind == "key-ordered", prefetch=10, **options)
    async with receiver:
        messages = [await receiver.receive()]
        await second.commit()
        with pytest.raises(TimeoutError):
            await receiver.receive(timeout=0.05)
        await first.abort()
        messages += [await receiver.receive(timeout=PATIENCE_S) for _ in range(2)]
        assert sorted((one.id.offset, one.payload) for one in messages) == [(0, b"before"), (3, b"c1"), (4, b"after")]
        if kind != "reader":
            await asyncio.gather(*map(receiver.ack, messages))
            assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 0
            await receiver.seek(EARLIEST)
            again = [(await receiver.receive(timeout=PATIENCE_S)).payload for _ in range(3)]
            assert sorted(again) == [b"after", b"before", b"c1"]


async def test_plain_and_transactional_messages_of_one_producer_share_an_entry_but_no_batch(client, producer):
    await publish_aborted(client, producer, b"warm")

    def collect(tx) -> None:
        tx.send(producer, b"aborted")
        asyncio.get_running_loop().call_soon(producer.send_nowait, b"before")

    send_all = transaction.Transaction._send

    async def with_neighbours(self, tag: bytes) -> None:
        producer.send_nowait(b"just before")
        asyncio.get_running_loop().call_soon(producer.send_nowait, b"just after")
        await send_all(self, tag)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transaction.Transaction, "_send", with_neighbours)
        await (await OpenTransaction.begin(client, collect)).abort()
    await producer.flush()
    assert sorted(await read(client)) == [b"before", b"just after", b"just before"]


async def test_readers_and_tables_wait_for_a_transaction_that_was_open_when_they_started(client, producer):
    waiting = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"undecided", key="a"))
    await producer.send(b"confirmed", key="b")

    async def table() -> dict:
        async with client.table(TOPIC) as view:
            return view.snapshot()

    reading = asyncio.gather(read(client), table())
    assert not (await asyncio.wait({reading}, timeout=0.1))[0]
    await waiting.abort()
    assert await reading == [[b"confirmed"], {"b": b"confirmed"}]


async def test_a_table_names_the_transaction_that_it_waits_for(client, producer, caplog, monkeypatch):
    monkeypatch.setattr("magnetar.client.table.STALLED_S", 0.1)
    waiting = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"undecided", key="a"))
    view = client.table(TOPIC)
    loading = asyncio.create_task(view.__aenter__())
    await eventually(lambda: waiting.id in caplog.text)
    await waiting.commit()
    assert dict(await loading) == {"a": b"undecided"}
    await view.close()
    assert caplog.text.count("waiting to load the table") == 1


async def test_a_reader_reaches_the_end_behind_a_long_run_of_aborted_messages(client, producer):
    await publish_aborted(client, producer, *[bytes(1000)] * 3000)
    assert await read(client) == []


async def test_peek_shows_neither_aborted_nor_undecided_messages(client, producer):
    await client.admin.subscriptions.create(TOPIC, "s", start=EARLIEST)
    await publish_aborted(client, producer, b"aborted")
    await producer.send(b"plain")
    waiting = await opened(client, producer, b"undecided")
    assert [one.message.payload for one in await client.admin.subscriptions.peek(TOPIC, "s")] == [b"plain"]
    await waiting.commit()


async def test_scheduled_messages_are_published_only_after_a_commit(client, producer):
    def later(payload: bytes):
        return OpenTransaction.begin(client, lambda tx: tx.send(producer, payload, deliver_after=0.05))

    aborted, committed = await later(b"aborted"), await later(b"committed")
    async with client.reader(TOPIC) as reader:
        with pytest.raises(TimeoutError):
            await reader.receive(timeout=0.2)
        await aborted.abort()
        await committed.commit()
        assert (await reader.receive(timeout=PATIENCE_S)).payload == b"committed"
    assert await read(client) == [b"committed"]


async def test_compaction_neither_keeps_nor_obeys_aborted_messages(client, broker):
    await client.admin.topics.create(TOPIC)
    await client.admin.topics.policy(TOPIC, cleanup="compact")
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
    async with client.producer(TOPIC) as producer:
        await producer.send(b"kept", key="a")
        await publish_aborted(client, producer, b"aborted", key="a")
        waiting = await OpenTransaction.begin(client, lambda tx: tx.delete(producer, "a"))
        await client.admin.topics.compact(TOPIC)
        await eventually(lambda: log_of(broker).record.compaction.compacted_to == 2)
        await waiting.abort()
    assert await read(client) == [b"kept"]
    assert (await client.admin.topics.compact(TOPIC, wait=True)).done
    stored = await log_of(broker).read(0, uncommitted=True)
    assert [one.first_offset for entry in stored for one in entry.batches] == [0]


@pytest.mark.parametrize("commits", [True, False])
async def test_a_child_removes_keys_from_its_parent_only_after_the_outcome(client, broker, commits, monkeypatch):
    monkeypatch.setattr(compactor, "REQUESTED_RETRY_S", 0)
    await client.admin.topics.create(TOPIC)
    await client.admin.topics.policy(TOPIC, cleanup="compact")
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
    async with client.producer(TOPIC) as producer:
        waiting = await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, [b"old", b"b"], ["a", "b"]))
        parent = log_of(broker)
        await client.admin.topics.split(TOPIC, parent.shard_id)
        await producer.send(b"new", key="a")
        children = [broker.served.get(one.shard_id) for one in (await broker.topics.get(TOPIC)).shards[1:]]
        [child] = [one.log for one in children if one is not None and one.log.end_offset > parent.end_offset]
        with capture_logs() as logged:
            for _ in range(compactor.FAILURES_REPORTED):
                child.compactor.request(child.end_offset)
                await child.compactor._task
        assert "the shard has messages of an open transaction" in child.compactor.problem
        assert not child.compactor.is_failing
        assert "compaction failed" not in [line["event"] for line in logged]
        await (waiting.commit() if commits else waiting.abort())
    assert (await client.admin.topics.compact(TOPIC, wait=True)).done
    assert await read(client) == ([b"b", b"new"] if commits else [b"new"])


async def test_nothing_of_an_open_transaction_is_trimmed_or_expired(client, producer, broker):
    waiting = await opened(client, producer, b"undecided")
    await client.admin.subscriptions.create(TOPIC, "latest")
    log = log_of(broker)
    log._appender.end_segment()
    await eventually(lambda: log.record.segments[0].messages == 1)
    assert await log.trim() == 0
    await client.admin.subscriptions.create(TOPIC, "earliest", start=EARLIEST)
    assert broker.served.get(log.shard_id).expiry.pass_below(1, log.keeping, spares_pending=False) == set()
    await waiting.commit()
    assert await read(client) == [b"undecided"]


# --- every transaction ends ---


async def test_the_transaction_of_a_dead_client_times_out_and_its_late_commit_is_refused(client, producer, broker):
    waiting = await opened(client, producer, b"late", timeout=PATIENCE_S)
    await joined(client)
    ids = await broker.transactions.coordinator.ids(client._parts.coordinator._slot)
    [record] = ids.busy()
    ids._tasks[record.id].cancel()
    ids._start_timeout(record, 0.01)
    assert await read(client) == []
    with pytest.raises(TransactionAborted, match="timed out"):
        await waiting.commit()
    assert any("timed out before its client committed" in notice for notice in broker.transactions.notices())


async def test_a_topic_without_subscriptions_names_the_transaction_that_delays_its_readers(client, producer):
    await producer.send(b"before")
    waiting = await opened(client, producer, b"one")
    await producer.send(b"behind")
    causes = {cause.code: cause for cause in await client.admin.subscriptions.explain(TOPIC)}
    assert (causes["open-transaction"].subscription, causes["open-transaction"].messages) == (None, 2)
    assert waiting.id in causes["open-transaction"].text
    await waiting.commit()
    assert await read(client) == [b"before", b"one", b"behind"]
    assert [cause.code for cause in await client.admin.subscriptions.explain(TOPIC)] == ["no-subscription"]


async def test_an_operator_sees_and_aborts_an_open_transaction(client, producer):
    admin = client.admin.transactions
    assert await admin.list() == []
    await client.admin.subscriptions.create(TOPIC, "s")
    waiting = await opened(client, producer, b"one", b"two")
    await joined(client)
    [listed] = await admin.list(TOPIC)
    assert (listed.id, listed.state, listed.timeout_s, listed.unsettled[0].topic) == (
        waiting.id,
        "open",
        PATIENCE_S,
        TOPIC,
    )
    assert await admin.list(OTHER) == []
    causes = {cause.code: cause for cause in await client.admin.subscriptions.explain(TOPIC, "s")}
    assert causes["open-transaction"].messages == 2
    assert waiting.id in causes["open-transaction"].text
    assert (await admin.abort(waiting.id)).abort_cause == "operator"
    assert await read(client) == []
    with pytest.raises(TransactionAborted, match="operator"):
        await waiting.commit()
    assert ((await admin.describe(waiting.id)).state, await admin.list()) == ("aborted", [])
    async with client.transaction():
        pass
    await admin.abort(waiting.id, release=True)
    for call in (admin.describe, admin.abort):
        with pytest.raises(OperationRefused, match="no such transaction"):
            await call(waiting.id)


async def test_a_committed_transaction_cannot_be_aborted(client, producer):
    done = await opened(client, producer, b"kept")
    await done.commit()
    await done.abort()
    with pytest.raises(OperationRefused, match="no open transaction"):
        await client.admin.transactions.abort(done.id)
    assert await read(client) == [b"kept"]


async def test_a_transaction_with_an_expired_id_is_aborted_and_the_next_one_succeeds(client, producer, cluster, broker):
    async def commit(payload: bytes) -> None:
        async with client.transaction() as tx:
            tx.send(producer, payload)

    await commit(b"first")
    ids = await broker.transactions.coordinator.ids(client._parts.coordinator._slot)
    [record] = ids.records.values()
    ids.records[record.id] = records.replace(record, used_us=record.used_us - records.NATIVE_IDLE_US)
    ids._expired_at -= id_shard.EXPIRE_EVERY_S
    ids._forget_idle()
    await eventually(lambda: not ids.records)
    with pytest.raises(TransactionAborted, match="expired"):
        await commit(b"second")
    await commit(b"third")
    assert await read(client) == [b"first", b"third"]


async def test_an_invented_tag_delays_the_shard_briefly_and_a_malformed_one_is_refused(client, calls, produce):
    shard_id = (await calls.resolve()).shards[0].shard_id
    async with produce() as stream:
        await stream.open(shard_id)
        for previous, tag in ((-1, tag_of(b"i" * 16, 7)), (0, b""), (1, b"short")):
            frame = broker_pb2.ProduceBatches(handles=[1], batches=[batch(previous + 1, previous)], tags=[tag])
            await stream.send(batches=frame)
        assert (await stream.error()).error.reason == common_pb2.ERROR_REASON_MALFORMED
    async with client.reader(TOPIC, stop=LATEST) as reader:
        assert [message.id.offset async for message in reader] == [1]


async def test_a_cancelled_commit_is_aborted(client, producer, broker, monkeypatch):
    async def never(self) -> None:
        await asyncio.Event().wait()

    async def commit() -> None:
        async with client.transaction() as tx:
            tx.send(producer, b"cancelled")

    monkeypatch.setattr(transaction.TransactionSends, "confirmed", never)
    committing = asyncio.create_task(commit())
    await eventually(lambda: any(shard.unsettled_tags() for shard in broker.served))
    committing.cancel()
    assert await read(client) == []


@pytest.mark.parametrize("lost", [1, None])
async def test_a_lost_response_to_a_commit_is_never_reported_as_an_abort(client, producer, monkeypatch, lost):
    rpc, ends = client._parts.rpc, []
    call = rpc.call

    async def losing(address, method, request, timeout_s):
        response = await call(address, method, request, PATIENCE_S)
        if method.endswith("EndTransaction") and (ends.append(method) or lost is None or len(ends) <= lost):
            raise unavailable("the response was lost")
        return response

    monkeypatch.setattr(rpc, "call", losing)
    waiting = await opened(client, producer, b"once")
    if lost:
        await waiting.commit()
    else:
        with pytest.raises(TransactionUnknown):
            await waiting.tx._coordinator.commit(waiting.transaction, waiting.tx._participants(), 0)
        monkeypatch.undo()
        await waiting.forget()
    assert await read(client) == [b"once"]


async def test_a_fenced_producer_aborts_the_whole_transaction(client, producer):
    async def commit(old: Producer) -> None:
        async with client.transaction() as tx:
            tx.send(producer, b"one")
            tx.send(old, b"two")

    async with client.producer(OTHER, name="n") as old, client.producer(OTHER, name="n"):
        with pytest.raises(ProducerFenced):
            await commit(old)
    assert await read(client) == await read(client, OTHER) == []


async def test_the_rest_commits_if_a_topic_is_deleted(client, producer):
    async with client.producer(OTHER) as other:
        waiting = await OpenTransaction.begin(client, lambda tx: (tx.send(producer, b"kept"), tx.send(other, b"gone")))
    await client.admin.topics.delete(OTHER)
    await waiting.commit()
    assert (await read(client), await client.admin.transactions.list()) == ([b"kept"], [])


# --- splits and new owners ---


@pytest.mark.parametrize("commits", [True, False])
async def test_a_split_does_not_wait_for_a_transaction_and_keys_stay_in_order(client, producer, broker, commits):
    waiting = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"parent", key="k"))
    await client.admin.topics.split(TOPIC, log_of(broker).shard_id)
    await producer.send(b"child", key="k")
    async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
        with pytest.raises(TimeoutError):
            await consumer.receive(timeout=0.1)
        await (waiting.commit() if commits else waiting.abort())
        expected = [b"parent", b"child"] if commits else [b"child"]
        assert [(await consumer.receive(timeout=PATIENCE_S)).payload for _ in expected] == expected


@pytest.mark.slow
@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize("crashes", [True, False])
async def test_a_new_owner_knows_the_committed_aborted_and_open_messages(cluster, broker, crashes, splits):
    second = await cluster.start_broker("broker1")
    async with connect(f"{broker.address},{second.address}", timeout=PATIENCE_S) as client:
        async with client.producer(TOPIC) as producer:
            await (await opened(client, producer, b"committed")).commit()
            await publish_aborted(client, producer, b"aborted")
            to_commit, to_abort = await opened(client, producer, b"commits"), await opened(client, producer, b"aborts")
            await (await opened(client, producer, b"behind")).commit()
        if splits:
            await client.admin.topics.split(TOPIC, to_commit.tx._participants().pop()[1])
        for number in range(2, 4):
            old = list(cluster.brokers)
            client._parts.brokers.learn([(await cluster.start_broker(f"broker{number}")).address])
            for one in old:
                if crashes:
                    await cluster.kill(one)
                    await cluster.end_session(one)
                else:
                    cluster.brokers.remove(one)
                    await one.stop()
            if number == 2:
                await to_commit.commit()
                await to_abort.abort()
            assert await read(client) == [b"committed", b"commits", b"behind"]


# --- limits and bad input ---


async def test_misuse_is_refused_at_once(client, producer, broker, monkeypatch):
    monkeypatch.setattr(transaction, "TRANSACTION_BYTES_MAX", 100)
    await producer.send(b"input")
    async with connect(broker.address) as second, second.producer(TOPIC) as foreign, client.reader(TOPIC) as reader:
        async with client.transaction() as tx:
            with pytest.raises(InvalidArgument, match="own client"):
                tx.send(foreign, b"x")
            with pytest.raises(InvalidArgument, match="reader"):
                tx.ack(await reader.receive())
            with pytest.raises(MessageTooLarge):
                tx.send(producer, bytes(101))
            with pytest.raises(InvalidArgument, match="after the commit"):
                _ = tx.ids
        assert tx.ids == []
    with pytest.raises(InvalidArgument, match="inside its"):
        tx.send(producer, b"x")
    with pytest.raises(InvalidArgument, match="only once"):
        await tx.__aenter__()
    for timeout in (301, 0, float("nan"), "5"):
        with pytest.raises(InvalidArgument, match="5 minutes"):
            client.transaction(timeout=timeout)
    async with client.producer(TOPIC, name="numbered") as numbered:
        await numbered.send(b"x", sequence=1)
        with pytest.raises(InvalidArgument, match="sequence="):
            await opened(client, numbered, b"y")
        assert numbered.pending_bytes == 0


async def test_a_transaction_with_too_many_shards_is_aborted(client, producer, monkeypatch):
    monkeypatch.setattr(records, "PARTICIPANTS_MAX", 1)
    async with client.producer(OTHER) as other:
        waiting = await OpenTransaction.begin(client, lambda tx: (tx.send(producer, b"a"), tx.send(other, b"b")))
        with pytest.raises(InvalidArgument, match="too many shards"):
            await waiting.commit()
    assert await read(client) == await read(client, OTHER) == []


async def test_a_shard_with_too_many_open_transactions_makes_the_next_one_wait(client, producer, broker, monkeypatch):
    monkeypatch.setattr(parts, "PARTS_MAX", 1)
    first = await opened(client, producer, b"first")
    second = asyncio.create_task(opened(client, producer, b"second"))
    await eventually(lambda: producer._router._row[0].quota is not None)
    await first.commit()
    await (await second).commit()
    assert await read(client) == [b"first", b"second"]


async def test_the_blocking_client_publishes_and_acknowledges_atomically(client, producer, broker):
    await producer.send_many([b"1", b"2"])

    def work() -> list:
        ids = []
        with (
            sync.connect(broker.address) as blocking,
            blocking.producer(OTHER) as output,
            blocking.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer,
        ):
            for fails in (True, False, False):
                message = consumer.receive(timeout=PATIENCE_S)
                with pytest.raises(KeyError) if fails else nullcontext(), blocking.transaction() as tx:
                    tx.ack(message)
                    tx.send(output, message.payload * 2)
                    if fails:
                        raise KeyError
                ids += [] if fails else tx.ids
            assert blocking.admin.transactions.list() == []
        return [one.offset for one in ids]

    assert await asyncio.to_thread(work) == [0, 1]
    assert await read(client, OTHER) == [b"11", b"22"]


async def test_only_the_principal_of_an_id_can_end_its_transaction(client, producer, broker) -> None:
    stored = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"mine"))
    tag = stored.transaction.tag
    ids = await broker.transactions.coordinator.ids(slot_of_id(tag))
    for outcome in (records.State.ABORTED, records.State.COMMITTED):
        with pytest.raises(RpcError, match="belongs to another client"):
            await requests.end(ids, tag, "token:another", outcome, frozenset())
    await stored.commit()
    assert await read(client) == [b"mine"]
