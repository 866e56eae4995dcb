"""Archives two topics while shards split and merge and servers are killed, and compares all ways to read them."""

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from argparse import Namespace
from pathlib import Path

import duckdb
from cluster.harness import METADATA, Cluster
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from performance.tiering.digests import Digest
from performance.tiering.scenario import ONLY_IN_THE_ARCHIVE, PATIENCE_S, UNLIMITED, evict, tiered_cluster

from magnetar.archive import open_topic
from magnetar.client import Client, Producer
from magnetar.tier.location import open_store
from magnetar.v1.tier_pb2 import TierLocation
from testing.minio_server import Minio
from testing.released_version import released_environment

HERE = Path(__file__).parent
KILLS = 20
VICTIMS = ("elastic", "partitioned", "bookie", "elastic", "partitioned", METADATA, "elastic", "bookie")
"""Whom to kill in turn. The name of a topic stands for a broker that owns one of its open shards."""
PARTITIONS = 4
MESSAGE_BYTES = 4096
KEYS = [f"key{number}" for number in range(250)]


async def publish(producer: Producer, sent: Digest, calls: int, rng: random.Random, halfway: asyncio.Event) -> None:
    for call in range(calls):
        rest = rng.randbytes(MESSAGE_BYTES - 8)
        payloads = [rng.randbytes(8) + rest for _ in KEYS]
        sent.add(KEYS, payloads)
        if call >= calls // 2:
            halfway.set()
        await producer.send_many(payloads, KEYS)


async def disturb(cluster: Cluster, client: Client, turn: int, rng: random.Random, halfway: asyncio.Event) -> None:
    """Splits or merges, and kills a server soon after uploads have begun."""

    async def open_shards(topic: str) -> list:
        shards = (await client.admin.topics.describe(topic)).shards
        return sorted((one for one in shards if one.state == "OPEN"), key=lambda one: one.slots)

    shards, victim = await open_shards("elastic"), VICTIMS[turn % len(VICTIMS)]
    if len(shards) < 3:
        await client.admin.topics.split("elastic", rng.choice(shards).shard)
    else:
        await client.admin.topics.merge("elastic", [one.shard for one in shards[:2]])
    await halfway.wait()
    topic = "partitioned" if victim == "partitioned" else "elastic"
    owner = rng.choice(await open_shards(topic)).owner or cluster.brokers[0]
    await client.admin.tier.offload(topic)
    await asyncio.sleep(rng.uniform(0, 0.3))
    name = {"bookie": rng.choice(cluster.bookies), METADATA: METADATA}.get(victim, owner)
    cluster.kill(name)
    await asyncio.to_thread(cluster.restart, name)


def by_client(servers: str, variables: dict[str, str], topic: str) -> Digest:
    command = [sys.executable, HERE / "digests.py", servers, topic]
    return Digest(json.loads(subprocess.check_output(command, env=os.environ | variables, timeout=2 * PATIENCE_S)))


def by_kafka(servers: str, topic: str) -> Digest:
    options = {"group.id": "check", "enable.partition.eof": True, "enable.auto.commit": False, "check.crcs": True}
    consumer = Consumer({"bootstrap.servers": servers, "fetch.queue.backoff.ms": 10, **options})
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
    digest, ended = Digest(), set[int]()
    while len(ended) < PARTITIONS:
        message = consumer.poll(PATIENCE_S)
        assert message is not None, "the Kafka consumer is stuck"
        if error := message.error():
            assert error.code() == KafkaError._PARTITION_EOF, error
            ended.add(message.partition())
        else:
            digest.add([message.key().decode()], [message.value()])
    consumer.close()
    return digest


def by_duckdb(url: str, minio: Minio, topic: str) -> Digest:
    digest = Digest()
    with duckdb.connect() as database:
        database.register("archived", open_topic(url, topic, **minio.options).to_arrow())
        result = database.execute("SELECT decode(key), payload FROM archived")
        while rows := result.fetchmany(2048):
            digest.add(*zip(*rows, strict=True))
    return digest


