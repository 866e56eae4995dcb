"""The shared client's asynchronous reader, against a real server."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from magnetar.client import LATEST, After, ClientClosed, InvalidArgument, TopicNotFound
from magnetar.client.app import shared
from magnetar.client.testing import standalone
from testing.broker_world import PATIENCE_S, eventually

pytestmark = pytest.mark.process


@dataclass
class Step:
    percent: int


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
def app(server):
    yield (client := shared(server))
    client.close()


async def test_a_reader_relays_one_key_and_resumes_after_an_id(app):
    steps = app.producer("steps", schema=Step)
    async with app.reader("steps", key="job", schema=Step) as reader:
        with pytest.raises(TimeoutError):
            await reader.receive(0.01)
        for percent in range(6):
            await steps.asend(Step(percent), key="other" if percent % 2 else "job")
        first = await reader.receive(PATIENCE_S)
    assert (first.value, first.key, reader.topic) == (Step(0), "job", "public/default/steps")
    async with app.reader("steps", key="job", start=After(str(first.id)), stop=LATEST, schema=Step) as reader:
        assert [message.value async for message in reader] == [Step(2), Step(4)]
    async with app.reader("steps", stop=LATEST) as reader:
        assert len([message async for message in reader]) == 6
    with pytest.raises(ClientClosed, match="not open"):
        await reader.receive()


async def test_cancelled_calls_lose_no_message(app):
    async def send():
        for number in range(50):
            await app.producer("numbers").asend(b"%d" % number, key="job")

    received = []
    async with asyncio.timeout(PATIENCE_S), app.reader("numbers", key="job") as reader, asyncio.TaskGroup() as tasks:
        tasks.create_task(send())
        while len(received) < 50:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.0005):
                    received.append(int((await reader.receive()).payload))
    assert received == list(range(50))


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_task_that_is_cancelled_again_and_again_leaves_no_reader_open(app, is_open):
    reader = app.reader("left", key="job")

    async def relay():
        async with reader:
            await reader.receive()

    task = asyncio.create_task(relay())
    await asyncio.sleep(0)
    await eventually(lambda: not is_open or reader._taking is not None)
    while task.cancel():  # noqa: ASYNC110
        await asyncio.sleep(0)
    await eventually(lambda: reader._opening.done() and not app._connection._calls)


async def test_failures_reach_the_caller(app):
    with pytest.raises(TopicNotFound):
        await app.reader("missing", create=False).__aenter__()
    with pytest.raises(InvalidArgument, match="async with"), app.reader("closed"):
        pass
    async with app.reader("closed", key="job") as reader:
        waiting = asyncio.create_task(reader.receive(PATIENCE_S))
        await asyncio.to_thread(app.close)
        with pytest.raises(ClientClosed):
            await waiting
    assert not app._connection._calls


def test_an_async_handler_can_read_in_the_loop_of_the_client(app):
    jobs, found = app.queue_consumer("jobs", subscription="workers"), []

    async def handle(message):
        async with app.reader("jobs", key=message.key, stop=LATEST) as reader:
            found.extend([one.payload async for one in reader])
        jobs.stop()

    app.producer("jobs").send(b"1", key="job")
    app.run({jobs: handle})
    assert found == [b"1"]
