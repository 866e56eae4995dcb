"""Finds the lag of closed shards that this broker has never opened, so that backlog metrics survive restarts.

Each such shard is reported by one broker: its owner, or the broker that its id maps to if it has no live owner. A
closed shard does not change, so its record is read once. The broker scans all shard records when it starts and when the
set of brokers changes, and otherwise reads only the shards whose owner has changed.

A cleanly closed shard has its cursors in its record if the cursors are small. The cursors of any other shard are in a
ledger, so the broker opens that shard once and measures it like every open shard.

The broker also opens a shard whose backlog may be near its quota, so that `cluster health` can report it.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import filterfalse, islice

from magnetar.broker.stats.idle_description import bytes_above, inline_cursors
from magnetar.broker.stats.lag import Lags, SubscriptionLag
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.policy import rules_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.offloading import evicted_part
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.metadata.model.records import Segment, ShardRecord, TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import MANY_OPENINGS, ServedShards
from magnetar.shard.subscriptions.retention.backlog_quota import NEAR_QUOTA
from magnetar.wire.names import SCHEDULE_SUFFIX, is_hidden

REFRESH_S = 5.0
"""Interval between refreshes.

The first refresh is delayed by the same time, so that shards that clients need are opened first.
"""

SKIPS_MAX = 12
"""How many refreshes in a row are skipped while the broker is opening many shards."""

SCANNED_AT_ONCE = 200
PAUSE_S = 0.05
"""Pause after each SCANNED_AT_ONCE records, which leaves most of the broker's time to its clients."""

READS_PER_REFRESH = 500
CHANGES_MAX = 4 * READS_PER_REFRESH
"""If more of this broker's shards have changed their owner, as in a failover, a scan is cheaper than reading each."""
OPENS_PER_REFRESH = 32


