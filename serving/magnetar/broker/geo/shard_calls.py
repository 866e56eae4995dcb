"""Carries out an action of replicated subscriptions on the owners of a topic's shards, within one cluster."""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from copy import copy
from typing import TypeAlias

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import LayoutShard, ShardState, TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.placement.peers import GEO_ADMIN_SERVICE, Peers
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from magnetar.v1.geo_admin_pb2 import ActOnShardRequest, ActOnShardResponse

METHOD = GEO_ADMIN_SERVICE + "ActOnShard"

LAYOUTS_MAX = 4
"""The maximum number of layouts that one action follows while shards are split and merged."""

FINISHED_MAX = 100_000
"""The maximum number of sealed shards that a broker remembers as finished, counted once for each subscription."""

FINISHED = ActOnShardResponse(is_sealed=True, is_confirmed=True, is_finished=True)

Choice: TypeAlias = Callable[[TopicRecord], Sequence[LayoutShard]]


def all_shards(layout: TopicRecord) -> Sequence[LayoutShard]:
    return layout.shards


def added_partition(layout: TopicRecord, shard_id: int) -> int:
    """Returns the shard's number among the partitions that were added to the topic, from 1 on, or 0 for other shards.

    Each added partition has all slots and its own offsets, so only this number tells its messages from the others.
    """
    added = [shard.shard_id for shard in layout.shards if shard.added]
    return added.index(shard_id) + 1 if shard_id in added else 0


def generations(shards: Sequence[LayoutShard]) -> list[list[LayoutShard]]:
    """Groups the shards so that each shard's ancestors are in earlier groups."""
    depths: dict[int, int] = {}
    for shard in sorted(shards, key=lambda shard: shard.born_epoch):
        depths[shard.shard_id] = max((depths[parent] + 1 for parent in shard.parents if parent in depths), default=0)
    return [[shard for shard in shards if depths[shard.shard_id] == depth] for depth in sorted({*depths.values()})]


class ShardCalls:
    """Calls the owners of shards.

    Args:
        act_here: Carries out a request on a shard that this broker serves.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        peers: Peers,
        act_here: Callable[[ServedShard, ActOnShardRequest], Awaitable[ActOnShardResponse]],
    ) -> None:
        self._topics = topics
        self._owners = owners
        self._peers = peers
        self._act_here = act_here
        self._finished: OrderedDict[tuple[int, int], None] = OrderedDict()

    async def each(
        self, layout: TopicRecord, request: ActOnShardRequest, choose: Choice = all_shards, cursor_id: int = 0
    ) -> tuple[TopicRecord, Mapping[int, ActOnShardResponse]]:
        """Carries out the request on the chosen shards, ancestors first, and on the shards that have replaced them.

        Args:
            cursor_id: The replication id or the link id that the request concerns. A shard that has once reported that
                it is finished for this id is not called again, so it can stay idle.

        Returns:
            The newest layout that was used, and the response of each shard.

        Raises:
            RpcError or MetadataError. The request may have been carried out on some of the shards.
        """
        responses: dict[int, ActOnShardResponse] = {}

        async def one(shard: LayoutShard) -> None:
            if shard.shard_id not in responses:
                responses[shard.shard_id] = await self._ask(layout.topic, shard.shard_id, request, cursor_id)

        for _ in range(LAYOUTS_MAX):
            chosen = choose(layout)
            for generation in generations(chosen):
                await bounded_map(one, generation)
            if not any(shard.state is ShardState.OPEN and responses[shard.shard_id].is_sealed for shard in chosen):
                return layout, responses
            layout = (await self._topics.read(layout.topic)).record
        raise unavailable(
            f"the topic's shards are being split or merged: try again (topic=`{layout.topic}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )

    async def _ask(self, topic: str, shard_id: int, request: ActOnShardRequest, cursor_id: int) -> ActOnShardResponse:
        if (shard_id, cursor_id) in self._finished:
            return FINISHED
        request = copy(request)
        request.topic, request.shard_id = topic, shard_id
        try:
            owner = await self._owners.find(topic, shard_id)
            if isinstance(owner, ServedShard):
                response = await self._act_here(owner, request)
            else:
                response = await self._peers.call(owner, METHOD, request, ActOnShardResponse)
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None or refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                raise
            raise unavailable(refused.message, retry_after_ms=RETRY_AFTER_MS) from None
        if response.is_finished and cursor_id:
            self._finished[shard_id, cursor_id] = None
            if len(self._finished) > FINISHED_MAX:
                self._finished.popitem(last=False)
        return response
