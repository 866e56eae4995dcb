"""Restores a topic to an earlier time, by copying its old ledgers into a new topic. `restore.py` says what is copied.

1. The history of the metadata, which bookies keep, gives the source's shards, subscriptions and ledgers. A survey finds
   the messages that bookies have given up. A dry run ends here, and so does a loss that was not accepted.
2. The new topic's record is stored with `restoring` set, which hides the topic. If an interrupted attempt left that
   record, it is written again, which fences that attempt. The subscriptions follow.
3. Each shard gets its archived objects, then its entries with their offsets and times, and last its cursors.
4. One transaction makes the topic and its schedule visible.

A scheduled message that was published since the restored time is in the new topic, and not in its schedule. While the
source is in use, the schedule is therefore read and written first. A message that becomes due in between is then
published twice, whereas the opposite order would lose it.

The source is only read. Linking its ledgers instead of copying them would race with the bookies' garbage collectors.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from magnetar.broker.tier.descriptions import add_schemas
from magnetar.broker.tier.jobs import PROBLEMS_MAX
from magnetar.broker.tier.object_copies import ObjectCopies
from magnetar.broker.tier.restore_task import RestoreParts
from magnetar.broker.tier.restored_schemas import RestoredSchemas, with_new_subjects
from magnetar.broker.undo.cursors import Outcome, encoded_state, restored_cursors
from magnetar.broker.undo.entries import only_committed
from magnetar.broker.undo.history import History
from magnetar.broker.undo.new_shard import NewShard, Writing
from magnetar.broker.undo.old_ledgers import OldLedgers
from magnetar.broker.undo.old_shard import OldShard
from magnetar.broker.undo.restore import (
    Life,
    OffsetRange,
    has_same_shards,
    hidden_schedule,
    hidden_topic,
    next_life,
    restored_subscription,
)
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.policy import policy_of
from magnetar.catalog.shard_history import PLAIN_IDS_END, shard_ids
from magnetar.catalog.topic_cache import StoredTopic
from magnetar.catalog.topic_limits import TopicLimits
from magnetar.ledger.client import LedgerClient
from magnetar.managed_log.errors import UploadBlocked
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import decode_subscription, encode_subscription, encode_topic
from magnetar.metadata.model.keyspace import COUNTER_SHARD, COUNTER_SUBSCRIPTION
from magnetar.metadata.model.records import LayoutShard, ShardRecord, SubscriptionRecord, TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Put, absent, unchanged
from magnetar.node.authorization import Caller
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.schema_registry.store import SchemaStore
from magnetar.tier.names import TopicFolder
from magnetar.tier.store import StoreError
from magnetar.tier.survey import ShardObjects
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.common_pb2 import ERROR_REASON_ALREADY_EXISTS
from magnetar.v1.tier_pb2 import ArchiveDescription
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from magnetar.wire.entry import EntryKind
from magnetar.wire.names import restored_name, schedule_of

SubscriptionPairs = Sequence[tuple[SubscriptionRecord, SubscriptionRecord]]


@dataclass(frozen=True, slots=True)
class UndoParts:
    """The parts of a broker that a restore uses."""

    common: RestoreParts
    ledgers: LedgerClient
    settings: LogSettings


@dataclass(frozen=True, slots=True)
class _OldTopic:
    record: TopicRecord
    subscriptions: Sequence[SubscriptionRecord]
    shards: Sequence[OldShard]


class TopicRestoreAt:
    """One attempt to restore a topic."""

    def __init__(self, parts: UndoParts, request: RestoreTopicAtRequest, caller: Caller, report: ArchiveReport) -> None:
        self._undo, self._parts = parts, parts.common
        self._request = request
        self._caller = caller
        self._report = report
        self._mark = f"{request.source_topic}@{request.at_us}"
        self._limits = TopicLimits(parts.common.metadata, parts.common.keyspace, parts.common.topics.limits)

    async def run(self) -> None:
        request, parts = self._request, self._parts
        self._report.topic = request.topic
        begun = await self._check_target(request.topic)
        olds = await self._survey()
        begun_schedule = await self._check_target(topic_name(schedule_of(request.topic))) if olds[1:] else None
        schemas = await self._schemas()
        await schemas.check()
        if request.dry_run:
            async with self._limits.admit(request.topic, self._caller):
                return
        if self._report.problems:
            self._check_accepted(self._report.problems[0])
        await schemas.store()
        news, revision = await self._begin(olds, begun, begun_schedule)
        placement = policy_of(news[0], await parts.topics.policies.over(request.topic)).placement
        fence = unchanged(parts.keyspace.topic(request.topic), revision)
        undo = self._undo
        writing = Writing(parts.metadata, parts.keyspace, parts.ids, undo.ledgers, undo.settings, placement, fence)
        archived: list[ShardRecord] = []
        for old, new in reversed(list(zip(olds, news, strict=True))):
            archived += [record for record in await self._write_topic(writing, old, new) if record.archive][:1]
        await self._finish(writing, [replace(new, restoring="") for new in news])
        for record in archived:
            with suppress(UploadBlocked, StoreError, MetadataError):  # The next upload also stores the description.
                await parts.tier.parts.prepare(record)
        self._report.size_bytes = self._report.size_bytes_total

    # --- step 1 ---

    async def _check_target(self, topic: str) -> StoredTopic | None:
        """Returns the record that an interrupted attempt has left, if there is one."""
        await self._parts.topics.geo.read(namespace_of(topic))
        if self._parts.topics.geo.of_topic(topic) is not None:
            raise operation_refused(
                "a topic cannot be restored into a replicated namespace: choose a name in another namespace with --as "
                f"(topic=`{topic}`)"
            )
        stored = await self._parts.topics.find(topic)
        if stored is not None and (stored.record.deleting or not stored.record.restoring):
            raise RpcError(
                ERROR_REASON_ALREADY_EXISTS,
                "the topic exists, and running clients may have created it again: choose a new name, such as "
                f"--as {restored_name(topic)} (topic=`{topic}`)",
            )
        if stored is not None and stored.record.restoring != self._mark:
            raise _other_attempt(topic)
        return stored

    async def _survey(self) -> list[_OldTopic]:
        """Returns the source, followed by its schedule if it had one, and fills in the report."""
        source, at_us, report = self._request.source_topic, self._request.at_us, self._report
        history = await self._open_history()
        life = await history.life(source, at_us)
        if life.record.purpose is TopicPurpose.SCHEDULE:
            raise invalid_argument(f"a schedule is restored with its topic: restore {life.record.source} instead")
        scheduling = next_life(await history.topic(schedule_of(source)), life.at_us, life.end_us)
        olds = []
        if scheduling is not None and scheduling.record.purpose is TopicPurpose.SCHEDULE:
            olds.append(await self._survey_topic(history, scheduling))
            for shard in olds[0].shards:
                report.scheduled_messages += await self._waiting(olds[0], shard)
            history = await self._open_history()
            life = await history.life(source, at_us)
        olds.insert(0, await self._survey_topic(history, life))
        report.subscriptions.extend(record.name for record in olds[0].subscriptions)
        for shard in olds[0].shards:
            report.messages += shard.end_offset - shard.start_offset - sum(shard.missing.values())
        for shard in (shard for old in olds for shard in old.shards):
            report.size_bytes_total += shard.archived_bytes + sum(map(_size_bytes, shard.ranges))
            for text, messages in shard.losses:
                self._note_loss(text, messages)
        return olds

    async def _open_history(self) -> History:
        return await History.open(
            self._parts.metadata, self._parts.keyspace, self._undo.ledgers.bookies, self._request.at_us
        )

    async def _survey_topic(self, history: History, life: Life) -> _OldTopic:
        parts, record = self._parts, life.record
        records = ClusterRecords(parts.metadata, parts.keyspace)
        ledgers = OldLedgers(self._undo.ledgers, records, history)
        subscriptions = await history.subscriptions(record.topic, life.at_us)
        pasts = [await history.shard(shard.shard_id, life.at_us) for shard in record.shards]
        if any(past.last.archive.next for past in pasts):
            await parts.tier.access.refresh()
        folder = TopicFolder(parts.tier.access.record.store_id, record.topic, record.created_us)
        shards = [OldShard(past, folder, ledgers, parts.tier.access) for past in pasts]
        for shard in shards:
            await shard.survey(life.at_us, needs_cursors=bool(subscriptions))
        return _OldTopic(record, subscriptions, shards)

    async def _waiting(self, schedule: _OldTopic, shard: OldShard) -> int:
        """Returns the number of scheduled messages that wait in a shard of the restored schedule."""
        layout, published = (
            schedule.record.shards[schedule.shards.index(shard)],
            (await shard.later_changes()).published(),
        )
        pairs = [(record, record) for record in schedule.subscriptions]
        table = restored_cursors(shard.cursors, shard.past.then, layout, pairs, shard.start_offset, published)
        return sum(cursor.backlog(shard.end_offset) for cursor in table.cursors.values())

    async def _schemas(self) -> RestoredSchemas:
        """Subjects outlive their topic, so the present ones are copied to the new name."""
        parts, source, description = self._parts, self._request.source_topic, ArchiveDescription()
        await add_schemas(description, parts.metadata, parts.keyspace, source.removeprefix(f"{parts.kafka_namespace}/"))
        renamed = with_new_subjects(description, source, self._request.topic, parts.kafka_namespace)
        return RestoredSchemas(SchemaStore(parts.metadata, parts.keyspace), renamed)

    def _note_loss(self, text: str, messages: int) -> None:
        self._report.lost_messages += messages
        if len(self._report.problems) < PROBLEMS_MAX:
            self._report.problems.append(text)

    def _check_accepted(self, problem: str) -> None:
        if not self._request.accept_loss:
            raise operation_refused(
                "not everything can be restored, because bookies are down or have given up deleted data: start them, "
                f"choose a later time, or restore the rest with --accept-loss; --dry-run lists the losses: {problem}"
            )

    # --- step 2 ---

    async def _begin(
        self, olds: Sequence[_OldTopic], begun: StoredTopic | None, begun_schedule: StoredTopic | None
    ) -> tuple[list[TopicRecord], int]:
        """Stores the hidden records, and returns them with their revision."""
        parts, name = self._parts, self._request.topic
        async with self._limits.admit(name, self._caller if begun is None else None) as admission:
            old, now_us = olds[0].record, parts.now_us()
            topic = begun.record if begun else hidden_topic(old, name, await self._shard_ids(old), now_us, self._mark)
            news = [replace(topic, created_by=admission.created_by or topic.created_by)]
            compares = [unchanged(parts.keyspace.topic(name), begun.mod_revision if begun else 0), *admission.compares]
            if begun_schedule is not None:
                news.append(begun_schedule.record)
            elif olds[1:] and begun is None:
                old = olds[1].record
                news.append(hidden_schedule(old, schedule_of(name), await self._shard_ids(old), topic))
                compares.append(absent(parts.keyspace.topic(schedule_of(name))))
            if len(news) < len(olds) or not all(map(has_same_shards, (old.record for old in olds), news)):
                raise _other_attempt(name)
            puts = [Put(parts.keyspace.topic(new.topic), encode_topic(new)) for new in news]
            result = await parts.metadata.txn(compares, [*puts, *admission.operations])
        if not result.succeeded:
            raise operation_refused(
                f"another request has created or deleted a topic meanwhile: try again (topic=`{name}`)"
            )
        return news, result.revision

    async def _shard_ids(self, old: TopicRecord) -> list[int]:
        # Copies from a peer or an archive keep their original ids, which new messages must not get.
        lowest = max((one for one in shard_ids(old) if one < PLAIN_IDS_END), default=0) + 1
        return [await self._parts.ids.next_id(COUNTER_SHARD, at_least=lowest) for _ in old.shards]

    async def _write_subscriptions(self, writing: Writing, old: _OldTopic, new: TopicRecord) -> SubscriptionPairs:
        keyspace, pairs = writing.keyspace, []
        items = listing.items(writing.store, keyspace.subscriptions_prefix(new.topic), at_least=writing.fence.revision)
        stored = {record.name: record async for item in items if (record := decode_subscription(item.value))}
        ids = {before.shard_id: after.shard_id for before, after in zip(old.record.shards, new.shards, strict=True)}
        for before in old.subscriptions:
            if (after := stored.get(before.name)) is None:
                after = restored_subscription(before, new.topic, await writing.ids.next_id(COUNTER_SUBSCRIPTION), ids)
                await writing.commit([Put(keyspace.subscription(new.topic, after.name), encode_subscription(after))])
            pairs.append((before, after))
        return pairs

    # --- step 3 ---

    async def _write_topic(self, writing: Writing, old: _OldTopic, new: TopicRecord) -> list[ShardRecord]:
        pairs, records = await self._write_subscriptions(writing, old, new), []
        for source, before, after in zip(old.shards, old.record.shards, new.shards, strict=True):
            shard = await NewShard.open(writing, _empty_shard(new, after, source))
            try:
                if not shard.is_finished:
                    await self._copy_messages(source, shard, new)
                    is_schedule = new.purpose is TopicPurpose.SCHEDULE
                    published = (await source.later_changes()).published() if is_schedule else None
                    table = restored_cursors(
                        source.cursors, source.past.then, before, pairs, source.start_offset, published
                    )
                    await shard.finish(encoded_state(table, source.end_offset))
            finally:
                await shard.abandon()
            records.append(shard.record)
        return records

    async def _copy_messages(self, source: OldShard, shard: NewShard, topic: TopicRecord) -> None:
        if source.archived is not None and not shard.record.archive:
            await self._copy_objects(source, shard, topic)
        resumed_at = shard.end_offset
        for part in source.ranges:
            if part.end <= resumed_at:
                self._report.size_bytes += _size_bytes(part)
            else:
                await self._copy_range(source, part._replace(first=max(part.first, resumed_at)), shard)
                await shard.roll_if_full()

    async def _copy_objects(self, source: OldShard, shard: NewShard, topic: TopicRecord) -> None:
        assert source.archived is not None
        tier, report, shard_id = self._parts.tier.access, self._report, shard.record.shard_id
        folder, messages, lost = (
            TopicFolder(tier.record.store_id, topic.topic, topic.created_us),
            report.messages,
            report.lost_messages,
        )
        copies = ObjectCopies(tier, self._parts.rng, report, accepts_loss=self._request.accept_loss)
        target = await ShardObjects.listed(tier, folder, shard_id)
        archive = await copies.copy(await source.objects(), source.archived, target, None)
        report.messages = messages - (report.lost_messages - lost)  # The survey has counted the others.
        if archive.first:  # Readers of the store would otherwise report the earlier objects as missing.
            await copies.create(folder.below_marker(shard_id, archive.first, archive.start_offset), b"")
        await shard.set_archive(archive)

    async def _copy_range(self, source: OldShard, part: OffsetRange, shard: NewShard) -> None:
        report, surveyed, missing = self._report, source.missing.get(part.first, 0), 0
        problem = f"messages are gone from the offsets {part.first} to {part.end - 1} (shard=`{source.shard_id}`)"
        async for payload, gone, is_rewritten in source.entries(part):
            missing += gone
            if payload[0] == EntryKind.TAGGED:
                payload, counts = only_committed(payload, (await source.later_changes()).outcome)
                missing += counts[Outcome.UNKNOWN]
                report.unsettled_messages += counts[Outcome.UNSETTLED]
                report.messages -= min(report.messages, counts[Outcome.ABORTED] + counts[Outcome.UNSETTLED])
            if missing > surveyed:
                self._check_accepted(problem)
            await shard.append(payload, is_rewritten=is_rewritten)
            report.size_bytes += len(payload)
        if missing > surveyed:
            self._note_loss(problem, missing - surveyed)
            report.messages -= min(report.messages, missing - surveyed)

    # --- step 4 ---

    async def _finish(self, writing: Writing, topics: Sequence[TopicRecord]) -> None:
        catalog = self._parts.topics
        try:
            revision = await writing.commit(
                [Put(writing.keyspace.topic(one.topic), encode_topic(one)) for one in topics]
            )
        except MetadataUnavailable:
            # If the transaction took effect, the client's second attempt would report that the topic already exists.
            with suppress(MetadataUnavailable):
                if (stored := await catalog.find(topics[0].topic)) is not None and stored.record == topics[0]:
                    return
            raise
        for topic in topics:
            catalog.written(StoredTopic(topic, revision))


def _empty_shard(topic: TopicRecord, shard: LayoutShard, source: OldShard) -> ShardRecord:
    return ShardRecord(
        shard.shard_id,
        topic.topic,
        shard.state,
        0,
        None,
        shard.first_slot,
        shard.last_slot,
        parents=shard.parents,
        start_offset=source.start_offset,
        created_us=topic.created_us,
        floor_time_us=max(source.past.last.floor_time_us, source.past.then.archive.end_time_us),
        kept_from=min(source.past.then.kept_from, source.end_offset),
        added=shard.added,
        merged_at=source.past.last.merged_at,
    )


def _size_bytes(part: OffsetRange) -> int:
    return sum(one.segment.bytes * (part.end - part.first) // one.segment.messages for one in part.sources[:1])


def _other_attempt(topic: str) -> Exception:
    return operation_refused(
        "an unfinished restore with another source, time or layout has this name: delete the topic, or choose another "
        f"name (topic=`{topic}`)"
    )
