"""Adds the merged ledgers that a restored backup lacks, from a bookie's copy of the metadata (see `relinking.py`).

The command that restores a backup cannot ask the bookies, because they are stopped. Each bookie therefore does this at
its first start after the restore, before its copy follows the restored store and before brokers can use the bookie. A
broker that already owns a shard notices the change at its next transaction, and opens the shard again.
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import structlog

from magnetar.bookie.metadata_copy.relinking import Page, Step, extension, merged_since_backup, replacement
from magnetar.ledger.transport.copy_rpc import CopyRpc, CopyUnavailable, read_versions
from magnetar.metadata.model.codec import DamagedRecord, decode_ledger, decode_page, decode_shard, encode_ledger
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import LedgerRecord, Segment
from magnetar.metadata.store import KeyValue, MetadataStore, Put
from magnetar.metadata.txns.shards import (
    ShardChange,
    ShardSnapshot,
    commit_txn,
    outside_keys,
    parse_snapshot,
    snapshot_after,
)
from magnetar.runtime.bounded import bounded_map

CONFLICTS_MAX = 1000
"""How often the work on one shard starts again because another bookie or a broker has changed the shard."""
LEDGERS_PER_STEP = 16
EVER_US = 1

log = structlog.get_logger("magnetar.bookie")


class _Conflict(Exception):
    """The shard's records have changed since they were read."""


async def relink_merged(copy: CopyRpc, store: MetadataStore, keyspace: Keyspace, instance_id: str) -> None:
    """Does nothing unless a backup was restored since the copy last followed the store. Raises MetadataError."""
    if await store.get(keyspace.restored()) is None or await store.get(keyspace.exact_since()) is not None:
        return
    status, restore_id = await copy.describe(), await store.get(keyspace.restore_id())
    if status.problem or status.header.instance_id != instance_id or restore_id is None:
        return
    if restore_id.value == status.header.restore_id.encode():
        return

    async def relink(shard_id: int) -> None:
        try:
            await _Shard(copy, store, keyspace, shard_id, merged[shard_id]).relink()
        except (CopyUnavailable, DamagedRecord) as error:
            log.warning("the merged segments of a shard were not restored", shard=shard_id, reason=str(error))

    try:
        merged = await _merged_ledgers(copy, keyspace)
    except CopyUnavailable as error:
        log.warning("the bookie cannot look for merged segments that the backup lacks", reason=str(error))
        return
    # Each bookie has its own order, so that they share the work.
    await bounded_map(relink, sorted(merged, key=lambda shard_id: zlib.crc32(f"{status.bookie_id}{shard_id}".encode())))


async def _merged_ledgers(copy: CopyRpc, keyspace: Keyspace) -> dict[int, dict[int, LedgerRecord]]:
    """Returns the last record of each merged ledger, by shard. Bookies may still keep a ledger that was deleted."""
    found: dict[int, dict[int, LedgerRecord]] = {}
    async for version in read_versions(copy, keyspace.ledgers_prefix(), at_us=EVER_US, all_versions=True):
        with suppress(DamagedRecord):
            if (ledger := decode_ledger(version.value)).merged is not None:
                found.setdefault(ledger.shard_id, {})[ledger.ledger_id] = ledger
    return found


