"""Backs up the metadata of a running cluster, and restores a backup into an empty store.

A restore has these steps:

1. Read the whole file, and reject it if it is damaged or truncated. Reject a store that already has this cluster.
2. Store the key `restored`. From then on, no bookie deletes a ledger that is missing from the metadata. No server can
   join until the restore finishes, because it would see only some of the records or create a new cluster.
3. Store the records in groups. Each group's transaction checks that no other restore has started. A new restore id
   tells the bookies to accept the old watermarks in the records.
4. If the cluster has an object store, update the shards from their archives (`backup_archives.py`) and pause tiering.
5. Store the cluster's instance id last. Servers can now join. A *pending* restore stores a description of the file
   instead, and the bookies finish it once they know that nothing is lost (`bookie/metadata_copy/pending_restore.py`).

A restore that was interrupted before step 5 can start over, because nothing has used its records. A dry run does
steps 2 to 5 in a temporary store, so it finds the same errors and warnings as a real restore.
"""

import gzip
import os
import uuid
import zlib
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

from magnetar.metadata.backends.sqlite import SqliteStore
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
from magnetar.metadata.cluster.backup_archives import ArchiveCatchUp, missing_skips, unknown_archives
from magnetar.metadata.cluster.ids import FIRST_ID
from magnetar.metadata.model.access_codec import decode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_bookie,
    decode_counter,
    decode_repair,
    decode_text,
    decode_topic,
    encode_cookie,
    encode_counter,
    encode_restored,
    parse_record,
)
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX, COUNTER_LEDGER, Keyspace, cluster_of
from magnetar.metadata.model.records import (
    IDS_SKIPPED,
    JOINED_LATER,
    KEEPS_DELETED_BELOW,
    Cookie,
    Restored,
    TopicPurpose,
)
from magnetar.metadata.model.undo import decode_undo, encode_undo
from magnetar.metadata.store import (
    OPERATIONS_MAX,
    TXN_BYTES_MAX,
    Compare,
    Delete,
    KeyValue,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Put,
    RangeResult,
    absent,
    unchanged,
)
from magnetar.runtime.files import sync_directory
from magnetar.tier.discovery import holds_cluster, topic_folders
from magnetar.tier.location import InvalidLocation, open_store
from magnetar.tier.names import cluster_name
from magnetar.tier.store import StoreError, StoreUnavailable
from magnetar.v1.bookie_pb2 import CopiedBookie, CopyHeader, CopyStatus
from magnetar.v1.tier_pb2 import TIER_STATE_RESTORED, TierLocation, TierRecord

GROUP_BYTES_MAX = TXN_BYTES_MAX // 2
_FILE_AS_BOOKIE = "~file"
"""Sorts after the ids of all bookies, so that the file is preferred to a copy of the same revision."""
CLUSTERS_MAX = 100
"""The maximum number of clusters that `only_cluster` lists in one metadata store."""


class Snapshots(Protocol):
    """A store that can be read as of one revision."""

    async def get(self, key: str) -> KeyValue | None: ...

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult: ...

    def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]: ...


class BackupError(Exception):
    """A backup or restore failed without changing anything. The one-line message gives the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A summary of a complete backup file.

    Attributes:
        keep_deleted_s: The minimum time for which all bookies keep data that is deleted after the backup was made; None
            if the file was only read.
        tier_url: The URL of the restored cluster's object store, or "" if it has none.
        damaged_archives: The topics for which a restore found missing or damaged objects.
        unknown_archives: The topics with archived shards that the backup does not know.
        unenforced_mode: The access mode, if the file was read and has access control that is set up but not enforced.
        schedules: The schedule topics, if the file was read. Any of them may have been rewritten since the backup.
        compacted: The compacted topics, if a restored file may list ledgers that the bookies have deleted. Compaction
            deletes ledgers with keys that were written long before the backup.
        survivor: The endpoint of the member that was read because etcd had no quorum, or "".
    """

    header: BackupHeader
    records: int
    size_bytes: int
    keep_deleted_s: int | None = None
    tier_url: str = ""
    damaged_archives: tuple[str, ...] = ()
    unknown_archives: tuple[str, ...] = ()
    unenforced_mode: AccessMode | None = None
    schedules: tuple[str, ...] = ()
    compacted: tuple[str, ...] = ()
    survivor: str = ""


