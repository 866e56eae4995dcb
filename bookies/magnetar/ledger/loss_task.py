"""Makes a ledger usable again after an operator has accepted that some of its entries are permanently lost.

An ordinary recovery never discards an entry that may have been confirmed. A bookie that lost its disk does not know
what it had acknowledged, and always responds UNKNOWN. With too many such bookies, the recovery can never finish. The
operator can then accept the loss, once no bookie has more information:

1. Every bookie that may have entries must respond, or nothing is changed. Normally these are the bookies listed in the
   record and the target of an unfinished copy. If the record comes from a backup (see `moved_entries.py`), or if
   entries of a closed ledger appear to be lost, they are all bookies of the cluster. A bookie that lost its disk can
   respond again once it is started with --repair-bookie and an empty directory. That replaces its identity, so a
   process with the old directory can never come back and acknowledge or return anything.
2. If the ledger is not closed, each of these bookies fences it at the record's epoch, which the shard's new owner has
   incremented. From then on the old writer cannot get an entry confirmed, because every bookie that it could write to
   has responded.
3. Each bookie returns the headers of all entries that it has.
4. A substitute (a placeholder that readers skip) is stored in place of each entry, below the ledger's last entry, that
   no bookie returns. The ledger then has no gaps and is read, copied and verified like any other. If no bookie returns
   any entry, the ledger gets a single substitute. A substitute is also appended after the last entry if the caller
   knows that messages were lost there.
5. The entries after the highest last add confirmed (LAC) are written back, as in an ordinary recovery, and the ledger
   ends after them. If the record comes from a backup, all entries are written back. For a closed ledger, entries that
   only the target of a copy has are written to the bookies that readers query.

Entries are written to one bookie at a time, and every bookie must accept them. The bookies with the most entries come
first. If a bookie turns out to have an entry that was considered lost, it therefore rejects the substitute before any
other bookie stores it.

The steps can be repeated after a crash, because a substitute depends only on the entries around it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence

from magnetar.ledger.errors import RecoveryUndecided
from magnetar.ledger.fragments import closed, fragment_of
from magnetar.ledger.loss import Holdings
from magnetar.ledger.moved_entries import possible_members
from magnetar.ledger.quorum import Quorum
from magnetar.ledger.recovery_task import RecoveredLedger
from magnetar.ledger.transport.bookie_rpc import (
    DELETED_HERE,
    AddGroup,
    AddStatus,
    Bookies,
    EntryOutcome,
    LacQuery,
    ReadGroup,
    ReadResult,
)
from magnetar.ledger.transport.probe import why_silent
from magnetar.metadata.model.records import NO_ENTRY, VACANT, LedgerRecord, LedgerState
from magnetar.wire import envelope

RESPONSE_S = 3.0
READ_ENTRIES = 1024
READ_BYTES = 1 << 20
GROUP_BYTES = 1 << 20
STORED_ENTRIES = 10_000
"""The maximum number of substitute entries held in memory at a time."""
READS_MAX = 4
"""Maximum number of reads of the same entries from a bookie that responds with a single UNKNOWN.

It may only be busy.
"""
READ_AGAIN_S = 0.25

Substitute = Callable[[int, bytes | None, bytes | None], Sequence[bytes]]
"""Returns the payloads that replace a run of lost entries.

