"""`magnetar run`: runs the pipeline of a file."""

import asyncio
import atexit
import errno
import importlib.util
import json
import os
import shutil
import signal
import sys
import tempfile
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.data.run_preview import preview, show_preview
from magnetar.cli.data.run_progress import RunProgress
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, emit_text, note, number_of
from magnetar.cli.framework.position import parse_position
from magnetar.runtime.extras import install_command

if TYPE_CHECKING:
    from magnetar.client import Client, Position
    from magnetar.pipelines import Pipeline
    from magnetar.pipelines._runtime.monitoring import MonitoringServer
    from magnetar.pipelines._runtime.runner import PipelineRun

SAMPLE_GROUP_ROWS = 1000
SAMPLE_S = 30.0
"""Sampling stops reading a topic that delivers nothing for this long."""

STILL_OPEN = "; some windows are still open, and a later run or --close-windows closes them"
FUTURE_OPEN = "; the windows of rows from the future stay open, until a run after their time closes them"

SIGNALLED = 128
"""The exit code of a process killed by a signal is this value plus the signal number."""

MODULE = "magnetar_pipeline"
"""The module name of the user's file. It must be in `sys.modules`, because dataclasses look up their module there."""


DropOption = Annotated[
    list[str] | None,
    typer.Option(help="Delete the state of a removed step or topic, or the pending results for a table."),
]
NoRebuildOption = Annotated[
    list[str] | None,
    typer.Option("--no-rebuild", metavar="STEP", help="Continue a step without repairing its earlier results."),
]
RebuildOption = Annotated[
    list[str] | None,
    typer.Option("--rebuild", metavar="STEP", help="First compute all results of a step again from the stored input."),
]
HttpPortOption = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=65535,
        help="Serve /metrics, /livez and /readyz on this port. 0 picks a free port.",
    ),
]
HttpHostOption = Annotated[str, typer.Option(help="The address on which --http-port listens, such as 0.0.0.0.")]
MemoryOption = Annotated[
    str | None,
    typer.Option(
        help=("Memory limit for the tables and open windows of queries. Default: a quarter of the machine's memory.")
    ),
]


