"""Planted bugs in splits and merges, and in the producers and consumers that follow them. See `planted.py`."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from magnetar.catalog import layout as shard_layout
from magnetar.client._fetcher.ancestors import Ancestors
from magnetar.client._producer import router as client_shard_producers
from magnetar.client._producer.batching import Batch, PendingBatches
from magnetar.managed_log.ownership import LogOwnership
from magnetar.metadata.cluster import shards
from magnetar.metadata.model.records import Drained, ShardState
from magnetar.placement.resharding import reshard, reshard_task, retirement
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.producers import inherited
from magnetar.shard.subscriptions import lineage, start_offsets
from magnetar.shard.subscriptions.sealed_cursors import DrainProgress
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.shard.subscriptions.subscription import Subscription


def child_begins_at_its_first_parents_end() -> None:
    inherited_state = reshard_task.inherited_state

    def planted(plan: Any, parents: Sequence[Any], subscriptions: Iterable[Any], now_us: int) -> Any:
        ends = [replace(parent, end_offset=parents[0].end_offset) for parent in parents]
        return inherited_state(plan, ends, subscriptions, now_us)

    reshard_task.inherited_state = planted


def child_without_inherited_sequences() -> None:
    reshard.child_producers = lambda parents, first_slot, last_slot: []


def inherited_sequences_without_their_epoch() -> None:
    """A producer takes what it stored in the parent for that of an older connection, and sends it again."""
    stored_in = inherited._stored_in

    def planted(state: Any, first: int, last: int) -> Any:
        return (part._replace(stored_epoch=0) for part in stored_in(state, first, last))

    inherited._stored_in = planted


def cut_that_does_not_compare_the_topic() -> None:
    reshard_txn = reshard_task.reshard_txn

    def planted(keyspace: Any, topic_revision: int, topic: Any, parents: Any, children: Any) -> Any:
        txn = reshard_txn(keyspace, topic_revision, topic, parents, children)
        key = keyspace.topic(topic.topic)
        return replace(txn, compares=tuple(c for c in txn.compares if c.key != key))

    reshard_task.reshard_txn = planted


def newer_epoch_of_a_range_counts() -> None:
    """Not the higher sequence: an application that starts again sends low ones."""

    def planted(state: Any, first: int, last: int) -> Any:
        if state.last_sequence >= 0:
            yield inherited.InheritedSequence(first, last, state.last_sequence, state.stored_epoch)
            return
        for part in state.inherited:
            begin, end = max(part.first_slot, first), min(part.last_slot, last)
            if begin <= end:
                yield part._replace(first_slot=begin, last_slot=end)

    inherited._stored_in = planted


def barrier_that_looks_at_parents_only() -> None:
    def planted(layout: Any, shard_id: int) -> Any:
        shard = shard_layout.shard_of(layout, shard_id)
        return tuple(one for one in layout.shards if shard is not None and one.shard_id in shard.parents)

    lineage.ancestors = planted


def drained_under_other_seeks() -> None:
    left = lineage._left

    def planted(ancestor: Any, sealed_in: int, subscription: Any, seeks: int, drained: Drained | None) -> int:
        return left(ancestor, sealed_in, subscription, seeks if drained is None else drained.seeks, drained)

    lineage._left = planted


def drained_before_it_is_durable() -> None:
    record_drained = SubscribedShard._record_consumed

    async def planted(self: SubscribedShard, name: str, with_slots: bool = False) -> DrainProgress:
        cursor = self.log.cursors.get(name)
        if cursor is not None and self.is_sealed and cursor.floor >= self.log.end_offset:
            await self._topics.drained.write(self.log.ownership, cursor.subscription_id, Drained(cursor.seeks))
        return await record_drained(self, name, with_slots)

    SubscribedShard._record_consumed = planted  # type: ignore[method-assign]


def followed_under_other_seeks() -> None:
    def planted(self: StreamDispatch, consumer: int) -> bool:
        return not self.is_blocked or consumer in self._followed

    StreamDispatch._may_serve = planted  # type: ignore[method-assign]


def shard_that_retires_before_its_parent() -> None:
    def planted(record: Any, shard_id: int) -> bool:
        return shard_layout.shard_of(record, shard_id) is not None

    shard_layout.may_retire = retirement.may_retire = planted


def acknowledgement_that_leaves_ancestors() -> None:
    Ancestors.acknowledged_first = lambda self, shard_id, seeks: []  # type: ignore[method-assign]


def uncovered_batch_that_keeps_its_old_sequence() -> None:
    def planted(self: PendingBatches, is_stored: Callable[[Batch], bool]) -> list[Batch]:
        stored = [batch for batch in self._sealed if is_stored(batch)]
        for batch in stored:
            self._sealed.remove(batch)
        return stored

    PendingBatches.remove_stored = planted  # type: ignore[method-assign]


def shard_producers_joined_one_after_the_other() -> None:
    client_shard_producers.sorted = lambda moved, key: moved  # type: ignore[attr-defined]  # It sorts nothing else.


def takeover_that_appends_to_a_sealed_shard() -> None:
    """As if every shard were open."""
    claim_txn = shards.claim_txn

    def planted(keyspace: Any, snapshot: Any, session: Any, mark: bytes, *, from_owner_alive: bool) -> Any:
        as_open = replace(snapshot, record=replace(snapshot.record, state=ShardState.OPEN))
        return claim_txn(keyspace, as_open, session, mark, from_owner_alive=from_owner_alive)

    shards.claim_txn = planted


def cut_before_the_last_confirmation() -> None:
    """Its end is what was confirmed when the pause began."""
    finish_appends = LogOwnership.finish_appends

    async def planted(self: LogOwnership) -> None:
        end_offset = self._appender.end_offset
        await finish_appends(self)
        if (last := self._last_segment) is not None:
            self._last_segment = replace(last, end=replace(last.end, end_offset=end_offset))
        self._appender.end_offset = end_offset

    LogOwnership.finish_appends = planted  # type: ignore[method-assign]


def late_cursor_that_begins_at_the_end() -> None:
    """A subscription that a child hears of later than of its own creation begins there where `start` says."""
    start_offsets.is_born_later = lambda shard, subscription: False


def seek_that_passes_over_a_child() -> None:
    """What was delivered in a shard that is younger than the seek stays acknowledged."""
    ensure_cursor = SubscribedShard.ensure_cursor

    async def planted(self: SubscribedShard, record: Any, by: Any = None, *, was_lost: bool = False) -> Any:
        cursor = self.log.cursors.get(record.name)
        if cursor is not None and self.log.record.parents and cursor.seeks < record.seeks:
            layout = await self._topics.layout_with(self.topic, self.shard_id)
            shard = shard_layout.shard_of(layout, self.shard_id)
            if shard is not None and lineage.is_born_later(shard, record):
                await self.seeking.move_cursor(record.name, cursor.floor, record.seeks, by)
        return await ensure_cursor(self, record, by, was_lost=was_lost)

    SubscribedShard.ensure_cursor = planted  # type: ignore[method-assign]


def child_that_forgets_its_parents_time() -> None:
    inherited_state = reshard_task.inherited_state
    reshard_task.inherited_state = lambda *arguments: replace(inherited_state(*arguments), last_time_us=0)


def acknowledgement_from_before_a_seek() -> None:
    """It counts, and undoes the seek."""
    ack = Subscription.ack

    def planted(self: Subscription, port: Any, floor: int, ranges: Any, *_seeks: int | None, **options: Any) -> Any:
        return ack(self, port, floor, ranges, **options)

    Subscription.ack = planted  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "takeover that appends to a sealed shard": takeover_that_appends_to_a_sealed_shard,
    "child begins at its first parent's end": child_begins_at_its_first_parents_end,
    "child without inherited sequences": child_without_inherited_sequences,
    "inherited sequences without their epoch": inherited_sequences_without_their_epoch,
    "cut that does not compare the topic": cut_that_does_not_compare_the_topic,
    "cut before the last confirmation": cut_before_the_last_confirmation,
    "newer epoch of a range counts": newer_epoch_of_a_range_counts,
    "barrier that looks at parents only": barrier_that_looks_at_parents_only,
    "drained under other seeks": drained_under_other_seeks,
    "drained before it is durable": drained_before_it_is_durable,
    "followed under other seeks": followed_under_other_seeks,
    "shard that retires before its parent": shard_that_retires_before_its_parent,
    "acknowledgement that leaves ancestors": acknowledgement_that_leaves_ancestors,
    "uncovered batch that keeps its old sequence": uncovered_batch_that_keeps_its_old_sequence,
    "lanes joined one after the other": shard_producers_joined_one_after_the_other,
    "late cursor that begins at the end": late_cursor_that_begins_at_the_end,
    "seek that passes over a child": seek_that_passes_over_a_child,
    "child that forgets its parents' time": child_that_forgets_its_parents_time,
    "acknowledgement from before a seek": acknowledgement_from_before_a_seek,
}
