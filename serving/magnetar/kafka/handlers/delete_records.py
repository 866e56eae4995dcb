"""Handles DeleteRecords, which deletes a partition's oldest messages. Kafka Streams uses it for processed data.

Once the response is sent, the partition begins at the given offset for every client. Existing native subscriptions
still receive the messages that they have not acknowledged. Space is freed in whole segments, as for all old messages.
"""

import asyncio
from typing import NamedTuple

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.compaction import requested_cleanup
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.managed_log import partition_deletions
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.records import Cleanup, TopicRecord
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard

TO_THE_END = -1
NO_OFFSET = -1
DELETE_S = 30.0
"""The maximum duration of a request. The client's timeout applies if it is shorter."""
UNFINISHED = ErrorCode.REQUEST_TIMED_OUT
REJECTIONS = frozenset({ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.POLICY_VIOLATION})
"""After any other error of an open shard, its records may have been deleted."""


class _Deadlines(NamedTuple):
    """The loop times at which a request stops waiting for comparisons of keys, and at which it fails."""

    compared_s: float
    response_s: float


class RecordDeletions:
    """The handler for DeleteRecords requests."""

    def __init__(self, broker: BrokerApi, partitions: ReadablePartitions) -> None:
        self._topics = broker.topics
        self._partitions = partitions

    def handlers(self) -> Handlers:
        return {ApiKey.DELETE_RECORDS: self._delete_records}

    async def _delete_records(self, request: KafkaRequest) -> Response:
        now_s, due_s, topics = asyncio.get_running_loop().time(), request.due_s(DELETE_S), []
        due = _Deadlines(now_s + min(partition_deletions.WAIT_S, (due_s - now_s) / 4), due_s)
        async for topic in in_slices(request.body["topics"]):
            topics.append({"name": topic["name"], "partitions": await self._delete_in(request, topic, due)})
        return {"topics": topics}

    async def _delete_in(self, request: KafkaRequest, topic: Message, due: _Deadlines) -> list[Message]:
        asked = {one["partition_index"]: one["offset"] for one in topic["partitions"]}
        shards = await self._partitions.open(request, topic["name"], asked, uses=True)
        outcomes = {number: UNFINISHED for number in asked if isinstance(shards[number], ServedShard)}

        async def delete(number: int) -> Message:
            result = await self._delete(number, shards[number], asked[number], due)
            if number in outcomes:
                outcomes[number] = result["error_code"]
            return result

        try:
            return await bounded_map(delete, asked)
        finally:
            if codes := set(outcomes.values()) - REJECTIONS:
                request.context.audit(topic, ", ".join(code.name for code in sorted(codes) if code))

    async def _delete(self, number: int, shard: ServedShard | ErrorCode, offset: int, due: _Deadlines) -> Message:
        """Deletes the records of one partition and returns its part of the response."""
        error = shard if isinstance(shard, ErrorCode) else await self._delete_below(shard, offset, due)
        begin = NO_OFFSET if error or isinstance(shard, ErrorCode) else shard.log.kept_from
        return {"partition_index": number, "low_watermark": begin, "error_code": error}

    async def _delete_below(self, shard: ServedShard, offset: int, due: _Deadlines) -> ErrorCode:
        end = shard.log.end_offset
        if not TO_THE_END <= offset <= end:
            return ErrorCode.OFFSET_OUT_OF_RANGE
        try:
            async with asyncio.timeout_at(due.response_s):
                if _forbids_deletion(await self._topics.get(shard.topic)):
                    return ErrorCode.POLICY_VIOLATION
                wait_s = due.compared_s - asyncio.get_running_loop().time()
                await shard.log.delete_below(end if offset == TO_THE_END else offset, wait_s)
        except LogReleased:
            return ErrorCode.NOT_LEADER_OR_FOLLOWER
        except TimeoutError:
            return ErrorCode.REQUEST_TIMED_OUT
        return ErrorCode.NONE


def _forbids_deletion(topic: TopicRecord) -> bool:
    """As in Kafka 4.4, a topic with an empty cleanup policy permits the request, although its messages never expire."""
    cleanup = topic.policy.keeping.cleanup
    return (requested_cleanup(dict(topic.kafka_settings)) if cleanup is None else cleanup) is Cleanup.COMPACT
