"""Makes a backup of a cluster's metadata while everything runs, and restores it into an empty store.

A restore:

1. Reads the whole file, and refuses it if it is damaged or cut off. Refuses a store that has this cluster already.
2. Stores the key `restored`. From now on no bookie deletes a ledger that the metadata does not know, and no server
   joins before the end: it would see a part of the records, or create a new cluster.
3. Stores the records in groups. Each compares that this restore is still the only one.
4. Stores the cluster's instance id last. Now servers can join.

One that was interrupted before step 4 begins again: nothing has used its records.
"""

from __future__ import annotations

import gzip
import os
import zlib
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from magnetar.metadata.cluster.backup import (
    LINE_BYTES_MAX,
    BackupHeader,
    BackupUnusable,
    end_line,
    first_records,
    header_line,
    parse_header,
    parse_records,
    record_line,
    restored,
    skips,
)
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_bookie,
    decode_counter,
    decode_text,
    encode_cookie,
    encode_restored,
)
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX, COUNTER_LEDGER, Keyspace, cluster_of
from magnetar.metadata.model.records import JOINED_LATER, Cookie, Restored
from magnetar.metadata.store import (
    OPERATIONS_MAX,
    TXN_BYTES_MAX,
    Compare,
    Delete,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Put,
    RangeResult,
    absent,
    unchanged,
)
from magnetar.runtime.files import sync_directory

GROUP_BYTES_MAX = TXN_BYTES_MAX // 2
CLUSTERS_MAX = 100
"""In one metadata store, when the only one is looked for."""


class Snapshots(MetadataStore, Protocol):
    """A store that can be read as of one revision."""

    def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]: ...


class BackupError(Exception):
    """Nothing was changed; the message is one line with cause and remedy."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A whole file.

    keep_deleted_s   for how long all bookies keep what is deleted after it was made; None if it was only read
    """

    header: BackupHeader
    records: int
    size_bytes: int
    keep_deleted_s: int | None = None


async def only_cluster(store: MetadataStore) -> str:
    """The cluster of a store that has only one. Raises BackupError, MetadataUnavailable."""
    found: list[str] = []
    after = ""
    while len(found) < CLUSTERS_MAX:
        items = (await store.range(CLUSTERS_PREFIX, after=after, limit=1)).items
        if not items:
            break
        found.append(cluster_of(items[0].key))
        after = Keyspace(found[-1]).root + "\U0010ffff"  # Behind all of its keys.
    if not found:
        raise BackupError("the metadata store is empty: name that of a cluster with --metadata")
    if len(found) > 1:
        raise BackupError(f"the metadata store has several clusters: name one with --cluster clusters=`{found}`")
    return found[0]


async def back_up(store: Snapshots, cluster: str, file: Path, *, version: str, now_us: int) -> Backup:
    """Writes all records of one revision. The file appears when it is whole, in place of an older one of this cluster.

    If the metadata was lost, a server may have created a new cluster: its backup must not replace the needed one.
    Raises BackupError, MetadataUnavailable, OSError.
    """
    keyspace = Keyspace(cluster)
    found = await store.get(keyspace.instance())
    if found is None:
        raise BackupError(
            f"the metadata store has no such cluster: name another one with --cluster cluster=`{cluster}`"
        )
    instance = decode_text(found.value)
    _check_replaceable(file, instance)
    unfinished = file.with_name(f"{file.name}.{os.getpid()}.part")
    # Readable by its owner alone: it has the cluster's tokens and grants.
    descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as raw:
            with gzip.GzipFile(filename="", fileobj=raw, mode="wb", compresslevel=6, mtime=0) as packed:
                header, count = None, 0
                kept_s: list[int] = []
                async for page in store.snapshot(keyspace.root):
                    if header is None:
                        header = BackupHeader(cluster, page.revision, now_us, version, instance)
                        packed.write(header_line(header))
                    for item in page.items:
                        if item.key.startswith(keyspace.bookies_prefix()):
                            with suppress(DamagedRecord):
                                kept_s.append(decode_bookie(item.value).keep_deleted_s)
                    lines = [record_line((item.key, item.value)) for item in page.items if not item.lease_id]
                    packed.write(b"".join(lines))
                    count += len(lines)
                packed.write(end_line(count))
            raw.flush()
            os.fsync(raw.fileno())
        if header is None:
            raise MetadataError(f"the cluster was deleted meanwhile cluster=`{cluster}`")
        unfinished.replace(file)
        sync_directory(file.parent)
    finally:
        with suppress(FileNotFoundError):
            unfinished.unlink()
    return Backup(header, count, _size_bytes(file), min(kept_s, default=0))


