"""Handles OffsetForLeaderEpoch, which tells a consumer how many of the messages that it has read still exist.

Every epoch gets an end, even one that this partition never had. Otherwise the consumer would apply its
`auto.offset.reset`, which skips messages by default.
"""

import asyncio

from magnetar.kafka.partitions.epochs import problem_of_epoch
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.errors import LogError
from magnetar.metadata.model.records import Anchor
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard

REQUEST_S = 5.0
"""The time limit for all partitions of a request. Clients retry the partitions that timed out."""
OPEN_END = (1 << 63) - 1
"""The end of an epoch that no later epoch follows.

Such an epoch has lost nothing, so a position beyond the log comes from elsewhere, such as a deleted topic of the same
name. A consumer would move to the end of the log and skip all of it. Instead, its next fetch gets OFFSET_OUT_OF_RANGE.
"""


class EpochEnds:
    """The handler for OffsetForLeaderEpoch requests."""

    def __init__(self, partitions: ReadablePartitions) -> None:
        self._partitions = partitions

    def handlers(self) -> Handlers:
        return {ApiKey.OFFSET_FOR_LEADER_EPOCH: self._ends}

    async def _ends(self, request: KafkaRequest) -> Response:
        topics, due_s = request.body["topics"], asyncio.get_running_loop().time() + REQUEST_S
        return {"topics": await bounded_map(lambda topic: self._of_topic(request, topic, due_s), topics)}

    async def _of_topic(self, request: KafkaRequest, topic: Message, due_s: float) -> Message:
        asked = topic["partitions"]
        numbers = [one["partition"] for one in asked]
        shards = await self._partitions.open(request, topic["topic"], numbers, uses=False, due_s=due_s)
        partitions = await bounded_map(lambda one: self._of_partition(one, shards[one["partition"]], due_s), asked)
        return {"topic": topic["topic"], "partitions": partitions}

    async def _of_partition(self, asked: Message, shard: ServedShard | ErrorCode, due_s: float) -> Message:
        number, epoch, epochs = asked["partition"], asked["leader_epoch"], self._partitions.epochs.of(shard)
        shard = problem_of_epoch(epochs, asked) or shard
        if isinstance(shard, ErrorCode):
            return {"partition": number, "error_code": shard}
        if epoch < 0:
            return {"partition": number}
        try:
            async with asyncio.timeout_at(due_s):
                # This confirms the ownership. The end of a replaced owner's log would look like a truncation.
                await shard.position(Anchor.LATEST)
        except LogError, RpcError, TimeoutError:
            return {"partition": number, "error_code": ErrorCode.NOT_LEADER_OR_FOLLOWER}
        end_offset = epochs.surviving(epoch, shard.log.end_offset) if epoch < epochs.current else OPEN_END
        return {"partition": number, "leader_epoch": min(epoch, max(epochs.current, 0)), "end_offset": end_offset}
