"""The human-readable output of `magnetar rebalance`: plans, operations and progress."""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any

from magnetar.cli.framework.output import Size, emit_facts, emit_table, human_bytes, human_seconds, note, number_of
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.framework.quantities import human_rate
from magnetar.text.plans import RackShare, estimated_time, rack_shares
from magnetar.text.throttles import human_throttle

if TYPE_CHECKING:
    from magnetar.client import (
        AutoBalancing,
        BookieShare,
        LedgerVerification,
        RebalanceOperation,
        RebalancePlan,
        RebalanceVerification,
    )

PROBLEMS_SHOWN_MAX = 20
REASONS_SHOWN_MAX = 3
ROWS_SHOWN_MAX = 8
"""Without --moves, a plan lists at most this many bookies, and pairs of servers, so that it fits a screen."""


# Plans.


def show_plan(found: RebalancePlan, throttle: int, moves: bool) -> None:
    """Prints a plan. With `moves`, lists every server and every move."""
    if found.of_brokers:
        to_move = [("to move", number_of(len(found.moves), "shard"))]
    else:
        time = estimated_time(found, throttle)
        to_move = [("to move", f"{number_of(len(found.moves), 'segment')}, {human_bytes(found.bytes)}"), ("time", time)]
    emit_facts(
        [
            ("revision", str(found.revision)),
            ("goal", found.goal),
            *([("drain", ", ".join(found.drain))] if found.drain else []),
            *to_move,
            ("skew before", _percent(found.skew_before)),
            ("skew after", _percent(found.skew_after)),
            *(("note", text) for text in found.notes),
        ]
    )
    print()
    if found.of_brokers:
        _show_broker_plan(found, moves)
    else:
        _show_bookie_plan(found, moves)


def _show_broker_plan(found: RebalancePlan, moves: bool) -> None:
    emit_table(
        ["broker", "shards before", "after", "load before", "after"],
        [
            (b.broker, b.shards_before, b.shards_after, _percent(b.load_before), _percent(b.load_after))
            for b in found.brokers
        ],
    )
    if not found.moves:
        return
    shards, loads = Counter[tuple[str, str]](), defaultdict[tuple[str, str], float](float)
    for move in found.moves:
        shards[move.source, move.target] += 1
        loads[move.source, move.target] += move.load
    if moves or len(shards) <= ROWS_SHOWN_MAX:
        print()
        rows = [(*pair, shards[pair], _percent(loads[pair])) for pair in sorted(shards)]
        emit_table(["from", "to", "shards", "load"], rows)
    if moves:
        print()
        emit_table(
            ["shard", "from", "to", "load"], [(str(m.shard), m.source, m.target, _percent(m.load)) for m in found.moves]
        )


