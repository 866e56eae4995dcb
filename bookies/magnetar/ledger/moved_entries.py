"""Entries of an open ledger whose record comes from a backup: its writer may have replaced bookies since.

The bookies that the record names would deny what was confirmed without them, and a recovery would end the ledger before
it. So these steps come first:

1. All bookies that the cluster had, or has, are asked for the ledger. Any Qa of them may have confirmed an entry: each
   is found only if fewer than Qa do not know.
2. What others have is stored at the bookies that the record names, from its last fragment on. The recovery finds it
   there.

Nothing is fenced: a restore begins when all brokers have stopped. If later entries of a cursor ledger may be missing,
it ends where its record's bookies end it: that costs acknowledgements, but no message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from magnetar.ledger.errors import RecoveryUndecided
from magnetar.ledger.quorum import Quorum
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddStatus,
    Bookies,
    EntryOutcome,
    LacQuery,
    LacResult,
    ReadGroup,
)
from magnetar.metadata.model.records import VACANT, LedgerPurpose, LedgerRecord

RESPONSE_S = 3.0
READ_ENTRIES = 1024
READ_BYTES = 1 << 20


def possible_members(record: LedgerRecord, bookies: Bookies) -> frozenset[str]:
    """Every bookie that may have entries that are found nowhere else."""
    if not record.possible_bookies:
        return record.roles()
    return record.roles().union(record.possible_bookies, (one.bookie_id for one in bookies.registered()))


async def bring_moved_entries(record: LedgerRecord, bookies: Bookies) -> None:
    """See the module. Raises RecoveryUndecided if confirmed entries may be missing after it."""
    if not record.possible_bookies:
        return
    names = sorted(possible_members(record, bookies))
    found = dict(zip(names, await asyncio.gather(*(_ask(record, bookies, name) for name in names)), strict=True))
    unsure = {name: response.message for name, response in found.items() if response.outcome is EntryOutcome.UNKNOWN}
    if len(unsure) >= record.ack_quorum and record.purpose is LedgerPurpose.CURSOR:
        return
    _check_known(record, unsure)
    for name, response in found.items():
        if response.outcome is EntryOutcome.HAVE and name not in record.fragments[-1].bookies:
            reason = await _bring(record, bookies, name, response.last_entry)
            if reason is not None:
                unsure[name] = reason
    _check_known(record, unsure)


def _check_known(record: LedgerRecord, unsure: Mapping[str, str]) -> None:
    if len(unsure) >= record.ack_quorum:
        reason = "its record is from a backup, and too many bookies that may have later entries do not know"
        raise RecoveryUndecided(record.ledger_id, reason, unsure)


async def _ask(record: LedgerRecord, bookies: Bookies, name: str) -> LacResult:
    try:
        async with asyncio.timeout(RESPONSE_S):
            return await bookies.rpc(name).read_lac(LacQuery(record.ledger_id, record.epoch, record.token))
    except TimeoutError:
        return LacResult(EntryOutcome.UNKNOWN, message=f"no answer in {RESPONSE_S:g} s")


async def _bring(record: LedgerRecord, bookies: Bookies, source: str, last: int) -> str | None:
    """Stores what this bookie has at the members of the last fragment. Returns why it may have more, None if not.

    It ends at the first answer UNKNOWN. What follows is also elsewhere if it was confirmed, and a bookie that has gone
    would not answer for any of a million entries.
    """
    following = record.fragments[-1].first_entry
    while following <= last:
        end = min(last, following + READ_ENTRIES - 1)
        group = ReadGroup(record.ledger_id, record.epoch, record.token, following, end, max_bytes=READ_BYTES)
        result = await bookies.rpc(source).read(group)
        entries = {
            n: response.entry for n, response in enumerate(result.responses, following) if response.entry is not None
        }
        if entries:
            await _store(record, bookies, entries)
        if any(response.outcome is EntryOutcome.UNKNOWN for response in result.responses):
            return result.message
        following += len(result.responses)
    return None


async def _store(record: LedgerRecord, bookies: Bookies, entries: Mapping[int, bytes]) -> None:
    """On return an ack quorum has each of them, so a recovery does not miss it. Raises RecoveryUndecided."""
    quorum = Quorum.of(record)
    stored, responses = 0, {}
    for replica, name in enumerate(record.fragments[-1].bookies):
        held = tuple(entry for n, entry in entries.items() if quorum.write_mask(n) >> replica & 1)
        if name == VACANT:
            continue
        if held:
            add = AddGroup(record.ledger_id, record.epoch, record.token, held, recovery=True, reserve=True)
            result = await bookies.rpc(name).add(add)
            if result.status is not AddStatus.OK:
                responses[name] = f"{result.status.name} {result.message}".rstrip()
                continue
        stored |= 1 << replica
    if not quorum.can_acknowledge(stored):
        reason = f"its record is from a backup, and too few of its bookies store entry {min(entries)}"
        raise RecoveryUndecided(record.ledger_id, reason, responses)
