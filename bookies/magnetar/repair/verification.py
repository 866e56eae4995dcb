"""Verifies a closed ledger by comparing the checksum of every entry on every bookie that should have it.

Bookies read and verify their stored entries and return only the headers. Only one byte string ever exists for a
(ledger, entry) pair, and its header contains the checksum of the rest, so equal headers mean equal entries.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, ReadGroup
from magnetar.metadata.model.records import VACANT, CopyReason, CopyTask, LedgerRecord
from magnetar.repair.copying import Run, runs_of
from magnetar.wire.envelope import HEADER_SIZE, DamagedEnvelope, peek

CHUNK_ENTRIES = 2_000
READ_BYTES = 1 << 20
"""The total size of the entries (not just their headers) that a bookie reads per request."""
PROBLEMS_MAX = 20
"""The maximum number of problems that are listed individually. Further problems are only counted."""


@dataclass(slots=True)
class Verification:
    """The result of a verification.

    Attributes:
        next_entry: The first entry that was not compared, or 0 if all entries were compared.
        copies: The number of entry copies that their bookie verified and that equal all other copies.
        problems: Descriptions of what is missing, damaged or different.
    """

    next_entry: int = 0
    entries: int = 0
    copies: int = 0
    size_bytes: int = 0
    bookies: set[str] = field(default_factory=set)
    problems: list[str] = field(default_factory=list)
    more_problems: int = 0

    def add_problem(self, problem: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(problem)
        else:
            self.more_problems += 1

    def shown_problems(self) -> list[str]:
        if not self.more_problems:
            return self.problems
        return [*self.problems, f"and {self.more_problems} more like these"]


async def verify(record: LedgerRecord, bookies: Bookies, first_entry: int, enough: Callable[[], bool]) -> Verification:
    """Compares the copies from `first_entry` to the end of the ledger.

    The comparison stops early if `enough` returns True after a chunk.
    """
    found = Verification()
    following = first_entry
    while following <= record.last_entry:
        last = min(record.last_entry, following + CHUNK_ENTRIES - 1)
        await _verify_chunk(record, bookies, following, last, found)
        following = last + 1
        if following <= record.last_entry and enough():
            found.next_entry = following
            break
    return found


async def _verify_chunk(record: LedgerRecord, bookies: Bookies, first: int, last: int, found: Verification) -> None:
    members = sorted(record.bookies())
    held = dict(
        zip(members, await asyncio.gather(*(_headers(record, bookies, m, first, last) for m in members)), strict=True)
    )
    found.bookies.update(members)
    vacant = any(VACANT in fragment.bookies for fragment in record.fragments)
    for entry_id in range(first, last + 1):
        copies = {member: headers[entry_id] for member, headers in held.items() if entry_id in headers}
        _compare(record, entry_id, copies, found)
    if vacant:
        found.add_problem(f"ledger {record.ledger_id} lacks a copy: one of its replica slots is vacant")


def _compare(record: LedgerRecord, entry_id: int, copies: dict[str, bytes | str], found: Verification) -> None:
    found.entries += 1
    right = [header for header in copies.values() if isinstance(header, bytes)]
    for member, header in copies.items():
        if isinstance(header, str):
            found.add_problem(f"ledger {record.ledger_id} entry {entry_id}: {member} {header}")
    if len(set(right)) > 1:
        sums = ", ".join(f"{m} {h[-4:].hex()}" for m, h in copies.items() if isinstance(h, bytes))
        found.add_problem(f"ledger {record.ledger_id} entry {entry_id}: the copies have different checksums: {sums}")
        return
    found.copies += len(right)
    if right:
        found.size_bytes += len(right) * _payload_bytes(record)


def _payload_bytes(record: LedgerRecord) -> int:
    return record.length // (record.last_entry + 1)


async def _headers(
    record: LedgerRecord, bookies: Bookies, member: str, first: int, last: int
) -> dict[int, bytes | str]:
    """Returns, for each entry that the member should have, its header or a description of the problem."""
    held: dict[int, bytes | str] = {}
    for run in _runs(record, member, first, last):
        following = run.first
        while following <= run.last:
            read = ReadGroup(
                record.ledger_id,
                record.epoch,
                record.token,
                following,
                run.last,
                max_bytes=READ_BYTES,
                headers_only=True,
            )
            result = await bookies.rpc(member).read(read)
            for response in result.responses:
                held[following] = _classify(
                    record.ledger_id, following, response.outcome, response.entry, result.message
                )
                following += 1
    return held


def _runs(record: LedgerRecord, member: str, first: int, last: int) -> Iterator[Run]:
    whole = CopyTask(record.ledger_id, member, member, CopyReason.SCRUB, first_entry=first, last_entry=last)
    yield from runs_of(record, whole)


def _classify(ledger_id: int, entry_id: int, outcome: EntryOutcome, header: bytes | None, message: str) -> bytes | str:
    if outcome is EntryOutcome.PROVABLY_NOT:
        return "does not have it"
    if outcome is not EntryOutcome.HAVE or header is None:
        return f"did not return it: {message or 'its copy is damaged or in an unknown state'}"
    try:
        envelope = peek(header)
    except DamagedEnvelope as damage:
        return f"has a damaged copy: {damage}"
    if (envelope.ledger_id, envelope.entry_id) != (ledger_id, entry_id):
        return "returned another entry"
    return header[:HEADER_SIZE]
