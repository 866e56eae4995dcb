"""More bookies make small messages no dearer, relieve saturated disks, and take over from slow ones."""

import asyncio
import itertools
import os
import sys
import time
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from cluster.harness import Cluster

from magnetar.client import connect

SLOW_BOOKIE = Path(__file__).parents[1] / "performance" / "slow_bookie.py"
TOPICS = 24


def in_racks(count):
    return {f"bookie{number}": {"rack": "abc"[number % 3]} for number in range(count)}


class Traffic:
    """Each topic has one numbered batch in flight."""

    def __init__(self, client, size_bytes, pause_s):
        self.client, self.filler, self.pause_s = client, os.urandom(size_bytes), pause_s
        self.sent = dict.fromkeys((f"t-{number}" for number in range(TOPICS)), 0)
        self.waits_s, self.is_running = [], True

    async def publish(self, topic):
        async with self.client.producer(topic) as producer:
            while self.is_running:
                began = time.monotonic()
                await producer.send(b"%08d" % self.sent[topic] + self.filler)
                self.waits_s.append(time.monotonic() - began)
                self.sent[topic] += 1
                await asyncio.sleep(self.pause_s)

    async def sample(self, seconds):
        """Returns the sorted durations of the sends that end in the next seconds."""
        self.waits_s = []
        await asyncio.sleep(seconds)
        return sorted(self.waits_s)

    async def bookies_in_use(self):
        topics = [await self.client.admin.topics.describe(topic) for topic in self.sent]
        return {name for topic in topics for name in topic.shards[0].segments[-1].ensemble}

    async def check(self):
        for topic, count in self.sent.items():
            async with self.client.stream_consumer(topic, subscription="s") as consumer:
                found = [int((await consumer.receive(timeout=30)).payload[:8]) for _ in range(count)]
            assert found == list(range(count))


@asynccontextmanager
async def traffic_on(cluster, size_bytes, pause_s=0.0):
    async with connect(cluster.servers, timeout=60) as client:
        traffic = Traffic(client, size_bytes, pause_s)
        for topic in traffic.sent:
            await client.admin.topics.create(topic, shards=1)
            await client.admin.subscriptions.create(topic, "s")
        async with asyncio.TaskGroup() as group:
            for topic in traffic.sent:
                group.create_task(traffic.publish(topic))
            await asyncio.sleep(3)
            yield traffic
            traffic.is_running = False
        await traffic.check()


async def test_nine_bookies_need_no_more_frames_than_three_and_lose_one_to_one_spare(tmp_path):
    with Cluster(tmp_path, bookies=9, brokers=1, settings=in_racks(9)) as cluster:
        async with connect(cluster.servers, timeout=60) as client:
            producers = [await client.producer(f"many-{number}").__aenter__() for number in range(60)]
            await asyncio.gather(*(producer.send(b"first") for producer in producers))
            before, turn = cluster.metric("broker0", "magnetar_ledger_add_frames_total"), itertools.cycle(producers)
            for _ in range(100):
                await asyncio.gather(*(next(turn).send(bytes(1000)) for _ in range(16)))
            frames = cluster.metric("broker0", "magnetar_ledger_add_frames_total") - before

        # Three frames for 16 messages are 0.19 per message. Random ensembles need three times as many.
        assert frames / 1600 < 1.5 * 3 / 16
        async with traffic_on(cluster, 100, 0.05) as traffic:
            used = await traffic.bookies_in_use()
            assert len(used) == 3
            cluster.kill(lost := min(used))
            async with asyncio.timeout(30):
                while lost in (later := await traffic.bookies_in_use()):
                    await traffic.sample(0.5)
            assert len(later) == 3


async def test_bookies_that_join_saturated_ones_add_speed(tmp_path):
    programs, settings = {"bookie": [sys.executable, str(SLOW_BOOKIE), "1e6"]}, {"broker": {"ack_quorum": 3}}
    with closing(Cluster(tmp_path, bookies=6, brokers=1, settings=settings, programs=programs)) as cluster:
        for names in (["metadata"], cluster.bookies[:3], cluster.brokers):
            cluster.restart(*names)
        async with traffic_on(cluster, 16_000) as traffic:
            before = len(await traffic.sample(4))
            await asyncio.to_thread(cluster.restart, *cluster.bookies[3:])
            async with asyncio.timeout(40):
                while len(await traffic.sample(4)) < 1.5 * before:
                    pass
            assert len(await traffic.bookies_in_use()) == 6


@pytest.mark.parametrize("all_are_slow", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_slow_bookies_lose_their_writes_unless_all_are_slow(tmp_path, all_are_slow):
    programs = {"bookie": [sys.executable, str(SLOW_BOOKIE), "1e9"]}
    with Cluster(tmp_path, bookies=6, brokers=1, settings=in_racks(6), programs=programs) as cluster:
        async with traffic_on(cluster, 100, 0.1) as traffic:
            used = await traffic.bookies_in_use()
            slow = cluster.bookies if all_are_slow else sorted(used)[:2]
            for name in slow:
                (tmp_path / f"{name}.fsync_s").write_text("0.6")
            await asyncio.sleep(2)
            assert (await traffic.sample(2))[0] > 0.5

            if all_are_slow:
                await asyncio.sleep(25)
                assert cluster.metric("broker0", "magnetar_ledger_moves_total") == 0
            else:
                async with asyncio.timeout(26):
                    while (waits_s := await traffic.sample(2))[len(waits_s) * 9 // 10] > 0.3:
                        pass
                assert (await traffic.bookies_in_use()).isdisjoint(slow)
                assert cluster.metric("broker0", "magnetar_ledger_slow_bookies") == 2
            for name in slow:
                (tmp_path / f"{name}.fsync_s").unlink()
            async with asyncio.timeout(40):
                while cluster.metric("broker0", "magnetar_ledger_slow_bookies"):
                    await traffic.sample(1)
            await traffic.client.admin.topics.create("later", shards=1)
            async with traffic.client.producer("later") as producer:
                await producer.send(b"first")
            assert set((await traffic.client.admin.topics.describe("later")).shards[0].segments[-1].ensemble) == used
