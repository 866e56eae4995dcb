"""Restores one subscription to an earlier time, and changes nothing for the others.

1. A deleted subscription is created again. It starts at its former position if the topic still has its whole backlog,
   and otherwise at the end of the topic, so that no message falls between the topic and the copy of step 3.
2. The owner of each shard adds the former acknowledgements to the cursor. That also undoes a seek backwards.
3. The history shows which messages the subscription still lacks (see `backlog.py`). If there are any, they are copied
   to a topic that no pattern matches, except those that an earlier copy has (see `earlier_copies.py`). A pipeline
   cannot read a copy, but it recognises the rows that it has processed, so its cursor is moved back instead if the
   topic has the messages.

Step 3 follows the creation of the cursors, so it also finds the messages that were trimmed during step 1. Every step
can be repeated. A subscription that somebody else has created with the same name is never changed.

With `only`, step 2 is limited to the shards that are named whole, and step 3 to the named shards and offsets. With
`former_filter`, step 1 sets the filter. Step 2 then makes the drops of the replaced filter durable, so step 3 sees all.
"""

import asyncio
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import chain, islice

from pyroaring import BitMap64

from magnetar.broker.tier.jobs import add_notice
from magnetar.broker.undo import backlog
from magnetar.broker.undo.old_shard import OldShard
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore_task import TopicRestoreAt, mark_of
from magnetar.broker.undo.reused_names.earlier_copies import free_name, remove_copied
from magnetar.broker.undo.scope import FilterChange, Scope
from magnetar.broker.undo.survey import OldTopic, ShardPlan, Survey, check_accepted, note_pauses
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.policy import policy_of
from magnetar.managed_log.cursors.codec import encode_part, replay_entry
from magnetar.managed_log.cursors.cursor import RANGES_PER_CHANGE, Cursor, CursorReplay, CursorTable
from magnetar.metadata.model.records import AtOffsets, SubscriptionRecord
from magnetar.node.authorization import Caller
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.shielding import shield
from magnetar.shard.shard import ServedShard
from magnetar.v1 import undo_pb2 as pb
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.common_pb2 import ERROR_REASON_ALREADY_EXISTS
from magnetar.wire.filters import covers, filter_text
from magnetar.wire.names import pipeline_of


