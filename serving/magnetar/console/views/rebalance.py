"""Views of rebalancing: the list of operations, and the progress of one operation.

Pure: this module does no I/O.
"""

from typing import TYPE_CHECKING

from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.moves import moves_section, server_cell
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    Tone,
    bar,
    change_path,
    command,
    figure,
    measured,
    number,
    operation_path,
    remark,
)
from magnetar.console.widgets.paging import Paging
from magnetar.text.format import human_bytes, human_seconds
from magnetar.text.quantities import human_rate
from magnetar.text.throttles import human_throttle

if TYPE_CHECKING:
    from magnetar.client import AutoBalancing, RebalanceMove, RebalanceOperation
    from magnetar.console.data.query_cache import Seen

OPERATIONS_MAX = 5
"""The number of operations that the Storage page lists."""


def automatic_section(automatic: Seen[AutoBalancing]) -> Section:
    title, columns, found = "Automatic balancing", ("state", "skew", "throttle per bookie"), automatic.value
    if found is None:
        return Section(title, columns, [], empty(automatic, ""))
    tone: Tone = "warn" if found.state in ("HELD", "BLOCKED") else "muted" if found.state == "OFF" else ""
    row = (
        Cell(found.state.lower(), tone=tone, is_state=True),
        Cell("unknown", tone="muted") if found.skew is None else measured(f"{100 * found.skew:.0f} %"),
        measured(human_throttle(found.throttle, found.adaptive)),
    )
    note = "The skew is that of the last automatic check."
    return Section(title, columns, [row], "", [remark("warn" if tone == "warn" else "", found.reason)], note)


def operations_section(operations: Seen[list[RebalanceOperation]]) -> Section:
    newest = (operations.value or [])[: -OPERATIONS_MAX - 1 : -1]
    return Section(
        "Rebalancing",
        ("operation", "state", "progress", "moves", "throttle", "time left", "reason"),
        [
            (
                Cell(one.operation, href=operation_path(one.operation)),
                Cell(
                    one.state.lower(),
                    tone="warn" if one.problems else "" if one.state in ("RUNNING", "DONE") else "muted",
                    is_state=True,
                ),
                bar(Cell(f"{one.percent:.0f}", "%"), one.percent, 100),
                Cell(f"{one.moves:,}", f"({one.moves_skipped:,} skipped)", is_number=True)
                if one.moves_skipped
                else number(one.moves),
                measured(human_throttle(one.throttle, one.adaptive) if one.throttle else "-"),
                Cell(_time_left(one)),
                Cell(one.trigger or "started by an operator", tone="muted"),
            )
            for one in newest
        ],
        empty(operations, "No rebalance has been run. New bookies receive new data automatically."),
        [remark("warn", problem) for one in newest for problem in one.problems],
    )


def operation_page(
    name: str,
    operation: Seen[RebalanceOperation],
    active: Seen[tuple[RebalanceMove, ...]],
    moves: Seen[tuple[RebalanceMove, ...]],
    paging: Paging,
    *,
    may_change: bool,
) -> Page:
    """Builds the page of an operation. `moves` has the page of its moves that `paging` selects."""
    found = operation.value
    if found is None:
        return Page(f"Operation {name}", empty(operation, ""), missing([operation]))
    figures = [
        figure(f"{found.percent:.0f} %", "complete"),
        figure(f"{found.moves_done:,} of {found.moves:,}", "moves done"),
    ]
    if not found.of_brokers:
        figures += [
            figure(human_rate(found.rate), "copy rate"),
            figure(human_throttle(found.throttle, found.adaptive), "throttle"),
        ]
    sections = [_progress(found)]
    if found.ended is None:
        figures.append(figure(_time_left(found), "time left"))
        title, none = (
            "Next moves" if found.of_brokers else "Moves in progress",
            empty(active, "No move is in progress."),
        )
        sections.append(moves_section(title, active.value or (), none, of_brokers=found.of_brokers))
    sections.append(
        moves_section("All moves", moves.value or (), empty(moves, ""), of_brokers=found.of_brokers, states=True)
    )
    because = f", because {found.trigger}" if found.trigger else ""
    return Page(
        f"Operation {name}",
        f"{found.state.capitalize()}. Started at {found.created:%Y-%m-%d %H:%M:%S} UTC{because}",
        remarks=[*missing([operation, active, moves]), *(remark("warn", problem) for problem in found.problems)],
        actions=_actions(found) if may_change else [],
        figures=figures,
        sections=sections,
        links=paging.links(found.moves),
        command=command("rebalance", "status", name),
    )


def _actions(found: RebalanceOperation) -> list[tuple[str, str]]:
    if found.state not in ("RUNNING", "PAUSED"):
        return []
    changes = ["pause" if found.state == "RUNNING" else "resume", *([] if found.of_brokers else ["throttle"]), "cancel"]
    return [(change.capitalize(), change_path(operation_path(found.operation), change)) for change in changes]


def _progress(found: RebalanceOperation) -> Section:
    def cell(done: int, planned: int) -> Cell:
        if not planned:
            return Cell("-", tone="muted")
        texts = [f"{value:,}" if found.of_brokers else human_bytes(value) for value in (done, planned)]
        return bar(Cell(texts[0], f"of {texts[1]}"), done, planned)

    servers = [
        *((b.bookie, cell(b.bytes_out_done, b.bytes_out), cell(b.bytes_in_done, b.bytes_in)) for b in found.bookies),
        *(
            (b.broker, cell(b.shards_out_done, b.shards_out), cell(b.shards_in_done, b.shards_in))
            for b in found.brokers
        ),
    ]
    kind = "broker" if found.of_brokers else "bookie"
    rows = [(server_cell(id, of_brokers=found.of_brokers), sent, received) for id, sent, received in servers]
    return Section(f"Progress per {kind}", (kind, "moved off", "received"), rows, "All moves were skipped.")


def _time_left(operation: RebalanceOperation) -> str:
    return "-" if operation.eta_s is None else human_seconds(operation.eta_s)