def _check_replaceable(file: Path, instance: str) -> None:
    """Raises BackupError if the file is a backup of another cluster."""
    try:
        with _opened(file) as lines:
            older = parse_header(next(lines, b""))
    except (FileNotFoundError, BackupUnusable):
        return
    if older.instance not in ("", instance):
        raise BackupError(
            "the file is the backup of another cluster, and was kept: choose another file; if the metadata was lost, "
            f"restore this one into an empty store file=`{file}`"
        )


def check_backup(file: Path) -> Backup:
    """Reads all of it. Raises BackupUnusable, OSError."""
    return _read(file).backup


async def restore(
    store: MetadataStore, file: Path, *, now_us: int, joined: Collection[str] = (), dry_run: bool = False
) -> Backup:
    """Returns when the store has all records. Raises BackupUnusable, BackupError, MetadataError, OSError.

    joined   bookies that joined after the backup. They get cookies of no directory: the one that each has is accepted,
             and an empty one is refused
    """
    contents = _read(file, now_us)
    header = contents.backup.header
    keyspace = Keyspace(header.cluster)
    instance = keyspace.instance()
    later = sorted(set(joined).difference(contents.bookies))
    cookies = _cookies(keyspace, decode_text(contents.early[instance]), later)
    bookies = *contents.bookies, *later
    interrupted = await _check_empty(store, keyspace)
    if dry_run:
        return contents.backup
    ledgers_below = decode_counter(contents.early[keyspace.counter(COUNTER_LEDGER)])
    mark = encode_restored(Restored(header.copied_us, now_us, ledgers_below))
    begun = await store.txn(
        [unchanged(keyspace.restored(), interrupted), absent(keyspace.instance())], [Put(keyspace.restored(), mark)]
    )
    if not begun.succeeded:
        raise BackupError("another restore, or a server, was faster: nothing was changed by this one")
    filling = _Filling(store, unchanged(keyspace.restored(), begun.revision))
    if interrupted:
        await _remove_rest(filling, store, keyspace)
    with _opened(file) as lines:
        parse_header(next(lines))
        for record in parse_records(keyspace, lines):
            key, value = restored(keyspace, record, bookies, skips(header, now_us))
            if key not in contents.early and key != keyspace.restored():
                await filling.add(Put(key, value))
    for key, value in (contents.early | cookies).items():
        if key != instance:
            await filling.add(Put(key, value))
    await filling.flush()
    await filling.add(Put(instance, contents.early[instance]))
    try:
        await filling.flush()
    except MetadataUnavailable:
        if await store.get(instance) is None:
            raise  # Else all is there, and another restore would be refused.
    return contents.backup


def _cookies(keyspace: Keyspace, instance_id: str, bookies: Iterable[str]) -> dict[str, bytes]:
    try:
        return {
            keyspace.cookie(name): encode_cookie(Cookie(name, instance_id, keyspace.cluster, JOINED_LATER))
            for name in bookies
        }
    except ValueError as invalid:
        raise BackupError(f"this is not the id of a bookie: {invalid}") from None


