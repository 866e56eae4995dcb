"""Keeps a bookie's copy equal to the metadata store.

1. The follower checks that the store has the bookie's cluster, and has not gone back behind the copy. It repeats that
   check regularly, because the watch of a store that was replaced just stays silent.
2. If the copy cannot be continued, it lists all keys. The pages are read at different revisions, so the listing is
   complete only when the watch has also delivered the changes up to the revision of the last page.
3. It watches the cluster's prefix. A watch begins with the last revision that the copy has, and must deliver the same
   changes for it. A store that has returned to a snapshot and reuses revisions fails this test.
4. It stores changes at once if somebody waits for them, and otherwise in groups.
5. It stops before a revision that deletes the cluster, and whenever a rebuild has frozen the copy.

Of the leased keys, the copy has only the last registration of each bookie, from which a rebuild takes the addresses.
A copy that is damaged or cannot be written is discarded and listed again, but only while the store has the cluster.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import structlog

from magnetar.bookie.metadata_copy.store import CopyFailed, CopyStore, Table
from magnetar.bookie.metadata_copy.versions import Frozen, Record, Update, number_in_copy, read_header, value_in_copy
from magnetar.bookie.metadata_copy.watching import CopyWatch, Diverged, Interrupted, digest_of
from magnetar.metadata import listing
from magnetar.metadata.cluster.instance import ForeignStore
from magnetar.metadata.cluster.linearizable import compare_with_present, read_present
from magnetar.metadata.model.codec import DamagedRecord, decode_counter, decode_repair, encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.undo import decode_undo
from magnetar.metadata.store import Change, KeyValue, MetadataError, MetadataStore, MetadataUnavailable
from magnetar.v1.bookie_pb2 import CopyHeader

CHECK_S = 5.0
RETRY_S = 0.2
PAUSE_S = 2.0
"""The pause while the copy cannot follow the store for a reason that does not pass by itself."""
FAILED_PAUSE_S = 10.0
"""The pause before a listing if the previous attempt to replace a failed copy has failed too."""
TOUCH_AFTER_S = 0.25
"""A revision that has not arrived after this time may have changed no key of this cluster. See `Surroundings.touch`."""
COLLECTOR_WAIT_S = 5.0
LISTED_AGAIN_S = 6 * 3600
"""The shortest interval between listings, which find damage and the events that some versions of etcd drop."""
EXPIRY_INTERVAL_S = 30.0
HISTORY_S_MIN = 60.0
"""The history that a paged read needs in order to see one revision."""
HISTORY_BYTES_MAX = 4 << 30
HISTORY_DISK_SHARE = 0.02
NOTICE_AFTER_S = 60.0
LAST_KEY = "\U0010ffff"

log = structlog.get_logger("magnetar.bookie")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a follower needs from its bookie.

    Attributes:
        history_s: Returns how long past versions are kept.
        disk_bytes: Returns the size of the disk, or 0 if the disk is nearly full. The history is then given up.
        is_full: Returns whether the disk has no room for a new copy.
        touch: Rewrites the bookie's registration. That publishes the notices. It also sends an event through the watch,
            which is the only way to learn that the revisions before it changed no key of this cluster.
    """

    now_us: Callable[[], int]
    history_s: Callable[[], float]
    disk_bytes: Callable[[], int]
    is_full: Callable[[], bool]
    touch: Callable[[], Awaitable[None]]


