"""Planted bugs in exclusive producers. See `planted.py`."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from magnetar.metadata.model.records import ALWAYS_SHARED
from magnetar.placement.resharding import reshard_task
from magnetar.shard.exclusive_access import ExclusiveAccess


def open_producers_stay_open() -> None:
    """A shard rejects new producers, but does not close those that are open."""
    init = ExclusiveAccess.__init__
    ExclusiveAccess.__init__ = lambda self, log, records, pending, _fail: init(self, log, records, pending, repr)


def children_start_shared() -> None:
    """A split or merge does not pass the topic's epoch on."""
    new_shards = reshard_task.new_shards

    def planted(topic: Any, *others: Any) -> Any:
        return new_shards(replace(topic, exclusivity=ALWAYS_SHARED), *others)

    reshard_task.new_shards = planted


PLANTS: dict[str, Callable[[], None]] = {
    "excluded producers stay open": open_producers_stay_open,
    "children of an exclusive topic start shared": children_start_shared,
}
