"""Measures latencies at a third of the full publish rate, with all shards on one broker.

Messages are sent on a fixed schedule, and a latency counts from the scheduled time, so that a stall cannot hide itself.
The baseline of each comparison is a topic without tiering, while nothing is uploaded or read from the store.
"""

import asyncio
import struct
import time
from argparse import Namespace
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import quantiles

from cluster.harness import Cluster
from performance.tiering.scenario import (
    ONLY_IN_THE_ARCHIVE,
    PAIRS,
    PATIENCE_S,
    PAYLOAD,
    compare,
    evict,
    fill,
    tiered_cluster,
)

from magnetar.client import LATEST, Client, MessageId, connect
from magnetar.kafka.protocol.apis import ApiKey
from testing.kafka_client import RawKafkaClient
from testing.minio_server import Minio

SENDS_PER_S = 200
TURN_S = 4.0

Arrivals = list[tuple[int, float]]
"""The number of tail messages received so far, and the time, for each response."""


def p99_ms(latencies_s: list[float]) -> float:
    return 1000 * quantiles(latencies_s, n=100, method="inclusive")[-1]


def end_offset(records: bytes, offset: int) -> int:
    """Returns the offset after these Kafka record batches, or `offset` if there are none."""
    position = 0
    while position < len(records):
        base, length, last_delta = struct.unpack_from(">qi11xi", records, position)
        position, offset = position + 12 + length, base + last_delta + 1
    return offset


@dataclass
class Load:
    """Each turn makes `sends` calls with `batch` messages. The cold reader cycles through `cold_messages`."""

    cluster: Cluster
    client: Client
    minio: Minio
    sends: int
    batch: int
    cold_messages: int
    cold_read: int = 0

    async def publish(self, topic: str) -> list[tuple[float, float]]:
        """Returns when each call was scheduled, and when it was confirmed."""

        async def send(due: float) -> tuple[float, float]:
            await producer.send_many([PAYLOAD] * self.batch)
            return due, time.perf_counter()

        async with self.client.producer(topic) as producer:
            began, calls = time.perf_counter(), []
            for number in range(self.sends):
                await asyncio.sleep((due := began + number / SENDS_PER_S) - time.perf_counter())
                calls.append(asyncio.create_task(send(due)))
            return await asyncio.gather(*calls)

    async def publish_p99(self, topic: str) -> float:
        await self.warm_up(topic)
        return p99_ms([confirmed - due for due, confirmed in await self.publish(topic)])

    async def warm_up(self, topic: str) -> MessageId:
        """Opens a segment, and returns the id of the next message."""
        async with self.client.producer(topic) as producer:
            sent = await producer.send(PAYLOAD)
        return MessageId(sent.shard, sent.offset + 1)

    async def frozen_p99(self) -> float:
        with self.minio.frozen():
            await self.warm_up("tiered")
            await self.client.admin.tier.offload("tiered")  # An upload now hangs for the whole turn.
            found = await self.publish_p99("tiered")
            assert (await self.client.admin.tier.status()).waiting_bytes
        await evict(self.client, "tiered")
        return found

    async def tail_p99(self, follow: Callable[[MessageId, bool], Awaitable[Arrivals]], *, with_cold: bool) -> float:
        following = asyncio.ensure_future(follow(await self.warm_up("plain"), with_cold))
        await asyncio.sleep(0.2)  # The readers connect before the first message is due.
        sent, arrivals = await self.publish("plain"), await asyncio.wait_for(following, PATIENCE_S)
        counts = [count for count, _ in arrivals]
        return p99_ms([arrivals[bisect_left(counts, n * self.batch)][1] - due for n, (due, _) in enumerate(sent, 1)])

    async def follow_natively(self, start: MessageId, with_cold: bool) -> Arrivals:
        arrivals: Arrivals = [(0, 0.0)]
        cold = asyncio.create_task(self.read_cold(arrivals) if with_cold else asyncio.Event().wait())
        async with self.client.reader("plain", start=start) as reader:
            async for batch in reader.batches():
                arrivals.append((arrivals[-1][0] + len(batch), time.perf_counter()))
                if arrivals[-1][0] >= self.sends * self.batch:
                    break
        assert cold.cancel(), cold.result()
        await asyncio.wait([cold])
        return arrivals

    async def read_cold(self, arrivals: Arrivals) -> None:
        """Reads as many archived messages as the tail reader has received, until it is cancelled."""
        before = self.cold_read
        async with connect(self.client_address, timeout=PATIENCE_S) as client:
            [shard] = (await client.admin.topics.describe("cold")).shards
            while True:
                start = MessageId(shard.shard, self.cold_read % self.cold_messages)
                async with client.reader("cold", start=start, stop=LATEST) as reader:
                    async for batch in reader.batches():
                        self.cold_read += len(batch)
                        while self.cold_read - before > arrivals[-1][0]:  # noqa: ASYNC110
                            await asyncio.sleep(1 / SENDS_PER_S)

    @property
    def client_address(self) -> str:
        return self.cluster.address("broker0")

    async def follow_by_fetch(self, start: MessageId, with_cold: bool) -> Arrivals:
        """Each Fetch also asks for the archived partition, unless that is ahead of the tail."""
        arrivals, before = [(0, 0.0)], self.cold_read
        async with RawKafkaClient(self.cluster.kafka_servers.split(",")[0]) as kafka:
            while (received := arrivals[-1][0]) < self.sends * self.batch:
                is_due = with_cold and self.cold_read - before <= received
                offsets = {"cold": self.cold_read % self.cold_messages} if is_due else {}
                offsets["plain"] = start.offset + received
                topics = [
                    {
                        "topic": topic,
                        "partitions": [{"partition": 0, "fetch_offset": at, "partition_max_bytes": 1 << 20}],
                    }
                    for topic, at in offsets.items()
                ]
                limits = {"min_bytes": 1, "max_wait_ms": 500, "max_bytes": 50 << 20, "forgotten_topics_data": []}
                for found in (await kafka.ask(ApiKey.FETCH, version=11, topics=topics, **limits))["responses"]:
                    [partition], offset = found["partitions"], offsets[found["topic"]]
                    assert not partition["error_code"], partition
                    count = end_offset(partition["records"] or b"", offset) - offset
                    if found["topic"] == "cold":
                        self.cold_read += count
                    else:
                        arrivals.append((received + count, time.perf_counter()))
        return arrivals

    async def take_over(self) -> None:
        """Kills the owner of a topic that is only in the archive, while the store is frozen."""
        with self.minio.frozen():
            await asyncio.to_thread(self.cluster.restart, "broker1")
            self.cluster.kill("broker0")
            began, after = time.perf_counter(), await self.warm_up("tiered")
            async with self.client.reader("tiered", start=MessageId(after.shard, after.offset - 1)) as reader:
                assert (await reader.receive(timeout=PATIENCE_S)).payload == PAYLOAD
            print(f"with a frozen store, a new owner served the topic {time.perf_counter() - began:.1f} s after a kill")


