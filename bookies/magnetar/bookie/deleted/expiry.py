"""Decides when a bookie gives up a ledger that the metadata no longer assigns to it.

1. A ledger whose topic was erased, or whose policy says `erase_deleted`, is given up at once.
2. Every other ledger is *protected* for the period that an operator has configured with `keep_deleted_s`, because the
   restore of a metadata backup may need it. The protection ends when the disk is 80 % full.
3. A deleted ledger that a topic can be restored from stays for the cluster's undo period, within a budget. The oldest
   deletions go first, so that a restore is either complete or reaches back too far. A replica that has moved to another
   bookie is not deleted data, so it is not kept for undo.
4. A ledger that a running restore reads stays beyond that period and budget, until the bookie is about to become
   read-only. The copy would otherwise push its own source off the disk.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from magnetar.metadata.model.undo import Fate

LEFT_SHARE_WANTED = 0.25
"""Undo gives way when less than this is left before the bookie is read-only, which by default is at 70 %."""
LEFT_SHARE_MIN = 0.05
SMALL_BUDGET_BYTES = 1 << 30
"""This much is kept until only LEFT_SHARE_MIN is left, because other files often fill most of a laptop's disk."""


class Origin(NamedTuple):
    """The shard of a ledger. `topic` is empty if the shard's record is not known anymore."""

    shard_id: int
    is_cursor: bool
    topic: str = ""
    created_us: int = 0
    fate: Fate = Fate.DELETE


@dataclass(frozen=True, slots=True)
class Kept:
    """A ledger that the bookie no longer needs.

    Attributes:
        since_us: When a garbage collection first found that out.
        is_deleted: False if the ledger still exists on other bookies.
        origin: None if the history of the metadata does not know the ledger.
    """

    since_us: int
    is_deleted: bool
    size_bytes: int = 0
    origin: Origin | None = None

    @property
    def fate(self) -> Fate:
        return self.origin.fate if self.origin is not None and self.is_deleted else Fate.DELETE

    @property
    def needs_purge(self) -> bool:
        """A replica that has moved must leave the files too, because this bookie will not notice its later deletion."""
        return self.origin is not None and self.origin.fate is Fate.ERASE


class Limits(NamedTuple):
    """`sources` has the topics that are being restored, with the time from which their deletions are needed."""

    protected_us: int = 0
    undo_us: int = 0
    budget_bytes: int = 0
    sources: Mapping[str, int] = MappingProxyType({})


def budget_bytes(disk_share: float, total_bytes: int, left_bytes: int, held_bytes: int, sharers: int) -> int:
    """Returns how much a bookie may keep for undo.

    Args:
        left_bytes: What may still be written before the bookie is read-only.
        held_bytes: What the bookie keeps for undo now, and the garbage that it has not freed yet.
        sharers: The number of bookies on the disk.
    """
    if left_bytes < LEFT_SHARE_MIN * total_bytes:
        return 0
    spare_bytes = held_bytes + (left_bytes - LEFT_SHARE_WANTED * total_bytes) / sharers
    return int(min(disk_share * total_bytes / sharers, max(spare_bytes, SMALL_BUDGET_BYTES / sharers)))


def due_ledgers(kept: Mapping[int, Kept], limits: Limits, now_us: int) -> list[int]:
    """Returns the ledgers to give up now, most urgent first."""
    erased = [ledger_id for ledger_id, one in kept.items() if one.fate is Fate.ERASE]
    due = [i for i, one in kept.items() if one.fate is Fate.DELETE and not is_protected(one, limits, now_us)]
    # Cursors say which of the messages were aborted, so they outlive the data that was deleted with them.
    undoable = sorted(
        (one.since_us, one.origin is not None and one.origin.is_cursor, ledger_id)
        for ledger_id, one in kept.items()
        if one.fate is Fate.UNDO
    )
    excess_bytes = sum(kept[ledger_id].size_bytes for *_, ledger_id in undoable) - limits.budget_bytes
    for since_us, _, ledger_id in undoable:
        if is_being_restored(kept[ledger_id], limits):
            continue
        is_wanted = excess_bytes <= 0 and limits.budget_bytes > 0 and now_us - since_us < limits.undo_us
        if is_wanted or is_protected(kept[ledger_id], limits, now_us):
            break
        due.append(ledger_id)
        excess_bytes -= kept[ledger_id].size_bytes
    return erased + due


def is_protected(ledger: Kept, limits: Limits, now_us: int) -> bool:
    return limits.protected_us > 0 and now_us - ledger.since_us < limits.protected_us


def is_being_restored(ledger: Kept, limits: Limits) -> bool:
    from_us = None if ledger.origin is None else limits.sources.get(ledger.origin.topic)
    return from_us is not None and ledger.since_us >= from_us
