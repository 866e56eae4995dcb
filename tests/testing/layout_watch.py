"""A client that watches where the shards of a topic are."""

import asyncio

import grpc.aio
import pytest

from magnetar.rpc.channel import error_of
from magnetar.v1 import broker_pb2, common_pb2
from testing.broker_world import PATIENCE_S, TOPIC, Calls


class LayoutWatch:
    def __init__(self, calls: Calls, topic: str = TOPIC) -> None:
        request = broker_pb2.WatchLayoutRequest(topic=topic).SerializeToString()
        self._call = calls.channel.unary_stream("/magnetar.v1.BrokerService/WatchLayout")(request)

    async def next(self) -> broker_pb2.Layout:
        async with asyncio.timeout(PATIENCE_S):
            return broker_pb2.WatchLayoutResponse.FromString(await self._call.read()).layout

    async def owners(self) -> list[str]:
        return [shard.owner for shard in (await self.next()).shards]

    async def error(self) -> common_pb2.Error | None:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await asyncio.wait_for(self._to_the_end(), PATIENCE_S)
        return error_of(caught.value)

    async def _to_the_end(self) -> None:
        while await self._call.read() is not grpc.aio.EOF:
            pass

    def cancel(self) -> None:
        self._call.cancel()
