"""Rebuilds a cluster's metadata from the copies that its bookies keep.

1. Ask the given bookies, and all bookies that their copies name. Refuse if one of them still follows a working store,
   if too many are missing, or if the target store has a cluster that a bookie has joined.
2. Freeze the copies. No barrier can pass afterwards, so a forgotten broker with a forgotten store confirms only what
   the newest copy can find, and no bookie deletes what that copy refers to.
3. Write the newest copy to a temporary backup file.
4. Mark the target store as being restored, which makes running servers exit, and wait until they have gone.
5. Restore the file (`backup_task.py`). Its new restore id ends the freeze.

A rebuild is *exact* if it takes the newest records, and fewer bookies than an ack quorum are missing. It then needs
none of the precautions for an old backup. An interrupted rebuild can be repeated.
"""

import asyncio
import gzip
import heapq
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from magnetar.bookie.metadata_copy.choosing import closest_to, missing_bookies, newest
from magnetar.ledger.transport.copy_rpc import CopyRpc, CopyUnavailable, read_versions
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster import backup_task, restore_watch
from magnetar.metadata.cluster.backup import BackupHeader, Record, end_line, header_line, record_line
from magnetar.metadata.cluster.backup_task import Backup, BackupError
from magnetar.metadata.forwarding import ForwardingStore
from magnetar.metadata.model.codec import decode_counter, decode_ledger, encode_restored, encode_text, parse_record
from magnetar.metadata.model.keyspace import KeyKind, Keyspace, UnknownKey
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import Restored
from magnetar.metadata.store import Compare, Delete, MetadataStore, Operation, Put, TxnResult, unchanged
from magnetar.rpc.version import VERSION
from magnetar.v1.bookie_pb2 import CopiedBookie, CopyStatus
from magnetar.v1.tier_pb2 import TierRecord

SERVERS_EXIT_S = 90.0
"""How long running servers get to exit, or their sessions to expire."""
PROGRESS_RECORDS = 1000

Progress = Callable[[str, int, int], None]
"""Receives a step, the number of records done, and their total, which is 0 if it is not known."""


