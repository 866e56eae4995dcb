"""The tables of a rebalance: the servers before and after a plan, and the moves with their source and target.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from magnetar.console.widgets.page import (
    Cell,
    Section,
    bar,
    bookie_path,
    broker_path,
    measured,
    number,
)
from magnetar.text.format import human_bytes
from magnetar.text.plans import RackShare, rack_shares

if TYPE_CHECKING:
    from magnetar.client import BookieShare, RebalanceMove, RebalancePlan

PREVIEWED_MOVES = 10
NEW_REPLICA = "(new)"
"""The source of a move that adds a replica."""


def plan_sections(plan: RebalancePlan) -> list[Section]:
    """Shows each server before and after a plan, with all bars on the same scale, and the plan's first moves."""
    shares = [_broker_shares(plan)] if plan.of_brokers else [*_rack_shares(plan), _bookie_shares(plan)]
    if not plan.moves:
        return shares
    shown = plan.moves[:PREVIEWED_MOVES]
    title = "Moves" if shown == plan.moves else f"The first {len(shown)} of {len(plan.moves):,} moves"
    return [*shares, moves_section(title, shown, of_brokers=plan.of_brokers)]


def _rack_shares(plan: RebalancePlan) -> list[Section]:
    racks = rack_shares(plan.bookies)
    if len(racks) < 2:
        return []
    rows = [
        (Cell(one.rack or "-"), number(one.bookies), *cells)
        for one, cells in zip(racks, _bars(plan, racks), strict=True)
    ]
    return [Section(f"{plan.goal.capitalize()} per rack", ("rack", "bookies", "before", "after", "change"), rows)]


def _bookie_shares(plan: RebalancePlan) -> Section:
    bookies = sorted(plan.bookies, key=lambda one: one.rack)
    rows = [
        (
            server_cell(one.bookie, of_brokers=False),
            *cells,
            Cell(one.rack or "-"),
            measured(human_bytes(one.disk_total_bytes)) if one.disk_total_bytes else Cell("-", is_number=True),
            Cell("-", is_number=True) if one.used_after is None else measured(f"{100 * one.used_after:.0f} %"),
        )
        for one, cells in zip(bookies, _bars(plan, bookies), strict=True)
    ]
    columns = "bookie", "before", "after", "change", "rack", "disk size", "disk used after"
    note = "The vertical line marks the bookie's share in a perfectly balanced cluster."
    return Section(f"{plan.goal.capitalize()} per bookie", columns, rows, note=note)


def _bars(plan: RebalancePlan, shares: Sequence[BookieShare | RackShare]) -> list[tuple[Cell, Cell, Cell]]:
    """Returns the amounts before and after, and the change, with all bars on the same scale."""
    top = max((max(one.before, one.after, one.even) for one in shares), default=0)

    def amount(value: int) -> str:
        return human_bytes(value) if plan.goal == "bytes" else f"{value:,}"

    return [
        (
            bar(measured(amount(one.before), tone="muted"), one.before, top, one.even),
            bar(measured(amount(one.after)), one.after, top, one.even),
            measured(("-" if one.after < one.before else "+") + amount(abs(one.after - one.before))),
        )
        for one in shares
    ]


def _broker_shares(plan: RebalancePlan) -> Section:
    rows = [
        (
            server_cell(one.broker, of_brokers=True),
            bar(measured(f"{100 * one.load_before:.0f} %", tone="muted"), one.load_before, 1),
            bar(measured(f"{100 * one.load_after:.0f} %"), one.load_after, 1),
            number(one.shards_before),
            number(one.shards_after),
        )
        for one in plan.brokers
    ]
    return Section("Load per broker", ("broker", "before", "after", "shards before", "shards after"), rows)


def moves_section(
    title: str, moves: Sequence[RebalanceMove], none: str = "", *, of_brokers: bool, states: bool = False
) -> Section:
    rows = [
        (
            Cell(str(one.shard or one.ledger)),
            server_cell(one.source, of_brokers=of_brokers),
            server_cell(one.target, of_brokers=of_brokers),
            measured(f"{100 * one.load:.1f} %" if of_brokers else human_bytes(one.bytes)),
            *([_move_state(one)] if states else []),
        )
        for one in moves
    ]
    what, amount = ("shard", "share of load") if of_brokers else ("segment", "size")
    return Section(title, (what, "source", "target", amount, *["state"] * states), rows, none)


def _move_state(move: RebalanceMove) -> Cell:
    if move.state == "SKIPPED":
        return Cell(f"skipped: {move.reason}", tone="warn", is_state=True)
    return Cell(move.state.lower(), tone="" if move.state == "DONE" else "muted", is_state=True)


def server_cell(id: str, *, of_brokers: bool) -> Cell:
    if id == NEW_REPLICA:
        return Cell("new replica", tone="muted")
    return Cell(id, href=broker_path(id) if of_brokers else bookie_path(id))
