"""Planted bugs in the leases of queue messages. See `planted.py`."""

from collections.abc import Callable
from dataclasses import replace

from magnetar.managed_log.cursors import codec
from magnetar.managed_log.cursors.lease_table import LeaseTable
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch


def leases_lost_at_a_takeover() -> None:
    store = codec._store_returned
    codec._store_returned = lambda change: store(replace(change, due_us=0) if change.leases else change)


def each_request_counts_a_delivery() -> None:
    LeaseTable.is_counted = lambda self, offset: False  # type: ignore[method-assign]


def several_leases_of_a_key() -> None:
    KeyOrderedDispatch.limit_slots = lambda self, consumer, messages_max: None  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "leases lost at a takeover": leases_lost_at_a_takeover,
    "leases that are counted by each request": each_request_counts_a_delivery,
    "leases on several messages of a key": several_leases_of_a_key,
}
