"""Finishes the restore of a backup file without losing what the bookies have stored since the backup.

The bookies are stopped during a restore, so the command cannot know what the file lacks. Unless the operator accepts a
loss, it leaves the restore *pending*: the store has the file's records, but no instance id, and all servers wait.

1. Each bookie that starts freezes its copy of the metadata, and describes it in the store.
2. The bookie with the newest copy waits for the other bookies. After STRAGGLERS_S it continues without them if they are
   fewer than an ack quorum, because one of the described copies then has every change that was relied on.
3. If the file is at least as new as that copy, the bookie stores the instance id. Otherwise it replaces the records
   with an exact rebuild from its own copy (`rebuilding.py`).

A bookie with a still newer copy may arrive during step 3, and do the same. Each result has all confirmed messages, and
the key `restored` lets only one of them finish. Writing that key again also ends the pending state.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from magnetar.bookie.metadata_copy.choosing import awaited_bookies, newest
from magnetar.bookie.metadata_copy.rebuilding import Options, Sources, lowest_ack_quorum, rebuild
from magnetar.ledger.transport.copy_rpc import CopyRpc, CopyUnavailable
from magnetar.metadata.model.codec import encode_text, parse_record
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, DeletePrefix, MetadataStore, Put, unchanged
from magnetar.v1.bookie_pb2 import CopyStatus, ReadCopyRequest, ReadCopyResponse

STRAGGLERS_S = 30.0


@dataclass(frozen=True, slots=True)
class _Pending:
    """A pending restore. `backup` describes the file like a copy, and `conditions` hold while it stays pending."""

    backup: CopyStatus
    copies: dict[str, CopyStatus]
    conditions: list[Compare]


class PendingRestore:
    """One bookie's part in a pending restore. `own` describes `copy`, which follows no store meanwhile."""

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, copy: CopyRpc, own: CopyStatus, now_us: Callable[[], int]
    ) -> None:
        self._store, self._keyspace = store, keyspace
        self._copy, self._own, self._now_us = copy, own, now_us
        self._ack_quorum = 0
        self._awaited: list[str] = []
        self._awaited_since_s = 0.0

    async def advance(self) -> str:
        """Takes the next step. Returns what the restore waits for, or "" if no restore of this cluster is pending.

        Raises BackupError, BackupUnusable, CopyUnavailable, DamagedRecord, MetadataError or OSError.
        """
        pending = await self._read()
        if pending is None or pending.backup.header.instance_id != self._own.header.instance_id:
            return ""
        name, copies = self._own.bookie_id, pending.copies
        if name not in copies:
            copies[name] = await self._copy.freeze(True)
            described = Put(self._keyspace.pending_copy(name), copies[name].SerializeToString())
            await self._store.txn(pending.conditions, [described])
        latest = newest(copies.values())
        awaited = awaited_bookies(pending.backup, copies)
        if latest.bookie_id == name and await self._may_go_on(awaited):
            await self._finish(pending)
            return "the restore is finishing"
        if not awaited:
            return f"the restore waits for the bookie with the newest metadata (bookie=`{latest.bookie_id}`)"
        return (
            "the restore waits for bookies that may have messages from after the backup: start them, or if they are "
            f"lost, run `magnetar cluster restore` again with --accept-loss (bookies=`{', '.join(awaited)}`)"
        )

    async def _read(self) -> _Pending | None:
        keys = self._keyspace
        mark = await self._store.get(keys.restored())
        found = {item.key: item for item in (await self._store.range(keys.pending_prefix())).items}
        backup = found.pop(keys.pending_backup(), None)
        if mark is None or backup is None or backup.mod_revision < mark.mod_revision:
            return None
        copies = [parse_record(CopyStatus, item.value) for item in found.values()]
        conditions = [unchanged(item.key, item.mod_revision) for item in (mark, backup)]
        return _Pending(parse_record(CopyStatus, backup.value), {one.bookie_id: one for one in copies}, conditions)

    async def _may_go_on(self, awaited: list[str]) -> bool:
        now_s = asyncio.get_running_loop().time()
        if awaited != self._awaited:
            self._awaited, self._awaited_since_s = awaited, now_s
        if not awaited or now_s < self._awaited_since_s + STRAGGLERS_S:
            return not awaited
        self._ack_quorum = self._ack_quorum or await lowest_ack_quorum(self._copy, self._keyspace)
        return len(awaited) < self._ack_quorum

    async def _finish(self, pending: _Pending) -> None:
        keys = self._keyspace
        if newest([pending.backup, *pending.copies.values()]) is pending.backup:
            instance = Put(keys.instance(), encode_text(pending.backup.header.instance_id))
            await self._store.txn(pending.conditions, [instance, DeletePrefix(keys.pending_prefix())])
            return
        calls: Mapping[str, CopyRpc] = {
            name: self._copy if name == self._own.bookie_id else _Described(status)
            for name, status in pending.copies.items()
        }
        sources = Sources(list(calls), calls.__getitem__, lambda _: "")
        await rebuild(self._store, sources, Options(has_servers=False), now_us=self._now_us())


@dataclass(frozen=True, slots=True)
class _Described:
    """Implements `CopyRpc` for another bookie's copy, which that bookie has frozen and described."""

    status: CopyStatus

    async def describe(self) -> CopyStatus:
        return self.status

    async def freeze(self, frozen: bool) -> CopyStatus:
        return self.status

    async def read(self, request: ReadCopyRequest) -> ReadCopyResponse:
        raise CopyUnavailable("only `magnetar cluster restore --from-bookies` can read this bookie's copy")