async def only_cluster(store: Snapshots) -> str:
    """Returns the name of the only cluster in the store. Raises BackupError or MetadataUnavailable."""
    found: list[str] = []
    after = ""
    while len(found) < CLUSTERS_MAX:
        items = (await store.range(CLUSTERS_PREFIX, after=after, limit=1)).items
        if not items:
            break
        found.append(cluster_of(items[0].key))
        after = Keyspace(found[-1]).root + "\U0010ffff"  # Sorts after all keys of that cluster.
    if not found:
        raise BackupError("the metadata store is empty: specify the store of an existing cluster with --metadata")
    if len(found) > 1:
        raise BackupError(f"the metadata store has several clusters: name one with --cluster (clusters=`{found}`)")
    return found[0]


async def back_up(
    store: Snapshots, cluster: str, file: Path, *, version: str, now_us: int, may_lag: bool = False
) -> Backup:
    """Writes all records of a cluster, as of one revision, to a backup file.

    The file appears only when it is complete. It replaces an older backup of the same cluster, but never a backup of
    another cluster: if the metadata was lost, a server may have created a new cluster, whose backup must not overwrite
    the backup needed for recovery. If the store `may_lag`, the file replaces no backup, which could be newer.

    Raises BackupError, MetadataUnavailable or OSError.
    """
    keyspace = Keyspace(cluster)
    found = await store.get(keyspace.instance())
    if found is None:
        raise BackupError(
            f"the metadata store has no such cluster: name another one with --cluster (cluster=`{cluster}`)"
        )
    instance = decode_text(found.value)
    file = _destination(file)
    _check_replaceable(file, instance)
    if may_lag and file.exists():
        raise BackupError(
            f"etcd has no leader, so its data may be older than the existing file: choose another file (file=`{file}`)"
        )
    kept_s, recorded_s = await _kept_periods(store, keyspace)
    unfinished = file.with_name(f"{file.name}.{os.getpid()}.part")
    # Only the owner may read the file, because it contains the cluster's tokens and grants.
    descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as raw:
            with gzip.GzipFile(filename="", fileobj=raw, mode="wb", compresslevel=6, mtime=0) as packed:
                header, count = None, 0
                async for page in store.snapshot(keyspace.root):
                    if header is None:
                        header = BackupHeader(
                            cluster, page.revision, now_us, version, instance, 0 if may_lag else recorded_s
                        )
                        packed.write(header_line(header))
                    lines = [
                        record_line((item.key, item.value))
                        for item in page.items
                        if not item.lease_id and not item.key.startswith(keyspace.last_seen_prefix())
                    ]
                    packed.write(b"".join(lines))
                    count += len(lines)
                packed.write(end_line(count))
            raw.flush()
            os.fsync(raw.fileno())
        if header is None:
            raise MetadataError(f"the cluster was deleted during the backup (cluster=`{cluster}`)")
        unfinished.replace(file)
        sync_directory(file.parent)
    finally:
        with suppress(FileNotFoundError):
            unfinished.unlink()
    return Backup(header, count, _size_bytes(file), kept_s)


async def _kept_periods(store: Snapshots, keyspace: Keyspace) -> tuple[int, int]:
    """Returns the seconds for which all bookies are set to keep deleted data, and the period to record in a backup.

    The second is 0 if a bookie's disk is too full to keep deleted data.
    """
    try:
        bookies = [
            decode_bookie(item.value) async for page in store.snapshot(keyspace.bookies_prefix()) for item in page.items
        ]
        repair = await store.get(keyspace.repair())
        of_cluster_s = 0 if repair is None else decode_repair(repair.value).keep_deleted_s
    except DamagedRecord:
        return 0, 0
    kept_s = max(of_cluster_s, min((one.keep_deleted_s for one in bookies), default=0))
    has_space = all(one.disk_free_bytes >= (1 - KEEPS_DELETED_BELOW) * one.disk_total_bytes for one in bookies)
    return kept_s, kept_s if has_space else 0


