"""Measures what more bookies cost and gain: `make bench NAME=more-bookies RUN=...`.

cost       Fsyncs and the brokers' CPU time per message of 1 kB, with 120 topics and 16 or 256 messages in flight.
relief     The rate after six bookies join three saturated ones, every 10 seconds.
disks      The rate of saturated bookies that are all there from the start.
slow       The p90 of `send` after two of six bookies begin to need 600 ms per fsync.
failures   How long it takes until 2,000 active topics have each confirmed a message after a server is killed.
reads      A replay and a repair beside live writes, on nine disks that limit reads too.
filling    How evenly nine bookies fill with segments of 256 KiB. Two minutes stand for a day.

All runs but `cost` and `failures` simulate a disk for each bookie (see `slow_bookie.py`). With --against, the servers
of another checkout run first, with the same clients.
"""

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import threading
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from time import monotonic

import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import METADATA, Cluster
from performance.tls import admit_all, encrypted

from magnetar.client import connect

SLOW_BOOKIE = str(Path(__file__).with_name("slow_bookie.py"))
SMALL, LARGE = os.urandom(1000), os.urandom(16_000)


class Setup:
    """A running cluster, and a client of the chosen kind."""

    def __init__(self, cluster, client, kind, stack):
        self.cluster, self.client, self.admin, self.kind, self.stack = cluster, client, client.admin, kind, stack
        self.waits_s, self.confirmed_bytes = [], 0
        self._foreign = None

    async def senders(self, count, prefix="t"):
        """Returns a function for each of `count` new topics, which publishes a message and waits for it."""

        async def one(topic):
            async with limit:
                await self.admin.topics.create(topic, shards=1)
                send = await getattr(self, f"_{self.kind}")(topic)
                await send(SMALL)
                return send

        limit = asyncio.Semaphore(32)
        return await asyncio.gather(*(one(f"{prefix}-{number}") for number in range(count)))

    async def _native(self, topic):
        return (await self.stack.enter_async_context(self.client.producer(topic))).send

    async def _kafka(self, topic):
        from confluent_kafka import Producer

        if self._foreign is None:
            self._foreign = Producer({"bootstrap.servers": self.cluster.kafka_servers, "linger.ms": 0, "log_level": 0})
            stopped = threading.Event()
            self.stack.callback(stopped.set)
            threading.Thread(target=self._poll, args=(stopped,)).start()
        loop = asyncio.get_running_loop()

        async def send(body):
            done = loop.create_future()
            self._foreign.produce(
                topic, body, on_delivery=lambda error, _: loop.call_soon_threadsafe(done.set_result, error)
            )
            assert await asyncio.shield(done) is None

        return send

    def _poll(self, stopped):
        while not stopped.is_set():
            self._foreign.poll(0.1)

    async def _pulsar(self, topic):
        import logging

        import pulsar

        if self._foreign is None:
            self._foreign = pulsar.Client(self.cluster.pulsar_url, logger=logging.getLogger("pulsar"))
            self.stack.callback(self._foreign.close)
        producer, loop = await asyncio.to_thread(self._foreign.create_producer, topic), asyncio.get_running_loop()

        async def send(body):
            done = loop.create_future()
            producer.send_async(body, lambda result, _: loop.call_soon_threadsafe(done.set_result, result))
            assert await asyncio.shield(done) == pulsar.Result.Ok

        return send

    @asynccontextmanager
    async def load(self, senders, body, in_flight=0, pause_s=0.0):
        """Keeps one message in flight for each sender, or `in_flight` for all of them in turn."""
        turn, is_running = itertools.cycle(senders), True

        async def publish(own):
            while is_running:
                began = monotonic()
                await (own or next(turn))(body)
                self.waits_s.append(monotonic() - began)
                self.confirmed_bytes += len(body)
                if pause_s:
                    await asyncio.sleep(pause_s)

        async with asyncio.TaskGroup() as group:
            for own in [None] * in_flight or senders:
                group.create_task(publish(own))
            yield
            is_running = False

    async def rate(self, seconds):
        self.waits_s, before, began = [], self.confirmed_bytes, monotonic()
        await asyncio.sleep(seconds)
        return (self.confirmed_bytes - before) / (monotonic() - began) / 1e6

    def wait_ms(self, share):
        return 1000 * sorted(self.waits_s)[int(len(self.waits_s) * share)]

    def total(self, names, metric):
        return sum(self.cluster.metric(name, metric) for name in names)

    def broker_cpu_s(self):
        return sum(sum(psutil.Process(self.cluster.pid(name)).cpu_times()[:2]) for name in self.cluster.brokers)