def run(
    file: Annotated[Path, typer.Argument(help="Python file with a Pipeline.", dir_okay=False)],
    start: Annotated[
        str | None,
        typer.Option("--from", "-o", help="Where the first run starts: earliest (default), latest or a time."),
    ] = None,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", "-e", help="Exit after processing the stored messages.")
    ] = False,
    close_windows: Annotated[
        bool, typer.Option("--close-windows", help="Like --no-wait, but first close all windows, to end an import.")
    ] = False,
    drop: DropOption = None,
    no_rebuild: NoRebuildOption = None,
    rebuild: RebuildOption = None,
    http_port: HttpPortOption = None,
    http_host: HttpHostOption = "127.0.0.1",
    memory: MemoryOption = None,
    sample: Annotated[int | None, typer.Option(min=1, help="Print the first results, and store nothing.")] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Runs the pipeline in a file until Ctrl-C. The next run resumes where this one stopped, on any machine."""
    position = None if start is None else parse_position(start, message_ids=False)
    pipeline, wait = load_pipeline(file), not (no_wait or close_windows)
    if sample is not None:
        rows = run_with_client(server, timeout, lambda client: _sample(client, pipeline, position, sample))
        if output is Output.json:
            emit_json([json.loads(row) for row in rows])
        else:
            for row in rows:
                emit_text(row.decode())
        return
    if dry_run:
        choices = drop or (), no_rebuild or (), rebuild or ()
        show_preview(pipeline, run_with_client(server, timeout, lambda one: preview(one, pipeline, *choices)), output)
        return
    # Probes must get a response while this process is still waiting for the cluster.
    monitoring = None if http_port is None else _serve_monitoring(pipeline.name, http_host, http_port)

    async def body(client: Client) -> PipelineRun:
        from magnetar.pipelines._runtime.runner import PipelineRun

        progress = RunProgress()
        running = PipelineRun(
            client, pipeline, start=position, drop=drop or (), memory=memory, wait=wait, close_windows=close_windows,
            no_rebuild=no_rebuild or (), rebuild=rebuild or (), report=progress.note,
        )  # fmt: skip
        if monitoring is not None:
            monitoring.run = running
        _end_on_signals(running)
        following = None if output is Output.json else asyncio.create_task(progress.follow(running))
        try:
            await running.run()
        finally:
            if following is not None:
                following.cancel()
                await asyncio.wait([following])
        return running

    _show_totals(
        run_with_client(server, timeout, body, waits=wait), output, FUTURE_OPEN if close_windows else STILL_OPEN
    )


def _show_totals(ended: PipelineRun, output: Output, if_open: str) -> None:
    pipeline, statistics = ended.pipeline, ended.statistics
    if output is Output.json:
        emit_json({"pipeline": pipeline.name, "rows": ended.rows, "results": ended.results})
    else:
        rebuilt = (
            f"; rebuilt {number_of(statistics.rebuilds, 'step')} with {number_of(statistics.rebuilt_results, 'result')}"
        )
        later = (rebuilt if statistics.rebuilds else "") + (if_open if statistics.has_open_windows else "")
        note(f"{pipeline.name}: {number_of(ended.rows, 'row')}, {number_of(ended.results, 'result')}{later}")


def _serve_monitoring(pipeline: str, host: str, port: int) -> MonitoringServer:
    """Starts serving metrics and probes, and prints the URL of the metrics. Raises CommandFailed."""
    from magnetar.pipelines._runtime.monitoring import MonitoringServer

    try:
        server = MonitoringServer(pipeline, host, port)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        option = "--http-port" if error.errno in (errno.EADDRINUSE, errno.EACCES) else "--http-host"
        raise CommandFailed(
            f"cannot serve metrics at {host} on port {port}: {reason}; choose another {option}"
        ) from None
    note(f"metrics: {server.url}/metrics")
    return server


def _end_on_signals(running: PipelineRun) -> None:
    """Stops the run on the first signal.

    A second signal exits without waiting for the row in progress, because the function that handles it may hang.
    """

    def signalled(number: signal.Signals) -> None:
        if running.options.stopping:
            os._exit(SIGNALLED + number)  # As after `kill -9`, the next start resumes from the stored state.
        running.stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        with suppress(NotImplementedError):  # Event loops on Windows have no signal handlers.
            asyncio.get_running_loop().add_signal_handler(number, signalled, number)


async def _sample(client: Client, pipeline: Pipeline, start: Position | None, count: int) -> list[bytes]:
    """Returns the first results that the pipeline would produce from stored messages, starting with empty state."""
    from magnetar.client import EARLIEST, LATEST, Schema
    from magnetar.pipelines._runtime.compacted_topics import InputKinds
    from magnetar.pipelines._runtime.rows import row_of
    from magnetar.pipelines._runtime.samples import registered_columns, sample_of
    from magnetar.pipelines._state.store import PipelineState
    from magnetar.pipelines._tools.dry_run import DryRun

    await InputKinds(client, pipeline).decide(PipelineState())
    dry_run, found = DryRun(pipeline), list[bytes]()
    for topic in dry_run.without_columns:
        dry_run.learn(topic, *await sample_of(client, topic))
    for topic in dry_run.topics:
        dry_run.use_schema(topic, await registered_columns(client, topic))
        first = EARLIEST if start is None or topic in pipeline.tables else start
        async with client.reader(topic, start=first, stop=LATEST, schema=Schema.any()) as reader:
            while messages := await reader.receive_batch(SAMPLE_GROUP_ROWS, timeout=SAMPLE_S):
                rows = [row_of(message) for message in messages]
                found += [result.payload or b"null" for _, result in dry_run.handle(topic, rows)]
                if len(found) >= count:
                    return found[:count]
    found += [result.payload or b"null" for _, result in dry_run.close_windows()]
    return found[:count]


def _make_importable(source: str) -> None:
    """Lets the children of a process pool import the file, by whose module name they look up its functions."""
    with suppress(OSError):  # Without a temporary folder, only forked children work.
        folder = Path(tempfile.mkdtemp(prefix="magnetar-module-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        loader = f"__file__ = {source!a}\nwith open(__file__, 'rb') as _file:\n"
        (folder / f"{MODULE}.py").write_text(f"{loader}    exec(compile(_file.read(), __file__, 'exec'))\n")
        sys.path.insert(1, str(folder))


def load_pipeline(file: Path) -> Pipeline:
    """Returns the pipeline that the file defines as a global variable. Raises CommandFailed."""
    try:
        import pyarrow  # noqa: F401
    except ImportError:
        raise CommandFailed(f"pipelines need pyarrow: run {install_command('pipelines')}") from None
    from magnetar.pipelines import Pipeline

    if not file.is_file():
        raise CommandFailed(f"no such file: {file}", EXIT_USAGE)
    source = os.path.abspath(file)
    spec = importlib.util.spec_from_file_location(MODULE, source)
    if spec is None or spec.loader is None:
        raise CommandFailed(f"this is not a Python file: {file}", EXIT_USAGE)
    module = sys.modules[MODULE] = importlib.util.module_from_spec(spec)
    sys.path.insert(0, os.path.dirname(source))
    _make_importable(source)
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        lines = [one.lineno for one in traceback.extract_tb(error.__traceback__) if one.filename == source]
        place = f"{file}:{lines[-1]}" if lines else str(file)
        raise CommandFailed(f"{place}: {type(error).__name__}: {error}", EXIT_USAGE) from None
    found = {id(one): one for one in vars(module).values() if isinstance(one, Pipeline)}
    if len(found) != 1:
        raise CommandFailed(
            f"the file must define exactly one Pipeline as a global variable, but {file} has {len(found)}", EXIT_USAGE
        )
    return next(iter(found.values()))