The arguments are the number of lost entries and the payloads of the entries before and after the run, or None where
there is no such entry. When called for 0 entries after the last entry, it returns the payloads to append, if any.
"""
Check = Callable[[], Awaitable[None]]


async def take_stock(
    record: LedgerRecord, bookies: Bookies, *, fence: bool = False, joined: Collection[str] = ()
) -> tuple[Holdings, dict[str, str]]:
    """Asks the bookies which entries of the ledger they have (steps 1 to 3 of the module docstring).

    `joined` lists all bookies of the cluster, including the bookies that are down.

    Returns:
        The inventory, and a reason for each bookie that may have more entries but did not respond.
    """
    is_closed = record.state is LedgerState.CLOSED
    needed = possible_members(record, bookies)
    # Other bookies may have a copy too: a member that was replaced, or a bookie that received the ledger after the
    # metadata was backed up.
    others = {one.bookie_id for one in bookies.registered()}.union(joined) if is_closed else set[str]()
    if record.possible_bookies:
        needed = needed.union(joined)
    members = sorted(needed | others)
    holdings = Holdings(record, members)
    ends = await asyncio.gather(*(_ask_end(record, bookies, member, fence, holdings) for member in members))
    responding = [member for member, end in zip(members, ends, strict=True) if not isinstance(end, str)]
    silent = {member: end for member, end in zip(members, ends, strict=True) if isinstance(end, str)}
    if needed & silent.keys():
        return holdings, {member: reason for member, reason in silent.items() if member in needed}
    end = record.last_entry if is_closed else max((end for end in ends if isinstance(end, int)), default=NO_ENTRY)
    reasons = await asyncio.gather(*(_read_headers(holdings, bookies, m, end, is_closed) for m in responding))
    silent |= {member: reason for member, reason in zip(responding, reasons, strict=True) if reason}
    # Entries that appear to be lost could be on any of the other bookies.
    decisive = members if holdings.lost() else needed
    return holdings, {member: reason for member, reason in silent.items() if member in decisive}


async def accept_loss(
    record: LedgerRecord,
    bookies: Bookies,
    substitute: Substitute,
    check: Check | None = None,
    joined: Collection[str] = (),
) -> RecoveredLedger:
    """Replaces a ledger's lost entries with substitutes, following the steps in the module docstring.

    Args:
        record: An IN_RECOVERY record whose epoch has been incremented, or a CLOSED record, which is left unchanged.
        bookies: The registered bookies and the connections to them.
        substitute: Builds the payloads that replace lost entries.
        check: Awaited before anything is stored. It must raise if the record has changed since it was read. After such
            a change, entries can appear lost although they are not: re-replication may have copied them to a new
            bookie, and their old bookie may have deleted them.
        joined: All bookies of the cluster, including the bookies that are down.

    Raises:
        RecoveryUndecided: A bookie did not respond or did not store the entries.
    """
    is_closed = record.state is LedgerState.CLOSED
    holdings, silent = await take_stock(record, bookies, fence=not is_closed, joined=joined)
    if silent:
        raise RecoveryUndecided(record.ledger_id, "a bookie that may have entries does not respond", silent)
    if check is not None:
        await check()
    unsafe = holdings.unplaced() if is_closed else holdings.present(0 if record.possible_bookies else holdings.lac + 1)
    for first, last in holdings.lost() or ([] if unsafe or is_closed else [(0, 0)]):
        await _replace(holdings, bookies, first, last, substitute)
    if not is_closed:
        await _replace(holdings, bookies, holdings.last_entry + 1, holdings.last_entry, substitute)
    for first, last in unsafe:
        while first <= last:
            entries = await _read(holdings, bookies, first, last)
            await _store(holdings, bookies, first, entries)
            first += len(entries)
    if is_closed:
        return RecoveredLedger(record, None)
    data = await read_entry(holdings, bookies, holdings.last_entry)
    ended = closed(record, holdings.last_entry, envelope.peek(data).length)
    return RecoveredLedger(ended, bytes(envelope.payload(data)), holdings.unreplicated())


async def read_entry(holdings: Holdings, bookies: Bookies, entry_id: int) -> bytes:
    """Returns the envelope of an entry that at least one bookie holds. Raises RecoveryUndecided."""
    return (await _read(holdings, bookies, entry_id, entry_id))[0]


async def _read(holdings: Holdings, bookies: Bookies, first: int, last: int) -> list[bytes]:
    """Returns a non-empty prefix of the entries first..last."""
    record = holdings.record
    responses: dict[str, str] = {}
    for bookie in holdings.holders(first):
        read = ReadGroup(record.ledger_id, record.epoch, record.token, first, last, max_bytes=READ_BYTES)
        result = await bookies.rpc(bookie).read(read)
        responses[bookie] = result.message
        entries: list[bytes] = []
        for entry_id, response in enumerate(result.responses, first):
            try:
                envelope.verify(response.entry or b"", record.ledger_id, entry_id)
            except envelope.DamagedEnvelope as damage:
                responses[bookie] = responses[bookie] or str(damage)
                break
            entries.append(response.entry or b"")
        if entries:
            return entries
    raise RecoveryUndecided(record.ledger_id, f"entry {first} existed, but no bookie returns it", responses)


async def _ask_end(
    record: LedgerRecord, bookies: Bookies, member: str, fence: bool, holdings: Holdings
) -> int | str | None:
    """Returns the member's last entry id, or None if the member has no entries or does not know.

    If the member does not respond, returns the reason as a string.
    """
    if reason := await why_silent(bookies, member, RESPONSE_S):
        return reason
    query = LacQuery(record.ledger_id, record.epoch, record.token, fence)
    result = await bookies.rpc(member).read_lac(query)
    if fence and not (result.fenced and result.epoch == record.epoch):
        return f"the bookie did not fence the ledger: {result.message}"
    if result.outcome is not EntryOutcome.HAVE:
        return None
    holdings.lac = max(holdings.lac, result.lac)
    return result.last_entry


async def _read_headers(holdings: Holdings, bookies: Bookies, member: str, end: int, is_closed: bool) -> str:
    """Adds the member's entries to the inventory. Returns why the member did not respond, or an empty string.

    If the ledger is not closed, a member that does not know its last entry may have entries beyond `end`.
    """
    following = reads = 0
    while True:
        result = await _headers(holdings.record, bookies, member, following)
        outcomes = [response.outcome for response in result.responses]
        if result.message == DELETED_HERE and not is_closed:
            holdings.deleted.add(member)
        if outcomes == [EntryOutcome.UNKNOWN]:
            # A single UNKNOWN can mean that this one entry is unknown. It can also mean that the whole call failed,
            # because the bookie was busy or rejects the ledger.
            if reason := await why_silent(bookies, member, RESPONSE_S):
                return reason
            reads += 1
            if reads < READS_MAX:
                await asyncio.sleep(READ_AGAIN_S)
                continue
            # Tell the two cases apart by reading the next entry. If only this entry is unknown, the response ended
            # after it because the next entry was too large to fit, so the bookie must have the next entry.
            after = await _headers(holdings.record, bookies, member, following + 1)
            if after.responses[0].outcome is not EntryOutcome.HAVE:
                return result.message or "the bookie rejects requests for the ledger"
        reads = 0
        held = [n for n, outcome in enumerate(outcomes, following) if outcome is EntryOutcome.HAVE]
        for entry_id in held:
            holdings.add(member, entry_id)
        following += len(outcomes)
        if following > end and (is_closed or (not held and len(outcomes) > 1)):
            return ""


def _headers(record: LedgerRecord, bookies: Bookies, member: str, first: int) -> asyncio.Future[ReadResult]:
    last = first + READ_ENTRIES - 1
    group = ReadGroup(
        record.ledger_id, record.epoch, record.token, first, last, max_bytes=READ_BYTES, headers_only=True
    )
    return bookies.rpc(member).read(group)


async def _replace(holdings: Holdings, bookies: Bookies, first: int, last: int, substitute: Substitute) -> None:
    """Stores substitutes for one run of lost entries.

    An empty run after the last entry stands for messages that were lost at the end of the ledger.
    """
    record = holdings.record
    before = await read_entry(holdings, bookies, first - 1) if first > 0 else None
    after = await read_entry(holdings, bookies, last + 1) if last < holdings.last_entry else None
    # Substitutes do not advance the LAC, because earlier entries may still have to be written back.
    _, _, lac, length = (0, 0, NO_ENTRY, 0) if before is None else envelope.peek(before)
    payloads = substitute(last - first + 1, _payload(before), _payload(after))
    for start in range(0, len(payloads), STORED_ENTRIES):
        entries = [
            envelope.encode(record.ledger_id, entry_id, lac, length, payload)
            for entry_id, payload in enumerate(payloads[start : start + STORED_ENTRIES], first + start)
        ]
        await _store(holdings, bookies, first + start, entries)


def _payload(data: bytes | None) -> bytes | None:
    return None if data is None else bytes(envelope.payload(data))


async def _store(holdings: Holdings, bookies: Bookies, first: int, entries: Sequence[bytes]) -> None:
    """Stores consecutive entries, and returns once all members have stored them."""
    while entries:
        fragment, end = fragment_of(holdings.record, first)
        count = len(entries) if end is None else min(len(entries), end - first + 1)
        await _store_in(holdings, bookies, fragment.bookies, first, entries[:count])
        first, entries = first + count, entries[count:]


async def _store_in(
    holdings: Holdings, bookies: Bookies, ensemble: Sequence[str], first: int, entries: Sequence[bytes]
) -> None:
    record = holdings.record
    quorum = Quorum.of(record)
    members = [(replica, bookie) for replica, bookie in enumerate(ensemble) if bookie != VACANT]
    for replica, bookie in sorted(members, key=lambda member: -holdings.count(member[1])):
        held = [i for i in range(first, first + len(entries)) if quorum.write_mask(i) >> replica & 1]
        for group in _groups([entries[entry_id - first] for entry_id in held]):
            add = AddGroup(record.ledger_id, record.epoch, record.token, group, recovery=True, reserve=True)
            result = await bookies.rpc(bookie).add(add)
            if result.status is not AddStatus.OK:
                responses = {bookie: f"{result.status.name} {result.message}".rstrip()}
                raise RecoveryUndecided(record.ledger_id, f"a bookie did not store entry {first}", responses)
        for entry_id in held:
            holdings.add(bookie, entry_id)


def _groups(entries: Sequence[bytes]) -> list[tuple[bytes, ...]]:
    """Splits the entries into groups of at most GROUP_BYTES. A larger entry gets a group of its own."""
    groups: list[list[bytes]] = []
    size_bytes = GROUP_BYTES
    for data in entries:
        if size_bytes + len(data) > GROUP_BYTES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(data)
        size_bytes += len(data)
    return [tuple(group) for group in groups]
