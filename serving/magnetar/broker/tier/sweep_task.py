"""Sweeps the object store: deletes the objects of trimmed messages and deleted topics, by the rules in `sweep.py`.

A shard's objects are listed first, and its record is read afterwards and confirmed to be current by a transaction. A
shard's record is always created before its objects, so a shard that has objects but no record must have been deleted.
Shard ids and object numbers are never reused. A deletion is therefore still right if it is delayed, or if two brokers
sweep at once. Objects with unrecognised names are never deleted.

Objects that must be erased, by request or by their topic's policy, are deleted without the usual delay.
"""

import asyncio
from dataclasses import dataclass, field
from math import inf

from magnetar.broker.tier.sweep import Marker, outdated_descriptions, plan_sweep
from magnetar.managed_log.tier_access import CONFIRM_ATTEMPTS, TierAccess
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import DamagedRecord, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.undo import Fate
from magnetar.metadata.store import MetadataStore, MetadataUnavailable, absent, unchanged
from magnetar.tier.names import STAGED_SUFFIX, NameKind, TopicFolder, parse_name, topics_prefix
from magnetar.tier.store import ObjectInfo, StoreError, StoreUnavailable
from magnetar.wire.names import SCHEDULE_SUFFIX, is_name, schedule_of

FOREVER_US = 1 << 62
TOPIC_DEPTH = 3
"""A topic's objects are below the folders of its tenant, its namespace and its name."""


@dataclass(slots=True)
class _Listed:
    """The contents of a shard's folder or, if `shard_id` is 0, of a topic's folder of descriptions."""

    folder: TopicFolder
    shard_id: int
    objects: set[int] = field(default_factory=set)
    staged: set[int] = field(default_factory=set)
    markers: set[Marker] = field(default_factory=set)
    descriptions: dict[str, ObjectInfo] = field(default_factory=dict)


