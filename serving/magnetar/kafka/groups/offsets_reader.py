"""Reads a partition of `__consumer_offsets` by translating the log in which a shard stores its table of groups.

1. A record has the offset of its change in that log, so a reader's position stays valid at the next coordinator.
2. Only commits and deletions become records. A transaction's offsets appear when it commits, because they have other
   keys until then. A marker moves the client past the other changes.
3. A client gets what OffsetFetch would show it: nothing about the groups and topics that it may not describe, about
   deleted topics, or about groups that the peer cluster serves. Offsets are lowered after a restore or a loss.
4. The log is trimmed only after the whole table has been written again. A reader below the start therefore continues
   at the start, as in a compacted topic. A commit that is written again keeps its time, so an idle group looks idle.
5. Commits for the view itself are omitted, because a reader that commits after each record would never catch up.
"""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple
from weakref import WeakSet

import structlog

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.codec import decode_offset, is_group_key, is_offset_key, parse_key
from magnetar.kafka.groups.coordinator import Coordinator, GroupElsewhere
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.offsets_format import (
    BATCH_OVERHEAD_BYTES,
    ViewRecord,
    batch_of,
    commit_key,
    commit_value,
    deleted_group_key,
)
from magnetar.kafka.groups.reused_offsets import resumed
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.offsets_view import view_name
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.protocol.apis import KafkaConnection, Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.managed_log.errors import LogError
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.access_records import AclOperation
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.shard.state_table import changes_in
from magnetar.v1 import common_pb2
from magnetar.wire.kafka_records import gap_marker

READ_BYTES = 256 << 10
CHANGES_MAX = 5_000
TRANSLATE_S = 1.0
"""The number of changes, and the time, after which a read returns what it has translated."""
REWRITTEN_AFTER_US = 1_000_000
"""A commit that is this much older than its change was written again, or has waited for its transaction."""

log = structlog.get_logger("magnetar.kafka")


@dataclass(frozen=True, slots=True)
class ViewSources:
    """What the reads of the view need from their broker."""

    broker: BrokerApi
    coordinator: Coordinator
    failover: GroupFailover
    records: ClusterRecords
    filtered: WeakSet[KafkaConnection] = field(default_factory=WeakSet)
    """The connections for which the log already says that they do not get all commits."""


class _Change(NamedTuple):
    offset: int
    time_us: int
    key: bytes
    value: bytes | None


