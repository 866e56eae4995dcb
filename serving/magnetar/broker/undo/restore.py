"""Derives what a restore to an earlier time copies from the versions of a topic's records.

The restored topic has every message that the source held at that time or has received since. Ledgers are immutable, and
every deletion, trim and compaction only makes a record stop naming some of them. The segment lists of all versions
since that time therefore name all these messages. Where several ledgers cover an offset, the oldest is preferred,
because compaction has removed messages from the others. A merged ledger lacks nothing and is deleted last, so it stands
for the ledgers that it has replaced.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise, takewhile
from operator import attrgetter, itemgetter
from typing import NamedTuple

from magnetar.broker.tier.restore import restoring_topic
from magnetar.metadata.model.controls import DeliveryControls
from magnetar.metadata.model.records import (
    AtOffsets,
    Exchange,
    Segment,
    ShardRecord,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.wire.names import SCHEDULE_SUFFIX, is_hidden

MARGIN_US = 1_000_000
"""The time to restore lies this far before a change, because the clocks of brokers and bookies differ a little."""


@dataclass(frozen=True, slots=True)
class Timed[RecordT]:
    """One version of a record. `record` is None if the version is a deletion."""

    time_us: int
    record: RecordT | None


class Life(NamedTuple):
    """A topic from the restored time until now, or until its deletion.

    Attributes:
        record: The record at the restored time, with all shards that the topic has had since.
        at_us: The restored time, by the clock of the history.
        end_us: When the deletion of the topic began, or None if the topic still exists.
        last: The newest record.
    """

    record: TopicRecord
    at_us: int
    end_us: int | None
    last: TopicRecord


class Source(NamedTuple):
    """A closed segment. `is_rewritten` says that compaction wrote its ledger."""

    segment: Segment
    is_rewritten: bool = False


class OffsetRange(NamedTuple):
    """A half-open range of offsets, and the segments that cover all of it, oldest first. There may be none."""

    first: int
    end: int
    sources: Sequence[Source]

    @property
    def size_bytes(self) -> int:
        """An estimate, which assumes that the messages of a segment have equal sizes."""
        return sum(one.segment.bytes * (self.end - self.first) // one.segment.messages for one in self.sources[:1])


@dataclass(frozen=True, slots=True)
class ShardPast:
    """A shard from the restored time on.

    Attributes:
        then: The record at the restored time, or the first record if the shard was created later.
        last: The last record before the shard's deletion began.
        closed: The closed segments of all versions, with the rewritten ones last, and otherwise by age.
        open_ledgers: The ledgers that follow the closed segments and were never closed, in the order of the log.
        cursors: The cursor ledgers and inline states of all versions, in order.
    """

    then: ShardRecord
    last: ShardRecord
    closed: Sequence[Source]
    open_ledgers: Sequence[int]
    cursors: Sequence[int | bytes]

    @property
    def closed_end(self) -> int:
        """The offset at which the open ledgers begin."""
        return max([self.last.start_offset, *(source.segment.end_offset for source in self.closed)])


def since[RecordT](versions: Sequence[Timed[RecordT]], at_us: int) -> Sequence[Timed[RecordT]]:
    """Returns the version that was current at the time, if there is one, and all later versions."""
    earlier = sum(1 for _ in takewhile(lambda version: version.time_us <= at_us, versions))
    return versions[max(0, earlier - 1) :]


def life_at(versions: Sequence[Timed[TopicRecord]], at_us: int) -> Life | None:
    """Returns the topic that had the name at the time. A bookie learns of a topic a moment after its creation."""
    life = next_life(versions, at_us)
    return life if life is not None and (life.at_us <= at_us or life.record.created_us <= at_us) else None


def next_life(versions: Sequence[Timed[TopicRecord]], at_us: int, before_us: int | None = None) -> Life | None:
    """Returns the topic that had the name at the time, or else the next one that was created before `before_us`."""
    records: list[TopicRecord] = []
    was_restoring = False
    for version in since(versions, at_us):
        record = version.record
        if record is not None and not record.is_hidden and record.created_us == (records or [record])[0].created_us:
            if not records and before_us is not None and version.time_us > before_us:
                return None
            # A bookie stores changes in groups with one time. A new topic's first group may also have its deletion, but
            # that of a restored topic may have its last segments.
            at_us = at_us if records else max(at_us, version.time_us - (not was_restoring))
            records.append(record)
        elif records:
            return Life(_united(records), at_us, version.time_us, records[-1])
        was_restoring = record is not None and bool(record.restoring)
    return Life(_united(records), at_us, None, records[-1]) if records else None


def _united(records: Sequence[TopicRecord]) -> TopicRecord:
    """Returns the first record, with the newest layout and the shards that were retired from it."""
    shards = {shard.shard_id: shard for record in records for shard in record.shards}
    ordered = tuple(sorted(shards.values(), key=lambda shard: shard.born_epoch))
    last = records[-1]
    return replace(
        records[0],
        shards=ordered,
        layout_epoch=last.layout_epoch,
        partitions=last.partitions,
        used_by_pulsar=last.used_by_pulsar,
        is_partitioned=last.is_partitioned,
        has_pulsar_keys=last.has_pulsar_keys,
        has_kafka_placement=last.has_kafka_placement,
    )


def subscription_at(versions: Sequence[Timed[SubscriptionRecord]], at_us: int) -> SubscriptionRecord | None:
    """Returns the subscription that had a name at the time, unless it is one that clients cannot see.

    It has its newest controls, so that a restore neither ends a pause nor revives one.
    """
    for version in since(versions, at_us):
        if (record := version.record) is not None:
            is_in_time = version.time_us <= at_us or record.created_us <= at_us
            if not is_in_time or is_hidden(record.name):
                return None
            newest_first = (one.record for one in reversed(versions) if one.record is not None)
            newest = next(one for one in newest_first if one.subscription_id == record.subscription_id)
            return with_controls(record, newest.controls)
    return None


def with_controls(record: SubscriptionRecord, controls: DeliveryControls) -> SubscriptionRecord:
    """Returns the record with the controls of a later one, which may have become a queue since."""
    if controls.needs_queue and record.type is SubscriptionType.STREAM:
        controls = controls.limited(None, 0, fair=False, per_key=0)
    elif controls.needs_queue:
        record = replace(record, type=SubscriptionType.QUEUE, may_change_type=False)
    return replace(record, controls=controls)


def shard_past(
    versions: Sequence[Timed[ShardRecord]], pages: Iterable[Sequence[Timed[tuple[Segment, ...]]]], at_us: int
) -> ShardPast | None:
    """Returns None if the history has no record of the shard."""
    records = [(one.time_us, one.record) for one in since(versions, at_us) if one.record is not None]
    usable = [record for _, record in records if record.state is not ShardState.DELETING]
    if not usable:
        return None
    lists = [(time_us, record.segments, record.compaction.rewritten_to) for time_us, record in records]
    for version in (version for page in pages for version in since(page, at_us)):
        _, record = records[max(0, bisect_right(records, version.time_us, key=itemgetter(0)) - 1)]
        lists.append((version.time_us, version.record or (), record.compaction.rewritten_to))
    segments: dict[int, Source] = {}
    for _, listed, rewritten_to in sorted(lists, key=itemgetter(0)):
        for segment in listed:
            known = segments.get(segment.ledger_id)
            if known is not None and known.segment.first_offset < segment.first_offset:
                continue  # A trim has shortened a merged segment, whose ledger still has the messages.
            is_rewritten = segment.first_offset < rewritten_to if known is None else known.is_rewritten
            segments[segment.ledger_id] = Source(segment, is_rewritten)
    # An earlier ledger that was never closed was dropped as unconfirmed, and its offsets were used again.
    last = usable[-1]
    tail = [*(segment.ledger_id for segment in last.segments[-1:]), last.next_ledger]
    open_ledgers = [one for one in tail if one and not (one in segments and segments[one].segment.messages)]
    states = (record.cursor_ledger or record.inline_cursors for record in usable)
    closed = sorted((source for source in segments.values() if source.segment.messages), key=attrgetter("is_rewritten"))
    cursors = [state for state, _ in groupby(states) if state]
    return ShardPast(usable[0], last, _without_merge_inputs(closed), open_ledgers, cursors)


def _without_merge_inputs(sources: Sequence[Source]) -> list[Source]:
    """A later merge within an earlier one stays. It has the remaining messages of a ledger that was erased."""
    whole = [source.segment for source in sources if not source.is_rewritten]
    inputs, merged_end, number = set[int](), 0, 0
    for segment in sorted(whole, key=lambda one: (one.first_offset, -one.end_offset, -one.merge)):
        if segment.end_offset <= merged_end and segment.merge < number:
            inputs.add(segment.ledger_id)
        elif segment.merge and segment.end_offset > merged_end:
            merged_end, number = segment.end_offset, segment.merge
    return [source for source in sources if source.segment.ledger_id not in inputs]


def offset_ranges(sources: Sequence[Source], first: int, end: int) -> list[OffsetRange]:
    """Divides the offsets at the boundaries of all segments."""
    ends = (offset for one in sources for offset in (one.segment.first_offset, one.segment.end_offset))
    bounds = sorted({first, max(first, end), *(offset for offset in ends if first < offset < end)})
    covering: list[list[Source]] = [[] for _ in bounds[1:]]
    for source in sources:
        low, high = bisect_left(bounds, source.segment.first_offset), bisect_left(bounds, source.segment.end_offset)
        for listed in covering[low:high]:
            listed.append(source)
    return [OffsetRange(*pair, listed) for pair, listed in zip(pairwise(bounds), covering, strict=True)]


def hidden_topic(old: TopicRecord, name: str, shard_ids: Sequence[int], now_us: int, mark: str) -> TopicRecord:
    """Returns the record of a new topic or schedule. Nothing in its policy deletes or compacts the messages."""
    record = restoring_topic(old, old.policy, name, shard_ids, now_us, mark)
    if old.purpose is TopicPurpose.SCHEDULE:
        return replace(record, policy=old.policy, purpose=old.purpose, source=name.removesuffix(SCHEDULE_SUFFIX))
    return replace(record, purpose=old.purpose, source=old.source)


def has_same_shards(old: TopicRecord, new: TopicRecord) -> bool:
    def shapes(record: TopicRecord) -> list[object]:
        return [(shard.first_slot, shard.last_slot, shard.state, shard.born_epoch) for shard in record.shards]

    return shapes(old) == shapes(new)


def restored_subscription(
    old: SubscriptionRecord, topic: str, subscription_id: int, shard_ids: Mapping[int, int]
) -> SubscriptionRecord:
    """Returns the record of a restored subscription. `shard_ids` maps the old ids of shards to their new ids."""
    start = old.start
    if isinstance(start, AtOffsets):
        start = AtOffsets(tuple((shard_ids[one], offset) for one, offset in start.offsets if one in shard_ids))
    return replace(
        old,
        topic=topic,
        subscription_id=subscription_id,
        start=start,
        seek_marks=(),
        used_us=0,
        geo=None,
        exchange=Exchange(),
        excluded_shards=tuple(shard_ids[one] for one in old.excluded_shards if one in shard_ids),
    )
