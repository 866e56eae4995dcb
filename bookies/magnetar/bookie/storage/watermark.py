"""Detects a metadata store, or a bookie's disk, that has returned to a snapshot.

Such a store lacks the newest ledgers, so the bookie would delete them. Each bookie therefore has a *watermark*: a
number that it increases first in the metadata store and then on its own disk. It does so when it starts and stops, when
a ledger is created, fenced or deleted here, and in each garbage collection. A store with a lower watermark than the
disk has gone back. No other server writes the number, so such a store never catches up, whatever its revisions are.

A disk is at most one increase behind the store. If it is further behind, the disk has gone back, and may lack entries
and fences that the bookie has acknowledged. The bookie then starts with an incomplete store (see `cookies.py`).

`magnetar cluster restore` makes old metadata safe, and stores a new random *restore id*. A bookie accepts any watermark
under an id that it has never seen. It remembers the earlier ids, which identify snapshots from before a restore.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import structlog

from magnetar.bookie.storage.cookies import OLD_METADATA
from magnetar.bookie.storage.entry_store import WATERMARK, EntryStore
from magnetar.metadata.cluster.instance import ForeignStore
from magnetar.metadata.cluster.linearizable import READS_MAX, compare_with_present, read_present
from magnetar.metadata.model.codec import DamagedRecord, decode_counter, decode_text, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Cookie
from magnetar.metadata.store import Compare, MetadataError, MetadataStore, MetadataUnavailable, Put, unchanged

PAUSE_S = 0.1
"""The pause after an increase, which limits the writes while many ledgers are created."""
RETRY_S = 1.0
LAST_INCREASE_S = 1.0
"""How long a bookie that is stopping waits for the metadata store."""
RESTORES_MAX = 1_000

log = structlog.get_logger("magnetar.bookie")


class OldMetadata(MetadataError):
    """The metadata store has lost changes that this bookie has seen."""


class Seen(NamedTuple):
    """The watermark on a bookie's disk, and the restore ids that the bookie has seen, with the newest one last."""

    number: int = 0
    restores: tuple[bytes, ...] = ()

    def is_ahead_of(self, number: int, restore: bytes) -> bool:
        """Compares with a metadata store. `restore` is empty if the store was never restored."""
        *earlier, current = b"", *self.restores
        return number < self.number if restore == current else restore in earlier

    def lag_behind(self, number: int, restore: bytes) -> int:
        """Returns how many increases of a metadata store are missing. A restore makes that unknown, which gives 0."""
        return number - self.number if restore == (b"", *self.restores)[-1] else 0

    def after(self, number: int, restore: bytes) -> Seen:
        is_new = restore and restore not in self.restores
        return Seen(number, (*self.restores, restore)[-RESTORES_MAX:] if is_new else self.restores)


def encode_seen(seen: Seen) -> bytes:
    return b" ".join((encode_counter(seen.number), *seen.restores))


def decode_seen(data: bytes) -> Seen:
    number, *restores = data.split(b" ")
    return Seen(decode_counter(number), tuple(restores))


def _on_disk(entries: EntryStore) -> Seen:
    return decode_seen(entries.meta[WATERMARK]) if WATERMARK in entries.meta else Seen()


async def is_disk_behind(entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace, bookie_id: str) -> bool:
    """Returns whether the bookie's disk has returned to a snapshot. Raises MetadataUnavailable."""
    if WATERMARK not in entries.meta:
        return False
    stored = await read_present(metadata, keyspace, keyspace.watermark(bookie_id))
    restore = await metadata.get(keyspace.restore_id())
    with suppress(DamagedRecord):  # `Watermark.check` reports the damage.
        number = decode_counter(stored.value) if stored else 0
        if (lag := _on_disk(entries).lag_behind(number, restore.value if restore else b"")) > 1:
            log.warning(
                "the data directory has returned to a snapshot, so it counts as incomplete", bookie=bookie_id, lag=lag
            )
            return True
    return False


class Watermark:
    """Compares and increases the watermark of one bookie.

    Args:
        save: Stores a record on the bookie's disk, and returns whether it did.
        is_full: Returns whether the disk is so full that a write could fail.
    """

    def __init__(
        self,
        entries: EntryStore,
        metadata: MetadataStore,
        keyspace: Keyspace,
        cookie: Cookie,
        save: Callable[[str, bytes], Awaitable[bool]],
        is_full: Callable[[], bool],
    ) -> None:
        self._entries = entries
        self._metadata = metadata
        self._keyspace = keyspace
        self._cookie = cookie
        self._save = save
        self._is_full = is_full
        self._key = keyspace.watermark(cookie.bookie_id)
        self._due = asyncio.Event()

    def increase_soon(self) -> None:
        self._due.set()

    async def check(self) -> None:
        """Raises OldMetadata if the store has gone back, and MetadataError or DamagedRecord if that is unknown."""
        self.increase_soon()
        await self._compare()

    async def run(self, stop_bookie: Callable[[str], object]) -> None:
        """Increases the watermark whenever that is due, until the store is found to have gone back."""
        while True:
            await self._due.wait()
            self._due.clear()
            try:
                is_done = await self._increase()
            except OldMetadata as error:
                stop_bookie(str(error))
                return
            except MetadataError, DamagedRecord:
                is_done = False  # The garbage collector reports the cause.
            if not is_done:
                self._due.set()
            await asyncio.sleep(PAUSE_S if is_done else RETRY_S)

    async def close(self) -> None:
        """Increases the watermark for the last time. `run` must have ended."""
        with suppress(MetadataError, DamagedRecord, TimeoutError):
            async with asyncio.timeout(LAST_INCREASE_S):
                if not await self._increase():  # The last write of `run` may have arrived in between.
                    await self._increase()

    async def _increase(self) -> bool:
        """Returns False if the attempt has to be repeated."""
        stored, conditions = await self._compare()
        if self._is_full():
            return False
        # The last increase may have reached only the store. A second one like it would look like a snapshot.
        is_one_behind = stored == (seen := _on_disk(self._entries))._replace(number=seen.number + 1)
        if is_one_behind and not await self._save(WATERMARK, encode_seen(stored)):
            return False
        higher = stored._replace(number=stored.number + 1)
        result = await self._metadata.txn(conditions, [Put(self._key, encode_counter(higher.number))])
        return result.succeeded and await self._save(WATERMARK, encode_seen(higher))

    async def _compare(self) -> tuple[Seen, list[Compare]]:
        """Returns the watermark in the store, and conditions that hold while it is unchanged."""
        keys = self._keyspace.instance(), self._keyspace.restore_id(), self._key
        for _ in range(READS_MAX):
            seen = _on_disk(self._entries)
            instance, restore, stored = found = [await self._metadata.get(key) for key in keys]
            if instance is None or decode_text(instance.value) != self._cookie.instance_id:
                raise ForeignStore(
                    "the metadata of this bookie's cluster is gone: run `magnetar cluster restore --from-bookies`"
                )
            conditions = [unchanged(key, one.mod_revision if one else 0) for key, one in zip(keys, found, strict=True)]
            number, restore_id = decode_counter(stored.value) if stored else 0, restore.value if restore else b""
            if not seen.is_ahead_of(number, restore_id):
                return seen.after(number, restore_id), conditions
            if (await compare_with_present(self._metadata, self._keyspace, *conditions)).succeeded:
                raise OldMetadata(f"{OLD_METADATA} (watermark=`{number}` seen=`{seen.number}`)")
        raise MetadataUnavailable(f"the metadata store keeps responding with old data: key=`{self._key}`")
