"""What programs of the first release meet in a topic that was split: its client runs from the repository's history."""

import asyncio
import json
import os
import secrets
import subprocess
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.catalog.partitions import Partitions
from magnetar.metadata.store import Put
from magnetar.node.rpc import RpcError
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.v1 import admin_pb2, common_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch
from testing.released_version import RELEASES, released_environment

CLIENT = """
import asyncio, json, sys
from magnetar.client import EARLIEST, LATEST, MagnetarError, connect

async def say(**facts):
    print(json.dumps(facts), flush=True)
    await asyncio.to_thread(sys.stdin.readline)

async def main():
    async with connect(sys.argv[1]) as client:
        async with client.producer("orders") as producer:
            for n in range(10):
                await producer.send(b"%d" % n, key=f"k{n % 4}")
            await say(producing=True)
        await say(producing=False)
        async with client.reader("orders", stop=LATEST) as reader:
            read = [message async for message in reader]
        states = [shard.state for shard in (await client.admin.topics.describe("orders")).shards]
        async with client.stream_consumer("orders", subscription="audit", start=EARLIEST) as consumer:
            got = [await consumer.receive() for _ in range(10)]
            await consumer.ack(got[-1])
            got += [await consumer.receive() for _ in range(20)]
        await say(consumed=[m.id.shard for m in got], read=len(read), states=states)
        try:
            async with client.producer("orders") as producer:
                await producer.send(b"late", key="k1")
        except MagnetarError as error:
            await say(refused=str(error))

asyncio.run(main())
"""

PRODUCER = """
import asyncio, json, sys
from magnetar.client import LATEST, connect

async def main():
    async with connect(sys.argv[1]) as client:
        for name in (None, "named"):
            async with client.producer("orders", name=name) as producer:
                for n in range(40):
                    await producer.send(b"", key=f"k{n}" if n % 2 else None)
        async with client.reader("orders", stop=LATEST) as reader:
            print(json.dumps([message.id.shard async for message in reader]))

asyncio.run(main())
"""

REGISTRATION = """
import sys
from magnetar.metadata.codec import encode_broker
from magnetar.metadata.records import BrokerRegistration
sys.stdout.buffer.write(encode_broker(BrokerRegistration("old", "127.0.0.1:1")))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of a Python that imports the released sources."""
    return {**os.environ, **released_environment(tmp_path_factory.mktemp("released"))}


@pytest.fixture(scope="module")
def old_registration(released: dict[str, str]) -> bytes:
    """What a released broker with the name `old` stores about itself."""
    command = [sys.executable, "-c", REGISTRATION]
    return subprocess.run(command, env=released, capture_output=True, check=True).stdout


Facts = Callable[[], Awaitable[dict[str, Any]]]


@asynccontextmanager
async def old_client(released: dict[str, str], broker: Broker) -> AsyncIterator[Facts]:
    """Returns a function that lets it go on to its next facts."""
    process: Process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", CLIENT, broker.address, env=released, stdin=PIPE, stdout=PIPE
    )
    assert process.stdin is not None
    assert process.stdout is not None
    stdin, stdout = process.stdin, process.stdout
    is_first = True

    async def facts() -> dict[str, Any]:
        nonlocal is_first
        if not is_first:
            stdin.write(b"\n")
        is_first = False
        async with asyncio.timeout(3 * PATIENCE_S):
            found: dict[str, Any] = json.loads(await stdout.readline())
        return found

    try:
        yield facts
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def split(calls: Calls) -> list[int]:
    shard = (await calls.resolve()).shards[0].shard_id
    request = admin_pb2.SplitShardRequest(topic=TOPIC, shard_id=shard, mark=secrets.token_bytes(16))
    response = await calls.admin("SplitShard", request, admin_pb2.SplitShardResponse)
    return [child.shard_id for child in response.cut.children]


async def test_a_client_of_the_first_release_reads_a_split_topic_and_cannot_publish_to_it(
    released: dict[str, str], broker: Broker, calls: Calls
) -> None:
    async with old_client(released, broker) as facts:
        assert await facts() == {"producing": True}
        with pytest.raises(Exception, match="older version: upgrade that client first"):
            await split(calls)
        assert await facts() == {"producing": False}
        children = await split(calls)
        for child in children:
            async with ProduceClient(calls) as client:
                await client.open(child)
                slot = (await broker.shard(TOPIC, child)).first_slot
                await client.publish(batch(9, -1, 10, slot=slot))
                await client.responses(1)
        found = await facts()
        assert found["consumed"][:10] == [1] * 10
        assert set(found["consumed"][10:]) == set(children)
        assert found["read"] == 30
        assert found["states"] == ["SEALED", "OPEN", "OPEN"]
        assert "upgrade" in (await facts())["refused"]


async def test_nothing_is_split_while_a_broker_of_the_first_release_runs(
    old_registration: bytes, cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    shard = (await calls.resolve()).shards[0].shard_id
    await broker.shard(TOPIC, shard)
    await cluster.store.txn([], [Put(KEYSPACE.broker("old"), old_registration)])
    with pytest.raises(Exception, match="broker old runs an older version"):
        await split(calls)
    health = await calls.admin("ClusterHealth", admin_pb2.ClusterHealthRequest(), admin_pb2.ClusterHealthResponse)
    assert any("broker old runs a version that does not support" in problem for problem in health.problems)


async def test_a_call_that_another_broker_does_not_know_is_not_tried_again(broker: Broker) -> None:
    """An operator who looks at messages during an upgrade would wait for the whole timeout, and look for an outage."""
    request = admin_pb2.ReportStorageRequest()
    with pytest.raises(RpcError, match="older version, which does not know this call: upgrade it") as refused:
        await broker.peers.call(broker.address, ADMIN_SERVICE + "NewCall", request, admin_pb2.ReportStorageResponse)
    assert refused.value.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION


@pytest.mark.parametrize("release", RELEASES)
async def test_released_clients_use_a_topic_with_added_partitions(broker: Broker, tmp_path: Any, release: str) -> None:
    record = await broker.topics.create(TOPIC, 2, Partitions())
    await broker.partitions.add(record, 5)
    command, environment = [sys.executable, "-c", PRODUCER, broker.address], released_environment(tmp_path, release)
    done = await asyncio.to_thread(
        subprocess.run, command, env=os.environ | environment, stdout=PIPE, check=True, timeout=6 * PATIENCE_S
    )
    shards = json.loads(done.stdout)
    assert (len(shards), set(shards)) == (80, {shard.shard_id for shard in record.shards})
