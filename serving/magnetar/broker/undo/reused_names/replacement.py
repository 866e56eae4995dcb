"""Undoes a deletion although clients have created the topic again. `later_topics.py` plans the result.

1. A dry run checks that the restore can finish, because the topic's clients have to wait for it.
2. The present topic is deleted, with the restore's mark in its record. Bookies keep its ledgers for the restore, and
   its clients are told to wait.
3. The transaction that would remove that record reserves the name instead, so no client can create a third topic.
4. The restore continues as in `restore_task.py`. It reads the replaced topic like any deleted one.

Every step can be repeated. If the restore is cancelled, both topics are deleted, and the same request restores them.
"""

from copy import copy
from dataclasses import replace

from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.broker.undo.later_topics import can_merge
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore_task import TopicRestoreAt, mark_of
from magnetar.broker.undo.survey import check_accepted
from magnetar.catalog import layout
from magnetar.catalog.errors import operation_refused, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.undo import REPLACED, Fate, reserved_name
from magnetar.metadata.store import Put, unchanged
from magnetar.node.authorization import Caller
from magnetar.node.rpc import invalid_argument
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest


async def restore_merged(
    parts: UndoParts, deletions: TopicDeletions, request: RestoreTopicAtRequest, caller: Caller, report: ArchiveReport
) -> None:
    """Makes one attempt. It raises the errors of `TopicRestoreAt`."""
    if not can_merge(request.topic):
        raise invalid_argument(
            "schedules and the states of pipelines cannot be merged: delete the new one, and leave out --merge "
            f"(topic=`{request.topic}`)"
        )
    common, trial = parts.common, copy(request)
    trial.dry_run = True
    for _ in range(CAS_ATTEMPTS):
        stored = await common.topics.find(request.topic)
        if stored is not None and stored.record.deleting and not request.dry_run:
            await deletions.finish(request.topic)
            continue
        if stored is None or not stored.record.is_hidden:
            planned = report if request.dry_run else ArchiveReport()
            await TopicRestoreAt(parts, trial, caller, planned).run()
            if stored is not None:
                await _check_replaceable(parts, stored.record, planned)
            if request.dry_run:
                return
            for problem in planned.problems:
                check_accepted(request, problem)
            await _take_name(parts, request, stored)
        else:
            await TopicRestoreAt(parts, request, caller, report).run()
            return
    raise too_many_changes("topic", request.topic)


async def _check_replaceable(parts: UndoParts, present: TopicRecord, planned: ArchiveReport) -> None:
    common, remedy = parts.common, f"or restore it under another name with --as (topic=`{present.topic}`)"
    await common.topics.check_deletable(present)
    if await ClusterRecords(common.metadata, common.keyspace).fate(present) is not Fate.UNDO:
        raise operation_refused(
            "bookies would not keep the messages of the new topic: unset its --erase-deleted and "
            f"--compaction-max-lag, {remedy}"
        )
    if planned.HasField("free_disk_bytes") and planned.needed_disk_bytes > planned.free_disk_bytes:
        raise operation_refused(f"the topic's clients would have to wait for disk space: add bookies, {remedy}")


async def _take_name(parts: UndoParts, request: RestoreTopicAtRequest, checked: StoredTopic | None) -> None:
    """Carries out step 2, unless the record has changed since the check."""
    common, mark = parts.common, mark_of(request)
    if checked is None:
        record = reserved_name(request.topic, mark, common.now_us())
    else:
        record = replace(layout.deleting(checked.record), restoring=mark + REPLACED)
    key = common.keyspace.topic(request.topic)
    is_same = unchanged(key, 0 if checked is None else checked.mod_revision)
    if (result := await common.metadata.txn([is_same], [Put(key, encode_topic(record))])).succeeded:
        common.topics.written(StoredTopic(record, result.revision))
