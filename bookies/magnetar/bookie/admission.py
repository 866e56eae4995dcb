"""Decides a bookie's response and writes for each request, given the state of its ledgers.

An *add* stores entries. A *fence* makes the bookie reject further adds from a ledger's writer, because another broker
is taking over. Requests are written in *commit groups* that share one fsync.

The items of a commit group are checked in order when the group is built. At that point the previous group is durable
and nothing else is being written. This makes a fence final: an add that was waiting in the queue while the fence was
written is checked against that fence.

An add goes through these checks, in this order:

1. If the ledger's mark (its stored state on this bookie) cannot be read, nothing is accepted: IO_ERROR.
2. While the garbage collector is deciding whether to delete the ledger, nothing is added to it, not even copies made by
   repair: BUSY.
3. If the request's token (a random value that identifies the ledger) differs from the token stored for the ledger:
   WRONG_TOKEN. Such a request is meant for a different ledger with the same id, so none of the later results would
   apply to it.
4. If the ledger is fenced and the add is an ordinary one (not from recovery or repair): FENCED. This check precedes the
   checks below because FENCED tells the writer that it has lost its ledger. After the errors of step 6, the writer
   would only replace this bookie and continue.
5. If the bookie has seen a higher epoch of the ledger: STALE_EPOCH. This also applies to recovery and repair.
6. An ordinary add is rejected if the ledger was deleted here. It is also rejected if the bookie has lost data since the
   ledger was created, because the bookie may have forgotten a fence. `storage/disk.py` describes which adds a nearly
   full disk rejects.
7. If the entry id is already stored with different bytes: CONFLICT. With the same bytes: OK, after this group's fsync.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from operator import itemgetter
from types import NoneType
from typing import NamedTuple, TypeGuard

from magnetar.bookie.storage.entry_store import (
    ITEM_OVERHEAD_BYTES,
    Damaged,
    GroupWrites,
    LedgerMark,
    LedgerStatus,
    Table,
)
from magnetar.ledger.transport.bookie_rpc import (
    DELETED_HERE,
    STORED,
    AddGroup,
    AddResult,
    AddStatus,
    Copies,
    EntryOutcome,
    EntryReply,
    LacResult,
    ReadResult,
)
from magnetar.metadata.model.records import NO_ENTRY
from magnetar.wire.envelope import HEADER_SIZE, DamagedEnvelope, Envelope, verify

_CHECKSUM_OFFSET = HEADER_SIZE - 4


class Add(NamedTuple):
    """Entries to store, with verified envelopes and ascending ids. `size_bytes` is the memory that they use.

    If the store has already written the entries to a `table`, the add is accepted only after the ledger's last entry.
    """

    ledger_id: int
    group: AddGroup
    envelopes: Sequence[Envelope]
    size_bytes: int
    table: Table | None = None


class MalformedAdd(NamedTuple):
    """Stands in for an add that could not be parsed. It gets its response in queue order and changes nothing."""

    result: AddResult
    ledger_id: int = 0
    """Always 0, which stands for no ledger, because ledger ids start at 1."""
    size_bytes: int = ITEM_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class Fence:
    ledger_id: int
    epoch: int
    token: bytes


@dataclass(frozen=True, slots=True)
class Remove:
    """Deletes a ledger's entries and leaves a tombstone, once the metadata no longer assigns the ledger to this
    bookie.
    """

    ledger_id: int
    now_us: int


@dataclass(frozen=True, slots=True)
class Forget:
    """Deletes a tombstone that is old enough, unless the ledger has entries again."""

    ledger_id: int


@dataclass(frozen=True, slots=True)
class SetRecord:
    """Stores a record that concerns the bookie itself rather than a ledger."""

    name: str
    value: bytes
    ledger_id: int = 0


Control = Fence | Remove | Forget | SetRecord
Item = Add | MalformedAdd | Control


@dataclass(frozen=True, slots=True)
class Done:
    """The result of any item other than an add. If `rejection` is set, the item was rejected and changed nothing."""

    rejection: str = ""


Verdict = AddResult | Done


class Conditions(NamedTuple):
    """The state of the bookie while a group is being checked.

    Attributes:
        floor: The store may have lost data of the ledgers with ids below this value. Fences may be missing, so ordinary
            adds to these ledgers are rejected.
        collecting: The ledgers that the garbage collector is considering for deletion.
        read_only: The disk is nearly full. Only copies made by repair and adds that may use the reserved space are
            accepted.
        full: No adds are accepted.
        low: Half of the reserved space is used, so copies are rejected.
    """

    floor: int = 0
    read_only: bool = False
    full: bool = False
    collecting: Set[int] = frozenset()
    low: bool = False


@dataclass(slots=True)
class AdmissionResult:
    """The verdicts in item order, the writes that must be durable before responding, and the new ledger states."""

    verdicts: list[Verdict] = field(default_factory=list)
    writes: GroupWrites = field(default_factory=GroupWrites)
    states: dict[int, LedgerStatus] = field(default_factory=dict)
    needs_sync: bool = False


def needed_lookups(items: Sequence[Item], states: Mapping[int, LedgerStatus]) -> list[tuple[int, int]]:
    """Returns the keys of the stored entries that `admit` needs.

    An add past the ledger's last entry needs no lookup, because its ids cannot be stored yet.
    """
    keys: list[tuple[int, int]] = []
    for item in items:
        if isinstance(item, Add):
            _, last_entry, _, tail_damage = states[item.ledger_id]
            if item.table or (item.envelopes[0].entry_id > last_entry and not tail_damage):
                continue
            for ledger_id, entry_id, _, _ in item.envelopes:
                if entry_id <= last_entry or tail_damage:
                    keys.append((ledger_id, entry_id))
    return keys


def admit(
    items: Sequence[Item],
    states: Mapping[int, LedgerStatus],
    stored: Mapping[tuple[int, int], bytes | Damaged | None],
    conditions: Conditions,
) -> AdmissionResult:
    """Checks the items of one group and returns the verdicts and the resulting writes.

    `states` must contain every ledger of the items, and `stored` must contain the entries that `needed_lookups` listed.
    """
    return _Admission(states, stored, conditions).admit(items)


def reject_all(items: Sequence[Item], reason: str) -> AdmissionResult:
    """Returns the result of a group for which the disk has no space."""
    rejected = AddResult(AddStatus.READ_ONLY, reason)
    return AdmissionResult([rejected if isinstance(item, Add | MalformedAdd) else Done(reason) for item in items])


class _Ledger:
    """The working state of a ledger while a group is being checked, reflecting the items processed so far."""

    __slots__ = ("added", "lac", "last_entry", "mark", "tail_damage")

    def __init__(self, state: LedgerStatus) -> None:
        self.mark, self.last_entry, self.lac, self.tail_damage = state
        self.added: dict[int, bytes] = {}


class _Admission:
    def __init__(
        self,
        states: Mapping[int, LedgerStatus],
        stored: Mapping[tuple[int, int], bytes | Damaged | None],
        conditions: Conditions,
    ) -> None:
        self._states = states
        self._stored = stored
        self._conditions = conditions
        self._ledgers: dict[int, _Ledger] = {}
        self._result = AdmissionResult()

    def admit(self, items: Sequence[Item]) -> AdmissionResult:
        result = self._result
        result.verdicts = [
            self._add(item, self._ledger(item.ledger_id)) if isinstance(item, Add) else self._admit_control(item)
            for item in items
        ]
        writes = result.writes
        changed = writes.marks or writes.forgotten or writes.deleted or writes.meta
        result.needs_sync = bool(changed) or STORED in result.verdicts
        result.states = {
            ledger_id: LedgerStatus(ledger.mark, ledger.last_entry, ledger.lac, ledger.tail_damage)
            for ledger_id, ledger in self._ledgers.items()
        }
        return result

    def _admit_control(self, item: MalformedAdd | Control) -> Verdict:
        match item:
            case MalformedAdd():
                return item.result
            case Fence():
                return self._fence(item, self._ledger(item.ledger_id))
            case Remove():
                return self._remove(item, self._ledger(item.ledger_id))
            case Forget():
                return self._forget(item, self._ledger(item.ledger_id))
            case SetRecord():
                self._result.writes.meta[item.name] = item.value
                return Done()

    def _ledger(self, ledger_id: int) -> _Ledger:
        ledger = self._ledgers.get(ledger_id)
        if ledger is None:
            ledger = self._ledgers[ledger_id] = _Ledger(self._states[ledger_id])
        return ledger

    def _set_mark(self, ledger_id: int, ledger: _Ledger, mark: LedgerMark) -> None:
        if mark != ledger.mark:
            ledger.mark = mark
            self._result.writes.marks[ledger_id] = mark

    def _add(self, add: Add, ledger: _Ledger) -> AddResult:
        group = add.group
        rejection = self._check_add(group, ledger.mark)
        if rejection is not None:
            return rejection
        if add.envelopes[0].entry_id > ledger.last_entry and not ledger.tail_damage:
            self._accept(group, ledger, zip(add.envelopes, group.entries, strict=True), add.table)
            return STORED
        if add.table:
            return AddResult(AddStatus.CONFLICT, "the ledger may already have entries of the table, or later ones")
        fresh: list[tuple[Envelope, bytes]] = []
        healed: tuple[tuple[int, int], ...] = ()
        for envelope, data in zip(add.envelopes, group.entries, strict=True):
            is_new = envelope.entry_id > ledger.last_entry and not ledger.tail_damage
            known = None if is_new else self._known(ledger, envelope)
            if known is None:
                fresh.append((envelope, data))
            elif isinstance(known, Damaged) and group.recovery:
                fresh.append((envelope, data))
                healed += ((envelope.ledger_id, envelope.entry_id),)
            elif isinstance(known, Damaged):
                return AddResult(AddStatus.IO_ERROR, known.message)
            elif known != data:
                return AddResult(AddStatus.CONFLICT, _conflict(envelope, known, data))
        self._accept(group, ledger, fresh)
        self._result.writes.healed += healed
        return STORED

    def _accept(
        self, group: AddGroup, ledger: _Ledger, fresh: Iterable[tuple[Envelope, bytes]], table: Table | None = None
    ) -> None:
        mark = ledger.mark
        assert not isinstance(mark, Damaged)
        if mark is None:
            self._set_mark(group.ledger_id, ledger, LedgerMark(group.token, group.epoch, stored=True))
        elif not mark.stored or group.epoch > mark.epoch:
            self._set_mark(group.ledger_id, ledger, replace(mark, stored=True, epoch=max(mark.epoch, group.epoch)))
        writes = self._result.writes
        if table:
            assert writes.table is None, "only one table is added at a time"
            writes.table = table
        for (ledger_id, entry_id, lac, _), data in fresh:
            ledger.added[entry_id] = data
            if entry_id > ledger.last_entry:
                ledger.last_entry = entry_id
            if lac > ledger.lac:
                ledger.lac = lac
            if not table:
                writes.entries.append((ledger_id, entry_id, data))

    def _check_add(self, group: AddGroup, mark: LedgerMark | Damaged | None) -> AddResult | None:
        conditions = self._conditions
        ledger_id = group.ledger_id
        ordinary = not group.recovery
        if isinstance(mark, Damaged):
            return AddResult(AddStatus.IO_ERROR, mark.message)
        if ledger_id in conditions.collecting:
            return AddResult(AddStatus.BUSY, f"the ledger is being garbage-collected: ledger=`{ledger_id}`")
        if mark is not None:
            if mark.token != group.token:
                return AddResult(
                    AddStatus.WRONG_TOKEN, f"the token does not match the ledger's token: ledger=`{ledger_id}`"
                )
            if mark.fenced and ordinary:
                return AddResult(AddStatus.FENCED, f"the ledger is fenced: ledger=`{ledger_id}` epoch=`{mark.epoch}`")
            if group.epoch < mark.epoch:
                return AddResult(
                    AddStatus.STALE_EPOCH,
                    f"the epoch is stale: ledger=`{ledger_id}` seen=`{mark.epoch}` sent=`{group.epoch}`",
                )
            if mark.deleted_us and ordinary:
                return AddResult(AddStatus.REFUSED, f"the ledger was deleted here: ledger=`{ledger_id}`")
        if ledger_id < conditions.floor and ordinary:
            return AddResult(
                AddStatus.REFUSED,
                f"the bookie may have lost entries of this ledger: ledger=`{ledger_id}` floor=`{conditions.floor}`",
            )
        if conditions.full:
            return AddResult(AddStatus.READ_ONLY, "the disk is full")
        if conditions.read_only and not group.reserve and (ordinary or conditions.low):
            return AddResult(AddStatus.READ_ONLY, "the bookie is read-only: its disk is nearly full")
        return None

    def _known(self, ledger: _Ledger, envelope: Envelope) -> bytes | Damaged | None:
        """Returns the stored or just added entry with the envelope's id, or Damaged if it fails verification."""
        added = ledger.added.get(envelope.entry_id)
        if added is not None:
            return added
        known = self._stored.get((envelope.ledger_id, envelope.entry_id))
        return verified(known, envelope.ledger_id, envelope.entry_id)

    def _fence(self, fence: Fence, ledger: _Ledger) -> Done:
        mark = ledger.mark
        if isinstance(mark, Damaged):
            return Done(mark.message)
        if mark is None:
            self._set_mark(fence.ledger_id, ledger, LedgerMark(fence.token, fence.epoch, fenced=True))
            return Done()
        if mark.token != fence.token:
            return Done(f"the token does not match the ledger's token: ledger=`{fence.ledger_id}`")
        if fence.epoch < mark.epoch:
            return Done(f"the epoch is stale: ledger=`{fence.ledger_id}` seen=`{mark.epoch}` sent=`{fence.epoch}`")
        self._set_mark(fence.ledger_id, ledger, replace(mark, fenced=True, epoch=fence.epoch))
        return Done()

    def _remove(self, remove: Remove, ledger: _Ledger) -> Done:
        mark = ledger.mark
        if isinstance(mark, Damaged):
            return Done(mark.message)
        if mark is None:
            return Done(f"the ledger is not stored here: ledger=`{remove.ledger_id}`")
        assert not ledger.added, "a ledger that is being collected accepts no adds"
        self._result.writes.deleted.append(remove.ledger_id)
        self._set_mark(remove.ledger_id, ledger, replace(mark, stored=False, deleted_us=remove.now_us))
        ledger.last_entry = ledger.lac = NO_ENTRY
        ledger.tail_damage = ""
        return Done()

    def _forget(self, forget: Forget, ledger: _Ledger) -> Done:
        mark = ledger.mark
        if not isinstance(mark, LedgerMark) or mark.stored or not mark.deleted_us:
            return Done(f"the ledger has no tombstone: ledger=`{forget.ledger_id}`")
        self._result.writes.forgotten.append(forget.ledger_id)
        self._result.writes.marks.pop(forget.ledger_id, None)
        ledger.mark = None
        return Done()


