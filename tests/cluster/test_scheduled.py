"""Scheduled messages wait while brokers of their schedule are killed: each comes once, and none before its time.

make suite NAME=full-size ONLY=tests/cluster/test_scheduled.py      # 1,000,000 messages in an hour
"""

import asyncio
import time
from array import array
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest
from cluster.harness import START_S, TAKEOVER_S, Cluster, backlog, until

from magnetar.client import EARLIEST, Client, connect
from magnetar.client.sync import Client as BlockingClient
from testing.full_size import sized

TOPIC, SCHEDULE = "reminders", "reminders.later"
SHARDS = 4
KEYS = 1_000
"""So many that every shard gets messages."""
SEED = 25
SENT_AT_ONCE = 2_000
SENT_PER_S = 4_000
"""At least: the first message is due when the last one is sent, about. What is due already takes the normal way."""
LATE_MAX_S = 600.0
"""Until the last message must have come, after its time. How late messages are depends on the machine."""
TIMEOUT_S = 90.0

MB = 1_000_000
CACHE_BYTES, PENDING_BYTES = 16 * MB, 24 * MB
PROCESS_BYTES = 100 * MB
MESSAGE_BYTES = 10
"""The manual says so of a broker's memory, and the same of each message that waits
(`managed_log/cursors/redeliveries.py`)."""

pytestmark = sized([pytest.mark.together], [])
"""The full size starts fresh interpreters, because a forked server has other modules in memory than a real one."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"broker": {"cache_bytes": CACHE_BYTES, "pending_bytes": PENDING_BYTES}}
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=settings) as cluster:
        yield cluster


def peak_bytes(pid: int | None) -> int:
    """The most memory that a process has had."""
    status = Path(f"/proc/{pid}/status").read_text()
    return next(int(line.split()[1]) * 1024 for line in status.splitlines() if line.startswith("VmHWM"))


async def publish(client: Client, due: Sequence[int]) -> None:
    """The payload of a message is its number."""
    async with client.producer(TOPIC) as producer:
        for first in range(0, len(due), SENT_AT_ONCE):
            numbers = range(first, min(first + SENT_AT_ONCE, len(due)))
            at = [datetime.fromtimestamp(due[number] / 1e6, UTC) for number in numbers]
            keys = [str(number % KEYS) for number in numbers]
            sends = [producer.send(b"%d" % n, key=k, deliver_at=d) for n, k, d in zip(numbers, keys, at, strict=True)]
            await asyncio.gather(*sends)


async def receive(client: Client, due: Sequence[int], came: bytearray) -> array[float]:
    """Counts each message in `came` until all are there; returns how late each was, in seconds."""
    late = array("d")
    async with client.reader(TOPIC, start=EARLIEST) as reader:
        async for batch in reader.batches():
            now_us = time.time_ns() // 1000
            for payload in batch.payloads:
                number = int(payload)
                assert now_us >= due[number], f"message {number} came {due[number] - now_us} us early"
                late.append((now_us - due[number]) / 1e6)
                came[number] += 1
                assert came[number] == 1, f"message {number} came twice"
            if len(late) == len(due):
                break
    return late


def kill_owner(cluster: Cluster, client: BlockingClient) -> int:
    """Of a part of the schedule; the other broker takes over. Returns the most memory that the killed one had."""
    victim = until("the schedule has an owner", lambda: cluster.owner(client, SCHEDULE))
    peak = peak_bytes(cluster.pid(victim))
    cluster.kill(victim)
    until("it has another one", lambda: cluster.owner(client, SCHEDULE) not in (None, victim), TAKEOVER_S + START_S)
    cluster.restart(victim)
    return peak


async def publish_and_receive(servers: str, due: Sequence[int], timeout_s: float) -> array[float]:
    came = bytearray(len(due))
    async with connect(servers, timeout=TIMEOUT_S) as client:
        try:
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
                receiving = group.create_task(receive(client, due, came))
                group.create_task(publish(client, due))
        except TimeoutError:
            raise AssertionError(f"{came.count(0)} messages did not come, the first is {came.index(0)}") from None
        return receiving.result()


@pytest.mark.full_size
@pytest.mark.timeout(sized(300, 5400))
def test_each_message_comes_once_and_not_before_its_time(cluster: Cluster) -> None:
    messages, over_s, kills = sized((2_000, 8.0, 1), (1_000_000, 3600.0, 5))
    random, begin = Random(SEED), time.time() + messages / SENT_PER_S
    due = array("q", (int((begin + random.uniform(0.0, over_s)) * 1e6) for _ in range(messages)))
    peaks = []
    with cluster.connect() as client, ThreadPoolExecutor(1) as thread:
        client.admin.topics.create(TOPIC, shards=SHARDS)
        client.admin.subscriptions.create(TOPIC, "all", start=EARLIEST)
        clients = publish_and_receive(cluster.servers, due, messages / SENT_PER_S + over_s + LATE_MAX_S)
        running = thread.submit(asyncio.run, clients)
        try:
            for kill in range(kills):
                wait([running], begin + over_s * (kill + 1) / (kills + 1) - time.time())
                assert not running.done(), running.result()
                peaks.append(kill_owner(cluster, client))
        except BaseException:
            cluster.kill_all()  # Then the clients end, too.
            raise
        late = running.result()
        until("nothing waits", lambda: backlog(client, SCHEDULE, "schedule") == 0)
        assert backlog(client, TOPIC, "all") == messages
    peaks += [peak_bytes(cluster.pid(broker)) for broker in cluster.brokers]
    ordered = sorted(late)
    print(
        f"\n{messages} messages, {kills} kills: late by {ordered[len(late) // 2]:.2f} s in the middle, "
        f"{ordered[len(late) * 99 // 100]:.2f} s p99, {ordered[-1]:.2f} s at most; "
        f"memory of brokers {[peak // MB for peak in peaks]} MB"
    )
    assert max(peaks) <= CACHE_BYTES + PENDING_BYTES + PROCESS_BYTES + MESSAGE_BYTES * messages
