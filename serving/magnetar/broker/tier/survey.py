"""Reads the records of all shards to sum up the sizes of their archives, and to find the uploads and evictions that are
due.

Shards that are idle or have no owner do nothing by themselves, so only their records show that they have work to do.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from magnetar.catalog.policy import rules_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.offloading import evictable_below, is_due
from magnetar.managed_log.segments.retention import OldestSegments, RetentionRules
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.metadata.model.records import Segment, ShardRecord


@dataclass(slots=True)
class Survey:
    """The state of tiered storage in the whole cluster.

    Attributes:
        waiting_bytes: The size of the segments that are due for upload.
        upload_lag_s: How long the oldest of those segments has been due.
        due: The topic and id of each shard that has something to upload or evict.
    """

    archived_bytes: int = 0
    objects: int = 0
    waiting_bytes: int = 0
    upload_lag_s: float = 0.0
    due: list[tuple[str, int]] = field(default_factory=list)

    def add(
        self, record: ShardRecord, local: Sequence[Segment], rules: RetentionRules, now_us: int, segment_s: float
    ) -> None:
        """Adds a shard.

        `local` are its segments on bookies, and `segment_s` is the longest time that a segment stays open.
        """
        archive = record.archive
        self.archived_bytes += archive.size_bytes
        self.objects += archive.next - archive.first
        unarchived = [segment for segment in local if segment.end_offset > record.archived_below]
        waiting = [segment for segment in unarchived if is_due(segment, rules, now_us)]
        if waiting:
            self.waiting_bytes += sum(segment.bytes for segment in waiting)
            began_us = waiting[0].first_time_us
            closed_us = min(
                [began_us + segment_s * 1e6, *(one.first_time_us for one in unarchived[1:2] if one.messages)]
            )
            due_us = max(closed_us, began_us + (rules.offload_after_us or 0))
            self.upload_lag_s = max(self.upload_lag_s, (now_us - due_us) / 1e6)
        oldest = OldestSegments(local, archive.end_time_us, sum(segment.bytes for segment in local))
        evictable = evictable_below(oldest, archive, rules, now_us)
        if waiting or any(one.messages and one.end_offset <= evictable for one in local[:1]):
            self.due.append((record.topic, record.shard_id))


async def take_survey(topics: TopicCatalog, records: ClusterRecords, now_us: int, segment_s: float) -> Survey:
    """Surveys all shards. Raises MetadataUnavailable."""
    policies = await topics.policies.all()
    rules = {one.topic: rules_of(one, policies) async for one in topics.all() if not one.deleting and not one.restoring}
    survey = Survey()
    async for record in records.shards():
        if not isinstance(record, ShardRecord) or record.topic not in rules:
            continue
        if record.archive or rules[record.topic].offload_after_us is not None:
            metadata = await records.shard(record.shard_id) if record.pages else None
            local = record.segments if metadata is None else await segments(metadata)
            survey.add(record, local, rules[record.topic], now_us, segment_s)
    return survey