@dataclass(frozen=True, slots=True)
class Sources:
    """Where the bookies are.

    Attributes:
        addresses: The bookies to ask first.
        connect: Returns the calls to the copy at an address.
        address_of: Returns the address of a bookie that a copy names, or "" if it has none.
    """

    addresses: Sequence[str]
    connect: Callable[[str], CopyRpc]
    address_of: Callable[[CopiedBookie], str]


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a rebuild.

    Attributes:
        at_us: The time whose records are restored, or 0 for the newest. Access records are always the newest.
        has_servers: Whether servers can be running against the target store.
        leaves_standalone: Whether the records move from a standalone server to a cluster with other machines.
    """

    at_us: int = 0
    dry_run: bool = False
    accept_loss: bool = False
    skip_archives: bool = False
    has_servers: bool = True
    leaves_standalone: bool = False


@dataclass(frozen=True, slots=True)
class Rebuilt:
    """The result of a rebuild. `missing` has the bookies without a usable copy, each with the reason."""

    backup: Backup
    source: str
    bookies: int
    missing: dict[str, str]
    is_exact: bool


@dataclass(slots=True)
class _Bookies:
    """The bookies that have responded with a usable copy, and why others have not."""

    calls: dict[str, CopyRpc] = field(default_factory=dict)
    copies: dict[str, CopyStatus] = field(default_factory=dict)
    problems: dict[str, str] = field(default_factory=dict)

    def drop(self, bookie_id: str, problem: str) -> None:
        self.copies.pop(bookie_id, None)
        self.problems[bookie_id] = problem

    def newest(self) -> CopyStatus:
        if not self.copies:
            reasons = "; ".join(f"{name}: {problem}" for name, problem in self.problems.items())
            raise BackupError(
                "no bookie has a usable copy of the metadata, or none is reachable: name a running bookie, and run "
                f"this on a host that the firewall admits to the bookies; otherwise restore a backup ({reasons})"
            )
        return newest(self.copies.values())


async def rebuild(
    store: MetadataStore, sources: Sources, options: Options, *, now_us: int, progress: Progress = lambda *_: None
) -> Rebuilt:
    """Returns once the store has all records. Raises BackupError, BackupUnusable, MetadataError or OSError."""
    if options.at_us and not options.accept_loss:
        raise BackupError(
            "a rebuild with --at discards the messages of the segments that were created after that time: leave out "
            "--at to keep all confirmed messages, or pass --accept-loss"
        )
    bookies = await _find(sources)
    header = bookies.newest().header
    keyspace = Keyspace(header.cluster)
    await _check_target(store, keyspace, header.instance_id)
    if following := sorted(name for name, copy in bookies.copies.items() if copy.follows_store):
        raise BackupError(
            "bookies still use a metadata store that has this cluster: stop that store first if you want to replace it "
            f"(bookies=`{', '.join(following)}`)"
        )
    if options.leaves_standalone and not options.skip_archives:
        await _check_archives_are_shared(bookies.calls[bookies.newest().bookie_id], keyspace)
    with TemporaryDirectory(prefix="magnetar-rebuild-") as folder:
        file = Path(folder, "metadata.backup")
        if not options.dry_run:
            await _check_loss(bookies, options)
            await _freeze(bookies, frozen=True)
        source, records, is_exact = await _download(bookies, options, file, progress)
        chosen = bookies.newest()

        async def restore(target: MetadataStore) -> Backup:
            return await backup_task.restore(
                _Counting(target, lambda done: progress("storing the records", min(done, records), records)),
                file,
                now_us=now_us,
                skip_archives=options.skip_archives or is_exact,
                generation=chosen.generation + 1,
                is_exact=is_exact,
            )

        if options.dry_run:
            async with await SqliteStore.open(Path(folder, "scratch")) as scratch:
                backup = await restore(scratch)
        else:
            await _take_over(store, keyspace, header.instance_id, now_us, options, progress)
            backup = await restore(store)
    missing = missing_bookies(chosen, bookies.copies, bookies.problems)
    return Rebuilt(backup, source, len(chosen.bookies), missing, is_exact)


async def cancel(sources: Sources) -> dict[str, str]:
    """Ends the freeze of an unfinished rebuild. Returns the bookies that were not reached. Raises BackupError."""
    bookies = await _find(sources)
    chosen = bookies.newest()
    await _freeze(bookies, frozen=False)
    return missing_bookies(chosen, bookies.copies, bookies.problems)


async def _find(sources: Sources) -> _Bookies:
    """Does the first part of step 1."""
    bookies, asked = _Bookies(), set[str]()
    clusters: set[str] = set()

    async def ask(address: str, name: str) -> None:
        calls = sources.connect(address)
        try:
            status = await calls.describe()
        except CopyUnavailable as error:
            bookies.problems[name] = str(error)
            return
        if name != address and (status.bookie_id != name or status.header.instance_id not in ("", *clusters)):
            bookies.problems[name] = f"another bookie responds at {address}"
        elif status.problem:
            bookies.calls[status.bookie_id], bookies.problems[status.bookie_id] = calls, status.problem
        else:
            bookies.calls[status.bookie_id], bookies.copies[status.bookie_id] = calls, status
            clusters.add(status.header.instance_id)

    waiting = {address: address for address in sources.addresses}
    while waiting:
        asked.update(waiting)
        await asyncio.gather(*(ask(address, name) for address, name in waiting.items()))
        if len(clusters) > 1:
            raise BackupError("these bookies belong to different clusters: name only those of one cluster")
        named = [one for copy in bookies.copies.values() for one in copy.bookies if one.bookie_id not in bookies.calls]
        waiting = {at: one.bookie_id for one in named if (at := sources.address_of(one)) and at not in asked}
    return bookies


async def _check_archives_are_shared(copy: CopyRpc, keyspace: Keyspace) -> None:
    """Raises BackupError if archived messages are in the server's own folder, which would be retired with it."""
    async for key, value in _records(copy, keyspace, keyspace.tier()):
        if key == keyspace.tier() and parse_record(TierRecord, value).is_default:
            raise BackupError(
                "other machines cannot read the archives in the folder `tier`: start the standalone server, run "
                "`magnetar tier pause`, copy the folder to a shared store, and run `magnetar tier set` with its URL"
            )