def verified(value: bytes | Damaged | None, ledger_id: int, entry_id: int) -> bytes | Damaged | None:
    """Returns the value unchanged, or Damaged if it is not a valid envelope for this entry."""
    if isinstance(value, bytes):
        try:
            verify(value, ledger_id, entry_id)
        except DamagedEnvelope as damage:
            return Damaged(str(damage))
    return value


def _conflict(envelope: Envelope, known: bytes, sent: bytes) -> str:
    return (
        f"different bytes are stored under this id: ledger=`{envelope.ledger_id}` entry=`{envelope.entry_id}` "
        f"stored_crc32c=`{_checksum(known)}` sent_crc32c=`{_checksum(sent)}`"
    )


def _checksum(data: bytes) -> str:
    return data[_CHECKSUM_OFFSET:HEADER_SIZE].hex()


# Reads. A recovery ends a ledger at the first entry that enough bookies deny having, so a wrong denial can lose a
# confirmed entry. A bookie therefore denies having an entry only if it is certain that it still has every entry of the
# ledger that it ever acknowledged.


@dataclass(frozen=True, slots=True)
class ReadConditions:
    """The state of the bookie that affects reads of one ledger.

    Attributes:
        incomplete: Entries of the ledger may be missing.
        collecting: The ledger's entries are being deleted or have just been deleted.
    """

    incomplete: bool = False
    collecting: bool = False