@asynccontextmanager
async def setup(options, racks, disk=(), *, started=None, brokers=None, **broker_settings):
    """`racks` has a letter for each bookie, or `-` for no rack. `disk` has the arguments of `slow_bookie.py`."""
    binaries, brokers = options.checkout / ".venv" / "bin", brokers or options.brokers
    programs = dict.fromkeys(("broker", "bookie", METADATA), (str(binaries / "magnetar"),))
    if disk:
        programs["bookie"] = (str(binaries / "python"), SLOW_BOOKIE, *disk)
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="magnetar-", dir=options.data_dir)))
        settings, servers, ca = encrypted(folder) if options.tls else ({}, None, None)
        settings["broker"] = settings.get("broker", {}) | broker_settings
        settings |= {f"bookie{number}": {"rack": rack} for number, rack in enumerate(racks) if rack != "-"}
        protocols = {"kafka": options.client == "kafka", "pulsar": options.client == "pulsar"}
        cluster = Cluster(
            folder, bookies=len(racks), brokers=brokers, settings=settings, programs=programs, **protocols
        )
        stack.enter_context(closing(cluster))
        for names in ([METADATA], cluster.bookies[:started], cluster.brokers):
            cluster.restart(*names)
        if options.tls:
            admit_all(settings["broker"]["internal_listen"], folder / "pki")
        client = await stack.enter_async_context(
            connect(servers or cluster.servers, ca=ca, tls=options.tls, timeout=120)
        )
        yield Setup(cluster, client, options.client, stack)


async def cost(options):
    for racks in options.racks or ("abc", "abc" * 3, "abc" * 9):
        async with setup(options, racks) as run:
            senders, figures = await run.senders(120), []
            for in_flight in (16, 256):
                async with run.load(senders, SMALL, in_flight):
                    await run.rate(1)
                    fsyncs = await asyncio.to_thread(run.total, run.cluster.bookies, "magnetar_bookie_groups_total")
                    cpu_s, first = run.broker_cpu_s(), run.confirmed_bytes
                    await run.rate(6)
                    cpu_us = (run.broker_cpu_s() - cpu_s) * 1e6 / len(run.waits_s)
                fsyncs = run.total(run.cluster.bookies, "magnetar_bookie_groups_total") - fsyncs
                fsyncs /= (run.confirmed_bytes - first) / len(SMALL)
                figures.append(f"{in_flight} in flight: {fsyncs:.3f} fsyncs, {cpu_us:.0f} µs")
            print(f"{len(racks):2} bookies:", "; ".join(figures), flush=True)


async def relief(options):
    async with setup(options, "-" * 9, ["3e6"], started=3, ack_quorum=3) as run, run.load(await run.senders(96), LARGE):
        await run.rate(3)
        first = await run.rate(8)
        await asyncio.to_thread(run.cluster.restart, *run.cluster.bookies[3:])
        print(f"{first:.1f} MB/s, then", *[f"{await run.rate(10) / first:.2f}" for _ in range(5)], flush=True)


async def disks(options):
    for racks in options.racks or ("---", "----", "-----", "-" * 7, "-" * 9, "aabc", "aaabbcc", "aaaabbbcc"):
        async with setup(options, racks, ["3e6"], ack_quorum=3) as run, run.load(await run.senders(96), LARGE):
            print(
                f"{racks:9} {await run.rate(10):.1f} MB/s in the first 10 s, then {await run.rate(10):.1f}", flush=True
            )


