"""Planted bugs in adding partitions. See `planted.py`."""

from collections.abc import Callable
from typing import Any

from magnetar.broker.admin import topics
from magnetar.client._transport.lookup import Layout
from magnetar.wire.slots import SLOTS


def added_partition_takes_slots() -> None:
    """The first added partition gets the upper half of the last slot range."""
    of = Layout.of

    def planted(layout: Any) -> Layout:
        if added := [shard for shard in layout.shards if shard.first_slot == SLOTS]:
            last = max((shard for shard in layout.shards if shard.first_slot < SLOTS), key=lambda one: one.first_slot)
            added[0].first_slot = (last.first_slot + SLOTS) // 2
            last.last_slot = added[0].first_slot - 1
        return of(layout)

    Layout.of = staticmethod(planted)  # type: ignore[method-assign,assignment]


def partitions_are_renumbered() -> None:
    """All shards are numbered by their first slot, as they are before partitions are added."""

    def planted(record: Any) -> tuple[int, ...]:
        shards = sorted(record.shards, key=lambda shard: shard.first_slot)
        return tuple(shard.shard_id for shard in shards)[: record.partitions]

    topics.partition_shards = planted


PLANTS: dict[str, Callable[[], None]] = {
    "added partition takes slots": added_partition_takes_slots,
    "partitions are renumbered": partitions_are_renumbered,
}
