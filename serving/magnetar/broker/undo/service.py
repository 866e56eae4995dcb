"""Admin handlers for undo and erasure."""

import re
from collections.abc import Awaitable

from magnetar.broker.health.undo_window import undo_window
from magnetar.broker.tier.jobs import ArchiveJobs
from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.broker.undo.backlog_task import SubscriptionRestore, restore_cursor
from magnetar.broker.undo.cancellations import names_schedule, restore_cancelled
from magnetar.broker.undo.erasures import Erasures
from magnetar.broker.undo.later_topics import can_merge
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import MARGIN_US
from magnetar.broker.undo.restore_task import TopicRestoreAt
from magnetar.broker.undo.reused_names.former_shards import describe_former_shards
from magnetar.broker.undo.reused_names.replacement import restore_merged
from magnetar.broker.undo.space import kept_bytes_max
from magnetar.broker.undo.undoable.changes_task import undoable_changes
from magnetar.catalog import layout
from magnetar.catalog.companion_topics import unrestorable
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name, operation_refused, topic_name
from magnetar.catalog.policy import policy_of
from magnetar.catalog.producer_names import named_producer_id
from magnetar.catalog.updates import RecordUpdater, update_topic
from magnetar.ledger.errors import LedgerError
from magnetar.ledger.transport.copy_rpc import CopyUnavailable
from magnetar.managed_log.cursors.codec import DamagedCursorEntry
from magnetar.managed_log.errors import UploadBlocked
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_bookie
from magnetar.metadata.model.records import BookieRegistration, TopicRecord
from magnetar.metadata.model.undo import (
    DISK_SHARE_MAX,
    NO_UNDO_US,
    OFF,
    PERIOD_S_MAX,
    Fate,
    UndoSettings,
    decode_undo,
    encode_undo,
    is_replaced,
)
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc, sets_more_than
from magnetar.node.rpc import Context, invalid_argument, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.supervisor import Supervisor
from magnetar.schema_registry.errors import SchemaProblem
from magnetar.shard.producers.snapshot import DamagedProducerTable
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import StoreError
from magnetar.v1 import undo_pb2 as pb
from magnetar.v1.admin_pb2 import DescribeShardRequest, DescribeShardResponse
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.group_offsets_pb2 import RestoreGroupOffsetsRequest, RestoreGroupOffsetsResponse
from magnetar.wire.entry import MalformedEntry

FUTURE_US_MAX = 5_000_000
JOB_ID_BYTES_MAX = 64
NAMED_PRODUCERS_MAX = 100
_PRODUCER_ID = re.compile("[0-9a-f]{32}")


