"""Finds the first message of a shard that has the shard's highest timestamp.

The highest timestamp is the latest time for which a search by time (`time_search.py`) has a result. The timestamp
bounds of the segments on bookies normally give that time, and two searches confirm it. If the message is in the object
store or in a segment without bounds, or if it was deleted, a binary search over the times finds the result.
"""

from math import inf

from magnetar.broker_api.log_view import LogView
from magnetar.kafka.partitions.time_index import TimeIndex
from magnetar.kafka.partitions.time_search import FoundOffset, TimeSearch
from magnetar.managed_log.segments.timestamps import TIMESTAMP_MAX
from magnetar.shard.shard import ServedShard


async def highest_timestamp(view: LogView, index: TimeIndex) -> FoundOffset:
    """Returns the message's offset and timestamp. Raises LogError or RpcError.

    Messages that are published during the search are ignored. Otherwise the search of a busy shard would never end.
    """
    end = view.end_offset
    best, too_late, step_ms = FoundOffset(), TIMESTAMP_MAX + 1, 1
    timestamp = await _highest_bound(view.shard, end)
    while best.timestamp + 1 < too_late:  # At most 64 steps double `step_ms`, and at most 64 halve the range.
        found = await TimeSearch(view, index, timestamp).find(0, inf)
        if 0 <= found.offset < end:
            best = found
        else:
            too_late = timestamp
        timestamp = (best.timestamp + too_late) // 2
        if too_late > TIMESTAMP_MAX:
            timestamp, step_ms = min(best.timestamp + step_ms, TIMESTAMP_MAX), step_ms * 2
    return best


async def _highest_bound(shard: ServedShard, end: int) -> int:
    """Returns the highest timestamp in the bounds of the segments on bookies, or 0 if there are no bounds."""
    highest, offset = 0, max(shard.log.kept_from, shard.log.record.start_offset)
    while offset < end:
        segment = await shard.log.segment_at(offset)
        if segment.timestamps is not None:
            highest = max(highest, segment.timestamps.max_ms)
        offset = segment.end_offset
    return highest
