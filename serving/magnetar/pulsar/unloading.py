"""Knows the producers and consumers that Pulsar's clients have at a shard, so that they can be made to reconnect."""

from collections.abc import Callable

from magnetar.shard.shard import ServedShard
from magnetar.shard.work import ShardWork


class _Handles(ShardWork):
    def __init__(self) -> None:
        self.closers: dict[object, Callable[[], None]] = {}


def closers_at(shard: ServedShard) -> dict[object, Callable[[], None]]:
    """Returns the function that closes each producer and consumer. They add and remove their own entries."""
    if (handles := shard.work.find(_Handles)) is None:
        shard.work.attach(handles := _Handles())
    return handles.closers
