"""Deletes a shard by changing only its metadata. Bookies later delete the entries of ledgers that have no record.

No ledger is recovered or read, so deletion works whatever state the ledgers are in. Each step is one transaction that
removes some ledgers from the shard's record and deletes their records. A crash between two steps leaves a smaller
shard, which the next owner continues to delete.
"""

from dataclasses import replace

from magnetar.managed_log.segments.chain import TRIM_SEGMENTS_MAX, drop_oldest
from magnetar.metadata.cluster.shards import PageNotFound, ShardChange, ShardMetadata
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, LedgerState, Segment, ShardRecord, ShardState
from magnetar.metadata.store import OPERATIONS_MAX, MetadataUnavailable

OPERATIONS_BESIDE = 4
"""The operations in a ledger-deleting transaction that are not available for ledgers.

They cover the shard record, a page of its segment list, and a safety margin.
"""


def fitting(ledgers: list[LedgerRecord]) -> int:
    """Returns how many of these ledgers one transaction can delete.

    Each ledger costs one operation for its record, and one operation for each bookie that lists the ledger in its
    index. One more bookie is allowed for, because re-replication may start to copy the ledger to a new bookie in the
    meantime.
    """
    capacity = OPERATIONS_MAX - OPERATIONS_BESIDE
    for position, ledger in enumerate(ledgers):
        capacity -= 2 + len(ledger.bookies())
        if capacity < 0:
            return max(position, 1)
    return len(ledgers)


async def delete_shard(metadata: ShardMetadata) -> None:
    """Deletes a claimed shard and all of its ledgers, even if an earlier attempt was interrupted.

    Raises OwnershipLost or MetadataUnavailable (retriable).
    """
    if metadata.record.state is not ShardState.DELETING:
        await metadata.update(lambda: ShardChange(replace(metadata.record, state=ShardState.DELETING)))
    while metadata.record.pages or metadata.record.segments:
        await _delete_oldest(metadata)
    record = metadata.record
    await _delete_linked(metadata, record.next_ledger, replace(record, next_ledger=0))
    await _delete_linked(metadata, record.next_cursor, replace(record, next_ledger=0, next_cursor=0))
    await _delete_linked(metadata, record.cursor_ledger, replace(record, next_ledger=0, next_cursor=0, cursor_ledger=0))
    left = tuple(metadata.ledgers.values())
    await metadata.update(lambda: ShardChange(metadata.record, delete_ledgers=left, delete_shard=True))


async def _delete_oldest(metadata: ShardMetadata) -> None:
    record = metadata.record
    oldest = await _first_page(metadata) if record.pages else record.segments
    ledgers = await _ledgers_of(metadata, oldest[:TRIM_SEGMENTS_MAX])
    count = fitting(ledgers)
    dropped = drop_oldest(record, oldest, count)
    await metadata.update(
        lambda: ShardChange(
            replace(dropped.record, owner=metadata.record.owner),
            delete_ledgers=tuple(ledgers[:count]),
            put_pages=dropped.put_pages,
            delete_pages=dropped.delete_pages,
        )
    )


async def _first_page(metadata: ShardMetadata) -> tuple[Segment, ...]:
    try:
        return await metadata.page(metadata.record.first_page)
    except PageNotFound as error:
        # Either another broker has claimed the shard and deleted the page, or the read was stale.
        await metadata.verify()
        raise MetadataUnavailable(str(error)) from error


async def _ledgers_of(metadata: ShardMetadata, segments: tuple[Segment, ...]) -> list[LedgerRecord]:
    closed = await metadata.closed_ledgers([s.ledger_id for s in segments if s.ledger_id not in metadata.ledgers])
    known = {**closed, **metadata.ledgers}
    # A record is missing if another broker has claimed the shard and deleted the ledger, or if the read was stale.
    return [known.get(segment.ledger_id) or _placeholder(metadata, segment.ledger_id) for segment in segments]


def _placeholder(metadata: ShardMetadata, ledger_id: int) -> LedgerRecord:
    """Returns a record that is sufficient to delete a closed ledger, because only the ledger's id matters.

    The transaction deletes the stored record or checks that there is none.
    """
    return LedgerRecord(ledger_id, metadata.shard_id, LedgerPurpose.CURSOR, LedgerState.CLOSED, 0, b"", 0, 0, ())


async def _delete_linked(metadata: ShardMetadata, ledger_id: int, unlinked: ShardRecord) -> None:
    if ledger_id == 0:
        return
    gone = metadata.ledgers.get(ledger_id) or _placeholder(metadata, ledger_id)
    await metadata.update(lambda: ShardChange(replace(unlinked, owner=metadata.record.owner), delete_ledgers=(gone,)))
