"""Requests and replies, with real clients and a broker in this process."""

import asyncio
import pickle
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.duration_pb2 import Duration
from pydantic import BaseModel

from magnetar.client import (
    LATEST,
    Backoff,
    ClientClosed,
    DeadLetter,
    InvalidArgument,
    MagnetarError,
    MessageTooLarge,
    OperationRefused,
    RequestFailed,
    Schema,
    SchemaMismatch,
    connect,
    sync,
    testing,
)
from magnetar.client._requests import caller, on_demand
from magnetar.client.app import shared
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.wire.names import REPLY_TO_PROPERTY, principal_digest, replies_of
from testing.broker_fixtures import broker, cluster
from testing.broker_world import eventually

__all__ = ["broker", "cluster"]

JOBS = "public/default/jobs"
REPLIES = replies_of(JOBS, principal_digest("anonymous"))


class Job(BaseModel):
    pages: int


@dataclass
class Result:
    words: int


@pytest.fixture
async def client(broker):
    async with connect(broker.address) as client:
        yield client


@pytest.fixture
async def queue(client):
    async with client.queue_consumer(JOBS, subscription="workers") as queue:
        yield queue


@asynccontextmanager
async def working(client, handle, **options):
    async with client.queue_consumer(JOBS, subscription="workers", **options) as queue:
        worker = asyncio.create_task(queue.run(handle, stop_on=()))
        yield queue
        queue.stop()
        await worker


async def shout(message):
    await message.areply(message.payload.upper())


async def topics_of(client):
    return await client.admin.topics.list()


@pytest.mark.parametrize("handle", [shout, lambda message: message.reply(message.payload.upper())])
async def test_each_caller_gets_its_own_reply_and_all_share_one_topic(broker, client, handle):
    words = [b"word%d" % number for number in range(40)]
    async with working(client, handle), connect(broker.address) as other:
        calls = [(client, other)[number % 2].request("jobs", word) for number, word in enumerate(words)]
        assert await asyncio.gather(*calls) == [word.upper() for word in words]
    assert await topics_of(client) == [JOBS, REPLIES]
    assert not await client.admin.subscriptions.list(REPLIES)


async def test_late_and_repeated_replies_reach_no_other_request(client, queue):
    first = asyncio.create_task(client.request(JOBS, b"first", key="ann", properties={"a": "b"}))
    late = await queue.receive()
    assert (late.key, late.properties["a"]) == ("ann", "b")
    first.cancel()
    for word in (b"second", b"third"):
        waiting = asyncio.create_task(client.request(JOBS, word))
        message = await queue.receive()
        await late.areply(b"late")
        await message.copy().areply(word)
        await message.areply(b"again")
        assert await waiting == word
        late = message


async def test_a_timeout_says_whether_the_job_may_still_run(broker, cluster, client):
    async with working(client, shout):
        await client.request(JOBS, b"a")
    with pytest.raises(TimeoutError, match=r"within 1 s, and the job may still run.* id=`\d+:1`"):
        await client.request(JOBS, b"b", timeout=1)
    await cluster.kill(broker)
    with pytest.raises(TimeoutError, match="the job may be stored and may still run"):
        await client.request(JOBS, b"c", timeout=0.05)
    with pytest.raises(TimeoutError, match="the job was not sent"):
        await client.request("other", b"d", timeout=0.05)
    await cluster.end_session(broker)
    await cluster.start_broker(listen=broker.address)


async def test_a_request_survives_its_broker_and_its_worker(broker, cluster, client):
    async with connect(broker.address) as lost, lost.queue_consumer(JOBS, subscription="workers") as queue:
        waiting = asyncio.create_task(client.request(JOBS, b"a"))
        await queue.receive()
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker(listen=broker.address)
    async with connect(successor.address) as other, working(other, shout):
        assert await waiting == b"A"