async def _check_empty(store: MetadataStore, keyspace: Keyspace) -> int:
    """The revision of an interrupted restore, 0 = there was none. Raises BackupError."""
    found = (await store.range(keyspace.root, limit=1)).items
    if not found:
        return 0
    for prefix in (keyspace.brokers_prefix(), keyspace.bookies_prefix()):
        running = (await store.range(prefix, limit=1)).items
        if running:
            raise BackupError(
                "a server uses this metadata store: stop all brokers and bookies, and begin with an empty store "
                f"server=`{running[0].key.removeprefix(keyspace.root)}`"
            )
    mark = await store.get(keyspace.restored())
    if mark is None or await store.get(keyspace.instance()) is not None:
        raise BackupError(
            "the metadata store has this cluster already: restore into an empty one, which replaces it "
            f"cluster=`{keyspace.cluster}`"
        )
    return mark.mod_revision


async def _remove_rest(filling: _Filling, store: MetadataStore, keyspace: Keyspace) -> None:
    """What the interrupted restore has stored, all but its mark."""
    after = ""
    while page := (await store.range(keyspace.root, after=after, limit=OPERATIONS_MAX)).items:
        after = page[-1].key
        for item in page:
            if item.key != keyspace.restored():
                await filling.add(Delete(item.key))
        await filling.flush()


class _Filling:
    """Stores records in groups, as long as `holds` does."""

    def __init__(self, store: MetadataStore, holds: Compare) -> None:
        self._store = store
        self._holds = holds
        self._group: list[Put | Delete] = []
        self._size_bytes = 0

    async def add(self, change: Put | Delete) -> None:
        size_bytes = len(change.key.encode()) + (len(change.value) if isinstance(change, Put) else 0)
        if len(self._group) == OPERATIONS_MAX or self._size_bytes + size_bytes > GROUP_BYTES_MAX:
            await self.flush()
        self._group.append(change)
        self._size_bytes += size_bytes

    async def flush(self) -> None:
        """Raises MetadataError. Then the restore can begin again."""
        if self._group and not (await self._store.txn([self._holds], self._group)).succeeded:
            raise MetadataError("another restore has begun: this one ends, and the other one goes on")
        self._group, self._size_bytes = [], 0


# The file.


@dataclass(frozen=True, slots=True)
class _Contents:
    """early     as a restore stores them: the counters, the level and the instance id
    bookies   all that have a cookie
    """

    backup: Backup
    early: dict[str, bytes]
    bookies: tuple[str, ...]


def _read(file: Path, now_us: int = 0) -> _Contents:
    with _opened(file) as lines:
        header = parse_header(next(lines, b""))
        keyspace = Keyspace(header.cluster)
        skipped = skips(header, now_us)
        early, count = first_records(keyspace, skipped), 0
        bookies: list[str] = []
        for record in parse_records(keyspace, lines):
            count += 1
            key, value = restored(keyspace, record, skips=skipped)
            if key in early or key == keyspace.instance():
                early[key] = value
            elif key.startswith(keyspace.cookies_prefix()):
                bookies.append(keyspace.parse_cookie(key))
    if keyspace.instance() not in early:
        raise BackupUnusable("the backup lacks the id of its cluster")
    return _Contents(Backup(header, count, _size_bytes(file)), early, tuple(bookies))


@contextmanager
def _opened(file: Path) -> Iterator[Iterator[bytes]]:
    """The lines of a compressed file. Raises BackupUnusable."""
    with file.open("rb") as raw, gzip.GzipFile(fileobj=raw) as packed:
        try:
            yield iter(lambda: packed.readline(LINE_BYTES_MAX), b"")
        except EOFError:
            raise BackupUnusable("the backup is cut off: its end is missing") from None
        except (gzip.BadGzipFile, zlib.error):
            raise BackupUnusable("the file is not a backup of `magnetar cluster backup`, or it is damaged") from None


def _size_bytes(file: Path) -> int:
    return file.stat().st_size