def _destination(file: Path) -> Path:
    """Returns the file to replace. Replacing a link itself would silently leave an old backup at its target."""
    if file.exists() and not (file.is_file() or file.is_dir()):
        raise BackupError(f"a backup cannot be written to a device or a pipe: name a regular file (file=`{file}`)")
    return Path(os.path.realpath(file)) if file.is_symlink() else file


def _check_replaceable(file: Path, instance: str) -> None:
    """Raises BackupError if the file is a backup of another cluster."""
    try:
        with _opened(file) as lines:
            older = parse_header(next(lines, b""))
    except FileNotFoundError, BackupUnusable:
        return
    if older.instance not in ("", instance):
        raise BackupError(
            "the file is the backup of another cluster, and was not overwritten: choose another file; if the "
            f"metadata was lost, restore this backup into an empty store (file=`{file}`)"
        )


def check_backup(file: Path) -> Backup:
    """Validates a backup by reading the whole file. Raises BackupUnusable or OSError."""
    return _read(file).backup


async def restore(
    store: MetadataStore,
    file: Path,
    *,
    now_us: int,
    joined: Collection[str] = (),
    dry_run: bool = False,
    location: TierLocation | None = None,
    skip_archives: bool = False,
    is_pending: bool = False,
    generation: int = 0,
    is_exact: bool = False,
) -> Backup:
    """Restores a backup, and returns once the store has all records.

    Raises BackupUnusable, BackupError, MetadataError or OSError.

    Args:
        joined: Bookies that joined after the backup. The backup lacks their cookies (the records that identify their
            data directories), so the restore stores cookies that accept each bookie's existing directory but not an
            empty directory.
        location: The cluster's object store, if it was set or moved after the backup.
        skip_archives: Whether to restore without reading the object store.
        is_pending: Whether the bookies finish the restore. Otherwise it loses the segments that the file lacks.
        generation: The lowest generation that the restored cluster may have (see `backup.py`).
        is_exact: Whether the file has every change that the cluster has relied on, as the bookies' newest copy does.
    """
    contents = _read(file, now_us)
    own_generation = contents.next_ledger // IDS_SKIPPED
    more_skips = generation - own_generation
    interrupted = await _check_empty(store, Keyspace(contents.backup.header.cluster))
    tier = contents.tier if skip_archives else await _checked_tier(contents, location)
    if tier.store_id and not skip_archives:
        with _reading_archives():
            missing = await missing_skips(open_store(tier.location), tier.store_id, own_generation, contents.topics)
        more_skips = max(more_skips, missing)
    contents = _read(file, now_us, more_skips) if more_skips > 0 else contents
    contents = replace(contents, tier=tier, is_exact=is_exact, is_pending=is_pending)
    if not dry_run:
        return await _fill(store, file, contents, joined, now_us, interrupted, skip_archives=skip_archives)
    with TemporaryDirectory(prefix="magnetar-restore-") as folder:
        async with await SqliteStore.open(Path(folder, "metadata")) as scratch:
            return await _fill(scratch, file, contents, joined, now_us, 0, skip_archives=skip_archives)