class SubscriptionRestore:
    """One attempt to restore a subscription. `check_admin` raises RpcError unless the caller may create a topic."""

    def __init__(
        self,
        parts: UndoParts,
        request: pb.RestoreTopicAtRequest,
        caller: Caller,
        report: ArchiveReport,
        check_admin: Callable[[str], None],
    ) -> None:
        self._parts = parts
        self._owners, self._topics = parts.owners, parts.common.topics
        self._topic, self._name = request.source_topic, request.subscription
        self._request = copy(request)
        self._report = report
        self._now_us = parts.common.now_us
        self._check_admin = check_admin
        self._survey = Survey(parts, request.at_us, last_positions=request.last_positions)
        self._caller = caller
        self._mark = backlog.RESTORED_MARK + b"%d" % request.at_us
        self._history = partial(parts.history, request.at_us)
        self._filter_change: FilterChange | None = None
        try:
            self._scope = Scope(request.only)
        except ValueError as error:
            raise invalid_argument(str(error)) from None

    async def run(self) -> None:
        report, old = self._report, await self._survey.subscription(self._topic, self._name)
        report.topic = self._topic
        report.subscriptions.append(self._name)
        now = await self._present(old)
        await self._check_scope(old, now)
        if self._request.topic == self._topic:
            self._request.topic = await free_name(self._parts, self._topic, self._name, mark_of(self._request))
        self._copy = TopicRestoreAt(self._parts, self._request, self._caller, report)
        self._survey.note_repeats(report)
        is_retained = now is None and not old.is_deleted and await self._is_retained(old)
        if not self._request.dry_run and not old.is_deleted:
            for problem, _ in (loss for plan in old.shards for loss in plan.source.losses):
                check_accepted(self._request, problem)
        if now is not None and self._request.former_filter:
            await self._restore_filter(old.subscriptions[0], now)
        if not self._request.dry_run and not old.is_deleted:
            if now is None and not is_retained:
                await self._check_copy()
            await self._restore_cursors(old, now or await self._create(old, is_retained=is_retained))
            old, is_retained = await self._survey.subscription(self._topic, self._name), False
            now = await self._present(old)
        if now is not None and self._request.former_filter and self._request.dry_run:
            now = now.with_filter(old.subscriptions[0].where)
        lost = [BitMap64() if is_retained else await self._lost(old, plan, now) for plan in old.shards]
        if now is not None and now.where != old.subscriptions[0].where:
            former = filter_text(old.subscriptions[0].where)[:500]
            report.notices.append(
                f"{self._name} keeps its present filter in {self._topic}: change it with `magnetar subscriptions "
                f"set-filter` (former=`{former}`)"
            )
        if not old.is_deleted:
            note_pauses(report, self._topic, [now or old.subscriptions[0]], self._now_us())
        if any(lost) and now is not None and pipeline_of(self._name) and await self._can_move_back(old, now):
            await self._move_back(old)
        elif any(lost) or old.is_deleted:
            await self._copy_lost(old, lost, is_bounded=_has_former_filter(old, now))
        else:
            self._report_in_place(old)

    async def _present(self, old: OldTopic) -> SubscriptionRecord | None:
        return None if old.is_deleted else await self._topics.subscriptions.current(self._topic, self._name)

    def _cursors(self, old: OldTopic) -> list[tuple[OldShard, Cursor]]:
        return [(plan.source, cursor) for plan in old.shards if (cursor := plan.cursors.cursors.get(self._name))]

    async def _present_shards(self, old: OldTopic) -> set[int]:
        record = (await self._topics.read(self._topic)).record
        if record.created_us != old.record.created_us:
            raise operation_refused(f"the topic was replaced meanwhile: try again (topic=`{self._topic}`)")
        return {shard.shard_id for shard in record.shards}

    async def _check_scope(self, old: OldTopic, now: SubscriptionRecord | None) -> None:
        if unknown := self._scope.named_shards - {plan.source.shard_id for plan in old.shards}:
            raise invalid_argument(f"the topic has had no such shard: check --only (shard=`{min(unknown)}`)")
        is_same = now is not None and now.subscription_id == old.subscriptions[0].subscription_id
        if self._request.last_positions and now is not None and is_same and not await self._has_moved(old, now):
            raise operation_refused(
                "the subscription has not been deleted or moved since that time: leave out --last-positions "
                f"(subscription=`{self._name}`)"
            )
        if (self._request.only or self._request.former_filter) and not is_same:
            raise operation_refused(
                "the subscription has been deleted since that time: restore its whole backlog, without --only and "
                f"--former-filter (subscription=`{self._name}`)"
            )

    async def _has_moved(self, old: OldTopic, now: SubscriptionRecord) -> bool:
        for shard, then in self._cursors(old):
            if backlog.has_restarted(then, (await shard.later_changes()).table.cursors.get(self._name)):
                return True
        return now.seeks != old.subscriptions[0].seeks

    # --- step 1 ---

    async def _restore_filter(self, then: SubscriptionRecord, now: SubscriptionRecord) -> None:
        later = {now.where, *await (await self._history()).filters(then, self._request.at_us)} - {then.where}
        if not later:
            raise operation_refused(
                "no change of the filter is known since that time: choose an earlier time, or leave out "
                f"--former-filter (subscription=`{self._name}`)"
            )
        self._filter_change = FilterChange(then.where, later)
        await self._check_copy()
        before = await self._topics.subscriptions.set_filter(
            self._topic, self._name, then.where, allow_drop=True, dry_run=self._request.dry_run
        )
        present, former = (filter_text(one)[:500] for one in (before, then.where))
        self._report.notices.append(
            f"{self._name} already has its former filter, so a copy can repeat what it has consumed with that filter"
            if before == then.where
            else f"the filter of {self._name} changes from {present} back to {former}"
        )

    async def _is_retained(self, old: OldTopic) -> bool:
        present = await self._present_shards(old)
        return all(
            backlog.is_retained(cursor, shard.past, shard.end_offset)
            if shard.shard_id in present
            else not cursor.backlog(shard.end_offset)
            for shard, cursor in self._cursors(old)
        )

    async def _create(self, old: OldTopic, *, is_retained: bool) -> SubscriptionRecord:
        present = await self._present_shards(old)
        offsets = tuple(
            (shard.shard_id, cursor.floor if is_retained else shard.end_offset)
            for shard, cursor in self._cursors(old)
            if shard.shard_id in present
        )
        return await self._topics.subscriptions.recreate(old.subscriptions[0], AtOffsets(offsets), self._mark)

    def _has_created(self, now: SubscriptionRecord) -> bool:
        return self._mark in now.seek_marks and not now.seeks

    # --- step 2 ---

    async def _restore_cursors(self, old: OldTopic, now: SubscriptionRecord) -> None:
        is_same = now.subscription_id == old.subscriptions[0].subscription_id
        is_own = is_same or self._has_created(now)
        cursors = {shard.shard_id: cursor for shard, cursor in self._cursors(old)} if is_own else {}

        async def restore(shard_id: int) -> None:
            await self._owners.update_cursor_in_time(self._topic, shard_id, self._name)
            for part in backlog.snapshots_for(cursors[shard_id], now) if shard_id in cursors else ():
                request = pb.RestoreCursorRequest(topic=self._topic, snapshot=encode_part(part))
                here = partial(restore_cursor, request)
                await self._owners.ask_owner(shard_id, "RestoreCursor", request, here, pb.RestoreCursorResponse)

        await bounded_map(restore, sorted(filter(self._scope.has_whole, await self._present_shards(old))))

    def _report_in_place(self, old: OldTopic) -> None:
        report, cursors = self._report, self._cursors(old)
        report.in_place = True
        report.messages = sum(cursor.backlog(shard.end_offset) for shard, cursor in cursors)
        self._copy.note_losses([old])
        if any(backlog.has_many_redeliveries(cursor) for _, cursor in cursors):
            report.notices.append("some delays and delivery counts are not restored, because there are too many")

    # --- step 3 ---

    async def _lost(self, old: OldTopic, plan: ShardPlan, now: SubscriptionRecord | None) -> BitMap64:
        shard, then = plan.source, plan.cursors.cursors.get(self._name)
        if then is None or not (covered := self._scope.offsets(shard.shard_id, then.floor, shard.end_offset)):
            return BitMap64()
        if now is None:
            return covered - then.acked
        if not _has_former_filter(old, now):
            return self._with_repeats(covered - then.acked, "that match its present filter")
        later, change = await shard.later_changes(), self._filter_change
        lost = covered & backlog.lost_offsets(then, shard.past, shard.end_offset, now, later, has_dropped=bool(change))
        if change is not None:
            async for payload in shard.readable_entries(lost.copy()):
                lost -= change.unaffected(payload)
                await asyncio.sleep(0)
            return lost
        if not self._scope.has_whole(shard.shard_id):
            return lost
        if not backlog.has_restarted(then, later.table.cursors.get(self._name)):
            return self._with_repeats(lost, "that it has consumed since that time")
        if not self._has_created(now):
            add_notice(
                self._report,
                f"{self._name} was created or moved since that time: to undo a skip after that, choose a later time",
            )
        return lost

    async def _can_move_back(self, old: OldTopic, now: SubscriptionRecord) -> bool:
        then, record = old.subscriptions[0], (await self._topics.read(self._topic)).record
        has_ttl = policy_of(record, await self._topics.policies.over(self._topic)).keeping.ttl_us
        if has_ttl or now.geo is not None or now.where != then.where or self._request.former_filter:
            return False
        return await self._is_retained(old)

    async def _move_back(self, old: OldTopic) -> None:
        if not self._request.dry_run:
            present = await self._present_shards(old)
            floors = [(shard.shard_id, one.floor) for shard, one in self._cursors(old) if shard.shard_id in present]
            start, mark = AtOffsets(tuple(floors)), self._request.job_id or self._mark
            await self._restore_cursors(
                old, await self._topics.subscriptions.seek(self._topic, self._name, start, mark)
            )
        self._report_in_place(old)

    def _with_repeats(self, lost: BitMap64, which: str) -> BitMap64:
        if lost:
            add_notice(
                self._report,
                f"the copy for {self._name} also has any messages {which}: skip those in the copy, or they are "
                "processed twice",
            )
        return lost

    async def _check_copy(self) -> None:
        self._check_admin(self._request.topic)
        await self._copy.check_target()

    async def _leave_out_copied(self, old: OldTopic, lost: list[BitMap64]) -> None:
        if not (copies := ", ".join(await remove_copied(self._parts, old, self._request.at_us, lost))):
            return
        if not any(lost):
            raise RpcError(
                ERROR_REASON_ALREADY_EXISTS,
                f"this has already been undone: {self._name} gets the lost messages from {copies}",
            )
        self._report.notices.append(f"the messages that an earlier restore has copied to {copies} are left out")

    async def _copy_lost(self, old: OldTopic, lost: list[BitMap64], *, is_bounded: bool) -> None:
        """A bounded copy ends where the subscription continues, which has therefore passed its open transactions."""
        await self._check_copy()
        await self._leave_out_copied(old, lost)
        plans = []
        for plan, wanted in zip(old.shards, lost, strict=True):
            shard, then = plan.source, plan.cursors.cursors.get(self._name)
            await shard.select(*((wanted.min(), wanted.max() + 1) if wanted else (shard.end_offset, shard.end_offset)))
            wanted.remove_range(0, shard.start_offset)
            self._report.messages += max(0, len(wanted) - sum(shard.missing.values()))
            cursors = CursorTable() if then is None else backlog.cursor_for(then, wanted, shard.end_offset)
            plans.append(ShardPlan(shard, cursors, awaits_outcomes=is_bounded))
        rest = "" if old.is_deleted else f"; it gets all other messages from {self._topic}"
        self._report.notices.append(f"{self._name} has to consume its lost messages from {self._request.topic}{rest}")
        if pipeline_of(self._name):
            self._report.notices.append(f"a pipeline cannot read the copy: its log says what it lacks of {self._topic}")
        await self._copy.copy([replace(old, shards=plans)])


