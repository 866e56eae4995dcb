"""Copies the archived objects and then the entries of one shard, with their offsets and times.

The source is only read. Linking its ledgers instead of copying them would race with the bookies' garbage collectors.
"""

from collections.abc import Awaitable, Callable

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker.tier.hidden_topic import RestoreParts
from magnetar.broker.tier.jobs import add_loss
from magnetar.broker.tier.object_copies import ObjectCopies
from magnetar.broker.undo.cursors import Outcome
from magnetar.broker.undo.entries import only_committed
from magnetar.broker.undo.new_shard import NewShard
from magnetar.broker.undo.old_shard import OldShard
from magnetar.broker.undo.restore import OffsetRange
from magnetar.broker.undo.survey import ShardPlan, check_accepted
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.tier.names import TopicFolder
from magnetar.tier.survey import ShardObjects
from magnetar.transactions.records import State
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from magnetar.wire.entry import EntryKind, split_entry, tags_of

OUTCOME_RETRY_MS = 1_000


class OpenTransactions:
    """Finds the outcomes that the shards of a merged topic could not store, because they were deleted first.

    The clients of a merge keep running. A transaction that committed after the copy would lose the messages that the
    copy has left out, so an open one is aborted. A coordinator keeps an outcome while the topic is unavailable.
    """

    def __init__(self, owners: ShardOwners, topic: str) -> None:
        self._owners, self._topic = owners, topic
        self._states: dict[bytes, State] = {}

    async def settle(self, source: OldShard, payload: bytes) -> None:
        """Gives the shard the outcomes of a tagged entry, unless they are forgotten. Raises RpcError."""
        changes, (info, batches) = await source.later_changes(), split_entry(payload)
        for batch, tag in zip(batches, tags_of(payload, info.batch_count), strict=True):
            if tag and changes.outcome(batch.first_offset) is Outcome.UNSETTLED:
                if tag not in self._states:
                    self._states[tag] = await self._owners.decide_transaction(tag, self._topic, source.shard_id)
                if (state := self._states[tag]) in (State.COMMITTED, State.ABORTED):
                    changes.note_outcome(batch.first_offset, is_committed=state is State.COMMITTED)


class ShardCopier:
    """`before_gap` is awaited before the copy leaves out a message that was not aborted.

    Without `transactions`, the messages whose outcome the source has not stored are left out.
    """

    def __init__(
        self,
        parts: RestoreParts,
        request: RestoreTopicAtRequest,
        report: ArchiveReport,
        before_gap: Callable[[], Awaitable[None]],
        transactions: OpenTransactions | None,
    ) -> None:
        self._parts = parts
        self._request = request
        self._report = report
        self._before_gap = before_gap
        self._transactions = transactions

    async def copy(self, plan: ShardPlan, shard: NewShard, topic: TopicRecord) -> None:
        """Continues after the last segment that an interrupted attempt has closed, and closes the last one."""
        if plan.source.archived is not None and not shard.record.archive:
            await self._copy_objects(plan.source, shard, topic)
        resumed_at = shard.end_offset
        for one in (plan, *plan.later):
            for part in one.source.ranges:
                if part.end + one.shift <= resumed_at:
                    self._report.size_bytes += part.size_bytes
                else:
                    await self._copy_range(one, part._replace(first=max(part.first, resumed_at - one.shift)), shard)
                    await shard.roll_if_full()
        await shard.end_segment()

    async def _copy_objects(self, source: OldShard, shard: NewShard, topic: TopicRecord) -> None:
        assert source.archived is not None
        tier, report, shard_id = self._parts.tier.access, self._report, shard.record.shard_id
        folder = TopicFolder(tier.record.store_id, topic.topic, topic.created_us)
        messages, lost = report.messages, report.lost_messages
        copies = ObjectCopies(tier, self._parts.rng, report, accepts_loss=self._request.accept_loss)
        target = await ShardObjects.listed(tier, folder, shard_id)
        archive = await copies.copy(await source.objects(), source.archived, target, None)
        report.messages = max(0, messages - (report.lost_messages - lost))  # The survey has counted the others.
        if report.lost_messages > lost:
            await self._before_gap()
        if archive.first:  # Readers of the store would otherwise report the earlier objects as missing.
            await copies.create(folder.below_marker(shard_id, archive.first, archive.start_offset), b"")
        await shard.set_archive(archive)

    async def _copy_range(self, plan: ShardPlan, part: OffsetRange, shard: NewShard) -> None:
        report, source = self._report, plan.source
        surveyed, missing = source.missing.get(part.first, 0), 0
        problem = f"messages are gone from the offsets {part.first} to {part.end - 1} (shard=`{source.shard_id}`)"
        async for payload, gone, is_rewritten in source.entries(part):
            missing += gone
            if payload[0] == EntryKind.TAGGED:
                if self._transactions is not None:
                    await self._transactions.settle(source, payload)
                payload, counts = only_committed(payload, (await source.later_changes()).outcome)
                if counts[Outcome.UNSETTLED] and plan.awaits_outcomes:
                    raise unavailable(
                        f"the messages to copy include an open transaction: try again (shard=`{source.shard_id}`)",
                        retry_after_ms=OUTCOME_RETRY_MS,
                    )
                missing += counts[Outcome.UNKNOWN]
                report.unsettled_messages += counts[Outcome.UNSETTLED]
                report.messages -= min(report.messages, counts[Outcome.ABORTED] + counts[Outcome.UNSETTLED])
            if missing > surveyed:
                check_accepted(self._request, problem)
            if missing or report.unsettled_messages:
                await self._before_gap()
            await shard.append(plan.moved(payload), is_rewritten=is_rewritten)
            report.size_bytes += len(payload)
        if missing > surveyed:
            add_loss(report, problem, missing - surveyed)
            report.messages -= min(report.messages, missing - surveyed)
