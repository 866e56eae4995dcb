"""Keeps the token buckets of subscriptions, and gets tokens for this broker's shards from the broker that has them.

The bucket of a subscription is at the owner of its topic's first open shard. It is not stored: a new owner starts with
a new bucket. `shard/limits/shared_rate.py` decides which shard gets tokens.
"""

import asyncio
import math
from contextlib import suppress

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import topic_name
from magnetar.metadata.model.controls import controls_from_message
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.shard.limits.shared_rate import SharedRate
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.v1 import controls_pb2 as pb

WAIT_S = 1.0
"""The longest time that a request waits for tokens."""

CALL_S = 3.0
IDLE_S = 120.0
"""How long an unused bucket is kept. By then it is full at any rate, as a new one would be."""

ADDRESSES_MAX = 10_000


class _Keeper:
    """Carries out the decisions of one `SharedRate`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.rate = SharedRate[asyncio.Future[int]](self._loop.time())
        self._timer: asyncio.TimerHandle | None = None

    async def take(self, request: pb.TakeTokensRequest) -> int:
        granted: asyncio.Future[int] = self._loop.create_future()
        self.rate.follow(controls_from_message(request.controls), request.unused, self._loop.time())
        if request.wanted:
            self.rate.add(granted, request.for_shard, request.wanted)
        self._serve()
        try:
            if request.wanted and not granted.done():
                await asyncio.wait([granted], timeout=WAIT_S)
        finally:
            self.rate.remove(granted)
        return granted.result() if granted.done() else 0

    def _serve(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        served, wait_s = self.rate.serve(self._loop.time())
        for granted, tokens in served:
            granted.set_result(tokens)
        self._timer = None if wait_s == math.inf else self._loop.call_later(wait_s, self._serve)


class SubscriptionRates(ShardFeature):
    def __init__(self, owners: ShardOwners) -> None:
        self._owners = owners
        self._keepers: dict[int, _Keeper] = {}
        self._swept_s = -math.inf
        self._addresses: dict[int, str] = {}
        """The owner of each first shard that is on another broker. Finding an owner reads the metadata store."""

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        shard.controls.take_tokens = self._take

    @rpc("TakeTokens", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def take_tokens(self, request: pb.TakeTokensRequest, _context: Context) -> pb.TakeTokensResponse:
        await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return pb.TakeTokensResponse(granted=await self._keeper(request.subscription_id).take(request))

    async def _take(self, request: pb.TakeTokensRequest) -> int:
        """Implements `controls_task.TakeTokens`."""
        async with asyncio.timeout(CALL_S):
            if (address := self._addresses.get(request.shard_id)) is not None:
                with suppress(RpcError):
                    return await self._ask(address, request)
            owner = await self._owners.find(request.topic, request.shard_id)
            if isinstance(owner, ServedShard):
                return await self._keeper(request.subscription_id).take(request)
            return await self._ask(owner, request)

    async def _ask(self, address: str, request: pb.TakeTokensRequest) -> int:
        try:
            response = await self._owners.call(address, "TakeTokens", request, pb.TakeTokensResponse)
        except BaseException:
            self._addresses.pop(request.shard_id, None)
            raise
        if len(self._addresses) >= ADDRESSES_MAX:
            self._addresses.clear()
        self._addresses[request.shard_id] = address
        return response.granted

    def _keeper(self, subscription_id: int) -> _Keeper:
        if (now_s := asyncio.get_running_loop().time()) - self._swept_s > IDLE_S:
            self._keepers = {key: one for key, one in self._keepers.items() if now_s - one.rate.used_s < IDLE_S}
            self._swept_s = now_s
        if subscription_id not in self._keepers:
            self._keepers[subscription_id] = _Keeper()
        return self._keepers[subscription_id]
