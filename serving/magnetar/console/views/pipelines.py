"""The list of pipelines, and one pipeline with its newest dead letters.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

from magnetar.client._tooling.values import REASON
from magnetar.console.data.dead_letters import SHOWN_MAX
from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import (
    Cell,
    Figure,
    Page,
    Piece,
    Remark,
    Section,
    command,
    figure,
    measured,
    message_path,
    messages_path,
    number,
    remark,
    short,
    topic_path,
)
from magnetar.console.widgets.paging import Paging
from magnetar.text.format import human_bytes, number_of

if TYPE_CHECKING:
    from magnetar.console.data.dead_letters import DeadLetter, DeadLetters
    from magnetar.console.data.query_cache import Seen
    from magnetar.pipelines._tools.admin import PipelineSummary

COLUMNS = ("pipeline", "state", "host", "reads", "lag", "dead letters", "size of state")
LAG_NOTE = "The lag is the number of messages in the input topics that a pipeline has not processed yet."


def pipeline_path(pipeline: str) -> str:
    return f"/pipelines/{quote(pipeline, safe='')}"


def pipelines_page(
    names: Seen[list[str]], total: int, summaries: Mapping[str, Seen[PipelineSummary]], paging: Paging
) -> Page:
    """Builds one page of the list. `total` counts the names that match the filter, on all pages."""
    rows = [_row(name, summary) for name, summary in summaries.items()]
    none = "No pipeline matches the filter." if paging.query else "No pipeline has run yet."
    return Page(
        "Pipelines",
        "" if names.value is None else number_of(total, "pipeline"),
        remarks=missing([names, *summaries.values()]),
        form=paging.form("pipeline"),
        sections=[Section("", COLUMNS, rows, empty(names, none), note=LAG_NOTE)],
        links=paging.links(total),
        command=command("pipelines", "list"),
    )


def _row(name: str, summary: Seen[PipelineSummary]) -> Sequence[Cell]:
    link, one = Cell(name, href=pipeline_path(name)), summary.value
    if one is None:
        unknown = "unknown" if summary.problem else "..."
        return (link, Cell(unknown, tone="muted"), Cell("-"), Cell("-"), *[measured("-")] * 3)
    is_running = one.state == "running"
    return (
        link,
        Cell(one.state, tone="" if is_running else "warn", is_state=True),
        Cell(one.host or "-"),
        _inputs(one),
        number(one.lag_messages, tone="warn" if one.lag_messages and not is_running else ""),
        number(one.dead_letters, tone="warn" if one.dead_letters else ""),
        measured(human_bytes(one.state_bytes)),
    )


def _inputs(one: PipelineSummary) -> Cell:
    return Cell("", links=[(short(topic), topic_path(topic)) for topic in one.topics])


def pipeline_page(name: str, summary: Seen[PipelineSummary], letters: Sequence[Seen[DeadLetters]] | None) -> Page:
    """Builds the page of a pipeline. `letters` has an item for each input topic, or is None if messages are hidden."""
    one = summary.value
    if one is None:
        return Page(name, empty(summary, ""), missing([summary]))
    state = f"Running on {one.host or 'an unknown host'}" if one.state == "running" else "Stopped"
    closed = "" if one.event_time is None else f". Windows have closed up to {one.event_time:%Y-%m-%d %H:%M:%S} UTC"
    return Page(
        name,
        state + closed,
        remarks=[*missing([summary, *(letters or ())]), *_notices(one)],
        figures=[
            Figure(f"{one.lag_messages:,}", "", "messages of lag"),
            Figure(f"{one.dead_letters:,}", "", "dead letters"),
            Figure(f"{one.late_rows:,}", "", "late rows"),
            Figure(f"{one.pending_results:,}", "", "pending results"),
            figure(human_bytes(one.state_bytes), "size of state"),
        ],
        sections=[
            Section("Inputs", ("topic",), [[Cell(short(topic), href=topic_path(topic))] for topic in one.topics]),
            *([_steps(one)] if one.steps else []),
            _dead_letters(one, letters),
        ],
        command=command("pipelines", "list"),
    )


def _steps(one: PipelineSummary) -> Section:
    def target(name: str | None) -> Cell:
        return Cell(name or "-") if name is None or ":" in name else Cell(short(name), href=topic_path(name))

    rows = [
        (Cell(name), Cell("", links=[(short(topic), topic_path(topic)) for topic in reads]), target(writes))
        for name, reads, writes in one.steps
    ]
    return Section("Steps", ("step", "reads", "writes"), rows)


def _notices(one: PipelineSummary) -> list[Remark]:
    # These texts contain names from the pipeline's file, so no part of them may be formatted as a command to run.
    found = [Remark("warn", [Piece(f"Waiting for {reason}")]) for reason in one.waiting_for]
    if one.state != "running" and one.lag_messages:
        found.append(remark("warn", "The input topics keep the unprocessed messages until the pipeline runs again"))
    if one.missing_rows:
        rows = number_of(one.missing_rows, "row was", "rows were")
        found.append(remark("bad", f"{rows} deleted, or skipped by a seek, before the pipeline could read them"))
    return found


def _dead_letters(one: PipelineSummary, letters: Sequence[Seen[DeadLetters]] | None) -> Section:
    found = [seen.value for seen in letters or () if seen.value is not None]
    newest = sorted((letter for some in found for letter in some.newest), key=lambda it: it.message.time, reverse=True)
    if not one.dead_letters:
        none = "The pipeline has not rejected any rows."
    elif letters is None:
        none = "Messages are hidden from you, and so are the reasons of dead letters."
    else:
        waiting = [empty(seen, "") for seen in letters if seen.value is None]
        none = waiting[0] if waiting else "No dead letters are stored for the current inputs."
    return Section(
        "Newest dead letters",
        ("time (UTC)", "message", "topic", "reason"),
        [_letter(letter) for letter in newest[:SHOWN_MAX]],
        none,
        [remark("warn", f"The list is not complete: {some.problem}") for some in found if some.problem],
        note="Open a message to see the rejected row, or a topic to search all of its dead letters.",
    )


def _letter(letter: DeadLetter) -> Sequence[Cell]:
    message = letter.message
    return (
        Cell(f"{message.time:%Y-%m-%d %H:%M:%S}"),
        Cell(str(message.id), href=message_path(message.id)),
        Cell(short(letter.topic), href=messages_path(letter.topic)),
        Cell(message.properties.get(REASON, "-"), is_code=True),
    )