class UndoAdmin:
    def __init__(self, parts: UndoParts, deletions: TopicDeletions, background: Supervisor) -> None:
        common = parts.common
        self._parts = parts
        self._store, self._keyspace, self._topics = common.metadata, common.keyspace, common.topics
        self._now_us = common.now_us
        self._records = ClusterRecords(self._store, self._keyspace)
        self._deletions = deletions
        self._jobs = ArchiveJobs(background)
        self._erasures = Erasures(parts, background)
        deletions.before_end = self._erasures.follow_policy

    @rpc("RestoreTopicAt", needs=Rule.ADMIN, changes=Changes.REPORTED)
    async def restore(self, request: pb.RestoreTopicAtRequest, context: Context) -> pb.RestoreTopicAtResponse:
        """The job is audited once, when it starts, because it can make changes and then fail or lose its client."""
        request.topic, request.source_topic = topic_name(request.topic), topic_name(request.source_topic)

        def check_admin(topic: str) -> None:
            context.check(Rule.ADMIN, Resource(topic))

        check_admin(request.source_topic)
        if problem := unrestorable(request.source_topic, request.topic):
            raise operation_refused(problem)
        if request.subscription:
            checked_name("subscription", request.subscription)
        if bool(request.only) + request.former_filter > bool(request.subscription):
            raise invalid_argument(
                "use either --only or --former-filter, and name the subscription with --subscription"
            )
        if request.merge and (request.subscription or request.topic != request.source_topic):
            raise invalid_argument("--merge restores a whole topic under its name: leave out --as and --subscription")
        if not 0 < request.at_us <= self._now_us() + FUTURE_US_MAX or len(request.job_id) > JOB_ID_BYTES_MAX:
            raise invalid_argument("the time to restore must be in the recent past: check its time zone")

        async def work(report: ArchiveReport) -> None:
            context.audit(request)
            with self._parts.common.metrics.measuring(report, dry_run=request.dry_run):
                if names_schedule(request):
                    await restore_cancelled(self._parts, request, context.caller, report, check_admin)
                elif request.subscription:
                    await SubscriptionRestore(self._parts, request, context.caller, report, check_admin).run()
                elif request.merge:
                    await restore_merged(self._parts, self._deletions, request, context.caller, report)
                else:
                    await TopicRestoreAt(self._parts, request, context.caller, report).run()

        try:
            return pb.RestoreTopicAtResponse(report=await self._jobs.poll(request.SerializeToString(), work))
        except CopyUnavailable as error:
            raise unavailable(f"the history cannot be read: {error}", retry_after_ms=RETRY_AFTER_MS) from None
        except (LedgerError, TimeoutError) as error:
            raise operation_refused(
                "the bookies do not store the new topic: see `magnetar cluster health`, and run the command again "
                f"(cause=`{error or 'no response in time'}`)"
            ) from None
        except (StoreError, DamagedObject) as error:
            raise operation_refused(f"the topic's archive cannot be copied: {error}") from None
        except (SchemaProblem, UploadBlocked) as error:
            raise operation_refused(f"a schema of the topic cannot be restored: {error}") from None
        except (DamagedRecord, DamagedCursorEntry, DamagedProducerTable, MalformedEntry) as error:
            raise operation_refused(f"the topic's old data is damaged: {error}") from None

    @rpc("CancelRestore", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def cancel(self, request: pb.CancelRestoreRequest, _context: Context) -> pb.CancelRestoreResponse:
        """Unlike a deletion, this cannot hit a topic whose restore has finished a moment before."""
        topic = topic_name(request.topic)

        def mark(record: TopicRecord) -> TopicRecord:
            if not record.restoring:
                raise operation_refused(f"the topic is not being restored, so nothing was changed (topic=`{topic}`)")
            return record if record.deleting or request.dry_run else layout.deleting(record)

        if not request.dry_run and (marked := await self._topics.marked(topic)) is not None and is_replaced(marked):
            await self._deletions.finish(topic)  # This leaves the record of the restore.
        await update_topic(self._store, self._keyspace, topic, mark, only_usable=False)
        if not request.dry_run:
            await self._deletions.finish(topic)
        return pb.CancelRestoreResponse()

    @rpc("RestoreCursor", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def restore_cursor(self, request: pb.RestoreCursorRequest, _context: Context) -> pb.RestoreCursorResponse:
        shard = await self._parts.owners.find_here(topic_name(request.topic), request.shard_id)
        try:
            return await restore_cursor(request, shard)
        except DamagedCursorEntry as error:
            raise invalid_argument(f"the cursor cannot be parsed: {error}") from None

    @rpc("RestoreGroupOffsets", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def restore_group_offsets(
        self, request: RestoreGroupOffsetsRequest, _context: Context
    ) -> RestoreGroupOffsetsResponse:
        if not request.partitions or not request.former.topic:
            raise invalid_argument("the request must have the former topic and its partitions")
        return await self._parts.groups.restore(request)

    @rpc("DescribeUndo", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def describe_undo(self, request: pb.DescribeUndoRequest, context: Context) -> pb.DescribeUndoResponse:
        """The time is no earlier than the creation of the topic and its subscriptions, which would else be missing."""
        if request.changes:
            return await self._describe_changes(request.topic and topic_name(request.topic), context)
        if request.producers:
            return await self._describe_producers(topic_name(request.topic))
        if request.former_shards:
            return await describe_former_shards(self._parts, topic_name(request.topic), {*request.former_shards})
        bookies, settings = await self._bookies(), await self._records.undo()
        can_keep = any(one.history_from_us and one.undo_from_us != NO_UNDO_US for one in bookies)
        if not can_keep or not settings.period_s:
            return pb.DescribeUndoResponse()
        times, size_bytes_max = [self._now_us() - MARGIN_US], 0
        if request.topic:
            record = await self._topics.get(topic_name(request.topic))
            if await self._records.fate(record) is not Fate.UNDO:
                return pb.DescribeUndoResponse()
            times.append(record.created_us)
            times += [one.created_us for one in await self._topics.subscriptions.all(record.topic)]
            placement = policy_of(record, await self._topics.policies.over(record.topic)).placement
            replicas = self._parts.ledgers.replication(placement).replicas.write_quorum
            size_bytes_max = kept_bytes_max(bookies, settings.disk_share, replicas)
        return pb.DescribeUndoResponse(
            at_us=max(times), restores_parts=True, kept_bytes_max=size_bytes_max, merges=can_merge(request.topic)
        )

    async def _describe_changes(self, topic: str, context: Context) -> pb.DescribeUndoResponse:
        def is_visible(name: str) -> bool:
            return context.allows(Rule.VIEW, Resource(name)) or context.allows(Rule.ADMIN, Resource(name))

        bookies, settings = await self._bookies(), await self._records.undo()
        if not settings.period_s or (bookies and not any(one.history_from_us for one in bookies)):
            return pb.DescribeUndoResponse(undoable=pb.UndoableChanges())
        reach_s = undo_window(settings, bookies, self._now_us()).reach_s
        try:
            found = await undoable_changes(self._parts, topic, settings, reach_s, is_visible)
        except CopyUnavailable as error:
            raise unavailable(f"the history cannot be read: {error}", retry_after_ms=RETRY_AFTER_MS) from None
        return pb.DescribeUndoResponse(undoable=found)

    async def _describe_producers(self, topic: str) -> pb.DescribeUndoResponse:
        def describe(shard_id: int) -> Awaitable[DescribeShardResponse | None]:
            request = DescribeShardRequest(topic=topic, shard_id=shard_id, traffic=True, open_only=True)
            return self._parts.owners.describe(request)

        shards = await bounded_map(describe, layout.open_shards(await self._topics.get(topic)))
        found = {name for shard in shards if shard is not None for name in shard.traffic.producers}
        names, prefix = (
            [name for name in found if not _PRODUCER_ID.fullmatch(name)],
            self._keyspace.producers_prefix(topic),
        )
        if len(names) < len(found):  # A shard knows only the id of a native producer.
            registered = [item.key.removeprefix(prefix) async for item in self._records.under(prefix)]
            names += [name for name in registered if named_producer_id(topic, name).hex() in found]
        return pb.DescribeUndoResponse(producers=len(found), producer_names=sorted(names)[:NAMED_PRODUCERS_MAX])

    @rpc("ConfigureUndo", needs=Rule.VIEW, changes=sets_more_than(), to_change=Rule.OPERATE)
    async def configure(self, request: pb.ConfigureUndoRequest, _context: Context) -> pb.ConfigureUndoResponse:
        if not sets_more_than()(request):
            return pb.ConfigureUndoResponse(window=await self._window())
        if request.period_s > PERIOD_S_MAX:
            raise invalid_argument(f"deleted data is kept for at most 7 days (seconds=`{request.period_s}`)")
        if request.HasField("disk_share") and not 0 < request.disk_share <= DISK_SHARE_MAX:
            raise invalid_argument(
                f"the share must be above 0 and at most {DISK_SHARE_MAX} (share=`{request.disk_share}`)"
            )

        def change(stored: UndoSettings | None) -> UndoSettings:
            before = stored or OFF
            period_s = request.period_s if request.HasField("period_s") else before.period_s
            since_us = self._now_us() if period_s and not before.period_s else before.since_us
            return UndoSettings(period_s, request.disk_share or before.disk_share, since_us)

        updater = RecordUpdater(self._store, self._keyspace, "setting", decode_undo, encode_undo, None)
        after, _ = await updater.update(self._keyspace.undo(), "undo", change, dry_run=request.dry_run)
        return pb.ConfigureUndoResponse(window=await self._window(after))

    @rpc("EraseTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def erase(self, request: pb.EraseTopicRequest, _context: Context) -> pb.EraseTopicResponse:
        topic = topic_name(request.topic)
        if (stored := await self._topics.find(topic)) is not None and not stored.record.deleting:
            await self._topics.check_deletable(stored.record)
        if request.dry_run:
            was_replicated = stored is not None and bool(stored.record.geo.peer_origins)
            copies = await self._erasures.copies(topic, was_replicated=was_replicated)
            return pb.EraseTopicResponse(existed=stored is not None, copies=copies)
        await self._erasures.request(topic, None if stored is None else await self._topics.mark_deleting(topic))
        await self._deletions.finish(topic)
        return pb.EraseTopicResponse(existed=stored is not None)

    @rpc("DescribeErasure", needs=Rule.ADMIN, changes=Changes.ROUTINE)
    async def describe_erasure(
        self, request: pb.DescribeErasureRequest, _context: Context
    ) -> pb.DescribeErasureResponse:
        return await self._erasures.describe(topic_name(request.topic))

    async def _window(self, settings: UndoSettings | None = None) -> pb.UndoWindow:
        return undo_window(settings or await self._records.undo(), await self._bookies(), self._now_us())

    async def _bookies(self) -> list[BookieRegistration]:
        return [decode_bookie(item.value) async for item in self._records.under(self._keyspace.bookies_prefix())]
