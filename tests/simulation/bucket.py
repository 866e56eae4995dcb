"""Simulates an object store, and checks every change of its objects and of the shards' archives.

The store loses requests and responses, applies requests long after their sender gave up or died, damages uploads, and
hangs. These rules are checked:

1. Each archive in a shard's record consists of intact objects that have exactly its offsets, and reaches the bookies.
2. No object changes, and no object in use is deleted or marked for deletion.
3. No object is deleted while the metadata is marked as restored.
4. A shard uploads nothing before its ancestors are archived, so that no key has a hole in the store.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import cache
from typing import Any, NoReturn

from simulation.entropy import EPOCH_S
from simulation.loop import Process
from simulation.moments import OF_TIERS
from simulation.world import World

from magnetar.managed_log.tier_access import TierSettings
from magnetar.metadata.model.codec import decode_shard
from magnetar.metadata.model.records import ShardRecord
from magnetar.tier.names import NameKind, TopicFolder, parse_name
from magnetar.tier.objects import DamagedObject, decode_object
from magnetar.tier.store import ObjectInfo, ObjectMissing, StoreError, StoreUnavailable

SETTINGS = TierSettings(keep_deleted_s=8, request_s=3, upload_s=4, poll_s=0.5, claim_s=3, survey_s=2, sweep_s=1)
COPY = "copy"
"""The process of a copy of the cluster. It may create markers, but must not get to delete anything."""


@cache
def offsets_of(data: bytes) -> tuple[int, int] | None:
    """Returns the range of offsets in an object, or None if it is damaged."""
    try:
        entries = list(decode_object(data)[1])
    except DamagedObject:
        return None
    return entries[0].info.first_offset, entries[-1].info.end_offset


class Bucket:
    """The store. `fault_rate` is the probability of each kind of fault, and reads do not find `hidden` objects."""

    def __init__(self, world: World, fail: Callable[[str], NoReturn]) -> None:
        self.world = world
        self.process = Process("bucket")
        self.rng = random.Random(f"bucket{world.suffix} {world.seed}")
        self.objects: dict[str, tuple[bytes, int]] = {}
        self.hidden: set[str] = set()
        # A restore copies the archive of a deleted topic, and fails if the sweep gets there first.
        self.keep_deleted_s = 60 if world.shape.keeps_deleted else SETTINGS.keep_deleted_s
        self.store_id = ""
        self.fault_rate = self.latency_s = 0.0
        self.is_frozen = self.is_restored = False
        self.uploads = self.reads = self.deletions = 0
        self.records: dict[int, ShardRecord] = {}
        self.retained_topics: set[str] = set()
        self._copied: dict[int, ShardRecord] = {}
        """The records that a rebuild goes back to. It may undo a trim that no bookie has copied, but no other."""
        self._fail = fail
        world.tier_settings = self.settings
        world.boundaries.on_shard = self._shard_changed
        world.boundaries.on_copied = self._copied.update
        world.moments.changes += OF_TIERS * 3

    @property
    def facts(self) -> str:
        return f"uploads={self.uploads} cold_reads={self.reads} swept={self.deletions}"

    def settings(self, process: Process) -> TierSettings:
        """Each process has its own part size, so that a new owner finds objects that end somewhere else."""
        store = SimulatedBucket(self, process)
        settings = replace(SETTINGS, keep_deleted_s=self.keep_deleted_s, open_store=lambda _: store)
        return replace(settings, part_bytes=self.rng.choice([2_000, 20_000, 1 << 20]))

    async def disturb(self, continues: Callable[[], bool]) -> None:
        while continues():
            self.fault_rate = self.rng.choice([0, 0.05, 0.2])
            self.is_frozen = self.rng.random() < 0.1
            await asyncio.sleep(4 * self.rng.random())
            self.remove_damaged_uploads()
        self.fault_rate, self.is_frozen = 0, False

    def _shard_changed(self, record: ShardRecord) -> None:
        before, self.records[record.shard_id] = self.records.get(record.shard_id, record), record
        is_unchanged = (before.archive, before.start_offset) == (record.archive, record.start_offset)
        before = self._copied.pop(record.shard_id, before)
        if record.state.name == "DELETING" or is_unchanged:
            return
        self.check_archive(record)
        if record.log_start < before.log_start or record.archive.first < before.archive.first:
            self._fail(f"archive: trimmed messages came back: {before} {record}")
        if record.topic in self.retained_topics and record.log_start:
            self._fail(f"retention: retained messages are in no tier: {record}")

    def record(self, shard_id: int) -> ShardRecord | None:
        """Returns the shard's current record."""
        found, server = [], self.world.metadata
        server.perform(lambda: server.store.get(self.world.keyspace.shard(shard_id)), lambda one, _: found.append(one))
        return None if found[0] is None else decode_shard(found[0].value)

    def names_of(self, record: ShardRecord) -> list[str]:
        folder = TopicFolder(self.store_id, record.topic, record.archive.topic_created_us)
        return [folder.object(record.shard_id, number) for number in range(record.archive.first, record.archive.next)]

    def check_archive(self, record: ShardRecord) -> None:
        offset = record.log_start
        for name in self.names_of(record):
            found = offsets_of(self.objects[name][0]) if name in self.objects else None
            if found is None or found[0] != offset:
                self._fail(f"archive: offset {offset} is not in its object: {name} has {found}")
            offset = found[1]
        if not record.log_start <= record.start_offset <= offset == record.archived_below:
            self._fail(f"archive: it does not reach the bookies: {record.archive} start_offset={record.start_offset}")

    def create(self, by: str, name: str, data: bytes, *, overwrites: bool = False) -> bool:
        if name in self.objects:
            if overwrites and name.endswith(".mgs") and data != self.objects[name][0]:
                self._fail(f"objects: {by} changed an object: {name}")
            return False
        parsed = parse_name(name)
        is_live = (
            parsed is not None and parsed.shard_id and not self.world.boundaries.lineages.restoring.get(parsed.shard_id)
        )
        if is_live and (record := self.record(parsed.shard_id)) is not None:
            if parsed.kind is NameKind.OBJECT:
                self.uploads += 1
                self._check_ancestors(record)
                if self.rng.random() < self.fault_rate / 2:
                    data = data[:-1] + bytes([data[-1] ^ 1])
            elif by != COPY and (parsed.kind is NameKind.DELETED or parsed.number > record.archive.first):
                self._fail(f"objects: {by} marked objects in use: {name}")
        self.objects[name] = data, int((EPOCH_S + self.world.loop.time()) * 1e6)
        return True

    def _check_ancestors(self, record: ShardRecord) -> None:
        for parent in filter(None, map(self.record, record.parents)):
            if parent.segments and parent.archived_below < parent.segments[-1].end_offset:
                self._fail(f"hole: shard {record.shard_id} was uploaded before its parent {parent.shard_id}")
            self._check_ancestors(parent)

    def read(self, name: str, start: int, length: int | None) -> bytes:
        if name not in self.objects or name in self.hidden:
            raise ObjectMissing(name)
        self.reads += start > 0 and length != 1
        return self.objects[name][0][start:][:length]

    def delete(self, by: str, name: str) -> None:
        parsed = parse_name(name)
        if self.objects.pop(name, None) is not None and parsed is not None and parsed.kind is NameKind.OBJECT:
            self.deletions += 1
            record = self.record(parsed.shard_id)
            if record is not None and parsed.number >= record.archive.first:
                self._fail(f"objects: {by} deleted an object in use: {name}")
            if self.is_restored:
                self._fail(f"objects: {by} deleted an object while the metadata was restored: {name}")

    def remove_damaged_uploads(self) -> None:
        """Does what health asks of an operator."""
        for name, (data, _) in list(self.objects.items()):
            if name.endswith(".mgs") and offsets_of(data) is None:
                del self.objects[name]


