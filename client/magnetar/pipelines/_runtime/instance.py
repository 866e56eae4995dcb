"""The active instance of a pipeline: reads rows, runs the steps, commits, and publishes the results.

A *commit* atomically appends changes to the pipeline's state topic, or *changelog* (see `_state/changelog.py`).

Each row is processed exactly once because the new positions, the state changes and the results form a single commit.
Results are published after the commit, with sequence numbers, and a topic accepts each number only once. After a crash,
the next instance reads from the committed positions and republishes the results that may not have arrived.

For the order in which steps get their rows, see `chains/catching_up.py`.
"""

import asyncio
import math
import secrets
import socket
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, suppress

from magnetar.client import EARLIEST, Client, MagnetarError, Message, RetriableError
from magnetar.client._tooling.consumers import core_of
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._runtime.chains.catching_up import CatchUp
from magnetar.pipelines._runtime.chains.described_targets import DescribedTargets
from magnetar.pipelines._runtime.chains.own_topics import skip_former_results
from magnetar.pipelines._runtime.compacted_topics import InputKinds, compacted, create_targets
from magnetar.pipelines._runtime.edits.edit import Edit
from magnetar.pipelines._runtime.edits.first_start import check_beginnings, check_other_cluster, check_reset
from magnetar.pipelines._runtime.edits.stored_input import StoredInput
from magnetar.pipelines._runtime.missing_topics import find_missing_topics
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.recovery.replaced_topics import ReplacedTopics
from magnetar.pipelines._runtime.recovery.skipped_rows import SKIPPED, SkippedRows
from magnetar.pipelines._runtime.removed_steps import (
    drop_steps,
    drop_topics,
    note_topics,
    report_lost_state,
    report_needless_drops,
)
from magnetar.pipelines._runtime.replaced_rows import ReplacedRows, RowWasReplaced, only_newest_matters
from magnetar.pipelines._runtime.restores import date_positions, skip_used_numbers
from magnetar.pipelines._runtime.rows import by_batch
from magnetar.pipelines._runtime.run_state import Role, RunOptions, RunStatistics
from magnetar.pipelines._runtime.sources import PipelineSources
from magnetar.pipelines._runtime.stale_inputs import StaleInputs
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._runtime.topic_schemas import TopicSchemas, check_mirrored
from magnetar.pipelines._state.changelog import RUN, PipelineLog, count_instances
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.counters import DEAD_LETTERS, MISSING_ROWS
from magnetar.pipelines._state.processed_rows import processed_offsets
from magnetar.pipelines._state.progress import progress_in
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import (
    COLUMNS,
    PIPELINE,
    SOURCE_KEYS,
    TABLES,
    PipelineState,
    names_in,
    targets_unavailable,
)
from magnetar.pipelines.pipeline import Pipeline

IDLE_S = 1.0
"""How long a commit is deferred if only positions have changed."""

ACK_S = 1.0
"""Interval between acknowledgements of input messages.

They are infrequent because each one costs the cluster a write. Acknowledging late is safe, because a restart takes its
positions from the last commit and not from the subscription.
"""

FORGET_S = 600.0
"""Interval between searches for deleted keys that tables no longer need."""

TRIM_S = 30.0

REPLACED_S = 30.0
"""An instance that has stored no commit for this long checks whether another instance has replaced it."""

TABLE_S = 0.2
"""How long to wait for an expected table row before asking the cluster whether that row still exists.

The stream rows that may need the table row wait in the meantime.
"""

FOLLOWED_S = 0.1
"""How long to wait for stream rows before looking at the tables again, if their changes can produce results."""

LAST_CHECK_S = 2.0
"""How long the end of a run waits to learn whether aborted messages follow its last rows."""

DEAD_LETTERS_S = 60.0
"""Minimum interval between reports about dead letters."""

AHEAD_S = 60.0
"""A warning is printed if rows are more than this far ahead of this machine's clock."""


