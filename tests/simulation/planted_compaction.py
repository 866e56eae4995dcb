"""Planted bugs in compaction and table views. See `planted.py`."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from magnetar.broker.compaction import key_drops
from magnetar.broker.compaction.key_drops import DropSender
from magnetar.catalog import policy
from magnetar.catalog.layout import shard_of
from magnetar.client import TableView
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.client.consumer import topic_consumer_of
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.managed_log import compaction_round, recovery
from magnetar.managed_log.compaction_round import Round
from magnetar.managed_log.compactor import Compactor
from magnetar.managed_log.errors import CompactionBlocked
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments import key_map, span
from magnetar.managed_log.segments.chain import Chain
from magnetar.managed_log.trimming import Trimmer
from magnetar.shard.reader import ShardReader


def advance_after_a_failed_rewrite() -> None:
    rewrite_all = Round.rewrite_all

    async def planted(self: Round) -> None:
        with suppress(CompactionBlocked):
            await rewrite_all(self)

    Round.rewrite_all = planted


def tombstones_age_by_publish_time() -> None:
    finish = Round.finish

    async def planted(self: Round, time_us: Any) -> None:
        first_us = self._reads.published_about_us(self._shard.record.compaction.compacted_to)
        await finish(self, lambda: first_us or time_us())

    Round.finish = planted


def advance_before_an_ancestor_responds() -> None:
    drop_in = DropSender._drop_in

    async def planted(*arguments: Any) -> int:
        with suppress(CompactionBlocked):
            return await drop_in(*arguments)
        return 0

    DropSender._drop_in = planted


def only_parents_drop_keys() -> None:
    key_drops.ancestors = lambda layout, shard_id: [
        one for one in layout.shards if one.shard_id in shard_of(layout, shard_id).parents
    ]


def child_trims_dirty_segments() -> None:
    with_compaction = Trimmer._with_compaction
    Trimmer._with_compaction = lambda trimmer, oldest, boundary, rules: with_compaction(
        trimmer, oldest, boundary, replace(rules, compaction=None)
    )


def shard_with_messages_is_emptied() -> None:
    Round._has_survivors = property(lambda _: False, lambda *_: None)


def view_misses_a_split() -> None:
    """The view takes the end of a sealed shard for the end of the topic."""

    async def planted(self: TableView[Any], reader: Any) -> bool:
        fetchers = topic_consumer_of(reader).fetchers
        first = reader.__dict__.setdefault("first_shards", list(fetchers))
        left = [fetchers[one] for one in first if one in fetchers]
        return all(one._credits.all_taken and (one.caught_up_to is not None or one._has_ended) for one in left)

    TableView._has_caught_up = planted


def view_ignores_a_retired_shard() -> None:
    TableFetcher._check_deleted_shards = lambda _: None


def view_trusts_a_later_shard() -> None:
    initialize = TableFetcher.__init__

    def planted(self: TableFetcher, *arguments: Any, **options: Any) -> None:
        initialize(self, *arguments, **options)
        self._compacted_to = None

    TableFetcher.__init__ = planted


def switch_ignores_a_seek() -> None:
    Round._may_remove_below = lambda *_: True


def lag_ignored() -> None:
    find = Compactor._find_horizon
    Compactor._find_horizon = lambda compactor, rules: find(compactor, replace(rules, lag_us=0))


def redriven_message_supersedes() -> None:
    key_map.only_subscription = lambda *_: ""


def aborted_message_supersedes() -> None:
    compaction_round.committed = lambda entries, *_: entries


def compacted_topic_is_trimmed() -> None:
    with_compaction = policy._with_compaction
    policy._with_compaction = lambda rules, *others, **options: replace(
        with_compaction(rules, *others, **options), retention_us=rules.retention_us
    )


def view_stops_at_the_opening_end() -> None:
    opened = TableFetcher.opened

    def planted(self: TableFetcher, response: Any) -> None:
        if self.caught_up_to is None:
            self.caught_up_to = response.end_offset
        opened(self, response)

    delivered = TableFetcher.delivered

    def planted_delivered(self: TableFetcher, delivery: Any) -> None:
        """Batches beyond that end arrive a moment later, as they do in a large topic."""
        if delivery.first_offset < (self.caught_up_to or 0):
            delivered(self, delivery)
        else:
            self._progress.passed(self.caught_up_to or 0)
            self._loop.call_later(1, delivered, self, delivery)

    TableFetcher.opened = planted
    TableFetcher.delivered = planted_delivered


def view_misses_an_expired_tombstone() -> None:
    ShardReader.require_tombstones = lambda *_: None


def converted_batch_outlives_a_rewrite() -> None:
    records, kept = ConvertedBatches.records, {}

    async def planted(self: ConvertedBatches, shard_id: int, batch: Any, time_us: int, epoch: int = -1) -> bytes:
        return kept.setdefault((shard_id, batch.first_offset), await records(self, shard_id, batch, time_us, epoch))

    ConvertedBatches.records = planted


def cache_outlives_a_rewrite() -> None:
    ManagedLog._record_changed = lambda log, record: log._chain.update(log._appender.view(record))


def page_outlives_a_rewrite() -> None:
    def planted(self: Chain, record: Any) -> None:
        self._record, self.log_start = record, record.log_start

    Chain.update = planted


def placeholders_are_delivered() -> None:
    gaps_in = span.gaps_in
    span.gaps_in = lambda entries: gaps_in(
        type(entry)(entry.first_offset, entry.end_offset, 0, [one._replace(present=b"") for one in entry.batches])
        for entry in entries
    )


def takeover_keeps_the_unfinished_ledger() -> None:
    def planted(plan: Any) -> None:
        record = plan.change.record
        plan._apply(replace(record, compaction=replace(record.compaction, next_ledger=0)))

    recovery._Plan.end_compaction = planted


def purge_in_the_first_round() -> None:
    survivors = compaction_round.KeyMap.survivors
    compaction_round.KeyMap.survivors = lambda keys, batch, purged_to: survivors(keys, batch, keys.end_offset)


PLANTS: dict[str, Callable[[], None]] = {
    "advance after a failed rewrite": advance_after_a_failed_rewrite,
    "tombstones age by publish time": tombstones_age_by_publish_time,
    "advance before an ancestor responds": advance_before_an_ancestor_responds,
    "only parents drop keys": only_parents_drop_keys,
    "child trims dirty segments": child_trims_dirty_segments,
    "shard with messages is emptied": shard_with_messages_is_emptied,
    "view misses a split": view_misses_a_split,
    "view ignores a retired shard": view_ignores_a_retired_shard,
    "view trusts a later shard": view_trusts_a_later_shard,
    "purge in the first round": purge_in_the_first_round,
    "switch ignores a seek": switch_ignores_a_seek,
    "lag ignored": lag_ignored,
    "redriven message supersedes": redriven_message_supersedes,
    "aborted message supersedes": aborted_message_supersedes,
    "compacted topic is trimmed": compacted_topic_is_trimmed,
    "view stops at the opening end": view_stops_at_the_opening_end,
    "view misses an expired tombstone": view_misses_an_expired_tombstone,
    "converted batch outlives a rewrite": converted_batch_outlives_a_rewrite,
    "cache outlives a rewrite": cache_outlives_a_rewrite,
    "page outlives a rewrite": page_outlives_a_rewrite,
    "placeholders are delivered": placeholders_are_delivered,
    "takeover keeps the unfinished ledger": takeover_keeps_the_unfinished_ledger,
}