async def _freeze(bookies: _Bookies, *, frozen: bool) -> None:
    async def freeze(name: str, calls: CopyRpc) -> None:
        try:
            status = await calls.freeze(frozen)
        except CopyUnavailable as error:
            bookies.drop(name, str(error))
        else:
            if status.problem:
                bookies.drop(name, status.problem)
            else:
                bookies.copies[name] = status

    await asyncio.gather(*(freeze(name, calls) for name, calls in bookies.calls.items()))


async def _check_loss(bookies: _Bookies, options: Options) -> bool:
    """Returns whether the newest copy certainly has everything that was confirmed.

    Raises BackupError if it may not, unless that is accepted.
    """
    while missing := missing_bookies(chosen := bookies.newest(), bookies.copies, bookies.problems):
        try:
            quorum = await lowest_ack_quorum(bookies.calls[chosen.bookie_id], Keyspace(chosen.header.cluster))
        except CopyUnavailable as error:
            bookies.drop(chosen.bookie_id, str(error))
            continue
        if len(missing) >= quorum and not options.accept_loss:
            reasons = "; ".join(f"{name}: {problem}" for name, problem in missing.items())
            raise BackupError(
                "the missing bookies may have newer metadata than all others, so confirmed messages could be lost: "
                f"start them, name their new addresses, or pass --accept-loss (ack_quorum=`{quorum}` {reasons})"
            )
        return len(missing) < quorum
    return True


async def lowest_ack_quorum(copy: CopyRpc, keyspace: Keyspace) -> int:
    """Returns the lowest ack quorum of any ledger, or 1 if there are no ledgers to tell."""
    quorums = set()
    for prefix in (keyspace.shards_prefix(), keyspace.ledgers_prefix()):
        async for key, value in _records(copy, keyspace, prefix):
            if keyspace.parse(key)[0] in (KeyKind.SHARD_LEDGER, KeyKind.LEDGER):
                quorums.add(decode_ledger(value).ack_quorum)
    return min(quorums, default=1)


