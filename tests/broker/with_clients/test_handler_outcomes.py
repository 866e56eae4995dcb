"""Every kind of handler runs generated sequences of actions. Exactly the jobs that it has not finished must remain."""

import asyncio
import logging
from collections.abc import Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from itertools import product

import pytest

from magnetar.client import EARLIEST, Backoff, Message, TransactionConflict, connect, sync
from testing.broker_world import PATIENCE_S, eventually

GIVING_BACK = ("nack", "postpone", "failed-block", "abort", "cancelled-commit", "unseen-refusal")
QUEUE = {"subscription": "s", "start": EARLIEST, "redelivery": Backoff(0, 0), "ack_timeout": 3600, "prefetch": 1000}
WORKER = {"concurrency": 1000, "grace": 3600, "stop_on": ()}


def sequences(giving_back: list[str]) -> Iterator[str]:
    bodies = [
        *product(["work", "ack", "commit", *giving_back], ["work", "raise"]),
        *product(giving_back, [*giving_back, "commit", "await-redelivery"]),
    ]
    # This retry can overtake the end of the cancelled commit, so both outcomes are correct.
    bodies = [body for body in bodies if body != ("cancelled-commit", "commit")]
    return (" ".join((start, *body)) for start, body in product(["work", "time-out"], bodies))


def must_remain(job: str) -> bool:
    start, first, last = job.split()
    return {"work": last == "raise", "ack": False, "commit": start == "time-out"}.get(first, True)


class Worker:
    """Carries out the actions in a job's payload. It holds every redelivery until the end, and then fails it."""

    def __init__(self, kind: str, *, is_blocking: bool) -> None:
        self.kind, self.is_blocking, self.loop = kind, is_blocking, asyncio.get_running_loop()
        self.hands_over = kind == "def" and not is_blocking
        applies = {"cancelled-commit": not is_blocking, "unseen-refusal": self.hands_over}
        self.jobs = list(sequences([action for action in GIVING_BACK if applies.get(action, True)]))
        self.redelivered = {job: Future() for job in self.jobs}
        self.started, self.done, self.ended = set(), set(), Future()

    def run(self, client, queue):
        self.client, self.queue = client, queue
        handlers = {"async def": self.handle, "def": self.handle_in_thread, "lambda": lambda job: self.handle(job)}
        return queue.run(handlers[self.kind], **WORKER)

    def run_blocking(self, address: str) -> None:
        with sync.connect(address, timeout=PATIENCE_S) as client, client.queue_consumer("jobs", **QUEUE) as queue:
            self.run(client, queue)

    def handle_in_thread(self, message: Message) -> None:
        with suppress(StopIteration):
            self.handle(message).send(None)  # In a thread, `wait` blocks, so this runs to the end.

    async def wait(self, future: Future) -> None:
        if self.kind == "def":
            future.result()
        else:
            await asyncio.shield(asyncio.wrap_future(future))

    async def handle(self, message: Message) -> None:
        job = message.payload.decode()
        if job in self.started:
            self.redelivered[job].set_result(None)
            await self.wait(self.ended)
            raise LookupError
        self.started.add(job)
        for action in job.split():
            await self.act(action, message)
        self.done.add(job)
        if job.endswith("raise"):
            raise LookupError

    async def act(self, action: str, message: Message) -> None:
        calls = {
            "ack": self.queue.ack,
            "nack": self.queue.nack,
            "postpone": partial(self.queue.postpone, delay=0),
            "unseen-refusal": partial(self.queue.postpone, delay="2d"),
        }
        if action in ("work", "raise"):
            return
        if action in ("time-out", "await-redelivery"):
            if action == "time-out":
                message.batch.source.extend(message.batch, message.index, 0)
            try:
                await self.wait(self.redelivered[message.payload.decode()])
            except asyncio.CancelledError:
                asyncio.current_task().uncancel()
        elif action in calls and self.hands_over:
            self.loop.call_soon_threadsafe(calls[action], message)
        elif action in calls:
            calls[action](message)
        elif self.hands_over:
            await self.wait(asyncio.run_coroutine_threadsafe(self.async_block(action, message), self.loop))
        elif not self.is_blocking:
            await self.async_block(action, message)
        elif self.kind == "def" or action == "failed-block":
            self.block(action, message)
        else:
            await asyncio.to_thread(self.block, action, message)

    async def async_block(self, action: str, message: Message) -> None:
        is_cancelled = action == "cancelled-commit"
        scope = message if action == "failed-block" else self.client.transaction(timeout=5 if is_cancelled else None)
        with suppress(LookupError, TransactionConflict, TimeoutError):
            async with asyncio.timeout(0 if is_cancelled else None), scope:
                fill(scope, action, message)

    def block(self, action: str, message: Message) -> None:
        scope = message if action == "failed-block" else self.client.transaction()
        with suppress(LookupError, TransactionConflict), scope:
            fill(scope, action, message)

    async def stop_when_done(self) -> None:
        try:
            await eventually(lambda: len(self.done) == len(self.jobs))
        finally:
            self.queue.stop()
            for future in (self.ended, *self.redelivered.values()):
                with suppress(InvalidStateError):
                    future.set_result(None)


def fill(scope, action: str, message: Message) -> None:
    if scope is not message:
        scope.ack(message)
    if not action.endswith("commit"):
        raise LookupError


@pytest.mark.parametrize("kind", ["async def", "def", "lambda"])
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_exactly_the_unfinished_jobs_remain(broker, caplog, monkeypatch, kind, is_blocking):
    caplog.set_level(logging.CRITICAL, "magnetar.client")
    worker = Worker(kind, is_blocking=is_blocking)
    if worker.hands_over:
        monkeypatch.setattr(worker.loop, "call_exception_handler", lambda context: None)  # The unseen refusals.
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer("jobs") as producer:
            await producer.send_many([job.encode() for job in worker.jobs])
        if is_blocking:
            await asyncio.gather(asyncio.to_thread(worker.run_blocking, broker.address), worker.stop_when_done())
        else:
            async with client.queue_consumer("jobs", **QUEUE) as queue:
                await asyncio.gather(worker.run(client, queue), worker.stop_when_done())
        [cursor] = (await client.admin.subscriptions.describe("jobs", "s")).shards
        async with client.queue_consumer("jobs", **QUEUE) as queue:
            remaining = {(await queue.receive(PATIENCE_S)).payload.decode() for _ in range(cursor.backlog_messages)}
    assert remaining == set(filter(must_remain, worker.jobs))