async def is_equal(name: str, sent: dict[str, Digest], read, *arguments: object) -> bool:
    began = time.monotonic()
    found = await asyncio.gather(*(asyncio.to_thread(read, *arguments, topic) for topic in sent))
    is_same, count = found == list(sent.values()), sum(count for one in found for count, _ in one.values())
    print(
        f"{name}: {count:,} messages, {'equal' if is_same else 'DIFFERENT'} ({time.monotonic() - began:.0f} s)",
        flush=True,
    )
    return is_same


async def is_swept(url: str, minio: Minio) -> bool:
    store, deadline = open_store(TierLocation(url=url, **minio.options)), time.monotonic() + PATIENCE_S
    while True:
        left = [found.name.partition("/")[2] async for found in store.list("")]
        is_done = [name.rstrip("0123456789") for name in left] == ["claims/", "cluster.json"]
        if is_done or time.monotonic() > deadline:
            print(f"after the deletion, {len(left)} objects are left: {', '.join(left[:5])}", flush=True)
            return is_done
        await asyncio.sleep(1)


async def write_topics(cluster: Cluster, client: Client, asked: Namespace) -> dict[str, Digest]:
    rng, began, sent = random.Random(1), time.monotonic(), {"elastic": Digest(), "partitioned": Digest()}
    kills = max(3, round(KILLS * asked.scale))
    calls = -(-asked.size // (kills * len(sent) * len(KEYS) * MESSAGE_BYTES))
    await client.admin.topics.create("elastic", shards=2)
    await client.admin.topics.create("partitioned", partitions=PARTITIONS)
    for topic in sent:
        await client.admin.topics.policy(topic, **ONLY_IN_THE_ARCHIVE)
    async with client.producer("elastic") as elastic, client.producer("partitioned") as partitioned:
        for turn in range(kills):
            halfway = asyncio.Event()
            await asyncio.gather(
                publish(elastic, sent["elastic"], calls, rng, halfway),
                publish(partitioned, sent["partitioned"], calls, rng, halfway),
                disturb(cluster, client, turn, rng, halfway),
            )
    await asyncio.gather(*(evict(client, topic) for topic in sent))
    status = await client.admin.tier.status()
    print(
        f"archived {status.archived_bytes / 1e6:,.0f} MB in {status.objects} objects, with {kills} kills and as many "
        f"splits and merges ({time.monotonic() - began:.0f} s)",
        flush=True,
    )
    return sent


async def run(folder: Path, minio: Minio, asked: Namespace) -> bool:
    older = released_environment(folder / "older", asked.against)
    settings = {**UNLIMITED, "lease_s": 2, "trim_interval_s": 0.3}
    options = {"kafka": True, "programs": {"broker": [sys.executable, str(HERE / "hasty_broker.py")]}}
    async with tiered_cluster(folder / "original", minio, asked.size, settings, **options) as (cluster, client):
        sent, url = await write_topics(cluster, client, asked), (await client.admin.tier.status()).url
        results = [
            await is_equal("this client", sent, by_client, cluster.servers, {}),
            await is_equal(f"the client of {asked.against}", sent, by_client, cluster.servers, older),
            await is_equal("librdkafka", {"partitioned": sent["partitioned"]}, by_kafka, cluster.kafka_servers),
            await is_equal("DuckDB, without a broker", sent, by_duckdb, url, minio),
        ]
        async with tiered_cluster(folder / "empty", minio, asked.size, UNLIMITED, brokers=1) as (empty, other):
            began = time.monotonic()
            await asyncio.gather(*(other.admin.tier.restore(url, topic, **minio.options) for topic in sent))
            print(f"restored both topics into an empty cluster ({time.monotonic() - began:.0f} s)", flush=True)
            for topic in sent:
                await client.admin.topics.delete(topic)
            results.append(await is_swept(url, minio))
            results.append(await is_equal("the restored cluster", sent, by_client, empty.servers, {}))
    return all(results)
