"""`magnetar rebalance`: moves segments between bookies, or shards between brokers, until each has its even share."""

import asyncio
import enum
import itertools
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.admin import rebalance_output as shown
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_SOMETHING_TO_DO,
    EXIT_UNHEALTHY,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    ending_with,
    retry_while_unavailable,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, note, plain
from magnetar.cli.framework.progress import steps_bar
from magnetar.cli.framework.quantities import human_rate, parse_size, parse_throttle

if TYPE_CHECKING:
    from magnetar.client import AutoBalancing, Client, RebalanceOperation, RebalancePlan, RebalanceVerification

app = typer.Typer(no_args_is_help=True)

WATCH_S = 1.0
PLAN_BYTES_MAX = 64 << 20


class GoalChoice(enum.StrEnum):
    bytes = "bytes"
    segments = "segments"
    brokers = "brokers"


GoalOption = Annotated[
    GoalChoice,
    typer.Option(
        "--goal", help="What to balance: the bytes or segments of bookies, or the load and shard count of brokers."
    ),
]
MaxBytesOption = Annotated[
    int | None,
    typer.Option("--max-bytes", parser=parse_size, metavar="SIZE", help="Maximum size to move, such as 10GB."),
]
TopicOption = Annotated[str | None, typer.Option("--topic", help="Move only segments or shards of this topic.")]
DrainOption = Annotated[
    list[str] | None, typer.Option("--drain", metavar="BOOKIE", help="Also drain this bookie. Can be repeated.")
]
DrainRackOption = Annotated[
    list[str] | None,
    typer.Option("--drain-rack", metavar="RACK", help="Also drain the bookies of this rack. Can be repeated."),
]
ThrottleOption = Annotated[
    Any,
    typer.Option(
        "--throttle",
        parser=parse_throttle,
        metavar="RATE",
        help="Limit on the total rate of all copies, or auto. Default: the rate in the saved plan, or 50MB/s.",
    ),
]
OperationArgument = Annotated[str, typer.Argument(help="Id of the operation.")]
CurrentArgument = Annotated[
    str | None,
    typer.Argument(
        help=("Id of the operation. Default: the newest unfinished operation, or else the newest operation.")
    ),
]
LiveArgument = Annotated[
    str | None, typer.Argument(help=("Id of the operation. Default: the only unfinished operation."))
]


# Plans.