BEING_COLLECTED = "the ledger is being garbage-collected"

_UNKNOWN = EntryReply(EntryOutcome.UNKNOWN)
_PROVABLY_NOT = EntryReply(EntryOutcome.PROVABLY_NOT)


def unknown_read(message: str) -> ReadResult:
    return ReadResult((_UNKNOWN,), message)


def unknown_lac(message: str) -> LacResult:
    return LacResult(EntryOutcome.UNKNOWN, message=message)


def all_present(values: Sequence[bytes | Damaged | None]) -> TypeGuard[Sequence[bytes]]:
    return set(map(type, values)) == {bytes}


def admit_read(
    token: bytes,
    values: Sequence[bytes | Damaged | None],
    mark: LedgerMark | Damaged | None,
    conditions: ReadConditions,
) -> ReadResult:
    """Builds the response to a read from `values`, which must have been checked with `verified`."""
    if isinstance(mark, Damaged):
        return unknown_read(mark.message)
    if mark is not None and mark.token != token:
        return unknown_read("the token does not match the ledger's token")
    if conditions.collecting:
        return unknown_read(BEING_COLLECTED)
    if all_present(values):
        return ReadResult(Copies(values))
    reason = _why_unknown(mark, conditions)
    absent = _UNKNOWN if reason else _PROVABLY_NOT
    if set(map(type, values)) == {NoneType}:  # A copy first asks its target for all entries.
        return ReadResult((absent,) * len(values), reason)
    responses: list[EntryReply] = []
    message = ""
    for value in values:
        if isinstance(value, bytes):
            responses.append(EntryReply(EntryOutcome.HAVE, value))
        elif value is None:
            responses.append(absent)
            message = message or reason
        else:
            responses.append(_UNKNOWN)
            message = value.message
    return ReadResult(tuple(responses), message)


