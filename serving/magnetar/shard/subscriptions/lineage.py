"""Decides when a shard created by a split or merge may deliver, and where a subscription starts in that shard.

The messages of a key span a sequence of shards: first the ancestors, which were sealed by reshards, and then the shard
itself. To preserve their order, a subscription receives nothing from the shard until it has fully consumed all
ancestors, meaning that everything in them is durably acknowledged. The owner of a sealed shard stores each
subscription's progress in a `Drained` record. A key-ordered queue waits per slot, so a failing message blocks only its
own slot (the 16-bit hash of its key).

1. All ancestors count, not only the parents, because an empty intermediate shard says nothing about the shards before
   it. Ancestors count for as long as they are in the topic's layout (its list of shards), and a shard leaves the layout
   only after its parents.
2. Records and cursors both store `seeks`, the number of subscription-wide seeks that they reflect. An ancestor's record
   counts only if its `seeks` equals that of this shard's cursor. Otherwise, a seek that only one of the two shards has
   applied would let newer messages overtake older ones. Without a record, the whole ancestor counts as unconsumed.
3. If a subscription started at LATEST after an ancestor was sealed, it starts at the end of that ancestor and does not
   wait for it. This decision does not depend on clocks. The exception is an ancestor whose record has the same `seeks`
   and says that messages are left.
4. A record lists the remaining slots only after all messages in its shard have been examined. Otherwise it could
   unblock a slot that still has messages to come. Without such a record, an ancestor blocks all of its slots.

A set of slots is represented as an integer, with bit i for slot i.

Pure: this module does no I/O.
"""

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
    """Any object with a range of slots, such as a shard or a shard's record."""

    @property
    def first_slot(self) -> int: ...
    @property
    def last_slot(self) -> int: ...


class Members(NamedTuple):
    """The shards of a layout by ID, and the layout epoch in which each sealed shard was sealed.

    As long as a sealed shard is in the layout, its children are in the layout too.
    """

    shards: dict[int, LayoutShard]
    sealed_in: dict[int, int]


class _Same:
    """A cache key that compares layouts by identity, because comparing hundreds of shards would be slower."""

    __slots__ = ("layout",)

    def __init__(self, layout: TopicRecord) -> None:
        self.layout = layout

    def __hash__(self) -> int:
        return id(self.layout)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.layout is self.layout


@lru_cache(maxsize=16)  # Hundreds of shards on a broker examine the same new layout in succession.
def _members(same: _Same) -> Members:
    layout = same.layout
    return Members(
        {shard.shard_id: shard for shard in layout.shards},
        {parent: shard.born_epoch for shard in layout.shards for parent in shard.parents},
    )


def members(layout: TopicRecord) -> Members:
    """Returns the shards of the layout. The result is cached and must not be modified."""
    return _members(_Same(layout))


def ancestors(layout: TopicRecord, shard_id: int) -> tuple[LayoutShard, ...]:
    """Returns the shard's ancestors that are still in the layout, by ID."""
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
    """Returns whether the shard `shard_id` was created by an earlier reshard than the shard `than`.

    Only an older shard can be an ancestor.
    """
    shards = members(layout).shards
    return shard_id in shards and shards[shard_id].born_epoch < shards[than].born_epoch


def unconsumed(
    layout: TopicRecord,
    shard_id: int,
    subscription: SubscriptionRecord,
    seeks: int,
    drained: Mapping[int, Drained],
) -> dict[int, int]:
    """Returns the ancestors that block the shard, as a mapping from ancestor ID to the slots that it blocks.

    Args:
        shard_id: The shard, which must be in the layout.
        seeks: The seek count of the shard's cursor.
        drained: The subscription's records, by shard.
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
    """Returns the slots whose messages in ancestors must be consumed first. A stream waits for all slots."""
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
    """Returns whether a reshard created the shard after the subscription started.

    If so, the subscription starts at the beginning of this shard regardless of its start position, because all messages
    before that position are in the shard's ancestors.
    """
    return shard.born_epoch > subscription.layout_epoch


def was_sealed_before(layout: TopicRecord, shard_id: int, subscription: SubscriptionRecord) -> bool:
    """Returns whether the shard was already sealed when the subscription started.

    `layout` must not be older than the subscription.
    """
    sealed_in = members(layout).sealed_in.get(shard_id)
    return sealed_in is not None and sealed_in <= subscription.layout_epoch


def slots_of(shard: SlotRange) -> int:
    return (1 << shard.last_slot + 1) - (1 << shard.first_slot)


def left_in(slots: int, seeks: int) -> Drained:
    """Returns the `Drained` record for a sealed shard that still has unacknowledged messages in these slots."""
    return Drained(seeks, slots.to_bytes((slots.bit_length() + 7) >> 3, "little"))
