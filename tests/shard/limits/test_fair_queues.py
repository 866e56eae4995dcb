"""Fair queues, limits per key and idle workers, as Python consumers experience them."""

import asyncio
from collections import Counter

import pytest
from shard.limits.test_subscription_controls import JOBS, ORDERS, Jobs, causes, fill, working

from magnetar.client import connect
from magnetar.client._consumer import buffer_watch
from magnetar.client.consumer import core_of
from testing.broker_world import PATIENCE_S, eventually


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        yield client


async def send(client, keys, first=0):
    async with client.producer("jobs") as producer:
        await producer.send_many([b"%d" % number for number in range(first, first + len(keys))], keys=keys)


def started(jobs):
    return Counter(message.key for message in jobs.started)


@ORDERS
@pytest.mark.parametrize("limits", [{}, {"rate": "200/s"}, {"concurrency": 4}, {"per_key": 4}], ids=str)
async def test_a_small_tenant_does_not_wait_for_the_backlog_of_a_large_one(client, key_ordered, limits):
    await fill(client, 5000, keys=1, fair=True, **limits)
    jobs = Jobs(0.002)
    async with working(client, jobs, workers=4, key_ordered=key_ordered):
        await jobs.until(40)
        await send(client, ["small"])
        before = len(jobs.started)
        await eventually(lambda: started(jobs)["small"])
    assert [message.key for message in jobs.started].index("small") - before <= 32


async def test_a_consumer_of_a_fair_queue_buffers_about_one_round(client):
    await fill(client, 300, keys=1, fair=True)
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        for _ in range(100):
            await queue.ack(await queue.receive())
            assert core_of(queue).receive_queue.count() <= 4


@ORDERS
async def test_a_running_queue_becomes_fair_and_plain_again_without_repeating_a_job(client, key_ordered):
    await fill(client, 60, keys=1)
    await send(client, ["small"], 60)
    jobs = Jobs()
    jobs.may_end.clear()
    async with working(client, jobs, concurrency=1, key_ordered=key_ordered) as [queue]:
        await jobs.until(1)
        await client.admin.subscriptions.limit(*JOBS, per_key=1)
        await eventually(lambda: core_of(queue).all_fetchers[0]._mode.is_fair)
        jobs.may_end.set()
        await eventually(lambda: started(jobs)["small"])
        await client.admin.subscriptions.limit(*JOBS, unset=["fair", "per_key"])
        await jobs.until(61)
    jobs.check_each_once(61, key_ordered=key_ordered)
    assert [message.key for message in jobs.started].index("small") <= 32


async def test_the_limit_per_key_holds_over_all_workers_and_through_a_split(client):
    await fill(client, 10, keys=1, per_key=3)
    jobs = Jobs()
    jobs.may_end.clear()
    async with working(client, jobs, workers=3):
        await jobs.until(3)
        assert "per-key-limit" in await causes(client)
        await client.admin.topics.split("jobs")
        await send(client, ["key 0"] * 10 + ["a", "b", "c"], 10)
        await eventually(lambda: len(started(jobs)) == 4)
        assert started(jobs) == {"key 0": 3, "a": 1, "b": 1, "c": 1}
        jobs.may_end.set()
        await jobs.until(23)
    jobs.check_each_once(23)


async def test_a_job_that_waits_for_its_retry_leaves_its_place_to_the_next(client):
    await fill(client, 2, keys=1, per_key=1)
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        await queue.nack(await queue.receive(), delay=0.3)
        await queue.ack(second := await queue.receive())
        assert (second.payload, (await queue.receive()).payload) == (b"1", b"0")


async def test_under_a_rate_limit_keys_pass_a_busy_one_in_a_key_ordered_queue(client):
    await fill(client, 3000, keys=1, rate="30/s")
    await send(client, ["small"])
    jobs = Jobs()
    async with working(client, jobs, key_ordered=True):
        await eventually(lambda: started(jobs)["small"] or len(jobs.started) > 32)
    assert started(jobs)["small"]


@ORDERS
async def test_no_job_waits_for_a_busy_worker_beside_an_idle_one(client, key_ordered, monkeypatch):
    monkeypatch.setattr(buffer_watch, "RETURNED_AFTER_S", 3600.0)
    monkeypatch.setattr(buffer_watch, "PACE_CHECKS", 36_000)
    await fill(client, 2, keys=2)
    long, short = Jobs(), Jobs()
    long.may_end.clear()
    async with working(client, long, concurrency=2, key_ordered=key_ordered):
        await long.until(2)
        async with working(client, short, key_ordered=key_ordered):
            await send(client, [f"note {number % 20}" for number in range(60)])
            await short.until(60)
        long.may_end.set()
    short.check_each_once(60, key_ordered=key_ordered)
