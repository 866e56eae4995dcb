"""The fetchers of a table view, which fail instead of missing a deletion.

A view misses a deletion if it receives a value, and the key's tombstone expires before the view reaches it. When a
shard is first opened, its broker reports `compacted_to`, the offset up to which the shard is compacted. For a tombstone
below that offset, compaction has already removed the key's older messages from the shard and its ancestors. The view
cannot receive those messages, so it does not need the tombstone. If any other tombstone expires before the view reads
it, the broker ends the reader with an error.

That reasoning holds only if the view has not read from the shard's ancestors yet. Three rules follow:

1. The view reads nothing until all shards that it knows are open.
2. If a later split or merge creates a shard, the view needs all tombstones of that shard.
3. A shard that has no messages left is deleted, and no broker then knows which tombstones it had. The view fails if it
   has not read such a shard to its end, except if no deleted shard has delivered a message to the view. In that case,
   the view has no value that the lost tombstones would delete.

The view also fails if retention has deleted messages of a later shard before it is opened (`retention_gaps.py`).
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol, cast

from magnetar.client._fetcher.partition_gaps import OpenedPartition
from magnetar.client._fetcher.retention_gaps import RetentionGaps, StoredShard
from magnetar.client._fetcher.shard_fetcher import FetcherOwner, ReaderFetcher, ShardFetcher
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import InvalidArgument
from magnetar.v1 import broker_pb2

OVERTAKEN = "start at the earliest message"
"""Part of each error that ends a reader because messages were deleted before the reader got them."""

log = logging.getLogger("magnetar.client")


class _TopicOwner(FetcherOwner, Protocol):
    fetchers: Mapping[int, ShardFetcher]
    is_compacted: bool
    has_partitions: bool


@dataclass(slots=True)
class _TopicRead:
    """What the fetchers of one reader share.

    Attributes:
        unopened: The shards that must be opened before reading begins.
        has_deleted_messages: Whether a shard that has since been deleted delivered messages.
        has_missed_shard: Whether a shard was deleted before it was read to its end.
    """

    gaps: RetentionGaps
    unopened: set[int] = field(default_factory=set)
    has_begun: bool = False
    has_deleted_messages: bool = False
    has_missed_shard: bool = False


class TableFetcher(ReaderFetcher):
    """Fetches one shard for a table view.

    Attributes:
        caught_up_to: The end of the shard when the broker first reported that it had delivered everything, or None.
    """

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
    ) -> None:
        super().__init__(cluster, topic, location, owner, messages=messages, bytes_=bytes_)
        self.caught_up_to: int | None = None
        self._topic_owner = cast("_TopicOwner", owner)
        self._siblings = self._topic_owner.fetchers
        shared = (one._read for one in self._siblings.values() if isinstance(one, TableFetcher))
        self._read: _TopicRead = next(shared, None) or _TopicRead(RetentionGaps(topic))
        self._compacted_to = 0 if self._read.has_begun and location.parents else None
        self._has_delivered = self._has_ended = False
        self._first_location = location
        if not self._read.has_begun:
            self._read.unopened.add(self.shard_id)
        elif not self._siblings.keys() >= set(location.parents):
            self._read.has_missed_shard = True
            self._check_deleted_shards()

    @property
    def gaps(self) -> RetentionGaps:
        """The gaps of the whole topic. They are known once reading has begun."""
        return self._read.gaps

    @property
    def has_begun(self) -> bool:
        return self._read.has_begun

    def report_assumption(self, topic: str) -> None:
        """Logs a warning if a loaded table is right only if each key has stayed in its partition.

        An error would refuse the tables of ordinary busy topics, which are right.
        """
        if self.gaps.partitions.assumes_one_partition:
            log.warning(
                "a partition of %s has deleted messages without comparing their keys, so a key that has changed its "
                "partition may have an older value in this table: use a compacted topic if keys can change partitions",
                topic,
            )

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        if self._compacted_to is None:
            self._compacted_to = opened.compacted_to
        if not self.opened_once and not self._topic_owner.is_compacted:
            shard, offsets = self._first_location, range(opened.next_offset, opened.end_offset)
            slots = range(shard.first_slot, shard.last_slot + 1)
            stored = StoredShard(slots, shard.parents, offsets, opened.compacted_to, opened.merged_at)
            self.gaps.opened(self.shard_id, stored)
            if not shard.open:
                self.gaps.sealed(self.shard_id, opened.end_offset)
        if self._topic_owner.has_partitions and not self._has_delivered and self.caught_up_to is None:
            marks = tuple(opened.superseded), opened.uncertain_below, opened.uncompared_us
            is_added = self._first_location.first_slot > self._first_location.last_slot
            partition = OpenedPartition(opened.next_offset, opened.end_offset, is_added, *marks)
            self.gaps.partitions.opened(self.shard_id, partition)
        super().opened(opened)
        self._stop_delaying()
        self._check_later_gaps()

    def delivered(self, delivery: broker_pb2.Delivery) -> None:
        self._has_delivered = True
        super().delivered(delivery)

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        kind = notice.WhichOneof("notice")
        if self.caught_up_to is None and kind == "caught_up_to":
            self.caught_up_to = notice.caught_up_to
        self._has_ended = self._has_ended or kind == "end_of_shard"
        super().noticed(notice)
        if kind == "end_of_shard":
            self.gaps.sealed(self.shard_id, notice.end_of_shard)
            self._check_later_gaps()

    def _check_later_gaps(self) -> None:
        if self._read.has_begun and self.gaps.take_trimmed():
            self._consumer.fetcher_failed(InvalidArgument(f"a new shard was trimmed before it was read: {OVERTAKEN}"))

    def retire(self, *, may_come_back: bool = False) -> None:
        read = self._read
        read.has_deleted_messages = read.has_deleted_messages or self._has_delivered
        if read.has_begun and not (self._has_ended and self._credits.all_taken):
            read.has_missed_shard = True
        read.gaps.deleted(self.shard_id)
        super().retire(may_come_back=may_come_back)
        self._stop_delaying()
        self._check_deleted_shards()

    def _check_deleted_shards(self) -> None:
        if self._read.has_missed_shard and self._read.has_deleted_messages:
            self._consumer.fetcher_failed(InvalidArgument(f"a shard was deleted before it was read: {OVERTAKEN}"))

    def _stop_delaying(self) -> None:
        """Lets reading begin if this shard was the last one that had to be opened first."""
        read = self._read
        read.unopened.discard(self.shard_id)
        if not read.has_begun and not read.unopened:
            read.has_begun = True
            read.gaps.begin()
            if read.gaps.affect_values:
                log.warning(
                    "the table of %s may have outdated values, because retention has deleted newer messages before "
                    "those of a shard that was split or merged: use a compacted topic for a table",
                    self.topic,
                )
            for fetcher in self._siblings.values():
                fetcher.wake()

    def _may_read(self) -> bool:
        return self._read.has_begun and super()._may_read()

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        ranges = super()._request_open(request, number)
        request.open_readers[-1].needs_tombstones = True
        if self._compacted_to is not None:
            request.open_readers[-1].compacted_to = self._compacted_to
        return ranges
