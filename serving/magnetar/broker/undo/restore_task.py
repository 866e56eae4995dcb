"""Restores a topic to an earlier time, by copying its old ledgers into a new topic. `restore.py` says what is copied.

1. `survey.py` finds the source's shards, subscriptions and ledgers, and the messages that bookies have given up. A dry
   run ends here, and so does a loss that was not accepted.
2. The new topic is stored, but hidden (see `tier/hidden_topic.py`). Bookies keep the source that its record names.
3. Each shard gets its messages. The copy waits while the disks are too full, and stops if its source is erased.
4. Each shard gets its cursors. Under its former name, the topic also gets the offsets of Kafka groups and the state of
   its producers. That state is dropped if any message is missing, because a resend would count as a duplicate.
5. One transaction makes the topic and its schedule visible, with the former settings that drop none of its messages.

With `merge`, the restore has first taken the name from the topic that had it (see `reused_names/replacement.py`).
"""

import asyncio
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from magnetar.broker.tier.descriptions import add_schemas
from magnetar.broker.tier.hidden_topic import HiddenTopic
from magnetar.broker.tier.jobs import add_loss, add_notice
from magnetar.broker.tier.kept_settings import kept_settings, with_settings
from magnetar.broker.tier.restore import reset_settings
from magnetar.broker.tier.restored_schemas import RestoredSchemas, with_new_subjects
from magnetar.broker.undo import space
from magnetar.broker.undo.cursors import encoded_state
from magnetar.broker.undo.groups import GroupOffsets
from magnetar.broker.undo.later_topics import can_merge, note_later_topics, with_later_topics
from magnetar.broker.undo.new_shard import NewShard, Writing
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.producers import restored_producers
from magnetar.broker.undo.restore import has_same_shards, hidden_topic, restored_subscription
from magnetar.broker.undo.schedules import former_shards
from magnetar.broker.undo.shard_copy import OpenTransactions, ShardCopier
from magnetar.broker.undo.survey import OldTopic, ShardPlan, Survey, check_accepted, note_pauses
from magnetar.catalog.errors import operation_refused, too_many_changes, topic_name
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.policy import policy_of, rules_of
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.managed_log.errors import UploadBlocked
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import decode_producer, decode_subscription, encode_subscription
from magnetar.metadata.model.keyspace import COUNTER_SUBSCRIPTION
from magnetar.metadata.model.records import (
    FormerShard,
    LayoutShard,
    PlacementPolicy,
    ShardRecord,
    TopicPurpose,
    TopicRecord,
)
from magnetar.metadata.model.undo import MERGING
from magnetar.metadata.store import MetadataError, Put, unchanged
from magnetar.node.authorization import Caller
from magnetar.node.rpc import RpcError
from magnetar.schema_registry.store import SchemaStore
from magnetar.tier.store import StoreError
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.common_pb2 import ERROR_REASON_ALREADY_EXISTS
from magnetar.v1.tier_pb2 import ArchiveDescription
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from magnetar.wire.names import pipeline_of, restored_name, schedule_of

CHECK_S = 1.0
"""How often a copy checks whether it was cancelled, or its source was erased."""
WITH_GAPS = "!"
"""Ends the mark of a copy that lacks messages. A later attempt does not read the copied part again."""
_NO_PRODUCERS = "named producers and idempotency keys start afresh, so a message that is sent again is stored again"


def mark_of(request: RestoreTopicAtRequest) -> str:
    """Returns the value of `restoring` for the new topic. A copy must not continue one that has other messages."""
    mark = f"{request.source_topic}@{request.at_us}#{request.subscription}".removesuffix("#")
    if request.only or request.former_filter or request.last_positions:
        mark += f"#{zlib.crc32(request.only.encode())}"
    return mark + MERGING * request.merge


