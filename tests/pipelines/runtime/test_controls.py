"""Pipelines whose subscriptions are paused or limited."""

import asyncio
import json
import time

import pytest
from pipelines.runtime.test_running import (  # noqa: F401
    PATIENCE_S,
    check_counts,
    client,
    counting,
    finish,
    publish,
    read,
    server,
    short_pauses,
)

from magnetar.client import EARLIEST
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import end_offsets, sources
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._sql import watermark
from magnetar.pipelines._tools.admin import describe_pipeline, reset_pipeline

# ruff: noqa: F811

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def frequent_counts(monkeypatch):
    monkeypatch.setattr(sources, "COUNT_S", 0.1)


async def subscription_of(client, topic):
    [name] = (await client.admin.topics.describe(topic)).subscriptions
    return topic, name


async def until(holds):
    async with asyncio.timeout(PATIENCE_S):
        while not await holds():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_run_to_the_end_of_the_input_waits_for_the_end_of_the_pause_and_says_so(client):
    pipeline, lines, subscriptions = counting("held"), asyncio.Queue(), client.admin.subscriptions
    await publish(client, "held-in", 5)
    await finish(client, pipeline)
    names = await subscription_of(client, "held-in")
    await subscriptions.pause(*names)
    await subscriptions.limit(*names, rate=40)
    await publish(client, "held-in", 20, first=5)
    running = asyncio.create_task(finish(client, pipeline, report=lines.put_nowait))
    while "subscriptions resume" not in await asyncio.wait_for(lines.get(), PATIENCE_S):
        pass
    assert not (await asyncio.wait([running], timeout=0.5))[0]
    found = await describe_pipeline(client, "held")
    assert (found.lag_messages, ["paused" in one for one in found.waiting_for]) == (20, [True])
    await subscriptions.resume(*names)
    await running
    assert lines.empty()
    check_counts(await read(client, "held-out"), 25)


async def test_a_reset_keeps_the_pause_and_the_rate(client):
    subscriptions = client.admin.subscriptions
    await publish(client, "again-in", 5)
    await finish(client, counting("again"))
    former = await subscription_of(client, "again-in")
    await subscriptions.limit(*former, rate=40)
    until_then = (await subscriptions.pause(*former, duration="1h")).paused.until
    await reset_pipeline(client, "again", EARLIEST)
    found = await subscriptions.describe(*await subscription_of(client, "again-in"))
    assert (found.subscription != former[1], found.rate) == (True, 40)
    assert abs((found.paused.until - until_then).total_seconds()) < PATIENCE_S


async def test_a_long_pause_closes_no_window_before_its_rows_have_arrived(client, monkeypatch):
    pipeline, at = Pipeline("open"), int(time.time())
    pipeline.stream("open-in", name="clicks", time="at", late="0 seconds")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 second", to="open-out")
    monkeypatch.setattr(watermark, "IDLE_S_MIN", 3600.0)
    await client.admin.topics.create("open-out")
    instance = PipelineRun(client, pipeline)

    async def is_behind(messages):
        return instance.statistics.behind == messages

    async with client.producer("open-in") as producer:
        await producer.send(b'{"at": %d}' % at)
        running = asyncio.create_task(instance.run())
        await until(lambda: is_behind(0))
        names = await subscription_of(client, "open-in")
        await client.admin.subscriptions.pause(*names)
        await producer.send(b'{"at": %d}' % at)
        await until(lambda: is_behind(1))
        with monkeypatch.context() as impatient:
            impatient.setattr(end_offsets, "GIVEN_UP_S", 0.2)
            impatient.setattr(watermark, "IDLE_S_MIN", 0.2)
            await asyncio.sleep(2)
        await client.admin.subscriptions.resume(*names)
        await producer.send(b'{"at": %d}' % (at + 1))
    await until(lambda: read(client, "open-out"))
    instance.stop()
    await running
    assert json.loads((await read(client, "open-out"))[0].payload) == {"rows": 2}