async def _download(bookies: _Bookies, options: Options, file: Path, progress: Progress) -> tuple[str, int, bool]:
    """Does step 3, with another bookie if one fails. Returns the bookie, the number of records, and exactness."""
    while True:
        is_complete = await _check_loss(bookies, options)
        failing = latest = bookies.newest()
        source = closest_to(bookies.copies.values(), options.at_us) if options.at_us else latest
        if source is None:
            first_us = min(copy.header.history_from_us for copy in bookies.copies.values())
            first = datetime.fromtimestamp(first_us // 1_000_000 + 1, UTC).isoformat()
            raise BackupError(f"the bookies' history of the metadata begins at {first}: choose a later time for --at")
        try:
            current = await _current_records(bookies.calls[latest.bookie_id], Keyspace(latest.header.cluster))
            failing = source
            records = await _write(file, bookies.calls[source.bookie_id], source, options.at_us, current, progress)
        except CopyUnavailable as error:
            bookies.drop(failing.bookie_id, str(error))
        else:
            return source.bookie_id, records, is_complete and not options.at_us


def _always_newest(keyspace: Keyspace) -> tuple[str, ...]:
    """Returns the prefixes of the records that must not go back: revocations, bookies' disks and the feature level."""
    return keyspace.access_prefix(), keyspace.cookies_prefix(), keyspace.level()


async def _current_records(copy: CopyRpc, keyspace: Keyspace) -> list[Record]:
    found = [record for prefix in _always_newest(keyspace) async for record in _records(copy, keyspace, prefix)]
    if (level := decode_counter(dict(found).get(keyspace.level(), b"1"))) > NEWEST_LEVEL:
        raise BackupError(f"the cluster is newer than this command: use the servers' version (level=`{level}`)")
    return found


async def _write(
    file: Path, copy: CopyRpc, status: CopyStatus, at_us: int, current: list[Record], progress: Progress
) -> int:
    header, count = status.header, 0
    keyspace = Keyspace(header.cluster)
    omitted = (*_always_newest(keyspace), keyspace.bookies_prefix())
    copied_us = min(at_us or header.time_us, header.time_us)
    heapq.heapify(current)
    with gzip.open(file, "wb", compresslevel=1) as packed:
        packed.write(header_line(BackupHeader(header.cluster, header.revision, copied_us, VERSION, header.instance_id)))
        total = len(current)
        async for record in _records(copy, keyspace, keyspace.root, copied_us):
            while current and current[0] < record:
                packed.write(record_line(heapq.heappop(current)))
            if not record[0].startswith(omitted):
                packed.write(record_line(record))
                if (count := count + 1) % PROGRESS_RECORDS == 0:
                    progress(f"reading the copy of bookie {status.bookie_id}", count, 0)
        packed.writelines(map(record_line, sorted(current)))
        packed.write(end_line(total + count))
    return total + count


async def _records(copy: CopyRpc, keyspace: Keyspace, prefix: str, at_us: int = 0) -> AsyncIterator[Record]:
    """Yields the records under a prefix, without the keys that other programs have put there."""
    async for version in read_versions(copy, prefix, at_us=at_us):
        with suppress(UnknownKey):
            keyspace.parse(version.key)
            yield version.key, version.value


async def is_replaceable(store: MetadataStore, keyspace: Keyspace) -> bool:
    """Returns whether the store has no cluster of this name, or only one that no bookie has joined.

    A broker that starts on an empty store creates such a cluster, which cannot have confirmed any message.
    """
    if await store.get(keyspace.instance()) is None:
        return True
    return not (await store.range(keyspace.cookies_prefix(), limit=1)).items


async def _check_target(store: MetadataStore, keyspace: Keyspace, instance_id: str) -> int:
    """Returns the revision of the instance id that the rebuild replaces, or 0. Raises BackupError."""
    found = await store.get(keyspace.instance())
    if found is not None and (found.value == encode_text(instance_id) or not await is_replaceable(store, keyspace)):
        raise BackupError(
            "the metadata store already contains a cluster of this name: if its records are old or damaged, replace "
            f"it with an empty store (cluster=`{keyspace.cluster}`)"
        )
    return 0 if found is None else found.mod_revision


async def _take_over(
    store: MetadataStore, keyspace: Keyspace, instance_id: str, now_us: int, options: Options, progress: Progress
) -> None:
    """Does step 4. The store then looks like one whose restore was interrupted."""
    is_replaced = unchanged(keyspace.instance(), await _check_target(store, keyspace, instance_id))
    mark = Put(keyspace.restored(), encode_restored(Restored(now_us, now_us, ledgers_below=1)))
    if not (await store.txn([is_replaced], [Delete(keyspace.instance()), mark])).succeeded:
        raise BackupError("a server has just created a cluster in the metadata store: run the command again")
    if not options.has_servers:
        return
    # A server that is not registered at this moment gets the time to see the mark, too.
    await asyncio.sleep(restore_watch.NOTICED_S)
    with suppress(TimeoutError):  # The restore then names the server.
        async with asyncio.timeout(SERVERS_EXIT_S):
            for prefix in (keyspace.brokers_prefix(), keyspace.bookies_prefix()):
                while running := (await store.range(prefix, limit=1)).items:
                    progress(f"waiting for {running[0].key.removeprefix(keyspace.root)} to exit", 0, 0)
                    await asyncio.sleep(restore_watch.POLL_S / 4)


class _Counting(ForwardingStore):
    """Reports how many records have been stored."""

    def __init__(self, store: MetadataStore, report: Callable[[int], None]) -> None:
        super().__init__(store)
        self._report = report
        self._count = 0

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        result = await self._store.txn(compares, operations)
        self._count += sum(isinstance(one, Put) for one in operations)
        self._report(self._count)
        return result
