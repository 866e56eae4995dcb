"""Handles ListOffsets, which returns the offset for a timestamp, or a special offset such as a partition's end.

For a timestamp, the result is the first message with that timestamp or a later one. See `partitions/time_search.py`.
A request sees the same messages as a Fetch request with its isolation level.
"""

import asyncio
from typing import NamedTuple
from weakref import WeakKeyDictionary

from magnetar.broker_api.log_view import LogView
from magnetar.kafka.partitions.gaps import Gaps, SearchUnfinished, awaits_removed_message
from magnetar.kafka.partitions.highest_timestamp import highest_timestamp
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.time_index import TimeIndex
from magnetar.kafka.partitions.time_search import FoundOffset, TimeSearch
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.errors import LogError
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.metadata.model.records import Anchor
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard

LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
EARLIEST_LOCAL = -4
"""Requests the first offset that is on bookies."""
LATEST_TIERED = -5
"""Requests the last offset that is in the object store."""

SEARCH_S = 10.0
"""The time limit for all partitions of a request.

Clients retry the partitions that timed out, and each search then resumes where it stopped.
"""
UNBOUNDED_BYTES_MAX = 256 << 20
"""The most data without timestamp bounds that a request searches completely.

This limit applies only to data that was published before the requested time (step 3 in `partitions/time_search.py`). It
is divided among the partitions of the request.
"""
EARLIER_S = 4.0
"""The time limit for searching a partition whose data without bounds exceeds its share of UNBOUNDED_BYTES_MAX."""
SEARCHES_AT_ONCE = 16
"""The number of concurrent searches per request. Each search holds the data that it has read in memory."""


class _Budget(NamedTuple):
    """The limits that the searches of one request share."""

    slots: asyncio.Semaphore
    began_s: float
    partitions: int


class OffsetRequests:
    """The handler for ListOffsets requests."""

    def __init__(self, partitions: ReadablePartitions) -> None:
        self._partitions = partitions
        self._indexes: WeakKeyDictionary[ServedShard, dict[bool, TimeIndex]] = WeakKeyDictionary()
        """An index for each isolation level, because a range without a committed match can have an aborted one."""

    def handlers(self) -> Handlers:
        return {ApiKey.LIST_OFFSETS: self._list_offsets}

    async def offset_at(self, shard: ServedShard, timestamp_ms: int) -> int | None:
        """Searches by time for an administrator. Returns None if no message matches. Raises LogError or RpcError."""
        budget = _Budget(asyncio.Semaphore(), asyncio.get_running_loop().time(), 1)
        try:
            async with asyncio.timeout(SEARCH_S):
                found = await self._find(LogView(shard, uncommitted=True), timestamp_ms, budget, "")
        except TimeoutError:
            raise unavailable("the search by time has not finished: try again to continue it") from None
        return None if found.offset < 0 else found.offset

    async def _list_offsets(self, request: KafkaRequest) -> Response:
        topics = request.body["topics"]
        partitions = sum(len(topic["partitions"]) for topic in topics)
        budget = _Budget(asyncio.Semaphore(SEARCHES_AT_ONCE), asyncio.get_running_loop().time(), partitions)
        return {"topics": await bounded_map(lambda topic: self._of_topic(request, topic, budget), topics)}

    async def _of_topic(self, request: KafkaRequest, topic: Message, budget: _Budget) -> Message:
        asked = topic["partitions"]
        numbers = [one["partition_index"] for one in asked]
        shards = await self._partitions.open(
            request, topic["name"], numbers, uses=False, due_s=budget.began_s + SEARCH_S
        )
        partitions = await bounded_map(
            lambda one: self._of_partition(one, shards[one["partition_index"]], budget, request), asked
        )
        return {"name": topic["name"], "partitions": partitions}

    async def _of_partition(
        self, asked: Message, shard: ServedShard | ErrorCode, budget: _Budget, request: KafkaRequest
    ) -> Message:
        number = asked["partition_index"]
        # Without an error for an unknown special value, the client would conclude that no message exists.
        if asked["timestamp"] < LATEST_TIERED:
            return {"partition_index": number, "error_code": ErrorCode.UNSUPPORTED_VERSION}
        if isinstance(shard, ErrorCode):
            return {"partition_index": number, "error_code": shard}
        view = LogView(shard, uncommitted=not request.body.get("isolation_level"))
        try:
            async with asyncio.timeout_at(budget.began_s + SEARCH_S), budget.slots:
                found = await self._find(view, asked["timestamp"], budget, request.client_id)
        except LogError, RpcError, SearchUnfinished, TimeoutError:
            return {"partition_index": number, "error_code": ErrorCode.NOT_LEADER_OR_FOLLOWER}
        epoch = NO_EPOCH if found.offset < 0 else self._partitions.epochs.of(shard).at(found.offset)
        return {"partition_index": number, "offset": found.offset, "timestamp": found.timestamp, "leader_epoch": epoch}

    async def _find(self, view: LogView, timestamp: int, budget: _Budget, client_id: str) -> FoundOffset:
        """Returns the offset for a timestamp or a special value. Raises LogError, RpcError or SearchUnfinished."""
        shard = view.shard
        if timestamp == LATEST:
            return FoundOffset(min(await shard.position(Anchor.LATEST), view.end_offset))
        if timestamp == EARLIEST:
            end = view.end_offset
            is_empty = awaits_removed_message(shard, client_id) and await Gaps(view).message_before(end) is None
            return FoundOffset(end if is_empty else shard.log.kept_from)
        if timestamp == EARLIEST_LOCAL:
            return FoundOffset(max(shard.log.kept_from, shard.log.record.start_offset))
        if timestamp == LATEST_TIERED:
            archive = shard.log.record.archive
            return FoundOffset(archive.end_offset - 1) if archive else FoundOffset()
        index = self._indexes.setdefault(shard, {}).setdefault(view.uncommitted, TimeIndex())
        if timestamp == MAX_TIMESTAMP:
            return await highest_timestamp(view, index)
        search = TimeSearch(view, index, timestamp)
        return await search.find(UNBOUNDED_BYTES_MAX // budget.partitions, budget.began_s + EARLIER_S)
