"""Finds the copies that earlier restores of a subscription have made.

They have the names `TOPIC-SUBSCRIPTION-restored`, `TOPIC-SUBSCRIPTION-restored-2`, and so on. A new copy gets the first
name that is free. It leaves out the messages that wait in an earlier copy or were acknowledged there.
"""

from collections.abc import AsyncIterator, Iterator, Sequence

from pyroaring import BitMap64

from magnetar.broker.undo.backlog import waiting
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import Life, next_life
from magnetar.broker.undo.schedules import by_creation
from magnetar.broker.undo.survey import OldTopic, Survey
from magnetar.metadata.model.records import LayoutShard
from magnetar.node.rpc import RpcError
from magnetar.wire.names import restored_name

COPIES_MAX = 100


def _names(topic: str, subscription: str) -> Iterator[str]:
    first = restored_name(topic, subscription)
    return (first if number == 1 else f"{first}-{number}" for number in range(1, COPIES_MAX + 1))


async def free_name(parts: UndoParts, topic: str, subscription: str, mark: str) -> str:
    """Returns the name of the unfinished copy with this mark, or else the first free name if there is one."""
    names = list(_names(topic, subscription))
    present = await (await parts.history(None)).topics_starting_with(names[0])
    records = {name: present[name][-1].record if name in present else None for name in names}
    begun = (name for name, record in records.items() if record is not None and record.restoring == mark)
    return next(begun, None) or next((name for name, record in records.items() if record is None), names[0])


async def remove_copied(parts: UndoParts, old: OldTopic, at_us: int, lost: Sequence[BitMap64]) -> list[str]:
    """Removes the offsets that a copy has received since `at_us`, and returns the names of those copies.

    `lost` is in the order of the old topic's shards. It raises the errors of `Survey`.
    """
    names, subscription = [], old.subscriptions[0].name
    async for life in _copies(parts, old.record.topic, subscription):
        if life.at_us > at_us:
            try:
                copied = await _copied(parts, life, subscription)
            except RpcError:
                if life.end_us is None:
                    raise
                continue  # The deleted copy was erased, or the history does not have its positions.
            for shard, offsets in zip(old.record.shards, lost, strict=True):
                if repeated := offsets & copied.get(_shape(shard), BitMap64()):
                    offsets.difference_update(repeated)
                    names.append(life.record.topic)
    return list(dict.fromkeys(names))


async def _copies(parts: UndoParts, topic: str, subscription: str) -> AsyncIterator[Life]:
    names = list(_names(topic, subscription))
    found = await (await parts.history(None)).topics_starting_with(names[0])
    for own in (own for name in names for own in by_creation(found.get(name, ()))):
        marks = (one.record.restoring.split("#") for one in own if one.record is not None)
        is_copy = any(mark[0].rpartition("@")[0] == topic and mark[1:2] == [subscription] for mark in marks)
        if is_copy and (life := next_life(own, 0)) is not None:
            yield life


async def _copied(parts: UndoParts, life: Life, subscription: str) -> dict[tuple[int, ...], BitMap64]:
    """A copy keeps the offsets. Those that still waited when it was deleted, or are not known, do not count."""
    topic = life.record.topic
    first = await Survey(parts, life.at_us).subscription(topic, subscription)
    last = await Survey(parts, life.at_us, last_positions=True).subscription(topic, subscription)
    found = {}
    for shard, begun, ended in zip(first.record.shards, first.shards, last.shards, strict=False):
        cursor, end = begun.cursors.cursors.get(subscription), begun.source.past.then.segments[-1:]
        if cursor is not None and end and not begun.source.losses:
            offsets = waiting(cursor, end[0].end_offset)
            if life.end_us is not None:
                offsets -= waiting(ended.cursors.cursor(subscription), end[0].end_offset)
            found[_shape(shard)] = offsets
    return found


def _shape(shard: LayoutShard) -> tuple[int, ...]:
    """Identifies a shard in a topic and in its copies, in which it has another id."""
    return shard.born_epoch, shard.first_slot, shard.last_slot
