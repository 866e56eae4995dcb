"""How long publishing pauses when shards of a busy topic split and merge, and how soon consumers go on behind them.

    python tests/performance/cuts.py [--splits 500] [--turns 100] [--rate 5000]

The cluster is real processes: `magnetar metadata`, three bookies, two brokers. A producer sends messages of 100 bytes
at the rate, with 16 keys; a stream and two queue consumers with order by key take them. Again and again the topic's
shard is split in two, and these are merged: every second time one of them has moved to the other broker before. The
pause is the longest time between two confirmations of a key, from just before a split or merge until the next one. The
owner's pause is the part of it in which the broker accepted nothing. For comparison the shard is also handed off, and
left alone for the same time.

Beside that load each consumer opens a subscription with a message on each side of a split or merge, so many `turns`.
What counts is the time from its acknowledgement of the first one until it has the second. The stream consumer follows,
the queue waits until the acknowledgement is durable.

In the end everything was confirmed, and came to each subscription once and in order. Metadata and memory are compared
with those after the first tenth of the splits, once the old shards are gone.
"""

import argparse
import asyncio
import gc
import json
import logging
import sys
import tempfile
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import grpc.aio
import psutil
import structlog

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.cuts import records_bytes
from cluster.harness import Cluster
from hand_off import BETWEEN_S, KEYS, TOPIC, Figures, Load, check_received, percentiles_ms
from takeover import rss_bytes

from magnetar.client import EARLIEST, Client, Message, connect
from magnetar.shard.producers.slot_sample import SlotSample
from magnetar.v1 import admin_pb2
from magnetar.wire.batch import Columns, encode_batch, parse_header, slots
from testing.broker_world import Calls

TIMEOUT_S = 60.0
WARM_UP_S = 2.0
FULL_SPEED = 10_000
"""Batches that a broker stores in a second."""
SAMPLED_MESSAGES = 1_000
"""Of each batch that is sampled."""


class KeyedLoad(Load):
    """Knows the pauses of each key."""

    def __init__(self, rate: float) -> None:
        super().__init__(rate)
        self.of_key: list[list[float]] = [[] for _ in range(KEYS)]

    def answered(self, number: int) -> None:
        super().answered(number)
        self.of_key[number % KEYS].append(self.confirmed[-1])

    def pause_s(self, begin: float, end: float) -> float:
        """The longest one of any key in this time."""
        found = []
        for times in self.of_key:
            some = times[max(0, bisect_left(times, begin) - 1) : bisect_left(times, end) + 1]
            found += [after - before for before, after in pairwise(some)]
        return max(found, default=0.0)


class Operator:
    """Splits and merges the shard of the busy topic, and notes when."""

    def __init__(self, client: Client, calls: Calls, brokers: list[str]) -> None:
        self._topics = client.admin.topics
        self._calls = calls
        self._brokers = brokers
        self.made: list[tuple[str, float]] = []
        self.owners_pauses_s: dict[str, list[float]] = defaultdict(list)

    async def split_and_merge(self, *, apart: bool) -> None:
        [shard] = [shard for shard in (await self._topics.describe(TOPIC)).shards if shard.state == "OPEN"]
        [other] = [broker for broker in self._brokers if broker != shard.owner]
        if not apart:
            self.made.append(("quiet", time.monotonic()))
            await asyncio.sleep(BETWEEN_S)
            await self._note("hand off", self._move(shard.shard, other))
        split = await self._note("split", self._topics.split(TOPIC, shard.shard))
        children = [child.shard for child in split.children]
        if apart:
            await self._note("moved child", self._move(children[1], other))
        await self._note("merge of two brokers" if apart else "merge", self._topics.merge(TOPIC, children))

    async def _move(self, shard: int, broker: str) -> admin_pb2.MoveShardResponse:
        request = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=broker, reason="measured")
        return await self._calls.admin("MoveShard", request, admin_pb2.MoveShardResponse)

    async def _note(self, kind: str, change: Awaitable[Any]) -> Any:
        self.made.append((kind, time.monotonic()))
        done = await change
        self.owners_pauses_s[kind].append(done.paused_s)
        await asyncio.sleep(BETWEEN_S)
        return done


async def seconds_behind_cut(client: Client, topic: str, turns: int, *, stream: bool) -> list[float]:
    """From the last acknowledgement in the parents to the first message of the child."""
    await client.admin.topics.create(topic)
    await client.admin.subscriptions.create(topic, "late", start=EARLIEST)
    found = []
    open_shards = [shard.shard for shard in (await client.admin.topics.describe(topic)).shards]
    async with client.producer(topic) as producer:
        for _ in range(turns):
            await producer.send(b"before", key="k")
            topics = client.admin.topics
            merges = len(open_shards) > 1
            cut = await (topics.merge(topic, open_shards) if merges else topics.split(topic, open_shards[0]))
            open_shards = [child.shard for child in cut.children]
            await producer.send(b"after", key="k")
            consumer = (
                client.stream_consumer(topic, subscription="late")
                if stream
                else client.queue_consumer(topic, subscription="late", key_ordered=True)
            )
            async with consumer:
                first: Message = await consumer.receive()
                consumer.ack(first)
                began = time.monotonic()
                second: Message = await consumer.receive()
                found.append(time.monotonic() - began)
                assert (first.payload, second.payload) == (b"before", b"after")
                await consumer.ack(second)
    return found


