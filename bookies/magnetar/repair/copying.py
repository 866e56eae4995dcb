"""Plans one copy of a closed ledger: which entries the target must store, and which bookies can supply them.

A copy performs these steps for each run of consecutive entries:

1. Read the headers of the entries that the target already has. The target verifies each stored envelope. This lets an
   interrupted copy resume where it stopped.
2. Compare these headers with another member's headers. Only one byte string ever exists for a (ledger, entry) pair, and
   its header contains the checksum of the rest, so equal headers mean equal entries.
3. For entries that are missing, unknown or damaged on the target, read them from a member that has them, falling back
   to the next member on failure. Verify the entries and add the same bytes to the target, as a recovery does.
4. Read the headers of the added entries, as in step 1, and compare them with what was sent.

Entries that a bookie returns are durable, because its reads wait for the group that is being committed (see
`bookie/reads.py`).

While the target's garbage collector is working on the ledger, the target responds UNKNOWN to reads and BUSY to adds, so
the copy stalls and is retried.

The collector cannot delete entries that step 1 has found on the target. Before step 1, the target *claims* the copy by
writing it into the ledger's record. The collector reads that record again after it has started to reject adds. It
therefore either finds the claim and keeps the ledger, or has deleted the ledger before the target responds to step 1.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter, countOf, eq, itemgetter

from magnetar.ledger.quorum import Quorum
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, EntryReply, leading_entries
from magnetar.metadata.model.records import NEW_COPY, NO_ENTRY, VACANT, CopyTask, LedgerRecord
from magnetar.metadata.txns.copies import fragments_to_fill
from magnetar.wire.envelope import HEADER_SIZE, DamagedEnvelope, count_intact, peek

NO_SOURCE = "no other bookie could send an entry"
"""The prefix of a stalled copy's message when no source has an entry. The entries that the target lacks may be lost."""

_HEADER_OF = itemgetter(slice(HEADER_SIZE))


class CopyStalled(Exception):
    """The copy cannot continue for now. The message is shown to operators."""


@dataclass(frozen=True, slots=True)
class Run:
    """Entries first..last that the target must store, and the bookies that may have them."""

    first: int
    last: int
    sources: tuple[str, ...]


def runs_of(record: LedgerRecord, task: CopyTask) -> Iterator[Run]:
    """Yields the runs of entries that the task's target must hold once the copy is done, in entry order."""
    quorum = Quorum.of(record)
    low, high = 0, record.last_entry
    if task.completes and task.last_entry != NO_ENTRY:
        low, high = task.first_entry, min(high, task.last_entry)
    for position in _fragments(record, task):
        fragment = record.fragments[position]
        first = max(low, fragment.first_entry)
        last = min(high, _last_of(record, position))
        sources = tuple(bookie for bookie in fragment.bookies if bookie not in (VACANT, task.target))
        replica = len(fragment.bookies) if task.replica_slot == NEW_COPY else fragment.bookies.index(task.replica_slot)
        for run_first, run_last in _held(quorum, replica, first, last):
            yield Run(run_first, run_last, sources)


def _fragments(record: LedgerRecord, task: CopyTask) -> Sequence[int]:
    if not task.completes:
        return fragments_to_fill(record, task.replica_slot, task.target)
    return [position for position, fragment in enumerate(record.fragments) if task.replica_slot in fragment.bookies]


def _last_of(record: LedgerRecord, position: int) -> int:
    following = record.fragments[position + 1 : position + 2]
    return following[0].first_entry - 1 if following else record.last_entry


def _held(quorum: Quorum, replica: int, first: int, last: int) -> Iterator[tuple[int, int]]:
    """Yields the runs within first..last that the replica stores. There is one run unless the ledger is striped."""
    if not quorum.striped:
        if first <= last:
            yield first, last
        return
    begin: int | None = None
    for entry_id in range(first, last + 1):
        holds = bool(quorum.write_mask(entry_id) >> replica & 1)
        if holds and begin is None:
            begin = entry_id
        elif not holds and begin is not None:
            yield begin, entry_id - 1
            begin = None
    if begin is not None:
        yield begin, last


@dataclass(frozen=True, slots=True)
class HeldEntries:
    """The headers of a run of consecutive entries that the bookie has."""

    headers: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Lacking:
    """The length of a run of consecutive entries that the bookie does not have or reports as UNKNOWN."""

    entries: int


def first_group(ledger_id: int, first: int, responses: Sequence[EntryReply]) -> HeldEntries | Lacking:
    """Returns the leading run of entries that are all held or all lacking. A wrong header counts as lacking."""
    headers: list[bytes] = []
    for entry_id, response in enumerate(responses, first):
        header = _header(ledger_id, entry_id, response)
        if header is None:
            break
        headers.append(header)
    if headers:
        return HeldEntries(tuple(headers))
    if countOf(map(attrgetter("entry"), responses), None) == len(responses):
        return Lacking(max(1, len(responses)))
    lacking = 0
    for entry_id, response in enumerate(responses, first):
        if _header(ledger_id, entry_id, response) is not None:
            break
        lacking += 1
    return Lacking(max(1, lacking))


def _header(ledger_id: int, entry_id: int, response: EntryReply) -> bytes | None:
    if response.outcome is not EntryOutcome.HAVE or response.entry is None:
        return None
    try:
        envelope = peek(response.entry)
    except DamagedEnvelope:
        return None
    matches = (envelope.ledger_id, envelope.entry_id) == (ledger_id, entry_id)
    return response.entry[:HEADER_SIZE] if matches else None


def verified_prefix(ledger_id: int, first: int, responses: Sequence[EntryReply]) -> tuple[bytes, ...]:
    """Returns the leading entries that are complete and pass verification."""
    entries = leading_entries(responses)
    return tuple(entries[: count_intact(entries, ledger_id, first)])


def matches_headers(entries: Sequence[bytes], responses: Sequence[EntryReply]) -> bool:
    """Returns whether there are responses, and all of them are the headers of the leading entries."""
    headers = leading_entries(responses)
    return 0 < len(responses) == len(headers) <= len(entries) and all(map(eq, headers, map(_HEADER_OF, entries)))


def first_difference(expected: Sequence[bytes], found: Sequence[bytes]) -> int | None:
    """Returns the position of the first differing header, or None. Compares up to the end of the shorter sequence."""
    for position, (one, other) in enumerate(zip(expected, found, strict=False)):
        if one[:HEADER_SIZE] != other[:HEADER_SIZE]:
            return position
    return None