class _Shard:
    _snapshot: ShardSnapshot

    def __init__(
        self,
        copy: CopyRpc,
        store: MetadataStore,
        keyspace: Keyspace,
        shard_id: int,
        ledgers: Mapping[int, LedgerRecord],
    ) -> None:
        self._copy = copy
        self._store = store
        self._keyspace = keyspace
        self._shard_id = shard_id
        self._ledgers = dict(ledgers)
        self._pages: Sequence[Page] = ()
        self._ledgers_per_step = LEDGERS_PER_STEP
        self._steps = 0

    async def relink(self) -> None:
        for _ in range(CONFLICTS_MAX):
            with suppress(_Conflict):
                await self._attempt()
                if self._steps:
                    log.info("linked merged segments that the backup lacks", shard=self._shard_id)
                return
        log.warning("the merged segments of a shard were not restored", shard=self._shard_id, reason="too many changes")

    async def _attempt(self) -> None:
        keys, shard_id = self._keyspace, self._shard_id
        snapshot = parse_snapshot(keys, shard_id, (await self._store.range(keys.shard_prefix(shard_id))).items)
        if snapshot is None or not (merged := merged_since_backup(snapshot.record, self._ledgers.values())):
            return
        self._snapshot, record = snapshot, snapshot.record
        numbers = range(record.first_page, record.first_page + record.pages)
        pages = await bounded_map(self._store.get, [keys.page(shard_id, number) for number in numbers])
        self._pages = [decode_page(page.value) for page in pages if page is not None]
        if len(self._pages) < record.pages:
            raise _Conflict
        deleted, closed_later = await self._fate_of_open_ledgers()
        await self._repeat(lambda: extension(self._snapshot.record, self._pages, merged, closed_later, deleted))
        for whole in merged:
            await self._repeat(partial(self._replacement, whole))

    def _replacement(self, whole: Segment) -> Step | None:
        return replacement(self._snapshot.record, self._pages, whole, self._ledgers_per_step)

    async def _repeat(self, next_step: Callable[[], Step | None]) -> None:
        """Each step replaces a segment, dissolves a page or uses another merged ledger, so the steps end."""
        while (step := next_step()) is not None:
            await self._commit(step)

    async def _fate_of_open_ledgers(self) -> tuple[list[int], list[Segment]]:
        """Returns the arguments `deleted` and `closed_later` of `extension`."""
        keys, record = self._keyspace, self._snapshot.record
        if not (next_id := record.next_ledger):
            return [], []
        if await self._copied(keys.ledger(next_id)) or await self._copied(keys.shard_ledger(self._shard_id, next_id)):
            return [], []
        lists = [decode_shard(value).segments for value in await self._copied(keys.shard(self._shard_id))]
        lists += map(decode_page, await self._copied(keys.pages_prefix(self._shard_id)))
        closed = [one for listed in lists for one in listed if one.messages and one.ledger_id in self._snapshot.ledgers]
        for segment in closed:
            for value in await self._copied(keys.ledger(segment.ledger_id)):
                self._ledgers[segment.ledger_id] = decode_ledger(value)
        return [next_id], [segment for segment in closed if segment.ledger_id in self._ledgers]

    async def _copied(self, prefix: str) -> list[bytes]:
        return [version.value async for version in read_versions(self._copy, prefix)]

    async def _commit(self, step: Step) -> None:
        keys, before = self._keyspace, self._snapshot
        linked = None if step.linked is None else replace(self._ledgers[step.linked.ledger_id], copy=None)
        change = self._change(step, linked)
        wanted = outside_keys(keys, before, change) + ([] if linked is None else [keys.ledger(linked.ledger_id)])
        outside: dict[str, KeyValue | None] = dict(zip(wanted, await bounded_map(self._store.get, wanted), strict=True))
        try:
            txn = commit_txn(keys, before, change, outside, b"")
            if linked is not None and not change.put_ledgers and outside[keys.ledger(linked.ledger_id)] is None:
                txn.replace_record(keys.ledger(linked.ledger_id), 0, encode_ledger(linked))
                txn.operations += [Put(keys.index(bookie, linked.ledger_id), b"") for bookie in sorted(linked.roles())]
            txn.checked()
        except ValueError as error:
            if self._ledgers_per_step == 1:
                raise DamagedRecord(str(error)) from error
            self._ledgers_per_step //= 2  # The ledgers have so many bookies that their index keys do not fit.
            return
        result = await self._store.txn(txn.compares, txn.operations)
        if not result.succeeded:
            raise _Conflict
        self._snapshot, self._pages = snapshot_after(keys, before, txn, result.revision), step.pages
        self._steps += 1

    def _change(self, step: Step, linked: LedgerRecord | None) -> ShardChange:
        before, record = self._snapshot, step.record
        # A backup that was made during the merge has the new ledger as unfinished, and a takeover would delete it.
        put = (linked,) if linked is not None and linked.ledger_id in before.ledgers else ()
        if put and record.compaction.next_ledger == put[0].ledger_id:
            record = replace(record, compaction=replace(record.compaction, next_ledger=0))
        sample = linked or next(iter(self._ledgers.values()))  # Only the id and the shard of a deleted ledger matter.
        pages = enumerate(zip(self._pages, step.pages, strict=False), record.first_page)
        return ShardChange(
            record,
            put_ledgers=put,
            delete_ledgers=tuple(replace(sample, ledger_id=ledger_id) for ledger_id in step.unlinked),
            put_pages=tuple((number, new) for number, (old, new) in pages if new is not old),
            delete_pages=tuple(range(record.first_page + record.pages, record.first_page + before.record.pages)),
        )
