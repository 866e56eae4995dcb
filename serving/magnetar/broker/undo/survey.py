"""Finds in the history of the metadata what a restore has to copy, and which of it bookies have given up.

A scheduled message that was published since the restored time is in the new topic, and not in its schedule. While the
source is in use, the schedule is therefore read first. A message that becomes due in between is then published twice,
whereas the opposite order would lose it.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain

from pyroaring import BitMap64

from magnetar.broker.tier.jobs import add_notice
from magnetar.broker.tier.kept_settings import Contents
from magnetar.broker.undo.cursors import restored_cursors, shifted_cursors
from magnetar.broker.undo.entries import shifted
from magnetar.broker.undo.history import History
from magnetar.broker.undo.old_ledgers import OldLedgers
from magnetar.broker.undo.old_shard import OldShard
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import Life
from magnetar.broker.undo.schedules import followed_by, schedule_lives
from magnetar.broker.undo.shares import Share
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.layout import SEALED_SHARDS_MAX
from magnetar.managed_log.cursors.cursor import CursorTable
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import AtOffsets, FormerShard, SubscriptionRecord, TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.tier.names import TopicFolder
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.common_pb2 import ERROR_REASON_SUBSCRIPTION_NOT_FOUND
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from magnetar.wire.names import restored_name, schedule_of


@dataclass(frozen=True, slots=True)
class ShardPlan:
    """A shard to copy, and the cursors of its copy.

    Attributes:
        shift: What is added to the offsets of its messages.
        awaits_outcomes: Whether the copy must not leave out the messages of open transactions.
        later: The shards of later topics with the same name, whose messages follow. See `later_topics.py`.
        share: For such a shard, which of its messages are copied here, and their earliest publish time.
    """

    source: OldShard
    cursors: CursorTable
    shift: int = 0
    awaits_outcomes: bool = False
    later: Sequence[ShardPlan] = ()
    share: Share | None = None

    @property
    def end_offset(self) -> int:
        """The end of the copy."""
        return self.later[-1].end_offset if self.later else self.source.end_offset + self.shift

    @property
    def size_bytes(self) -> int:
        sources = (one.source for one in (self, *self.later))
        return sum(one.archived_bytes + sum(part.size_bytes for part in one.ranges) for one in sources)

    @property
    def is_held(self) -> bool:
        """Whether a subscription waits for the first message of the copy, or there is none."""
        start = self.source.start_offset + self.shift
        return start == self.end_offset or any(one.floor <= start for one in self.cursors.cursors.values())

    def moved(self, payload: bytes) -> bytes:
        """Returns an entry without tags as the copy stores it."""
        return shifted(payload if self.share is None else self.share.of(payload), self.shift)


@dataclass(frozen=True, slots=True)
class OldTopic:
    """A topic or a schedule to copy. `shards` is in the order of the record's shards.

    Attributes:
        later: The shards of the later topics with the same name, if their messages are included.
        later_former_shards: The shards from which restores had copied those topics.
        repeated_messages: How many of their messages the subscriptions have acknowledged, and will receive again.
        knows_keys: Whether it is known in which partitions producers put the keys of those messages.
        stays_compacted: Whether the copy keeps the cleanup policy.
    """

    record: TopicRecord
    subscriptions: Sequence[SubscriptionRecord]
    shards: Sequence[ShardPlan]
    is_deleted: bool
    has_named_producers: bool = False
    later: Sequence[OldShard] = ()
    later_former_shards: Sequence[FormerShard] = ()
    repeated_messages: int = 0
    knows_keys: bool = True
    stays_compacted: bool = False

    @property
    def sources(self) -> list[OldShard]:
        return [*(plan.source for plan in self.shards), *self.later]

    def contents(self, now_us: int, *, has_former_name: bool) -> Contents:
        """A copy with another name is made to be looked at, so its messages have to outlast its subscriptions."""
        times = [one.start_time_us for one in self.sources if one.start_offset < one.end_offset]
        sizes = [plan.size_bytes for plan in self.shards]
        return Contents(
            now_us - min(times) if times else None,
            sum(sizes),
            max(sizes, default=0),
            has_former_name and all(plan.is_held for plan in self.shards),
            max((now_us - one.created_us for one in self.subscriptions), default=None),
            self.stays_compacted,
        )


class Survey:
    """The methods raise RpcError, MetadataError, CopyUnavailable, StoreError, or an error for damaged data."""

    def __init__(self, parts: UndoParts, at_us: int, *, last_positions: bool = False) -> None:
        self._undo, self._parts = parts, parts.common
        self._at_us = at_us
        self._last_positions = last_positions
        self._held: dict[str, BitMap64] = defaultdict(BitMap64)
        """By subscription, the offsets that transactions without an outcome had acknowledged in its last position."""
        self._lacks_positions = False

    async def topic(self, source: str, target: str, *, is_empty: bool = False, merges: bool = False) -> list[OldTopic]:
        """Returns the source, without messages if `is_empty`, followed by its schedule if it had one.

        If it `merges`, the schedule includes those of the later topics with the name.
        """
        history = await self._undo.history(self._at_us)
        life = await history.life(source, self._at_us)
        if life.record.purpose is TopicPurpose.SCHEDULE:
            return [await self._schedule_alone(history, life.record, target)]
        if self._last_positions and life.end_us is None:  # Its cursors could pass the end of the copy.
            raise operation_refused(f"the topic has not been deleted: leave out --last-positions (topic=`{source}`)")
        schedules = []
        versions = await history.topic(schedule_of(source))
        if lives := schedule_lives(versions, life.at_us, None if merges else life.end_us):
            schedules.append(await self._schedules(history, lives, keeps_cancellations=merges))
            history = await self._undo.history(self._at_us)
            life = await history.life(source, self._at_us)
        subscriptions, plans = await history.subscriptions(source, life.at_us), []
        for layout, shard in zip(life.record.shards, await self.shards(history, life, subscriptions), strict=True):
            await shard.select(shard.end_offset if is_empty else 0)
            then = None if is_empty else await self._cursors(shard, subscriptions)
            cursors = restored_cursors(then, shard.past.then, layout, subscriptions, shard.start_offset)
            plans.append(ShardPlan(shard, cursors))
        has_producers = await history.has_named_producers(source, life.at_us)
        # The policy may have changed between the restored time and the deletion.
        last = life.last if self._last_positions else life.record
        record = replace(life.record, policy=last.policy, kafka_settings=last.kafka_settings)
        return [OldTopic(record, subscriptions, plans, life.end_us is not None, has_producers), *schedules]

    async def subscription(self, source: str, name: str) -> OldTopic:
        """Returns the source with one subscription. The caller has to `select` the messages of each shard."""
        history = await self._undo.history(self._at_us)
        life = await history.life(source, self._at_us)
        if life.record.purpose is TopicPurpose.SCHEDULE:
            raise _restored_with_topic(life.record)
        found = {one.name: one for one in await history.subscriptions(source, life.at_us)}
        if (record := found.get(name)) is None:
            raise RpcError(
                ERROR_REASON_SUBSCRIPTION_NOT_FOUND,
                "the topic had no such subscription at that time: check the name and the time "
                f"(subscription=`{name}` subscriptions=`{', '.join(found)[:500]}`)",
            )
        plans, starts = [], dict(record.start.offsets) if isinstance(record.start, AtOffsets) else {}
        for layout, shard in zip(life.record.shards, await self.shards(history, life, [record]), strict=True):
            then = await self._cursors(shard, [record])
            cursors = restored_cursors(then, shard.past.then, layout, [record], shard.start_offset)
            if not cursors.cursors and shard.shard_id not in record.excluded_shards:
                floor = min(max(shard.start_offset, starts.get(shard.shard_id, 0)), shard.end_offset)
                cursors.create(name, record.subscription_id, record.type, floor, record.seeks)
            plans.append(ShardPlan(shard, cursors))
        return OldTopic(life.record, [record], plans, life.end_us is not None)

    async def _cursors(self, shard: OldShard, subscriptions: Sequence[SubscriptionRecord]) -> CursorTable | None:
        if not self._last_positions or shard.cursors is None or not subscriptions:
            return shard.cursors
        later = await shard.later_changes()
        self._lacks_positions |= not later.is_complete
        table = later.with_last_positions(shard.cursors, subscriptions)
        for cursor in table.cursors.values():
            for first, end in chain.from_iterable(cursor.holds.values()):
                self._held[cursor.name].add_range(first, end)
        return table

    def note_repeats(self, report: ArchiveReport) -> None:
        """A transaction can commit in its other topics although the deleted shard never stored its outcome."""
        if self._lacks_positions:
            add_notice(report, "some of the last positions cannot be read, so finished messages may be delivered again")
        for name, offsets in self._held.items():
            add_notice(
                report,
                f"transactions were ending when {name} was deleted, and the messages that they acknowledged are "
                "delivered again: check whether their results exist "
                f"(first_offset=`{offsets.min()}` last_offset=`{offsets.max()}`)",
            )

    async def _schedule_alone(self, history: History, record: TopicRecord, target: str) -> OldTopic:
        """Surveys a deleted schedule whose topic still exists."""
        if target != record.topic or (await history.life(record.source, self._at_us)).end_us is not None:
            raise _restored_with_topic(record)
        lives = schedule_lives(await history.topic(record.topic), self._at_us, None)
        return await self._schedules(history, lives, keeps_cancellations=True)

    async def _schedules(
        self, history: History, lives: Sequence[Life], *, keeps_cancellations: bool = False
    ) -> OldTopic:
        """With `keeps_cancellations`, what was cancelled in a schedule that is newer than the time stays cancelled."""
        record = reduce(followed_by, (life.record for life in lives))
        if lives[1:] and len(record.shards) > SEALED_SHARDS_MAX:
            raise operation_refused("the topic has had too many schedules since that time: choose a later time")
        subscriptions = await history.subscriptions(record.topic, max(lives[0].at_us, record.created_us))
        plans: list[ShardPlan] = []
        for life in lives:
            shift = max((plan.source.end_offset + plan.shift for plan in plans), default=0)
            for layout, shard in zip(life.record.shards, await self.shards(history, life, subscriptions), strict=True):
                await shard.select()
                later = await shard.later_changes()
                self._lacks_positions |= self._last_positions and not later.is_complete
                is_newer = keeps_cancellations and life.record.created_us > self._at_us
                then = later.table if is_newer or (self._last_positions and life.end_us) else shard.cursors
                cursors = restored_cursors(
                    then, shard.past.then, layout, subscriptions, shard.start_offset, later.published()
                )
                plans.append(ShardPlan(shard, shifted_cursors(cursors, shift), shift))
        has_producers = await history.has_named_producers(record.topic, lives[0].at_us)
        return OldTopic(record, subscriptions, plans, lives[-1].end_us is not None, has_producers)

    async def shards(self, history: History, life: Life, subscriptions: Sequence[SubscriptionRecord]) -> list[OldShard]:
        """Returns the located shards of a topic, with the cursors of the restored time if it has `subscriptions`."""
        parts, record = self._parts, life.record
        ledgers = OldLedgers(self._undo.ledgers, ClusterRecords(parts.metadata, parts.keyspace), history)
        pasts = [await history.shard(shard.shard_id, life.at_us) for shard in record.shards]
        if any(past.last.archive.next for past in pasts):
            await parts.tier.access.refresh()
        folder = TopicFolder(parts.tier.access.record.store_id, record.topic, record.created_us)
        shards = [OldShard(past, folder, ledgers, parts.tier.access) for past in pasts]
        for shard in shards:
            await shard.locate(life.at_us, needs_cursors=bool(subscriptions))
        return shards


def _restored_with_topic(schedule: TopicRecord) -> RpcError:
    return invalid_argument(
        f"this schedule can only be restored with its topic: restore {schedule.source} instead, with --as "
        f"{restored_name(schedule.source)} if it still exists"
    )


def note_pauses(report: ArchiveReport, topic: str, subscriptions: Sequence[SubscriptionRecord], now_us: int) -> None:
    for record in subscriptions:
        if record.controls.is_paused(now_us):
            add_notice(
                report,
                f"{record.name} is paused in {topic}: end the pause with `magnetar subscriptions resume {topic} "
                f"{record.name}`",
            )


def check_accepted(request: RestoreTopicAtRequest, problem: str) -> None:
    if not request.accept_loss:
        raise operation_refused(
            "not everything can be restored, because bookies are down or have given up deleted data: start them, "
            f"choose a later time, or restore the rest with --accept-loss; --dry-run lists the losses: {problem}"
        )