def sample_share() -> float:
    """Of a broker's time that it takes at full speed to know the traffic of each slot, in percent."""
    random, sample = Random(1), SlotSample()
    columns = Columns([b"x" * 100] * SAMPLED_MESSAGES, [b"k"] * SAMPLED_MESSAGES, None, None)
    own_slots = [random.randrange(1 << 16) for _ in range(SAMPLED_MESSAGES)]
    batch = encode_batch(
        columns, producer_id=bytes(16), epoch=0, previous=-1, last=SAMPLED_MESSAGES - 1, slots=own_slots
    )
    header = parse_header(batch)
    seconds = 10
    began = time.process_time()
    for number in range(seconds * FULL_SPEED):
        now_us = number * 1_000_000 // FULL_SPEED
        if sample.stored(now_us, 1, len(batch)):
            sample.add(slots(batch, header), now_us)
    return (time.process_time() - began) / seconds * 100


async def size_at_rest(cluster: Cluster) -> tuple[int, int]:
    """Bytes of all records, and of both brokers' memory, once the sealed shards are gone."""
    return await records_bytes(cluster), sum(rss_bytes(cluster.pid(broker)) for broker in cluster.brokers)


async def measure(cluster: Cluster, client: Client, calls: Calls, splits: int, turns: int, rate: float) -> Figures:
    """Raises AssertionError if anything was lost, duplicated or reordered, MagnetarError if a client saw an error."""
    await client.admin.topics.create(TOPIC)
    await client.admin.topics.policy(TOPIC, retention=0)  # The default would keep the sealed shards for a week.
    load = KeyedLoad(rate)
    stream = client.stream_consumer(TOPIC, subscription="stream", start=EARLIEST)
    queues = [client.queue_consumer(TOPIC, subscription="queue", key_ordered=True, start=EARLIEST) for _ in range(2)]
    operator = Operator(client, calls, cluster.brokers)
    async with client.producer(TOPIC, name="steady") as producer, asyncio.TaskGroup() as work:
        work.create_task(load.publish(producer))
        work.create_task(load.consume(stream, "stream"))
        for queue in queues:
            work.create_task(load.consume(queue, "queue"))
        await asyncio.sleep(WARM_UP_S)
        before = (0, 0)
        psutil.cpu_percent()
        for number in range(splits):
            if number == splits // 10:
                before = await size_at_rest(cluster)
            await operator.split_and_merge(apart=number % 2 == 1)
        after = await size_at_rest(cluster)
        end, busy = time.monotonic(), psutil.cpu_percent()
        followed = await seconds_behind_cut(client, "followed", turns, stream=True)
        waited = await seconds_behind_cut(client, "waited", turns, stream=False)
        load.end()
    check_received(load)
    confirmed = bisect_left(load.confirmed, end)
    figures: Figures = {"cuts": 2 * splits, "messages_per_s": confirmed / (end - load.confirmed[0])}
    for kind in dict.fromkeys(kind for kind, _ in operator.made):
        moments = pairwise([*operator.made, ("", end)])
        pauses = [load.pause_s(begin, until) for (made, begin), (_, until) in moments if made == kind]
        figures |= percentiles_ms(kind.replace(" ", "_"), pauses)
    for kind, pauses in operator.owners_pauses_s.items():
        figures[f"{kind.replace(' ', '_')}_owners_p50_ms"] = 1000 * median(pauses)
    return {
        **figures,
        "processors_busy_percent": busy,
        **percentiles_ms("behind_cut_stream", followed),
        **percentiles_ms("behind_cut_queue", waited),
        "records_growth_percent": 100 * (after[0] / before[0] - 1),
        "memory_growth_percent": 100 * (after[1] / before[1] - 1),
        "sample_percent": sample_share(),
    }


async def main(splits: int, turns: int, rate: float) -> None:
    gc.disable()  # It would stop this process for half a second, and with it all confirmations.
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder), settings={"broker": {"trim_interval_s": 1}}) as cluster,
    ):
        async with (
            connect(cluster.servers, timeout=TIMEOUT_S) as client,
            grpc.aio.insecure_channel(cluster.servers.split(",")[0]) as channel,
        ):
            figures = await measure(cluster, client, Calls(channel), splits, turns, rate)
    print(json.dumps({name: round(figure, 2) for name, figure in figures.items()}, indent=2))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--splits", type=int, default=500)
    parser.add_argument("--turns", type=int, default=100)
    parser.add_argument("--rate", type=float, default=5000.0)
    arguments = parser.parse_args()
    asyncio.run(main(arguments.splits, arguments.turns, arguments.rate))
