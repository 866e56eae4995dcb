"""When a shard that a cut created may deliver, and where a subscription begins in it. Pure.

The messages of a key are in one shard after the other: in the ancestors, sealed by cuts, and then in the shard itself.
To keep their order, a subscription gets nothing of the shard before it has drained all ancestors: acknowledged
everything there, durably. The owner of a sealed shard writes how far a subscription is there: the record `Drained`.
A key-ordered queue waits slot by slot, so that a message that fails holds back its own slot only.

1. All ancestors count, not only the parents: an empty shard between them says nothing about those above it. They count
   as long as they are in the layout, which a shard leaves after its parents.
2. A record counts only if its `seeks` is that of the cursor in the shard itself. Otherwise a seek that one of the two
   has not applied yet would let newer messages pass older ones. Without a record everything is left.
3. A subscription that began at LATEST when an ancestor was sealed already wants nothing of it, unless a record with
   these `seeks` says otherwise. So it begins at the end there, whatever the clocks say.
4. A record names the slots that are left only when all messages of its shard were looked at. Else it would release a
   slot whose messages are still to come. Without such a record an ancestor holds back all of its slots.

Sets of slots are integers, bit i for slot i.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol

from magnetar.metadata.model.records import (
    Anchor,
    Drained,
    LayoutShard,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.wire.slots import SLOTS

ALL_SLOTS = (1 << SLOTS) - 1


class SlotRange(Protocol):
    """A shard, or its record."""

    @property
    def first_slot(self) -> int: ...
    @property
    def last_slot(self) -> int: ...


class Members(NamedTuple):
    """The shards of a layout by id, and the layout epoch of the cut that sealed each.

    The children of a sealed shard are in the layout as long as it is.
    """

    shards: dict[int, LayoutShard]
    sealed_in: dict[int, int]


class _Same:
    """Two are equal if their layout is the same object: to compare hundreds of shards would take longer."""

    __slots__ = ("layout",)

    def __init__(self, layout: TopicRecord) -> None:
        self.layout = layout

    def __hash__(self) -> int:
        return id(self.layout)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.layout is self.layout


@lru_cache(maxsize=16)  # A broker has hundreds of shards that look at a new layout one after the other.
def _members(same: _Same) -> Members:
    layout = same.layout
    return Members(
        {shard.shard_id: shard for shard in layout.shards},
        {parent: shard.born_epoch for shard in layout.shards for parent in shard.parents},
    )


def members(layout: TopicRecord) -> Members:
    """Do not change them."""
    return _members(_Same(layout))


def ancestors(layout: TopicRecord, shard_id: int) -> tuple[LayoutShard, ...]:
    """The ancestors that are in the layout, by id."""
    shards = members(layout).shards
    found: dict[int, LayoutShard] = {}
    waiting = [shard_id]
    while waiting:
        shard = shards.get(waiting.pop())
        for parent in () if shard is None else shard.parents:
            if parent in shards and parent not in found:
                found[parent] = shards[parent]
                waiting.append(parent)
    return tuple(found[ancestor] for ancestor in sorted(found))


def is_older(layout: TopicRecord, shard_id: int, than: int) -> bool:
    """Whether an earlier cut created the first shard. Only then can it be an ancestor of the other one."""
    shards = members(layout).shards
    return shard_id in shards and shards[shard_id].born_epoch < shards[than].born_epoch


def undrained(
    layout: TopicRecord,
    shard_id: int,
    subscription: SubscriptionRecord,
    seeks: int,
    drained: Mapping[int, Drained],
) -> dict[int, int]:
    """The ancestors that hold the shard back, by id, and which slots each of them does. The shard is in the layout.

    `seeks`: of its cursor; `drained`: the records by shard.
    """
    sealed_in, wanted = members(layout).sealed_in, wanted_slots(layout, shard_id, subscription)
    found = {}
    for ancestor in ancestors(layout, shard_id):
        record = drained.get(ancestor.shard_id)
        left = wanted & _left(ancestor, sealed_in[ancestor.shard_id], subscription, seeks, record)
        if left:
            found[ancestor.shard_id] = left
    return found


def wanted_slots(layout: TopicRecord, shard_id: int, subscription: SubscriptionRecord) -> int:
    """Those whose messages in ancestors count. A stream waits for all of an ancestor."""
    is_queue = subscription.type is SubscriptionType.QUEUE
    return slots_of(members(layout).shards[shard_id]) if is_queue else ALL_SLOTS


def _left(
    ancestor: LayoutShard, sealed_in: int, subscription: SubscriptionRecord, seeks: int, drained: Drained | None
) -> int:
    if drained is not None and drained.seeks == seeks:
        return slots_left(drained)
    began_at_end = subscription.start is Anchor.LATEST and subscription.seeks == seeks
    return 0 if began_at_end and subscription.layout_epoch >= sealed_in else slots_of(ancestor)


def slots_left(drained: Drained) -> int:
    return int.from_bytes(drained.except_slots, "little")


def is_born_later(shard: LayoutShard, subscription: SubscriptionRecord) -> bool:
    """Whether a cut created the shard after the subscription began. Then it begins at the shard's start, wherever it
    began in others: the messages before that point are in the shard's ancestors."""
    return shard.born_epoch > subscription.layout_epoch


def was_sealed_before(layout: TopicRecord, shard_id: int, subscription: SubscriptionRecord) -> bool:
    """Whether a cut had sealed the shard when the subscription began. `layout`: not older than the subscription."""
    sealed_in = members(layout).sealed_in.get(shard_id)
    return sealed_in is not None and sealed_in <= subscription.layout_epoch


def slots_of(shard: SlotRange) -> int:
    return (1 << shard.last_slot + 1) - (1 << shard.first_slot)


def left_in(slots: int, seeks: int) -> Drained:
    """The record of a sealed shard that has unacknowledged messages in these slots."""
    return Drained(seeks, slots.to_bytes((slots.bit_length() + 7) >> 3, "little"))
