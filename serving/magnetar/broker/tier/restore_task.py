"""Restores a topic from an object store, by copying its objects into this cluster's own store.

1. The source store is listed. The restore checks that the ids of the topic's schemas have no other meaning in this
   cluster.
2. The topic is stored, but hidden (see `hidden_topic.py`).
3. For each shard, ancestors first, a record is created before any object, because the sweeper deletes the objects of
   shards without a record. Each object is verified, copied and read back. The record then gets the range of objects.
4. The topic's description (see `descriptions.py`) is stored, and `restoring` is cleared, which makes the topic visible.

The source is only read, and two clusters never share an object. Nothing is deleted.
"""

from dataclasses import replace
from functools import partial

from magnetar.broker.tier.hidden_topic import HiddenTopic, RestoreParts
from magnetar.broker.tier.jobs import PROBLEMS_MAX
from magnetar.broker.tier.object_copies import ObjectCopies
from magnetar.broker.tier.replacements import ensure_writable
from magnetar.broker.tier.restore import (
    RESET_FROM_ARCHIVE,
    archived_policy,
    is_valid_layout,
    reset_settings,
    restored_shard,
    restoring_topic,
)
from magnetar.broker.tier.restored_ids import with_original_ids
from magnetar.broker.tier.restored_schemas import RestoredSchemas, with_new_subjects
from magnetar.catalog.errors import already_exists, operation_refused
from magnetar.catalog.geo_topics import topic_origin
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.metadata.model.codec import decode_policy, decode_topic, encode_policy, encode_shard, encode_topic
from magnetar.metadata.model.records import ShardRecord, TopicLink, TopicRecord
from magnetar.metadata.store import Put
from magnetar.schema_registry.store import SchemaStore
from magnetar.tier.descriptions import encode_description
from magnetar.tier.discovery import DescribedTopic, described, find_folder, retained_shards
from magnetar.tier.location import open_store
from magnetar.tier.names import TopicFolder, parse_name
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import BrowsableStore
from magnetar.tier.survey import ShardObjects, Span
from magnetar.v1.archive_pb2 import ArchiveReport, RestoreTopicRequest
from magnetar.v1.tier_pb2 import ArchiveDescription


class TopicRestore:
    """One attempt to restore a topic."""

    def __init__(self, parts: RestoreParts, request: RestoreTopicRequest, report: ArchiveReport) -> None:
        self._parts = parts
        self._target = parts.tier.access
        self._request = request
        self._report = report
        self._hidden = HiddenTopic(parts, request.topic)
        self._copies = ObjectCopies(self._target, parts.rng, report, accepts_loss=request.accept_loss)

    async def run(self) -> None:
        parts, request = self._parts, self._request
        self._report.topic = request.topic
        store, begun = open_store(request.source), await self._hidden.find(request.topic)
        source = await self._source(store, begun)
        old = decode_topic(source.description.topic.SerializeToString())
        if not is_valid_layout(old):
            raise DamagedObject("the archived topic description has an invalid layout: choose another description")
        description = with_new_subjects(source.description, source.folder.topic, request.topic, parts.kafka_namespace)
        schemas = RestoredSchemas(SchemaStore(parts.metadata, parts.keyspace), description)
        await schemas.check()
        shards = await retained_shards(store, source)
        self._report.objects_total = sum(span.next - span.first for _, span in shards)
        self._note_short_parents(old, {shard.shard_id: span for shard, span in shards})
        self._report.reset_settings.update(reset_settings(old.policy, RESET_FROM_ARCHIVE))
        await parts.tier.ensure_store(dry_run=request.dry_run)
        if request.dry_run:
            for shard, span in shards:
                async for _ in self._copies.objects(shard, span, 0):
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
            archive = await self._copies.copy(shard, span, target, rewrite if topic.geo.archived_us else None)
            record = finished[new.shard_id] = restored_shard(topic, new, finished, archive)
            await self._store_shard(record)
            # Store a marker that says that earlier objects were trimmed. Otherwise readers of the store would report
            # them as missing.
            if archive.first:
                await self._copies.create(folder.below_marker(new.shard_id, archive.first, record.log_start), b"")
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
            ids = await self._hidden.new_shard_ids(old)
            policy = archived_policy(old.policy, decode_policy(source.description.policy.SerializeToString()))
            name = source.folder.description(source.number)
            topic = restoring_topic(old, policy, self._request.topic, ids, self._parts.now_us(), name)
            topic = replace(topic, geo=TopicLink(archived_us=old.geo.archived_us or old.created_us))
        else:
            topic = begun.record
        topic = await self._hidden.with_sources(topic, old)
        await self._hidden.store([topic])
        return topic

    async def _store_shard(self, record: ShardRecord) -> None:
        await self._hidden.commit([Put(self._parts.keyspace.shard(record.shard_id), encode_shard(record))])

    async def _finish(self, topic: TopicRecord, folder: TopicFolder, description: ArchiveDescription) -> None:
        description.topic.ParseFromString(encode_topic(topic))
        description.policy.ParseFromString(encode_policy(policy_of(topic, {})))
        await self._copies.create(folder.description(1), encode_description(description))
        await self._hidden.reveal([topic])