async def _fill(
    store: MetadataStore,
    file: Path,
    contents: _Contents,
    joined: Collection[str],
    now_us: int,
    interrupted: int,
    *,
    skip_archives: bool,
) -> Backup:
    """Does steps 2 to 5 of the module docstring. `interrupted` is the result of `_check_empty`."""
    header, tier = contents.backup.header, contents.tier
    keyspace = Keyspace(header.cluster)
    instance = keyspace.instance()
    later = sorted(set(joined).difference(contents.bookies))
    cookies = _cookies(keyspace, decode_text(contents.early[instance]), later)
    bookies = *contents.bookies, *later
    compacted = () if header.is_covered(now_us) else tuple(sorted(contents.compacted))
    result = replace(contents.backup, tier_url=tier.location.url, compacted=compacted)
    mark = encode_restored(Restored(header.copied_us, now_us, contents.next_ledger))
    begun = await store.txn(
        [unchanged(keyspace.restored(), interrupted), absent(keyspace.instance())], [Put(keyspace.restored(), mark)]
    )
    if not begun.succeeded:
        raise BackupError("another restore or a server wrote to the metadata store first: this restore changed nothing")
    filling = _Filling(store, unchanged(keyspace.restored(), begun.revision))
    if interrupted:
        await _remove_rest(filling, store, keyspace)
    of_restores = dict.fromkeys((keyspace.restored(), keyspace.restore_id(), keyspace.exact_since()), b"")
    has_topics = False
    with _opened(file) as lines:
        parse_header(next(lines))
        for record in parse_records(keyspace, lines):
            key, value = restored(keyspace, record, bookies, contents.skips, is_exact=contents.is_exact)
            if not has_topics and key.startswith(keyspace.topics_prefix()):
                # A group that consumes a pattern reads a topic from its first message only if the topic was created at
                # a later revision than the group's subscriptions. Those come earlier in the file.
                await filling.flush()
                has_topics = True
            if key == keyspace.undo() and not contents.is_exact:
                # Offsets are reused from now on, so no topic can be restored to an earlier time.
                with suppress(DamagedRecord):
                    value = encode_undo(replace(decode_undo(value), since_us=now_us))
            if key in of_restores:
                of_restores[key] = value
            elif key not in contents.early and key != keyspace.tier():
                await filling.add(Put(key, value))
    await filling.add(Put(keyspace.restore_id(), uuid.uuid4().hex.encode()))
    for key, value in (contents.early | cookies).items():
        if key != instance:
            await filling.add(Put(key, value))
    await filling.flush()
    if tier.store_id:
        result = result if skip_archives else await _catch_up(filling, store, tier, result)
        tier.state = TIER_STATE_RESTORED
        await filling.add(Put(keyspace.tier(), tier.SerializeToString()))
    for change in _as_exact(keyspace, contents, of_restores) if contents.is_exact else ():
        await filling.add(change)
    await _finish(filling, store, _last_record(keyspace, contents, bookies))
    return result


def _last_record(keyspace: Keyspace, contents: _Contents, bookies: Iterable[str]) -> Put:
    """Returns the record of step 5. A pending restore describes the file as a bookie describes its copy."""
    instance = contents.early[keyspace.instance()]
    if not contents.is_pending:
        return Put(keyspace.instance(), instance)
    described = CopyStatus(
        bookie_id=_FILE_AS_BOOKIE,
        header=CopyHeader(instance_id=decode_text(instance), revision=contents.backup.header.revision),
        generation=contents.next_ledger // IDS_SKIPPED - contents.skips,
        bookies=[
            CopiedBookie(bookie_id=name, watermark=contents.watermarks.get(keyspace.watermark(name), 0))
            for name in bookies
        ],
    )
    return Put(keyspace.pending_backup(), described.SerializeToString())


async def _finish(filling: _Filling, store: MetadataStore, last: Put) -> None:
    await filling.add(last)
    try:
        await filling.flush()
    except MetadataUnavailable:
        if await store.get(last.key) is None:
            # Fail only if the record was not stored. If it was, the restore is complete despite the error, and a
            # second attempt would be rejected.
            raise


