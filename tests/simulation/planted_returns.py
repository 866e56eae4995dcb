"""Planted bugs in the redelivery of nacked and released messages. See `planted.py`."""

from collections.abc import Callable
from typing import Any

from magnetar.client._fetcher.nacks import NackGroup, ShardNacks
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.managed_log.cursors.redeliveries import Redeliveries
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.assignment_task import AssignmentTask
from magnetar.shard.subscriptions.retention.ttl import Expiry


def delays_lost_at_a_takeover() -> None:
    begin = ServedShard.__init__

    def planted(self: ServedShard, shard_log: Any, *others: Any) -> None:
        for cursor in shard_log.cursors.values():
            cursor.returned.end_all_delays()
        begin(self, shard_log, *others)

    ServedShard.__init__ = planted  # type: ignore[method-assign]


def redelivery_before_the_count_is_stored() -> None:
    def planted(self: Redeliveries, change: Any) -> None:
        self.apply(change)
        if not change.due_us:
            self._delay(change)

    Redeliveries.redeliver = planted  # type: ignore[method-assign]


def buffered_messages_behind_a_failed_one() -> None:
    """The user gets them, and then the failed one of the same key again."""
    QueueFetcher.withhold = lambda self, slots: None  # type: ignore[method-assign]


def nacks_that_are_not_named_again() -> None:
    """A new connection does not say what was given back on the old one, and takes it for stored."""
    name_all = ShardNacks.name_all

    def planted(self: ShardNacks) -> list[NackGroup]:
        name_all(self)
        return []

    def take_all(self: ShardNacks) -> list[NackGroup]:
        groups = name_all(self)
        self._named.clear()
        return groups

    ShardNacks.name_all = planted  # type: ignore[method-assign]
    ShardNacks.take_all = take_all  # type: ignore[method-assign]


def several_suspects_at_a_time() -> None:
    QueueDispatch._within_suspects = lambda self, consumer, batch, bits: bits  # type: ignore[method-assign]


def ttl_takes_what_consumers_have() -> None:
    pass_below = Expiry.pass_below

    def planted(self: Expiry, offset: int, rules: RetentionRules, *, spares_pending: bool, **more: Any) -> set[str]:
        return pass_below(self, offset, rules, spares_pending=False, **more)

    Expiry.pass_below = planted  # type: ignore[method-assign]


def shard_moves_before_its_consumer_has_closed_it() -> None:
    check, move = AssignmentTask._check_assignment, AssignmentTask._move

    def planted(self: AssignmentTask, layout: Any) -> None:
        move(self, layout)
        if self.core.is_released:
            check(self)

    AssignmentTask._move = planted  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "nacks that are not named again": nacks_that_are_not_named_again,
    "delays lost at a takeover": delays_lost_at_a_takeover,
    "redelivery before the count is stored": redelivery_before_the_count_is_stored,
    "buffered messages behind a failed one": buffered_messages_behind_a_failed_one,
    "several suspects at a time": several_suspects_at_a_time,
    "the TTL takes what consumers have": ttl_takes_what_consumers_have,
    "a shard moves before its consumer has closed it": shard_moves_before_its_consumer_has_closed_it,
}
