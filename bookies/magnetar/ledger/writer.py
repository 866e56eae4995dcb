"""The state machine that writes one open ledger. It sends entries, confirms them and changes the ensemble.

The *ensemble* is the set of bookies (its *members*) that store the ledger, and an entry's *write set* is the part of
the ensemble that stores that entry. A *fragment* is a range of entries with one ensemble.

Events are method calls, and each call returns the effects that it caused, in order. An entry goes through these steps:

1. `add` assigns the next id and builds the envelope, which contains the current last add confirmed (LAC) and ledger
   length. No other bytes ever exist for this id; a resend carries the same bytes.
2. `flush` sends all entries added since the last flush, in chunks, to every responsive member of the write set.
3. `on_response` counts acks per entry and replica. Entries are confirmed strictly in order, once they have Qa
   (ack quorum) acknowledgements, which must come from two hosts if possible (see `second_host.py`).
4. A failed member is replaced if there is a spare bookie, and a new fragment begins at LAC + 1. Having no spare is not
   an error: the ensemble stays the same, and the writer probes the member until it responds or a spare appears.
5. While the outcome of an ensemble change is unknown, only acknowledgements from bookies in both the old and the new
   ensemble count. A recovery may find either ensemble in the record, and in both cases every confirmed entry is on an
   ack quorum of that ensemble. The writer keeps the entries that are confirmed meanwhile, and sends them to the new
   members only after the change is committed. Until then, no record assigns the ledger to a new member, so that
   bookie's garbage collector could delete entries that it had acknowledged.
6. A FENCED or STALE_EPOCH response, or a failed compare-and-set of an ensemble change, stops the writer immediately.
   Unconfirmed entries may or may not survive.

While all members are LIVE and store every entry, a few small chunks are tracked once per ledger instead of once per
member (a *broadcast*), which is much cheaper for a broker with many ledgers. This changes only the bookkeeping. Before
the writer handles anything but an acknowledgement, `_track_per_member` converts the broadcasts to the general form.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise
from math import inf

from magnetar.ledger.effects import (
    Awaits,
    Broadcast,
    Commit,
    Confirmed,
    Lost,
    Report,
    ReportKind,
    RollNeeded,
    Send,
    Wake,
    WriterEffect,
)
from magnetar.ledger.errors import LedgerBusy, LostReason, WriterClosed
from magnetar.ledger.fragments import FRAGMENTS_MAX, Unreplicated, appends_fragment, closed, with_ensemble
from magnetar.ledger.member import (
    LEAVING,
    LIVE,
    PROBING,
    RESENDING,
    SENDING,
    BroadcastChunk,
    Chunk,
    Member,
    MemberState,
    Outstanding,
    PendingEntry,
)
from magnetar.ledger.placement.ensemble import Preference, Randomness, choose_replacements, is_eligible, racks_of
from magnetar.ledger.quorum import Quorum, filled_mask
from magnetar.ledger.second_host import FailedUntil, SecondHost
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddResult, AddStatus
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import (
    NO_ENTRY,
    VACANT,
    BookieRegistration,
    BookieState,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
)
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES, LARGE_BYTES_PER_S, LARGEST_ENTRY_BYTES
from magnetar.wire import envelope

ENTRY_BYTES_MAX = LARGEST_ENTRY_BYTES
"""The maximum size of an entry, including envelope and payload."""
LARGE_LAG_ENTRIES = 2
"""By how many large entries a member may exceed `lag_bytes_max`. Otherwise the last member to respond would fail."""


@dataclass(frozen=True, slots=True)
class WriterLimits:
    """Limits for a writer.

    Attributes:
        add_timeout_s: A member fails if it does not respond to an add within this time.
        group_bytes_max: The maximum total size of the envelopes in one AddGroup, unless the group is a single entry.
        lag_bytes_max: A member fails if more than this many bytes of confirmed entries are still outstanding at it.
        lag_entries_max: The same limit as a number of entries.
        retained_bytes_max: The maximum size of the confirmed entries kept for the new members of an ensemble change
            whose outcome is unknown.
        fragments_max: With this many fragments, the log must continue in a new ledger instead of a new fragment.
        resends_max: How many times the same bytes are resent to a busy or unresponsive member before it fails.
        resend_first_s: The delay before the first resend. It doubles up to `resend_last_s`.
        probe_first_s: The delay before the first probe of a failed member. It doubles up to `probe_last_s`.
        avoid_s: How long a failed bookie is not used as a spare, unless it registers again.
        broadcast_entries_max: The maximum number of entries in a ledger's broadcasts.
    """

    add_timeout_s: float = 5.0
    group_bytes_max: int = 1 << 20
    lag_bytes_max: int = 32 << 20
    lag_entries_max: int = 100_000
    retained_bytes_max: int = 64 << 20
    fragments_max: int = FRAGMENTS_MAX
    resends_max: int = 12
    resend_first_s: float = 0.02
    resend_last_s: float = 1.0
    probe_first_s: float = 0.1
    probe_last_s: float = 2.0
    avoid_s: float = 30.0
    broadcast_entries_max: int = 8


class CommitOutcome(Enum):
    """The outcome of an ensemble change's compare-and-set. While it is unknown, the writer waits."""

    COMMITTED = 1
    LOST = 2