async def run(folder: Path, minio: Minio, asked: Namespace) -> bool:
    async with tiered_cluster(folder / "cluster", minio, asked.size, {}, kafka=True) as (cluster, client):
        cluster.processes["broker1"].terminate()
        for topic in ("cold", "plain", "tiered"):
            await client.admin.topics.create(topic, partitions=1)
        await client.admin.topics.policy("tiered", **ONLY_IN_THE_ARCHIVE)
        await client.admin.topics.policy("plain", retention_bytes=asked.size)
        began, messages = time.perf_counter(), await fill(client, "cold", asked.size)
        full_per_s = messages / (time.perf_counter() - began)
        await evict(client, "cold")
        sends, batch = round(SENDS_PER_S * max(0.5, TURN_S * asked.scale)), max(1, round(full_per_s / 3 / SENDS_PER_S))
        print(f"the full rate is {full_per_s:,.0f} messages/s of 1 KiB; turns run at {batch * SENDS_PER_S:,}")
        load = Load(cluster, client, minio, sends, batch, messages)
        baseline = partial(load.publish_p99, "plain")
        results = [await compare("publish p99 in ms with a frozen store", load.frozen_p99, baseline, at_most=1.3)]
        for name, follow in (
            ("a cold reader", load.follow_natively),
            ("a cold partition in the Fetch", load.follow_by_fetch),
        ):
            before, turns = load.cold_read, (partial(load.tail_p99, follow, with_cold=cold) for cold in (True, False))
            results.append(await compare(f"tail p99 in ms with {name}", *turns, at_most=2))
            share = (load.cold_read - before) / (PAIRS * sends * batch)
            print(f"  cold reads ran at {share:.2f} of the tail's rate; the comparison needs 0.9")
            results.append(share >= 0.9)
        await load.take_over()
    return all(results)
