"""Checks and measures transactions with real processes. It exits with 1 if a goal is missed.

sum     Workers move amounts from one topic to another, while shards split and merge and brokers are killed or paused.
ratios  Compares the latency and the throughput of transactions with those of plain sends.
"""

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from cluster.harness import Cluster
from performance.tiering.scenario import compare

from magnetar.client import EARLIEST, LATEST, Client, OperationRefused, TransactionAborted, TransactionUnknown, connect

PATIENCE_S = 180.0
TIMEOUT_S = 5.0
CUTS_PER_FAULT = 8
PAUSE_S = 8.0
TURN_S = 2.0
PAYLOAD = bytes(100)
BATCH = 1_000
CONCURRENT = 4
SUBSCRIPTIONS = ("stream", "queue")


class Transfers:
    """Each transfer is a debit and a credit. The workers of each subscription copy both to a topic of their own."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.rng = random.Random(1)
        self.committed: set[int] = set()
        self.aborted: set[int] = set()
        self.ended: Counter[str] = Counter()
        self.is_publishing = True

    async def publish(self) -> None:
        async with self.client.producer("transfers") as producer:
            number = 0
            while self.is_publishing:
                number, amount = number + 1, self.rng.randint(1, 1_000)
                try:
                    async with self.client.transaction(timeout=TIMEOUT_S) as tx:
                        for signed in (amount, -amount):
                            tx.send(producer, b"%d %d" % (number, signed), key=str(self.rng.randrange(100)))
                    self.committed.add(number)
                except TransactionAborted:
                    self.aborted.add(number)
                except TransactionUnknown:
                    self.ended["unknown"] += 1

    async def work(self, kind: str) -> None:
        client = self.client
        consume = client.stream_consumer if kind == "stream" else client.queue_consumer
        async with consume("transfers", subscription=kind) as consumer, client.producer(kind) as producer:
            while True:
                messages = await consumer.receive_batch(50)
                try:
                    async with client.transaction(timeout=TIMEOUT_S) as tx:
                        for message in messages:
                            tx.ack(message)
                            tx.send(producer, message.payload, key=message.key)
                    self.ended["committed"] += 1
                except (TransactionAborted, TransactionUnknown) as error:
                    self.ended[type(error).__name__] += 1

    async def cut(self) -> bool:
        """Splits a shard or merges two, and returns whether the broker agreed."""
        topics, topic = self.client.admin.topics, self.rng.choice(["transfers", "transfers", *SUBSCRIPTIONS])
        shards = sorted((await topics.describe(topic)).shards, key=lambda one: one.slots)
        is_open = [one.shard for one in shards if one.state == "OPEN"]
        with suppress(OperationRefused):
            if len(is_open) > self.rng.choice([1, 3]):
                first = self.rng.randrange(len(is_open) - 1)
                await topics.merge(topic, is_open[first : first + 2])
            else:
                await topics.split(topic, self.rng.choice(is_open))
            return True
        return False

    async def disturb(self, cluster: Cluster, cuts: int) -> None:
        for number in range(1, cuts + 1):
            async with asyncio.timeout(PATIENCE_S):
                while not await self.cut():  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            await asyncio.sleep(0.3)
            if number % CUTS_PER_FAULT:
                continue
            broker = cluster.brokers[number // CUTS_PER_FAULT % len(cluster.brokers)]
            if number // CUTS_PER_FAULT % 2:
                cluster.kill(broker)
                await asyncio.to_thread(cluster.restart, broker)
            else:
                cluster.pause(broker)
                await asyncio.sleep(PAUSE_S)
                cluster.resume(broker)

    async def drained(self) -> None:
        async with asyncio.timeout(PATIENCE_S):
            describe = self.client.admin.subscriptions.describe
            for kind in SUBSCRIPTIONS:
                while (await describe("transfers", kind)).backlog_messages != 0:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            while await self.client.admin.transactions.list():  # noqa: ASYNC110
                await asyncio.sleep(0.5)

    async def read(self, topic: str) -> list[tuple[int, ...]]:
        async with self.client.reader(topic, stop=LATEST) as reader:
            return sorted([tuple(map(int, message.payload.split())) async for message in reader])

    async def check(self) -> bool:
        found = await self.read("transfers")
        counts = Counter(number for number, _ in found)
        checks = {
            "each transfer is whole": set(counts.values()) == {2} and sum(amount for _, amount in found) == 0,
            "reported outcomes are true": self.committed <= counts.keys() and self.aborted.isdisjoint(counts),
            **{f"the {kind} copied each message once": await self.read(kind) == found for kind in SUBSCRIPTIONS},
        }
        print(f"{len(counts):,} transfers, {len(self.aborted)} aborted; other outcomes: {dict(self.ended)}")
        for words, is_met in checks.items():
            print(f"{words}: {'met' if is_met else 'MISSED'}")
        return all(checks.values())


async def keep_the_sum(folder: Path, cuts: int) -> bool:
    with Cluster(folder, brokers=3) as cluster:
        async with connect(cluster.servers, timeout=PATIENCE_S) as client, asyncio.TaskGroup() as tasks:
            for topic in ("transfers", *SUBSCRIPTIONS):
                await client.admin.topics.create(topic, shards=2)
                await client.admin.topics.policy(topic, retention="1d")
            for kind in SUBSCRIPTIONS:
                await client.admin.subscriptions.create("transfers", kind, type=kind, start=EARLIEST)
            transfers = Transfers(client)
            workers = [tasks.create_task(transfers.work(kind)) for kind in SUBSCRIPTIONS * 2]
            publisher = tasks.create_task(transfers.publish())
            await transfers.disturb(cluster, cuts)
            transfers.is_publishing = False
            await publisher
            await transfers.drained()
            for worker in workers:
                worker.cancel()
            return await transfers.check()


async def ratios(folder: Path, _cuts: int) -> bool:
    with Cluster(folder, brokers=1) as cluster:
        async with connect(cluster.servers, timeout=PATIENCE_S) as client, client.producer("measured") as producer:

            async def plain(count: int) -> None:
                await producer.send_many([PAYLOAD] * count)

            async def transactional(count: int) -> None:
                async with client.transaction() as tx:
                    tx.send_many(producer, [PAYLOAD] * count)

            async def repeated(call, count: int) -> list[float]:
                end, seconds = time.perf_counter() + TURN_S, []
                while (began := time.perf_counter()) < end:
                    await call(count)
                    seconds.append(time.perf_counter() - began)
                return seconds

            async def median_ms(call) -> float:
                return 1000 * median(await repeated(call, 1))

            async def per_s(call) -> float:
                began = time.perf_counter()
                calls = await asyncio.gather(*(repeated(call, BATCH) for _ in range(CONCURRENT)))
                return BATCH * sum(map(len, calls)) / (time.perf_counter() - began)

            await transactional(1)
            latency = await compare("ms", lambda: median_ms(transactional), lambda: median_ms(plain), at_most=4)
            rate = await compare("messages/s", lambda: per_s(transactional), lambda: per_s(plain), at_least=0.6)
            return latency and rate


RUNS = {"sum": keep_the_sum, "ratios": ratios}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--cuts", type=int, default=50, help="the number of splits and merges in `sum`")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked, began = parser.parse_args(), time.monotonic()
    with tempfile.TemporaryDirectory(prefix="magnetar-transactions-", dir=asked.data_dir) as name:
        is_met = asyncio.run(RUNS[asked.run](Path(name).resolve(), asked.cuts))
    print(f"{asked.run}: {'all goals met' if is_met else 'A GOAL WAS MISSED'} ({time.monotonic() - began:.0f} s)")
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
