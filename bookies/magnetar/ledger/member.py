"""The writer's view of one ensemble member: its state, what was sent to it and what it has stored.

The ensemble is the set of bookies that store a ledger. The diagram shows a member's state transitions.

VACANT ──────────────────────────────────────────────► LEAVING
LIVE ◄──► RESENDING ──► FAILED ◄──► PROBING ──► LIVE      ▲
  └───────────────────► REJECTED ─────────────────────────┘  (from every state)

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from enum import Enum

from magnetar.ledger.entry_ranges import EntryRanges
from magnetar.ledger.transport.bookie_rpc import AddGroup
from magnetar.metadata.model.records import VACANT


class MemberState(Enum):
    VACANT = 1
    """No bookie fills this replica slot."""
    LIVE = 2
    """The writer sends every entry to the member immediately."""
    RESENDING = 3
    """The member was busy or did not respond. The writer resends the same bytes at `retry_at`; later entries wait."""
    FAILED = 4
    """The writer sends nothing until the member is replaced, or until `retry_at` if there is no spare bookie."""
    PROBING = 5
    """The writer sends a single group. If the member stores the group, the member becomes LIVE again."""
    REJECTED = 6
    """The member has permanently rejected this ledger and can only be replaced."""
    LEAVING = 7
    """An ensemble change that replaces the member is in flight. The member's acknowledgements do not count."""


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
"""Aliases for code that runs once per entry. Looking up a member of an enum is slower."""
SENDING = frozenset({LIVE, RESENDING, PROBING})
"""The states in which a member can have adds that await its response."""


class PendingEntry:
    """An entry that is not yet confirmed or is still outstanding at a member.

    Attributes:
        acks: The bit mask of the replicas that have stored the entry.
    """

    __slots__ = ("acks", "data", "entry_id")

    def __init__(self, entry_id: int, data: bytes) -> None:
        self.entry_id = entry_id
        self.data = data
        self.acks = 0


class Chunk:
    """Consecutive entries that are sent together. Each member receives only the entries that its replica holds.

    `first` and `last` cover the whole run of entries, including entries that only other members receive. Once a member
    has stored its part of the chunk, it is recorded as lacking nothing in that range.
    """

    __slots__ = ("entries", "first", "group", "last", "size")

    def __init__(self, first: int, last: int, entries: Sequence[PendingEntry], size: int, group: AddGroup) -> None:
        self.first = first
        self.last = last
        self.entries = entries
        self.size = size
        self.group = group


class BroadcastChunk(Chunk):
    """A chunk that was sent to all members at once. It stands for one Outstanding per member that has not responded.

    Attributes:
        sequence: The sequence number of the first replica's response. Those of the other replicas follow.
        awaited: The bit mask of the replicas that have not responded.
    """

    __slots__ = ("awaited", "sequence", "since")

    sequence: int
    since: float
    awaited: int


class Outstanding:
    """A chunk that a member has not stored yet.

    Attributes:
        waiting: Whether the chunk is waiting to be resent because the member responded BUSY or did not respond.
    """

    __slots__ = ("chunk", "member", "sequence", "since", "waiting")

    def __init__(self, sequence: int, member: Member, chunk: Chunk, since: float, waiting: bool) -> None:
        self.sequence = sequence
        self.member = member
        self.chunk = chunk
        self.since = since
        self.waiting = waiting


class Member:
    """A bookie in a replica slot.

    A replacement bookie gets a new Member object, so responses from the old bookie cannot affect it.

    Attributes:
        replica: The index of the slot in the ensemble.
        bit: The same index as a bit mask.
        host: The bookie's host, or None if the writer has not seen its registration.
        outstanding: The unacknowledged chunks by sequence number, oldest first. The member's timeout is measured from
            the `since` of the oldest chunk.
        stored: The entries that the member has acknowledged, including entries that were already confirmed.
        resends: The number of resends since the member's last acknowledgement.
        probes: The number of failed probes since the member's last acknowledgement.
        retry_at: When to resend (in state RESENDING) or when to probe (in state FAILED).
        reason: Why the member is not LIVE.
    """

    __slots__ = (
        "bit",
        "bookie",
        "host",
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
        self.host: str | None = None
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
