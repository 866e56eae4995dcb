"""Measures fair queues with a standalone server, and 16 handlers in four worker processes.

`ahead` counts the jobs of a large tenant that start between the publishing of a small tenant's job and its start.
`scan` compares a restarted broker's scan of a backlog with a replay. `rates` compares the kinds of queue.
"""

import argparse
import asyncio
import json
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

from magnetar.client import EARLIEST, Client, Message, connect

PAYLOAD = b"x" * 100
LIMITS: dict[str, dict[str, Any]] = {"fair": {"fair": True}, "per-key": {"per_key": 4}}
TOPICS = (f"jobs-{number}" for number in count())


@contextmanager
def standalone(folder: str) -> Iterator[tuple[str, int]]:
    """Yields the server's address and process id."""
    options = "--port=0", "--http-port=0", "--no-console", "--no-gateway", "--output=json", f"--data-dir={folder}"
    with subprocess.Popen([sys.executable, "-m", "magnetar", "standalone", *options], stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            yield json.loads(server.stdout.readline())["server"], server.pid
        finally:
            server.kill()


async def work(server: str, topic: str, key_ordered: str, job_s: str) -> None:
    """Handles jobs between two lines of the standard input, and then prints when each one started."""
    starts: list[tuple[float, str | None]] = []
    seconds = float(job_s)

    async def handle(message: Message) -> None:
        starts.append((time.monotonic(), message.key))
        if seconds:
            await asyncio.sleep(seconds)

    async with connect(server) as client:
        print(flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        async with client.queue_consumer(topic, subscription="work", key_ordered=key_ordered == "True") as queue:
            running = asyncio.create_task(queue.run(handle, concurrency=4, stop_on=()))
            await asyncio.to_thread(sys.stdin.readline)
            queue.stop()
            await running
    print(json.dumps(starts))


@asynccontextmanager
async def workers(server: str, topic: str, key_ordered: bool, job_s: float) -> AsyncIterator[list[Any]]:
    """Yields a list that has the time and the key of each job after the block."""
    command = [sys.executable, __file__, "work", server, topic, str(key_ordered), str(job_s)]
    with ExitStack() as stack:
        processes: list[Any] = []
        for _ in range(4):
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)  # noqa: ASYNC220
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in processes:
            await asyncio.to_thread(process.stdout.readline)
        for process in processes:
            process.stdin.write(b"\n")
        starts: list[Any] = []
        yield starts
        for process in processes:
            process.stdin.write(b"\n")
        for process in processes:
            starts += json.loads(await asyncio.to_thread(process.stdout.readall))


async def filled(client: Client, keys: Sequence[str], limits: dict[str, Any], batch: int = 100) -> str:
    topic = next(TOPICS)
    async with client.producer(topic) as producer:
        await client.admin.subscriptions.create(topic, "work", type="queue", start=EARLIEST)
        if limits:
            await client.admin.subscriptions.limit(topic, "work", **limits)
        for first in range(0, len(keys), batch):
            await producer.send_many([PAYLOAD] * len(part := keys[first : first + batch]), keys=part)
    return topic


async def ahead(folder: str) -> None:
    every: list[dict[str, Any]] = [{}, {"per_key": 4}, {"rate": "200/s"}, {"concurrency": 4}]
    with standalone(folder) as (server, _):
        async with connect(server) as client:
            for key_ordered, limits in [*((False, limits) for limits in every), (True, {})]:
                topic, sent = await filled(client, ["large"] * 200_000, {"fair": True, **limits}), {}
                async with workers(server, topic, key_ordered, 0.01) as starts, client.producer(topic) as producer:
                    await asyncio.sleep(2)
                    for burst in [*[1] * 10, 50]:
                        keys = [f"small-{len(sent) + number}" for number in range(burst)]
                        await producer.send_many([PAYLOAD] * burst, keys=keys)
                        sent |= dict.fromkeys(keys, time.monotonic())
                        await asyncio.sleep(0.1)
                    await asyncio.sleep(0.5)
                large, began = [at for at, key in starts if key == "large"], {key: at for at, key in starts}
                counts = [sum(at < other < began[key] for other in large) for key, at in sent.items()]
                print(f"{key_ordered=} {limits}: at most {max(counts)} jobs ahead, median {median(counts):.0f}")


def memory_mb(pid: int) -> float:
    found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) / 1000


async def scan(folder: str) -> None:
    """The consumer acknowledges nothing, so it gets one message of each key. The last one ends the scan."""
    for tenants in (1, 10_000):
        keys = [*(f"tenant-{number}" for number in random.Random(1).choices(range(tenants), k=1_000_000)), "last"]
        with standalone(f"{folder}/{tenants}") as (server, _):
            async with connect(server) as client:
                topic = await filled(client, keys, {"per_key": 1}, batch=1000)
        for is_scan in (False, True):
            with standalone(f"{folder}/{tenants}") as (server, pid):
                async with connect(server) as client:
                    await client.admin.subscriptions.describe(topic, "work")
                    await asyncio.sleep(2)  # A new owner first waits for former consumers.
                    began, before_mb = time.monotonic(), memory_mb(pid)
                    reader = (
                        client.queue_consumer(topic, subscription="work")
                        if is_scan
                        else client.reader(topic, start=EARLIEST)
                    )
                    async with reader:
                        while not any(one.key == "last" for one in await reader.receive_batch(10_000)):
                            pass
                        seconds, grown_mb = time.monotonic() - began, memory_mb(pid) - before_mb
            print(f"{tenants:,} keys, {'scan' if is_scan else 'replay'}: {seconds:.1f} s, {grown_mb:.0f} MB more")


async def rates(folder: str, *kinds: str) -> None:
    keys = [f"tenant-{number}" for number in random.Random(1).choices(range(10_000), k=60_000)]
    with standalone(folder) as (server, _):
        async with connect(server) as client:
            for kind in kinds or ("plain", "key-ordered", "fair", "per-key") * 2:
                limits = LIMITS.get(kind, {})
                topic = await filled(client, keys, limits)
                async with workers(server, topic, kind == "key-ordered", 0) as starts:
                    while (await client.admin.subscriptions.describe(topic, "work")).backlog_messages:  # noqa: ASYNC110
                        await asyncio.sleep(0.5)
                print(f"{kind}: {len(keys) / (max(starts)[0] - min(starts)[0]):,.0f} jobs/s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", choices=["ahead", "scan", "rates", "work"])
    parser.add_argument("arguments", nargs="*")
    given = parser.parse_args()
    if given.run == "work":
        asyncio.run(work(*given.arguments))
        return
    runs: dict[str, Any] = {"ahead": ahead, "scan": scan, "rates": rates}
    with tempfile.TemporaryDirectory(dir=".") as folder:
        asyncio.run(runs[given.run](folder, *given.arguments))


if __name__ == "__main__":
    main()