def headers_of(result: ReadResult) -> ReadResult:
    """Returns the result with each envelope reduced to its header."""
    if isinstance(result.responses, Copies):
        return ReadResult(Copies(list(map(itemgetter(slice(HEADER_SIZE)), result.entries))), result.message)
    if not result.entries:
        return result
    responses = tuple(
        response if response.entry is None else EntryReply(response.outcome, response.entry[:HEADER_SIZE])
        for response in result.responses
    )
    return ReadResult(responses, result.message)


def admit_lac_read(token: bytes, state: LedgerStatus, conditions: ReadConditions) -> LacResult:
    mark = state.mark
    if isinstance(mark, Damaged):
        return unknown_lac(mark.message)
    if mark is not None and mark.token != token:
        return unknown_lac("the token does not match the ledger's token")
    fenced = mark is not None and mark.fenced
    epoch = 0 if mark is None else mark.epoch
    reason = _why_unknown(mark, conditions) or state.tail_damage
    if reason:
        return LacResult(EntryOutcome.UNKNOWN, fenced=fenced, epoch=epoch, message=reason)
    if state.last_entry == NO_ENTRY:
        return LacResult(EntryOutcome.PROVABLY_NOT, fenced=fenced, epoch=epoch)
    return LacResult(EntryOutcome.HAVE, state.lac, state.last_entry, fenced, epoch)


def _why_unknown(mark: LedgerMark | None, conditions: ReadConditions) -> str:
    """Returns why the bookie may once have acknowledged an absent entry, or an empty string if it never did."""
    if conditions.incomplete:
        return "the bookie may have lost entries of this ledger"
    if conditions.collecting:
        return BEING_COLLECTED
    return DELETED_HERE if mark is not None and mark.deleted_us else ""
