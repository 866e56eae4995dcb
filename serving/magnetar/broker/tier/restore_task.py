"""Restores a topic from an object store, by copying its objects into this cluster's own store.

1. The source store is listed. The restore checks that the ids of the topic's schemas have no other meaning in this
   cluster.
2. The topic's record is stored with `restoring` set, which hides the topic. If an interrupted restore left that record,
   it is written again. Every later transaction commits only if the record is unchanged, so the newest restore fences
   any earlier restore that is still running.
3. For each shard, ancestors first, a record is created before any object, because the sweeper deletes the objects of
   shards without a record. Each object is verified, copied and read back. The record then gets the range of objects.
4. The topic's description (see `descriptions.py`) is stored, and `restoring` is cleared, which makes the topic visible.

The source is only read, and two clusters never share an object. Nothing is deleted.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial

from magnetar.broker.tier.jobs import PROBLEMS_MAX, add_damage
from magnetar.broker.tier.replacements import ensure_writable, placeholders, salvaged, store_verified
from magnetar.broker.tier.restore import is_valid_layout, restored_shard, restoring_topic
from magnetar.broker.tier.restored_ids import with_original_ids
from magnetar.broker.tier.restored_schemas import RestoredSchemas
from magnetar.broker.tier.service import TierService
from magnetar.catalog.errors import already_exists, operation_refused
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.policy import policy_of
from magnetar.catalog.shard_history import PLAIN_IDS_END, shard_ids
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.offloading import beginning_with
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.codec import decode_policy, decode_topic, encode_policy, encode_shard, encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, Keyspace
from magnetar.metadata.model.levels import IDENTITY
from magnetar.metadata.model.records import Archive, ShardRecord, TopicLink, TopicRecord
from magnetar.metadata.store import MetadataStore, MetadataUnavailable, Put, unchanged
from magnetar.schema_registry.store import SchemaStore
from magnetar.tier.descriptions import encode_description
from magnetar.tier.discovery import DescribedTopic, described, find_folder, retained_shards, subject_form
from magnetar.tier.location import open_store
from magnetar.tier.names import TopicFolder, parse_name
from magnetar.tier.objects import DamagedObject, ObjectBuilder
from magnetar.tier.store import BrowsableStore
from magnetar.tier.survey import Gap, ShardObjects, Span
from magnetar.v1.archive_pb2 import ArchiveReport, RestoreTopicRequest
from magnetar.v1.tier_pb2 import ArchiveDescription, ArchiveHeader


@dataclass(frozen=True, slots=True)
class RestoreParts:
    """The parts of a broker that a restore uses. Schema subjects in `kafka_namespace` have no namespace prefix."""

    tier: TierService
    topics: TopicCatalog
    metadata: MetadataStore
    keyspace: Keyspace
    ids: IdBlocks
    kafka_namespace: str
    now_us: Callable[[], int]
    rng: random.Random


class TopicRestore:
    """One attempt to restore a topic."""

    def __init__(self, parts: RestoreParts, request: RestoreTopicRequest, report: ArchiveReport) -> None:
        self._parts = parts
        self._target = parts.tier.access
        self._request = request
        self._report = report
        self._key = parts.keyspace.topic(request.topic)
        self._revision = 0

    async def run(self) -> None:
        parts, request = self._parts, self._request
        self._report.topic = request.topic
        store, begun = open_store(request.source), await parts.topics.find(request.topic)
        source = await self._source(store, begun)
        old = decode_topic(source.description.topic.SerializeToString())
        if not is_valid_layout(old):
            raise DamagedObject("the archived topic description has an invalid layout: choose another description")
        description = self._with_new_subjects(source)
        schemas = RestoredSchemas(SchemaStore(parts.metadata, parts.keyspace), description)
        await schemas.check()
        shards = await retained_shards(store, source)
        self._report.objects_total = sum(span.next - span.first for _, span in shards)
        self._note_short_parents(old, {shard.shard_id: span for shard, span in shards})
        await parts.tier.ensure_store(dry_run=request.dry_run)
        if request.dry_run:
            for shard, span in shards:
                async for _ in self._objects(shard, span, 0):
                    pass
            return
        await ensure_writable(self._target, parts.rng)
        await schemas.store()
        topic = await self._begin(old, source, begun)
        folder = TopicFolder(self._target.record.store_id, topic.topic, topic.created_us)
        layout = {before.shard_id: after for before, after in zip(old.shards, topic.shards, strict=True)}
        origin = topic_origin(await parts.topics.geo.instance(), topic)
        finished: dict[int, ShardRecord] = {}
        for shard, span in shards:
            new = layout[shard.shard_id]
            await self._store_shard(restored_shard(topic, new, {}))
            rewrite = partial(with_original_ids, origin=origin, archived=replace(new, shard_id=shard.shard_id))
            target = await ShardObjects.listed(self._target, folder, new.shard_id)
            archive = await self._copy(shard, span, target, rewrite if topic.geo.archived_us else None)
            record = finished[new.shard_id] = restored_shard(topic, new, finished, archive)
            await self._store_shard(record)
            # Store a marker that says that earlier objects were trimmed. Otherwise readers of the store would report
            # them as missing.
            if archive.first:
                await self._create(folder.below_marker(new.shard_id, archive.first, record.log_start), b"")
        await self._finish(replace(topic, restoring=""), folder, description)

    async def _source(self, store: BrowsableStore, begun: StoredTopic | None) -> DescribedTopic:
        """Returns the description to restore from.

        An interrupted restore continues with the description that it began with.
        """
        request = self._request
        created_us = request.source_created_us if request.HasField("source_created_us") else None
        number = request.description if request.HasField("description") else None
        if begun is None:
            return await described(store, await find_folder(store, request.source_topic, created_us), number)
        if begun.record.deleting or (name := parse_name(begun.record.restoring)) is None:
            raise already_exists("topic", request.topic)
        is_same = created_us in (None, name.folder.created_us) and number in (None, name.number)
        if not is_same or name.folder.topic != request.source_topic:
            raise operation_refused(
                "an unfinished restore from another source has this name: delete the topic, or choose another name "
                f"(topic=`{request.topic}` source=`{begun.record.restoring}`)"
            )
        return await described(store, name.folder, name.number)

    def _with_new_subjects(self, source: DescribedTopic) -> ArchiveDescription:
        description = deepcopy(source.description)
        for version in description.versions:
            if form := subject_form(version.subject, source.folder.topic):
                version.subject = form.format(self._request.topic.removeprefix(f"{self._parts.kafka_namespace}/"))
        return description

    def _note_short_parents(self, old: TopicRecord, spans: dict[int, Span]) -> None:
        """Reports gaps between the last archived offset of a shard's parents and the shard's first offset.

        The store does not show whether such messages were lost or were dropped by retention.
        """
        for shard in old.shards:
            span, ends = spans[shard.shard_id], [spans[one].end_offset for one in shard.parents if one in spans]
            is_comparable = span.messages and span.first == 0 and 0 < len(ends) == len(shard.parents)
            if is_comparable and max(ends) < span.start_offset and len(self._report.problems) < PROBLEMS_MAX:
                self._report.problems.append(
                    f"the archive lacks the offsets {max(ends)} to {span.start_offset - 1}, which precede shard "
                    f"{shard.shard_id}: unless retention has dropped them, objects of its parents are missing"
                )

    # --- records ---

    async def _begin(self, old: TopicRecord, source: DescribedTopic, begun: StoredTopic | None) -> TopicRecord:
        if begun is None:
            # New messages must not get the original ids of restored messages.
            lowest = max((one for one in shard_ids(old) if one < PLAIN_IDS_END), default=0) + 1
            ids = [await self._parts.ids.next_id(COUNTER_SHARD, at_least=lowest) for _ in old.shards]
            policy = decode_policy(source.description.policy.SerializeToString())
            name = source.folder.description(source.number)
            topic = restoring_topic(old, policy, self._request.topic, ids, self._parts.now_us(), name)
            if not await feature_blocker(self._parts.metadata, self._parts.keyspace, IDENTITY):
                topic = replace(topic, geo=TopicLink(archived_us=old.geo.archived_us or old.created_us))
        else:
            topic, self._revision = begun.record, begun.mod_revision
        self._revision = await self._commit(Put(self._key, encode_topic(topic)))
        return topic

    async def _store_shard(self, record: ShardRecord) -> None:
        """Stores a shard's record. No broker opens the shards of a hidden topic, so there is no other writer."""
        await self._commit(Put(self._parts.keyspace.shard(record.shard_id), encode_shard(record)))

    async def _commit(self, put: Put) -> int:
        result = await self._parts.metadata.txn([unchanged(self._key, self._revision)], [put])
        if not result.succeeded:
            raise operation_refused(
                f"another request has created, deleted or restored the topic meanwhile (topic=`{self._request.topic}`)"
            )
        return result.revision

    async def _finish(self, topic: TopicRecord, folder: TopicFolder, description: ArchiveDescription) -> None:
        description.topic.ParseFromString(encode_topic(topic))
        description.policy.ParseFromString(encode_policy(policy_of(topic, {})))
        await self._create(folder.description(1), encode_description(description))
        try:
            self._parts.topics.written(StoredTopic(topic, await self._commit(Put(self._key, encode_topic(topic)))))
        except MetadataUnavailable:
            # Check whether the transaction took effect. If it did and this call failed anyway, the client's second
            # attempt would report that the topic already exists.
            with suppress(MetadataUnavailable):
                if (stored := await self._parts.topics.find(topic.topic)) is not None and stored.record == topic:
                    return
            raise

    # --- objects ---

    async def _copy(
        self,
        source: ShardObjects,
        span: Span,
        target: ShardObjects,
        rewrite: Callable[[bytes | memoryview], bytes] | None,
    ) -> Archive:
        """Copies a shard's objects in order.

        Each object is verified before the next is copied, so after an interrupted attempt only the last copied object
        has to be verified again.
        """
        last_copied = max(target.numbers, default=-1)
        archive = Archive(span.next, span.next, end_offset=span.end_offset, topic_created_us=target.folder.created_us)
        async for header, builder in self._objects(source, span, last_copied, target):
            if builder is not None:
                builder.header.topic, builder.header.shard_id = target.folder.topic, target.shard_id
                if rewrite is not None:
                    await asyncio.to_thread(builder.rewrite, rewrite)
                await self._create(target.name(header.number), await asyncio.to_thread(builder.encode))
            archive = replace(
                archive if archive else beginning_with(archive, header),
                next=header.number + 1,
                end_time_us=header.last_time_us,
                end_bytes=header.bytes_before + header.payload_bytes,
            )
        if last_copied >= archive.next:
            raise self._source_changed(target.name(last_copied))
        return archive

    async def _objects(
        self, shard: ShardObjects, span: Span, verified_below: int, target: ShardObjects | None = None
    ) -> AsyncIterator[tuple[ArchiveHeader, ObjectBuilder | None]]:
        """Yields the header of each restored object, and its content unless the target has a verified copy."""
        async for found in shard.walk(span):
            part = found.span if isinstance(found, Gap) else Span.of(found.header)
            if isinstance(found, Gap):
                self._accept_loss(shard, part, found.reason, part.messages)
                # Only a gap between two objects needs placeholders. A gap at either end only shortens the archive.
                if (before := found.before) and found.after:
                    byte_range = range(before.bytes_before + before.payload_bytes, found.after.bytes_before)
                    for builder in placeholders(part, before, before.last_time_us, byte_range):
                        yield builder.header, builder
            elif target is not None and part.first < verified_below and target.between(part.first, part.next):
                yield found.header, None
            else:
                copy = await salvaged(shard, found)
                if copy.damage:
                    self._accept_loss(shard, part, copy.damage, copy.lost_messages)
                yield found.header, copy.builder
            self._report.objects += part.next - part.first
            self._report.messages += part.messages
            self._report.size_bytes += 0 if isinstance(found, Gap) else found.header.payload_bytes

    def _accept_loss(self, shard: ShardObjects, span: Span, reason: str, messages: int) -> None:
        if not self._request.accept_loss:
            raise DamagedObject(
                f"{reason}: put back a copy and restore again, or restore without its messages with --accept-loss "
                f"(object=`{shard.name(span.first)}`)"
            )
        add_damage(self._report, shard.name(span.first), reason, span.next - span.first, messages)

    async def _create(self, name: str, data: bytes) -> None:
        await ensure_writable(self._target, self._parts.rng)
        if not await store_verified(self._target, name, data):
            raise self._source_changed(name)

    def _source_changed(self, name: str) -> Exception:
        return operation_refused(
            f"a copied object does not match the source: delete the topic and restore it again (object=`{name}`)"
        )
