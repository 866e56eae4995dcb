"""Topic layouts: how a topic's slots are divided among shards, and how a split or merge changes the division.

A slot is the 16-bit hash of a message key. A reshard (a split or a merge) seals the parent shards and creates child
shards that cover the same slots. Both before and after a reshard, every slot belongs to exactly one open shard.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from magnetar.catalog.shard_history import kept_reshards
from magnetar.metadata.model.records import (
    LayoutShard,
    Reshard,
    ReshardedShard,
    ReshardKind,
    Scaling,
    ShardRecord,
    ShardState,
    TopicRecord,
)
from magnetar.wire.slots import SLOTS

SHARDS_MAX = 64
"""Maximum number of shards in a new topic.

It is limited because one transaction writes the topic's record and all its shard records.
"""

OPEN_SHARDS_MAX = 256
SEALED_SHARDS_MAX = 1_000
"""Maximum number of sealed shards per topic. The number is limited because every client opens all of them."""

SEALED_COMPACTED_MAX = 64
"""Automatic merges of a compacted topic stop at this many sealed shards, because each round reads all ancestors."""

CHILDREN_MAX = 8
PARENTS_MAX = 4
"""Maximum number of parent shards in one reshard, which is a single transaction."""

RESHARDS_KEPT = 32
"""Number of recent reshards kept in the topic's record, so that a retried request can find its result."""

QUIET_S = 300
QUIET_S_MAX = 24 * 3600
"""The longest time for which adjacent shards must have had little traffic before they are merged automatically."""

WRONG_MERGE_US = 3600 * 1_000_000
"""A merge counts as a mistake if the resulting shard is split within this time."""

DAY_US = 24 * 3600 * 1_000_000


class CannotReshard(Exception):
    """The shards cannot be split or merged as requested. The message gives the reason and the next step."""


@dataclass(frozen=True, slots=True)
class ReshardPlan:
    """The shards to seal, and the first and last slot of each shard that replaces them. Both are in slot order."""

    kind: ReshardKind
    parents: tuple[LayoutShard, ...]
    ranges: tuple[tuple[int, int], ...]


