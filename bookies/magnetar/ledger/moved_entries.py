"""Collects the entries of an open ledger whose record was restored from a backup.

The writer may have replaced bookies after the backup was taken. In that case, the bookies listed in the record never
received the entries that were confirmed after the replacement. Those bookies would report the entries as absent, and a
recovery would close the ledger without them. These steps therefore run before the recovery:

1. Query all current and former bookies of the cluster for the ledger. A confirmed entry is on at least Qa (ack quorum)
   of these bookies, but it is not known on which. Every confirmed entry is therefore certain to be found only if fewer
   than Qa bookies respond UNKNOWN.
2. Copy the entries that other bookies have, from the record's last fragment onward, to the bookies listed in the
   record. The recovery then finds the entries there.

The ledger is not fenced, because a restore begins only after all brokers have stopped.

If too many bookies respond UNKNOWN for a cursor ledger, the recovery proceeds anyway, with the entries of the bookies
in the record. This can lose acknowledgements, but no messages.
"""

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
    """Returns every bookie that may have entries that exist nowhere else."""
    if not record.possible_bookies:
        return record.roles()
    return record.roles().union(record.possible_bookies, (one.bookie_id for one in bookies.registered()))


async def bring_moved_entries(record: LedgerRecord, bookies: Bookies) -> None:
    """Copies entries from other bookies to the bookies listed in a record that was restored from a backup.

    Raises:
        RecoveryUndecided: Confirmed entries may still be missing afterwards.
    """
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
        reason = (
            "the ledger's metadata was restored from a backup, and too many bookies cannot tell whether they have "
            "later entries"
        )
        raise RecoveryUndecided(record.ledger_id, reason, unsure)


async def _ask(record: LedgerRecord, bookies: Bookies, name: str) -> LacResult:
    try:
        async with asyncio.timeout(RESPONSE_S):
            return await bookies.rpc(name).read_lac(LacQuery(record.ledger_id, record.epoch, record.token))
    except TimeoutError:
        return LacResult(EntryOutcome.UNKNOWN, message=f"no response in {RESPONSE_S:g} s")


async def _bring(record: LedgerRecord, bookies: Bookies, source: str, last: int) -> str | None:
    """Copies the entries that `source` has to the members of the last fragment.

    The copy stops at the first UNKNOWN response. This is safe because any later entry that was confirmed also exists on
    another bookie. If the copy continued, it would query an unavailable bookie for each of perhaps a million entries.

    Returns:
        The reason why `source` may have more entries, or None if it has no more.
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
    """Stores each entry on an ack quorum, so that a recovery cannot miss it. Raises RecoveryUndecided."""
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
        reason = (
            f"the ledger's metadata was restored from a backup, and too few of its bookies store entry {min(entries)}"
        )
        raise RecoveryUndecided(record.ledger_id, reason, responses)
