"""The call with which a new shard fetches the idempotency keys of a parent, whichever broker owns that parent."""

from functools import partial

from pyroaring import BitMap64

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker_api.idempotency import mark_cancelled, respond_to_child
from magnetar.catalog.errors import topic_name
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb


class InheritedKeys:
    def __init__(self, owners: ShardOwners) -> None:
        self._owners = owners

    async def ask_parent(self, shard_id: int, request: pb.InheritKeysRequest) -> pb.InheritKeysResponse:
        """Raises RpcError."""
        here = partial(respond_to_child, request)
        return await self._owners.ask_owner(shard_id, "InheritKeys", request, here, pb.InheritKeysResponse)

    @rpc("InheritKeys", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def inherit_keys(self, request: pb.InheritKeysRequest, _context: Context) -> pb.InheritKeysResponse:
        return await respond(request, await self._owners.find_here(topic_name(request.topic), request.shard_id))


async def respond(request: pb.InheritKeysRequest, shard: ServedShard) -> pb.InheritKeysResponse:
    """Responds to a child, or to an ancestor whose messages are cancelled. Raises RpcError or LogReleased."""
    if not request.cancelled_in:
        return await respond_to_child(request, shard)
    await mark_cancelled(shard, request.cancelled_in, BitMap64.deserialize(request.cancelled))
    return pb.InheritKeysResponse()