def _as_exact(keyspace: Keyspace, contents: _Contents, earlier: dict[str, bytes]) -> Iterator[Put | Delete]:
    """Yields the changes that keep only the precautions of earlier restores, whose records `earlier` has."""
    first_of_generation = max(FIRST_ID, (contents.next_ledger // IDS_SKIPPED - contents.skips) * IDS_SKIPPED)
    yield Put(keyspace.exact_since(), earlier[keyspace.exact_since()] or encode_counter(first_of_generation))
    mark = earlier[keyspace.restored()]
    yield Put(keyspace.restored(), mark) if mark else Delete(keyspace.restored())


async def _checked_tier(contents: _Contents, location: TierLocation | None) -> TierRecord:
    """Returns the record of the object store, which is empty if there is no store. Raises BackupError."""
    tier = contents.tier
    if location is not None:
        tier.location.CopyFrom(location)
        tier.is_default = False
    elif not tier.store_id:
        return tier
    with _reading_archives():
        objects = open_store(tier.location)
        if not tier.store_id:
            ids = {
                one.store_id async for one in topic_folders(objects) if (one.topic, one.created_us) in contents.topics
            }
            if len(ids) != 1:
                raise BackupError(
                    "the object store must hold the backup's topics under exactly one cluster: check the URL in --tier "
                    f"(clusters=`{len(ids)}`)"
                )
            tier.store_id = ids.pop()
        # A wrong bucket or an empty mount point must not be mistaken for a store to which nothing was uploaded.
        if (tier.held_claim or location is not None) and not await holds_cluster(objects, tier.store_id):
            raise StoreUnavailable(f"the store is empty or is not mounted (object=`{cluster_name(tier.store_id)}`)")
    return tier


async def _catch_up(filling: _Filling, store: MetadataStore, tier: TierRecord, backup: Backup) -> Backup:
    """Updates the shards from their archives, and returns the summary with what an operator must know."""
    with _reading_archives():
        sources = store, Keyspace(backup.header.cluster), open_store(tier.location), tier.store_id
        catch_up = ArchiveCatchUp(*sources)
        async for change in catch_up.changes():
            await filling.add(change)
        unknown = {folder.topic async for folder in unknown_archives(*sources)}
    return replace(backup, damaged_archives=tuple(sorted(catch_up.damaged)), unknown_archives=tuple(sorted(unknown)))


@contextmanager
def _reading_archives() -> Iterator[None]:
    try:
        yield
    except (StoreError, InvalidLocation) as error:
        raise BackupError(
            "the cluster's object store cannot be read: set its credentials in the environment, give its new URL "
            f"with --tier, or pass --skip-archives if it is lost: {error}"
        ) from None


def _cookies(keyspace: Keyspace, instance_id: str, bookies: Iterable[str]) -> dict[str, bytes]:
    try:
        return {
            keyspace.cookie(name): encode_cookie(Cookie(name, instance_id, keyspace.cluster, JOINED_LATER))
            for name in bookies
        }
    except ValueError as invalid:
        raise BackupError(f"this is not the id of a bookie: {invalid}") from None


async def _check_empty(store: MetadataStore, keyspace: Keyspace) -> int:
    """Returns the revision of an interrupted restore, or 0 if the store is empty. Raises BackupError."""
    found = (await store.range(keyspace.root, limit=1)).items
    if not found:
        return 0
    for prefix in (keyspace.brokers_prefix(), keyspace.bookies_prefix()):
        running = (await store.range(prefix, limit=1)).items
        if running:
            raise BackupError(
                "a server uses this metadata store: stop all brokers and bookies, and begin with an empty store "
                f"(server=`{running[0].key.removeprefix(keyspace.root)}`)"
            )
    mark = await store.get(keyspace.restored())
    if mark is None or await store.get(keyspace.instance()) is not None:
        raise BackupError(
            "the metadata store already contains this cluster: restore into an empty store and use that store "
            f"instead (cluster=`{keyspace.cluster}`)"
        )
    return mark.mod_revision


async def _remove_rest(filling: _Filling, store: MetadataStore, keyspace: Keyspace) -> None:
    """Deletes everything that an interrupted restore stored, except for its `restored` key."""
    after = ""
    while page := (await store.range(keyspace.root, after=after, limit=OPERATIONS_MAX)).items:
        after = page[-1].key
        for item in page:
            if item.key != keyspace.restored():
                await filling.add(Delete(item.key))
        await filling.flush()


class _Filling:
    """Stores records in groups, as long as the compare `holds` succeeds."""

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
        """Stores the pending group. Raises MetadataError, after which the restore can start over."""
        if self._group and not (await self._store.txn([self._holds], self._group)).succeeded:
            raise MetadataError("another restore has started: this restore stops, and the other one continues")
        self._group, self._size_bytes = [], 0


# The file.


@dataclass(frozen=True, slots=True)
class _Contents:
    """The result of a first pass over a backup file.

    Attributes:
        early: The counters, the feature level and the instance id, as a restore stores them.
        bookies: All bookies whose data directory is recorded in the backup.
        watermarks: The bookies' watermarks, by their keys.
        tier: The record of the object store, which is empty if the backup has none.
        topics: The `restore_skips` of each restored topic, by its name and creation time.
        compacted: The names of the compacted topics.
        skips: The multiplier for the amounts that the restore adds to ids and epochs.
    """

    backup: Backup
    early: dict[str, bytes]
    bookies: tuple[str, ...]
    watermarks: dict[str, int]
    tier: TierRecord
    topics: dict[tuple[str, int], int]
    compacted: set[str]
    skips: int
    is_exact: bool = False
    is_pending: bool = False

    @property
    def next_ledger(self) -> int:
        return decode_counter(self.early[Keyspace(self.backup.header.cluster).counter(COUNTER_LEDGER)])


def _read(file: Path, now_us: int = 0, more_skips: int = 0) -> _Contents:
    with _opened(file) as lines:
        header = parse_header(next(lines, b""))
        keyspace = Keyspace(header.cluster)
        skipped = skips(header, now_us) + more_skips
        early, count = first_records(keyspace, skipped), 0
        bookies: list[str] = []
        watermarks: dict[str, int] = {}
        schedules: list[str] = []
        stored_mode, has_rights = b"", False
        tier, topics, compacted = TierRecord(), dict[tuple[str, int], int](), set[str]()
        for record in parse_records(keyspace, lines):
            count += 1
            key, value = restored(keyspace, record, skips=skipped)
            if key in early or key == keyspace.instance():
                early[key] = value
            elif key.startswith(keyspace.cookies_prefix()):
                bookies.append(keyspace.parse_cookie(key))
            elif key.startswith(keyspace.topics_prefix()):
                topic = decode_topic(value)
                topics[keyspace.parse_topic(key), topic.created_us] = topic.restore_skips
                if topic.policy.keeping.compacts and not topic.deleting:
                    compacted.add(topic.topic)
                if topic.purpose is TopicPurpose.SCHEDULE and not topic.deleting:
                    schedules.append(topic.topic)
            elif key.startswith(keyspace.watermarks_prefix()):
                watermarks[key] = int(value) if value.isdigit() else 0
            elif key == keyspace.tier():
                tier = parse_record(TierRecord, value)
            elif key == keyspace.access_mode():
                stored_mode = value
            elif key.startswith(keyspace.access_prefix()):
                has_rights = True
    if keyspace.instance() not in early:
        raise BackupUnusable("the backup lacks the id of its cluster: use another backup")
    mode = _unenforced(stored_mode, has_rights=has_rights)
    backup = Backup(header, count, _size_bytes(file), unenforced_mode=mode, schedules=tuple(schedules))
    return _Contents(backup, early, tuple(bookies), watermarks, tier, topics, compacted, skipped)


def _unenforced(stored_mode: bytes, *, has_rights: bool) -> AccessMode | None:
    """Returns the mode, unless access control is enforced or unused. `has_rights` means that tokens or grants exist."""
    try:
        mode = decode_mode(stored_mode)
    except DamagedRecord:
        return None  # Servers enforce access control if they cannot read the mode.
    return mode if mode is AccessMode.OBSERVE or (mode is AccessMode.OFF and has_rights) else None


@contextmanager
def _opened(file: Path) -> Iterator[Iterator[bytes]]:
    """Opens a compressed file and provides its lines. Raises BackupUnusable."""
    with file.open("rb") as raw, gzip.GzipFile(fileobj=raw) as packed:
        try:
            yield iter(lambda: packed.readline(LINE_BYTES_MAX), b"")
        except EOFError:
            raise BackupUnusable("the backup is truncated: its end marker is missing") from None
        except gzip.BadGzipFile, zlib.error:
            raise BackupUnusable("the file was not created by `magnetar cluster backup`, or it is damaged") from None


def _size_bytes(file: Path) -> int:
    return file.stat().st_size
