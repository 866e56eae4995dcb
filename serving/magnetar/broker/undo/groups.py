"""Asks the coordinators of Kafka groups to carry their offsets over to a restored topic.

`kafka/groups/restored_offsets.py` has the rules. A restore asks before it copies the messages, because the former
offsets may expire during a long copy. It asks again just before the topic appears, and then has the members removed.
"""

import asyncio
from copy import copy

from magnetar.broker.stats.shard_owners import CHANGES_OWNER
from magnetar.broker.tier.jobs import PROBLEMS_MAX, add_notice
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.survey import OldTopic
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.cluster.linearizable import read_present
from magnetar.metadata.model.codec import decode_topic, encode_topic
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import group_offsets_pb2 as pb
from magnetar.v1.archive_pb2 import ArchiveReport

WAIT_S = 15.0
"""How long a restore waits for a coordinator, and for the outcomes of transactions that have committed offsets."""
RETRY_S = 0.25
NAMED_GROUPS_MAX = 1_000


class GroupOffsets:
    """The groups of one old topic. The methods raise RpcError or MetadataError."""

    def __init__(self, parts: UndoParts, old: OldTopic, report: ArchiveReport, *, accepts_loss: bool) -> None:
        self._parts = parts
        self._old = old
        self._report = report
        self._accepts_loss = accepts_loss

    async def preview(self, *, will_restore: bool) -> None:
        """Reports the groups that would be restored, or else their offsets."""
        groups = await self._ask(self._old.record, pb.RestoreGroupOffsetsRequest(dry_run=True))
        if will_restore:
            self._note(groups)
            return
        for one in groups[:PROBLEMS_MAX]:
            offsets = ", ".join(f"{partition}:{offset}" for partition, offset in sorted(one.offsets.items()))
            add_notice(
                self._report,
                f"the Kafka group {one.group[:255]} has no offsets under the new name: set them with Kafka's tools "
                f"(partition:offset=`{offsets}`)",
            )
        if more := len(groups[PROBLEMS_MAX:]):
            add_notice(self._report, f"{more} more Kafka groups have no offsets under the new name")

    async def restore(self, new: TopicRecord, *, is_final: bool) -> None:
        groups = await self._ask(new, pb.RestoreGroupOffsetsRequest(removes_members=is_final))
        self._note(groups)
        for one in [one for one in groups if one.is_unsettled and is_final][:PROBLEMS_MAX]:
            add_notice(
                self._report,
                f"the Kafka group {one.group[:255]} has an open transaction, whose offsets are not restored: if that "
                "commits, the group receives its messages again",
            )

    def _note(self, groups: list[pb.RestoredGroup]) -> None:
        self._report.groups[:] = [one.group for one in groups[:NAMED_GROUPS_MAX]]
        self._report.repeated_messages = self._old.repeated_messages + sum(one.repeated_messages for one in groups)

    async def _ask(self, new: TopicRecord, request: pb.RestoreGroupOffsetsRequest) -> list[pb.RestoredGroup]:
        common, old = self._parts.common, self._old.record
        if namespace_of(old.topic) != common.kafka_namespace or old.purpose is TopicPurpose.SCHEDULE:
            return []
        if (found := await read_present(common.metadata, common.keyspace, common.keyspace.topic(KAFKA_GROUPS))) is None:
            return []
        request.topic = KAFKA_GROUPS
        request.former.ParseFromString(encode_topic(old))
        request.later_shards.extend(one.shard_id for one in self._old.later if old.partitions)
        numbers = {shard_id: number for number, shard_id in enumerate(partition_shards(old))}
        for plan, shard in zip(self._old.shards, new.shards, strict=True):
            source = plan.source
            added = request.partitions.add(
                former_id=source.shard_id, shard_id=shard.shard_id, end_offset=source.end_offset
            )
            added.partition = numbers.get(source.shard_id, 0)
            for end in source.past.last.restored_ends:
                added.restored_ends.add(skips=end.skips, offset=end.offset)
        shards = decode_topic(found.value).shards
        lists = await bounded_map(lambda shard: self._ask_owner(shard.shard_id, copy(request)), shards)
        return sorted((one for groups in lists for one in groups), key=lambda one: one.group)

    async def _ask_owner(self, shard_id: int, request: pb.RestoreGroupOffsetsRequest) -> list[pb.RestoredGroup]:
        loop, parts, response = asyncio.get_running_loop(), self._parts, pb.RestoreGroupOffsetsResponse
        deadline_s = loop.time() + WAIT_S
        while True:
            is_last = loop.time() >= deadline_s
            try:
                found = await parts.owners.ask_owner(
                    shard_id, "RestoreGroupOffsets", request, lambda _: parts.groups.restore(request), response
                )
            except RpcError as refused:
                if is_last or refused.reason not in CHANGES_OWNER:
                    self._failed(request, refused)
                    return []
            else:
                may_wait = not (is_last or request.dry_run or request.removes_members)
                if not may_wait or not any(one.is_unsettled for one in found.groups):
                    return list(found.groups)
            await asyncio.sleep(RETRY_S)

    def _failed(self, request: pb.RestoreGroupOffsetsRequest, refused: RpcError) -> None:
        """A broker that is too old or has no Kafka port would refuse every attempt, so that is only reported."""
        if refused.reason in CHANGES_OWNER and not (request.dry_run or self._accepts_loss):
            raise operation_refused(
                "a coordinator of Kafka groups does not respond: run the command again, or restore the topic without "
                f"their offsets with --accept-loss (cause=`{refused.message}`)"
            )
        add_notice(self._report, f"the offsets of some Kafka groups may not be restored (cause=`{refused.message}`)")