class PipelineInstance:
    """One attempt to run a pipeline. After a failure, a new instance replaces it and trusts only the changelog."""

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        options: RunOptions,
        statistics: RunStatistics,
        waiting: OutageMonitor,
        stack: AsyncExitStack,
    ) -> None:
        self._options = options
        self._statistics = statistics
        self._client = client
        self._waiting = waiting
        self._pipeline = pipeline
        self._stack = stack
        self._log = PipelineLog(client, pipeline.name, waiting.progressed)
        self._schemas, self._kinds = TopicSchemas(client), InputKinds(client, pipeline)
        self._stale = StaleInputs(client, statistics, options.report, stack)
        self._described = DescribedTargets(client, pipeline, options.report)
        self._publishing: Publishing
        self._has_failed = self._rows_are_ahead = False
        self._steps: StepsOfRun
        self._sources: PipelineSources
        self._skipped: SkippedRows
        self._catch_up: CatchUp
        self._committed_at = self._acked_at = self._trimmed_at = self._was_active_at = time.monotonic()
        self._advanced_at = self._forgot_at = -math.inf

    @property
    def _state(self) -> PipelineState:
        return self._log.state

    async def run(self) -> None:
        try:
            await self._run()
        except StepFailed as error:
            await self._skip_if_replaced(error)
            raise

    async def _skip_if_replaced(self, error: StepFailed) -> None:
        """Raises RowWasReplaced if a query has failed for a row that no longer matters. See `replaced_rows.py`."""
        row, options = error._row, self._options
        if row is None or options.stopping or not row.is_new or not only_newest_matters(self._pipeline, row):
            return
        if row.topic in options.replaced and row in options.replaced[row.topic]:
            return  # Skipping has not helped.
        stored, replaced = (
            StoredInput(self._client, self._state, self._waiting),
            ReplacedRows(self._pipeline, row.topic),
        )
        is_unread = row.offset >= processed_offsets(self._state, row.topic).get(row.shard, range(0)).stop
        await replaced.read((stored.unread if is_unread else stored.whole)(row.topic, is_table=True))
        if row in replaced:
            options.replaced = {**options.replaced, row.topic: replaced}
            options.report(f"queries skip the rows that newer rows have replaced, because one of them fails: {error}")
            raise RowWasReplaced from None

    async def _run(self) -> None:
        # This consumer tells other processes that an instance is running. It receives no messages.
        presence = self._client.stream_consumer(self._log.topic, subscription=RUN, create=False)
        with self._waiting.on("the pipeline's state is loaded"):
            await self._stack.enter_async_context(presence)
            await self._stack.enter_async_context(self._log)
        state_epoch = max(one.layout_epoch for one in core_of(presence).by_topic)
        date_positions(self._state, self._log.position_times, state_epoch)
        with self._waiting.on("the policies of the topics are checked"):
            await self._kinds.decide(self._state)
        replaced = ReplacedTopics(
            self._client, self._pipeline, self._state, self._options, self._statistics, self._waiting
        )
        if not await replaced.follow():
            return
        with self._waiting.on("the input topics are looked up"):
            for check in (check_beginnings, check_reset, check_other_cluster):
                await check(self._client, self._pipeline, self._state, self._options)
        if self._pipeline.queries and not self._state.rows(COLUMNS):
            await self._check_queries()
        edit = Edit(self._client, self._pipeline, self._state, self._options, self._waiting)
        await edit.survey()
        await edit.finish_earlier(self._store)
        await self._begin(self._options.drop, edit.rebuilt, replaced.shards)
        edit.withdraw_from_missing_tables()
        self._publishing.hold(edit.held_sinks)
        tables = self._pipeline.tables
        streams = [topic for topic in self._pipeline.topics if topic not in tables]
        if not await self._open(tables, streams, state_epoch):
            return
        with self._waiting.on("the pipeline's subscriptions are checked"):
            await self._skipped.check_start()
        self._kinds.note(self._state)
        await self._commit()
        with self._waiting.on("the schemas of the topics are fetched"):
            await check_mirrored(self._client, self._pipeline)
        edit.check_keys(self._publishing.filled_sinks)
        if not await edit.apply(self._publishing.columns, self._commit_and_publish):
            return
        self._publishing.hold(())
        if not await edit.release(self._commit_and_publish):
            return
        self._statistics.rebuilds += len(edit.rebuilt)
        self._statistics.rebuilt_results += edit.results
        if self._pipeline.queries and not await self._learn_columns():
            await edit.report_retention()
            return
        stored = StoredInput(self._client, self._state, self._waiting)
        self._catch_up = CatchUp(
            self._pipeline, self._state, self._options, self._steps, self._sources, self._publishing, stored, self
        )
        self._sources.update_shards()
        await self._read_tables(tables)
        await self._process(streams, edit)
        await self._pass_last_aborted()
        await self._commit()
        await self._finish()
        if not self._options.stopping:
            await self._stale.finish(self._mirrored)

    @property
    def _mirrored(self) -> set[str]:
        """The inputs that a mirror writes to, as far as that is known."""
        queried = self._steps.queries.mirrored if self._steps.queries else ()
        known = {*queried, *self._state.rows(SOURCE_KEYS)}
        return known.intersection(self._pipeline.topics).difference(self._pipeline._own_topics)

    def _check_inputs(self, *, is_idle: bool) -> None:
        """Reports inputs that have gone stale, and the stored rows that no newer row has made fit."""
        is_at_end = is_idle and (self._sources.behind == 0 or not (self._options.wait or self._sources.paused))
        self._stale.check_mirrors(self._mirrored)
        self._stale.check_heartbeats(self._state, self._pipeline.topics, is_at_end=is_at_end)
        if is_at_end and self._steps.queries is not None:
            self._steps.queries.report_unfit_rows()

    async def _process(self, streams: Sequence[str], edit: Edit) -> None:
        """Processes rows until the run is stopped or, with `wait=False`, until the end of the input."""
        ends = await self._sources.ends(self._pipeline.topics) if edit.has_sweeps or not self._options.wait else {}
        if not self._options.stopping:
            self._options.report(f"{self._pipeline.name} is running and reads {', '.join(self._pipeline.topics)}")
        await edit.report_retention()
        pause_s = (
            min(IDLE_S, FOLLOWED_S) if any(one.is_running and one.tables for one in self._pipeline.queries) else IDLE_S
        )
        while not self._options.stopping:
            is_idle = not await self._read_round(pause_s if streams else IDLE_S)
            await self._catch_up.continue_steps()
            await self._forget_deletions()
            if edit.has_sweeps and not self._options.stopping and self._steps.has_reached(ends):
                await edit.sweep(self._commit_and_publish)
            self._check_inputs(is_idle=is_idle)
            if is_idle:
                with self._waiting.on("the pipeline's subscriptions are checked"), suppress(RetriableError):
                    await self._skipped.pass_aborted(self._sources.take_fetched_ends())
                    await self._skipped.check_floors(self._sources.floors)
                await self._commit_and_publish()
                if not self._options.wait and self._steps.has_reached(ends) and await self._end_input():
                    break
                await self._check_replaced()
            if time.monotonic() - self._trimmed_at >= TRIM_S:
                self._trimmed_at = time.monotonic()
                self._steps.forget_retired(time.time())
                with self._waiting.on("old commits are deleted from the state topic"):
                    await self._log.trim()

    async def _read_round(self, timeout_s: float) -> bool:
        """Processes the next messages of tables and streams, and closes windows. Returns whether there were any."""
        tables = self._pipeline.tables
        streams = [topic for topic in self._pipeline.topics if topic not in tables]
        await self._advance()
        changes = await self._receive(*tables[:1], timeout_s=0.0 if streams else timeout_s)
        await self._work_on(changes)
        messages = await self._receive(*streams[:1], timeout_s=0.0 if changes else timeout_s)
        await self._catch_up.update_tables(messages)
        await self._work_on(messages)
        await self.close_windows()
        return bool(changes or messages)

    async def _pass_last_aborted(self) -> None:
        """The topic may delete aborted messages before the next start, which could then not tell them from rows."""
        with suppress(MagnetarError, TimeoutError):
            async with asyncio.timeout(LAST_CHECK_S):
                await self._skipped.pass_aborted()

    async def _check_replaced(self) -> None:
        """Raises ProducerFenced if another instance has taken over while this one had nothing to commit.

        Instances that start together can both become active. The one that was fenced learns of it only from a rejected
        commit, so without new rows it would keep its role and its share of the input shards.
        """
        if time.monotonic() - self._was_active_at < REPLACED_S:
            return
        instances = 1
        with self._waiting.on("the check for another running instance completes"), suppress(RetriableError):
            instances = await count_instances(self._client, self._pipeline.name)
        self._was_active_at = time.monotonic()
        if instances > 1:
            await self._commit(even_if_unchanged=True)

    async def _check_queries(self) -> None:
        """Checks the queries on a pipeline's first start, before any subscription is created.

        Otherwise a rejected pipeline would leave behind subscriptions that retain rows.
        """
        from magnetar.pipelines._runtime.samples import sample_if_exists
        from magnetar.pipelines._sql.queries import Queries

        state = PipelineState()
        results = ResultColumns(state, self._pipeline.sinks)
        queries = await asyncio.to_thread(Queries, self._pipeline, state, results, self._options.memory)
        for topic in queries.without_columns:
            with self._waiting.on(f"the first rows of {topic} are fetched"):
                sample = await sample_if_exists(self._client, topic)
            await asyncio.to_thread(queries.learn, topic, *sample)

    async def _open(self, tables: Sequence[str], streams: Sequence[str], state_epoch: int) -> bool:
        """Opens the inputs and the targets. Returns False if the run ends before all input topics exist."""
        start = EARLIEST if self._options.start is None else self._options.start
        with self._waiting.on("the policies of the topics are checked"):
            await create_targets(self._client, self._pipeline, self._state, self._options.report)
            self._steps.compacted = await compacted(self._client, self._pipeline.topics)
        skip_used_numbers(self._pipeline, self._state, state_epoch, self._options.report)
        with self._waiting.on("the pipeline's subscriptions are checked"):
            await skip_former_results(self._client, self._pipeline, self._state, self._publishing)
        missing = await self._missing_topics()
        if missing:
            await self._sources.subscribe([topic for topic in tables if topic not in missing], EARLIEST)
            await self._sources.subscribe([topic for topic in streams if topic not in missing], start)
        else:
            await self._sources.open(tables, EARLIEST)
            await self._sources.open(streams, start)
        # Open the targets after the subscriptions, so that the subscriptions retain the rows and show the lag while a
        # target is unavailable.
        await self._publishing.open(self._commit)
        self._statistics.starts += 1
        await self._publishing.publish()
        await self._publishing.arrived()
        self._statistics.role = Role.ACTIVE
        if missing:
            self._options.report(
                f"no rows yet in {', '.join(missing)}, because there is no such topic: publish a row, or check the "
                "spelling and case of the name in the query"
            )
            while await self._missing_topics():
                if self._options.stopping or not self._options.wait:
                    return False
                await asyncio.sleep(IDLE_S)
            await self._sources.open(tables, EARLIEST)
            await self._sources.open(streams, start)
        return True

    async def _missing_topics(self) -> list[str]:
        with self._waiting.on("the input topics are looked up"):
            missing = await find_missing_topics(self._client, self._pipeline, self._state)
        if self._state.has_changed:
            await self._store()
        return missing

    async def _finish(self) -> None:
        """Writes the results that are still pending for sinks, then commits and acknowledges."""
        await self._publishing.finish()
        await self._commit()
        while self._publishing.has_dead_letters:
            await self._publishing.publish()
            await self._publishing.finish()
            await self._commit()
        self._acknowledge()
        self._report_dead_letters(0.0)
        self._statistics.has_open_windows = self._steps.has_open_windows

    async def _learn_columns(self) -> bool:
        """Waits until the columns of every topic that a query reads are known. Returns False if the run ends first."""
        from magnetar.pipelines._runtime.samples import registered_columns, sample_of
        from magnetar.pipelines._sql.queries import Queries

        queries = await asyncio.to_thread(
            Queries, self._pipeline, self._state, self._publishing.columns, self._options.memory
        )
        for topic in set(queries.topics) - set(queries.without_columns):
            with self._waiting.on(f"the schema of {topic} is fetched"):
                registered = await registered_columns(self._client, topic)
            await asyncio.to_thread(queries.add_columns, topic, registered)
        waiting: list[str] = []
        while missing := queries.without_columns:
            for topic in missing:
                with self._waiting.on(f"the first rows of {topic} are fetched"):
                    sample = await sample_of(self._client, topic)
                    await self._kinds.check([topic], self._state)
                await asyncio.to_thread(queries.learn, topic, *sample)
            if (missing := queries.without_columns) and missing != waiting:
                self._options.report(
                    f"no rows yet in {', '.join(missing)}: queries need a row to infer the columns; publish one, or "
                    "declare the topic with columns="
                )
                waiting = missing
            if missing:
                if self._options.stopping or not self._options.wait:
                    return False
                await asyncio.sleep(IDLE_S)
        self._steps.queries = queries
        return True

    async def _read_tables(self, topics: Sequence[str]) -> None:
        """Reads tables to their current ends before any stream, so that the first stream rows have rows to join."""
        read = [one for one in topics if any(at.processed for at in progress_in(self._state, one).values())]
        new = [one for one in topics if one not in read and not self._state.rows(TABLES + one)]
        trimmed = await self._sources.trimmed(new)
        for topic in new:
            if topic in trimmed or self._sources.has_several_partitions(topic):
                await self._sources.check_last_values(topic, lambda: self._options.stopping)
        ends = await self._sources.ends(topics)
        while not self._options.stopping and not self._steps.has_reached(ends):
            await self._work_on(await self._receive(topics[0], timeout_s=IDLE_S))

    async def read_more(self, topic: str) -> None:
        if topic in self._pipeline.tables:  # Received stream rows may be waiting, so no later ones are received.
            await self._work_on(await self._receive(topic, timeout_s=TABLE_S))
        else:
            await self._read_round(TABLE_S)

    async def pass_gaps(self) -> None:
        with self._waiting.on("the pipeline's subscriptions are checked"), suppress(RetriableError):
            await self._skipped.pass_aborted(self._sources.take_fetched_ends())
        await self._commit_and_publish()  # A floor passes deleted rows only once earlier rows are acknowledged.

    async def run_deferred(self, step: SqlStep, topic: str, rows: Sequence[InputRow], ends: Mapping[int, int]) -> None:
        await self._in_thread(self._steps.run_deferred, step, topic, rows, ends)
        await self._commit_and_publish()

    async def _receive(self, *topic: str, timeout_s: float) -> list[Message]:
        messages = await self._sources.receive(*topic, timeout_s=timeout_s)
        self._statistics.behind, self._statistics.received_at = self._sources.behind, time.monotonic()
        self._sources.report_pauses(self._options.report)
        return messages

    async def _begin(self, drop: Collection[str], rebuilt: Collection[str], shards: Mapping[str, set[int]]) -> None:
        """Prepares the run. The names of producers and subscriptions are stored before they are used."""
        if not self._state.rows(PIPELINE):
            with self._waiting.on("the check for deleted pipeline state completes"):
                await report_lost_state(self._client, self._pipeline, self._options.report)
            self._state.put(PIPELINE, "life", StateRow(secrets.token_hex(4).encode()))
            self._state.put(PIPELINE, "generation", StateRow(b"1"))
        elif self._options.start is not None and not self._statistics.starts:
            # An unused --from is not an error, because a process that is restarted or on standby has the same arguments
            # as at the first start.
            self._options.report(
                f"{self._pipeline.name} resumes where it stopped, because --from applies only to newly added topics: "
                f"to change the position in all topics, run `magnetar pipelines reset {self._pipeline.name} --from "
                "...`"
            )
        self._state.update(PIPELINE, "host", StateRow(socket.gethostname().encode()))
        life, subscription = names_in(self._state, self._pipeline.name)
        self._publishing = Publishing(
            self._client, self._pipeline, f"{self._pipeline.name}.{life}", self._state, self._stack,
            self._options.report, lambda: self._options.stopping or self._has_failed, self._waiting,
            self._options.no_rebuild,
        )  # fmt: skip
        report_needless_drops(self._pipeline, self._state, drop, self._options.report)
        with self._waiting.on("the pipeline's subscriptions are checked"):
            await drop_topics(self._client, self._pipeline, self._state, drop)
            await note_topics(self._client, self._pipeline, self._state, self._options.report)
        if self._state.has_changed:
            await self._store()
        drop_steps(self._pipeline, self._state, drop, rebuilt)
        self._publishing.check_targets(drop)
        # Apply --drop only once. Otherwise a restart after an outage would apply it again, and delete the results
        # produced in the meantime.
        if drop:
            if self._state.has_changed:
                await self._store()
            self._options.drop = ()
        self._steps = StepsOfRun(
            self._pipeline, self._state, self._publishing.columns, subscription, self._statistics.counts
        )
        self._steps.replaced = self._options.replaced
        self._sources = PipelineSources(self._client, subscription, self._steps, self._waiting, self._stack, shards)
        self._skipped = SkippedRows(self._client, self._pipeline, self._state, self._steps, self._options.report)

    # --- rows ---

    async def _work_on(self, messages: Sequence[Message]) -> None:
        """Calls the functions, runs the queries, commits and publishes, one group of rows at a time.

        Raises:
            StepFailed: A step failed. If a function failed on a row, all earlier rows have been completed.
        """
        if messages and self._kinds.undecided:
            with self._waiting.on("the policies of the topics are checked"):
                await self._kinds.check({some[0].topic for some in by_batch(messages)}, self._state)
        for topic in self._schemas.changed(messages):
            with self._waiting.on(f"the schema of {topic} is fetched"):
                schema = await self._schemas.newest(topic)
            await self._in_thread(self._steps.use_schema, topic, schema)
        if not messages:
            return
        with self._waiting.on("the pipeline's subscriptions are checked"):
            at, losses = 0, await self._skipped.among(messages)
        while at < len(messages) and not self._options.stopping:
            if at in losses:
                self._skipped.accept([losses.pop(at)])
            missing, before_loss = (
                self._statistics.counts[MISSING_ROWS],
                messages[: min(losses)] if losses else messages,
            )
            at, failure = await self._in_thread(self._steps.handle, before_loss, at)
            if missing := self._statistics.counts[MISSING_ROWS] - missing:
                self._options.report(SKIPPED.format(missing))
            if self._state.has_changed or failure is not None or time.monotonic() - self._committed_at >= IDLE_S:
                await self._commit_and_publish()
            if failure is not None:
                self._has_failed = True
                await self._finish()
                raise failure

    async def _in_thread[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Runs `work` in a thread, so that a slow function does not make connections unresponsive.

        Before StepFailed propagates, earlier results are delivered. Those results are committed, whereas the changes of
        the failed step are not.
        """
        try:
            return await asyncio.to_thread(work, *arguments)
        except StepFailed:
            self._has_failed = True
            await self._publishing.finish()
            raise

    async def _advance(self) -> None:
        """Starts new running queries and expires keys. All received messages must have been processed."""
        if time.monotonic() - self._advanced_at >= IDLE_S and any(one.is_running for one in self._pipeline.queries):
            await self._in_thread(self._steps.advance, self._sources.ends_known_at)
            if self._state.has_changed:  # More keys may be due, so the next call does not wait.
                await self._commit_and_publish()
            else:
                self._advanced_at = time.monotonic()

    async def _forget_deletions(self) -> None:
        """Limits the state of tables with partitions. All received messages must have been processed."""
        if self._steps.partitioned and not self._options.stopping and time.monotonic() - self._forgot_at >= FORGET_S:
            await self._in_thread(self._steps.forget_deletions, self._sources.ends_known_at)
            self._forgot_at = time.monotonic()

    async def close_windows(self) -> None:
        """Closes the windows that are due. All received messages must have been processed."""
        self._sources.update_shards()
        if self._options.stopping or not self._steps.windows:
            return
        # Use the time at which the shards were last checked, not the current time. A shard that was at its end then may
        # have received rows while slow steps ran.
        self._steps.received(self._sources.looked_at)
        self._report_clock()
        while not self._options.stopping and await self._in_thread(
            self._steps.close_windows, self._sources.ends_known_at
        ):
            await self._commit_and_publish()

    async def _end_input(self) -> bool:
        """Closes the last windows of a run with `wait=False`. Returns False if results remain that other steps read.

        Windows close in the order of the steps, so that each step has first read all results of the earlier steps.
        """
        if await self._catch_up.has_unread_results():
            return False
        await self._close_last_windows()
        for step in self._pipeline.queries:
            if self._options.close_windows and (step.size is not None or step.name in self._catch_up.held):
                if await self._catch_up.has_unread_results():
                    return False
                self._catch_up.held.discard(step.name)
                await self._in_thread(self._steps.close_all, step.name)
                await self.close_windows()
        return not await self._catch_up.has_unread_results()

    async def _close_last_windows(self) -> None:
        """Closes the windows that only idle shards hold open.

        This is needed with `wait=False`, because such a run ends before the idle timeout of the shards expires.
        """
        if self._steps.has_open_windows:
            ends = await self._sources.confirmed_ends(self._pipeline.topics)
            self._steps.input_ended(ends.keys(), (await self._sources.still_expected(ends)).keys())
            await self.close_windows()
            await self._catch_up.continue_steps(waits=True)

    async def _commit_and_publish(self) -> None:
        await self._commit()
        await self._publishing.publish()

    async def _commit(self, *, even_if_unchanged: bool = False) -> None:
        self._publishing.note_arrivals()
        self._steps.add_dead_letters(self._publishing.take_dead_letters())
        self._steps.save()
        if self._state.has_changed or even_if_unchanged:
            with self._waiting.on("the types of the results are registered"):
                await self._described.update(self._publishing.columns)
            began = time.monotonic()
            await self._store()
            self._statistics.commits += 1
            self._statistics.commits_s += time.monotonic() - began
            self._statistics.state_bytes = self._state.living_bytes
        self._statistics.pending_results = self._publishing.pending
        self._statistics.unavailable_targets = len(targets_unavailable(self._state))
        self._statistics.event_time = self._steps.event_time
        self._committed_at = time.monotonic()
        if self._committed_at - self._acked_at >= ACK_S:
            self._acknowledge()
        self._report_dead_letters(DEAD_LETTERS_S)

    def _acknowledge(self) -> None:
        """Acknowledges processed messages. All positions must be committed first, or rows could be lost."""
        self._acked_at = time.monotonic()
        for topic, id in self._steps.passed():
            self._sources.ack(topic, id)

    async def _store(self) -> None:
        with self._waiting.on("a commit is stored"):
            await self._log.commit()
        self._was_active_at = time.monotonic()

    def _report_clock(self) -> None:
        """Reports rows that are ahead of the local clock, only once until the clocks agree again."""
        ahead_s = self._steps.ahead_s
        if ahead_s >= AHEAD_S and not self._rows_are_ahead:
            self._rows_are_ahead = True
            self._options.report(
                f"rows were published {ahead_s:,.0f} s ahead of this machine's clock, so their windows stay open "
                "until the clock catches up: check the clocks of this machine and the brokers"
            )
        elif not ahead_s:
            self._rows_are_ahead = False

    def _report_dead_letters(self, pause_s: float) -> None:
        statistics, now = self._statistics, time.monotonic()
        if (
            new := statistics.counts[DEAD_LETTERS] - statistics.dead_reported
        ) and now - statistics.dead_reported_at >= pause_s:
            statistics.dead_reported, statistics.dead_reported_at = statistics.counts[DEAD_LETTERS], now
            self._options.report(f"new dead letters: {new:,}; the last one is in {self._steps.last_dead}")
