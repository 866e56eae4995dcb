"""A worker as users write one, in a process of its own, whose jobs may fail, hang, or kill it.

`python jobs.py CONFIG` notes in a file what it does with each job. A line is written at once: it survives a kill.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from enum import Enum, auto
from pathlib import Path
from random import Random
from typing import NamedTuple

from magnetar.client import EARLIEST, Backoff, DeadLetter, Message, connect

TOPIC, SUBSCRIPTION = "jobs", "work"
CONCURRENCY = 8
LONGEST_S = 0.005
TIMEOUT_S = 90.0

BEGUN, DONE, LEFT = "begun", "done", "left"
"""What a worker notes of a job; the last one if its handler was cancelled or has raised."""


class Fate(Enum):
    """Of a bad job, in each attempt or in the first two."""

    FAILS = auto()
    FAILS_TWICE = auto()
    HANGS = auto()
    KILLS = auto()


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """`after`: attempts until a job becomes a dead letter. `hangs_s`: the time limit of a job."""

    servers: str
    notes: str
    jobs: int
    seed: int
    after: int
    hangs_s: float
    key_ordered: bool


class Note(NamedTuple):
    what: str
    job: int
    time: float


def fates(jobs: int, seed: int) -> dict[int, Fate]:
    """Of these jobs 1 % fail, half of them twice only, 0.1 % hang, 0.01 % kill their process; at least one of each."""
    hang, kill = max(1, jobs // 1000), max(1, jobs // 10_000)
    fail = [Fate.FAILS, Fate.FAILS_TWICE] * (jobs // 200)
    kinds = [Fate.HANGS] * hang + [Fate.KILLS] * kill + fail
    return dict(zip(Random(seed).sample(range(jobs), len(kinds)), kinds, strict=True))


def notes(file: Path) -> Iterator[Note]:
    for line in file.read_text().splitlines():
        what, job, time_s = line.split()
        yield Note(what, int(job), float(time_s))


class Worker:
    def __init__(self, config: WorkerConfig, file: int) -> None:
        self._fates = fates(config.jobs, config.seed)
        self._file = file

    def _note(self, what: str, job: int) -> None:
        os.write(self._file, f"{what} {job} {time.monotonic()}\n".encode())

    async def handle(self, message: Message) -> None:
        job = int(message.payload)
        self._note(BEGUN, job)
        try:
            await self._do(job, message.redelivery_count)
        except BaseException:
            self._note(LEFT, job)
            raise
        self._note(DONE, job)

    async def _do(self, job: int, deliveries: int) -> None:
        await asyncio.sleep(job % 10 / 10 * LONGEST_S)
        match self._fates.get(job):
            case Fate.KILLS:
                os.kill(os.getpid(), signal.SIGKILL)
            case Fate.HANGS:
                await asyncio.Event().wait()
            case Fate.FAILS:
                raise ValueError(f"job {job} cannot be done")
            case Fate.FAILS_TWICE if deliveries < 2:
                raise ConnectionError("the other side is away")


async def work(config: WorkerConfig) -> None:
    """Until SIGTERM."""
    file = os.open(config.notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    async with connect(config.servers, timeout=TIMEOUT_S) as client:
        queue = client.queue_consumer(
            TOPIC,
            subscription=SUBSCRIPTION,
            start=EARLIEST,
            key_ordered=config.key_ordered,
            ack_timeout=config.hangs_s,
            redelivery=Backoff(0.1, 5.0),
            dead_letter=DeadLetter(after=config.after),
        )
        async with queue:
            asyncio.get_running_loop().call_soon(lambda: print("runs", flush=True))  # Then SIGTERM ends it in order.
            await queue.run(Worker(config, file).handle, concurrency=CONCURRENCY)


def command(config: WorkerConfig) -> list[str]:
    return [sys.executable, __file__, json.dumps(asdict(config))]


if __name__ == "__main__":
    asyncio.run(work(WorkerConfig(**json.loads(sys.argv[1]))))