class TopicRestoreAt:
    """One attempt to restore a topic."""

    def __init__(self, parts: UndoParts, request: RestoreTopicAtRequest, caller: Caller, report: ArchiveReport) -> None:
        self._undo, self._parts = parts, parts.common
        self._request = request
        self._caller = caller
        self._report = report
        self._mark = mark_of(request)
        self._has_former_name = request.topic == request.source_topic
        self._limits = parts.common.topics.topic_limits
        self._hidden = HiddenTopic(parts.common, request.topic)
        self._news: list[TopicRecord] = []
        """The stored records of the new topic and its schedule."""
        self._kept_settings = set[str]()
        """The settings that the new topic gets back from its source when it is revealed."""
        self._check_at_s = 0.0

    async def run(self) -> None:
        request, report = self._request, self._report
        await self.check_target()
        survey = Survey(self._undo, request.at_us, last_positions=request.last_positions)
        olds = await survey.topic(request.source_topic, request.topic, merges=request.merge)
        if request.merge:
            olds[0] = await with_later_topics(self._undo, survey, olds[0])
            note_later_topics(olds[0], report)
        survey.note_repeats(report)
        for old in olds:
            is_schedule = old.record.purpose is TopicPurpose.SCHEDULE
            report.subscriptions.extend(() if is_schedule else [record.name for record in old.subscriptions])
            for plan in old.shards:
                source, cursors = plan.source, plan.cursors.cursors.values()
                if is_schedule:
                    report.scheduled_messages += sum(one.backlog(source.end_offset + plan.shift) for one in cursors)
                else:
                    report.messages += source.end_offset - source.start_offset - sum(source.missing.values())
        await self.copy(olds)

    async def copy(self, olds: Sequence[OldTopic]) -> None:
        """Copies a topic, and its schedule if that follows. Call `check_target` first."""
        request, parts, report = self._request, self._parts, self._report
        report.topic = request.topic
        if olds[1:]:
            self._news += await self._begun(topic_name(schedule_of(request.topic)))
        policies = await parts.topics.policies.over(request.topic)
        former = policy_of(replace(olds[0].record, topic=request.topic), policies)
        placement = former.placement
        schemas = await self._schemas()
        await schemas.check()
        self.note_losses(olds)
        self._note_space(olds, placement)
        note_pauses(report, request.topic, olds[0].subscriptions, parts.now_us())
        groups = GroupOffsets(self._undo, olds[0], report, accepts_loss=request.accept_loss)
        if not request.subscription:
            contents = olds[0].contents(parts.now_us(), has_former_name=self._has_former_name)
            has_default = rules_of(replace(olds[0].record, topic=request.topic), policies).has_default
            default_us = self._undo.default_retention_us() if has_default else 0
            self._kept_settings = kept_settings(former.keeping, contents, default_us)
            await self._note_differences(olds, groups)
        if request.dry_run:
            async with self._limits.admit(request.topic, self._creator(olds[0])):
                return
        if report.problems:
            check_accepted(request, report.problems[0])
        await schemas.store()
        await self._begin(olds)
        if report.problems:
            await self._note_gap()
        if self._has_former_name:
            await groups.restore(self._news[0], is_final=False)
        writing = Writing(self._undo, self._hidden, placement, partial(self._checkpoint, olds[0].record))
        shards = await self._write(writing, olds)
        if self._has_former_name:
            await groups.restore(self._news[0], is_final=True)
        await self._reveal(olds, shards)
        report.size_bytes = report.size_bytes_total

    # --- step 1 ---

    async def check_target(self) -> None:
        """Raises RpcError unless the new name is free, or has an interrupted attempt of this restore."""
        self._news = await self._begun(topic_name(self._request.topic))

    async def _begun(self, topic: str) -> list[TopicRecord]:
        await self._parts.topics.geo.read(namespace_of(topic))
        if self._parts.topics.geo.of_topic(topic) is not None:
            raise operation_refused(
                "a topic cannot be restored into a replicated namespace: choose a name in another namespace with --as "
                f"(topic=`{topic}`)"
            )
        if (stored := await self._hidden.find(topic)) is None:
            return []
        if stored.record.deleting or not stored.record.restoring:
            if self._request.merge and self._request.dry_run:
                return []
            raise _name_in_use(stored.record, self._request)
        if stored.record.restoring.removesuffix(WITH_GAPS) != self._mark:
            raise _other_attempt(topic)
        return [stored.record] if stored.record.shards else []

    async def _schemas(self) -> RestoredSchemas:
        """Subjects outlive their topic, so the present ones are copied to the new name."""
        parts, source, description = self._parts, self._request.source_topic, ArchiveDescription()
        await add_schemas(description, parts.metadata, parts.keyspace, source.removeprefix(f"{parts.kafka_namespace}/"))
        renamed = with_new_subjects(description, source, self._request.topic, parts.kafka_namespace)
        return RestoredSchemas(SchemaStore(parts.metadata, parts.keyspace), renamed)

    def note_losses(self, olds: Sequence[OldTopic]) -> None:
        for source in (source for old in olds for source in old.sources):
            for text, messages in source.losses:
                add_loss(self._report, text, messages)

    def _note_space(self, olds: Sequence[OldTopic], placement: PlacementPolicy) -> None:
        report, ledgers = self._report, self._undo.ledgers
        sources = [source for old in olds for source in old.sources]
        size_bytes = sum(part.size_bytes for source in sources for part in source.ranges)
        bookies, replicas = ledgers.bookies.registered(), ledgers.replication(placement).replicas.write_quorum
        report.size_bytes_total = size_bytes + sum(source.archived_bytes for source in sources)
        report.needed_disk_bytes = size_bytes * replicas
        if (free_bytes := space.free_bytes(bookies)) is not None:
            report.free_disk_bytes = free_bytes
        if self._request.dry_run and not space.fits(bookies, size_bytes, replicas):
            add_notice(report, "the copy does not fit on the disks now, so it would wait: add bookies, or delete data")

    async def _note_differences(self, olds: Sequence[OldTopic], groups: GroupOffsets) -> None:
        """Reports in what the new topic differs from its source, apart from lost messages."""
        request, report, old = self._request, self._report, olds[0].record
        if old.purpose is not TopicPurpose.SCHEDULE:
            reset = reset_settings(old.policy)
            report.reset_settings.update({name: reset[name] for name in reset.keys() - self._kept_settings})
        if request.dry_run or not self._has_former_name:
            await groups.preview(will_restore=self._has_former_name)
        if any(one.has_named_producers for one in olds) and (report.problems or not self._has_former_name):
            add_notice(report, _NO_PRODUCERS)
        if not self._has_former_name and any(pipeline_of(one.name) for one in olds[0].subscriptions):
            add_notice(report, f"a pipeline cannot read the copy: its log says what it lacks of {old.topic}")
        if old.exclusivity.is_exclusive:
            add_notice(report, "the topic accepts every producer, until one claims exclusive access again")
        if report.scheduled_messages and not self._has_former_name and not olds[0].is_deleted:
            add_notice(
                report,
                f"the restored schedule publishes to {request.topic}: cancelled messages stay cancelled in "
                f"{request.source_topic}, and the others become due in both topics",
            )
        if not (self._has_former_name or self._hides_from_patterns(old) or old.purpose):
            add_notice(
                report,
                f"a consumer whose topic pattern matches {request.topic} receives its messages too, which "
                "--hide-from-patterns prevents",
            )

    def _hides_from_patterns(self, old: TopicRecord) -> bool:
        was_hidden = self._has_former_name and old.hidden_from_patterns
        return self._request.hide_from_patterns or bool(self._request.subscription) or was_hidden

    # --- step 2 ---

    def _creator(self, old: OldTopic) -> Caller | None:
        """Returns the caller if the restore adds a topic that counts toward the limits."""
        return None if self._news or old.record.purpose is TopicPurpose.SCHEDULE else self._caller

    async def _begin(self, olds: Sequence[OldTopic]) -> None:
        """Stores the hidden topic. Under a topic limit, it counts again if another broker has created a topic."""
        for _ in range(CAS_ATTEMPTS):
            if await self._try_begin(olds):
                return
        raise too_many_changes("topic", self._request.topic)

    async def _try_begin(self, olds: Sequence[OldTopic]) -> bool:
        parts, name, first = self._parts, self._request.topic, olds[0].record
        async with self._limits.admit(name, self._creator(olds[0])) as admission:
            news, compares, now_us = list(self._news), list(admission.compares), parts.now_us()
            for old, topic in () if news else zip(olds, (name, schedule_of(name)), strict=False):
                ids = await self._hidden.new_shard_ids(old.record)
                news.append(hidden_topic(old.record, topic, ids, now_us, self._mark))
            if len(news) < len(olds) or not all(map(has_same_shards, (old.record for old in olds), news)):
                raise _source_changed(name)
            created_by = admission.created_by or news[0].created_by
            news[0] = await self._hidden.with_sources(replace(news[0], created_by=created_by), first)
            if first.purpose is TopicPurpose.SCHEDULE:  # A deletion of its topic must find the schedule.
                stored = await parts.topics.read(first.source)
                compares.append(unchanged(parts.keyspace.topic(first.source), stored.mod_revision))
            if not await self._hidden.try_store(news, compares, admission.operations):
                return False
        self._news = news
        return True

    # --- steps 3 and 4 ---

    async def _write(self, writing: Writing, olds: Sequence[OldTopic]) -> list[list[NewShard]]:
        pairs = list(zip(olds, self._news, strict=True))
        shards = [await self._write_messages(writing, old, new) for old, new in pairs]
        # If the topic were finished first, a later attempt would drop what the schedule has published in between.
        for (old, new), written in reversed(list(zip(pairs, shards, strict=True))):
            ids, reconnected = await self._write_subscriptions(old, new), await self._reconnected(old)
            for plan, shard in zip(old.shards, written, strict=True):
                if not shard.is_finished:
                    producers = await self._producers(plan, reconnected)
                    state = encoded_state(plan.cursors, ids, producers, shard.end_offset)
                    async with shard:
                        await shard.finish(state)
        return shards

    async def _write_messages(self, writing: Writing, old: OldTopic, new: TopicRecord) -> list[NewShard]:
        transactions = OpenTransactions(self._undo.owners, old.record.topic) if self._request.merge else None
        copier, shards = ShardCopier(self._parts, self._request, self._report, self._note_gap, transactions), []
        for plan, layout in zip(old.shards, new.shards, strict=True):
            async with await NewShard.open(writing, _empty_shard(new, layout, plan)) as shard:
                if not shard.is_finished:
                    if not plan.source.start_offset + plan.shift <= shard.end_offset <= plan.end_offset:
                        raise _other_attempt(self._request.topic)
                    await copier.copy(plan, shard, new)
            shards.append(shard)
        return shards

    async def _checkpoint(self, source: TopicRecord, waiting_for: str) -> None:
        self._report.waiting = waiting_for
        if (now_s := asyncio.get_running_loop().time()) >= self._check_at_s:
            self._check_at_s = now_s + CHECK_S
            await self._hidden.check()
            await self._check_not_erased(source)

    async def _check_not_erased(self, source: TopicRecord) -> None:
        erasure = await ClusterRecords(self._parts.metadata, self._parts.keyspace).erasure(source.topic)
        if erasure is not None and source.created_us <= erasure.until_us:
            stored = await self._parts.topics.find(source.topic)
            if stored is None or stored.record.is_hidden or stored.record.created_us != source.created_us:
                raise operation_refused(
                    "the topic was erased during the restore: erase the unfinished copy with `magnetar topics delete "
                    f"{self._request.topic} --erase`"
                )

    async def _note_gap(self) -> None:
        if self._has_former_name and not self._news[0].restoring.endswith(WITH_GAPS):
            self._news[0] = replace(self._news[0], restoring=self._mark + WITH_GAPS)
            await self._hidden.store(self._news[:1])

    async def _write_subscriptions(self, old: OldTopic, new: TopicRecord) -> dict[str, int]:
        """Returns the id of each subscription."""
        parts, prefix = self._parts, self._parts.keyspace.subscriptions_prefix(new.topic)
        items = listing.items(parts.metadata, prefix, at_least=self._hidden.revision)
        ids = {one.name: one.subscription_id async for item in items if (one := decode_subscription(item.value))}
        shards = {before.shard_id: after.shard_id for before, after in zip(old.record.shards, new.shards, strict=True)}
        for before in [record for record in old.subscriptions if record.name not in ids]:
            ids[before.name] = await parts.ids.next_id(COUNTER_SUBSCRIPTION)
            value = encode_subscription(restored_subscription(before, new.topic, ids[before.name], shards))
            await self._hidden.commit([Put(parts.keyspace.subscription(new.topic, before.name), value)])
        return ids

    async def _reconnected(self, old: OldTopic) -> set[bytes]:
        """Returns the ids of the named producers of the replaced topic, whose records the new topic takes over."""
        if not self._request.merge:
            return set()
        prefix = self._parts.keyspace.producers_prefix(old.record.topic)
        items = listing.items(self._parts.metadata, prefix, at_least=self._hidden.revision)
        return {decode_producer(item.value).producer_id async for item in items}

    async def _producers(self, plan: ShardPlan, reconnected: set[bytes]) -> list[bytes]:
        if not self._has_former_name:
            return []  # The id of a named producer is derived from the name of its topic.
        has_gaps = self._news[0].restoring.endswith(WITH_GAPS)
        chunks = None if has_gaps else await restored_producers(plan, reconnected)
        if chunks is None:
            add_notice(self._report, _NO_PRODUCERS)
        return chunks or []

    # --- step 5 ---

    async def _reveal(self, olds: Sequence[OldTopic], shards: Sequence[Sequence[NewShard]]) -> None:
        news, last = list(self._news), olds[-1]
        news[0] = replace(news[0], hidden_from_patterns=self._hides_from_patterns(olds[0].record))
        news[0] = with_settings(news[0], olds[0].record, self._kept_settings)
        if last.record.purpose is TopicPurpose.SCHEDULE:
            news[-1] = _with_former_shards(news[-1], last)
        if self._has_former_name:
            news[0] = _with_former_shards(news[0], olds[0])
        await self._check_not_erased(olds[0].record)
        await self._hidden.reveal(news)
        for shard in [shard for shard in shards[0] if shard.record.archive][:1]:
            with suppress(UploadBlocked, StoreError, MetadataError):  # The next upload also stores the description.
                await self._parts.tier.parts.prepare(shard.record)


