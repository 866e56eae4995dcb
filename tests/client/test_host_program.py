"""The client leaves its host program intact, and accepts values as the command line prints them."""

import asyncio
import os
import signal
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta

import pytest

from magnetar.client import EARLIEST, LATEST, After, Backoff, ClientClosed, InvalidArgument, MessageId, TopicNotFound
from magnetar.client._consumer.stop_signals import calling_on
from magnetar.client._core.dead_letters import reason_of
from magnetar.client._producer.scheduled import due_time_us
from magnetar.client.positions import parsed_position
from magnetar.wire.names import may_be_typo


@pytest.fixture
def heard():
    heard = []
    former = signal.signal(signal.SIGTERM, lambda *_: heard.append("host"))
    yield heard
    signal.signal(signal.SIGTERM, former)


@pytest.fixture
async def jobs(client, cluster):
    cluster.create("jobs")
    async with client.producer("jobs") as producer:
        return await producer.send_many([b"1", b"2"], ["ann", "ann"])


def test_a_signal_reaches_the_worker_and_the_host(heard):
    with calling_on([signal.SIGTERM], lambda: heard.append("worker")):
        signal.raise_signal(signal.SIGTERM)
    assert heard == ["worker", "host"]


def test_a_handler_that_the_host_installs_later_is_kept(heard):
    with calling_on([signal.SIGTERM], lambda: None):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_gets_the_handler_of_the_host(heard):
    host = signal.getsignal(signal.SIGTERM)
    with calling_on([signal.SIGTERM], lambda: None):
        if (child := os.fork()) == 0:
            is_blocked = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ())
            os._exit(is_blocked or signal.getsignal(signal.SIGTERM) is not host)
    assert os.waitpid(child, 0)[1] == 0


async def test_each_handler_starts_with_the_context_of_the_run_call(client, jobs):
    user, seen = ContextVar("user"), []
    user.set("nobody")

    async def handle(message):
        seen.append(user.get())
        user.set("ann")
        await asyncio.sleep(0)
        if len(seen) == 2:
            queue.stop()

    async with client.queue_consumer("jobs", subscription="w", start=EARLIEST, key_ordered=True, prefetch=9) as queue:
        await queue.run(handle)
    assert seen == ["nobody", "nobody"]


async def test_the_ack_timeout_cancels_the_coroutine_of_a_lambda(client, jobs):
    async def handle(message):
        try:
            await asyncio.Event().wait()
        finally:
            queue.stop()

    async with client.queue_consumer(
        "jobs", subscription="w", start=EARLIEST, ack_timeout="0.1s", redelivery=Backoff(0.1)
    ) as queue:
        await asyncio.wait_for(queue.run(lambda message: handle(message)), 10)


async def test_cancelling_all_tasks_is_reported_as_the_cause(client, jobs):
    before = asyncio.all_tasks()
    async with client.producer("jobs") as producer:
        await producer.send(b"3")
        tasks = {task for task in asyncio.all_tasks() - before if "ShardProducer" in task.get_name()}
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        with pytest.raises(ClientClosed, match="cancelled the client's background tasks"):
            await producer.send(b"4")


def test_the_reason_of_a_dead_letter_names_the_errors_in_a_group():
    group = ExceptionGroup("outer", [ExceptionGroup("inner", [ValueError("no price")]), OSError()])
    assert reason_of(group) == "ValueError: no price; OSError"


def test_values_are_accepted_as_text():
    noon = datetime(2020, 1, 2, 12, tzinfo=UTC)
    texts = ["earliest", "latest", "7:88", "2020-01-02 12:00", "2020-01-02 12:00:00 UTC", "2020-01-02T13:00+01:00"]
    assert [parsed_position(text) for text in texts] == [EARLIEST, LATEST, MessageId(7, 88), noon, noon, noon]
    assert After("7:88") == After(MessageId(7, 88))
    assert Backoff("1s", timedelta(minutes=2)) == Backoff(1, 120)
    assert due_time_us("2020-01-02 12:00", None) == due_time_us(noon, None)
    with pytest.raises(InvalidArgument, match="a position must be"):
        parsed_position("1767225600000")


async def test_a_reader_starts_at_an_id_given_as_text(client, jobs):
    async with client.reader("jobs", start=str(jobs[1]), stop=LATEST) as reader:
        assert [message.payload async for message in reader] == [b"2"]


async def test_a_sequence_may_follow_unnumbered_messages_unless_it_could_be_a_duplicate(client, cluster):
    cluster.create("orders")
    async with client.producer("orders", name="shop") as producer:
        for _ in range(10):
            producer.send_nowait(b"plain")
        with pytest.raises(InvalidArgument, match="flush"):
            producer.send_nowait(b"early", sequence=900)
        with pytest.raises(InvalidArgument, match="taken for a duplicate"):
            await producer.send(b"low", sequence=9)
        assert (await producer.send(b"numbered", sequence=900)).offset == 10
        with pytest.raises(InvalidArgument, match="taken for a duplicate"):
            await producer.send(b"lower", sequence=5)


async def test_a_reader_without_a_stop_creates_its_topic(client):
    with pytest.raises(TopicNotFound):
        await client.reader("later", create=False).__aenter__()
    async with client.reader("later") as reader, client.producer("later", create=False) as producer:
        await producer.send(b"1")
        assert (await reader.receive(10)).payload == b"1"


def test_numbered_topics_and_topics_of_other_tenants_are_not_taken_for_typos():
    assert may_be_typo("a/b/ordrs", "a/b/orders")
    assert not may_be_typo("a/b/device-10", "a/b/device-1")
    assert not any(may_be_typo(f"a/b/{name}", "a/b/jobs") for name in ("jobs2", "jobs-2", "jobs.v2"))
    assert not may_be_typo("a/b/orders", "other/b/orders")
