"""A client that follows where the shards of a topic are."""

import asyncio

from magnetar.v1 import broker_pb2, common_pb2
from testing.broker_world import PATIENCE_S, TOPIC, Calls


class LayoutWatch:
    def __init__(self, calls: Calls, topic: str = TOPIC) -> None:
        self._request = broker_pb2.FollowLayoutsRequest(add=[topic]).SerializeToString()
        self._call = calls.channel.stream_stream("/magnetar.v1.BrokerService/FollowLayouts")()

    async def _next_with(self, field: str) -> broker_pb2.FollowLayoutsResponse:
        async with asyncio.timeout(PATIENCE_S):
            if request := self._request:
                self._request = b""
                await self._call.write(request)
            while True:
                response = broker_pb2.FollowLayoutsResponse.FromString(await self._call.read())
                if field in (one.name for one, _ in response.ListFields()):
                    return response

    async def next(self) -> broker_pb2.Layout:
        return (await self._next_with("layouts")).layouts[0]

    async def owners(self) -> list[str]:
        return [shard.owner for shard in (await self.next()).shards]

    async def missing(self) -> list[str]:
        return list((await self._next_with("missing")).missing)

    async def error(self) -> common_pb2.Error:
        return (await self._next_with("error")).error

    def cancel(self) -> None:
        self._call.cancel()
