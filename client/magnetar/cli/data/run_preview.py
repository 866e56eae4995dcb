"""`magnetar run --dry-run`: shows what a start would do with each step, and the columns that the steps see."""

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed, Output
from magnetar.cli.framework.output import emit_json, emit_table, note, number_of, plain

if TYPE_CHECKING:
    from magnetar.client import Client
    from magnetar.pipelines import Pipeline
    from magnetar.pipelines._runtime.edits.plan import EditPlan
    from magnetar.pipelines._tools.admin import PipelineSummary
    from magnetar.pipelines._tools.preview import PipelineColumns


class Preview(NamedTuple):
    """The outcome of a dry run. `former` describes the state that earlier runs have left, if there is any."""

    former: PipelineSummary | None
    plan: EditPlan
    columns: PipelineColumns


async def preview(
    client: Client, pipeline: Pipeline, drop: Collection[str], no_rebuild: Collection[str], rebuild: Collection[str]
) -> Preview:
    from magnetar.client import InvalidArgument
    from magnetar.pipelines._tools.admin import describe_pipeline
    from magnetar.pipelines._tools.preview import preview_pipeline

    try:
        former = await describe_pipeline(client, pipeline.name)
    except InvalidArgument:
        former = None
    return Preview(former, *await preview_pipeline(client, pipeline, drop, no_rebuild, rebuild))


def show_preview(pipeline: Pipeline, found: Preview, output: Output) -> None:
    """Prints a preview. Raises CommandFailed afterwards if a step cannot start."""
    former, plan, columns = found
    plans = {name: {"action": str(one.action), "reason": one.reason} for name, one in plan.steps.items()}
    steps: list[dict[str, str | None]] = [
        {"step": step.name, "reads": ", ".join(step.topics), "writes": step.target, **plans.pop(step.name)}
        for step in pipeline.steps
    ]
    removed: list[dict[str, str | None]] = [{"step": name, **one} for name, one in plans.items()]
    if output is Output.json:
        facts = {"steps": steps, "removed": removed, "columns": plain(columns), "former": plain(former)}
        emit_json({"pipeline": pipeline.name, **facts})
    else:
        rows = [[one.get(name) or "" for name in ("step", "reads", "writes", "action")] for one in (*steps, *removed)]
        emit_table(["step", "reads", "writes", "action"], rows)
        _show_columns(columns)
        for name, one in plan.steps.items() if not plan.refusals else ():
            if one.reason:
                note(f"{name} {one.action}: {one.reason}")
        if former is None:
            note(f"{pipeline.name} has never run: it would start at the --from position")
        elif not plan.refusals:
            note(f"{pipeline.name} would resume: {number_of(former.lag_messages, 'row')} to handle")
    for refusal in plan.refusals[:-1]:
        note(refusal)
    if plan.refusals:
        raise CommandFailed(plan.refusals[-1], EXIT_USAGE)


def _show_columns(columns: PipelineColumns) -> None:
    found = {**columns.topics, **{f"results of {step}": types for step, types in columns.results.items()}}
    if rows := [(place, name, type) for place, types in found.items() for name, type in types.items()]:
        print()
        emit_table(["rows of", "column", "type"], rows)
    if unknown := [topic for topic, types in columns.topics.items() if not types]:
        note(f"no rows yet, so their columns are unknown: {', '.join(unknown)}")
