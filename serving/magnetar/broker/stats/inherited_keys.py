"""The call with which a new shard fetches the idempotency keys of a parent, whichever broker owns that parent."""

from functools import partial

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker_api.idempotency import respond_to_child
from magnetar.catalog.errors import topic_name
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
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
        parent = await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return await respond_to_child(request, parent)
