"""Builds the snapshots that the planner takes as input, and applies moves to them."""

import os
from collections.abc import Sequence
from dataclasses import replace

from magnetar.metadata.model.records import (
    BookieRegistration,
    BookieState,
    CopyMove,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
)
from magnetar.repair.rebalance.snapshot import LedgerSnapshot

REVISION = 1000
DISK = 1 << 40


def ledger(
    number: int, *ensembles: Sequence[str], length: int = 64 << 20, shard_id: int = 1, created_us: int = 0
) -> LedgerRecord:
    """Of ten entries; each ensemble holds an equal part of them."""
    step = 10 // len(ensembles)
    fragments = tuple(Fragment(place * step, tuple(bookies)) for place, bookies in enumerate(ensembles))
    quorum = len(ensembles[0])
    return LedgerRecord(
        number, shard_id, LedgerPurpose.DATA, LedgerState.CLOSED, 1, b"token", quorum, quorum // 2 + 1, fragments,
        last_entry=9, length=length, created_us=created_us,
    )  # fmt: skip


def bookie(name: str, *, rack: str = "", state: BookieState = BookieState.WRITABLE, disk: int = DISK,
           free: int | None = None, floor: int = 0) -> BookieRegistration:  # fmt: skip
    return BookieRegistration(name, f"{name}:1", rack, state, disk if free is None else free, disk, floor)


def snapshot(
    bookies: Sequence[BookieRegistration], ledgers: Sequence[LedgerRecord], **kwargs: object
) -> LedgerSnapshot:
    return LedgerSnapshot(
        REVISION,
        {one.bookie_id: one for one in bookies},
        {one.bookie_id: 1 for one in bookies},
        ledgers,
        {one.ledger_id: 500 for one in ledgers},
        **kwargs,  # type: ignore[arg-type]
    )


def after(before: LedgerSnapshot, moves: Sequence[CopyMove]) -> LedgerSnapshot:
    """The cluster when the moves are done."""
    records = {one.ledger_id: one for one in before.ledgers}
    for move in moves:
        records[move.ledger_id] = moved(records[move.ledger_id], move)
    return replace(before, ledgers=list(records.values()))


def moved(record: LedgerRecord, move: CopyMove) -> LedgerRecord:
    return replace(
        record,
        fragments=tuple(
            replace(f, bookies=tuple(move.target if b == move.source else b for b in f.bookies))
            if move.target not in f.bookies
            else f
            for f in record.fragments
        ),
    )


def niceness(_snapshot):
    """A computation that returns the niceness of its process. A child process can import it from here."""
    return os.nice(0)
