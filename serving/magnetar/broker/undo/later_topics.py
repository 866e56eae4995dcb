"""Plans how the messages of the *later topics* follow those of a restored topic.

A later topic was created under the name of the deleted one, usually by a client that kept running.

1. The restored topic has the layout of the deleted one. Its open shards get the later messages, oldest topic first, and
   parents before children. `shares.py` divides a shard whose keys belong in several.
2. A restored subscription receives all later messages, even those that it has acknowledged. They must follow its
   restored backlog, or an old value of a key would be the last one that it sees.
3. A subscription that only a later topic has keeps its position, and does not receive the restored messages.
4. The topic stays compacted if all of them were only compacted, because clients such as a mirror depend on that.
5. If a restored subscription also exists in the last later topic, a pause or a limit that was set there applies too.
"""

from collections.abc import Sequence
from dataclasses import replace

from magnetar.broker.compaction.partitioners import NATIVE, places_of
from magnetar.broker.tier.jobs import add_notice
from magnetar.broker.undo.backlog import acked_ranges
from magnetar.broker.undo.old_shard import OldShard
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import Life, Timed, next_life, with_controls
from magnetar.broker.undo.schedules import by_creation
from magnetar.broker.undo.shares import Share, partitioners_of
from magnetar.broker.undo.survey import OldTopic, ShardPlan, Survey
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.layout import open_shards
from magnetar.catalog.partitions import key_partitions
from magnetar.catalog.shard_history import shard_ids
from magnetar.managed_log.cursors.cursor import Cursor, CursorTable
from magnetar.metadata.model.controls import NO_CONTROLS, DeliveryControls
from magnetar.metadata.model.records import Anchor, Cleanup, ShardState, SubscriptionRecord, TopicRecord
from magnetar.metadata.model.undo import is_replaced
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.wire.names import PIPELINES_PREFIX, SCHEDULE_SUFFIX

SAMPLED_BATCHES = 16
"""The number of batches in each partition from which the partitioner is inferred."""
END_OF_TIME_US = 1 << 62


def can_merge(topic: str) -> bool:
    """The messages of two states of a pipeline do not add up to a state. A schedule has its own rules."""
    return not topic.startswith(PIPELINES_PREFIX) and not topic.endswith(SCHEDULE_SUFFIX)


def later_lives(versions: Sequence[Timed[TopicRecord]], deleted: TopicRecord) -> list[Life] | None:
    """Returns the topics that have had the name after the deleted one, or None if they may repeat its messages.

    If a later deletion was undone first, the restored topic stands for the topics from which it was copied.
    """
    lives, has_passed = list[Life](), False
    for own in by_creation(versions):
        records = [one.record for one in own if one.record is not None]
        if has_passed and (life := next_life(own, 0)) is not None:
            if any(one.restoring and not is_replaced(one) for one in records):
                copied = {one.former_id for one in life.record.former_shards}
                kept = [one for one in lives if copied.isdisjoint(shard_ids(one.record))]
                # The sources must be the most recent topics, or older messages would follow newer ones.
                if kept == lives or kept != lives[: len(kept)] or copied & shard_ids(deleted):
                    return None
                lives = kept
            # Clients such as a mirror create a topic first, and then set its policy.
            lives.append(life._replace(record=replace(life.record, policy=records[-1].policy)))
        has_passed = has_passed or any(one.created_us == deleted.created_us for one in records)
    return lives


def _with_later_controls(record: SubscriptionRecord, later: DeliveryControls, now_us: int) -> SubscriptionRecord:
    own = record.controls
    limited = (later if later.is_paused(now_us) else own).limited(
        later.rate_per_s or own.rate_per_s,
        later.concurrency or own.concurrency,
        later.fair or own.fair,
        later.per_key or own.per_key,
    )
    return with_controls(record, own.followed_by(limited))


