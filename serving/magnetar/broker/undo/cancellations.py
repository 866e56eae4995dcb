"""Restores the scheduled messages that a skip or a seek has cancelled.

They are copied to the schedule of an empty topic that has the source's subscriptions, and that no pattern matches. The
source and its schedule do not change, so each message becomes due in only one of the two topics.
"""

from collections.abc import Callable
from copy import copy
from dataclasses import replace

from pyroaring import BitMap64

from magnetar.broker.tier.jobs import add_notice
from magnetar.broker.undo import backlog
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore_task import TopicRestoreAt
from magnetar.broker.undo.scope import Scope
from magnetar.broker.undo.survey import ShardPlan, Survey
from magnetar.catalog.errors import operation_refused
from magnetar.node.authorization import Caller
from magnetar.node.rpc import invalid_argument
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION, SCHEDULE_SUFFIX, restored_name


def names_schedule(request: RestoreTopicAtRequest) -> bool:
    is_schedule = request.subscription == SCHEDULE_SUBSCRIPTION and request.source_topic.endswith(SCHEDULE_SUFFIX)
    return is_schedule and not request.former_filter and not request.last_positions


async def restore_cancelled(
    parts: UndoParts,
    given: RestoreTopicAtRequest,
    caller: Caller,
    report: ArchiveReport,
    check_admin: Callable[[str], None],
) -> None:
    """Makes one attempt. `check_admin` raises RpcError unless the caller may administer a topic."""
    try:
        scope = Scope(given.only)
    except ValueError as error:
        raise invalid_argument(str(error)) from None
    request, source = copy(given), given.source_topic.removesuffix(SCHEDULE_SUFFIX)
    request.source_topic = source
    if given.topic in (source, given.source_topic):
        request.topic = restored_name(source, SCHEDULE_SUBSCRIPTION)
    check_admin(source)
    check_admin(request.topic)
    restore = TopicRestoreAt(parts, request, caller, report)
    await restore.check_target()
    topic, *schedules = await Survey(parts, request.at_us).topic(source, request.topic, is_empty=True)
    plans = [await _cancelled(plan, scope, report) for schedule in schedules for plan in schedule.shards]
    report.scheduled_messages = sum(
        cursor.backlog(plan.source.end_offset + plan.shift)
        for plan in plans
        for cursor in plan.cursors.cursors.values()
    )
    if not report.scheduled_messages:
        raise operation_refused("no such scheduled message was cancelled since that time: check the time and --only")
    report.subscriptions.extend(record.name for record in topic.subscriptions)
    report.notices.append(f"the cancelled messages become due in {request.topic}, and all others in {source}")
    await restore.copy([topic, replace(schedules[0], shards=plans)])


async def _cancelled(plan: ShardPlan, scope: Scope, report: ArchiveReport) -> ShardPlan:
    """The plan's cursor waits for every message that was not published. Removes those that the source still has."""
    shard, then = plan.source, plan.cursors.cursors.get(SCHEDULE_SUBSCRIPTION)
    if then is None:
        return plan
    later, ended = await shard.later_changes(), scope.offsets(shard.shard_id, shard.start_offset, shard.end_offset)
    if later.is_complete:
        now = later.table.cursors.get(SCHEDULE_SUBSCRIPTION)
        ended = BitMap64() if now is None else ended - backlog.waiting(now, shard.end_offset)
    elif ended:
        add_notice(report, "a part of the schedule's history cannot be read, so messages may become due in both topics")
    if plan.shift:
        ended = BitMap64(offset + plan.shift for offset in ended)
    end = shard.end_offset + plan.shift
    return replace(plan, cursors=backlog.cursor_for(then, ended & backlog.waiting(then, end), end))
