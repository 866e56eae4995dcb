"""Compares the copies of a closed ledger: every entry on every bookie that must have it, by its checksum.

Bookies read and verify what they store, and return only the headers. For one (ledger, entry) only one byte string
exists, and its header has the checksum of the rest: equal headers are equal entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, ReadGroup
from magnetar.metadata.model.records import VACANT, CopyReason, CopyTask, LedgerRecord
from magnetar.repair.copying import Run, runs_of
from magnetar.wire.envelope import HEADER_SIZE, DamagedEnvelope, peek

CHUNK_ENTRIES = 2_000
READ_BYTES = 1 << 20
"""Size of the entries, not of the headers, that a bookie reads at once."""
PROBLEMS_MAX = 20
"""Listed one by one; further ones are only counted."""


@dataclass(slots=True)
class Verification:
    """The result of a comparison.

    next_entry   the first entry that was not compared; 0 = all were
    copies       of entries: verified by their bookie, and equal to all other copies
    problems     texts that name what is missing, damaged or different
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
    """Compares from `first_entry` to the end of the ledger, or to the end of a chunk after which `enough` is true."""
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
    """The header of each entry that the member must have, or a text that says what is wrong with it."""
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
