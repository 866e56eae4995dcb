"""Unites the schedules that a topic has had, and says where their messages are afterwards.

Deleting a schedule cancels all its messages, and the next scheduled message creates another schedule. In the restored
layout, the shards of each schedule are the sealed parents of the next one's first shards. Offsets grow from parent to
child, so those of a later schedule are shifted beyond the ends of the earlier ones.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from operator import itemgetter

from magnetar.broker.undo.restore import Life, Timed, next_life
from magnetar.metadata.model.records import FormerShard, LayoutShard, ShardState, TopicPurpose, TopicRecord

FORMER_SHARDS_MAX = 4096


def schedule_lives(versions: Sequence[Timed[TopicRecord]], at_us: int, before_us: int | None) -> list[Life]:
    """Returns the schedules between two times. One that was restored stands for those from which it was copied."""
    lives: list[Life] = []
    for own in by_creation(versions):
        life = next_life(own, at_us, before_us)
        if life is not None and life.record.purpose is TopicPurpose.SCHEDULE:
            copied = {one.former_id for one in life.record.former_shards}
            lives = [*(one for one in lives if one.record.shards[-1].shard_id not in copied), life]
    return lives


def by_creation(versions: Iterable[Timed[TopicRecord]]) -> Iterator[list[Timed[TopicRecord]]]:
    """Yields the versions of each topic with one name. Times do not tell them apart, because changes can share one."""
    for _, own in groupby(_with_creation(versions), key=itemgetter(0)):
        yield [version for _, version in own]


def _with_creation(versions: Iterable[Timed[TopicRecord]]) -> Iterator[tuple[int, Timed[TopicRecord]]]:
    """Yields each version with the creation time of its topic, and ends each topic that another one has replaced."""
    created_us = 0
    for version in versions:
        if version.record is not None and version.record.created_us != created_us:
            yield created_us, Timed(version.time_us, None)
            created_us = version.record.created_us
        yield created_us, version


def followed_by(earlier: TopicRecord, later: TopicRecord) -> TopicRecord:
    """Returns a record with the shards of both schedules, in their order."""
    last = [shard for shard in earlier.shards if shard.state is ShardState.OPEN]
    own = {shard.shard_id for shard in later.shards}

    def descendant(shard: LayoutShard) -> LayoutShard:
        overlapping = (one for one in last if one.first_slot <= shard.last_slot and shard.first_slot <= one.last_slot)
        parents = tuple(one for one in shard.parents if one in own) or tuple(one.shard_id for one in overlapping)
        return replace(shard, parents=parents, born_epoch=earlier.layout_epoch + max(1, shard.born_epoch))

    sealed = [replace(shard, state=ShardState.SEALED) for shard in earlier.shards]
    return replace(
        earlier,
        shards=(*sealed, *map(descendant, later.shards)),
        layout_epoch=earlier.layout_epoch + later.layout_epoch,
        former_shards=(*earlier.former_shards, *later.former_shards),
    )


def former_shards(earlier: Iterable[FormerShard], copied: Sequence[FormerShard]) -> tuple[FormerShard, ...]:
    """Returns the copied shards, after those from which an earlier restore had copied them."""
    by_id = defaultdict[int, list[FormerShard]](list)
    for one in copied:
        by_id[one.former_id].append(one)
    kept = [
        FormerShard(one.former_id, min(one.end_offset, to.end_offset - one.shift), to.shard_id, one.shift + to.shift)
        for one in earlier
        for to in by_id[one.shard_id]
    ]
    return (*kept, *copied)[-FORMER_SHARDS_MAX:]


def restored_id(schedule: TopicRecord, shard_id: int, offset: int) -> tuple[int, int] | None:
    """Returns the id of a message in the restored schedule, given its former id."""
    for one in schedule.former_shards:
        if one.former_id == shard_id and offset < one.end_offset:
            return one.shard_id, offset + one.shift
    return None