def _show_shares(found: RebalancePlan, *, is_whole: bool) -> None:
    """Prints the totals of the racks, and the bookies that gain and lose the most, or all of them."""
    amount: Callable[[float], object] = (lambda n: Size(round(n))) if found.goal == "bytes" else round
    columns = ["before", "after", "even share", "disk used", "disk after"]

    def cells(one: BookieShare | RackShare) -> tuple[object, ...]:
        used = _percent(one.used_before), _percent(one.used_after)
        return amount(one.before), amount(one.after), amount(one.even), *used

    shown, racks = list(found.bookies), rack_shares(found.bookies)
    if len(shown) > ROWS_SHOWN_MAX:
        emit_table(
            ["rack", "bookies", *columns[:3], "fullest disk", "after"],
            [(one.rack or "(none)", one.bookies, *cells(one)) for one in racks],
        )
        print()
        if not is_whole:
            shown.sort(key=lambda one: one.after - one.before)
            del shown[ROWS_SHOWN_MAX // 2 : -ROWS_SHOWN_MAX // 2]
    has_racks = len(racks) > 1
    emit_table(
        ["bookie", *["rack"] * has_racks, *columns],
        [(one.bookie, *[one.rack] * has_racks, *cells(one)) for one in shown],
    )
    if hidden := len(found.bookies) - len(shown):
        print(f"and {number_of(hidden, 'bookie')} between these: --moves lists all")


def _show_bookie_plan(found: RebalancePlan, moves: bool) -> None:
    _show_shares(found, is_whole=moves)
    if not found.moves:
        return
    segments, sizes = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    for move in found.moves:
        segments[move.source, move.target] += 1
        sizes[move.source, move.target] += move.bytes
    if moves or len(segments) <= ROWS_SHOWN_MAX:
        print()
        rows = [(*pair, segments[pair], Size(sizes[pair])) for pair in sorted(segments)]
        emit_table(["from", "to", "segments", "bytes"], rows)
    if moves:
        print()
        emit_table(
            ["ledger", "from", "to", "bytes"], [(str(m.ledger), m.source, m.target, Size(m.bytes)) for m in found.moves]
        )


# Operations.


def show_started(started: RebalanceOperation, dry_run: bool) -> None:
    moves = _things(started, started.moves)
    if not started.of_brokers:
        rate = "as fast as clients permit" if started.adaptive else f"at {human_rate(started.throttle)}"
        moves += f", {human_bytes(started.bytes)}, {rate}"
    for text in started.notes:
        note(f"left out: {text}")
    if dry_run:
        note(f"would start: {moves}")
        return
    print(started.operation)
    note(f"started: {moves}; follow it with `magnetar rebalance status {started.operation} --watch`")


def show_operations(found: Sequence[RebalanceOperation]) -> None:
    emit_table(
        ["operation", "goal", "state", "percent", "moves", "bytes", "created", "rollback of", "trigger"],
        [
            (
                one.operation, one.goal, one.state, one.percent, one.moves,
                None if one.of_brokers else Size(one.bytes),
                one.created.isoformat(timespec="seconds"), one.rollback_of, one.trigger,
            )
            for one in found
        ],
    )  # fmt: skip


def state_of(automatic: AutoBalancing) -> str:
    return f"{automatic.state.lower()} ({automatic.reason})"


def show_automatic(found: AutoBalancing) -> None:
    emit_facts(
        [
            ("automatic", "on" if found.enabled else "off"),
            ("state", state_of(found)),
            ("skew", _percent(found.skew)),
            ("throttle", human_throttle(found.throttle, found.adaptive, " per bookie; lift it with `--throttle auto`")),
            ("delay", human_seconds(found.delay)),
        ]
    )


def show_status(found: RebalanceOperation, automatic: AutoBalancing | None = None) -> None:
    copies = () if found.of_brokers else (
        ("moved", human_bytes(found.bytes_done)),
        ("remaining", human_bytes(found.bytes_remaining)),
        ("throttle", human_throttle(found.throttle, found.adaptive)),
    )  # fmt: skip
    emit_facts(
        [
            ("operation", found.operation),
            ("state", found.state),
            ("goal", found.goal),
            *([("trigger", found.trigger)] if found.trigger else []),
            ("rollback of", found.rollback_of),
            ("done", f"{found.percent:.1f} %, {found.moves_done:,} of {_things(found, found.moves)}"),
            *copies,
            ("skipped", _skipped(found)),
            ("rate", _rate(found)),
            ("time left", None if found.eta_s is None else human_seconds(found.eta_s)),
            ("created", found.created.isoformat(timespec="seconds")),
            ("ended", None if found.ended is None else found.ended.isoformat(timespec="seconds")),
            *(("stalled", problem) for problem in found.problems),
            *([("automatic", state_of(automatic))] if automatic and not found.of_brokers else []),
        ]
    )
    print()
    columns = ["incoming", "received", "outgoing", "sent"]
    if found.of_brokers:
        emit_table(
            ["broker", *columns],
            [(b.broker, b.shards_in, b.shards_in_done, b.shards_out, b.shards_out_done) for b in found.brokers],
        )
    else:
        emit_table(
            ["bookie", *columns],
            [
                (b.bookie, Size(b.bytes_in), Size(b.bytes_in_done), Size(b.bytes_out), Size(b.bytes_out_done))
                for b in found.bookies
            ],
        )
    if found.skipped:
        print()
        emit_table(
            ["skipped shard" if found.of_brokers else "skipped ledger", "from", "to", "reason"],
            [(str(move.shard or move.ledger), move.source, move.target, move.reason) for move in found.skipped],
        )


def not_moved(found: RebalanceOperation) -> str:
    """Returns how many moves of a finished operation were not made, why, and what to do; empty if all were made."""
    all_of_it, plan_again = _things(found, found.moves), f"`magnetar rebalance plan --goal {found.goal}`"
    if found.state == "CANCELLED":
        rollback = f"move them back with `magnetar rebalance rollback {found.operation}`, or "
        return (
            f"{found.operation} was cancelled after moving {found.moves_done:,} of {all_of_it}: "
            f"{rollback if found.moves_done else ''}plan again with {plan_again}"
        )
    if found.moves_skipped <= found.moves_deleted:
        return ""
    reasons = list(dict.fromkeys(move.reason for move in found.skipped))
    more = ", ..." if len(reasons) > REASONS_SHOWN_MAX else ""
    return (
        f"{found.operation} skipped {found.moves_skipped:,} of {all_of_it} "
        f"({', '.join(reasons[:REASONS_SHOWN_MAX])}{more}): plan again with {plan_again}"
    )


def _things(found: RebalanceOperation, number: int) -> str:
    return number_of(number, "shard" if found.of_brokers else "segment")


def _skipped(found: RebalanceOperation) -> str:
    skipped = _things(found, found.moves_skipped)
    return skipped if found.of_brokers else f"{skipped}, {human_bytes(found.bytes_skipped)}"


def _rate(found: RebalanceOperation) -> str:
    return f"{found.rate:,} shards/s" if found.of_brokers else human_rate(found.rate)


def _percent(share: float | None) -> str:
    return "unknown" if share is None else f"{share * 100:.1f} %"


# Progress.


class Progress(ExitStack):
    """Shows an operation on stderr while it runs: a bar on a terminal, else a line for each change."""

    def __init__(self, operation: RebalanceOperation) -> None:
        super().__init__()
        self._update = self.enter_context(_bar(operation)) if sys.stderr.isatty() else None
        self._shown: object = None

    def show(self, found: RebalanceOperation, write: Callable[[RebalanceOperation], None] | None) -> None:
        """Shows the current progress. If `write` is given, it is called for each change instead of printing a line."""
        line = (found.state, found.moves_done, found.moves_skipped, found.throttle, found.problems)
        if self._update is not None:
            self._update(**_bar_figures(found))
        elif line != self._shown and found.ended is None:
            if write is not None:
                write(found)
            else:
                note(_line(found))
        self._shown = line


def _line(found: RebalanceOperation) -> str:
    stalled = f", stalled: {'; '.join(found.problems)}" if found.problems else ""
    left = "" if found.eta_s is None else f", {human_seconds(found.eta_s)} left"
    if found.of_brokers:
        done = f"{found.moves_done:,} of {_things(found, found.moves)}"
    else:
        done = f"{human_bytes(found.bytes_done)} of {human_bytes(found.bytes)}"
    return f"{found.operation} {found.state}: {found.percent:.1f} %, {done}, {_rate(found)}{left}{stalled}"


def _bar(operation: RebalanceOperation) -> AbstractContextManager[Callable[..., None]]:
    from rich.progress import BarColumn, DownloadColumn, MofNCompleteColumn, TaskProgressColumn, TextColumn

    amount = MofNCompleteColumn() if operation.of_brokers else DownloadColumn(binary_units=True)
    columns = (
        TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), amount, TextColumn("{task.fields[facts]}"),
    )  # fmt: skip
    return progress_bar(columns, 1, operation.operation, facts="")


def _bar_figures(found: RebalanceOperation) -> dict[str, Any]:
    left = "" if found.eta_s is None else f"{human_seconds(found.eta_s)} left"
    facts = [found.state.lower(), _rate(found), left, *found.problems[:1]]
    if found.of_brokers:
        done, total = found.moves_done, found.moves - found.moves_skipped
    else:
        done, total = found.bytes_done, found.bytes - found.bytes_skipped
    completed = done if found.ended is None or total else 1
    return {"completed": completed, "total": max(1, total), "facts": ", ".join(filter(None, facts))}


# Verification.


def show_verification(found: RebalanceVerification) -> None:
    emit_facts(
        [
            ("operation", found.operation),
            ("compared", f"{compared(found)} in {number_of(found.ledgers, 'ledger')}"),
            ("bytes", f"{human_bytes(found.bytes)}, of all copies"),
            ("trimmed since", number_of(found.trimmed, "ledger")),
            ("problems", len(found.problems)),
            *(("problem", problem) for problem in found.problems[:PROBLEMS_SHOWN_MAX]),
        ]
    )


def compared(found: LedgerVerification | RebalanceVerification) -> str:
    return f"{number_of(found.copies, 'copy', 'copies')} of {number_of(found.entries, 'entry', 'entries')}"
