"""Lets a ledger go on without entries that are lost for good, because an operator accepts that.

An ordinary recovery never decides about entries that a bookie may have: a bookie that lost its disk does not know what
it had confirmed, and always answers UNKNOWN. Here the operator decides, once no bookie can tell more:

1. Every bookie that the record names answers, and the target of an unfinished copy; all bookies, if the record comes
   from a backup (`moved_entries.py`), or if entries of a closed ledger seem to be lost. One that does not may have the
   entries, and nothing is changed. A bookie whose disk is lost answers again when it was started with --repair-bookie
   and an empty directory. That replaces its identity, so a process with the old directory can never come back and
   confirm or return anything.
2. If the ledger is not closed, each of them fences it in the record's epoch, which the shard's new owner has raised.
   From then on the old writer gets no entry confirmed: every bookie that it could send one to has answered.
3. Each returns the headers of all entries that it has.
4. Below the ledger's last entry, a substitute is stored in place of each entry that no bookie returns. So the ledger
   is whole: it is read, copied and verified like any other. If no bookie returns any entry, the ledger gets one
   substitute. It gets one behind its last entry if the caller knows that messages are lost there.
5. What follows the highest LAC is stored again, as in an ordinary recovery, and the ledger ends there; if the record
   comes from a backup, all entries are. Of a closed ledger, what only the target of a copy has is stored by those that
   readers ask.

What is stored goes to one bookie after the other, and all have to accept it. Those with most entries are first: one
that has an entry after all refuses its substitute before any other bookie stores that.

The steps can be repeated after a crash: a substitute depends only on the entries around it.
"""

from __future__ import annotations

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
"""Substitutes that are in memory at a time."""
READS_MAX = 4
"""Reads of the same entries, while a bookie answers with a single UNKNOWN: it may have been busy."""
READ_AGAIN_S = 0.25

Substitute = Callable[[int, bytes | None, bytes | None], Sequence[bytes]]
"""Returns the payloads that replace so many entries, given those of the entries before and after them, if there are
any. For 0 entries after the last one: what has to follow it, if anything."""
Check = Callable[[], Awaitable[None]]


async def take_stock(
    record: LedgerRecord, bookies: Bookies, *, fence: bool = False, joined: Collection[str] = ()
) -> tuple[Holdings, dict[str, str]]:
    """Steps 1 to 3. Also returns which bookies that may have more did not answer, and why.

    joined   all bookies of the cluster, also those that are down
    """
    is_closed = record.state is LedgerState.CLOSED
    needed = possible_members(record, bookies)
    # Others may have a copy, too: one that was replaced, or that moved after a backup of the metadata.
    others = {one.bookie_id for one in bookies.registered()}.union(joined) if is_closed else set[str]()
    if record.possible_bookies:
        needed = needed.union(joined)
    members = sorted(needed | others)
    holdings = Holdings(record, members)
    ends = await asyncio.gather(*(_ask_end(record, bookies, member, fence, holdings) for member in members))
    answering = [member for member, end in zip(members, ends, strict=True) if not isinstance(end, str)]
    silent = {member: end for member, end in zip(members, ends, strict=True) if isinstance(end, str)}
    if needed & silent.keys():
        return holdings, {member: reason for member, reason in silent.items() if member in needed}
    end = record.last_entry if is_closed else max((end for end in ends if isinstance(end, int)), default=NO_ENTRY)
    reasons = await asyncio.gather(*(_read_headers(holdings, bookies, m, end, is_closed) for m in answering))
    silent |= {member: reason for member, reason in zip(answering, reasons, strict=True) if reason}
    # What seems to be lost can be at any of the others.
    decisive = members if holdings.lost() else needed
    return holdings, {member: reason for member, reason in silent.items() if member in decisive}


async def accept_loss(
    record: LedgerRecord,
    bookies: Bookies,
    substitute: Substitute,
    check: Check | None = None,
    joined: Collection[str] = (),
) -> RecoveredLedger:
    """See the module. The record is IN_RECOVERY, its epoch raised, or CLOSED: then it stays as it is. `joined`: see
    `take_stock`.

    `check` is awaited before anything is stored, and raises if the record has changed since it was read. Without that a
    bookie could have left the ledger meanwhile, and deleted what another one has copied.
    Raises RecoveryUndecided if a bookie does not answer, or does not store what has to be stored.
    """
    is_closed = record.state is LedgerState.CLOSED
    holdings, silent = await take_stock(record, bookies, fence=not is_closed, joined=joined)
    if silent:
        raise RecoveryUndecided(record.ledger_id, "a bookie that may have entries does not answer", silent)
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
    """The envelope of an entry that a bookie has. Raises RecoveryUndecided."""
    return (await _read(holdings, bookies, entry_id, entry_id))[0]


async def _read(holdings: Holdings, bookies: Bookies, first: int, last: int) -> list[bytes]:
    """The first of these entries, at least one."""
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
    raise RecoveryUndecided(record.ledger_id, f"entry {first} was there, and no bookie returns it", responses)


async def _ask_end(
    record: LedgerRecord, bookies: Bookies, member: str, fence: bool, holdings: Holdings
) -> int | str | None:
    """Its last entry, None if it does not know or has none; or a text that says why it does not answer."""
    if reason := await why_silent(bookies, member, RESPONSE_S):
        return reason
    query = LacQuery(record.ledger_id, record.epoch, record.token, fence)
    result = await bookies.rpc(member).read_lac(query)
    if fence and not (result.fenced and result.epoch == record.epoch):
        return f"it did not fence the ledger: {result.message}"
    if result.outcome is not EntryOutcome.HAVE:
        return None
    holdings.lac = max(holdings.lac, result.lac)
    return result.last_entry


async def _read_headers(holdings: Holdings, bookies: Bookies, member: str, end: int, is_closed: bool) -> str:
    """Adds what the member has. Of a ledger that is not closed it may have entries beyond `end`, if it does not know
    its last one. Returns why it does not answer, empty if it does."""
    following = reads = 0
    while True:
        result = await _headers(holdings.record, bookies, member, following)
        outcomes = [response.outcome for response in result.responses]
        if result.message == DELETED_HERE and not is_closed:
            holdings.deleted.add(member)
        if outcomes == [EntryOutcome.UNKNOWN]:
            # About this entry, or about the whole call: the bookie was busy, or refuses the ledger.
            if reason := await why_silent(bookies, member, RESPONSE_S):
                return reason
            reads += 1
            if reads < READS_MAX:
                await asyncio.sleep(READ_AGAIN_S)
                continue
            # It answers for one entry alone only if the next one is too large for the same answer.
            after = await _headers(holdings.record, bookies, member, following + 1)
            if after.responses[0].outcome is not EntryOutcome.HAVE:
                return result.message or "it refuses the ledger"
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
    """Step 4, for one run of lost entries. An empty run behind the last entry: for what is lost there."""
    record = holdings.record
    before = await read_entry(holdings, bookies, first - 1) if first > 0 else None
    after = await read_entry(holdings, bookies, last + 1) if last < holdings.last_entry else None
    # They confirm nothing: what is before them may still have to be stored again.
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
    """On return all members have stored these consecutive entries."""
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
    """Parts of at most GROUP_BYTES, or of one entry."""
    groups: list[list[bytes]] = []
    size_bytes = GROUP_BYTES
    for data in entries:
        if size_bytes + len(data) > GROUP_BYTES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(data)
        size_bytes += len(data)
    return [tuple(group) for group in groups]