async def with_later_topics(parts: UndoParts, survey: Survey, old: OldTopic) -> OldTopic:
    """Adds the later topics to the plan of a deleted one. It raises the errors of `Survey`."""
    topic, history = old.record.topic, await parts.history(None)
    if not old.is_deleted:
        raise operation_refused(f"the topic has not been deleted: leave out --merge (topic=`{topic}`)")
    lives = later_lives(await history.topic(topic), old.record)
    if lives is None:
        raise operation_refused(
            "the topic has already been restored since that time, so its messages would be repeated: choose a later "
            f"time, or restore it under another name with --as instead of --merge (topic=`{topic}`)"
        )
    partitioners = await _partitioners(old) if lives else NATIVE
    plans, sources, own, repeated = list(old.shards), list[OldShard](), list[SubscriptionRecord](), 0
    restored = {one.name for one in old.subscriptions}
    for life in lives:
        shards = await survey.shards(history, life, ())
        for shard in shards:
            await shard.select()
            repeated += sum(_acknowledged(one, shard) for one in await _cursors(shard) if one.name in restored)
        plans = [await _followed_by(plan, old.record, life.record, shards, partitioners) for plan in plans]
        sources += shards
        own = await history.subscriptions(topic, END_OF_TIME_US if life.end_us is None else life.end_us - 1)
    later, now_us = {one.name: one.controls for one in own}, parts.common.now_us()
    subscriptions = [_with_later_controls(one, later.get(one.name, NO_CONTROLS), now_us) for one in old.subscriptions]
    start = {"start": Anchor.EARLIEST, "layout_epoch": old.record.layout_epoch, "excluded_shards": ()}
    own = [replace(one, **start) for one in own if one.name not in restored]  # type: ignore[arg-type]
    for plan in plans:
        for record in own:
            await _add_cursor(plan.cursors, plan, record)
    is_divided = any(one.share and one.share.place is not None for plan in plans for one in plan.later)
    return replace(
        old,
        subscriptions=[*subscriptions, *own],
        shards=plans,
        later=sources,
        later_former_shards=[one for life in lives for one in life.record.former_shards],
        stays_compacted=all(
            one.policy.keeping.cleanup is Cleanup.COMPACT for one in (old.record, *(life.record for life in lives))
        ),
        repeated_messages=repeated,
        knows_keys=bool(partitioners) or not is_divided,
    )


def note_later_topics(old: OldTopic, report: ArchiveReport) -> None:
    report.merged_messages = sum(one.end_offset - one.start_offset - sum(one.missing.values()) for one in old.later)
    report.messages += report.merged_messages
    report.repeated_messages = old.repeated_messages
    if old.later:
        add_notice(
            report,
            "the topic was created again: its clients wait during the restore, and its messages follow the restored "
            "ones with new offsets and are delivered again",
        )
    if not old.knows_keys:
        add_notice(
            report,
            "the topic's producers use no known partitioner, so the newer messages of a key can be in another "
            "partition than its restored ones",
        )


async def _partitioners(old: OldTopic) -> int:
    if not old.record.partitions:
        return NATIVE
    places = places_of(old.record)
    found = partitioners_of(
        [
            (places[plan.source.shard_id], batch)
            for plan in old.shards
            for batch in await plan.source.last_batches(SAMPLED_BATCHES)
        ]
    )
    # Slots may fit a small sample by chance, but no producer of such a topic follows them.
    return found & ~NATIVE if key_partitions(old.record) else found


async def _followed_by(
    plan: ShardPlan, old: TopicRecord, later: TopicRecord, shards: Sequence[OldShard], partitioners: int
) -> ShardPlan:
    """Appends its share of one later topic to the plan of a shard."""
    targets, place = open_shards(old), None
    if plan.source.shard_id not in targets:
        return plan
    is_alike = _places(later) == _places(old) and key_partitions(later) == key_partitions(old)
    if is_alike and len(shards) == len(targets):
        own = open_shards(later)[targets.index(plan.source.shard_id)]
        shards = [one for one in shards if one.shard_id == own]
    elif len(targets) > 1:
        place = places_of(old)[plan.source.shard_id]
    for shard in shards:
        last = (plan.later or [plan])[-1]
        from_us = max(await last.source.end_time_us(), last.share.from_us if last.share else 0)
        shift, share = plan.end_offset - shard.start_offset, Share(from_us, place, partitioners)
        plan = replace(plan, later=[*plan.later, ShardPlan(shard, CursorTable(), shift, share=share)])
    return plan


def _places(record: TopicRecord) -> list[tuple[bool, int, int]]:
    return sorted((one.added, one.first_slot, one.last_slot) for one in record.shards if one.state is ShardState.OPEN)


async def _cursors(shard: OldShard) -> list[Cursor]:
    return list((await shard.later_changes()).table.cursors.values())


def _acknowledged(cursor: Cursor, shard: OldShard) -> int:
    return max(0, shard.end_offset - shard.start_offset - cursor.backlog(shard.end_offset))


async def _add_cursor(table: CursorTable, plan: ShardPlan, record: SubscriptionRecord) -> None:
    """Applies rule 3. The messages of the later topics in which the subscription has no cursor wait for it."""
    table.create(record.name, record.subscription_id, record.type, plan.source.end_offset, record.seeks)
    for later in plan.later:
        source = later.source
        for cursor in (one for one in await _cursors(source) if one.subscription_id == record.subscription_id):
            ranges = [(source.start_offset, cursor.floor), *acked_ranges(cursor)]
            shifted = [(first + later.shift, min(end, source.end_offset) + later.shift) for first, end in ranges]
            table.ack(record.name, 0, [(first, end) for first, end in shifted if first < end])