def _with_former_shards(new: TopicRecord, old: OldTopic) -> TopicRecord:
    copied = [
        FormerShard(one.source.shard_id, one.source.end_offset, shard.shard_id, one.shift)
        for plan, shard in zip(old.shards, new.shards, strict=True)
        for one in (plan, *plan.later)
    ]
    return replace(new, former_shards=former_shards([*old.record.former_shards, *old.later_former_shards], copied))


def _empty_shard(topic: TopicRecord, shard: LayoutShard, plan: ShardPlan) -> ShardRecord:
    source = plan.source
    return ShardRecord(
        shard.shard_id,
        topic.topic,
        shard.state,
        0,
        None,
        shard.first_slot,
        shard.last_slot,
        parents=shard.parents,
        start_offset=source.start_offset + plan.shift,
        created_us=topic.created_us,
        floor_time_us=max(source.past.last.floor_time_us, source.past.then.archive.end_time_us),
        kept_from=min(source.past.then.kept_from, source.end_offset),
        added=shard.added,
        merged_at=source.past.last.merged_at,
    )


def _name_in_use(record: TopicRecord, request: RestoreTopicAtRequest) -> RpcError:
    cause = "the topic exists, because an earlier restore has finished or running clients have created it again"
    remedy = f"if it lacks the messages, choose a new name, such as --as {restored_name(record.topic)}"
    if record.topic == request.source_topic and can_merge(record.topic):
        remedy += ", or keep the messages of both with --merge"
    if request.subscription:
        cause = "the subscription's lost messages have to be copied, but a topic has the name of the copy"
    elif record.purpose is TopicPurpose.SCHEDULE and record.topic == request.source_topic:
        remedy = "delete this schedule too and repeat the command, which restores the messages of both"
    return RpcError(ERROR_REASON_ALREADY_EXISTS, f"{cause}: {remedy} (topic=`{record.topic}`)")


def _other_attempt(topic: str) -> RpcError:
    return operation_refused(
        "an unfinished restore with another source, time or layout has this name: run `magnetar topics cancel-restore "
        f"{topic}`, or choose another name"
    )


def _source_changed(topic: str) -> RpcError:
    """The shards that are already copied may lack messages that precede those of the new shards."""
    return operation_refused(
        "the unfinished restore cannot continue, because its source has new shards or a new schedule: run `magnetar "
        f"topics cancel-restore {topic}`, and then repeat the restore"
    )
