"""Planted bugs that show only where features meet. See `planted.py`.

The fixed steps of a run's second stage, or a race, find each of them, so `test_combinations.py` needs no lucky seed.
"""

from collections.abc import Callable
from dataclasses import replace

from magnetar.broker.admin import messages
from magnetar.broker.compaction.older_values import OlderValues
from magnetar.broker.geo import terms
from magnetar.broker.retention import yielding_task
from magnetar.catalog import shard_history
from magnetar.managed_log.cursors.transactions import TransactionTable
from magnetar.shard.geo import cancellations, identity
from magnetar.shard.scheduling.finished_messages import FinishedMessages
from magnetar.shard.subscriptions.retention.backlog_size import BacklogSize
from magnetar.shard.subscriptions.retention.ttl import Expiry
from magnetar.wire.names import retains_messages


def restored_cluster_stays_primary() -> None:
    terms.with_term_confirmed = lambda record, instance, peer: (
        replace(record, is_restored=False, is_primary=terms.is_primary_in(record.term, instance, peer.instance))
        if record.is_restored
        else record
    )


def each_cluster_drops() -> None:
    Expiry.may_drop = lambda _, name: retains_messages(name)


def ttl_restarts_on_arrival() -> None:
    Expiry.copy_stored = lambda *_: None


def copy_has_a_local_id() -> None:
    identity.identified = lambda pieces, *_: iter(pieces)


def unknown_shard_counts_as_retired() -> None:
    shard_history.never_had = lambda *_: []


def unsent_message_counts_as_absent() -> None:
    async def planted(*_: object) -> None:
        pass

    messages.check_arrived = planted


def rewrite_removes_waiting_messages() -> None:
    FinishedMessages.survivors = lambda _, batch: bytes(batch.count)


def cancellation_is_an_acknowledgement() -> None:
    cancellations.are_final = lambda _: False


def unsent_tombstone_expires_unnoticed() -> None:
    async def planted(*_: object) -> None:
        pass

    OlderValues.before_unlinked_removal = planted


def quota_counts_aborted_messages() -> None:
    create = BacklogSize.__init__
    BacklogSize.__init__ = lambda self, cursor, _, *others: create(self, cursor, TransactionTable(), *others)


def unread_message_is_yielded() -> None:
    yielding_task._groups_floor = lambda shard, _: shard.log.end_offset


PLANTS: dict[str, Callable[[], None]] = {
    "restored cluster stays the primary": restored_cluster_stays_primary,
    "each cluster drops by itself": each_cluster_drops,
    "TTL restarts on arrival": ttl_restarts_on_arrival,
    "copy has a local id": copy_has_a_local_id,
    "unknown shard counts as retired": unknown_shard_counts_as_retired,
    "unsent message counts as absent": unsent_message_counts_as_absent,
    "rewrite removes waiting messages": rewrite_removes_waiting_messages,
    "cancellation is an ordinary acknowledgement": cancellation_is_an_acknowledgement,
    "unsent tombstone expires unnoticed": unsent_tombstone_expires_unnoticed,
    "quota counts aborted messages": quota_counts_aborted_messages,
    "unread message is yielded": unread_message_is_yielded,
}
