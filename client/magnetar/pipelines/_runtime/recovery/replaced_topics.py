"""Follows an input topic that was deleted, and then restored or created again under its name.

Such a topic has only new shards, in which the pipeline has no position.

- In a topic that was created again, the pipeline starts at the beginning. It counts the rows that it still needed of
  the deleted topic as missing, and keeps its former positions for a restore.
- A restored topic names its former shards, whose positions it takes over. It can have those of several topics (see
  `_state/progress.py`). Its subscription delivers the rows of open windows again, so windows continue.
- A topic that an older version restored names no shards. Its messages keep their offsets and publish times, so the
  last processed message of each former shard identifies the new shard. If that message is gone, so are the earlier
  ones, and no row can be repeated.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from magnetar.client import (
    LATEST,
    Client,
    InvalidArgument,
    NotAuthorized,
    OperationRefused,
    ShardDescription,
    SubscriptionNotFound,
    TopicDescription,
    TopicNotFound,
)
from magnetar.client._tooling.admin import create_on_first_use, describe_former_shards
from magnetar.client.message import from_microseconds
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.recovery.repairs import (
    advice_on_windows,
    closed_windows,
    count_missing,
    first_needed,
    steps_with_windows,
)
from magnetar.pipelines._runtime.run_state import RunOptions, RunStatistics
from magnetar.pipelines._state.counters import MISSING_ROWS
from magnetar.pipelines._state.cursors import describe_all_shards
from magnetar.pipelines._state.deferred_rows import move_deferred
from magnetar.pipelines._state.progress import (
    Progress,
    merged,
    note_seen,
    position_in,
    progress_in,
    put_position,
    seen_of,
)
from magnetar.pipelines._state.store import SOURCE_KEYS, PipelineState, names_in
from magnetar.pipelines._state.windows import needed_row, put_needed_row
from magnetar.pipelines.pipeline import Pipeline
from magnetar.v1.metadata_pb2 import FormerShard
from magnetar.v1.undo_pb2 import DeletedTopic, DescribeUndoResponse

ABSENT_S = 1.0
"""The interval between checks whether a deleted topic has returned."""


class ReplacedTopics:
    """Call `follow` before the pipeline opens its subscriptions. The methods raise the errors of the client.

    Attributes:
        shards: The shards that each topic has now, if the pipeline has read the topic before.
    """

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        state: PipelineState,
        options: RunOptions,
        statistics: RunStatistics,
        waiting: OutageMonitor,
    ) -> None:
        self._client, self._pipeline, self._state = client, pipeline, state
        self._options, self._statistics, self._waiting = options, statistics, waiting
        self.shards: dict[str, set[int]] = {}

    async def follow(self) -> bool:
        """Moves the positions to restored shards, and reports losses. Returns False if the run is stopped first."""
        for topic in (one for one in self._pipeline.topics if progress_in(self._state, one)):
            with suppress(NotAuthorized):
                if (description := await self._present(topic)) is None:
                    return False
                self.shards[topic] = {one.shard for one in description.shards}
                ancestors = {one for shard in description.shards for one in shard.parents}
                ancestors |= {one.shard or 0 for cut in description.cuts for one in cut.parents}
                if progress_in(self._state, topic).keys().isdisjoint(self.shards[topic] | ancestors):
                    with self._waiting.on("the input topics are looked up"):
                        await self._follow(topic, description)
            self._waiting.on_response()
        return True

    async def _present(self, topic: str) -> TopicDescription | None:
        """A new process creates a deleted topic, as at its first start. One that saw the deletion waits instead."""
        is_reported = False
        while not self._options.stopping:
            with self._waiting.on("the input topics are looked up"):
                with suppress(TopicNotFound):
                    return await self._client.admin.topics.describe(topic)
                if not is_reported:
                    fate = await self._fate(topic)
                    others = {*self._pipeline.topics} - {topic, *self._pipeline._own_topics}
                    is_needed = topic in self._pipeline._own_topics or (bool(others) and fate.merges)
                    if is_needed or not (self._options.wait and self._statistics.starts):
                        await create_on_first_use(self._client, topic)
                        continue
                    is_reported, undo = True, _undo_text(topic, fate)
                    self._options.report(f"{topic} was deleted, and the pipeline waits until it exists again{undo}")
            await asyncio.sleep(ABSENT_S)
        return None

    async def _fate(self, topic: str) -> DescribeUndoResponse:
        with suppress(InvalidArgument, OperationRefused, TopicNotFound):
            return await describe_former_shards(self._client.admin.topics, topic, progress_in(self._state, topic))
        return DescribeUndoResponse()

    async def _follow(self, topic: str, description: TopicDescription) -> None:
        known, fate = progress_in(self._state, topic), await self._fate(topic)
        restored = list(fate.restored)
        if not restored and not fate.merges:
            lasts = {str(id): (one.next - 1, one.time) for id, one in known.items()}
            found = await _restored_shards(self._client, topic, description.shards, lasts)
            restored = [FormerShard(former_id=int(id), shard_id=shard) for id, shard in found.items()]
        if restored:
            await self._carry_over(topic, known, restored)
        else:
            self._note_loss(topic, known, fate)

    def _note_loss(self, topic: str, known: Mapping[int, Progress], fate: DescribeUndoResponse) -> None:
        state, report = self._state, self._options.report
        new = {id: one for id, one in known.items() if not one.is_deleted}
        rows = {
            id: max(0, one.next - first_needed(self._pipeline, state, topic, id, one.next)) for id, one in new.items()
        }
        for deleted in (one for one in fate.deleted if not new.keys().isdisjoint(one.ends)):
            rows[min(new.keys() & deleted.ends.keys())] += _unread_rows(deleted, known)
        closed = closed_windows(self._pipeline, state, topic)
        for id, one in new.items():
            if not rows[id] and position_in(state, topic, id) is None:
                continue  # A position would keep the steps from being rebuilt, although they lack nothing.
            lacks = {} if fate.deleted and not any(rows.values()) else closed
            after = replace(one, is_deleted=True, lost=one.lost + rows[id], closed=one.closed or lacks)
            put_position(state, topic, id, after)
        count_missing(state, total := sum(rows.values()))
        self._statistics.counts[MISSING_ROWS] += total
        if fate.deleted:
            lack = f"{total:,} of its rows are missing" if total else "none of its rows is missing"
        else:
            lack = f"{total:,} rows of open windows and any" if total else "any"
            lack += " unread rows are missing, and cannot be restored"
        if new:
            report(f"{topic} was deleted and created again, and {lack}{_undo_text(topic, fate)}")
        if new and topic in state.rows(SOURCE_KEYS):
            report(
                f"unless that is undone, the results keep any row of {topic} whose deletion the pipeline has not read: "
                f"to remove such rows, run `magnetar pipelines delete {self._pipeline.name}`, drop its targets, and "
                "start it again"
            )

    async def _carry_over(self, topic: str, known: Mapping[int, Progress], restored: Sequence[FormerShard]) -> None:
        state, seen, floors = self._state, seen_of(self._state, topic), dict[int, int]()
        with suppress(SubscriptionNotFound):
            found = await describe_all_shards(self._client, topic, names_in(state, self._pipeline.name)[1])
            floors = {one.shard: one.floor for one in found.shards}
        formers, lost = {one.former_id for one in restored}, 0
        was_compacted = seen is not None and seen.is_compacted
        for shard in {one.shard_id for one in restored}:
            own = sorted((one for one in restored if one.shard_id == shard), key=lambda one: one.shift)
            progress = merged([(known[one.former_id], one.shift) for one in own], floors.get(shard, 0))
            ends = [one.end_offset + one.shift if was_compacted else known[one.former_id].sparse_to for one in own]
            put_position(state, topic, shard, replace(progress, sparse_to=max(ends)))
            lost += progress.lost
            for step in steps_with_windows(self._pipeline, topic):
                if not own[0].shift and (row := needed_row(state, step.name, own[0].former_id)):
                    put_needed_row(state, step.name, shard, row)
            for one in own:
                move_deferred(state, topic, one.former_id, shard, one.shift)
        for former in formers:
            put_position(state, topic, former, None)
        note_seen(state, topic, floors, is_compacted=False)
        count_missing(state, -(returned := sum(known[id].lost for id in formers) - lost))
        returning = f", and processes its {returned:,} missing rows" if returned > 0 else ""
        self._options.report(f"{topic} was restored, and the pipeline continues after its last rows{returning}")
        closed = [known[id].closed for id in formers]
        if advice := await advice_on_windows(self._client, self._pipeline, state, topic, closed):
            self._options.report(advice)


def _unread_rows(deleted: DeletedTopic, known: Mapping[int, Progress]) -> int:
    firsts = {id: known[id].next if id in known else deleted.starts[id] for id in deleted.ends}
    return sum(max(0, deleted.ends[id] - first) for id, first in firsts.items())


def _undo_text(topic: str, fate: DescribeUndoResponse) -> str:
    """Restoring the oldest of the deleted topics also restores the later ones."""
    if not fate.deleted:
        return ""
    time = from_microseconds(fate.deleted[0].at_us).isoformat().replace("+00:00", "Z")
    command = f"magnetar topics restore {topic} --at {time} --last-positions"
    if fate.merges:
        return f": to undo the deletion, run `{command} --merge`"
    return f": to undo the deletion, run `{command}` while no topic has the name"


async def _restored_shards(
    client: Client, topic: str, shards: Sequence[ShardDescription], lasts: dict[str, tuple[int, int]]
) -> dict[str, int]:
    """Returns the new id of each former shard, given its last passed offset and the time of its last processed row."""
    found, ends = dict[str, int](), {one.shard: one.end_offset for one in shards}
    newest_us = max(time_us for _, time_us in lasts.values())
    for shard in sorted(shards, key=lambda one: one.shard):
        for former in sorted(lasts.keys() - found.keys(), key=int):  # A restore keeps the order of the ids.
            offset, time_us = lasts[former]
            if not shard.start_offset <= offset < shard.end_offset:
                continue
            stored_us = await _publish_time(client, topic, ends, shard.shard, offset)
            if stored_us == time_us or await _time_before_gap(client, topic, ends, shard, offset) == time_us:
                found[former] = shard.shard
                break
            if stored_us > newest_us and await _publish_time(client, topic, ends, shard.shard, 0) > newest_us:
                break  # The shard has only rows that are newer than all processed ones.
    return found


async def _time_before_gap(
    client: Client, topic: str, ends: dict[int, int], shard: ShardDescription, offset: int
) -> int:
    """Returns the publish time of a shard's last message up to an offset, or -1 if there is none.

    The offset itself has no message if the pipeline has passed an aborted transaction after its last row.
    """
    found_us, first, distance = -1, offset + 1, 1
    while found_us < 0 and first > shard.start_offset:
        first, distance = max(shard.start_offset, first - distance), 16 * distance
        async with client.reader(topic, start=ends | {shard.shard: first}, stop=LATEST, create=False) as reader:
            async for message in reader:
                if message.batch.shard == shard.shard:
                    if message.batch.offsets[message.index] > offset:
                        break
                    found_us = message.batch.publish_time_us
    return found_us


async def _publish_time(client: Client, topic: str, ends: dict[int, int], shard: int, offset: int) -> int:
    """Returns the publish time of a shard's first message from an offset on, or -1 if there is none."""
    async with client.reader(topic, start=ends | {shard: offset}, stop=LATEST, create=False) as reader:
        while messages := await reader.receive_batch():
            for message in (one for one in messages if one.batch.shard == shard):
                return message.batch.publish_time_us
    return -1
