"""What the last transaction of a log closes, deletes and links, case by case."""

import itertools
from dataclasses import dataclass, replace

import pytest

from magnetar.managed_log.closing import ClosedSegment, FinishedCursors, closing_change
from magnetar.managed_log.segments.chain import SEGMENTS_PER_PAGE, SegmentEnd
from magnetar.metadata.model.records import (
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    Segment,
    ShardRecord,
    ShardState,
)
from magnetar.metadata.txns.shards import ShardChange

OLD, NEW = Owner("old", 11), Owner("new", 22)
EPOCH = 7
OLDER, OPEN, AHEAD, CURSORS, NEXT_CURSORS, OF_NEW_OWNER = 1, 2, 3, 4, 5, 6


def ledger(ledger_id: int, state: LedgerState = LedgerState.OPEN, epoch: int = EPOCH) -> LedgerRecord:
    purpose = LedgerPurpose.CURSOR if ledger_id in (CURSORS, NEXT_CURSORS) else LedgerPurpose.DATA
    return LedgerRecord(ledger_id, 1, purpose, state, epoch, b"t", 3, 2, (Fragment(0, ("a", "b", "c")),))


BUSY = ShardRecord(
    shard_id=1,
    topic="t/n/x",
    state=ShardState.OPEN,
    epoch=EPOCH,
    owner=OLD,
    first_slot=0,
    last_slot=65535,
    segments=(Segment(OLDER, 0, 1, messages=10, bytes=100), Segment(OPEN, 10)),
    next_ledger=AHEAD,
    cursor_ledger=CURSORS,
    next_cursor=NEXT_CURSORS,
)
"""Everything is linked that can be."""
CLOSED = replace(BUSY, segments=BUSY.segments[:1], next_ledger=0, next_cursor=0)
"""Without an open segment; its cursor ledger may be open."""

LEDGERS = {ledger_id: ledger(ledger_id) for ledger_id in (OPEN, AHEAD, CURSORS, NEXT_CURSORS)}
INLINE = FinishedCursors((b"state",), inline=b"state")
IN_LEDGER = FinishedCursors((b"state",), closed=ledger(CURSORS, LedgerState.CLOSED))
UNTOUCHED = FinishedCursors((b"state",))
"""The cursor ledger was closed before, or there is none."""


def end_at(offset: int) -> ClosedSegment:
    return ClosedSegment(SegmentEnd(OPEN, offset, 50, 5), ledger(OPEN, LedgerState.CLOSED))


@dataclass(frozen=True)
class Case:
    """`segments`, `closed`, `deleted` and `cursors` are ledger ids; `created` is what `new_ledger` becomes."""

    record: ShardRecord
    segment: ClosedSegment | None
    cursors: FinishedCursors
    new_owner: Owner | None
    new_ledger: LedgerRecord | None
    # What comes out of it:
    segments: tuple[int, ...]
    closed: set[int]
    deleted: set[int]
    cursor_ledger: int
    epoch: int = EPOCH


LINKED = ledger(OF_NEW_OWNER, epoch=EPOCH + 1)
CASES = {
    "a busy log closes for good": Case(
        BUSY, end_at(15), IN_LEDGER, None, None, (OLDER, OPEN), {OPEN, CURSORS}, {AHEAD, NEXT_CURSORS}, CURSORS
    ),
    "its cursors fit into the record": Case(
        BUSY, end_at(15), INLINE, None, None, (OLDER, OPEN), {OPEN}, {AHEAD, NEXT_CURSORS, CURSORS}, 0
    ),
    "an open segment without messages goes": Case(
        BUSY, end_at(10), IN_LEDGER, None, None, (OLDER,), {CURSORS}, {OPEN, AHEAD, NEXT_CURSORS}, CURSORS
    ),
    "an idle log keeps its owner": Case(CLOSED, None, IN_LEDGER, OLD, None, (OLDER,), {CURSORS}, set(), CURSORS),
    "nothing is open": Case(CLOSED, None, UNTOUCHED, OLD, None, (OLDER,), set(), set(), CURSORS),
    "a busy log is handed off with a ledger": Case(
        BUSY, end_at(15), IN_LEDGER, NEW, LINKED,
        (OLDER, OPEN, OF_NEW_OWNER), {OPEN, CURSORS}, {AHEAD, NEXT_CURSORS}, CURSORS, EPOCH + 1,
    ),
    "a busy log is handed off without one": Case(
        BUSY, end_at(15), IN_LEDGER, NEW, None,
        (OLDER, OPEN), {OPEN, CURSORS}, {AHEAD, NEXT_CURSORS}, CURSORS, EPOCH + 1,
    ),
    "the ledger was made for another epoch": Case(
        BUSY, end_at(15), IN_LEDGER, NEW, ledger(OF_NEW_OWNER, epoch=EPOCH + 2),
        (OLDER, OPEN), {OPEN, CURSORS}, {AHEAD, NEXT_CURSORS}, CURSORS, EPOCH + 1,
    ),
    "the new owner is gone and the old one keeps the shard": Case(
        BUSY, end_at(15), IN_LEDGER, OLD, LINKED,
        (OLDER, OPEN), {OPEN, CURSORS}, {AHEAD, NEXT_CURSORS}, CURSORS,
    ),
    "a shard without producers needs no ledger": Case(
        CLOSED, None, UNTOUCHED, NEW, LINKED, (OLDER,), set(), set(), CURSORS, EPOCH + 1
    ),
    "the open ledger has no message yet": Case(
        BUSY, end_at(10), INLINE, NEW, LINKED,
        (OLDER,), set(), {OPEN, AHEAD, NEXT_CURSORS, CURSORS}, 0, EPOCH + 1,
    ),
}  # fmt: skip