async def test_the_caller_waits_through_retries_and_learns_of_a_dead_letter(client):
    async def handle(message):
        if message.payload == b"bad" or not message.redelivery_count:
            raise ValueError("no such page")
        await shout(message)

    async with working(client, handle, dead_letter=DeadLetter(after=2), redelivery=Backoff(0.01, 0.01)):
        assert await client.request(JOBS, b"good") == b"GOOD"
        with pytest.raises(RequestFailed, match=r"dead letter: ValueError.*subscription=`workers`") as failed:
            await client.request(JOBS, b"bad")
    assert pickle.loads(pickle.dumps(failed.value)).reason == "ValueError: no such page"


async def test_a_worker_that_is_closing_still_reports_its_dead_letter(broker, client):
    async with connect(broker.address) as other:
        queue = await other.queue_consumer(JOBS, subscription="workers", dead_letter=DeadLetter()).__aenter__()
        waiting = asyncio.create_task(client.request(JOBS, b"a"))
        queue.dead_letter(await queue.receive(), "unreadable")
    with pytest.raises(RequestFailed, match="unreadable"):
        await waiting


async def test_requests_and_replies_can_be_typed(client):
    values = [Result(3), {"a": [1]}, Job(pages=2), Duration(seconds=3, nanos=1)]
    async with working(client, lambda message: message.reply(values[message.value.pages]), schema=Job):
        for pages, value in enumerate(values):
            assert await client.request(JOBS, Job(pages=pages), schema=Job, reply_schema=type(value)) == value
        assert await client.request(JOBS, {"pages": 0}, schema=Job) == b'{"words":3}'
        with pytest.raises(SchemaMismatch, match="pages"):
            await client.request(JOBS, Job(pages=0), schema=Job, reply_schema=Job)


async def test_invalid_requests_send_no_job(client, queue):
    for topic, payload, options, error in [
        (JOBS, "text", {}, InvalidArgument),
        (JOBS, b"", {"timeout": 0}, InvalidArgument),
        (JOBS, b"", {"properties": {"a": 1}}, InvalidArgument),
        (JOBS, b"", {"reply_schema": Schema.avro('"int"')}, InvalidArgument),
        (JOBS, bytes(6 << 20), {}, MessageTooLarge),
        ("x" * 209, b"", {}, InvalidArgument),
    ]:
        with pytest.raises(error):
            await client.request(topic, payload, **options)
    assert (await client.admin.subscriptions.describe(JOBS, "workers")).backlog_messages == 0


async def test_requests_are_refused_while_older_brokers_may_run(client, monkeypatch):
    assert FEATURE_LEVELS[SAFE_DEFAULTS] == caller.FEATURE_LEVEL
    monkeypatch.setattr(caller, "FEATURE_LEVEL", 1000)
    with pytest.raises(OperationRefused, match="cluster level --raise"):
        await client.request(JOBS, b"a")
    assert await topics_of(client) == []


async def test_a_forged_address_makes_a_worker_publish_nothing(client, queue):
    await client.admin.topics.create("payments")
    addresses = ["payments", "public/default/payments", f"../payments.{'0' * 32}.{'0' * 32}", ".".join(["0" * 32] * 3)]
    async with client.producer(JOBS) as producer:
        for properties in [None, *({REPLY_TO_PROPERTY: address} for address in addresses)]:
            await producer.send(b"a", properties=properties)
            await shout(await queue.receive())
    assert await topics_of(client) == [JOBS, "public/default/payments"]
    async with client.reader("payments", stop=LATEST) as reader:
        assert [message async for message in reader] == []


async def test_misplaced_replies_are_refused(client, queue):
    waiting = asyncio.create_task(client.request(JOBS, b"a"))
    message = await queue.receive()
    with pytest.raises(InvalidArgument, match="areply"):
        message.reply(b"a")
    with pytest.raises(InvalidArgument, match="process that has received it"):
        await pickle.loads(pickle.dumps(message)).areply(b"a")
    await client.close()
    with pytest.raises(ClientClosed, match="may still run"):
        await waiting
    with pytest.raises(ClientClosed):
        await asyncio.to_thread(message.reply, b"a")


