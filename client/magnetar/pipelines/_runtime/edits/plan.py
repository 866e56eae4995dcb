"""Decides for each step whether it continues or is rebuilt, or whether the pipeline must stop.

A *keyed* step has results that replace each other by key. After an edit they must equal the results of the new query on
all processed rows, so the step is rebuilt from those rows. If some of the rows are gone, the pipeline stops.

Appended results, closed windows and the results of functions cannot be taken back, so their steps continue. A new query
with a new target is filled from the processed rows if they exist. On request, such a step *refills* a table that has no
rows. The queries of a table with a key are also rebuilt if the table is lost (see `_state/sink_tables.py`).

Some edits may not change any result: another cast, or another value of a constant, which may be a password. They are
*doubtful*, and cause a rebuild if that is possible, but never stop the pipeline for lack of input.

A step whose meaning this release has corrected (see `corrections.py`) is rebuilt without a request only if that gives
the results that it should have had. Otherwise it stops the pipeline.

After a step that stops, the later steps are planned as if the operator had passed its option. One stop can therefore
name all steps and all options.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.edits.changes import (
    OTHER_USES,
    changed_part,
    has_other_casts,
    record_of,
    with_other_values,
)
from magnetar.pipelines._runtime.edits.refills import refill_obstacle
from magnetar.pipelines._runtime.removed_steps import already_emptied, steps_with_state
from magnetar.pipelines._state.counters import DEAD_LETTERS, counted
from magnetar.pipelines._state.outbox import last_number
from magnetar.pipelines._state.processed_rows import Loss
from magnetar.pipelines._state.progress import has_read, topics_read
from magnetar.pipelines._state.sink_tables import SinkTables
from magnetar.pipelines._state.step_records import StepRecord, former_queries, step_records, stored_definitions
from magnetar.pipelines._state.store import (
    FORMER_KEYS,
    PIPELINE,
    RESET_FROM,
    RESULT_COLUMNS,
    PipelineState,
    topics_in,
)
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import key_columns

NEW = "it is new"
OTHER_CASTS = "its casts have changed"
SHARED = "it now keeps the keys that other steps write to its target"
LOST = "its table is missing or empty"
REQUESTED = "--rebuild asks for it"
NO_REBUILD, REBUILD, DROP = "--no-rebuild", "--rebuild", "--drop"


class Action(StrEnum):
    """What happens to a step at the next start."""

    START = "starts"
    CONTINUE = "continues"
    REBUILD = "is rebuilt"
    REMOVE = "is removed"
    STOP = "cannot start"


class StepPlan(NamedTuple):
    action: Action
    reason: str = ""
    options: Sequence[str] = ()
    """The options that let a stopped step start, beginning with the one that keeps most of its results."""


class Facts(NamedTuple):
    """What the cluster and DuckDB know about an edit.

    Attributes:
        changes: Why each edited step differs from its last run, by step name.
        losses: The topics that lack some of their processed rows.
        compacted: The inputs and targets that are compacted.
        unfit: The running queries whose stored state does not fit them any more.
        requested: The steps that `--rebuild` names.
        corrected: The steps among `changes` whose meaning has been corrected.
        unfit_targets: Why the targets of some steps would lose rows, by step name.
    """

    changes: Mapping[str, str]
    losses: Mapping[str, Loss] = {}
    compacted: Collection[str] = ()
    unfit: Collection[str] = ()
    tables: SinkTables = SinkTables()
    requested: Collection[str] = ()
    corrected: Collection[str] = ()
    unfit_targets: Mapping[str, str] = {}


@dataclass(frozen=True, slots=True)
class EditPlan:
    """What the next start does.

    Attributes:
        steps: The plan of each step by name, followed by the removed steps.
        computed: The queries that run on the stored input before the pipeline continues.
        keyed: The targets of those of them that are keyed.
        tables: The topics that were streams so far, and whose processed rows are loaded into tables.
        is_after_reset: Whether the pipeline is about to read its topics from the beginning. It then publishes all
            results anyway, so the computed queries only tell which former keys to delete.
        sweeps: The targets whose former keys are deleted.
        functions: The functions that are called for the stored input.
        refilled: The sinks without rows that get the results of computed steps which are not keyed.
        lost: The sinks whose tables are lost.
    """

    steps: Mapping[str, StepPlan]
    computed: Sequence[SqlStep] = ()
    keyed: Collection[str] = ()
    tables: Sequence[str] = ()
    is_after_reset: bool = False
    sweeps: Collection[str] = field(default_factory=set)
    functions: Sequence[EachStep] = ()
    refilled: Collection[str] = ()
    lost: Collection[str] = ()

    @property
    def refusals(self) -> list[str]:
        """Why each stopped step cannot start. If there are several, the last item has the options for all of them."""
        stopped = {name: one for name, one in self.steps.items() if one.action is Action.STOP}
        found = [f"{one.reason} (step=`{name}`)" for name, one in stopped.items()]
        options = [f"{one.options[0]} {name}" for name, one in stopped.items() if one.options]
        if len(found) > 1 and options:
            first = "" if len(options) == len(found) else "correct the other steps, and "
            found.append(f"to continue, {first}repeat `magnetar run` with `{' '.join(options)}`")
        return found


def edited_steps(pipeline: Pipeline, state: PipelineState) -> dict[str, str]:
    """Returns why each query differs from its record. A running query must also be compared with its definition."""
    records, definitions, found = step_records(state), stored_definitions(state), {}
    for step in pipeline.queries:
        before = records.get(step.name)
        if before is not None and (part := changed_part(before, record_of(pipeline, step))):
            found[step.name] = f"its {part} has changed"
        elif step.is_running and step.name not in definitions:
            found[step.name] = NEW if before is None else "it has no state"
        elif before is not None and _may_have_skipped(state, step) and has_other_casts(before, step):
            found[step.name] = OTHER_CASTS  # The state fits, but lacks the rows for which a cast has failed.
        elif before is None and not step.is_running and (records or _has_never_run(pipeline, state, step)):
            found[step.name] = NEW
        elif not step.is_running and not step.session and step.name in definitions:
            found[step.name] = "its query has changed"
        elif step.peers and not (step.streams and step.tables) and not _had_peers(records, step):
            found[step.name] = SHARED  # The state lacks the payloads that `upserts.py` needs.
    return found


def _had_peers(records: Mapping[str, StepRecord], step: SqlStep) -> bool:
    return sum(one.target == step.target and one.kind == "changing" and one.meaning > 0 for one in records.values()) > 1


def _may_have_skipped(state: PipelineState, step: SqlStep) -> bool:
    """Returns whether a failed cast may have left a row out, instead of stopping the run."""
    is_plain = not step.streams or step.errors == "dead-letter"
    return not step.every_us and (is_plain or counted(state, DEAD_LETTERS) > 0)


def _is_doubtful(change: str | None) -> bool:
    return change is not None and (change in (OTHER_CASTS, SHARED) or OTHER_USES in change)


def _has_never_run(pipeline: Pipeline, state: PipelineState, step: SqlStep) -> bool:
    """Returns whether a query is new, for a state without records. In case of doubt it is not."""
    if step.target in pipeline.sinks:
        return step.target not in state.rows(RESULT_COLUMNS)
    return not topics_read(state)


def new_tables(pipeline: Pipeline, state: PipelineState) -> list[str]:
    """Returns the tables whose earlier rows the pipeline has read as a stream."""
    return [one for one in pipeline.tables if one not in topics_in(state, "tables") and has_read(state, one)]


def topics_to_examine(pipeline: Pipeline, state: PipelineState) -> list[str]:
    """Returns the topics whose losses can affect a plan. The state has a copy of the other ones."""
    needed = {topic for step in pipeline.steps for topic in step.stream_topics} | {*new_tables(pipeline, state)}
    return [topic for topic in pipeline.topics if topic in needed]


def plan_edit(
    pipeline: Pipeline, state: PipelineState, facts: Facts, drop: Collection[str], no_rebuild: Collection[str]
) -> EditPlan:
    """Plans the next start. `drop` and `no_rebuild` are the options of the run."""
    planner = _Planner(pipeline, state, facts, drop, no_rebuild)
    steps = {step.name: planner.plan(step) for step in pipeline.steps}
    for name in sorted({*step_records(state), *steps_with_state(state)} - steps.keys()):
        needs_drop = name in steps_with_state(state) and name not in drop
        steps[name] = StepPlan(Action.REMOVE, f"it has state, so the run needs --drop {name}" if needs_drop else "")
    reset = state.rows(PIPELINE).get(RESET_FROM)
    if reset is not None and reset.value == b"earliest" and not topics_read(state):
        copies = [step for step in pipeline.queries if planner.is_keyed(step) and not step.is_changing]
        computed = [step for step in copies if planner.has_former_results(step) and step.name not in no_rebuild]
        keyed = {step.target for step in computed}
        changing = {step.target for step in pipeline.queries if step.is_changing}
        return EditPlan(steps, computed, keyed, is_after_reset=True, sweeps=keyed | changing, lost=facts.tables.lost)
    computed = [step for step in pipeline.queries if steps[step.name].action is Action.REBUILD]
    keyed = {step.target for step in computed if planner.is_keyed(step)}
    # A changing query that starts with the first row has all its results too, although it needs no rebuild.
    whole = (one for one in pipeline.queries if one.is_changing and steps[one.name] == StepPlan(Action.START))
    sweeps = keyed if reset is not None else keyed | {step.target for step in whole}
    functions = [step for step in pipeline.functions if steps[step.name].action is Action.REBUILD]
    return EditPlan(
        steps, computed, keyed, new_tables(pipeline, state), sweeps=sweeps, functions=functions,
        refilled=planner.refilled, lost=facts.tables.lost,
    )  # fmt: skip


class _Planner:
    """Plans the steps in their order, because a step depends on the plans of the steps whose results it reads."""

    def __init__(
        self, pipeline: Pipeline, state: PipelineState, facts: Facts, drop: Collection[str], no_rebuild: Collection[str]
    ) -> None:
        self._pipeline, self._state, self._facts = pipeline, state, facts
        self._no_rebuild, self._requested = {*no_rebuild}, {*facts.requested}
        self._records, self._definitions = step_records(state), stored_definitions(state)
        self._dropped = {*drop} - (already_emptied(pipeline, state) & self._definitions.keys())
        self._lost = () if RESET_FROM in state.rows(PIPELINE) else facts.tables.lost
        self.refilled: set[str] = set()
        self._outdated: dict[str, str] = {}
        """The pipeline's own topics that have the results of a former query, each with the name of the edited step."""

    def is_keyed(self, step: SqlStep) -> bool:
        """Returns whether the results replace each other. In a topic that is not compacted, they are usually events."""
        if step.is_changing or not record_of(self._pipeline, step).is_copy:
            return step.is_changing
        is_compacted = any(one in self._facts.compacted for one in (step.target, *step.stream_topics))
        return step.target in self._pipeline.sinks or bool(step.deletes_unmatched) or is_compacted

    def has_former_results(self, step: SqlStep) -> bool:
        before = self._records.get(step.name)
        is_edited = before is None or changed_part(before, record_of(self._pipeline, step)) or self._reloaded(step)
        has_keys = self._state.rows(FORMER_KEYS + step.target) or former_queries(self._state, step.target)
        return bool(last_number(self._state, step.target) and (is_edited or has_keys))

    def plan(self, step: EachStep | SqlStep) -> StepPlan:
        outdated = next((self._outdated[one] for one in step.stream_topics if one in self._outdated), None)
        found = continued = self._plan_step(step, outdated)
        if found.options and step.name not in self._requested:
            option, continued = self._try_options(step, outdated, found.options)
            found = found._replace(options=[option] if option else ())
        elif found.options:  # --rebuild excludes the other options.
            found = found._replace(options=())
        if reason := self._facts.unfit_targets.get(step.name):
            found = StepPlan(Action.STOP, f"{found.reason}; also, {reason}" if found.action is Action.STOP else reason)
        change = self._facts.changes.get(step.name)
        is_edited = continued.action is Action.REBUILD or (
            change is not None and not _is_doubtful(change) and step.name not in self._no_rebuild
        )
        has_results = step.target and last_number(self._state, step.target) and self._read(step.topics)
        if step.target and has_results and (is_edited or outdated):
            self._outdated[step.target] = outdated or step.name
        return found

    def _try_options(
        self, step: EachStep | SqlStep, outdated: str | None, options: Sequence[str]
    ) -> tuple[str | None, StepPlan]:
        """Assumes the first option with which the step starts, if there is one. Returns it with the resulting plan."""
        for option in options:
            named = {NO_REBUILD: self._no_rebuild, REBUILD: self._requested, DROP: self._dropped}[option]
            named.add(step.name)
            if (found := self._plan_step(step, outdated)).action is not Action.STOP:
                return option, found
            named.remove(step.name)
        return None, StepPlan(Action.STOP)

    def _plan_step(self, step: EachStep | SqlStep, outdated: str | None) -> StepPlan:
        if isinstance(step, EachStep):
            is_new = step.name not in self._records and (self._records or not self._read(step.topics))
            found = self._without_rebuild(step, NEW) if is_new else StepPlan(Action.CONTINUE)
            found = self._plan_refill(step) or found
        else:
            found = self._plan_query(step, outdated)
            is_kept = step.is_running or step.session or step.name in self._dropped
            if step.name in self._definitions and not is_kept and found.action in (Action.START, Action.CONTINUE):
                reason = f"the step no longer combines rows: undo the edit, or delete its state with --drop {step.name}"
                found = StepPlan(Action.STOP, reason, [DROP])
        if step.target in self._lost and found.action is Action.CONTINUE:
            found = StepPlan(Action.CONTINUE, f"{LOST}, and gets only the step's new results")
            if step.name not in self._no_rebuild:
                remedy = f"write all results with --rebuild {step.name}, or only new ones with --no-rebuild {step.name}"
                found = StepPlan(Action.STOP, f"{LOST}: {remedy}", [REBUILD, NO_REBUILD])
        return found

    def _plan_query(self, step: SqlStep, outdated: str | None) -> StepPlan:
        change, is_keyed = self._facts.changes.get(step.name), self.is_keyed(step)
        is_dropped = step.name in self._dropped and (step.is_running or step.name in self._definitions)
        if refusal := self._check_tables(step) or self._check_correction(step):
            return refusal
        if is_dropped and self._read(step.stream_topics):
            return StepPlan(Action.START, "--drop deletes its state, so it lacks the stream rows that were read")
        if step.name in self._no_rebuild and not is_dropped:
            if step.name in self._facts.unfit:
                return StepPlan(Action.STOP, f"{change}, so it cannot continue from its state: leave out --no-rebuild")
            return StepPlan(Action.CONTINUE) if change is None else self._without_rebuild(step, change)
        if outdated and is_keyed:
            option = DROP if step.name in self._facts.unfit else NO_REBUILD
            return StepPlan(
                Action.STOP,
                f"the step reads results of {outdated} as a stream, which that step cannot take back after its edit: "
                f"compute all results again with `magnetar pipelines reset {self._pipeline.name} --from earliest`, or "
                f"apply the edit only to new rows with {option} {step.name}",
                [option],
            )
        if not is_keyed and (refill := self._plan_refill(step)) is not None:
            return refill
        if is_keyed and (change is None or _is_doubtful(change)):
            change = REQUESTED if step.name in self._requested else LOST if step.target in self._lost else change
        if (change := "--drop deletes its state" if is_dropped else change) is None:
            return self._plan_unedited(step)
        has_former = is_keyed and self.has_former_results(step) and RESET_FROM not in self._state.rows(PIPELINE)
        if step.name not in self._definitions and not self._read(step.topics) and not has_former:
            return StepPlan(Action.START)
        if has_former and change == NEW and not self._records and not self._former_keys(step.target):
            return StepPlan(
                Action.STOP,
                f"an earlier release wrote to {step.target} without recording its query, so a rebuild could not delete "
                f"the former results: start the pipeline once without the edit, or pass --no-rebuild {step.name}",
                [NO_REBUILD],
            )
        if step.every_us or not (is_keyed or step.is_running or not last_number(self._state, step.target)):
            return self._without_rebuild(step, change)
        is_read_as_stream = step.target in self._pipeline._own_topics and step.target not in self._pipeline.tables
        if _is_doubtful(change) and step.streams and is_read_as_stream:
            return self._without_rebuild(step, change)  # A later step would count the results twice.
        is_needed = (is_keyed or step.name in self._definitions) and not _is_doubtful(change)
        return self._plan_rebuild(step, change, is_needed=is_needed)

    def _reloaded(self, step: SqlStep) -> list[str]:
        before = self._records.get(step.name)
        return [] if before is None else with_other_values(before, record_of(self._pipeline, step))

    def _plan_unedited(self, step: SqlStep) -> StepPlan:
        if not (functions := self._reloaded(step)):
            return StepPlan(Action.CONTINUE)
        return StepPlan(
            Action.CONTINUE,
            f"its function {functions[0]} uses other values than at the last start, which apply only to new rows; to "
            f"compute the earlier results with them, pass --rebuild {step.name}",
        )

    def _plan_refill(self, step: EachStep | SqlStep) -> StepPlan | None:
        """Plans the rebuild of a step that is not keyed. Returns None if it is neither requested nor needed."""
        is_requested = step.name in self._requested
        if not (is_requested or (step.target in self._lost and isinstance(step, SqlStep))) or not self._read(
            step.topics
        ):
            return None
        if obstacle := refill_obstacle(self._pipeline, self._state, step, self._facts.tables, self._requested):
            return StepPlan(Action.STOP, f"the step cannot be rebuilt, because {obstacle}") if is_requested else None
        change, sink = REQUESTED if is_requested else LOST, self._pipeline.sinks.get(step.target or "")
        needs_all = sink is None or sink.key is None or (isinstance(step, SqlStep) and bool(step.every_us))
        for topic in step.stream_topics:
            loss = self._facts.losses.get(topic)
            if loss is Loss.DELETED or (loss is Loss.COMPACTED and needs_all):
                return self._without_input(step, change, topic, loss)
        if sink is not None:
            self.refilled.add(sink.name)
        return StepPlan(Action.REBUILD, change)

    def _without_input(self, step: EachStep | SqlStep, change: str, topic: str, loss: Loss) -> StepPlan:
        is_running, option = isinstance(step, SqlStep) and step.is_running, NO_REBUILD
        if step.name in self._facts.unfit or (
            change not in (LOST, REQUESTED) and step.name in self._definitions and not is_running
        ):
            remedy, option = f"undo the edit, or delete its state and count only new rows with --drop {step.name}", DROP
        elif change == LOST:
            remedy = f"restore the table, or write only new results to it with --no-rebuild {step.name}"
        elif change == REQUESTED:
            remedy = "leave out --rebuild"
        else:
            remedy = f"undo the edit, or apply it only to new rows with --no-rebuild {step.name}"
        return StepPlan(
            Action.STOP,
            f"the step needs a rebuild because {change}, but rows that the pipeline has read from {topic} were "
            f"{loss.value}, so its results would be incomplete: {remedy}",
            [option],
        )

    def _plan_rebuild(self, step: SqlStep, change: str, *, is_needed: bool) -> StepPlan:
        for topic in step.stream_topics:
            loss = self._facts.losses.get(topic)
            if loss is Loss.DELETED or (loss is Loss.COMPACTED and step.is_running):
                return (
                    self._without_input(step, change, topic, loss) if is_needed else self._without_rebuild(step, change)
                )
        has_rows = step.target not in self._facts.tables.without_rows
        if (sink := self._pipeline.sinks.get(step.target)) is not None and has_rows and step.name not in self._dropped:
            for key in self._former_keys(step.target):
                if key and sink.key and {*key} != {*key_columns(sink.key)}:
                    return StepPlan(
                        Action.STOP,
                        f"the key of {step.target} has changed from ({', '.join(key)}), so its former rows cannot be "
                        "deleted: write to another table, or drop the table, which the next start then rebuilds",
                    )
        return StepPlan(Action.REBUILD, change)

    def _former_keys(self, target: str) -> list[Sequence[str]]:
        definitions = map(json.loads, self._definitions.values())
        found = [one["key"] for one in definitions if one["target"] == target]
        found += [one.key for one in self._records.values() if one.target == target and one.is_copy]
        return found if last_number(self._state, target) else []

    def _check_tables(self, step: SqlStep) -> StepPlan | None:
        for topic in new_tables(self._pipeline, self._state):
            if topic in step.topics and self._facts.losses.get(topic) is Loss.DELETED:
                return StepPlan(
                    Action.STOP,
                    f"the pipeline has read {topic} before, but not as a table, and some of those rows were deleted: "
                    f"declare it with stream(), or start from the remaining rows with `magnetar pipelines reset "
                    f"{self._pipeline.name} --from earliest`",
                )
        return None

    def _check_correction(self, step: SqlStep) -> StepPlan | None:
        name, facts, before = step.name, self._facts, self._records.get(step.name)
        if name not in facts.corrected or name in (*self._requested, *self._no_rebuild, *self._dropped):
            return None
        losses = {facts.losses.get(topic) for topic in step.stream_topics}
        is_whole = Loss.DELETED not in losses and not (step.is_running and Loss.COMPACTED in losses)
        is_keyed = self.is_keyed(step) and before is not None and (before.is_copy or before.kind == "changing")
        if not is_keyed:
            obstacle = "its earlier results cannot be taken back"
        elif not is_whole:
            obstacle = "its topics have deleted rows that it has read"
        elif step.streams and step.tables:
            obstacle = "a rebuild would join the old rows of a stream with the current rows of a table"
        else:
            return None
        needs_drop = name in facts.unfit or (name in self._definitions and not (step.is_running or step.session))
        remedies = {} if needs_drop else {NO_REBUILD: "keep its earlier results"}
        remedies |= {REBUILD: "compute its results again"} if is_keyed and is_whole else {}
        remedies |= {DROP: "delete its state and count only new rows"} if needs_drop else {}
        choices = ", or ".join(f"{option} {name} to {effect}" for option, effect in remedies.items())
        reason = f"{facts.changes[name]}, but {obstacle}: continue with `magnetar run` and {choices}"
        return StepPlan(Action.STOP, reason, [*remedies])

    def _without_rebuild(self, step: EachStep | SqlStep, change: str) -> StepPlan:
        is_started = change == NEW or (
            isinstance(step, SqlStep) and step.is_running and step.name not in self._definitions
        )
        if not (read := self._read(step.stream_topics)):
            return StepPlan(Action.START if is_started else Action.CONTINUE)
        if is_started:
            return StepPlan(
                Action.START, f"it lacks the rows that the pipeline has already read from {', '.join(read)}"
            )
        can_refill = isinstance(step, SqlStep) and step.target in self._pipeline.sinks and not self.is_keyed(step)
        remedy = f"; to replace its results, drop its table and pass --rebuild {step.name}" if can_refill else ""
        return StepPlan(Action.CONTINUE, f"{change}, which applies only to new rows{remedy}")

    def _read(self, topics: Sequence[str]) -> list[str]:
        """Returns those of the topics from which the pipeline has processed rows."""
        return [topic for topic in topics if has_read(self._state, topic)]
