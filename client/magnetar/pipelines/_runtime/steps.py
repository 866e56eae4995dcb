"""Applies the steps of a pipeline to messages, tracks the position in each shard, and updates the state."""

import math
import time
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.client import Message, MessageId
from magnetar.client._tooling.consumers import ancestors_of
from magnetar.client._tooling.messages import run_at
from magnetar.client._tooling.values import REASON
from magnetar.client.positions import ReceivedShard
from magnetar.pipelines._model.event_time import SECOND_US, closed_at
from magnetar.pipelines._model.functions import FunctionState, InputRow, StepFailed, StepResult, call
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._model.topic_schema import NO_RULES, Shape, TopicSchema
from magnetar.pipelines._runtime.debezium_rows import DebeziumRows, is_notice
from magnetar.pipelines._runtime.mirrored_rows import MirroredRows
from magnetar.pipelines._runtime.replaced_rows import ReplacedRows
from magnetar.pipelines._runtime.restores import offsets_reused
from magnetar.pipelines._runtime.rows import ReceivedRows, row_of
from magnetar.pipelines._runtime.upstream import deferred_joins
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.counters import DEAD_LETTERS, LATE_ROWS, MISSING_ROWS, counted
from magnetar.pipelines._state.deferred_rows import defer, first_deferred, pass_deferred
from magnetar.pipelines._state.outbox import add_results, dead_letter
from magnetar.pipelines._state.progress import Progress, Ranges, count_within, position_in, positions_in, put_position
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import (
    COUNTS,
    FORGOTTEN_SHARDS,
    PIPELINE,
    PipelineState,
    StoredValues,
)
from magnetar.pipelines._state.table_order import forget_deletions
from magnetar.pipelines.pipeline import Pipeline
from magnetar.runtime.clock import wall_clock_us

if TYPE_CHECKING:
    from magnetar.pipelines._sql.queries import Queries
    from magnetar.pipelines._sql.window_steps import WindowStep

GROUP_S = 0.2
"""The time limit for calling functions on one group of rows. The remaining rows form the next group."""

GROUP_BYTES = 32 << 20
"""The size limit for the results of one group of rows, which are all held in memory."""

RETIRED_S = 7 * 86_400
"""How long the position in a shard is kept after the shard was deleted, since a stale layout may still list it."""

ROWS, RESULTS = "rows", "results"
"""The names of the counters that are not kept in the state."""