async def test_replies_are_deleted_after_minutes_whatever_the_namespace_keeps(broker, cluster, client):
    async def stored():
        async with client.reader(REPLIES, stop=LATEST) as reader:
            return [message.payload async for message in reader]

    await client.admin.namespaces.policy("public/default", retention=timedelta(days=30))
    async with working(client, shout):
        for word in (b"a", b"b", b"c", b"d"):  # The topic is never idle for long.
            await client.request(JOBS, word)
            cluster.ahead_us += 301_000_000
        await client.request(JOBS, b"e")
    await broker.stop()  # An open log does not follow a jump of the clock.
    successor = await cluster.start_broker(listen=broker.address)
    await stored()
    for shard in list(successor.served):
        await shard.log.trim()
    assert await stored() in ([b"C", b"D", b"E"], [b"D", b"E"])


async def test_patterns_and_exports_leave_the_replies_out(client):
    async with working(client, shout):
        await client.request(JOBS, b"a")
    async with client.stream_consumer("jobs*", subscription="audit"):
        assert not await client.admin.subscriptions.list(REPLIES)
    assert list((await client.admin.definitions.export())._topics) == [JOBS]


async def test_requests_continue_after_the_reply_topic_is_deleted(client, queue):
    waiting = asyncio.create_task(client.request(JOBS, b"a"))
    await shout(await queue.receive())
    assert await waiting == b"A"
    waiting = asyncio.create_task(client.request(JOBS, b"b"))
    orphan = await queue.receive()
    await client.admin.topics.delete(REPLIES)
    with pytest.raises(MagnetarError, match="may still run"):
        await waiting
    waiting = asyncio.create_task(client.request(JOBS, b"c"))
    await shout(await queue.receive())
    assert await waiting == b"C"
    await shout(orphan)


async def test_idle_readers_and_producers_are_closed(client, monkeypatch):
    monkeypatch.setattr(on_demand, "IDLE_S", 0.01)
    for word in (b"a", b"b"):
        async with working(client, shout):
            assert await client.request(JOBS, word) == word.upper()
        await eventually(lambda: not client._lifetime.children)


async def test_blocking_and_shared_clients_request_and_reply(broker):
    app = shared(broker.address)
    jobs = app.queue_consumer(JOBS, subscription="workers")

    async def delegate(message):  # It runs in the shared client's own event loop.
        await message.areply(await app.arequest(JOBS, b"inner") if message.payload == b"outer" else b"done")

    def in_receive_loop():
        with (
            sync.connect(broker.address) as client,
            client.queue_consumer(JOBS, subscription="workers") as queue,
            queue.receive() as message,
        ):
            message.reply(b"loop")

    def call():
        with sync.connect(broker.address) as client:
            return client.request(JOBS, b"a")

    try:
        assert await asyncio.gather(asyncio.to_thread(call), asyncio.to_thread(in_receive_loop)) == [b"loop", None]
        waiting = asyncio.create_task(asyncio.to_thread(app.request, JOBS, b"a"))
        while not await asyncio.to_thread(testing.drain, jobs, shout):
            pass
        assert await waiting == b"A"
        worker = asyncio.create_task(asyncio.to_thread(app.run, {jobs: delegate}))
        assert await app.arequest(JOBS, b"outer") == b"done"
        jobs.stop()
        await worker
    finally:
        await asyncio.to_thread(app.close)


async def test_a_built_message_records_its_replies():
    message = testing.message(Job(pages=1))
    message.reply(Result(1))
    await message.areply(b"b")
    with pytest.raises(SchemaMismatch):
        message.reply({"at": datetime.now(UTC)})
    with pytest.raises(InvalidArgument, match="encode"):
        message.reply("text")
    assert (testing.replies(message), testing.replies(testing.message(b""))) == ([Result(1), b"b"], [])
