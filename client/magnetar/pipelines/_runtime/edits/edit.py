"""Applies the edits of a program at the start of an instance.

1. Survey the edit, and stop if the results could not become those of the new program (`survey.py`, `plan.py`).
2. Run the edited queries on the stored input in a temporary state (`rebuild.py`).
3. Copy that state to the pipeline's state, in as many commits as it needs. The definitions of the running queries and
   the records of the steps are stored last, in one commit. If the process ends before that commit, the next start
   finds the steps edited or without state, and rebuilds them again.
4. Delete the former results, and publish the new ones (`_state/former_results.py`). The next start resumes this step.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

from magnetar.client import Client, InvalidArgument
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.edits.changes import changed_part, record_of, with_other_values
from magnetar.pipelines._runtime.edits.plan import Action, StepPlan
from magnetar.pipelines._runtime.edits.retention import report_retention
from magnetar.pipelines._runtime.edits.survey import Survey, Surveyor
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.removed_steps import note_steps, note_tables
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._state import former_results as former
from magnetar.pipelines._state.deferred_rows import forget_deferred, steps_with_deferred_rows
from magnetar.pipelines._state.former_results import STAGED_TARGETS, SWEEPS, Work
from magnetar.pipelines._state.outbox import confirm, is_sink, last_number, withdraw_rows
from magnetar.pipelines._state.processed_rows import Loss, find_loss
from magnetar.pipelines._state.progress import keep_missed_rows_out, progress_in
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.sink_tables import note_filled_anew
from magnetar.pipelines._state.step_records import (
    StepRecord,
    forget_former_queries,
    former_queries,
    keep_former_query,
    step_records,
    stored_definitions,
)
from magnetar.pipelines._state.store import (
    COLUMNS,
    DELETED,
    FORMER_KEYS,
    LAST_RESET,
    PIPELINE,
    RESET_FROM,
    RESULTS,
    RUNNING,
    STAGED,
    STEPS,
    TABLE_KEYS,
    TABLES,
    PipelineState,
    topics_in,
)
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import key_columns, set_key

if TYPE_CHECKING:
    from magnetar.pipelines._runtime.edits.rebuild import Rebuild

COMMIT_BYTES = 4 << 20
"""The approximate size of the changes after which a rebuild commits."""

Commit = Callable[[], Awaitable[None]]


class Edit:
    """The edits that one instance finds. Call `survey`, `finish_earlier`, `apply`, `release` and `sweep` in order.

    Attributes:
        results: The number of results that the rebuild has computed for the targets.
    """

    def __init__(
        self, client: Client, pipeline: Pipeline, state: PipelineState, options: RunOptions, waiting: OutageMonitor
    ) -> None:
        self._client, self._pipeline, self._state = client, pipeline, state
        self._options, self._waiting = options, waiting
        self._survey: Survey
        self.results = 0
        self._new: list[EachStep | SqlStep] = []

    async def survey(self) -> None:
        """Plans the start. Raises InvalidArgument if the pipeline must not start."""
        self._survey = await Surveyor(self._client, self._pipeline, self._state, self._options, self._waiting).survey()
        if refusals := self._survey.plan.refusals:
            raise InvalidArgument("; ".join(refusals))
        for step in self._pipeline.queries:  # Pending results are written before any query is planned.
            if (sink := self._pipeline.sinks.get(step.target)) is not None and step.is_changing and not step.keys:
                from magnetar.pipelines._sql.running.table_keys import table_key

                if sink.key is None and (key := table_key(self._state, step.target)):
                    set_key(sink, key)

    @property
    def rebuilt(self) -> set[str]:
        """The names of the steps whose state is replaced."""
        return {name for name, one in self._survey.plan.steps.items() if one.action is Action.REBUILD}

    @property
    def replaced_sinks(self) -> set[str]:
        """The sinks that get all their rows again. Nothing may be written to them until `apply` has returned.

        Their pending rows are withdrawn, because the edit may be the remedy for a row that the table has rejected.
        """
        plan = self._survey.plan
        kept = {step.target for step in self._pipeline.steps if plan.is_after_reset or step.name not in self.rebuilt}
        return {*filter(is_sink, plan.keyed), *plan.refilled} - kept

    @property
    def held_sinks(self) -> set[str]:
        """The sinks that must not be written until `apply` has returned. A write would hide that a table is lost."""
        return self.replaced_sinks.union(self._survey.plan.lost)

    def withdraw_from_missing_tables(self) -> None:
        """Deletes the pending results of the lost tables that get all their rows again, maybe with other columns."""
        for sink in self.replaced_sinks.intersection(self._survey.plan.lost):
            confirm(self._state, sink, [*map(int, self._state.rows(RESULTS + sink))])

    @property
    def has_sweeps(self) -> bool:
        return bool(topics_in(self._state, SWEEPS))

    def check_keys(self, filled: Collection[str]) -> None:
        """Raises InvalidArgument if a reset would mix results with different keys in one of the `filled` sinks."""
        for step in self._pipeline.queries if self._survey.plan.is_after_reset else ():
            if step.target not in filled or step.name in self._options.no_rebuild:
                continue
            from magnetar.pipelines._sql.running.table_keys import table_key

            now = {*map(str.lower, key_columns(self._pipeline.sinks[step.target].key))}
            for record in (one for one in step_records(self._state).values() if one.target == step.target):
                key = record.key or (table_key(self._state, step.target) if record.kind == "changing" else None)
                if key and now and {*map(str.lower, key)} != now:
                    raise InvalidArgument(
                        f"the key of {step.target} has changed from ({', '.join(key)}), so its former rows cannot be "
                        "deleted: write to another table, drop the table, or empty it and pass "
                        f"--no-rebuild {step.name} (step=`{step.name}`)"
                    )

    async def finish_earlier(self, store: Commit) -> None:
        """Moves the results of an interrupted rebuild to the outbox, before a further edit outdates them."""
        plans = self._survey.plan.steps.values()
        if (
            self._options.drop
            or RESET_FROM in self._state.rows(PIPELINE)
            or any(one != StepPlan(Action.CONTINUE) for one in plans)
        ):
            await self._carry_out(self._released(), store)

    async def apply(self, results: ResultColumns, commit: Commit) -> bool:
        """Rebuilds the edited steps. Returns False if the run is stopped first.

        Args:
            commit: Commits the state, and publishes the results in the outbox.

        Raises:
            InvalidArgument: A query does not fit its target, or input was deleted during the rebuild.
            StepFailed: A query failed.
        """
        plan, records = self._survey.plan, step_records(self._state)
        self._new = [
            step
            for step in self._pipeline.steps
            if step.name not in records and plan.steps[step.name].action is not Action.CONTINUE
        ]
        for name, (action, reason, _) in plan.steps.items():
            if reason and action is not Action.REMOVE:
                self._options.report(f"{name} {action}: {reason}")
        formers = [one for target in sorted(plan.sweeps) for one in former_queries(self._state, target)]
        formers += [one for one in self._replaced() if one.target in plan.sweeps]
        formers = [one for one in formers if one.target not in results.forgotten]
        rebuild, results.replaced = None, self.replaced_sinks
        is_needed = plan.computed or plan.functions or plan.tables or formers
        if is_needed and (rebuild := await self._computed(results, formers)) is None:
            return False
        results.replaced = ()
        await self._carry_out(self._installed(rebuild, results.forgotten), commit)
        self._options.rebuild = ()  # A restart after an outage must not repeat it.
        self.results = 0 if rebuild is None or plan.is_after_reset else rebuild.result_count
        return True

    async def release(self, commit: Commit) -> bool:
        """Publishes the results of the rebuild. Returns False if the run is stopped."""
        await self._carry_out(self._released(), commit, may_stop=True)
        return not self._options.stopping

    async def report_retention(self) -> None:
        """Reports the streams of new steps whose rows will not be there for a later rebuild."""
        with self._waiting.on("the policies of the topics are checked"):
            await report_retention(self._client, self._pipeline, self._new, self._options.report)

    async def sweep(self, commit: Commit) -> None:
        """Deletes the remaining former results. Call it once the running queries have caught up with their input."""
        for target in topics_in(self._state, SWEEPS):
            if target in (step.target for step in self._pipeline.steps):
                await self._carry_out(self._swept(target), commit)
        former.set_targets(self._state, SWEEPS, ())

    @property
    def _read_again(self) -> list[str]:
        """The topics whose processed rows the rebuild reads."""
        plan = self._survey.plan
        streams = [one.topic for step in plan.computed for one in step.streams]
        return sorted({*streams, *(one.topic for one in plan.functions), *plan.tables})

    async def _computed(self, results: ResultColumns, formers: list[StepRecord]) -> Rebuild | None:
        from magnetar.pipelines._runtime.edits.rebuild import Interrupted, Rebuild

        plan = self._survey.plan
        for topic in self._read_again:
            if any(one.done for one in progress_in(self._state, topic).values()):
                raise InvalidArgument(
                    f"missing rows of {topic} have returned, and a rebuild has to wait until they are processed: first "
                    "run the pipeline without the edit and without --rebuild, or with --no-rebuild"
                )
        rebuild = Rebuild(self._client, self._pipeline, self._state, self._survey, self._options, self._waiting)
        try:
            await rebuild.compute(results, formers)
        except Interrupted:
            return None
        except StepFailed as error:
            raise StepFailed(f"the rebuild has failed, and has changed nothing: {error}", _row=error._row) from None
        # Retention may have deleted rows before the rebuild reached them.
        streams = {one.topic for step in plan.computed for one in step.streams} | {one.topic for one in plan.functions}
        for topic in self._read_again:
            with self._waiting.on("the stored rows of the topics are checked"):
                loss = await find_loss(self._client, self._state, topic)
            readers = (step for step in plan.computed if topic in streams.intersection(step.topics))
            is_combined = any(step.is_running or step.every_us for step in readers)
            if loss is Loss.DELETED or (loss is Loss.COMPACTED and is_combined):
                raise InvalidArgument(
                    f"rows of {topic} were {loss.value} during the rebuild, which has changed nothing: start the "
                    "pipeline again to see the remaining choices"
                )
        return rebuild

    def _replaced(self) -> list[StepRecord]:
        """Returns the records of the edited and removed steps that may have left keyed results, but no list of them."""
        current = {step.name: record_of(self._pipeline, step) for step in self._pipeline.queries}
        found = []
        for name, record in step_records(self._state).items():
            if not (record.is_copy and last_number(self._state, record.target)):
                continue
            if name not in current or changed_part(record, current[name]):
                found.append(record)
            elif reloaded := with_other_values(record, current[name]):  # One record stands for all former values.
                found.append(record._replace(uses={**record.uses, **dict.fromkeys(reloaded, "")}))
        return found

    def _installed(self, rebuild: Rebuild | None, empty_sinks: Collection[str]) -> Work:
        """Replaces the state of the rebuilt steps, and then records the program."""
        state, plan = self._state, self._survey.plan
        yield from former.retired_by_resets(state)
        complete = {STAGED + target for target in topics_in(state, STAGED_TARGETS)}
        yield from former.emptied(
            state, [one for one in state.spaces if one.startswith(STAGED) and one not in complete]
        )
        unfinished = {step.name for step in self._pipeline.queries if step.is_running} - stored_definitions(
            state
        ).keys()
        for name in sorted(self.rebuilt | unfinished):
            yield from former.retired(state, f"{RUNNING}{name}/")
        if rebuild is not None:
            yield from self._copied(rebuild)
        # The former keys of a dropped table may not fit the columns of the new one.
        yield from former.emptied(state, [FORMER_KEYS + sink for sink in sorted(empty_sinks)])
        # The following changes are committed together.
        for topic in self._survey.relearned:
            state.put(COLUMNS, topic, None)
        for record in self._replaced():
            keep_former_query(state, record)
        for sink in sorted({*plan.lost, *plan.refilled, *empty_sinks}):
            note_filled_anew(state, sink)
        if rebuild is not None:
            self._complete(rebuild)
            for topic in self._read_again:
                keep_missed_rows_out(state, topic)
        joins = {step.name for step in self._pipeline.queries if step.streams and not step.every_us}
        forget_deferred(state, steps_with_deferred_rows(state) - (joins - self.rebuilt))
        former.set_targets(
            state, SWEEPS, [*topics_in(state, SWEEPS), *(one for one in plan.sweeps if state.rows(FORMER_KEYS + one))]
        )
        rows = {step.name: record_of(self._pipeline, step).encode() for step in self._pipeline.steps}
        for name in sorted({*rows, *state.rows(STEPS)}):
            state.update(STEPS, name, rows.get(name))
        if (reset := state.rows(PIPELINE).get(RESET_FROM)) is not None:
            state.put(PIPELINE, RESET_FROM, None)
            state.put(PIPELINE, LAST_RESET, reset)
        note_tables(self._pipeline, state)
        note_steps(self._pipeline, state)

    def _copied(self, rebuild: Rebuild) -> Work:
        """Copies what a rebuild has computed, except the definitions that make it valid."""
        state, built, plan = self._state, rebuild.built, self._survey.plan
        tables = [kind + topic for topic in plan.tables for kind in (TABLES, DELETED)]
        yield from former.emptied(state, tables)
        prefixes = () if plan.is_after_reset else (STAGED, *(f"{RUNNING}{name}/" for name in self.rebuilt))
        for space in (one for one in built.spaces if one in tables or one.startswith((FORMER_KEYS, *prefixes))):
            for key in built.keys(space):
                if key != "definition" or not space.endswith("/step"):
                    state.put(space, key, row := built.rows(space)[key])
                    yield row.size_bytes
        # A sweep itself finds the current keys of a changing query.
        for target in sorted({step.target for step in plan.computed if not step.is_changing}.intersection(plan.keyed)):
            for key in rebuild.current_keys(target):
                former.remove_former_key(state, target, key)
                yield len(key)

    def _complete(self, rebuild: Rebuild) -> None:
        state, built, plan = self._state, rebuild.built, self._survey.plan
        for target in plan.sweeps:
            forget_former_queries(state, target)
        if plan.is_after_reset:
            return
        for space in (COLUMNS, TABLE_KEYS, *(f"{RUNNING}{name}/step" for name in self.rebuilt)):
            for key, row in built.rows(space).items():
                state.update(space, key, row)
        for sink in self.replaced_sinks:
            withdraw_rows(state, sink)
        former.set_targets(state, STAGED_TARGETS, rebuild.targets)

    def _released(self) -> Work:
        """Deletes former results before it publishes new ones, which may reuse their values in unique columns."""
        copies = {step.target for step in self._pipeline.queries if not step.is_changing}
        staged = topics_in(self._state, STAGED_TARGETS)
        for target in topics_in(self._state, SWEEPS):
            if target in staged or target in copies:
                yield from self._swept(target)
        for target in staged:
            yield from former.released(self._state, target)

    def _swept(self, target: str) -> Work:
        sink = self._pipeline.sinks.get(target)
        return former.swept(self._state, target, None if sink is None else key_columns(sink.key))

    async def _carry_out(self, work: Work, commit: Commit, *, may_stop: bool = False) -> None:
        """Does the work in a thread, and commits whenever it has changed enough."""

        def advance() -> bool:
            size = 0
            return any((size := size + one) >= COMMIT_BYTES for one in work)

        has_more = True
        while has_more and not (may_stop and self._options.stopping):
            has_more = await asyncio.to_thread(advance)
            if self._state.has_changed:
                await commit()
