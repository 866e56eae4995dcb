"""One member of an ensemble as the ledger's writer sees it: its state, what was sent to it, what it stored. Pure.

VACANT ──────────────────────────────────────────────► LEAVING
LIVE ◄──► RESENDING ──► FAILED ◄──► PROBING ──► LIVE      ▲
  └───────────────────► REJECTED ─────────────────────────┘  (from every state)
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from magnetar.ledger.entry_ranges import EntryRanges
from magnetar.ledger.transport.bookie_rpc import AddGroup
from magnetar.metadata.model.records import VACANT


class MemberState(Enum):
    VACANT = 1
    """No bookie fills this replica slot."""
    LIVE = 2
    """It is sent every entry at once."""
    RESENDING = 3
    """It was busy or did not answer. It is sent the same bytes again at `retry_at`; later entries wait behind them."""
    FAILED = 4
    """It is sent nothing until it is replaced, or until `retry_at` if there is no spare."""
    PROBING = 5
    """It is sent one group; if it stores that, it is LIVE again."""
    REJECTED = 6
    """Its refusal is final for this ledger: it can only be replaced."""
    LEAVING = 7
    """An ensemble change that replaces it is in flight. Its acknowledgements do not count."""


_ASKABLE = {MemberState.FAILED, MemberState.REJECTED, MemberState.LEAVING}
TRANSITIONS: dict[MemberState, set[MemberState]] = {
    MemberState.VACANT: {MemberState.LEAVING},
    MemberState.LIVE: {MemberState.RESENDING, *_ASKABLE},
    MemberState.RESENDING: {MemberState.LIVE, *_ASKABLE},
    MemberState.FAILED: {MemberState.PROBING, MemberState.LEAVING},
    MemberState.PROBING: {MemberState.LIVE, *_ASKABLE},
    MemberState.REJECTED: {MemberState.LEAVING},
    MemberState.LEAVING: set(),
}
LIVE, RESENDING, PROBING, LEAVING = (
    MemberState.LIVE, MemberState.RESENDING, MemberState.PROBING, MemberState.LEAVING
)  # fmt: skip
"""For the code that runs for each entry: Python 3.11 takes five times as long to look up a member of an enum."""
SENDING = frozenset({LIVE, RESENDING, PROBING})
"""States in which groups are outstanding."""


class PendingEntry:
    """An entry until it is confirmed and outstanding at no member. `acks`: mask of the replicas that stored it."""

    __slots__ = ("acks", "data", "entry_id")

    def __init__(self, entry_id: int, data: bytes) -> None:
        self.entry_id = entry_id
        self.data = data
        self.acks = 0


class Chunk:
    """Consecutive entries that are sent together. Each member is sent those that its replica holds.

    first, last   of the whole run: a member that stored its part of the chunk lacks nothing in between
    """

    __slots__ = ("entries", "first", "group", "last", "size")

    def __init__(self, first: int, last: int, entries: Sequence[PendingEntry], size: int, group: AddGroup) -> None:
        self.first = first
        self.last = last
        self.entries = entries
        self.size = size
        self.group = group


class Outstanding:
    """A chunk that a member has yet to store. `waiting`: it answered BUSY or not at all; the chunk is sent again."""

    __slots__ = ("chunk", "member", "sequence", "since", "waiting")

    def __init__(self, sequence: int, member: Member, chunk: Chunk, since: float, waiting: bool) -> None:
        self.sequence = sequence
        self.member = member
        self.chunk = chunk
        self.since = since
        self.waiting = waiting


class Member:
    """A bookie in a replica slot. A replacement is a new object, so that no answer of the old bookie can reach it.

    replica       index of the slot in the ensemble
    bit           the same as a bit of a mask
    outstanding   by sequence, oldest first; the oldest one's `since` limits how long the member may stay silent
    stored        entries that it acknowledged, including those confirmed before
    resends       resends since its last acknowledgement
    probes        failed probes since then
    retry_at      RESENDING: when to send again; FAILED: when to probe
    reason        why it is not LIVE
    """

    __slots__ = (
        "bit",
        "bookie",
        "outstanding",
        "outstanding_bytes",
        "outstanding_entries",
        "probes",
        "reason",
        "replica",
        "resends",
        "retry_at",
        "state",
        "stored",
    )  # fmt: skip

    def __init__(self, replica: int, bookie: str) -> None:
        self.replica = replica
        self.bit = 1 << replica
        self.bookie = bookie
        self.state = MemberState.VACANT if bookie == VACANT else MemberState.LIVE
        self.outstanding: dict[int, Outstanding] = {}
        self.outstanding_bytes = 0
        self.outstanding_entries = 0
        self.stored = EntryRanges()
        self.resends = 0
        self.probes = 0
        self.retry_at = 0.0
        self.reason = "no bookie in this replica slot" if bookie == VACANT else ""

    def become(self, state: MemberState) -> None:
        assert state in TRANSITIONS[self.state], f"no transition from {self.state.name} to {state.name}"
        self.state = state

    def add_outstanding(self, outstanding: Outstanding) -> None:
        self.outstanding[outstanding.sequence] = outstanding
        self.outstanding_bytes += outstanding.chunk.size
        self.outstanding_entries += len(outstanding.chunk.entries)

    def remove_outstanding(self, outstanding: Outstanding) -> None:
        del self.outstanding[outstanding.sequence]
        self.outstanding_bytes -= outstanding.chunk.size
        self.outstanding_entries -= len(outstanding.chunk.entries)

    def oldest(self) -> Outstanding | None:
        return next(iter(self.outstanding.values()), None)

    def describe(self) -> str:
        facts = f"{self.replica} {self.bookie or '(vacant)'} {self.state.name} stored={self.stored!r}"
        if self.outstanding:
            facts += f" outstanding={self.outstanding_entries}"
        return f"{facts} reason=`{self.reason}`" if self.reason and self.state is not MemberState.LIVE else facts
