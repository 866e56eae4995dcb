"""Says for ranges of a shard's offsets whether they have messages, and why not."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress

from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.gaps import CompactedEntry
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire import selection
from magnetar.wire.batch import only_subscription

CAUSES_MAX = 2_000
READS_MAX = 16
"""The limits of one response. A read returns about 1 MiB."""

type Cause = tuple[int, int, pb.OffsetCause]


async def explain_offsets(
    log: ManagedLog, gaps: Sequence[common_pb2.Range], aborted: pb.AbortedRanges
) -> pb.OffsetCauses:
    """Explains a prefix of the ascending gaps. Offsets beyond the end of the log get no cause."""
    found = pb.OffsetCauses(explained_to=aborted.ranges[-1].end if aborted.has_more else gaps[-1].end)
    async with aclosing(_causes(log, gaps, aborted.ranges, found.explained_to)) as causes:
        async for start, end, cause in causes:
            last = found.ranges[-1] if found.ranges else None
            if last is not None and (last.end, last.cause) == (start, cause):
                last.end = end
            elif cause == pb.OFFSET_CAUSE_UNSPECIFIED or len(found.ranges) == CAUSES_MAX:
                found.explained_to = start
                break
            else:
                found.ranges.add(start=start, end=end, cause=cause)
    return found


async def _causes(
    log: ManagedLog, gaps: Sequence[common_pb2.Range], aborted: Sequence[common_pb2.Range], end: int
) -> AsyncGenerator[Cause]:
    """Yields the causes in order. An unspecified one means that the limit of reads was reached."""
    upcoming, read, reads = list(reversed(aborted)), list[Cause](), 0
    for gap in gaps:
        at, stop = gap.start, min(gap.end, end, log.end_offset)
        while at < stop:
            while upcoming and upcoming[-1].end <= at:
                upcoming.pop()
            while read and read[-1][1] <= at:
                read.pop()
            if at < log.start_offset:
                until, cause = log.start_offset, pb.OFFSET_CAUSE_TRIMMED
            elif upcoming and upcoming[-1].start <= at:
                until, cause = upcoming[-1].end, pb.OFFSET_CAUSE_ABORTED
            elif read:
                until, cause = min(read[-1][1], upcoming[-1].start if upcoming else stop), read[-1][2]
            elif (reads := reads + 1) <= READS_MAX:
                with suppress(OffsetTrimmed):
                    read = [one for entry in await log.read(at, uncommitted=True) for one in _of_entry(entry)][::-1]
                continue
            else:
                until, cause = stop, pb.OFFSET_CAUSE_UNSPECIFIED
            yield at, (at := min(until, stop)), cause


def _of_entry(entry: StoredEntry) -> Iterator[Cause]:
    absent = pb.OFFSET_CAUSE_COMPACTED if isinstance(entry, CompactedEntry) else pb.OFFSET_CAUSE_LOST
    at = entry.first_offset
    for batch in entry.batches:
        is_for_one = only_subscription(batch.batch, batch.count)
        cause = pb.OFFSET_CAUSE_REPUBLISHED if is_for_one else pb.OFFSET_CAUSE_STORED
        yield at, (at := batch.first_offset), absent
        for index in selection.indices(batch.present, batch.count) if batch.present else ():
            yield at, batch.first_offset + index, pb.OFFSET_CAUSE_COMPACTED
            yield batch.first_offset + index, (at := batch.first_offset + index + 1), cause
        yield at, (at := batch.end_offset), pb.OFFSET_CAUSE_COMPACTED if batch.present else cause
    yield at, entry.end_offset, absent
