"""Topics that are written beside each other while half of them are deleted: what reaches the disk, and what stays.

Each topic gets the same number of bytes. Half of the messages go to the topics that live on, all of them in turn; the
other half to some at a time of those that are deleted, each as soon as it has all of its bytes.
"""

import asyncio
import os
import time
from pathlib import Path

from magnetar.cli.bench.local_cluster import ClusterSize
from magnetar.cli.bench.machine import ProcessFigures
from magnetar.cli.bench.payloads import generated
from magnetar.cli.bench.target import Target, target
from magnetar.cli.bench.topics import in_groups, new_producers
from magnetar.client import Client, connect

TOPICS = 200
GROUP = 16
SIZE = 1024
WRITERS = 16
DOOMED_AT_ONCE = 20
COPIES = 3
WANTED = 1.6


async def churn(data_dir: Path, total_bytes: int, collect_s_max: float) -> dict[str, float]:
    """Publishes so many bytes in small batches, then gives the bookies so many seconds to free what was deleted."""
    with target(None, ClusterSize(COPIES, 1), data_dir) as cluster:
        async with connect(cluster.servers, timeout=60.0) as client:
            await client.admin.cluster.undo_window(period=0)  # By default, deleted data would stay for a day.
            topics = [f"churn-{number}" for number in range(TOPICS)]
            await in_groups(topics, client.admin.topics.create)
            before = _written(cluster)
            await _publish(client, topics, total_bytes)
            begin = time.monotonic()
            live = total_bytes // 2 * COPIES
            while _stored(cluster.folder) > WANTED * live and time.monotonic() - begin < collect_s_max:  # noqa: ASYNC110
                await asyncio.sleep(1.0)
            collected_s = time.monotonic() - begin
        return {
            "written_per_byte": (_written(cluster) - before) / (total_bytes * COPIES),
            "disk_by_live": _stored(cluster.folder) / live,
            "collected_s": collected_s,
        }


async def _publish(client: Client, topics: list[str], total_bytes: int) -> None:
    payloads = generated(SIZE, 0, GROUP)
    share = total_bytes // (GROUP * SIZE * TOPICS)
    """Groups of each topic."""
    async with new_producers(client, topics) as producers:
        living, doomed = producers[::2], producers[1::2]
        groups = iter(range(share * TOPICS))

        async def write() -> None:
            for number in groups:
                turn = number // 2
                if number % 2:
                    await living[turn % len(living)].send_many(payloads.next().payloads)
                    continue
                first = turn // (share * DOOMED_AT_ONCE) * DOOMED_AT_ONCE
                producer = doomed[first + turn % DOOMED_AT_ONCE]
                await producer.send_many(payloads.next().payloads)
                sent[producer] += 1
                if sent[producer] == share:
                    await producer.close()
                    await client.admin.topics.delete(producer.topic)

        sent = dict.fromkeys(doomed, 0)
        async with asyncio.TaskGroup() as writers:
            for _ in range(WRITERS):
                writers.create_task(write())


def _written(cluster: Target) -> int:
    return sum(ProcessFigures.read(member.process.pid).written for member in cluster.members)


def _stored(folder: Path) -> int:
    """Bytes that the bookies' files take on the disk."""
    total = 0
    for place, _, names in os.walk(folder):
        for name in names:
            try:
                total += os.lstat(os.path.join(place, name)).st_blocks * 512
            except FileNotFoundError:
                continue  # Files come and go.
    return total