class SimulatedBucket:
    """The `ObjectStore` of one process."""

    def __init__(self, bucket: Bucket, process: Process) -> None:
        self._bucket = bucket
        self._process = process

    async def create(self, name: str, data: bytes) -> bool:
        return await self._ask("create", name, lambda: self._bucket.create(self._process.name, name, data))

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        return await self._ask("read", name, lambda: self._bucket.read(name, start, length))

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        def listing() -> Any:
            objects = self._bucket.objects.items()
            return sorted(ObjectInfo(name, len(data), at) for name, (data, at) in objects if name.startswith(prefix))

        for found in await self._ask("list", prefix, listing):
            yield found

    async def folders(self, prefix: str) -> Any:
        below = [found.name.removeprefix(prefix) async for found in self.list(prefix)]
        return sorted({name.partition("/")[0] for name in below if "/" in name})

    async def delete(self, name: str) -> None:
        await self._ask("delete", name, lambda: self._bucket.delete(self._process.name, name))

    async def _ask(self, operation: str, name: str, work: Callable[[], Any]) -> Any:
        bucket, world, rng = self._bucket, self._bucket.world, self._bucket.rng
        response = world.loop.create_future()

        def apply() -> None:
            try:
                result = work()
            except StoreError as error:
                result = error
            world.transcript.note(self._process.name, operation, "object", name.replace("0" * 15, ""))
            if name.endswith(".mgs"):
                world.moments.passed(self._process.name, f"{operation} object", applied=True)
            if rng.random() < bucket.fault_rate:
                result = StoreUnavailable("the response was lost")
            world.network.post("bucket", self._process, lambda: response.done() or response.set_result(result))

        if name.endswith(".mgs"):
            world.moments.passed(self._process.name, f"{operation} object", applied=False)
        if not bucket.is_frozen and rng.random() >= bucket.fault_rate / 2:
            delay_s = rng.choice([1, 3, 12]) if rng.random() < bucket.fault_rate else 0.03
            world.loop.call_later(bucket.latency_s + delay_s * rng.random(), apply, context=bucket.process.context)
        result = await response
        if isinstance(result, StoreError):
            raise result
        return result
