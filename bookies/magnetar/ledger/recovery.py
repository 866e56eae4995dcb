"""The state machine for ledger recovery. It finds where a ledger ends, regardless of what its writer is doing.

The record is already IN_RECOVERY, and its epoch has been incremented. Events are method calls, and each call returns
the effects that it caused.

An entry's *write set* is the set of bookies that should store it. F is the number of those bookies, and Qa is the ack
quorum (see `quorum.py`). A bookie *denies* an entry if it is certain that it never stored it. *Fencing* makes a bookie
reject the old writer. The last *fragment* is the range of entries since the ledger's bookies last changed.

1. FENCING: Ask all bookies of the last fragment for their last add confirmed (LAC), which also fences the ledger on
   them. Wait until F - Qa + 1 of the F members of every write set have responded. Each acknowledged entry is then on at
   least one of these members, and step 3 will find it. Never wait for more responses, because a hung bookie must not
   delay the recovery.
2. Start after the highest LAC, but not before the last fragment. Entries up to the LAC are confirmed, and so are all
   entries of earlier fragments.
3. READING: Ask the same bookies for the following entries. These reads also fence the ledger, so a bookie that missed
   step 1 is fenced before it denies having an entry and cannot accept that entry later. Bookies that replace members
   while entries are written back (step 4) are never read, because they were not part of the old writer's ack quorums.
4. One verified copy makes an entry recoverable. The same bytes are written back to the whole write set and need Qa
   acknowledgements. F - Qa + 1 denials mean that the ledger ends before the entry. UNKNOWN counts as neither a copy nor
   a denial. If no further response can arrive, the recovery is undecided and the ledger is left unchanged.
5. TAIL: If no entry was found after the starting point, read the last entry to obtain the ledger's length.
6. Once all entries are written back, the result is the CLOSED record, including any fragments that changed during
   write-back. The caller commits the record. If another broker closed the ledger first, that broker's record takes
   precedence.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from math import inf

from magnetar.ledger.effects import (
    AskEntries,
    AskLac,
    Commit,
    Confirmed,
    Lost,
    Recovered,
    RecoveryEffect,
    Report,
    ReportKind,
    Send,
    Undecided,
    Wake,
    WriterEffect,
)
from magnetar.ledger.errors import LostReason
from magnetar.ledger.fragments import FRAGMENTS_MAX, Unreplicated, closed, fragment_of
from magnetar.ledger.placement.ensemble import Randomness
from magnetar.ledger.quorum import Quorum, filled_mask, replicas_of
from magnetar.ledger.second_host import FailedUntil
from magnetar.ledger.transport.bookie_rpc import AddResult, EntryOutcome, LacQuery, LacResult, ReadGroup, ReadResult
from magnetar.ledger.writer import CommitOutcome, WriterCore, WriterLimits
from magnetar.metadata.model.records import NO_ENTRY, VACANT, BookieRegistration, LedgerRecord
from magnetar.wire import envelope


@dataclass(frozen=True, slots=True)
class RecoveryLimits:
    """Limits for a recovery.

    Attributes:
        attempts_max: How many times a bookie that responds UNKNOWN is queried for an entry.
        retry_first_s: The delay before the bookie is queried again. It doubles with each attempt.
        give_up_s: The recovery is undecided after this long without progress.
        read_entries_max: The maximum number of entries per request, and how far reads may run ahead of the first
            undecided entry.
        read_bytes_max: The size limit of one read response, in bytes. It does not limit how far reads run ahead.
        read_bytes_per_entry: A request for few entries has a lower size limit. A bookie reserves memory for each limit,
            and would otherwise serve only a few recoveries at a time. A larger entry is returned on its own.
        write_back_bytes_max: Reads pause while this many bytes are being written back.
        fragments_added_max: How many fragments write-back may add beyond the limit that applies to a writer.
    """

    attempts_max: int = 3
    retry_first_s: float = 0.1
    give_up_s: float = 10.0
    read_entries_max: int = 64
    read_bytes_max: int = 1 << 20
    read_bytes_per_entry: int = 32 << 10
    write_back_bytes_max: int = 16 << 20
    fragments_added_max: int = 4


class RecoveryPhase(Enum):
    FENCING = 1
    READING = 2
    """Reads and writes back entries until the last entry is known and all entries up to it are confirmed."""
    TAIL = 3
    DONE = 4


class _Witness:
    """A bookie that the recovery queries for its entries.

    Attributes:
        asked: The sequence number of the request in flight, or 0 if there is none.
        next_entry: The bookie has responded for all requested entries below this id.
        held_at: The entry that the bookie's last response denied or reported as UNKNOWN. The bookie is not queried for
            later entries until this entry is decided.
        attempts: The number of UNKNOWN responses for the entry that is being decided.
        response: The bookie's last response, for errors and logs.
    """

    __slots__ = ("asked", "attempts", "bit", "bookie", "held_at", "next_entry", "replica", "response", "retry_at")

    def __init__(self, replica: int, bookie: str, next_entry: int) -> None:
        self.replica = replica
        self.bit = 1 << replica
        self.bookie = bookie
        self.next_entry = next_entry
        self.asked = 0
        self.attempts = 0
        self.held_at = NO_ENTRY
        self.retry_at = 0.0
        self.response = "no response yet" if bookie != VACANT else "no bookie in this replica slot"


class _Tally:
    """The responses for one entry: a verified copy, and masks of the replicas that denied it or responded UNKNOWN."""

    __slots__ = ("data", "denied", "length", "unknown")

    def __init__(self) -> None:
        self.data: bytes | None = None
        self.length = 0
        self.denied = 0
        self.unknown = 0


class RecoveryCore:
    """The state machine for the recovery of one ledger.

    Attributes:
        lac: The highest LAC seen. Valid from the READING phase onward.
        frontier: The lowest undecided entry. All entries between the starting point and this entry are recoverable.
        end: The ledger's last entry, once it is known.
        _held: The last entry that each member reported, including in late responses.
        _returned: For each member, the entry up to which it has returned every entry after the starting point.
        _unwritten: Write-back requests that are held until their bookie has reported its LAC and last entry. If the
            requests were sent first, the reported last entry would be a written-back one, which would hide that the
            bookie had missed earlier entries.
        _horizon: No bookie is known to have this entry or a later one. Used to estimate how far to read.
    """

    def __init__(
        self,
        record: LedgerRecord,
        registered: Sequence[BookieRegistration],
        rng: Randomness,
        limits: RecoveryLimits | None = None,
        writer_limits: WriterLimits | None = None,
        failed: FailedUntil | None = None,
    ) -> None:
        self.record = record
        self.limits = limits or RecoveryLimits()
        self.quorum = Quorum.of(record)
        self.phase = RecoveryPhase.FENCING
        self.lac = NO_ENTRY
        self.start = NO_ENTRY
        self.frontier = 0
        self.end: int | None = None
        self._known = 0
        self._held: dict[str, int] = {}
        self._returned: dict[str, int] = {}
        self._unwritten: dict[str, list[Send]] = {}
        self._horizon = 0
        fragments_max = max(FRAGMENTS_MAX, len(record.fragments)) + self.limits.fragments_added_max
        self._writer_limits = replace(writer_limits or WriterLimits(), fragments_max=fragments_max)
        self._registered = registered
        self._rng = rng
        self._failed = failed
        self._writer = self._write_back_after(NO_ENTRY)
        self._witnesses = [_Witness(replica, bookie, 0) for replica, bookie in enumerate(record.fragments[-1].bookies)]
        self._filled = filled_mask(record.fragments[-1].bookies)
        self._tallies: dict[int, _Tally] = {}
        self._last_envelope: bytes | None = None
        self._asked: dict[int, tuple[_Witness, int]] = {}
        self._sequence = 0
        self._progress_at = 0.0
        self._wake_at = inf
        self._out: list[RecoveryEffect] = []

    # Events.

    def begin(self, now: float) -> list[RecoveryEffect]:
        self._progress_at = now
        return self._end_event(now)

    def on_lac_response(self, sequence: int, result: LacResult, now: float) -> list[RecoveryEffect]:
        asked = self._asked.pop(sequence, None)
        if asked is None:
            return []
        witness = asked[0]
        if result.outcome is EntryOutcome.HAVE:
            self._held[witness.bookie] = result.last_entry
        self._out += self._unwritten.pop(witness.bookie, ())
        if self.phase is not RecoveryPhase.FENCING:
            return self._end_event(now)
        witness.asked = 0
        witness.response = f"lac: {result.outcome.name} {result.message}".rstrip()
        if result.epoch > self.record.epoch:
            self._give_up(
                f"{witness.bookie} has seen epoch {result.epoch}, but this recovery has epoch {self.record.epoch}", True
            )
        elif result.outcome is EntryOutcome.UNKNOWN:
            self._note_unknown(witness, now)
        else:
            self._known |= witness.bit
            self._progress_at = now
            if result.outcome is EntryOutcome.HAVE:
                self.lac = max(self.lac, result.lac)
                self._horizon = max(self._horizon, result.last_entry + 1)
        return self._end_event(now)

    def on_read_response(self, sequence: int, result: ReadResult, now: float) -> list[RecoveryEffect]:
        asked = self._asked.pop(sequence, None)
        if asked is None or self.phase is RecoveryPhase.DONE:
            return []
        witness, first = asked
        if witness.asked != sequence:
            return []
        witness.asked = 0
        for entry_id, response in enumerate(result.responses, first):
            if entry_id >= self.frontier or self.phase is RecoveryPhase.TAIL:
                self._count(witness, entry_id, response.outcome, response.entry, result.message)
            if response.outcome is EntryOutcome.HAVE and response.entry is not None:
                self._note_returned(witness.bookie, entry_id, response.entry)
        witness.next_entry = max(witness.next_entry, first + len(result.responses))
        last = first + max(len(result.responses), 1) - 1
        if result.responses and result.responses[-1].outcome is EntryOutcome.HAVE:
            self._horizon = max(self._horizon, last + self.limits.read_entries_max)
        else:
            witness.held_at = last
        if self._tally(self._deciding).unknown & witness.bit:
            self._note_unknown(witness, now)
        else:
            self._progress_at = now
        return self._end_event(now)

    def on_add_response(self, sequence: int, result: AddResult, now: float) -> list[RecoveryEffect]:
        if self.phase is not RecoveryPhase.DONE:
            self._perform(self._writer.on_response(sequence, result, now), now)
        return self._end_event(now)

    def bookies_changed(self, registered: Sequence[BookieRegistration], now: float) -> list[RecoveryEffect]:
        self._registered = registered
        if self.phase is not RecoveryPhase.DONE:
            self._perform(self._writer.bookies_changed(registered, now), now)
        return self._end_event(now)

    def tick(self, now: float) -> list[RecoveryEffect]:
        """Handles the timer that a Wake effect requested."""
        self._wake_at = inf
        if self.phase is not RecoveryPhase.DONE:
            self._perform(self._writer.tick(now), now)
        if self.phase is not RecoveryPhase.DONE and now >= self._progress_at + self.limits.give_up_s:
            stalled = self._writer.stalled
            self._give_up(stalled or f"no progress in {self.limits.give_up_s:g} s while {self._doing()}")
        return self._end_event(now)

    # Fencing, and choosing the first entry to read.

    def _ask_lacs(self, now: float) -> None:
        if self.quorum.is_covered(self._known, self._filled):
            self._start_reading()
            return
        for witness in self._witnesses:
            if not self._known & witness.bit and self._may_ask(witness, now):
                query = LacQuery(self.record.ledger_id, self.record.epoch, self.record.token, fence=True)
                self._out.append(AskLac(self._ask(witness, 0), witness.bookie, query))
                self._unwritten[witness.bookie] = []
        expected = sum(witness.bit for witness in self._witnesses if self._may_respond(witness))
        if not self.quorum.is_covered(self._known | expected, self._filled):
            self._give_up("too few bookies reported their last add confirmed (LAC)")

    def _start_reading(self) -> None:
        self.phase = RecoveryPhase.READING
        self.start = max(self.lac, self.record.fragments[-1].first_entry - 1)
        self.frontier = self.start + 1
        self._writer = self._write_back_after(self.start)
        for witness in self._witnesses:
            witness.asked = witness.attempts = 0
            witness.next_entry = self.frontier
            witness.held_at = NO_ENTRY
            witness.retry_at = 0.0

    def _write_back_after(self, last_confirmed: int) -> WriterCore:
        return WriterCore(
            self.record,
            self._registered,
            self._rng,
            self._writer_limits,
            recovery=True,
            last_confirmed=last_confirmed,
            failed=self._failed,
        )

    # Reading entries and writing them back.

    def _count(self, witness: _Witness, entry_id: int, outcome: EntryOutcome, data: bytes | None, message: str) -> None:
        """Counts a bookie's response for an entry. Bookies outside the entry's write set are ignored."""
        if not self._write_mask(entry_id) & witness.bit:
            return
        tally = self._tally(entry_id)
        witness.response = f"entry {entry_id}: {outcome.name} {message}".rstrip()
        tally.unknown &= ~witness.bit
        if outcome is EntryOutcome.PROVABLY_NOT:
            tally.denied |= witness.bit
            return
        if outcome is EntryOutcome.HAVE and data is not None:
            try:
                length = envelope.verify(data, self.record.ledger_id, entry_id).length
            except envelope.DamagedEnvelope as damage:
                witness.response = f"entry {entry_id}: damaged, {damage}"
                self._out.append(Report(ReportKind.DAMAGED_ENTRY, witness.bookie, witness.response))
            else:
                if tally.data is None:
                    tally.data, tally.length = data, length
                return
        tally.unknown |= witness.bit

    def _note_returned(self, bookie: str, entry_id: int, data: bytes) -> None:
        if entry_id == self._returned.get(bookie, self.start) + 1:
            with suppress(envelope.DamagedEnvelope):
                envelope.verify(data, self.record.ledger_id, entry_id)
                self._returned[bookie] = entry_id

    def _decide(self, now: float) -> None:
        """Advances the frontier past recoverable entries, until it reaches the ledger's end or an undecided entry."""
        before = self.frontier
        while self.end is None:
            tally = self._tallies.get(self.frontier)
            if tally is None:
                break
            if tally.data is not None:
                self._writer.add_built(tally.data, tally.length)
                self._last_envelope = tally.data
                del self._tallies[self.frontier]
                self.frontier += 1
            elif self.quorum.is_denied(self.frontier, tally.denied, self._filled):
                self.end = self.frontier - 1
            else:
                break
        if self.frontier != before:
            self._progress_at = now
            for witness in self._witnesses:
                witness.attempts = 0
            self._perform(self._writer.flush(now), now)

    def _read_on(self, now: float) -> None:
        self._decide(now)
        if self.phase is not RecoveryPhase.READING:
            return
        if self.end is None:
            self._ask_entries(now)
        elif self._writer.is_drained:
            self._finish(now)

    def _ask_entries(self, now: float) -> None:
        if self._writer.in_flight_bytes < self.limits.write_back_bytes_max:
            for witness in self._witnesses:
                self._ask_witness(witness, now)
        self._check_decidable(f"too few bookies can tell whether entry {self.frontier} exists")

    def _ask_witness(self, witness: _Witness, now: float) -> None:
        unknown = self._tally(self.frontier).unknown & witness.bit
        if not self._may_ask(witness, now) or (witness.held_at >= self.frontier and not unknown):
            return
        first = self.frontier if unknown else max(witness.next_entry, self.frontier)
        last = min(max(first, self._horizon), self.frontier + self.limits.read_entries_max - 1)
        if first <= last:
            self._ask_range(witness, first, last, fence=True)

    def _ask_range(self, witness: _Witness, first: int, last: int, *, fence: bool) -> None:
        record = self.record
        max_bytes = min(self.limits.read_bytes_max, (last - first + 1) * self.limits.read_bytes_per_entry)
        group = ReadGroup(record.ledger_id, record.epoch, record.token, first, last, fence=fence, max_bytes=max_bytes)
        self._out.append(AskEntries(self._ask(witness, first), witness.bookie, group))

    # Reading the last entry and closing the ledger.

    def _finish(self, now: float) -> None:
        assert self.end is not None
        if self.end == NO_ENTRY:
            self._recovered(0)
        elif self.end > self.start:
            self._recovered(self._writer.length)
        else:
            self._start_tail(now)

    def _start_tail(self, now: float) -> None:
        """Starts reading the last entry. If that entry is in the previous fragment, its bookies are queried instead."""
        self.phase = RecoveryPhase.TAIL
        fragment, _ = fragment_of(self.record, self.start)
        self._tallies.clear()
        self._asked.clear()
        self._witnesses = [
            _Witness(replica, fragment.bookies[replica], self.start) for replica in self.quorum.write_set(self.start)
        ]
        self._read_tail(now)

    def _read_tail(self, now: float) -> None:
        tally = self._tally(self.start)
        if tally.data is not None:
            self._last_envelope = tally.data
            self._recovered(tally.length)
            return
        for witness in self._witnesses:
            if not tally.denied & witness.bit and self._may_ask(witness, now):
                self._ask_range(witness, self.start, self.start, fence=False)
        self._check_decidable(f"entry {self.start} was confirmed, but no bookie returns it")

    def _recovered(self, length: int) -> None:
        assert self.end is not None
        self.phase = RecoveryPhase.DONE
        for waiting in self._unwritten.values():
            self._out += waiting
        self._out.append(Recovered(closed(self._writer.record, self.end, length), self._last_envelope))

    def unreplicated(self) -> list[Unreplicated]:
        """Returns the entries that members of the last fragments may lack. Valid once the recovery has succeeded.

        These are the entries that were written back but not acknowledged. If a member reported no entry at or after the
        recovery's starting point, its earlier entries are included too, because it may lack all of them. For the other
        members, any gaps in earlier entries are left to the periodic scrub (`repair/scrub.py`).

        Entries that the member itself returned are left out. A recovery ends before the last member has acknowledged
        the write-back, so every recovered ledger would otherwise be repaired.
        """
        assert self.end is not None
        found = []
        for gap in self._writer.unreplicated():
            proven = self._held.get(gap.bookie, NO_ENTRY) >= self.start
            first = max(gap.first_entry, self._returned.get(gap.bookie, self.start) + 1) if proven else gap.first_entry
            last = min(gap.last_entry, self.end)
            if first <= last:
                found.append(replace(gap, first_entry=first, last_entry=last))
        return found

    # Querying bookies.

    @property
    def _deciding(self) -> int:
        return self.start if self.phase is RecoveryPhase.TAIL else self.frontier

    def _tally(self, entry_id: int) -> _Tally:
        tally = self._tallies.get(entry_id)
        if tally is None:
            tally = self._tallies[entry_id] = _Tally()
        return tally

    def _write_mask(self, entry_id: int) -> int:
        return self.quorum.write_mask(entry_id)

    def _ask(self, witness: _Witness, first: int) -> int:
        self._sequence += 1
        self._asked[self._sequence] = (witness, first)
        witness.asked = self._sequence
        return self._sequence

    def _note_unknown(self, witness: _Witness, now: float) -> None:
        witness.retry_at = now + self.limits.retry_first_s * 2**witness.attempts
        witness.attempts += 1

    def _may_ask(self, witness: _Witness, now: float) -> bool:
        """Returns whether the bookie can be queried now. Sets the timer if it can only be queried later."""
        if witness.asked or not self._may_respond(witness):
            return False
        if witness.attempts and witness.retry_at > now:
            self._wake(witness.retry_at)
            return False
        return True

    def _may_respond(self, witness: _Witness) -> bool:
        """Returns whether a request to the bookie is in flight or the bookie has attempts left."""
        return witness.bookie != VACANT and (witness.asked != 0 or witness.attempts < self.limits.attempts_max)

    def _check_decidable(self, reason: str) -> None:
        """Gives up if no further response can decide the entry, either with a copy or with enough denials."""
        tally = self._tally(self._deciding)
        mask = self._write_mask(self._deciding) & ~tally.denied
        if not any(witness.bit & mask and self._may_respond(witness) for witness in self._witnesses):
            self._give_up(reason)

    def _perform(self, effects: Sequence[WriterEffect], now: float) -> None:
        """Forwards the effects of the write-back.

        Its ensemble changes succeed immediately, because they are stored only later, with the CLOSED record.
        """
        for effect in effects:
            match effect:
                case Send(_, bookie, _):
                    self._unwritten.get(bookie, self._out).append(effect)
                case Report():
                    self._out.append(effect)
                case Wake(at):
                    self._wake(at)
                case Confirmed():
                    self._progress_at = now
                case Commit():
                    self._perform(self._writer.committed(CommitOutcome.COMMITTED, now), now)
                case Lost(reason, detail):
                    self._give_up(detail, reason is LostReason.STALE_EPOCH)

    def _give_up(self, reason: str, superseded: bool = False) -> None:
        if self.phase is not RecoveryPhase.DONE:
            self.phase = RecoveryPhase.DONE
            responses = {w.bookie or f"replica {w.replica}": w.response for w in self._witnesses}
            self._out.append(Undecided(reason, responses, superseded))

    def _wake(self, at: float) -> None:
        if at < self._wake_at:
            self._wake_at = at
            self._out.append(Wake(at))

    def _end_event(self, now: float) -> list[RecoveryEffect]:
        """Advances the recovery as far as the responses allow and returns the effects. Called after every event."""
        if self.phase is RecoveryPhase.FENCING:
            self._ask_lacs(now)
        if self.phase is RecoveryPhase.READING:
            self._read_on(now)
        elif self.phase is RecoveryPhase.TAIL:
            self._read_tail(now)
        if self.phase is RecoveryPhase.DONE:
            self._asked.clear()
        else:
            self._wake(self._progress_at + self.limits.give_up_s)
        out, self._out = self._out, []
        return out

    # For logs and tests.

    def _doing(self) -> str:
        match self.phase:
            case RecoveryPhase.FENCING:
                return "asking bookies for their last add confirmed (LAC)"
            case RecoveryPhase.TAIL:
                return f"reading the last entry {self.start}"
            case _ if self.end is not None:
                return f"writing back up to entry {self.end}"
        return f"checking whether entry {self.frontier} exists"

    def describe(self) -> str:
        end = "unknown" if self.end is None else self.end
        lines = [
            f"recovery of ledger {self.record.ledger_id} {self.phase.name} epoch={self.record.epoch} lac={self.lac} "
            f"start={self.start} frontier={self.frontier} end={end}"
        ]
        for entry_id, tally in sorted(self._tallies.items()):
            denied = ",".join(map(str, replicas_of(tally.denied)))
            unknown = ",".join(map(str, replicas_of(tally.unknown)))
            lines.append(f"  entry {entry_id}: copy={tally.data is not None} denied=[{denied}] unknown=[{unknown}]")
        lines += [
            f"  {w.replica} {w.bookie or '(vacant)'} asked={w.asked != 0} answer=`{w.response}`"
            for w in self._witnesses
        ]
        if self.phase is not RecoveryPhase.FENCING:
            lines.append(self._writer.describe())
        return "\n".join(lines)

    def check(self) -> None:
        """Asserts every invariant."""
        self._writer.check()
        original = self.record.fragments[-1]
        assert all(self._asked[w.asked][0] is w for w in self._witnesses if w.asked and w.asked in self._asked)
        if self.phase is RecoveryPhase.DONE:
            return
        if self.phase is RecoveryPhase.FENCING:
            assert not self._writer.in_flight_entries
            return
        assert self.start >= original.first_entry - 1, "the recovery rewrites an earlier fragment"
        assert self.frontier == self._writer.next_entry, "a decided entry was not written back"
        assert self.end is None or self.end == self.frontier - 1
        if self.phase is RecoveryPhase.READING:
            assert tuple(w.bookie for w in self._witnesses) == original.bookies, "reads left the original ensemble"
        for fragment in self._writer.record.fragments[len(self.record.fragments) :]:
            assert fragment.first_entry > original.first_entry
        for tally in self._tallies.values():
            assert not tally.denied & tally.unknown