class StoredLags:
    """Keeps the lags of the closed shards that this broker reports.

    Args:
        on_shard_count: Called with a lower bound of the number of shards in the cluster, except in a large failover.

    Attributes:
        lags: The lags by shard id. Shards without a backlog have no entry.
    """

    def __init__(
        self,
        *,
        records: ClusterRecords,
        view: ClusterView,
        ownership: Ownership,
        served: ServedShards,
        topics: TopicCatalog,
        on_shard_count: Callable[[int], None],
    ) -> None:
        self._records = records
        self._view = view
        self._ownership = ownership
        self._served = served
        self._topics = topics
        self.lags: dict[int, Lags] = {}
        self._on_shard_count = on_shard_count
        self._shards_of: dict[str, set[int]] = {}
        self._to_read: set[int] = set()
        self._changed: set[int] = set()
        """The shards whose owner has changed since the last refresh."""
        self._must_scan = True
        self._skips = 0
        view.on_owner_change(self._owners_changed)
        view.on_broker_change(self._rescan)
        topics.on_gap.append(self._rescan)
        topics.on_topic.append(self._topic_changed)

    async def refresh(self) -> None:
        """Reads the records that may have changed. Raises MetadataError."""
        if self._ownership.session is None:
            return
        if self._served.opening_count >= MANY_OPENINGS and self._skips < SKIPS_MAX:
            self._skips += 1
            return
        self._skips = 0
        changed, self._changed = self._changed, set()
        reported = list(islice(filter(self._is_reported_here, changed), CHANGES_MAX + 1))
        if len(reported) > CHANGES_MAX:
            self._must_scan = True
            return  # More changes are likely to follow, and each refresh would have to scan again.
        self._to_read.update(reported)
        self._on_shard_count(sum(len(self._view.owned_by(broker.owner)) for broker in self._view.brokers()))
        if self._must_scan:
            self._must_scan = False
            try:
                await self._scan()
            except MetadataError:
                self._must_scan = True
                raise
        opened = 0
        for shard_id in list(islice(filterfalse(self._served.is_busy, self._to_read), READS_PER_REFRESH)):
            if opened == OPENS_PER_REFRESH:
                break
            if self._is_reported_here(shard_id):
                opened += await self._read(shard_id)
            self._to_read.discard(shard_id)

    def forget(self, shard_id: int) -> None:
        """Drops a shard's lag, because the shard has been opened or is no longer this broker's to report."""
        for topic, _ in self.lags.pop(shard_id, {}):
            shards = self._shards_of.get(topic, set())
            shards.discard(shard_id)
            if not shards:
                self._shards_of.pop(topic, None)

    def _rescan(self) -> None:
        self._must_scan = True

    def _owners_changed(self, shards: Iterable[int]) -> None:
        for shard_id in shards:
            self.forget(shard_id)
            self._changed.add(shard_id)

    def _topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        if record is None or record.deleting:
            for shard_id in list(self._shards_of.get(topic, ())):
                self.forget(shard_id)

    def _is_reported_here(self, shard_id: int) -> bool:
        if self._served.get(shard_id) is not None or self._served.unused_epoch(shard_id):
            return False  # LagTask measures this shard, or measured it when it was closed.
        owner = self._view.owner(shard_id)
        return self._ownership.preferred(shard_id) is None if owner is None else owner.owner == self._ownership.session

    async def _scan(self) -> None:
        unseen, with_open_ledger, scanned, shards = set(self.lags), 0, 0, 0
        backlogs: list[tuple[int, str, int]] = []
        async for record in self._records.shards():
            if not isinstance(record, ShardRecord):
                with_open_ledger = record.shard_id  # A shard's ledgers are listed just before its record.
            elif _may_lag(record) and self._is_reported_here(record.shard_id):
                unseen.discard(record.shard_id)
                if record.pages or record.cursor_ledger or record.shard_id == with_open_ledger:
                    self._to_read.add(record.shard_id)
                elif held_bytes := self._keep(record, record.segments):
                    backlogs.append((record.shard_id, record.topic, held_bytes))
            scanned += 1
            shards += isinstance(record, ShardRecord)
            if scanned % SCANNED_AT_ONCE == 0:
                self._on_shard_count(shards)
                await asyncio.sleep(PAUSE_S)
        for shard_id in unseen:
            self.forget(shard_id)
        if len(backlogs) > READS_PER_REFRESH:  # One listing of all topics is then cheaper than a read for each.
            policies = self._topics.policies
            with_quota = {one.topic async for one in self._topics.all() if rules_of(one, policies.known).quota_bytes}
            backlogs = [backlog for backlog in backlogs if backlog[1] in with_quota]
        for shard_id, topic, held_bytes in backlogs:
            if await self._may_be_near_quota(topic, held_bytes):
                self._to_read.add(shard_id)

    async def _read(self, shard_id: int) -> bool:
        """Reads one shard's lag. Returns whether the shard had to be opened to measure the lag."""
        metadata = await self._records.shard(shard_id)
        if metadata is None or not _may_lag(metadata.record) or not self._is_reported_here(shard_id):
            return False
        if not metadata.ledgers and not metadata.record.cursor_ledger:
            held_bytes = self._keep(metadata.record, await segments(metadata))
            if not held_bytes or not await self._may_be_near_quota(metadata.record.topic, held_bytes):
                return False
        # A shard that cannot be opened is a health problem, and is tried again after the next scan.
        with suppress(RpcError, ShardNotFound):
            await self._served.open(shard_id)
        return True

    async def _may_be_near_quota(self, topic: str, held_bytes: int) -> bool:
        try:
            quota_bytes = (await self._topics.keeping(topic)).quota_bytes
        except RpcError:
            return False  # The topic is being deleted.
        return 0 < NEAR_QUOTA * quota_bytes <= held_bytes

    def _keep(self, record: ShardRecord, chain: Sequence[Segment]) -> int:
        """Keeps the shard's lags. Returns the size of the segments that its cursors hold, or 0 if it has no lag."""
        self.forget(record.shard_id)
        lags, chain, cursors = {}, (*evicted_part(record, chain), *chain), inline_cursors(record) or {}
        for name, cursor in cursors.items():
            unread = [segment for segment in chain if segment.messages and segment.end_offset > cursor.floor]
            if unread and not is_hidden(name) and (messages := cursor.backlog(unread[-1].end_offset)):
                size_bytes = sum(bytes_above(segment, cursor.floor) for segment in unread)
                lags[record.topic, name] = SubscriptionLag(messages, size_bytes, unread[0].first_time_us)
        if not lags:
            return 0
        self.lags[record.shard_id] = lags
        self._shards_of.setdefault(record.topic, set()).add(record.shard_id)
        floor = min(cursor.floor for cursor in cursors.values())
        return sum(segment.bytes for segment in chain if segment.end_offset > floor)


def _may_lag(record: ShardRecord) -> bool:
    """Returns whether the shard has messages and cursors. Schedules and internal topics never count as lagging."""
    is_counted = not is_internal(record.topic) and not record.topic.endswith(SCHEDULE_SUFFIX)
    return (
        is_counted
        and bool(record.segments or record.pages or record.archive)
        and bool(record.inline_cursors or record.cursor_ledger)
    )