class Sweeper:
    """Sweeps the objects of one cluster."""

    def __init__(self, tier: TierAccess, metadata: MetadataStore, keyspace: Keyspace) -> None:
        self._tier = tier
        self._metadata = metadata
        self._keyspace = keyspace
        self._failed_paths: dict[int, list[str]] = {}
        """The folders in which the last sweep failed, under the number of the claim at that time."""

    async def sweep(self) -> None:
        """Sweeps all topics once. Raises StoreError, MetadataError or DamagedRecord.

        A failure in one folder is raised after the other folders have been swept. Until the next claim, further calls
        retry only the folders that failed.
        """
        # A marker's age is measured at the time of the last successful claim (`claims.py`), not at the current time.
        # Otherwise a cluster that was suspended for a day could delete objects on resuming, before its next claim
        # reveals that a copy of the cluster uses the store.
        old_us = self._tier.record.held_us - int(self._tier.settings.keep_deleted_s * 1e6)
        await self._tier.check_identity()
        claim, root = self._tier.record.held_claim, topics_prefix(self._tier.record.store_id)
        paths, failed = self._failed_paths.pop(claim, [""]), list[str]()
        failure: Exception | None = None
        while paths:
            path = paths.pop()
            try:
                if path.count("/") < TOPIC_DEPTH:
                    paths += [f"{path}{name}/" for name in await self._tier.folders(root + path) if is_name(name)]
                else:
                    await self._sweep_topic(root + path, old_us)
            except (StoreError, DamagedRecord) as error:
                failure = failure or error
                failed.append(path)
                # A pause or an outage affects all folders, so it ends the sweep.
                self._check_writable()
                await self._tier.check_identity()
        if failure is not None:
            self._failed_paths = {claim: failed}
            raise failure

    async def erase(self, topic: str) -> bool:
        """Sweeps an erased topic and its schedule, and returns whether they are gone. Raises as `sweep` does."""
        await self._tier.check_identity()
        is_empty = True
        for name in (topic, schedule_of(topic)):
            prefix = f"{topics_prefix(self._tier.record.store_id)}{name}/"
            await self._sweep_topic(prefix, 0)
            for folder in {listed.folder for listed in await self._folders(prefix)}:
                is_empty = is_empty and not await self._is_erased(folder, by_policy=False)
        return is_empty

    async def _sweep_topic(self, prefix: str, old_us: int) -> None:
        """Sweeps all topics that have had one name."""
        folders = await self._folders(prefix)
        erased = {folder for folder in sorted({one.folder for one in folders}) if await self._is_erased(folder)}
        await self._sweep_folders(folders, old_us)
        if erased:  # The first round has created their markers.
            await self._sweep_folders([one for one in await self._folders(prefix) if one.folder in erased], FOREVER_US)

    async def _sweep_folders(self, folders: list[_Listed], old_us: int) -> None:
        """A topic keeps a description as long as it has objects."""
        with_objects = {one.folder for one in folders if one.shard_id and await self._sweep_shard(one, old_us)}
        for listed in folders:
            if not listed.shard_id:
                await self._sweep_descriptions(listed, old_us, has_objects=listed.folder in with_objects)

    async def _is_erased(self, folder: TopicFolder, *, by_policy: bool = True) -> bool:
        records = ClusterRecords(self._metadata, self._keyspace)
        found = await self._metadata.get(self._keyspace.topic(folder.topic))
        topic = None if found is None else decode_topic(found.value)
        if topic is not None and topic.created_us == folder.created_us and not topic.deleting:
            return by_policy and await records.fate(topic) is Fate.ERASE
        for name in sorted({folder.topic, folder.topic.removesuffix(SCHEDULE_SUFFIX)}):
            if (
                not name.endswith("/")
                and (erasure := await records.erasure(name))
                and folder.created_us <= erasure.until_us
            ):
                return True
        return False

    async def _folders(self, prefix: str) -> list[_Listed]:
        folders: dict[tuple[TopicFolder, int], _Listed] = {}
        async for found in self._tier.list(prefix):
            await asyncio.sleep(0)
            if (name := parse_name(found.name)) is None:
                continue
            if (key := (name.folder, name.shard_id)) not in folders:
                folders[key] = _Listed(*key)
            listed = folders[key]
            if name.kind is NameKind.OBJECT:
                listed.objects.add(name.number)
            elif name.kind is NameKind.STAGED:
                listed.staged.add(name.number)
            elif name.kind is NameKind.DESCRIPTION:
                listed.descriptions[found.name] = found
            else:
                below = inf if name.kind is NameKind.DELETED else name.number
                listed.markers.add(Marker(below, found.created_us, found.name))
        return [folders[key] for key in sorted(folders)]

    async def _sweep_shard(self, listed: _Listed, old_us: int) -> bool:
        """Sweeps a shard's folder, and returns whether objects remain in it."""
        folder, shard_id = listed.folder, listed.shard_id
        stored, is_restored = await self._read(self._keyspace.shard(shard_id))
        if stored is None:
            first, marker = inf, folder.deleted_marker(shard_id)
        else:
            record = decode_shard(stored)
            first, marker = record.archive.first, folder.below_marker(shard_id, record.archive.first, record.log_start)
            if record.topic != folder.topic:
                return True  # A copy of this cluster has used the same shard id.
        # A staged replacement may be the only copy of its object, so it is kept for as long as that object would be.
        numbers = sorted(listed.objects | listed.staged)
        plan = plan_sweep(numbers, sorted(listed.markers), first, old_us, is_restored=is_restored)
        for contradicted in plan.contradicted:
            await self._delete(contradicted.name)
        if plan.marks:
            self._check_writable()
            await self._tier.create(marker, b"")
        for number in plan.objects:
            if number in listed.staged:
                await self._delete(folder.object(shard_id, number) + STAGED_SUFFIX)
            if number in listed.objects:
                await self._delete(folder.object(shard_id, number))
        for finished in plan.finished:
            await self._delete(finished.name)
        return len(plan.objects) < len(numbers)

    async def _sweep_descriptions(self, listed: _Listed, old_us: int, *, has_objects: bool) -> None:
        stored, is_restored = await self._read(self._keyspace.topic(listed.folder.topic))
        exists = stored is not None and decode_topic(stored).created_us == listed.folder.created_us
        descriptions = sorted(listed.descriptions.values())
        times = [found.created_us for found in descriptions]
        count = 0 if is_restored else outdated_descriptions(times, old_us, is_needed=exists or has_objects)
        for found in descriptions[:count]:
            await self._delete(found.name)

    async def _read(self, key: str) -> tuple[bytes | None, bool]:
        """Returns the current value of a key, and whether the metadata is marked as restored.

        The read is confirmed by a transaction that also requires the tier record to be unchanged. That condition fails
        if the metadata store was emptied or replaced while this broker ran.
        """
        metadata, keyspace = self._metadata, self._keyspace
        for _ in range(CONFIRM_ATTEMPTS):
            _, same_tier = await self._tier.confirm()
            is_restored = await metadata.get(keyspace.restored()) is not None
            found = await metadata.get(key)
            compares = [same_tier, unchanged(key, 0 if found is None else found.mod_revision)]
            if not is_restored:
                compares.append(absent(keyspace.restored()))
            if (await compare_with_present(metadata, keyspace, *compares)).succeeded:
                return None if found is None else found.value, is_restored
        raise MetadataUnavailable(f"a metadata record kept changing during the search for unused objects (key=`{key}`)")

    def _check_writable(self) -> None:
        if not self._tier.may_write:
            raise StoreUnavailable(
                "tiering was paused, or the broker has not recently verified that only this cluster uses the store"
            )

    async def _delete(self, name: str) -> None:
        self._check_writable()
        await self._tier.delete(name)
