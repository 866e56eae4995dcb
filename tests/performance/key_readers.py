"""Compares the broker's CPU time for many readers of different keys with that for one reader of the whole topic.

    python tests/performance/key_readers.py --readers 500

The server runs in its own process, with its bookie. In each workload the readers together receive every message once.
While messages are published, the time includes storing them, which the column "no reader" shows. A replay includes
opening the readers.
"""

import argparse
import asyncio
import os
import random
import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from pathlib import Path

from magnetar.client import EARLIEST, LATEST, Batching, Client, Reader, connect
from magnetar.client.testing import StandaloneServer

PAYLOAD = bytes(100)
TOPICS = (f"progress{number}" for number in count())


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def publish_singly(client: Client, topic: str, keys: list[str], *, in_flight: int) -> None:
    async with client.producer(topic, batching=Batching(max_messages=1)) as producer:

        async def send(own: list[str]) -> None:
            for key in own:
                await producer.send(PAYLOAD, key=key)

        await asyncio.gather(*(send(keys[first::in_flight]) for first in range(in_flight)))


async def publish_batches(client: Client, topic: str, keys: list[str], *, size: int) -> None:
    async with client.producer(topic) as producer:
        for first in range(0, len(keys), size):
            await producer.send_many([PAYLOAD] * len(some := keys[first : first + size]), some)


async def drain(reader: Reader, messages: int) -> None:
    while messages:
        messages -= len(await reader.receive_batch())


async def measured(client: Client, pid: int, topic: str, wanted: Counter, publish=None) -> float:
    """Returns the server's CPU time until each reader has its messages. The key None stands for the whole topic."""
    began_s = cpu_s(pid)
    async with AsyncExitStack() as stack:
        readers = [client.reader(topic, key=key, start=LATEST if publish else EARLIEST) for key in wanted]
        await asyncio.gather(*map(stack.enter_async_context, readers))
        began_s = cpu_s(pid) if publish else began_s
        await asyncio.gather(*map(drain, readers, wanted.values()), *([publish(topic)] if publish else []))
        return cpu_s(pid) - began_s


async def measure(address: str, pid: int, readers: int, scale: float) -> None:
    workloads = {
        "one at a time": (1_000, partial(publish_singly, in_flight=1)),
        "100 in flight": (30_000, partial(publish_singly, in_flight=100)),
        "batches of 10": (10_000, partial(publish_batches, size=10)),
        "batches of 1,000": (100_000, partial(publish_batches, size=1_000)),
    }
    print(f"{'CPU seconds':<26}{'messages':>10}{'no reader':>12}{'one reader':>12}{'by key':>12}{'ratio':>8}")
    async with connect(address, timeout=120) as client:
        for name, (messages, publish) in workloads.items():
            keys = [f"job{key}" for key in random.Random(1).choices(range(readers), k=int(messages * scale))]
            kinds, live = (Counter(), Counter({None: len(keys)}), Counter(keys)), []
            for wanted in kinds:
                await client.admin.topics.create(topic := next(TOPICS), shards=1)
                live.append(await measured(client, pid, topic, wanted, partial(publish, client, keys=keys)))
            replay = [0.0] + [await measured(client, pid, topic, wanted) for wanted in kinds[1:]]
            for label, row in ((name, live), (f"{name}, replay", replay)):
                seconds = "".join(f"{one:>12.2f}" for one in row)
                print(f"{label:<26}{len(keys):>10,}{seconds}{row[2] / max(row[1], 0.01):>8.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--readers", type=int, default=500)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the numbers of messages")
    parser.add_argument("--data-dir", help="where the server keeps its temporary data")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.data_dir) as folder, StandaloneServer(data_dir=folder) as server:
        asyncio.run(measure(server.address, server._process.pid, options.readers, options.scale))


if __name__ == "__main__":
    main()