@app.command()
def plan(
    goal: GoalOption = GoalChoice.bytes,
    max_bytes: MaxBytesOption = None,
    topic: TopicOption = None,
    drain: DrainOption = None,
    throttle: ThrottleOption = None,
    moves: Annotated[bool, typer.Option("--moves", help="List every bookie and every move.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    drain_rack: DrainRackOption = None,
) -> None:
    """Shows the moves that would balance the cluster. Exits with 3 if there are any. `apply` reads its JSON output."""
    from magnetar.client._tooling.admin import THROTTLE_DEFAULT

    _check_bytes(goal, throttle, max_bytes)
    rate = throttle if isinstance(throttle, int) else THROTTLE_DEFAULT
    if throttle == "auto" and output is Output.json:
        raise CommandFailed("a saved plan has a fixed rate: pass --throttle auto to `apply` instead", EXIT_USAGE)

    async def body(client: Client) -> RebalancePlan:
        drained = await _drained(client, drain, drain_rack)
        return await client.admin.rebalance.plan(goal=goal.value, max_bytes=max_bytes, topic=topic, drain=drained)

    found = run_with_client(server, timeout, body)
    with ending_with(EXIT_SOMETHING_TO_DO if found.moves or found.drain else 0):
        if output is Output.json:
            emit_json(found.as_json(rate))
        else:
            shown.show_plan(found, rate, moves)


@app.command()
def apply(
    file: Annotated[
        Path | None, typer.Argument(metavar="[PLAN]", help="A saved plan, or - for stdin; default: a new plan.")
    ] = None,
    throttle: ThrottleOption = None,
    goal: GoalOption = GoalChoice.bytes,
    max_bytes: MaxBytesOption = None,
    topic: TopicOption = None,
    drain: DrainOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    drain_rack: DrainRackOption = None,
) -> None:
    """Starts an operation that executes a plan, and prints its id. Fails if the plan is out of date."""
    if file is not None and (max_bytes is not None or topic is not None or goal is not GoalChoice.bytes):
        raise CommandFailed(
            "a saved plan has its own goal, size and topic: leave out --goal, --max-bytes and --topic", EXIT_USAGE
        )
    if file is not None and (drain or drain_rack):
        raise CommandFailed("a saved plan has its own drains: pass --drain to `magnetar rebalance plan`", EXIT_USAGE)
    _check_bytes(goal, throttle, max_bytes)
    saved = None if file is None else _read_plan(file)

    async def body(client: Client) -> RebalanceOperation | tuple[str, ...]:
        """Returns the started operation, or the plan's notes if the plan has no moves."""
        rebalance, drained = client.admin.rebalance, await _drained(client, drain, drain_rack)
        wanted = saved or await rebalance.plan(goal=goal.value, max_bytes=max_bytes, topic=topic, drain=drained)
        if not wanted.moves and not wanted.drain:
            return wanted.notes
        return await rebalance.apply(wanted, throttle=throttle, dry_run=dry_run)

    started = run_with_client(server, timeout, body)
    if not isinstance(started, tuple):
        _show_started(started, dry_run, output)
    elif output is Output.json:
        emit_json({"operation": None, "moves": 0, "notes": list(started), "dry_run": dry_run})
    else:
        note("; ".join(("there is nothing to move", *started)))


async def _drained(client: Client, bookies: list[str] | None, racks: list[str] | None) -> list[str]:
    """Returns the named bookies, and those of the named racks that are not draining yet."""
    in_racks = [one for rack in racks or () for one in await client.admin.bookies.in_rack(rack)]
    return [*(bookies or ()), *(one.id for one in in_racks if not one.draining)]


def _check_bytes(goal: GoalOption, throttle: object, max_bytes: int | None) -> None:
    if max_bytes == 0:
        raise CommandFailed("--max-bytes 0 moves nothing: use a size such as 10GB, or leave it out", EXIT_USAGE)
    if goal is GoalChoice.brokers and not (throttle is None and max_bytes is None):
        remedy = "leave out --throttle" if max_bytes is None else "use --topic instead of --max-bytes"
        raise CommandFailed(f"shards move by hand-off, which copies no bytes: {remedy}", EXIT_USAGE)


def _read_plan(file: Path) -> RebalancePlan:
    from magnetar.client import InvalidArgument, RebalancePlan

    try:
        if str(file) == "-":
            text = sys.stdin.read(PLAN_BYTES_MAX)
        else:
            with file.open(encoding="utf-8-sig") as opened:
                text = opened.read(PLAN_BYTES_MAX)
        return RebalancePlan.from_json(text)
    except UnicodeDecodeError:
        raise CommandFailed(f"{file} is not a saved plan: it is not text", EXIT_USAGE) from None
    except InvalidArgument as error:
        raise CommandFailed(f"{file}: {error}", EXIT_USAGE) from None


def _show_started(started: RebalanceOperation, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({**_as_json(started), "dry_run": dry_run})
    else:
        shown.show_started(started, dry_run)


def _as_json(found: RebalanceOperation) -> dict[str, Any]:
    """Returns the documented JSON form of an operation.

    The name of the rate field includes its unit, and each skipped move has the fields of a planned move plus a reason.
    """
    rate = "rate_shards_per_s" if found.of_brokers else "rate_bytes_per_s"
    skipped = [{**move.as_json(), "reason": move.reason} for move in found.skipped]
    fields = {**plain(found), "skipped": skipped}
    return {rate if name == "rate" else name: value for name, value in fields.items()}


# Automatic balancing.


@app.command()
def auto(
    on: Annotated[bool | None, typer.Option("--on/--off", help="Turn automatic balancing on or off.")] = None,
    throttle: Annotated[
        Any,
        typer.Option(
            "--throttle",
            parser=parse_throttle,
            metavar="RATE",
            help="Limit on each receiving bookie's copy rate, or auto.",
        ),
    ] = None,
    delay: Annotated[
        float | None, typer.Option("--delay", min=0, help="Seconds to wait after a server has started or stopped.")
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the state of the automatic balancing of bookies, or changes its settings."""

    async def body(client: Client) -> AutoBalancing:
        return await client.admin.rebalance.auto(enabled=on, throttle=throttle, delay=delay, dry_run=dry_run)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    shown.show_automatic(found)


async def _automatic(client: Client) -> AutoBalancing | None:
    """Returns the state of automatic balancing, or None if the broker does not report it."""
    from magnetar.client import MagnetarError

    try:
        return await client.admin.rebalance.auto()
    except MagnetarError:
        return None


# Progress.


@app.command()
def status(
    operation: CurrentArgument = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show progress until it ends. Ctrl-C does not cancel it.")
    ] = False,
    every: Annotated[bool, typer.Option("--all", help="List all recorded operations.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the progress of an operation, in total and for each server, and the reason if it is stalled.

    With --watch, exits with 1 if the operation was cancelled or skipped segments that still exist.
    """
    from magnetar.client import OperationRefused

    if every:
        if watch or operation is not None:
            raise CommandFailed("--all lists every operation: leave out the id and --watch", EXIT_USAGE)
        _list(output, server, timeout)
        return

    async def body(client: Client) -> tuple[RebalanceOperation, AutoBalancing | None]:
        try:
            found = await client.admin.rebalance.status(operation)
        except OperationRefused as refused:
            if operation is not None or (automatic := await _automatic(client)) is None:
                raise
            raise CommandFailed(f"{refused}; automatic balancing is {shown.state_of(automatic)}") from None
        return await _follow(client, found, output) if watch else found, await _automatic(client)

    found, automatic = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**_as_json(found), "automatic": None if automatic is None else plain(automatic)})
    else:
        shown.show_status(found, automatic)
    if watch and (not_moved := shown.not_moved(found)):
        raise CommandFailed(not_moved)


def _list(output: Output, server: str, timeout: float) -> None:
    async def body(client: Client) -> list[RebalanceOperation]:
        return await client.admin.rebalance.list()

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json([_as_json(one) for one in found])
        return
    shown.show_operations(found)


async def _follow(client: Client, found: RebalanceOperation, output: Output) -> RebalanceOperation:
    """Returns the operation when it has ended."""
    with shown.Progress(found) as progress:
        write = _write_json if output is Output.json else None
        while found.ended is None:
            progress.show(found, write)
            await asyncio.sleep(WATCH_S)
            found = await retry_while_unavailable(partial(client.admin.rebalance.status, found.operation))
        progress.show(found, write)
    return found


def _write_json(found: RebalanceOperation) -> None:
    emit_json(_as_json(found))
    sys.stdout.flush()


# Admin requests that change an operation.


@app.command()
def throttle(
    rate: Annotated[
        Any, typer.Argument(parser=parse_throttle, metavar="RATE", help="A limit such as 50MB/s, or auto.")
    ],
    operation: LiveArgument = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Changes the total copy rate of a running operation."""
    outcome = "copies as fast as clients permit" if rate == "auto" else f"copies at {human_rate(rate)}"

    async def request(client: Client, name: str) -> RebalanceOperation:
        return await client.admin.rebalance.throttle(name, rate, dry_run=dry_run)

    _send_request(request, operation, outcome, dry_run, output, server, timeout)


def _add_state_change(
    subcommand: str, outcome: str, text: str, change: Callable[[Client, str, bool], Awaitable[RebalanceOperation]]
) -> None:
    """Adds a subcommand that changes the state of an operation."""

    @app.command(subcommand, help=text)
    def request(
        operation: LiveArgument = None,
        dry_run: DryRunOption = False,
        output: OutputOption = Output.table,
        server: ServerOption = DEFAULT_SERVER,
        timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    ) -> None:
        _send_request(
            lambda client, name: change(client, name, dry_run), operation, outcome, dry_run, output, server, timeout
        )


_add_state_change(
    "pause",
    "is paused",
    "Pauses an operation. Copies and hand-offs in progress are completed, but no new ones start.",
    lambda client, name, dry_run: client.admin.rebalance.pause(name, dry_run=dry_run),
)
_add_state_change(
    "resume",
    "is resumed",
    "Resumes a paused operation.",
    lambda client, name, dry_run: client.admin.rebalance.resume(name, dry_run=dry_run),
)
_add_state_change(
    "cancel",
    "is cancelled",
    "Cancels an operation and discards its unfinished copies. Use `rollback` to reverse the completed moves.",
    lambda client, name, dry_run: client.admin.rebalance.cancel(name, dry_run=dry_run),
)


def _send_request(
    request: Callable[[Client, str], Awaitable[RebalanceOperation]],
    operation: str | None,
    outcome: str,
    dry_run: bool,
    output: Output,
    server: str,
    timeout: float,
) -> None:
    async def body(client: Client) -> RebalanceOperation:
        return await request(client, operation or await _live(client))

    changed = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**_as_json(changed), "dry_run": dry_run})
    else:
        note(f"{changed.operation} {'would change: it ' if dry_run else ''}{outcome}")


async def _live(client: Client) -> str:
    """Returns the id of the unfinished operation. Raises CommandFailed unless there is exactly one."""
    unfinished = [one for one in await client.admin.rebalance.list() if one.ended is None]
    live = [one.operation for one in unfinished if not one.trigger or len(unfinished) == 1]
    if len(live) != 1:
        problem = (
            f"choose one of the unfinished operations {', '.join(live)}" if live else "there is no unfinished operation"
        )
        raise CommandFailed(f"{problem}; see `magnetar rebalance status --all`")
    return live[0]


@app.command()
def rollback(
    operation: OperationArgument,
    throttle: Annotated[
        Any,
        typer.Option(
            "--throttle",
            parser=parse_throttle,
            metavar="RATE",
            help="Total copy rate, or auto. Default: the operation's rate.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Starts an operation that reverses the moves of another one, which must have ended."""

    async def body(client: Client) -> RebalanceOperation:
        return await client.admin.rebalance.rollback(operation, throttle=throttle, dry_run=dry_run)

    _show_started(run_with_client(server, timeout, body), dry_run, output)


# Verification.


@app.command()
def verify(
    operation: CurrentArgument = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Verifies the checksums of all copies of the ledgers that an operation moved. Exits with 10 if one is wrong."""

    async def body(client: Client) -> RebalanceVerification:
        wanted = await client.admin.rebalance.status(operation)
        compared = itertools.count(1)
        with steps_bar("ledgers compared", wanted.moves_done) as show:
            return await client.admin.rebalance.verify(wanted.operation, on_ledger=lambda _: show(next(compared)))

    found = run_with_client(server, timeout, body)
    with ending_with(EXIT_UNHEALTHY if found.problems else 0):
        if output is Output.json:
            emit_json(plain(found))
        else:
            shown.show_verification(found)
