"""Many callers that wait for the messages of one queue."""

import asyncio

import pytest

from magnetar.gateway.core.shares import RETURN_S, Shares
from magnetar.gateway.core.worker_lock import Worker, WorkerLock
from magnetar.gateway.settings import PULLS_PER_STREAM, Limits
from testing.gateway_world import JSONL, ok, refusal


async def test_a_burst_reaches_every_waiting_pull(gateway):
    await gateway.publish(b"this raises the number of offers that the gateway asks for")
    await gateway.pull(max_messages=100)
    pulls = [asyncio.create_task(gateway.pull(max_messages=100, wait=20)) for _ in range(4)]
    await gateway.until_in_use("pulls", 4)
    await gateway.publish("1\n" * 8, JSONL)
    assert {len(messages) for messages in await asyncio.gather(*pulls)} <= {1, 2}


async def test_workers_that_wait_on_several_queues_take_turns(gateway):
    async def pull(worker, queue):
        path = f"{gateway.path}/subscriptions/{queue}/pull?wait=50"
        ok(await gateway.http.post(path, headers={"worker-id": worker}))
        return worker

    await asyncio.gather(*(gateway.pull(subscription=queue, wait=0) for queue in "uvwxyz"))
    pulls = []
    for worker in "abc":
        pulls += [asyncio.create_task(pull(worker, queue)) for queue in "uvwxyz"]
        await gateway.until_in_use("pulls", len(pulls))
    await gateway.publish(b"for each queue")
    finished = asyncio.as_completed(pulls)
    assert sorted([await next(finished) for _ in range(6)]) == list("aabbcc")
    await gateway.publish_numbers(range(2))
    await asyncio.gather(*finished)


async def test_a_cancelled_pull_neither_keeps_the_turn_nor_stays_in_line():
    lock, workers = WorkerLock(), [Worker() for _ in range(3)]
    await lock.acquire(Worker())
    served, cancelled, next_in_line = (asyncio.create_task(lock.acquire(worker)) for worker in workers)
    for _ in range(100):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await lock.acquire(Worker())
    assert len(lock._heap) < 10
    workers[0].move_to_back()
    lock.release()
    cancelled.cancel()
    await next_in_line
    assert not served.done()
    lock.release()
    await served


async def test_pulls_have_their_own_limit_and_leave_room_for_reads(start_gateway):
    gateway = await start_gateway(limits=Limits(streams=1))
    ok(await gateway.on_queue("create"))
    pulls = [asyncio.create_task(gateway.pull()) for _ in range(PULLS_PER_STREAM)]
    await gateway.until_in_use("pulls", PULLS_PER_STREAM)
    assert refusal(await gateway.on_queue("pull")) == (429, "overloaded")
    assert (await gateway.read())["messages"] == []
    await gateway.publish_numbers(range(PULLS_PER_STREAM))
    assert all(await asyncio.gather(*pulls))


def test_a_caller_that_was_just_served_keeps_its_share_for_a_moment():
    shares = Shares()
    shares.waiting = 4
    shares.begin_round(9, 0)
    assert [(shares.take(100), shares.needs_round(0)) for _ in range(4)] == [(2, False)] * 3 + [(2, True)]
    shares.waiting = 1
    assert [shares.callers(RETURN_S / 2), shares.callers(RETURN_S)] == [4, 1]