class StepsOfRun:
    """Runs all steps of a pipeline for one instance.

    Args:
        counts: The counters of this process.

    Attributes:
        queries: The SQL steps, or None if the pipeline has only functions.
        compacted: The compacted topics. A gap in their offsets does not mean that rows are missing.
        without_rows: For each shard, the offsets that are no loss in the gaps among the messages being processed.
        partitioned: The topics that have partitions.
        replaced: The rows that the queries skip, by topic.
    """

    def __init__(
        self, pipeline: Pipeline, state: PipelineState, columns: ResultColumns, subscription: str, counts: Counter[str]
    ) -> None:
        self.queries: Queries | None = None
        self.compacted: Collection[str] = ()
        self.without_rows: Mapping[tuple[str, int], Sequence[range]] = {}
        self.partitioned: set[str] = set()
        self.replaced: Mapping[str, ReplacedRows] = {}
        self._pipeline, self._state, self._columns = pipeline, state, columns
        self._functions = {
            topic: [step for step in pipeline.functions if step.topic == topic] for topic in pipeline.topics
        }
        self._mirrored = MirroredRows(pipeline, state, columns)
        self._debezium = DebeziumRows(pipeline, state, columns)
        self._deferred = deferred_joins(pipeline)
        self._shapes: dict[str, Shape] = {}
        """The defaults and aliases of each topic's newest schema."""
        self._targets = {step.target for step in pipeline.steps}
        """The targets of the steps, excluding dead-letter topics."""
        self._subscription, self._counts = subscription, counts
        self._next: dict[tuple[str, int], int] = {}
        """The next offset of each shard. Earlier messages were processed by this instance or an earlier instance."""
        self._progress: dict[tuple[str, int], Progress] = {}
        """The stored position in each shard, for what it says about losses."""
        self._firsts: dict[tuple[str, int], int] = {}
        """The first processed offset of each shard that has no position in the state yet."""
        self._moved: set[tuple[str, int]] = set()
        """Shards from which messages were processed since the last commit."""
        self._taken: dict[tuple[str, int], int] = {}
        """The last offset received from each shard."""
        self._published_us: dict[tuple[str, int], int] = {}
        """The publish time of the last message received from each shard."""
        self._processed_us: dict[tuple[str, int], int] = {}
        self._passed: dict[tuple[str, int], int] = {}
        self._needed: dict[tuple[str, int], int] = {}
        """The first offset of each shard that open windows need, as recorded in the state."""
        self._first_deferred = first_deferred(state)
        self._received: Mapping[str, Mapping[int, ReceivedShard]] = {}
        self._ends, self._bytes = 0.0, 0
        """The deadline for calling functions on the current group of rows, and the size of the group's results."""
        self.last_dead = ""
        """Topic and reason of the last dead letter."""

    # --- positions ---

    def next_in(self, topic: str, shard: int) -> int:
        """Returns the next offset to process in a shard.

        The event loop may call this while steps run in a thread, because this method never overwrites an offset that
        the steps have recorded.
        """
        if (following := self._next.get((topic, shard))) is None:
            position = position_in(self._state, topic, shard)
            following = self._next.setdefault((topic, shard), 0 if position is None else position.next)
        return following

    def progress(self, topic: str, shard: int) -> Progress:
        """Returns the position as it was last saved."""
        if (topic, shard) not in self._progress:
            self._progress[topic, shard] = position_in(self._state, topic, shard) or Progress(0)
        return self._progress[topic, shard]

    def newest_published(self, topics: Collection[str]) -> float:
        """Returns the latest publish time of the saved positions in these topics, or infinity if one is unknown."""
        positions = (one for topic in topics for one in positions_in(self._state, topic).values() if one.processed)
        return max((one.time or math.inf for one in positions), default=math.inf)

    def open_shards(self, topics: Collection[str]) -> int:
        """Counts the shards of these topics that may still deliver rows."""
        return sum(not one.finished for topic in topics for one in self._received.get(topic, {}).values())

    def deferred_rows(self) -> int:
        """Returns about how many processed rows a join still needs, as of the last `save`."""
        return sum(max(0, self.next_in(*shard) - first) for shard, first in self._first_deferred.items())

    def reload(self, topic: str, shard: int) -> None:
        """Continues at a position that was changed in the state. `save` must have been called before the change."""
        for known in (self._next, self._progress, self._processed_us):
            known.pop((topic, shard), None)

    def is_sparse(self, topic: str, shard: int) -> bool:
        """Returns whether a gap in the next offsets of a shard need not mean that rows are missing."""
        return topic in self.compacted or self.next_in(topic, shard) < self.progress(topic, shard).sparse_to

    def received_to(self, topic: str, shard: int) -> int | None:
        """Returns the offset after the last message that this instance has received from a shard, if there is one."""
        return self._taken[topic, shard] + 1 if (topic, shard) in self._taken else None

    def pass_over(self, topic: str, shard: int, offsets: range) -> None:
        """Tells windowed steps that these offsets have no rows, so that their deletion is not taken for a loss."""
        for step in self.windows:
            if step.pass_over(topic, shard, offsets) and self.next_in(topic, shard):
                self._moved.add((topic, shard))

    def count_missing(self, rows: int) -> None:
        self._count(MISSING_ROWS, rows)

    def _processed_until(self, topic: str, shard: int) -> int:
        """Returns the latest publish time of a shard's processed messages, or 0 if no release has recorded it."""
        return self._processed_us.get((topic, shard)) or self.progress(topic, shard).time

    def save(self) -> None:
        """Writes the position in each shard to the state."""
        for topic, shard in self._moved:
            before = position_in(self._state, topic, shard) or Progress(0, self._firsts.pop((topic, shard), 0))
            progress = replace(before.at(self._next[topic, shard]), time=self._processed_until(topic, shard))
            self._progress[topic, shard] = progress
            put_position(self._state, topic, shard, progress)
        self._first_deferred = first_deferred(self._state)
        if self._moved or self._state.has_changed:
            self._needed = {}
            for step in self.windows:
                step.save()
                for topic in step.topics:
                    for shard, row in step.needed(topic).items():
                        first = self.next_in(topic, shard) if step.is_done(topic, shard) else row.offset
                        self._needed[topic, shard] = min(first, self._needed.get((topic, shard), first))
        self._moved = set()

    def forget_retired(self, now_s: float) -> None:
        """Deletes the positions in shards that were split or merged long ago. `now_s` is Unix time."""
        for topic, shards in self._received.items():
            for shard, position in positions_in(self._state, topic).items():
                retired = 0 if shard in shards else position.retired or int(now_s)
                if retired and now_s - retired >= RETIRED_S:
                    put_position(self._state, topic, shard, None)
                    self._state.put(PIPELINE, FORGOTTEN_SHARDS + topic, StateRow(self._subscription.encode()))
                    self.reload(topic, shard)
                    for known in (self._taken, self._published_us, self._passed, self._needed):
                        known.pop((topic, shard), None)
                elif position.retired != retired:
                    put_position(self._state, topic, shard, replace(position, retired=retired))

    def passed(self) -> list[tuple[str, MessageId]]:
        """Returns the messages up to which shards can be acknowledged, once the positions are committed.

        Each message is returned only once. The rows of a closed window are included only after a commit has recorded
        that the window is closed. Without that commit, the next run would reopen the window and need its rows again.
        The commit can come some time after the window has closed, if the window had no results.
        """
        found = []
        for (topic, shard), taken in self._taken.items():
            following = self.next_in(topic, shard)
            last = min(taken, following - 1, self._needed_in(topic, shard) - 1)
            if last > self._passed.get((topic, shard), -1) and all(
                self._needed_in(topic, one) >= self.next_in(topic, one) for one in self._above(topic, shard)
            ):
                self._passed[topic, shard] = last
                found.append((topic, MessageId(shard, last)))
        return found

    def _needed_in(self, topic: str, shard: int) -> int:
        in_windows = any(topic in step.topics for step in self.windows)
        needed = self._needed.get((topic, shard), 0 if in_windows else self.next_in(topic, shard))
        return min(needed, self._first_deferred.get((topic, shard), needed))

    def has_reached(self, ends: Mapping[tuple[str, int], int]) -> bool:
        """Returns whether all messages below these offsets were processed or no longer exist."""
        return all(self.next_in(*shard) >= end or self._has_no_more(*shard) for shard, end in ends.items())

    def _has_no_more(self, topic: str, shard: int) -> bool:
        received = self._received[topic]
        if shard not in received:  # The shard was deleted, or is newer than the client's layout of the topic.
            return shard < max(received, default=0)
        return received[shard].at_end or received[shard].finished

    def _above(self, topic: str, shard: int) -> Sequence[int]:
        """Returns the ancestors of a shard. Acknowledging a message of the shard also acknowledges its ancestors."""
        shards = self._received.get(topic, {})
        return ancestors_of(shard, {id: one.parents for id, one in shards.items()}) if shard in shards else ()

    # --- rows ---

    def use_schema(self, topic: str, schema: TopicSchema) -> None:
        """Applies the newest schema of a topic to the following rows."""
        self._shapes[topic] = schema.shape
        self._mirrored.use_schema(topic, schema.shape)
        if self.queries is not None and topic in self.queries.topics:
            self.queries.add_columns(topic, schema)

    def handle(self, messages: Sequence[Message], start: int) -> tuple[int, StepFailed | None]:
        """Processes one group of messages, starting at index `start`.

        Returns:
            The index of the next message, and the error if a function failed on that message.

        Raises:
            StepFailed: A query failed.
        """
        results: dict[str, list[StepResult]] = {}
        for_queries = self._empty_groups()
        failure, has_functions, repeats = None, bool(self._pipeline.functions), False
        at, self._ends, self._bytes = start, time.monotonic() + GROUP_S, 0
        while at < len(messages) and failure is None:
            if at > start and has_functions and self._is_full:
                break
            some = run_at(messages, at)
            topic, shard, offsets = some[0].topic, some[0].batch.shard, _offsets_of(some)
            processed_us, published_us = self._processed_until(topic, shard), some[0].batch.publish_time_us
            if offsets[0] < self.next_in(topic, shard) and 0 < processed_us < published_us:
                failure = offsets_reused(self._pipeline.name, topic, shard, processed_us)
                self._taken.pop((topic, shard), None)  # The new rows must not be acknowledged.
                break
            if again := bisect_right(offsets, self._taken.get((topic, shard), -1)):
                # Redelivered after a seek. Open windows already hold these rows, but they must be acknowledged again.
                self._passed.pop((topic, shard), None)
                at += again
                continue
            old = bisect_left(offsets, self.next_in(topic, shard))
            count, is_repeated = _alike(self.progress(topic, shard).done, offsets, old)
            if is_repeated != repeats and at > start:
                break
            some, offsets, repeats = some[:count], offsets[:count], is_repeated
            if old < len(some) and (failure := self._mirrored.changed_key(topic, some)):
                break
            if (count := self._debezium.unchanged(some, old)) < len(some):
                # A change of the source table begins a group, so that the queries have seen all earlier rows.
                is_change = not count and not self._debezium.accept_heartbeat(some[0])
                if is_change and (at > start or (failure := self._debezium.accept(some[0]))):
                    break
                some, offsets = some[: count or 1], offsets[: count or 1]
            has_rows = bool(count) or not is_notice(some[0])
            if has_rows and (functions := self._functions[topic]):
                functions = [step for step in functions if not repeats or self._may_repeat(step, topic)]
                done, failure = self._call_functions(functions, some, old, results)
                some, offsets = some[:done], offsets[:done]
            if some:
                if self._deferred and old < len(some):
                    self._defer(topic, shard, offsets[old:], repeats=repeats)
                self._note(topic, shard, offsets, old)
                self._published_us[topic, shard] = published_us
                if old < len(some):
                    self._processed_us[topic, shard] = max(processed_us, published_us)
                if has_rows and topic in for_queries:
                    for_queries[topic].add(some, len(some) if repeats and topic not in self._pipeline.tables else old)
            at += len(some)
        for topic in (one for one, rows in for_queries.items() if rows):
            self._query(topic, for_queries[topic], results, [one.name for one in self._deferred], repeats=repeats)
        self._add(results)
        return at, failure

    def _defer(self, topic: str, shard: int, offsets: Sequence[int], *, repeats: bool) -> None:
        """Records that the joins which wait for earlier steps need these new messages."""
        first = offsets[0] if self.progress(topic, shard).done else self.next_in(topic, shard) or offsets[0]
        for step in self._deferred:
            if any(one.topic == topic for one in step.streams) and (not repeats or self._may_repeat(step, topic)):
                defer(self._state, step.name, topic, shard, first, offsets[-1] + 1)

    def run_deferred(self, step: SqlStep, topic: str, rows: Sequence[InputRow], ends: Mapping[int, int]) -> None:
        """Passes rows to a join that has waited, which are all its rows below these offsets. Raises StepFailed."""
        results: dict[str, list[StepResult]] = {}
        if rows:
            self._query(
                topic, rows, results, {one.name for one in self._pipeline.queries} - {step.name}, is_deferred=True
            )
        self._add(results)
        for shard, end in ends.items():
            pass_deferred(self._state, topic, shard, end, step.name)

    def _empty_groups(self) -> dict[str, ReceivedRows]:
        """Returns a group of rows for each topic that a query reads."""
        ordered = self.partitioned.intersection(self._pipeline.tables)
        topics = self.queries.topics if self.queries else ()
        return {topic: ReceivedRows(orders_partitions=topic in ordered) for topic in topics}

    def _may_repeat(self, step: EachStep | SqlStep, topic: str) -> bool:
        """Returns whether a step handles processed rows again after missed ones, so that the newer values win."""
        is_sparse = topic in self.compacted or any(
            one.sparse_to for at, one in self._progress.items() if at[0] == topic
        )
        return _replaces_by_key(self._pipeline, step, is_compacted=is_sparse)

    @property
    def _is_full(self) -> bool:
        """Whether the current group of rows has reached its size or time limit."""
        return self._bytes >= GROUP_BYTES or time.monotonic() >= self._ends

    def _note(self, topic: str, shard: int, offsets: Sequence[int], old: int) -> None:
        """Records that these messages were processed. An earlier run processed the first `old` of them."""
        if new := len(offsets) - old:
            following = self.next_in(topic, shard) or self._firsts.setdefault((topic, shard), offsets[old])
            if (absent := offsets[-1] + 1 - following - new) and not self.is_sparse(topic, shard):
                harmless = count_within(self.without_rows.get((topic, shard), ()), range(following, offsets[-1]))
                self._count(MISSING_ROWS, absent - harmless)
            self._next[topic, shard] = offsets[-1] + 1
            self._moved.add((topic, shard))
            self._counts[ROWS] += new
        self._taken[topic, shard] = offsets[-1]

    def _add(self, results: Mapping[str, Sequence[StepResult]]) -> None:
        for target, some in results.items():
            self._counts[RESULTS] += len(some) if target in self._targets else 0
            add_results(self._state, target, some)

    def _query(
        self,
        topic: str,
        rows: Sequence[InputRow],
        results: dict[str, list[StepResult]],
        without: Collection[str],
        *,
        repeats: bool = False,
        is_deferred: bool = False,
    ) -> None:
        assert self.queries is not None
        if topic in self.replaced and not (rows := self.replaced[topic].remaining(rows)):
            return
        again = {step.name for step in self._pipeline.queries if repeats and self._may_repeat(step, topic)}
        found = self.queries.handle(topic, rows, again, without, is_repeated=is_deferred)
        for target, some in found.results:
            results.setdefault(target, []).extend(some)
        if len(found.dead) > found.late:
            self._debezium.check_dead_letter(topic, found.dead[0][1])
        self._count(LATE_ROWS, found.late)
        for index, reason in found.dead:
            letter = self._letter(topic, rows[index], reason)
            results.setdefault(self._pipeline.dead_letters_of(topic), []).append(letter)

    def _call_functions(
        self,
        functions: Sequence[EachStep],
        messages: Sequence[Message],
        old: int,
        results: dict[str, list[StepResult]],
    ) -> tuple[int, StepFailed | None]:
        """Calls the functions for all but the first `old` messages.

        Returns:
            The number of completed messages, and the error if the next message failed.
        """
        functions = self._debezium.guarded(functions)
        for at in range(old, len(messages)):
            try:
                self._call_for_row(functions, row_of(messages[at]), results)
            except StepFailed as error:
                return at, error
            if self._is_full:
                return at + 1, None
        return len(messages), None

    def _call_for_row(self, functions: Sequence[EachStep], row: InputRow, results: dict[str, list[StepResult]]) -> None:
        """Applies all functions to a row atomically: if one fails, none takes effect."""
        found: list[tuple[str, list[StepResult]]] = []
        changed: list[tuple[str, dict[str, bytes | None]]] = []
        for step in functions:
            some, changes = self._call(step, row)
            found.append(some)
            changed.append((f"state/{step.name}", changes))
        for target, of_step in found:
            results.setdefault(target, []).extend(of_step)
            self._bytes += sum(len(result.payload) for result in of_step)
        for space, changes in changed:
            for key, value in changes.items():
                self._state.put(space, key, None if value is None else StateRow(value))

    def _call(self, step: EachStep, row: InputRow) -> tuple[tuple[str, list[StepResult]], dict[str, bytes | None]]:
        """Calls one function. Returns the target with its results, and the state changes."""
        state = FunctionState(StoredValues(self._state, f"state/{step.name}"))
        try:
            results, changes = call(step, row, state, self._columns, self._shapes.get(step.topic, NO_RULES))
        except StepFailed as error:
            if step.errors == "stop":
                raise
            letter = self._letter(step.topic, row, str(error))
            return (self._pipeline.dead_letters_of(step.topic), [letter]), {}
        self._mirrored.note_results(step, row, results)
        return (step.target or "", results), changes

    def _letter(self, topic: str, row: InputRow, reason: str) -> StepResult:
        self._count(DEAD_LETTERS, 1)
        self.last_dead = f"{self._pipeline.dead_letters_of(topic)}: {reason}"
        return dead_letter(
            row, MessageId(row.shard, row.offset), topic=topic, subscription=self._subscription, reason=reason,
            time=datetime.fromtimestamp(time.time(), UTC).isoformat(),
        )  # fmt: skip

    def add_dead_letters(self, letters: Sequence[tuple[str, StepResult]]) -> None:
        """Adds the results that sinks rejected to the outbox, each for its dead-letter topic."""
        for topic, letter in letters:
            self._count(DEAD_LETTERS, 1)
            self.last_dead = f"{topic}: {letter.properties[REASON]}"
            add_results(self._state, topic, [letter])

    def _count(self, what: str, number: int) -> None:
        if number:
            self._counts[what] += number
            self._state.update_json(COUNTS, what, counted(self._state, what) + number)

    # --- running queries ---

    def advance(self, ends_known_at: float) -> None:
        """Starts new running queries, and expires keys. Raises InvalidArgument or StepFailed.

        A key expires by the publish time that all shards have reached. If it expired by the clock, a pipeline that was
        stopped for a while would forget the keys whose next rows are still waiting in their topic.

        Args:
            ends_known_at: The monotonic time at which the shards that are at their end had no more messages.
        """
        reached_us = self._reached_us(self._received, ends_known_at)
        for target, results in self.queries.advance(reached_us) if self.queries else ():
            self._add({target: results})

    def forget_deletions(self, ends_known_at: float) -> None:
        """Forgets the deleted keys of tables that no partition can bring back. The argument is as in `advance`."""
        for topic in self._pipeline.tables:
            forget_deletions(self._state, topic, self._reached_us([topic], ends_known_at) or 0)

    def _reached_us(self, topics: Collection[str], ends_known_at: float) -> int | None:
        """Returns the publish time up to which all shards of these topics have been processed."""
        now_us = wall_clock_us() - round((time.monotonic() - ends_known_at) * SECOND_US)
        reached = [
            now_us if one.at_end else min(now_us, self._published_us.get((topic, shard), 0))
            for topic in topics
            for shard, one in self._received.get(topic, {}).items()
            if not one.finished
        ]
        return min(reached, default=None)

    # --- windows ---

    @property
    def windows(self) -> Sequence[WindowStep]:
        return self.queries.windows if self.queries else ()

    def layout(self, received: Mapping[str, Mapping[int, ReceivedShard]]) -> None:
        """Sets the shards of each topic. Must be called before `handle` receives messages from new shards."""
        self._received = received
        self._debezium.unordered = {topic for topic, shards in received.items() if len(shards) > 1}
        for step in self.windows:
            for topic, shards in received.items():
                step.layout(topic, {shard: one.parents for shard, one in shards.items()})

    def received(self, now_s: float) -> None:
        """Tells windowed steps that everything received before the last call of `layout` has been processed."""
        for step in self.windows:
            step.marks.clock_us = wall_clock_us()
            for topic, shards in self._received.items():
                for shard, one in shards.items():
                    step.received(topic, shard, at_end=one.at_end, finished=one.finished, now_s=now_s)

    def input_ended(self, shards: Collection[tuple[str, int]], unread: Collection[tuple[str, int]]) -> None:
        """Tells windowed steps that the run ends. `shards` are all current shards, and `unread` have more rows."""
        if all(shard in self._received.get(topic, ()) for topic, shard in shards):
            for step in self.windows:
                for topic, shard in shards:
                    if (topic, shard) not in unread:
                        step.input_ended(topic, shard)

    @property
    def ahead_s(self) -> float:
        """How far the rows of windowed steps are ahead of this machine's clock."""
        return max((step.marks.ahead_us for step in self.windows), default=0) / SECOND_US

    @property
    def has_open_windows(self) -> bool:
        """Whether rows wait for their windows to close."""
        return any(step.windows.is_open for step in self.windows)

    @property
    def event_time(self) -> datetime | None:
        """The time up to which the windows of all queries have closed. None if there are no closed windows."""
        return closed_at(step.marks.closed_us for step in self.windows)

    def close_all(self, name: str) -> None:
        """Makes the next calls of `close_windows` close the windows of a step that have rows of the past."""
        for step in self.windows:
            if step.step.name == name:
                step.windows.close_all(spares_future=True)

    def close_windows(self, now_s: float) -> bool:
        """Adds the results of the next windows that can close. Returns False if there are none. Raises StepFailed."""
        closed = self.queries.close_windows(now_s) if self.queries else []
        for target, results in closed:
            self._add({target: results})
        return bool(closed)


def _replaces_by_key(pipeline: Pipeline, step: EachStep | SqlStep, *, is_compacted: bool) -> bool:
    """Returns whether handling a row again only sets the value of its key again."""
    if step.takes_state if isinstance(step, EachStep) else step.is_running or step.every_us:
        return False
    if (sink := pipeline.sinks.get(step.target or "")) is not None:
        return sink.key is not None
    return isinstance(step, SqlStep) and bool(step.key) and (is_compacted or bool(step.deletes_unmatched))


def _alike(done: Ranges, offsets: Sequence[int], old: int) -> tuple[int, bool]:
    """Returns how many of the first offsets are all within a `done` range or all outside, and which of the two."""
    if done and old:
        return old, False
    for first, end in done:
        if offsets[0] < end:
            return bisect_left(offsets, first if offsets[0] < first else end), offsets[0] >= first
    return len(offsets), False


def _offsets_of(messages: Sequence[Message]) -> Sequence[int]:
    """The offsets of consecutive messages of a batch."""
    first = messages[0].index
    return messages[0].batch.offsets[first : first + len(messages)]