class CopyFollower:
    """Call `prepare`, and then `run` in a task.

    Attributes:
        revision: The revision of the store up to which the copy is durable, or 0 while the copy is not known to match.
    """

    def __init__(
        self,
        copy: CopyStore,
        metadata: MetadataStore,
        keyspace: Keyspace,
        bookie_id: str,
        instance_id: str,
        surroundings: Surroundings,
    ) -> None:
        self.revision = 0
        self._copy = copy
        self._metadata = metadata
        self._keyspace = keyspace
        self._bookie_id = bookie_id
        self._instance_id = instance_id
        self._bookie = surroundings
        self._loop = asyncio.get_running_loop()
        self._restore_id = ""
        self._header = CopyHeader()
        self._must_list = False
        self._failure = ""
        self._problem = ""
        self._watch: CopyWatch | None = None
        self._waiters: dict[asyncio.Future[None], int] = {}
        self._wanted = 0
        """The highest revision that somebody has waited for in vain."""
        self._collected_at = 0
        """The last revision on which the collector has acted without a copy. The next copy must not be older."""
        self._check_due = asyncio.Event()
        self._unusable_since_s = self._expired_at_s = self._loop.time()
        self._listing_due_s = self._next_listing_s()

    @property
    def history_from_us(self) -> int:
        """The time from which the copy has the history, or 0 if the copy is not usable."""
        return self._header.history_from_us if self.revision else 0

    async def prepare(self) -> None:
        """Reads the restore id that this process follows. Raises MetadataUnavailable."""
        self._restore_id = _text(await self._metadata.get(self._keyspace.restore_id()))

    async def wait_for(self, revision: int, timeout_s: float) -> int:
        """Waits until the copy is durable up to the revision, or the time is up. Returns the copy's revision."""
        if self.revision >= revision or self._failure:
            return self.revision
        reached: asyncio.Future[None] = self._loop.create_future()
        self._waiters[reached] = revision
        late = self._loop.call_later(TOUCH_AFTER_S, self._want, revision)
        if self._watch is not None:
            self._watch.hurry()
        try:
            await asyncio.wait([reached], timeout=timeout_s)
        finally:
            late.cancel()
            del self._waiters[reached]
        return self.revision

    async def respond_to_probe(self, revision: int, timeout_s: float) -> int:
        """Like `wait_for`, but returns 0 only if the copy has failed. Any other copy counts as lagging."""
        copied = await self.wait_for(revision, timeout_s)
        return 0 if self._failure else max(copied, 1)

    def found_damage(self, failure: CopyFailed) -> None:
        """Reports damage that a reader of the copy has met."""
        if self._watch is not None:
            self._watch.end(failure)

    async def check_current(self) -> None:
        """Raises MetadataError unless the copy has every change that the store has now.

        A bookie whose copy has failed passes. It must be able to free space, and a rebuild counts it as missing.
        """
        present = (await compare_with_present(self._metadata, self._keyspace)).revision
        if self._failure:
            self._collected_at = present
        elif await self.wait_for(present, COLLECTOR_WAIT_S) < present:
            raise MetadataUnavailable(
                f"the bookie's copy of the metadata is behind the store (copy=`{self.revision}` store=`{present}`)"
            )

    async def follows_store(self) -> bool:
        """Returns whether the store responds and still has the cluster that the copy follows."""
        try:
            async with asyncio.timeout(PAUSE_S):
                await self._check_store()
        except MetadataError, DamagedRecord, CopyFailed, TimeoutError:
            return False
        return True

    def notices(self) -> list[str]:
        """Returns what an operator should know about the copy."""
        if self._failure:
            return [f"the bookie has no usable copy of the metadata, so it cannot help a rebuild: {self._failure}"]
        if self._problem:
            return [self._problem]
        if not self.revision and self._loop.time() > self._unusable_since_s + NOTICE_AFTER_S:
            return ["the bookie has no current copy of the metadata yet: check its connection to the metadata store"]
        return []

    async def run(self) -> None:
        while True:
            try:
                await self._follow()
            except Interrupted:
                continue
            except Diverged:
                log.warning("the metadata store has lost changes: the bookie copies it again", bookie=self._bookie_id)
                self._must_list, self.revision = True, 0
            except Frozen:
                await self._pause(
                    "a rebuild has frozen the bookie's copy of the metadata: finish it, or run `magnetar cluster "
                    "restore --from-bookies ADDRESS --cancel`"
                )
            except ForeignStore as lost:
                self.revision = 0
                await self._pause(str(lost))
            except MetadataUnavailable:
                await asyncio.sleep(RETRY_S)
            except (MetadataError, DamagedRecord) as error:
                await self._pause(f"the bookie cannot copy the metadata: {error}")
            except CopyFailed as failure:
                await self._discard(str(failure))

    async def _follow(self) -> None:
        await self._check_store()
        self._header = await self._copy.run(read_header)
        if self._header.instance_id not in ("", self._instance_id):
            await self._copy.clear()
            self._header = CopyHeader()
        header = self._header
        if header.frozen and header.followed_restore_id == self._restore_id:
            raise Frozen
        if self._must_list or not header.last_revision or header.restore_id != self._restore_id:
            await self._watch_from(*await self._list())
        else:
            await self._watch_from(header.last_revision, 0)

    async def _check_store(self) -> None:
        """Raises ForeignStore if the copy must not follow the store."""
        keys, get = self._keyspace, self._metadata.get
        key = keys.watermark(self._bookie_id)
        seen = await self._copy.run(partial(self._own_watermark, key))
        instance, restore, stored = await asyncio.gather(get(keys.instance()), get(keys.restore_id()), get(key))
        if instance is None or instance.value != encode_text(self._instance_id) or _text(restore) != self._restore_id:
            raise ForeignStore(_LOST)
        if _number(stored) < seen and _number(await read_present(self._metadata, keys, key)) < seen:
            raise ForeignStore(_LOST)

    def _own_watermark(self, key: str, table: Table) -> int:
        header = read_header(table)
        if (header.instance_id, header.restore_id) != (self._instance_id, self._restore_id):
            return 0
        return number_in_copy(table, header, key)

    # Listing.

    async def _list(self) -> tuple[int, int]:
        """Returns the first revision to watch, and the revision at which the listing is complete."""
        if not self._header.revision and self._bookie.is_full():
            raise CopyFailed("the disk is full")
        self._must_list = True
        first = last = (await compare_with_present(self._metadata, self._keyspace)).revision
        after, instance, has_instance = self._keyspace.root, self._keyspace.instance(), False
        async for page in listing.pages(self._metadata, self._keyspace.root, at_least=first):
            last = max(last, page.revision)
            has_instance = has_instance or any(item.key == instance for item in page.items)
            records = self._records(Change(item.key, item, item.mod_revision) for item in page.items)
            end = records[-1].key if records else after
            if not page.more:
                end = self._keyspace.root + LAST_KEY
            while after != end:
                after = await self._update(partial(self._store_page, after, end, records))
        await self._check_store()
        if not has_instance:
            raise ForeignStore(_LOST)
        return first + 1, max(last, self._collected_at)

    def _store_page(self, after: str, end: str, records: Sequence[Record], update: Update) -> str:
        update.header.instance_id, update.header.cluster = self._instance_id, self._keyspace.cluster
        update.header.last_revision = 0
        return update.apply_listed(after, end, records, self._keyspace.bookies_prefix())

    def _records(self, changes: Iterable[Change]) -> list[Record]:
        """Returns the changes that the copy keeps."""
        bookies, last_seen = self._keyspace.bookies_prefix(), self._keyspace.last_seen_prefix()
        records = []
        for change in changes:
            key, item = change.key, change.current
            is_kept = item is not None if key.startswith(bookies) else item is None or not item.lease_id
            if is_kept and not key.startswith(last_seen) and _is_storable(key):
                records.append(Record(key, None if item is None else item.value, change.revision))
        return records

    # Watching.

    async def _watch_from(self, first: int, listed: int) -> None:
        """Stores changes until the watch ends. `listed` is the revision that completes a listing, or 0."""
        watch = CopyWatch(self._metadata, self._keyspace, first, None if listed else self._header.last_digest)
        self._watch, self._wanted = watch, listed if listed >= first else 0
        if self._wanted:
            self._check_due.set()
        watch.start(partial(self._keep_checking, watch))
        try:
            after_gap = True
            if 0 < listed < first:
                await self._store([], listed, after_gap=True)
                after_gap = False
            while True:
                changes, revision = await watch.take(lambda: bool(self._waiters) or self._must_list)
                if revision < listed:
                    await self._update(partial(Update.apply, records=self._records(changes)))
                else:
                    await self._store(changes, revision, after_gap=after_gap)
                    after_gap = False
                    await self._expire_if_due()
        except Interrupted as interrupted:
            self._must_list |= interrupted.needs_listing
            raise
        finally:
            self._watch = None
            await watch.close()

    async def _store(self, changes: Sequence[Change], revision: int, *, after_gap: bool) -> None:
        records, was_listing = self._records(changes), self._must_list

        def store(update: Update) -> None:
            update.apply(records)
            update.advance(revision if was_listing else max(revision, update.header.revision), after_gap=after_gap)
            if changes:
                update.header.last_revision = changes[-1].revision
                update.header.last_digest = digest_of(changes, changes[-1].revision)

        await self._update(store)
        if not self.revision:
            self._want(self._header.revision + 1)  # Registers how far the history reaches.
        self.revision, self._must_list = self._header.revision, False
        for waiter, wanted in self._waiters.items():
            if wanted <= self.revision and not waiter.done():
                waiter.set_result(None)
        if was_listing:
            self._listing_due_s = self._next_listing_s()
        if self._failure or self._problem:
            self._failure = self._problem = ""
            self._want(self.revision + 1)  # Withdraws the notice.

    async def _update(self, change: Callable[[Update], T]) -> T:
        now_us = self._bookie.now_us()

        def work(table: Table) -> tuple[T, CopyHeader]:
            update = Update(table, self._restore_id, now_us)
            return change(update), update.commit()

        result, self._header = await self._copy.run(work)
        return result

    async def _expire_if_due(self) -> None:
        if self._loop.time() < self._expired_at_s + EXPIRY_INTERVAL_S:
            return
        # The bookie learns the cluster's period only in its first garbage collection.
        repair = await self._copy.run(partial(value_in_copy, header=self._header, key=self._keyspace.repair()))
        history_s = max(self._bookie.history_s(), HISTORY_S_MIN, decode_repair(repair).keep_deleted_s if repair else 0)
        undo = await self._copy.run(partial(value_in_copy, header=self._header, key=self._keyspace.undo()))
        history_s = max(history_s, decode_undo(undo).period_s if undo else 0)
        before_us = self._bookie.now_us() - int(history_s * 1_000_000)
        size_bytes = min(HISTORY_BYTES_MAX, int(self._bookie.disk_bytes() * HISTORY_DISK_SHARE))
        if not await self._update(lambda update: update.expire(before_us, size_bytes)):
            self._expired_at_s = self._loop.time()

    def _want(self, revision: int) -> None:
        self._wanted = max(self._wanted, revision)
        self._check_due.set()

    async def _keep_checking(self, watch: CopyWatch) -> None:
        """Raises the reason why the watch must end. An outage is no reason, because the watch outlasts it."""
        while True:
            await _wait(self._check_due, CHECK_S)
            self._check_due.clear()
            with suppress(MetadataUnavailable):
                await self._check_store()
                await self._check_revision()
                if self._wanted > watch.revision:
                    await self._bookie.touch()
                if self._loop.time() >= self._listing_due_s and not self._must_list:
                    raise Interrupted(needs_listing=True)
            await asyncio.sleep(TOUCH_AFTER_S)

    async def _check_revision(self) -> None:
        """Raises Diverged if the store's revision is lower than the copy's."""
        copied = 0 if self._must_list else self._header.revision
        if (await self._metadata.range(self._keyspace.instance(), limit=1)).revision >= copied:
            return
        if (await compare_with_present(self._metadata, self._keyspace)).revision < copied:  # A read may be stale.
            raise Diverged

    def _next_listing_s(self) -> float:
        """The bookies list at different times, because a listing delays their confirmations."""
        return self._loop.time() + LISTED_AGAIN_S * (1 + zlib.crc32(self._bookie_id.encode()) % 1000 / 1000)

    # Failures.

    async def _pause(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            log.warning(problem, bookie=self._bookie_id)
            await self._bookie.touch()
        await asyncio.sleep(PAUSE_S)

    async def _discard(self, failure: str) -> None:
        """Discards the copy if the store can replace it. Parts of a damaged copy may still be of use otherwise."""
        is_repeated = bool(self._failure)
        log.error("the copy of the metadata has failed", bookie=self._bookie_id, reason=failure)
        self.revision, self._failure, self._unusable_since_s = 0, failure, self._loop.time()
        with suppress(MetadataError, CopyFailed):
            instance = await self._metadata.get(self._keyspace.instance())
            if instance is not None and instance.value == encode_text(self._instance_id):
                await self._copy.clear()
        if is_repeated:
            await self._bookie.touch()
            await asyncio.sleep(FAILED_PAUSE_S)


_LOST = (
    "the metadata store has lost this bookie's cluster, or is older than the bookie's copy of it: rebuild it with "
    "`magnetar cluster restore --from-bookies`"
)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def _is_storable(key: str) -> bool:
    """Returns false for keys that only another program can have written."""
    return key.isprintable() or not any(letter in ("\0", LAST_KEY) or "\ud800" <= letter <= "\udfff" for letter in key)


def _text(item: KeyValue | None) -> str:
    return "" if item is None else item.value.decode(errors="replace")


def _number(item: KeyValue | None) -> int:
    return 0 if item is None else decode_counter(item.value)