class Phase(Enum):
    OPEN = 1
    SEALED = 2
    """The writer accepts no more entries and will move on to CLOSED."""
    CLOSED = 3
    LOST = 4
    ABANDONED = 5


_OPEN = Phase.OPEN
_WRITING = (_OPEN, Phase.SEALED)
_OK = AddStatus.OK
_RETRIED = frozenset({AddStatus.BUSY, AddStatus.NO_ANSWER})
_LOSING = {AddStatus.FENCED: LostReason.FENCED, AddStatus.STALE_EPOCH: LostReason.STALE_EPOCH}
_LASTING = frozenset({AddStatus.REFUSED, AddStatus.CONFLICT, AddStatus.WRONG_TOKEN})
_VIOLATIONS = {AddStatus.CONFLICT: ReportKind.CONFLICT, AddStatus.WRONG_TOKEN: ReportKind.WRONG_TOKEN}


@dataclass(frozen=True, slots=True)
class _Change:
    """An ensemble change whose outcome is unknown. `first_entry` is the first entry of its fragment."""

    record: LedgerRecord
    spares: dict[int, str]
    first_entry: int
    began: float


class WriterCore:
    """The state machine for one ledger's writer. With `recovery`, it performs a recovery's write-back (see
    `add_built`).

    Attributes:
        lac: All entries up to and including this id are confirmed. Only `_advance` changes it.
        next_entry: The id of the next entry. Pending ids are greater than `lac` and less than `next_entry`.
        length: The total payload size of all entries, in bytes.
        record: The last committed ledger record. Only `committed` changes it.
        _pending: The unconfirmed entries, in order. `_queued` holds the newest of them, which have not been sent yet.
        _retained: The entries confirmed since the in-flight ensemble change began. The new members still need them.
        _counted: The replicas whose acknowledgements count, which excludes replicas that an in-flight change replaces.
        _sends: The chunks that await a member's response, by sequence number.
        _broadcasts: Further such chunks, oldest first. All of them are newer than those in `_sends`.
        _history: The members of each fragment, used at the end to determine which entries each member lacks.
    """

    def __init__(
        self,
        record: LedgerRecord,
        registered: Sequence[BookieRegistration],
        rng: Randomness,
        limits: WriterLimits | None = None,
        *,
        recovery: bool = False,
        last_confirmed: int = NO_ENTRY,
        preference: Callable[[], Preference] = Preference,
        failed: FailedUntil | None = None,
    ) -> None:
        expected = LedgerState.IN_RECOVERY if recovery else LedgerState.OPEN
        if record.state is not expected:
            raise ValueError(
                f"the ledger is not writable in this state: ledger=`{record.ledger_id}` state=`{record.state.name}`"
            )
        self.record = record
        self.limits = limits or WriterLimits()
        self.quorum = Quorum.of(record)
        self.phase = _OPEN
        self.lac = last_confirmed
        self.next_entry = last_confirmed + 1
        self.length = 0
        self.in_flight_bytes = 0
        self.needs_roll = ""
        self._recovery = recovery
        self._reserve = recovery or record.purpose is LedgerPurpose.CURSOR
        self._rng = rng
        self._preference = preference
        self._registered = {bookie.bookie_id: bookie for bookie in registered}
        self._members = [Member(replica, bookie) for replica, bookie in enumerate(record.fragments[-1].bookies)]
        self._history = [(record.fragments[-1].first_entry, tuple(self._members))]
        self._pending: deque[PendingEntry] = deque()
        self._queued: list[PendingEntry] = []
        self._retained: deque[PendingEntry] = deque()
        self._retained_bytes = 0
        self._change: _Change | None = None
        self._changes_held = False
        self._counted = self._all = (1 << self.quorum.ensemble_size) - 1
        self._sends: dict[int, Outstanding] = {}
        self._broadcasts: list[BroadcastChunk] = []
        # Broadcasts stay within the lag limits, so that they alone cannot make a member fail.
        entries_max = min(self.limits.broadcast_entries_max, self.limits.lag_entries_max)
        self._broadcast_entries_max = 0 if recovery or self.quorum.striped else entries_max
        self._broadcast_bytes_max = min(self.limits.group_bytes_max, self.limits.lag_bytes_max)
        self._sequence = 0
        self._large_lag_bytes = 0
        self._timeout_s = self.limits.add_timeout_s
        self._avoid: dict[str, float] = {}
        self._failed = {} if failed is None else failed
        self._hosts = SecondHost(self.quorum, self._failed)
        self._needs_two_hosts = record.ack_quorum > 1 and not record.rack_members_max
        self._review = True
        self._wake_at = inf
        self._out: list[WriterEffect] = []
        self._note_hosts()

    # State.

    @property
    def ledger_id(self) -> int:
        return self.record.ledger_id

    @property
    def in_flight_entries(self) -> int:
        return len(self._pending)

    @property
    def is_drained(self) -> bool:
        """Whether all entries are confirmed and no ensemble change is in flight."""
        return not self._pending and self._change is None

    @property
    def is_replicated(self) -> bool:
        """Whether no member has outstanding entries."""
        return not self._broadcasts and not any(member.outstanding for member in self._members)

    @property
    def certain_members(self) -> int:
        """The mask of the replicas whose bookie is the same in the committed record and in any in-flight change."""
        return self._counted

    @property
    def stalled(self) -> str | None:
        """The reason why entries cannot be confirmed although the ledger is not lost, or None if there is no stall."""
        responding = self._responding() & self._counted
        has_quorum = self.quorum.can_acknowledge(responding)
        if not self._pending or (has_quorum and not self._hosts.must_wait(self.lac + 1, responding)):
            return None
        reasons = "; ".join(
            f"{member.bookie or f'replica {member.replica}'} {member.state.name}: {member.reason}"
            for member in self._members
            if member.state is not LIVE
        )
        unknown = "; the outcome of an ensemble change is unknown" if self._change else ""
        few = "only one host's" if has_quorum else f"fewer than {self.quorum.ack_quorum} of the ledger's"
        return f"{few} bookies respond: {reasons}{unknown}"

    @property
    def lacks_space(self) -> bool:
        """Whether entries are waiting and none can be confirmed until read-only members have free space again."""
        if self.stalled is None:
            return False
        bookies = self._registered
        full = sum(
            member.bit
            for member in self._members
            if member.bookie in bookies and bookies[member.bookie].state is BookieState.READ_ONLY
        )
        return not self.quorum.can_acknowledge(self._all & ~full)

    @property
    def second_host_lacks_entries(self) -> bool:
        """Whether a writable bookie lacks entries that one other host has confirmed alone."""
        known = (self._registered.get(name) for name in self._hosts.left_out)
        back = {one.bookie_id for one in known if one is not None and one.state is BookieState.WRITABLE}
        return bool(back) and any(gap.bookie in back for gap in self.unreplicated())

    def unreplicated(self) -> list[Unreplicated]:
        """Returns the confirmed entries that a replica's bookie did not acknowledge. Repair checks and copies them."""
        ends = [first - 1 for first, _ in self._history[1:]]
        found = []
        for (first, members), end in zip(self._history, [*ends, self.lac], strict=True):
            for member in members:
                for low, high in member.stored.missing(first, end):
                    if self._holds_any(member.bit, low, high):
                        found.append(Unreplicated(member.replica, member.bookie, low, high))
        return found

    def _holds_any(self, bit: int, first: int, last: int) -> bool:
        """Returns whether the replica stores any entry of the range.

        Write sets repeat with a period of the ensemble size, so only that many entries need to be checked.
        """
        return any(
            self.quorum.write_mask(entry_id) & bit
            for entry_id in range(first, min(last + 1, first + self.quorum.ensemble_size))
        )

    # Events.

    def add(self, payload: bytes) -> int:
        """Adds the payload as the next entry and returns its id; flush() sends it.

        Raises WriterClosed, or ValueError for a payload that no frame could carry.
        """
        if self.phase is not _OPEN:
            raise WriterClosed(
                f"the writer accepts no more entries: ledger=`{self.ledger_id}` phase=`{self.phase.name}`"
            )
        if len(payload) > ENTRY_BYTES_MAX - envelope.HEADER_SIZE:
            raise ValueError(f"the entry is too large: bytes=`{len(payload)}` max=`{ENTRY_BYTES_MAX}`")
        entry_id = self.next_entry
        self.length += len(payload)
        self._enqueue(envelope.encode(self.record.ledger_id, entry_id, self.lac, self.length, payload))
        return entry_id

    def add_built(self, data: bytes, length: int) -> None:
        """Adds, as the next entry, an envelope that the ledger's original writer built."""
        assert self._recovery, "only a recovery writes envelopes of another writer"
        self.length = length
        self._enqueue(data)

    def _enqueue(self, data: bytes) -> None:
        entry = PendingEntry(self.next_entry, data)
        self.next_entry += 1
        self.in_flight_bytes += len(data)
        if len(data) > LARGE_BATCH_BYTES:
            self._large_lag_bytes = max(self._large_lag_bytes, LARGE_LAG_ENTRIES * len(data))
            self._timeout_s = max(self._timeout_s, self.limits.add_timeout_s + len(data) / LARGE_BYTES_PER_S)
        self._pending.append(entry)
        self._queued.append(entry)

    def flush(self, now: float) -> list[WriterEffect]:
        """Sends the entries added since the last flush."""
        queued, self._queued = self._queued, []
        if queued and self.phase in _WRITING and not self._broadcast(queued, now):
            self._track_per_member()
            for chunk in self._chunks(queued):
                for member in self._members:
                    self._offer(member, chunk, now)
        if self._hosts.is_outdated(now):
            self._review = True
        return self._end(now)

    def on_response(self, sequence: int, result: AddResult, now: float) -> list[WriterEffect]:
        """Handles a bookie's response, or its failure to respond. A response that is no longer expected is ignored."""
        status = result.status
        if self._broadcasts:
            if status is _OK and not self._sends:
                return self._broadcast_stored(sequence)
            self._track_per_member()
        sent = self._sends.get(sequence)
        if sent is None:
            return []
        if status is _OK:
            self._stored(sent, now)
            return self._end(now) if self._review else self._take()
        if sent.member.state is LEAVING:
            self._drop(sent)
        elif status in _LOSING:
            self._lose(_LOSING[status], f"{sent.member.bookie}: {result.message}")
        elif status in _RETRIED and sent.member.state is not PROBING and not self._hosts.excused & sent.member.bit:
            self._resend_later(sent, result, now)
        else:
            self._report_violation(sent.member.bookie, result)
            self._fail(sent.member, f"{status.name} {result.message}".rstrip(), now, lasting=status in _LASTING)
        return self._end(now)

    def committed(self, outcome: CommitOutcome, now: float) -> list[WriterEffect]:
        """Handles the outcome of the in-flight ensemble change."""
        if self.phase not in _WRITING:
            return []
        change = self._change
        assert change is not None, "no change is in flight"
        if outcome is CommitOutcome.LOST:
            self._lose(
                LostReason.CLOSED_ELSEWHERE, "another broker changed the record before an ensemble change was committed"
            )
        else:
            self._apply(change, now)
        return self._end(now)

    def bookies_changed(self, registered: Sequence[BookieRegistration], now: float) -> list[WriterEffect]:
        """Handles a change of the registered bookies.

        A failed member that has registered again, or accepts writes again, is probed immediately.
        """
        before = self._registered
        self._registered = {bookie.bookie_id: bookie for bookie in registered}
        for name, bookie in self._registered.items():
            if name not in before or before[name].state is not bookie.state:
                if self._avoid.get(name, 0.0) != inf:
                    self._avoid.pop(name, None)
                self._failed.pop(name, None)
                for member in self._members:
                    if member.bookie == name and member.state is MemberState.FAILED:
                        member.retry_at = now
        self._note_hosts()
        self._review = True
        return self._end(now)

    def hold_changes(self, held: bool, now: float) -> list[WriterEffect]:
        """Suspends or resumes the start of ensemble changes. Used while the metadata store is unavailable."""
        self._changes_held = held
        self._review = True
        return self._end(now)

    def tick(self, now: float) -> list[WriterEffect]:
        """Handles the timer that a Wake effect requested."""
        self._wake_at = inf
        if self.phase in _WRITING:
            self._track_per_member()
            for member in self._members:
                self._check_time(member, now)
            self._review = True
        return self._end(now)

    def lose(self, reason: LostReason, detail: str) -> list[WriterEffect]:
        """Stops the writer because its owner has learned from another source that the ledger is lost."""
        if self.phase in _WRITING:
            self._lose(reason, detail)
        return self._take()

    def seal(self) -> None:
        """Stops accepting entries.

        Entries that were already added are still confirmed, with new members if necessary.
        """
        if self.phase is _OPEN:
            self.phase = Phase.SEALED

    def abandon(self) -> None:
        """Stops the writer immediately, regardless of what is in flight."""
        if self.phase in _WRITING:
            self._stop(Phase.ABANDONED)

    def closed_record(self) -> LedgerRecord:
        """Returns the record to commit as CLOSED. No entries can be added after this call.

        Raises:
            LedgerBusy: Entries or an ensemble change are in flight.
            WriterClosed: The ledger was lost or abandoned.
        """
        if self.phase in (Phase.LOST, Phase.ABANDONED):
            raise WriterClosed(f"the ledger cannot be closed: ledger=`{self.ledger_id}` phase=`{self.phase.name}`")
        if not self.is_drained:
            raise LedgerBusy(
                f"the ledger cannot be closed yet: ledger=`{self.ledger_id}` entries=`{len(self._pending)}` "
                f"change=`{self._change is not None}`"
            )
        self._stop(Phase.CLOSED)
        return closed(self.record, self.lac, self.length)

    # Broadcasts.

    def _broadcast(self, entries: list[PendingEntry], now: float) -> bool:
        """Sends the entries to all members as one broadcast if that is allowed, and returns whether it did."""
        broadcasts, first, last = self._broadcasts, entries[0].entry_id, self.next_entry - 1
        if last - (broadcasts[0].first if broadcasts else first) >= self._broadcast_entries_max:
            return False
        for member in self._members:
            if member.state is not LIVE:
                return False
        data = tuple([entry.data for entry in entries])
        size = sum(map(len, data))
        if size + (sum([one.size for one in broadcasts]) if broadcasts else 0) > self._broadcast_bytes_max:
            return False
        record = self.record
        group = AddGroup(record.ledger_id, record.epoch, record.token, data, False, self._reserve)
        chunk = BroadcastChunk(first, last, entries, size, group)
        chunk.sequence, chunk.since, chunk.awaited = self._sequence + 1, now, self._all
        self._sequence += len(self._members)
        broadcasts.append(chunk)
        self._out.append(Broadcast(chunk.sequence, record.fragments[-1].bookies, group))
        if now + self._timeout_s < self._wake_at:
            self._wake(now + self._timeout_s)
        return True

    def _broadcast_stored(self, sequence: int) -> list[WriterEffect]:
        """Counts an acknowledgement while all chunks that await a response are broadcasts."""
        for chunk in self._broadcasts:
            replica = sequence - chunk.sequence
            if replica >= 0 and chunk.awaited >> replica & 1:
                break
        else:
            return []
        bit, member = 1 << replica, self._members[replica]
        chunk.awaited ^= bit
        if not chunk.awaited:
            self._broadcasts.remove(chunk)
        member.stored.add(chunk.first, chunk.last)
        member.resends = 0
        for entry in chunk.entries:
            entry.acks |= bit
        if chunk.last > self.lac and self._advance():
            return self._take()
        return []

    def _track_per_member(self) -> None:
        """Replaces each broadcast with an Outstanding for every member that has not responded to it."""
        for chunk in self._broadcasts:
            for member in self._members:
                if chunk.awaited & member.bit:
                    sequence = chunk.sequence + member.replica
                    self._sends[sequence] = sent = Outstanding(sequence, member, chunk, chunk.since, False)
                    member.add_outstanding(sent)
        self._broadcasts.clear()

    # Sending.

    def _chunks(self, entries: Sequence[PendingEntry]) -> list[Chunk]:
        chunks = []
        first, size = 0, 0
        for index, entry in enumerate(entries):
            if index > first and size + len(entry.data) > self.limits.group_bytes_max:
                chunks.append(self._chunk(entries[first].entry_id, entries[index - 1].entry_id, entries[first:index]))
                first, size = index, 0
            size += len(entry.data)
        if entries:
            chunks.append(self._chunk(entries[first].entry_id, entries[-1].entry_id, entries[first:]))
        return chunks

    def _chunk(self, first: int, last: int, entries: Sequence[PendingEntry]) -> Chunk:
        data = tuple([entry.data for entry in entries])
        record = self.record
        group = AddGroup(record.ledger_id, record.epoch, record.token, data, self._recovery, self._reserve)
        return Chunk(first, last, entries, sum(map(len, data)), group)

    def _part(self, chunk: Chunk, member: Member) -> Chunk | None:
        """Returns the part of the chunk that the member's replica stores."""
        held = [entry for entry in chunk.entries if self.quorum.write_mask(entry.entry_id) & member.bit]
        if len(held) == len(chunk.entries):
            return chunk
        return self._chunk(chunk.first, chunk.last, held) if held else None

    def _offer(self, member: Member, chunk: Chunk, now: float) -> None:
        """Sends the chunk if the member's state allows it. If not, the member misses these entries."""
        state = member.state
        if state is PROBING:
            if member.outstanding:
                return
        elif state is not LIVE and state is not RESENDING:
            return
        part = self._part(chunk, member) if self.quorum.striped else chunk
        if part is None:
            member.stored.add(chunk.first, chunk.last)
            return
        self._sequence = sequence = self._sequence + 1
        waiting = state is RESENDING
        self._sends[sequence] = sent = Outstanding(sequence, member, part, now, waiting)
        member.add_outstanding(sent)
        if not waiting:
            self._out.append(Send(sequence, member.bookie, part.group))
        if now + self._timeout_s < self._wake_at:
            self._wake(now + self._timeout_s)

    def _resend_later(self, sent: Outstanding, result: AddResult, now: float) -> None:
        member = sent.member
        reason = f"{result.status.name} {result.message}".rstrip()
        if result.status is AddStatus.NO_ANSWER and member.bookie not in self._registered:
            self._fail(member, f"{reason}, and it is not registered", now)
            return
        sent.waiting = True
        if member.state is LIVE:
            if member.resends >= self.limits.resends_max:
                self._fail(member, reason, now)
                return
            member.become(RESENDING)
            member.reason = reason
            delay = min(self.limits.resend_first_s * 2**member.resends, self.limits.resend_last_s)
            member.resends += 1
            member.retry_at = now + delay
            self._wake(member.retry_at)

    def _resend(self, member: Member) -> None:
        member.become(LIVE)
        for sent in member.outstanding.values():
            if sent.waiting:
                sent.waiting = False
                self._out.append(Send(sent.sequence, member.bookie, sent.chunk.group))

    def _probe(self, member: Member, now: float) -> None:
        """Sends the first group that the member lacks. If it lacks none, the next flush serves as the probe."""
        member.become(PROBING)
        chunks = self._chunks(self._lacking(member))
        if chunks:
            self._offer(member, chunks[0], now)

    def _lacking(self, member: Member) -> list[PendingEntry]:
        """Returns the already flushed entries that the member still needs.

        These entries are either unconfirmed or were confirmed during the ensemble change that added the member.
        """
        first_queued = self._queued[0].entry_id if self._queued else self.next_entry
        lacking = [
            entry
            for entry in (*self._retained, *self._pending)
            if not entry.acks & member.bit and entry.entry_id < first_queued
        ]
        return [entry for entry in lacking if self.quorum.write_mask(entry.entry_id) & member.bit]

    # Counting.

    def _stored(self, sent: Outstanding, now: float) -> None:
        member, chunk = sent.member, sent.chunk
        self._drop(sent)
        member.stored.add(chunk.first, chunk.last)
        if member.state is LEAVING:
            return
        bit = member.bit
        for entry in chunk.entries:
            entry.acks |= bit
        member.resends = 0
        if member.state is PROBING:
            self._restore(member, now)
        elif self._hosts.excused & bit:
            self._failed.pop(member.bookie, None)
            self._review = True
        if chunk.last > self.lac and self._advance():
            self._check_lag(now)

    def _restore(self, member: Member, now: float) -> None:
        member.become(LIVE)
        member.probes = 0
        self._avoid.pop(member.bookie, None)
        self._failed.pop(member.bookie, None)
        self._out.append(Report(ReportKind.MEMBER_BACK, member.bookie, member.reason))
        self._review = True
        for chunk in self._chunks(self._lacking(member)):
            self._offer(member, chunk, now)

    def _drop(self, sent: Outstanding) -> None:
        del self._sends[sent.sequence]
        sent.member.remove_outstanding(sent)

    def _advance(self) -> bool:
        """Confirms, in order, the entries that Qa counted members stored. Returns whether it confirmed any."""
        pending, counted, needed = self._pending, self._counted, self.quorum.ack_quorum
        lac, crowded = self.lac, self._hosts.crowded
        while pending and (pending[0].acks & counted).bit_count() >= needed:
            if crowded and self._hosts.must_wait(pending[0].entry_id, pending[0].acks):
                break
            entry = pending.popleft()
            lac = entry.entry_id
            self.in_flight_bytes -= len(entry.data)
            if self._change is not None:
                self._retain(entry)
        if lac == self.lac:
            return False
        self.lac = lac
        self._out.append(Confirmed(lac))
        return True

    def _retain(self, entry: PendingEntry) -> None:
        self._retained.append(entry)
        self._retained_bytes += len(entry.data)
        while self._retained_bytes > self.limits.retained_bytes_max + self._large_lag_bytes:
            self._retained_bytes -= len(self._retained.popleft().data)

    def _check_lag(self, now: float) -> None:
        bytes_max = self.limits.lag_bytes_max + self.in_flight_bytes + self._large_lag_bytes
        entries_max = self.limits.lag_entries_max + len(self._pending)
        for member in self._members:
            if member.outstanding_bytes > bytes_max or member.outstanding_entries > entries_max:
                lag = f"it lags behind: bytes=`{member.outstanding_bytes}` entries=`{member.outstanding_entries}`"
                if member.state in SENDING:
                    self._fail(member, lag, now)

    # Failing and replacing members.

    def _check_time(self, member: Member, now: float) -> None:
        if member.state in SENDING:
            oldest = member.oldest()
            if oldest is not None and oldest.since + self._timeout_s <= now:
                self._fail(member, f"no response in {self._timeout_s:g} s", now)
        if member.state is RESENDING and member.retry_at <= now:
            self._resend(member)

    def _fail(self, member: Member, reason: str, now: float, *, lasting: bool = False) -> None:
        """Marks the member as failed.

        Its unacknowledged entries count as missing, and late acknowledgements are ignored.
        """
        for sent in list(member.outstanding.values()):
            self._drop(sent)
        if not member.probes:
            detail = f"ledger=`{self.ledger_id}` replica=`{member.replica}` reason=`{reason}`"
            self._out.append(Report(ReportKind.MEMBER_FAILED, member.bookie, detail))
        member.become(MemberState.REJECTED if lasting else MemberState.FAILED)
        member.reason = reason
        member.retry_at = now + min(self.limits.probe_first_s * 2**member.probes, self.limits.probe_last_s)
        member.probes = min(member.probes + 1, 30)
        member.resends = 0
        self._avoid[member.bookie] = inf if lasting else now + self.limits.avoid_s
        if not lasting:
            self._failed[member.bookie] = now + self.limits.avoid_s
        self._review = True

    def _report_violation(self, bookie: str, result: AddResult) -> None:
        kind = _VIOLATIONS.get(result.status)
        if kind is not None:
            self._out.append(Report(kind, bookie, f"ledger=`{self.ledger_id}` reason=`{result.message}`"))

    def _responding(self) -> int:
        return sum(member.bit for member in self._members if member.state is LIVE)

    def _is_replaceable(self, member: Member) -> bool:
        if member.state in (MemberState.FAILED, MemberState.REJECTED):
            return True
        if self._recovery:
            return False
        bookie = self._registered.get(member.bookie)
        return bookie is None or bookie.state is not BookieState.WRITABLE

    def _to_replace(self) -> list[int]:
        """Returns the replicas that should be replaced by spare bookies.

        All unresponsive members are included. A member that still responds, but should be replaced, is included only if
        the remaining members can form an ack quorum without it. That matters because acknowledgements from replaced
        members do not count while the change is in flight. If any member should be replaced, at least one replica is
        returned.
        """
        replaceable = [member for member in self._members if self._is_replaceable(member)]
        replicas = [member.replica for member in replaceable if member.state is not LIVE]
        remaining = self._responding()
        for member in replaceable:
            if member.state is LIVE:
                remaining &= ~member.bit
                if replicas and not self.quorum.can_acknowledge(remaining):
                    break
                replicas.append(member.replica)
        return replicas

    def _change_if_needed(self, now: float) -> None:
        if self._change is not None or self._changes_held:
            return
        if (self._recovery or self.phase is Phase.SEALED) and not self._pending:
            return
        replicas = self._to_replace()
        if self._needs_two_hosts and (replicas or (self._hosts.is_alone and not self._recovery)):
            replicas = self._hosts.to_replace(replicas, self._members, self._registered, self._spares(now))
        if not replicas:
            return
        spares = self._choose_spares(replicas, now)
        if not spares:
            return
        first_entry = self.lac + 1
        if appends_fragment(self.record, first_entry) and len(self.record.fragments) >= self.limits.fragments_max:
            self._request_roll(
                f"the ensemble must change, but the ledger already has {len(self.record.fragments)} fragments"
            )
            return
        self._begin(spares, first_entry, now)

    def _spares(self, now: float) -> list[str]:
        """Returns the bookies that could join the ensemble, and asks for a tick when a failed one becomes a spare."""
        for name in [name for name, until in self._avoid.items() if until <= now]:
            del self._avoid[name]
        if self._avoid:
            self._wake(min(self._avoid.values()))
        taken = {*self.record.fragments[-1].bookies, *self._avoid}
        return [
            name for name, one in self._registered.items() if name not in taken and is_eligible(one, self.ledger_id)
        ]

    def _choose_spares(self, replicas: Sequence[int], now: float) -> dict[int, str]:
        return choose_replacements(
            self.quorum, [member.bookie for member in self._members], replicas, list(self._registered.values()),
            self.ledger_id, self._rng, avoid=self._registered.keys() - self._spares(now), preference=self._preference(),
            rack_members_max=self.record.rack_members_max, recorded_racks=self.record.racks,
        )  # fmt: skip

    def _request_roll(self, reason: str) -> None:
        if not self.needs_roll:
            self.needs_roll = reason
            self._out.append(RollNeeded(reason))

    def _begin(self, spares: dict[int, str], first_entry: int, now: float) -> None:
        replaced = 0
        ensemble = [member.bookie for member in self._members]
        for replica, bookie in spares.items():
            self._members[replica].become(LEAVING)
            replaced |= 1 << replica
            ensemble[replica] = bookie
        self._counted = self._all & ~replaced
        for entry in self._pending:
            entry.acks &= self._counted
        new = with_racks(with_ensemble(self.record, first_entry, ensemble), racks_of(self._registered.values()))
        self._change = _Change(new, spares, first_entry, now)
        self._out.append(Commit(self.record, new))

    def _apply(self, change: _Change, now: float) -> None:
        for replica, bookie in change.spares.items():
            self._members[replica] = Member(replica, bookie)
        self._note_hosts()
        self.record, self._change, self._counted = change.record, None, self._all
        if self._history[-1][0] == change.first_entry:
            self._history.pop()
        self._history.append((change.first_entry, tuple(self._members)))
        for replica in change.spares:
            member = self._members[replica]
            for chunk in self._chunks(self._lacking(member)):
                self._offer(member, chunk, now)
        self._retained.clear()
        self._retained_bytes = 0
        names = " ".join(f"{replica}:{bookie}" for replica, bookie in change.spares.items())
        detail = f"ledger=`{self.ledger_id}` first_entry=`{change.first_entry}` new=`{names}`"
        self._out.append(Report(ReportKind.ENSEMBLE_CHANGED, "", detail))
        self._review = True

    # A second host.

    def _note_hosts(self) -> None:
        for member in self._members:
            if (bookie := self._registered.get(member.bookie)) is not None:
                member.host = bookie.host

    def _review_hosts(self, now: float) -> None:
        """Decides for which hosts entries wait, and confirms those that no longer have to."""
        hosts, change = self._hosts, self._change
        had_to_wait, was_alone, awaited = hosts.crowded, hosts.is_alone, hosts.awaited
        # While the metadata store hangs, the spares cannot join, so the wait for them has the limit of an add.
        until = now if change is None else change.began + self._timeout_s
        hosts.review(self._members, change.spares if change and now < until else {}, self._registered, now)
        if hosts.crowded and now < until:
            self._wake(until)
        if hosts.is_alone and not was_alone:
            self._out.append(Report(ReportKind.ONE_HOST, "", f"ledger=`{self.ledger_id}`"))
        if hosts.awaited != awaited and not self._recovery:
            self._out.append(Awaits(hosts.awaited))
        if had_to_wait and self._advance():
            self._check_lag(now)

    # Stopping.

    def _lose(self, reason: LostReason, detail: str) -> None:
        self._stop(Phase.LOST)
        self._out.append(Lost(reason, detail))

    def _stop(self, phase: Phase) -> None:
        self.phase = phase
        self._pending.clear()
        self._queued.clear()
        self._retained.clear()
        self._sends.clear()
        self._broadcasts.clear()
        for member in self._members:
            member.outstanding.clear()
            member.outstanding_bytes = member.outstanding_entries = 0
        self._change = None
        self.in_flight_bytes = self._retained_bytes = 0

    def _wake(self, at: float) -> None:
        if at < self._wake_at:
            self._wake_at = at
            self._out.append(Wake(at))

    def _end(self, now: float) -> list[WriterEffect]:
        """Replaces and probes members and sets the next timer, if needed. Called at the end of every event."""
        if self._review and self.phase in _WRITING:
            self._review = False
            self._track_per_member()
            self._change_if_needed(now)
            for member in self._members:
                if member.state is MemberState.FAILED:
                    if member.retry_at <= now:
                        self._probe(member, now)
                    else:
                        self._wake(member.retry_at)
                self._wake_for(member)
            if self._needs_two_hosts:
                self._review_hosts(now)
        return self._take()

    def _wake_for(self, member: Member) -> None:
        if member.state is RESENDING:
            self._wake(member.retry_at)
        oldest = member.oldest()
        if member.state in SENDING and oldest is not None:
            self._wake(oldest.since + self._timeout_s)

    def _take(self) -> list[WriterEffect]:
        out, self._out = self._out, []
        return out

    # For logs and tests.

    def describe(self) -> str:
        lines = [
            f"writer of ledger {self.ledger_id} {self.phase.name} epoch={self.record.epoch} lac={self.lac} "
            f"next={self.next_entry} pending={len(self._pending)} queued={len(self._queued)}"
        ]
        lines += [f"  from {f.first_entry}: {' '.join(b or '-' for b in f.bookies)}" for f in self.record.fragments]
        lines += [f"  member {member.describe()}" for member in self._members]
        lines += [f"  broadcast {one.first}-{one.last} awaited={one.awaited:b}" for one in self._broadcasts]
        if self._change is not None:
            change = " ".join(f"{replica}->{bookie}" for replica, bookie in self._change.spares.items())
            lines.append(f"  change in flight from {self._change.first_entry}: {change} retained={len(self._retained)}")
        if self.stalled:
            lines.append(f"  stalled: {self.stalled}")
        return "\n".join(lines)

    def check(self) -> None:
        """Asserts every invariant."""
        if self.phase not in _WRITING:
            assert not self._pending
            assert not self._sends
            assert not self._broadcasts
            assert self._change is None
            return
        assert [entry.entry_id for entry in self._pending] == list(range(self.lac + 1, self.next_entry))
        assert self._queued == list(self._pending)[len(self._pending) - len(self._queued) :]
        assert self.in_flight_bytes == sum(len(entry.data) for entry in self._pending)
        assert self._retained_bytes == sum(len(entry.data) for entry in self._retained)
        for entry in self._pending:
            assert not entry.acks & ~self.quorum.write_mask(entry.entry_id), "acknowledged outside the write set"
            assert not entry.acks & ~self._counted, "acknowledged by a member that is being replaced"
        if self._pending:
            first = self._pending[0]
            assert first.acks.bit_count() < self.quorum.ack_quorum or self._hosts.must_wait(
                first.entry_id, first.acks
            ), "the first pending entry has its ack quorum"
        self._check_members()
        self._check_change()

    def _check_members(self) -> None:
        names = [member.bookie for member in self._members if member.bookie != VACANT]
        assert len(names) == len(set(names)), "a bookie fills two replica slots"
        assert tuple(member.bookie for member in self._members) == self.record.fragments[-1].bookies
        for chunk in self._broadcasts:
            assert 0 < chunk.awaited <= self._all
            assert chunk.sequence > max(self._sends, default=0)
        for replica, member in enumerate(self._members):
            assert member.replica == replica
            assert member.state is LIVE or not self._broadcasts
            assert (member.bookie == VACANT) <= (member.state in (MemberState.VACANT, LEAVING))
            assert not member.outstanding or member.state in SENDING or member.state is LEAVING
            assert member.state is not PROBING or len(member.outstanding) <= 1
            assert all(self._sends[sequence] is sent for sequence, sent in member.outstanding.items())
            assert member.outstanding_bytes == sum(sent.chunk.size for sent in member.outstanding.values())

    def _check_change(self) -> None:
        firsts = [fragment.first_entry for fragment in self.record.fragments]
        assert all(a < b for a, b in pairwise(firsts)), "fragments are not in order"
        assert len(firsts) <= max(self.limits.fragments_max, 1)
        leaving = sum(member.bit for member in self._members if member.state is LEAVING)
        assert self._counted == self._all & ~leaving
        assert (self._change is None) == (leaving == 0)
        assert self._change is not None or not self._retained
        if self._change is not None:
            assert firsts[-1] <= self._change.first_entry <= self.lac + 1
            new, old = self._change.record.fragments[-1].bookies, self.record.fragments[-1].bookies
            assert not filled_mask(old) & ~filled_mask(new), "a change vacates a replica slot"