def change_of(case: Case) -> ShardChange:
    return closing_change(case.record, LEDGERS, case.segment, case.cursors, case.new_owner, case.new_ledger)


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_a_closing_log_closes_ledgers_with_entries_and_deletes_the_others(case: Case) -> None:
    change = change_of(case)
    record = change.record
    assert tuple(segment.ledger_id for segment in record.segments) == case.segments
    assert {put.ledger_id for put in change.put_ledgers if put.state is LedgerState.CLOSED} == case.closed
    assert {gone.ledger_id for gone in change.delete_ledgers} == case.deleted
    assert [put for put in change.put_ledgers if put.state is LedgerState.OPEN] == (
        [case.new_ledger] if OF_NEW_OWNER in case.segments else []
    )
    assert (record.owner, record.epoch) == (case.new_owner, case.epoch)
    assert (record.next_ledger, record.next_cursor, record.cursor_ledger) == (0, 0, case.cursor_ledger)
    assert record.inline_cursors == case.cursors.inline


def test_a_ledger_is_deleted_if_and_only_if_no_link_is_left_and_none_stays_open() -> None:
    links = itertools.product((0, AHEAD), (0, CURSORS), (0, NEXT_CURSORS), (None, 10, 15), (INLINE, IN_LEDGER))
    owners = ((None, None), (OLD, None), (NEW, None), (NEW, LINKED))
    for (ahead, cursor_ledger, next_cursor, end, cursors), (owner, new_ledger) in itertools.product(links, owners):
        if cursors is IN_LEDGER and not cursor_ledger:
            continue
        base = CLOSED if end is None else BUSY
        record = replace(base, next_ledger=ahead, cursor_ledger=cursor_ledger, next_cursor=next_cursor)
        segment = None if end is None else end_at(end)
        change = closing_change(record, LEDGERS, segment, cursors, owner, new_ledger)
        deleted = {gone.ledger_id for gone in change.delete_ledgers}
        closed = {put.ledger_id for put in change.put_ledgers if put.state is LedgerState.CLOSED}
        before, after = linked(record), linked(change.record)
        assert deleted == before - after
        assert after - before <= {OF_NEW_OWNER}
        assert after - closed <= {OLDER, OF_NEW_OWNER}
        last = change.record.segments[-1]
        assert (last.end_offset if last.messages else last.first_offset) == (end or 10)


def linked(record: ShardRecord) -> set[int]:
    named = {record.next_ledger, record.cursor_ledger, record.next_cursor} - {0}
    return named | {segment.ledger_id for segment in record.segments}


def test_a_long_chain_moves_to_a_page_when_a_ledger_of_the_new_owner_is_linked() -> None:
    older = tuple(Segment(100 + n, n, 1, messages=1, bytes=1) for n in range(SEGMENTS_PER_PAGE))
    record = replace(BUSY, segments=(*older, Segment(OPEN, SEGMENTS_PER_PAGE)))
    change = closing_change(record, LEDGERS, end_at(SEGMENTS_PER_PAGE + 5), INLINE, NEW, LINKED)
    assert change.put_pages == ((0, older),)
    assert [segment.ledger_id for segment in change.record.segments] == [OPEN, OF_NEW_OWNER]
