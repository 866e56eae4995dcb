"""Builds the subcommand for a load from its own options, the shared options, and the steps of a measurement."""

import inspect
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from magnetar.cli.bench.load import Load
from magnetar.cli.bench.local_cluster import parse_local
from magnetar.cli.bench.target import target
from magnetar.cli.framework.command import (
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    TimeoutOption,
    directory,
    find_server,
    run,
)
from magnetar.cli.framework.output import emit_json, note, number_of

RUNS_MAX = 100
SECONDS_MAX = 86_400.0
RATE_MAX = 1e8
SIZE_MAX = 5 << 20

SizeOption = Annotated[int, typer.Option(min=0, max=SIZE_MAX, help="Payload size in bytes.")]
TimedSizeOption = Annotated[
    int, typer.Option(min=8, max=SIZE_MAX, help="Payload size in bytes, including an 8-byte timestamp.")
]
RateOption = Annotated[
    float,
    typer.Option(
        min=0,
        max=RATE_MAX,
        help=("Messages per second, or 0 for no limit. Latencies count from the scheduled send time."),
    ),
]
BacklogOption = Annotated[int, typer.Option("--bytes", min=1, help="Bytes of payload to publish first and then read.")]


def subcommand(make: Callable[..., Load]) -> Callable[..., None]:
    """Builds a command from a function that takes the subcommand's options and returns its load.

    The function's docstring becomes the help text.
    """
    own = inspect.signature(make, eval_str=True).parameters
    shared = inspect.signature(_measure, eval_str=True).parameters

    def command(**values: Any) -> None:
        load = make(**{name: values.pop(name) for name in own})
        _measure(load, **values)

    options = [*own.values(), *(option for name, option in shared.items() if name != "load")]
    keywords = [option.replace(kind=inspect.Parameter.KEYWORD_ONLY) for option in options]
    command.__signature__ = inspect.Signature(keywords)  # type: ignore[attr-defined]
    command.__annotations__ = {option.name: option.annotation for option in options}
    command.__name__, command.__doc__ = make.__name__, make.__doc__
    return command


def _measure(
    load: Load,
    context: typer.Context,
    server: Annotated[
        str | None, typer.Option(envvar="MAGNETAR_SERVER", help="Measure this cluster instead of a --local one.")
    ] = None,
    local: Annotated[
        str | None,
        typer.Option(help="Start a cluster with BOOKIES,BROKERS processes. Default: 3,1, or 3,2 for failover."),
    ] = None,
    data_dir: Annotated[
        Path,
        typer.Option(parser=directory, metavar="DIR", help="Directory for the data of --local; must be on a disk."),
    ] = Path("."),
    seconds: Annotated[float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds per run.")] = 10.0,
    warm_up: Annotated[
        float, typer.Option(min=0.0, max=SECONDS_MAX, help="Seconds of load before the first run.")
    ] = 1.0,
    runs: Annotated[int, typer.Option(min=1, max=RUNS_MAX, help="Number of runs. The median run is reported.")] = 1,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    if server is not None and local is not None:
        source = context.get_parameter_source("server")
        if source is not None and source.name == "COMMANDLINE":
            raise CommandFailed("--server and --local exclude each other: leave out one of them", EXIT_USAGE)
        server = None  # The address came from the environment, and --local overrides it.
    size = parse_local(local or load.cluster)
    load.check(None if server else size, runs)
    timing = {"seconds": seconds, "warm_up": warm_up, "runs": runs, "local": server is None}
    settings = {**asdict(load), **timing}  # type: ignore[call-overload]
    if dry_run:
        cluster = f"{number_of(size.bookies, 'bookie')} and {number_of(size.brokers, 'broker')}"
        where = server or f"a new cluster of {cluster} in {data_dir}"
        if output is Output.json:
            emit_json({"test": load.subcommand, "settings": settings, "server": server, "dry_run": True})
        else:
            note(f"would measure {load.subcommand} at {where}: " + ", ".join(f"{k}={v}" for k, v in settings.items()))
        return

    if sys.platform != "linux":
        raise CommandFailed(
            "benchmarks read the counters of the Linux kernel: run this command on Linux, in WSL or a container"
        )

    async def main() -> dict[str, Any]:
        from magnetar.cli.bench.measuring import measured

        if server is not None:
            await find_server(server, timeout)
        with target(server, size, data_dir) as cluster:
            return await measured(load, cluster, settings, timeout)

    result = run(main())
    if output is Output.json:
        emit_json(result)
    else:
        from magnetar.cli.bench.report import show

        show(result)