def _has_former_filter(old: OldTopic, now: SubscriptionRecord | None) -> bool:
    """Returns whether the subscription exists, and delivers at least what its former filter matches."""
    return now is not None and covers(now.where, old.subscriptions[0].where)


async def restore_cursor(request: pb.RestoreCursorRequest, shard: ServedShard) -> pb.RestoreCursorResponse:
    """Carries out step 2 at the owner of a shard. The changes are durable on return."""
    replay = CursorReplay()
    replay_entry(request.snapshot, replay)
    for name, former in replay.table.cursors.items():
        cursor = shard.log.cursors.get(name)
        if cursor is None or (cursor.subscription_id, cursor.seeks) != (former.subscription_id, former.seeks):
            continue
        if (refused := shard.replication.consumer_refusal(name)) is not None:
            raise refused
        # Consumers may hold the messages of an open subscription, and a repeated request must not count twice.
        if name not in shard.subscriptions and not cursor.returned:
            for change in former.returned.changes():
                shard.log.redeliver(name, change)
        ranges, positions = chain([(cursor.floor, former.floor)], backlog.acked_ranges(former)), cursor.positions
        while some := list(islice(ranges, RANGES_PER_CHANGE)):
            if shard.log.cursors.get(name) is not cursor or cursor.positions != positions:
                break
            await shield(shard.acknowledge(name, some))
            await asyncio.sleep(0)
    return pb.RestoreCursorResponse()
