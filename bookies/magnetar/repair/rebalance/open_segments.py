"""Measures the open segments for a plan. Only the record of a closed ledger has a size, so the bookies are asked."""

import asyncio
from collections.abc import Container

from magnetar.ledger.fragments import closed
from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, LacQuery, ReadGroup
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import LedgerRecord, ShardRecord
from magnetar.wire import envelope

SEGMENTS_AT_ONCE = 32
FAILURES_MAX = 3
"""A bookie is no longer asked after this many calls without a result, because each may take as long as its timeout."""


async def measure_open_segments(
    records: ClusterRecords, bookies: Bookies, shards: Container[int] | None = None
) -> list[LedgerRecord]:
    """Returns the open segments of these shards, or of all, as if they had been closed now.

    A segment is left out if it is empty, or if none of its bookies tells its size.
    """
    newest, ledgers = set[int](), list[LedgerRecord]()
    async for record in records.shards():
        if shards is not None and record.shard_id not in shards:
            continue
        if isinstance(record, ShardRecord):
            newest.update(segment.ledger_id for segment in record.segments[-1:])
        else:
            ledgers.append(record)
    left, found = [one for one in ledgers if one.ledger_id in newest], list[LedgerRecord]()
    failures = {bookie.bookie_id: 0 for bookie in bookies.registered()}

    async def measure() -> None:
        while left:
            if (segment := await _as_closed(left.pop(), bookies, failures)) is not None:
                found.append(segment)

    await asyncio.gather(*(measure() for _ in range(SEGMENTS_AT_ONCE)))
    return sorted(found, key=lambda segment: segment.ledger_id)


async def _as_closed(record: LedgerRecord, bookies: Bookies, failures: dict[str, int]) -> LedgerRecord | None:
    """Reads the length from the last entry that a member has. The members of a new fragment may have none yet."""
    identity = record.ledger_id, record.epoch, record.token
    for name in dict.fromkeys(name for fragment in reversed(record.fragments) for name in fragment.bookies):
        if failures.get(name, FAILURES_MAX) >= FAILURES_MAX:
            continue
        result = await bookies.rpc(name).read_lac(LacQuery(*identity))
        if result.outcome is EntryOutcome.PROVABLY_NOT:
            continue
        if result.outcome is EntryOutcome.HAVE:
            last = result.last_entry
            read = await bookies.rpc(name).read(ReadGroup(*identity, last, last, max_bytes=1, headers_only=True))
            if read.entries:
                return closed(record, last, envelope.peek(read.entries[0]).length)
        failures[name] += 1
    return None
