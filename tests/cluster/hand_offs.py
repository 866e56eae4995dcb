"""What tests of hand-offs ask a cluster for."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import grpc.aio
from cluster.harness import POLL_S

from magnetar.client.sync import Client
from magnetar.v1 import admin_pb2

MOVED_S = 120.0
"""For a shard to arrive. Brokers may take a minute, and end an attempt only then."""


def owners(client: Client, topic: str) -> dict[int, str | None]:
    """Each shard of a topic and the broker that its record names."""
    return {shard.shard: shard.owner for shard in client.admin.topics.describe(topic).shards}


def shards_of(client: Client, broker: str) -> int:
    return sum(one.shards for one in client.admin.brokers.list() if one.id == broker)


async def move(channel: grpc.aio.Channel, shard: int, broker: str) -> None:
    """Returns when the shard is served there. Raises AioRpcError if it is not, or if that is not known."""
    request = admin_pb2.MoveShardRequest(shard_id=shard, to_broker_id=broker, reason="a test").SerializeToString()
    await channel.unary_unary("/magnetar.v1.AdminService/MoveShard")(request)


async def moved(address: str, shards: Sequence[int], target: str) -> None:
    """All of them, each again until it is there: connections to a broker that has just come back are made again."""
    async with grpc.aio.insecure_channel(address) as channel:
        for shard in shards:
            async with asyncio.timeout(MOVED_S):
                while True:
                    with suppress(grpc.aio.AioRpcError):
                        await move(channel, shard, target)
                        break
                    await asyncio.sleep(POLL_S)
