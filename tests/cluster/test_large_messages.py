"""Messages of 64 MiB in a cluster of processes: many producers at once, a rebalance and a repair."""

import asyncio
import os
import random
import re
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
from cluster.harness import Cluster, pass_time
from cluster.rebalancing import join, until_ended
from cluster.test_repair import Probe, repair, until_empty
from confluent_kafka import Producer

from magnetar.client import LATEST, connect
from testing.large_messages import send, sums

MIB = 1 << 20
PRODUCERS = 50
MESSAGE_MIB = int(os.environ.get("MESSAGE_MIB", "64"))
"""The tests write 150 times this size, so a slow machine needs a lower value."""
TOPICS = 10
MEMORY_MIB = {"broker": 1024, "bookie": 1024}
"""What the manual asks for, with the default settings."""

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, kafka=True) as cluster:
        with cluster.connect() as client:
            client.admin.namespaces.policy("public/default", max_message_bytes="64MiB")
            client.admin.brokers.drain("broker1")  # It only watches the other broker.
        yield cluster


def largest():
    return random.Random(1).randbytes(MESSAGE_MIB * MIB)


def native(servers):
    async def one(number, payload):
        async with connect(servers) as client:
            await send(client, payload, topic=f"t{number % TOPICS}")

    async def together(payload):
        await asyncio.gather(*(one(number, payload) for number in range(PRODUCERS)))

    asyncio.run(together(largest()))


def kafka(servers):
    payload, errors = largest(), []

    def one(number):
        producer = Producer({"bootstrap.servers": servers, "message.max.bytes": 65 * MIB, "enable.idempotence": True})
        producer.produce(f"t{number % TOPICS}", payload, on_delivery=lambda error, _: errors.append(error))
        producer.flush()

    with ThreadPoolExecutor(PRODUCERS) as threads:
        list(threads.map(one, range(PRODUCERS)))
    assert errors == [None] * PRODUCERS


def check_memory(cluster):
    alive = [name for name in (*cluster.brokers, *cluster.bookies) if cluster.processes[name].alive]
    statuses = {name: Path(f"/proc/{cluster.pid(name)}/status").read_text() for name in alive}
    peaks = {name: int(re.search(r"VmHWM:\s*(\d+)", text)[1]) >> 10 for name, text in statuses.items()}
    print(f"peak memory in MiB: {peaks}")
    assert all(peak <= MEMORY_MIB[name[:-1]] for name, peak in peaks.items())


@pytest.mark.parametrize("publish", [native, kafka])
def test_fifty_producers_take_turns(cluster, publish):
    probe = Probe(cluster)
    pass_time(5)
    began = time.monotonic()
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        process.submit(publish, cluster.servers if publish is native else cluster.kafka_servers).result()
    ended = time.monotonic()
    probe.stop()
    before_ms, during_ms = probe.p99_ms(began - 3, began), probe.p99_ms(began, ended)
    print(f"{ended - began:.0f} s; the neighbour's p99 was {before_ms:.0f} ms before, and {during_ms:.0f} ms meanwhile")
    check_memory(cluster)
    assert cluster.metric("broker0", "magnetar_broker_published_messages_total") == PRODUCERS + len(probe.latencies)
    assert cluster.metric("broker0", "magnetar_broker_large_batches") == 0
    assert cluster.metric("broker1", "magnetar_broker_takeovers_total") == 0


def test_large_entries_are_rebalanced_and_repaired(cluster):
    payloads = [b"small", largest()] * 6
    with cluster.connect() as client:
        with client.producer("t") as producer:
            producer.send_many(payloads)
        join(cluster, "bookie3")
        begun = client.admin.rebalance.apply(client.admin.rebalance.plan(), throttle=1 << 30)
        moved = until_ended(client, begun.operation)
        assert (moved.state, moved.moves_skipped, moved.moves_done > 0) == ("DONE", 0, True)
        assert client.admin.rebalance.verify(begun.operation).problems == ()
        repair(cluster)
        cluster.kill("bookie0")
        until_empty(cluster, "bookie0")
        check_memory(cluster)
        cluster.kill("bookie1", "bookie2")
        with client.reader("t", stop=LATEST) as reader:
            assert [sums(message.payload)[0] for message in reader] == sums(*payloads)
        check_memory(cluster)