def even_ranges(count: int) -> list[tuple[int, int]]:
    """Returns `count` contiguous, inclusive ranges that cover all slots and differ in size by at most one slot."""
    bounds = [SLOTS * i // count for i in range(count + 1)]
    return [(first, end - 1) for first, end in pairwise(bounds)]


def new_topic(
    topic: str, shard_ids: Sequence[int], now_us: int, *, by_use: bool = False
) -> tuple[TopicRecord, tuple[ShardRecord, ...]]:
    """Returns the records of a new topic with one shard per ID. No broker owns the shards yet.

    Args:
        by_use: Whether the topic is created automatically on first use, so that no user chose its shard count.
    """
    ranges = even_ranges(len(shard_ids))
    layout = tuple(
        LayoutShard(shard_id, first, last, ShardState.OPEN)
        for shard_id, (first, last) in zip(shard_ids, ranges, strict=True)
    )
    record = TopicRecord(topic, 1, layout, created_us=now_us, by_use=by_use)
    return record, _new_shards(record)


def new_topic_like(
    template: TopicRecord, shard_ids: Sequence[int], now_us: int
) -> tuple[TopicRecord, tuple[ShardRecord, ...]]:
    """Like `new_topic`, but takes the slots of the shards and all settings from a template."""
    layout = tuple(replace(shard, shard_id=one) for one, shard in zip(shard_ids, template.shards, strict=True))
    record = replace(template, layout_epoch=1, shards=layout, created_us=now_us)
    return record, _new_shards(record)


def _new_shards(record: TopicRecord) -> tuple[ShardRecord, ...]:
    return tuple(
        ShardRecord(s.shard_id, record.topic, s.state, 0, None, s.first_slot, s.last_slot, created_us=record.created_us)
        for s in record.shards
    )


def deleting(record: TopicRecord) -> TopicRecord:
    """Returns the record marked as being deleted. Once that record is stored, no part of the topic is served."""
    shards = tuple(replace(shard, state=ShardState.DELETING) for shard in record.shards)
    return replace(record, layout_epoch=record.layout_epoch + 1, shards=shards, deleting=True)


def shard_of(record: TopicRecord, shard_id: int) -> LayoutShard | None:
    return next((shard for shard in record.shards if shard.shard_id == shard_id), None)


def open_shards(record: TopicRecord) -> tuple[int, ...]:
    """Returns the IDs of the shards that accept messages, in slot order and followed by the added partitions."""
    found = [shard for shard in record.shards if shard.state is ShardState.OPEN]
    found.sort(key=lambda shard: (shard.added, shard.first_slot))
    return tuple(shard.shard_id for shard in found)


# --- splits and merges ---


def split_at(record: TopicRecord, shard_id: int, first_slots: Sequence[int]) -> ReshardPlan:
    """Plans a split. `first_slots` has the first slot of every child except the first. Raises CannotReshard."""
    shard = _divisible(record, shard_id)
    allowed = f"split at a slot between {shard.first_slot + 1} and {shard.last_slot}"
    for slot in first_slots:
        if slot == shard.first_slot:
            raise CannotReshard(f"slot {slot} is the first slot of shard {shard_id}: {allowed}")
        if not shard.first_slot < slot <= shard.last_slot:
            raise CannotReshard(f"slot {slot} is not in shard {shard_id}: {allowed}")
    bounds = [shard.first_slot, *sorted(set(first_slots)), shard.last_slot + 1]
    if len(bounds) < 3:
        raise CannotReshard(f"the request does not say where to split the shard: {allowed}")
    if len(bounds) - 1 > CHILDREN_MAX:
        raise CannotReshard(
            f"a shard can be split into at most {CHILDREN_MAX} parts: specify at most {CHILDREN_MAX - 1} slots"
        )
    _check_capacity(record, len(bounds) - 2)
    return ReshardPlan(ReshardKind.SPLIT, (shard,), tuple((first, end - 1) for first, end in pairwise(bounds)))


def splits_towards(record: TopicRecord, count: int) -> list[tuple[int, list[int]]]:
    """Returns the next splits needed to reach `count` shards with equal slot ranges.

    Each item is a shard ID and the slots to pass to `split_at`. Further splits may be needed afterwards, because one
    split creates a limited number of children. The list is empty if no shard has to be split.
    """
    firsts = [first for first, _ in even_ranges(count)]
    splits = []
    for shard in record.shards:
        inner = [first for first in firsts if shard.first_slot < first <= shard.last_slot]
        if shard.state is ShardState.OPEN and inner:
            step = -(-(len(inner) + 1) // CHILDREN_MAX)
            splits.append((shard.shard_id, inner[step - 1 :: step]))
    return splits


def split_evenly(record: TopicRecord, shard_id: int, parts: int) -> ReshardPlan:
    """Plans a split into parts whose sizes differ by at most one slot. Raises CannotReshard."""
    shard = _divisible(record, shard_id)
    slots = shard.last_slot - shard.first_slot + 1
    most = min(slots, CHILDREN_MAX)
    if not 2 <= parts <= most:
        raise CannotReshard(f"shard {shard_id} cannot be split into {parts} parts: choose a number from 2 to {most}")
    return split_at(record, shard_id, [shard.first_slot + slots * i // parts for i in range(1, parts)])


def isolate(record: TopicRecord, shard_id: int, slot: int) -> ReshardPlan:
    """Plans a split that gives `slot` its own shard, with one shard for each side of it. Raises CannotReshard."""
    shard = _divisible(record, shard_id)
    if not shard.first_slot <= slot <= shard.last_slot:
        actual = next(s for s in record.shards if s.state is ShardState.OPEN and s.first_slot <= slot <= s.last_slot)
        raise CannotReshard(f"the key has slot {slot}, which is in shard {actual.shard_id}: split that shard")
    return split_at(record, shard_id, [at for at in (slot, slot + 1) if shard.first_slot < at <= shard.last_slot])


def merge(record: TopicRecord, shard_ids: Sequence[int]) -> ReshardPlan:
    """Plans a merge of adjacent shards. Raises CannotReshard."""
    if not 2 <= len(set(shard_ids)) <= PARENTS_MAX:
        raise CannotReshard(f"a merge needs 2 to {PARENTS_MAX} neighbouring shards")
    parents = sorted((_open_shard(record, one) for one in set(shard_ids)), key=lambda shard: shard.first_slot)
    for before, after in pairwise(parents):
        between = [
            shard.shard_id
            for shard in record.shards
            if shard.state is ShardState.OPEN and before.last_slot < shard.first_slot < after.first_slot
        ]
        if between:
            lies = f"shard {between[0]} lies" if len(between) == 1 else f"shards {_listed(between)} lie"
            raise CannotReshard(
                f"shards {before.shard_id} and {after.shard_id} are not neighbours, because {lies} between them: "
                "choose neighbouring shards"
            )
    return ReshardPlan(ReshardKind.MERGE, tuple(parents), ((parents[0].first_slot, parents[-1].last_slot),))


def resharded(
    record: TopicRecord, plan: ReshardPlan, child_ids: Sequence[int], *, now_us: int, mark: bytes, reason: str
) -> TopicRecord:
    """Returns the topic's record after the planned split or merge. `mark` identifies the request."""
    epoch = record.layout_epoch + 1
    parent_ids = tuple(parent.shard_id for parent in plan.parents)
    children = tuple(
        LayoutShard(shard_id, first, last, ShardState.OPEN, parent_ids, epoch)
        for shard_id, (first, last) in zip(child_ids, plan.ranges, strict=True)
    )
    shards = tuple(replace(s, state=ShardState.SEALED) if s.shard_id in parent_ids else s for s in record.shards)
    done = Reshard(now_us, plan.kind, reason, mark, _resharded_shards(plan.parents), _resharded_shards(children))
    cuts = kept_reshards((*record.cuts, done), RESHARDS_KEPT)
    scaling = _scaling_after(record, plan, now_us)
    return replace(record, layout_epoch=epoch, shards=shards + children, cuts=cuts, scaling=scaling)


def quiet_s(scaling: Scaling, now_us: int) -> int:
    """Returns how long adjacent shards must have had little traffic before they are merged automatically.

    The time is halved for each day on which no merge had to be undone by a split.
    """
    days = max(0, now_us - scaling.quiet_us) // DAY_US
    return max(QUIET_S, scaling.quiet_s >> days)


def _scaling_after(record: TopicRecord, plan: ReshardPlan, now_us: int) -> Scaling:
    """Returns the scaling state after a reshard.

    A split that undoes a merge doubles the time that `quiet_s` returns, so that a fluctuating load soon stops causing
    reshards.
    """
    if plan.kind is ReshardKind.MERGE:
        return replace(record.scaling, merged_us=now_us)
    merged = {
        child.shard_id
        for done in record.cuts
        if done.kind is ReshardKind.MERGE and now_us - done.time_us < WRONG_MERGE_US
        for child in done.children
    }
    if merged.isdisjoint(parent.shard_id for parent in plan.parents):
        return replace(record.scaling, split_us=now_us)
    longer_s = min(2 * quiet_s(record.scaling, now_us), QUIET_S_MAX)
    return replace(record.scaling, split_us=now_us, quiet_s=longer_s, quiet_us=now_us)


def reshard_with_mark(record: TopicRecord, mark: bytes) -> Reshard | None:
    """Returns the reshard that was performed for the request ID `mark`, if it is among the recent reshards."""
    return next((done for done in record.cuts if done.mark == mark), None) if mark else None


def may_retire(record: TopicRecord, shard_id: int) -> bool:
    """Returns whether an empty sealed shard can be removed from the layout.

    The shard's parents must be removed first, because consumers find a parent only through the records of its children.
    """
    shard = shard_of(record, shard_id)
    present = {other.shard_id for other in record.shards}
    return shard is not None and shard.state is ShardState.SEALED and present.isdisjoint(shard.parents)


def retired(record: TopicRecord, shard_id: int) -> TopicRecord:
    """Returns the topic's record without the given shard, for which `may_retire` must be true."""
    assert may_retire(record, shard_id)
    shards = tuple(shard for shard in record.shards if shard.shard_id != shard_id)
    return replace(record, layout_epoch=record.layout_epoch + 1, shards=shards)


def _resharded_shards(shards: Sequence[LayoutShard]) -> tuple[ReshardedShard, ...]:
    return tuple(ReshardedShard(shard.shard_id, shard.first_slot, shard.last_slot) for shard in shards)


def _divisible(record: TopicRecord, shard_id: int) -> LayoutShard:
    shard = _open_shard(record, shard_id)
    if shard.first_slot == shard.last_slot:
        raise CannotReshard(f"shard {shard_id} has only one slot, so it cannot be split: choose another shard")
    return shard


def _open_shard(record: TopicRecord, shard_id: int) -> LayoutShard:
    """Returns the shard if it may be split or merged, and raises CannotReshard otherwise."""
    if record.partitions:
        raise CannotReshard(
            "the topic has partitions, which Kafka and Pulsar clients know by their numbers, so its shards never split "
            "or merge: "
            f"add partitions with `magnetar topics partitions`, or copy it to another topic (topic=`{record.topic}`)"
        )
    shard = shard_of(record, shard_id)
    if shard is not None and shard.state is ShardState.OPEN:
        return shard
    for done in record.cuts:
        for parent in done.parents:
            if parent.shard_id == shard_id:
                raise CannotReshard(_what_became_of(record, parent, done))
    is_open = [other.shard_id for other in record.shards if other.state is ShardState.OPEN]
    raise CannotReshard(f"the topic has no open shard {shard_id}: choose one of {_listed(is_open[:CHILDREN_MAX])}")


def _what_became_of(record: TopicRecord, parent: ReshardedShard, done: Reshard) -> str:
    """Returns an error message that says which shards replaced `parent`, and which shards have its slots now."""
    children = [child.shard_id for child in done.children]
    present = [
        shard.shard_id
        for shard in sorted(record.shards, key=lambda shard: shard.first_slot)
        if shard.state is ShardState.OPEN
        and shard.first_slot <= parent.last_slot
        and parent.first_slot <= shard.last_slot
    ]
    became = "split" if done.kind is ReshardKind.SPLIT else "merged"
    since = "" if present == children else f", and its slots are now in {_listed(present)}"
    this = "use that shard" if len(present) == 1 else "use one of those shards"
    return f"shard {parent.shard_id} was {became} into {_listed(children)}{since}: {this}"


def check_limit(record: TopicRecord, plan: ReshardPlan, max_shards: int) -> None:
    """Raises CannotReshard for a split that would lead to more open shards than the topic's policy allows."""
    is_open = sum(shard.state is ShardState.OPEN for shard in record.shards)
    after = is_open + len(plan.ranges) - len(plan.parents)
    if after > max(is_open, max_shards):
        raise CannotReshard(
            f"the topic would have {after} open shards, and its policy allows {max_shards}: merge some first, or raise "
            f"the limit with `magnetar topics policy {record.topic} --max-shards {after}`"
        )


def _check_capacity(record: TopicRecord, more: int) -> None:
    is_open = sum(shard.state is ShardState.OPEN for shard in record.shards)
    sealed = sum(shard.state is ShardState.SEALED for shard in record.shards)
    if is_open + more > OPEN_SHARDS_MAX:
        remedy = "merge some first" if is_open >= OPEN_SHARDS_MAX else "split into fewer parts, or merge some first"
        raise CannotReshard(f"the topic has {is_open} open shards, and {OPEN_SHARDS_MAX} are allowed: {remedy}")
    if sealed >= SEALED_SHARDS_MAX:
        raise CannotReshard(
            f"the topic has {sealed} shards that were split or merged and still have messages: consume them, delete "
            "unused subscriptions (`magnetar cluster health` lists them), or shorten the retention with `magnetar "
            "topics policy`"
        )


def _listed(shard_ids: Sequence[int]) -> str:
    """Formats IDs as `7`, `7 and 8` or `7, 8 and 9`."""
    *others, last = map(str, shard_ids)
    return f"{', '.join(others)} and {last}" if others else last