class OffsetsRead(PartitionRead):
    """The result of reading one partition of the view for a Fetch request."""

    def __init__(self, sources: ViewSources, connection: KafkaConnection, shard: ServedShard, asked: Message) -> None:
        super().__init__(asked["partition"], shard, asked["fetch_offset"], asked["partition_max_bytes"])
        self._sources = sources
        self._connection = connection

    async def read(self, capacity_bytes: int, converted: ConvertedBatches, *, needs_one: bool) -> None:
        shard = self.shard
        assert shard is not None
        if not 0 <= self.next_offset <= shard.log.end_offset or shard.released.is_set():
            await super().read(capacity_bytes, converted, needs_one=needs_one)  # It chooses the error.
            return
        try:
            groups = await self._sources.coordinator.opened(shard.shard_id)
            await self._add_changes(groups, min(capacity_bytes, self.room_bytes), needs_one)
        except LogError, RpcError, MetadataError:
            self.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)

    async def _add_changes(self, groups: GroupShard, room_bytes: int, needs_one: bool) -> None:
        start = end = max(self.next_offset, groups.shard.log.kept_from)
        changes = islice(_changes(await self._view.read(start, READ_BYTES), start), CHANGES_MAX)
        translation, records = _Translation(self._sources, self._connection, groups), list[ViewRecord]()
        loop = asyncio.get_running_loop()
        room_bytes, due_s = room_bytes - BATCH_OVERHEAD_BYTES, loop.time() + TRANSLATE_S
        async for change in in_slices(changes, 100):
            if (record := await translation.record_of(change)) is not None:
                room_bytes -= record.size_bytes_max
                is_beyond = room_bytes < 0 or self.messages + len(records) >= self.messages_max
                if is_beyond and (records or not needs_one):
                    self.is_full = True
                    break
                records.append(record)
            end = change.offset + 1
            if loop.time() >= due_s:
                break
        pieces = [batch_of(records)] if records else []
        if end > (records[-1].offset + 1 if records else self.next_offset):
            pieces.append(gap_marker(end - 1, self._sources.broker.now_us() // 1000))
        self._pieces += pieces
        self.size_bytes += sum(map(len, pieces))
        self.messages += len(records)
        self.next_offset = end


def _changes(entries: Iterable[StoredEntry], start: int) -> Iterator[_Change]:
    """Yields the changes from `start` on. A lost entry yields one change without a key, at its last offset."""
    for entry in entries:
        if not entry.batches:
            yield _Change(entry.end_offset - 1, entry.publish_time_us, b"", None)
        for batch in entry.batches:
            if batch.end_offset > start:
                for offset, (key, value) in enumerate(changes_in(bytes(batch.batch)).items(), batch.first_offset):
                    if offset >= start:
                        yield _Change(offset, entry.publish_time_us, key, value)


class _Translation:
    """Translates the changes of one read for one client. The methods raise RpcError or MetadataError."""

    def __init__(self, sources: ViewSources, connection: KafkaConnection, groups: GroupShard) -> None:
        self._sources = sources
        self._broker = sources.broker
        self._connection = connection
        self._groups = groups
        self._partitions: dict[int, tuple[TopicRecord, int] | None] = {}
        """The topic and the partition number of each shard, or None if Kafka clients have no such partition."""
        self._shown: dict[tuple[str, str], bool] = {}

    async def record_of(self, change: _Change) -> ViewRecord | None:
        """Returns the record for a change, or None if the client gets none."""
        if not (is_offset_key(change.key) or (is_group_key(change.key) and change.value is None)):
            return None
        (group, shard_id), time_ms = parse_key(change.key), change.time_us // 1000
        if shard_id is None:
            is_shown = self._connection.shows_group(group, operation=AclOperation.DESCRIBE)
            return ViewRecord(change.offset, time_ms, deleted_group_key(group), None) if is_shown else None
        commit = None if change.value is None else decode_offset(change.value)
        if shard_id not in self._partitions:
            await self._look_up(shard_id, commit)
        if (found := self._partitions.setdefault(shard_id)) is None or not await self._shows(group, found[0].topic):
            return None
        (topic, partition), value = found, None
        if commit is not None:
            if topic.restore_skips or topic.lost_tails:
                commit = (await resumed(self._broker, topic, {shard_id: commit}))[shard_id]
            value = commit_value(commit, self._committed_us(commit, change) // 1000)
        return ViewRecord(change.offset, time_ms, commit_key(group, topic.topic.rpartition("/")[2], partition), value)

    def _committed_us(self, commit: GroupOffset, change: _Change) -> int:
        """Returns the time of a commit. The stored age omits the time in which no broker has served the shard."""
        latest_us = self._broker.now_us() - self._groups.age_us(commit)
        return latest_us if latest_us < change.time_us - REWRITTEN_AFTER_US else change.time_us

    async def _look_up(self, shard_id: int, commit: GroupOffset | None) -> None:
        """Adds the partitions of the shard's topic. A deletion does not name the topic, but the shard's record does."""
        if commit is not None:
            name = commit.topic
        elif (shard := await self._sources.records.shard(shard_id)) is not None:
            name = shard.record.topic
        else:
            return
        if name.rpartition("/")[0] != self._broker.settings.kafka_namespace or name == view_name(self._broker):
            return
        try:
            topic = await self._broker.topics.layout_with(name, shard_id)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                raise
        else:
            self._partitions |= {one: (topic, number) for number, one in enumerate(partition_shards(topic))}

    async def _shows(self, group: str, topic: str) -> bool:
        if (group, topic) not in self._shown:
            is_shown = self._connection.shows_group(group, topic, AclOperation.DESCRIBE)
            if not is_shown:
                self._report_hidden(group, topic)
            try:
                if is_shown:
                    await self._sources.failover.admit(self._groups, group, [topic.rpartition("/")[2]])
            except GroupElsewhere:
                is_shown = False
            self._shown[group, topic] = is_shown
        return self._shown[group, topic]

    def _report_hidden(self, group: str, topic: str) -> None:
        """Logs once for each connection that commits are left out. In Kafka, READ on the topic would show them."""
        if self._connection not in self._sources.filtered:
            self._sources.filtered.add(self._connection)
            log.warning(
                "a reader of __consumer_offsets does not get the commits of some groups: allow it DESCRIBE on the "
                "groups and on their topics",
                principal=self._connection.caller.principal,
                client=self._connection.peer,
                group=group[:255],
                topic=topic,
            )