async def slow(options):
    async with setup(options, "abcabc", ["1e9"]) as run, run.load(await run.senders(48), SMALL, pause_s=0.2):
        await run.rate(5)
        figures = [f"{run.wait_ms(0.9):.0f} ms, then every 5 s:"]
        for name in (await run.admin.topics.describe("t-0")).shards[0].segments[-1].ensemble[:2]:
            (run.cluster.folder / f"{name}.fsync_s").write_text("0.6")
        for _ in range(7):
            await run.rate(5)
            figures.append(f"{run.wait_ms(0.9):.0f}")
        print("p90", *figures, flush=True)


async def failures(options):
    async with setup(options, "abc" * 3, brokers=2) as run:
        senders = await run.senders(2000)
        for victim in (None, (await run.admin.topics.describe("t-0")).shards[0].segments[-1].ensemble[0], "broker0"):
            run.cluster.kill(*[victim] if victim else [])
            began = monotonic()
            await asyncio.gather(*(send(SMALL) for send in senders))
            took_s, longest_s = monotonic() - began, 0.0
            async with run.load(senders, SMALL, 16):
                await run.rate(10)
                longest_s = run.wait_ms(0.9999) / 1000
            print(f"killed {victim}: {took_s:.1f} s; the longest send afterwards took {longest_s:.1f} s", flush=True)


async def reads(options):
    async with setup(options, "abc" * 3, ["--reads", "6e6"], segment_bytes="1MiB", cache_bytes="4MiB") as run:
        await run.admin.cluster.repair(delay=1)
        senders = await run.senders(48)
        async with run.load(senders, LARGE, pause_s=0.25):
            await run.rate(30)
        backlog = run.confirmed_bytes
        async with run.load(senders, SMALL, pause_s=0.1):
            began, got = monotonic(), 0
            async with run.client.stream_consumer("t-*", subscription="replay", start="earliest") as consumer:
                run.waits_s = []
                while got < backlog:
                    got += sum(len(message.payload) for message in await consumer.receive_batch(timeout=60))
            print(f"replay: {got / (monotonic() - began) / 1e6:.1f} MB/s, p99 of send {run.wait_ms(0.99):.0f} ms")
            fullest = max(await run.admin.bookies.list(), key=lambda bookie: bookie.bytes)
            run.cluster.kill(fullest.id)
            began, run.waits_s = monotonic(), []
            left = fullest
            while left.bytes > 0.1 * fullest.bytes:
                await asyncio.sleep(1)
                left = next(one for one in await run.admin.bookies.list() if one.id == fullest.id)
            took_s = monotonic() - began
            print(f"repair: {fullest.bytes / 1e6:.0f} MB in {took_s:.0f} s, p99 of send {run.wait_ms(0.99):.0f} ms")


async def filling(options):
    async with setup(options, "abc" * 3, ["1e9"], segment_bytes="256KiB", merge_segments="false") as run:
        senders = await run.senders(24)
        async with run.load(senders, LARGE, pause_s=0.2):
            for _ in range(7):
                await run.rate(120)
                held = [bookie.bytes for bookie in await run.admin.bookies.list()]
                print("share:", *(f"{size * len(held) / sum(held):.2f}" for size in held), flush=True)
        topics = [await run.admin.topics.describe(f"t-{number}") for number in range(24)]
        sets = Counter(frozenset(one.ensemble) for topic in topics for one in topic.shards[0].segments)
        print(f"{sets.total()} segments in {len(sets)} copy sets, {len(await run.admin.rebalance.list())} rebalances")


RUNS = {run.__name__: run for run in (cost, relief, disks, slow, failures, reads, filling)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--racks", nargs="+", help="for `cost` and `disks`: a letter for each bookie, such as aabbc")
    parser.add_argument("--brokers", type=int, default=1)
    parser.add_argument("--client", choices=("native", "kafka", "pulsar"), default="native")
    parser.add_argument("--tls", action="store_true", help="with one broker and the native client")
    parser.add_argument("--against", type=Path, help="another checkout, with its .venv")
    parser.add_argument("--data-dir", type=Path, default=Path())
    options = parser.parse_args()
    options.data_dir = options.data_dir.resolve()
    for checkout in filter(None, (options.against, Path(__file__).resolve().parents[2])):
        options.checkout = checkout
        print("the other checkout" if options.checkout == options.against else "this checkout", flush=True)
        asyncio.run(RUNS[options.run](options))


if __name__ == "__main__":
    main()
