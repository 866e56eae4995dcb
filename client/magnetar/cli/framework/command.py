"""Runs a command with the shared options and one event loop, and turns each error into a line and an exit code."""

import asyncio
import enum
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.waiting import WaitNotes, explaining_waits
from magnetar.rpc.address import split_address
from magnetar.runtime.waits import Wait, listening, reporting

if TYPE_CHECKING:
    from magnetar.client import Client

EXIT_ERROR = 1
EXIT_USAGE = 2
EXIT_SOMETHING_TO_DO = 3
EXIT_UNHEALTHY = 10
EXIT_TIMEOUT = 124
EXIT_INTERRUPTED = 130
EXIT_TERMINATED = 143

DEFAULT_SERVER = "localhost:7650"
SERVER_VARIABLE = "MAGNETAR_SERVER"
DEFAULT_TIMEOUT_S = 30.0
REFUSED_GRACE_S = 2.0
"""How long a server may refuse connections, because it restarts, before the command fails."""
CONNECT_PAUSE_S = 0.1
UNAVAILABLE_S = 300.0
"""How long a command that follows an operation waits for an unresponsive cluster."""
UNAVAILABLE_PAUSE_S = 1.0
UNAVAILABLE_NOTE_S = 3.0
"""A command that is waiting for a server prints a note after this time."""


class Output(enum.StrEnum):
    table = "table"
    json = "json"


class SubscriptionKind(enum.StrEnum):
    stream = "stream"
    queue = "queue"


ServerOption = Annotated[
    str,
    typer.Option("--server", "-s", envvar=SERVER_VARIABLE, help="host:port of one or more brokers, comma-separated."),
]
OutputOption = Annotated[Output, typer.Option("--output", help="Print a table or JSON.")]
TimeoutOption = Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the cluster.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]
WhereOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=VALUE",
        help="The filter of a new subscription: only messages with this property. Repeat a name to accept more values.",
    ),
]
CountOption = Annotated[
    int | None, typer.Option("--count", "-n", "-c", min=1, help="Stop after this number of messages.")
]
TopicArgument = Annotated[str, typer.Argument(help="tenant/namespace/topic, or a bare name in public/default.")]
SubscriptionArgument = Annotated[str, typer.Argument(help="Name of the subscription.")]


def not_empty(text: str) -> str:
    """Parses an option for which an empty value is a mistake, for example from an unset shell variable."""
    if not text:
        raise typer.BadParameter("must not be empty")
    return text


def directory(text: str) -> Path:
    """Parses an option that names a directory. Rejects an empty name, which would mean the current directory."""
    return Path(not_empty(text))


class CommandFailed(Exception):
    """Ends the command with one line on stderr."""

    def __init__(self, message: str, exit_code: int = EXIT_ERROR) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def fail(message: str, exit_code: int) -> NoReturn:
    """Prints one line on stderr and ends the command."""
    print("magnetar: " + " ".join(message.split()), file=sys.stderr)
    raise typer.Exit(exit_code)


@contextmanager
def ending_with(exit_code: int) -> Iterator[None]:
    """Exits with this code after the block's output, even if the reader has closed the pipe, as `head` does."""
    with suppress(BrokenPipeError):
        yield
    if exit_code:
        raise typer.Exit(exit_code)


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Runs a command's coroutine; an error becomes one line and an exit code.

    Ctrl-C and SIGTERM cancel the coroutine, so that it can close its producers and consumers.
    """
    try:
        return asyncio.run(_until_terminated(main))
    except CommandFailed, BrokenPipeError:
        raise
    except KeyboardInterrupt:
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except asyncio.CancelledError:
        raise typer.Exit(EXIT_TERMINATED) from None
    except Exception as error:
        fail_for(error)


async def _until_terminated[T](main: Coroutine[Any, Any, T]) -> T:
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":  # Windows delivers no SIGTERM, so other programs send Ctrl-Break.
        former = signal.signal(signal.SIGBREAK, lambda *_: loop.call_soon_threadsafe(task.cancel))
        task.add_done_callback(lambda _: signal.signal(signal.SIGBREAK, former))
    else:
        with suppress(NotImplementedError):  # Not every event loop has signal handlers.
            loop.add_signal_handler(signal.SIGTERM, task.cancel)
    return await main


def fail_for(error: BaseException) -> NoReturn:
    """Exits the command for an error. Expected errors print their message; others are reported without a traceback."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, CommandFailed):
        fail(str(error), error.exit_code)
    from magnetar.client.errors import InvalidArgument, MagnetarError, RetriableError

    match error:
        case InvalidArgument():
            fail(str(error), EXIT_USAGE)
        case RetriableError() | TimeoutError():
            fail(str(error) or "timed out; allow more time with --timeout", EXIT_TIMEOUT)
        case MagnetarError():
            fail(str(error), EXIT_ERROR)
        case OSError(strerror=str(reason)):
            fail(reason.lower() + (f": {error.filename}" if error.filename else ""), EXIT_ERROR)
    if os.environ.get("MAGNETAR_LOG") == "debug":
        raise error
    fail(
        f"internal error, please report it: {type(error).__name__}: {error}; MAGNETAR_LOG=debug shows the traceback",
        EXIT_ERROR,
    )


def run_with_client[T](
    server: str, timeout: float, body: Callable[[Client], Awaitable[T]], *, waits: bool = False
) -> T:
    """Connects a client, runs `body` with it, and closes the client.

    Args:
        waits: Whether to wait until a server is available instead of failing. Such a command runs as a service, and
            reports later outages itself.
    """

    async def main() -> T:
        with listening(None if waits else WaitNotes()):
            await (wait_for_server(server) if waits else find_server(server, timeout))
        from magnetar.client import connect

        async with connect(server, timeout=timeout) as client, nullcontext() if waits else explaining_waits(client):
            return await body(client)

    return run(main())


async def retry_while_unavailable[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of `ask`, retrying while the cluster is unavailable, for example during an election.

    Raises CommandFailed after UNAVAILABLE_S. The operation that the command follows continues in the cluster.
    """
    from magnetar.client import RetriableError

    start, shown = time.monotonic(), ""
    while True:
        try:
            return await ask()
        except RetriableError as error:
            if time.monotonic() - start >= UNAVAILABLE_S:
                raise CommandFailed(
                    f"the cluster has not responded for {UNAVAILABLE_S:g} s; the operation continues in the cluster, "
                    f"so check it later: {error}",
                    EXIT_TIMEOUT,
                ) from None
            if str(error) != shown:
                shown = str(error)
                note(f"waiting for the cluster: {shown}")
        await asyncio.sleep(UNAVAILABLE_PAUSE_S)


def show_list[T](
    found: Callable[[Client], Awaitable[Sequence[T]]],
    columns: Sequence[str],
    row: Callable[[T], Sequence[object]],
    output: Output,
    server: str,
    timeout: float,
) -> None:
    """Prints what `found` returns: a JSON array, or a table with a row for each item."""
    ones = run_with_client(server, timeout, found)
    if output is Output.json:
        emit_json(plain(ones))
    else:
        emit_table(columns, [row(one) for one in ones])


def add_list[T](
    app: typer.Typer,
    text: str,
    found: Callable[[Client], Awaitable[Sequence[T]]],
    columns: Sequence[str],
    row: Callable[[T], Sequence[object]],
) -> None:
    """Adds a `list` subcommand to a command group, with `text` as its help."""

    @app.command("list", help=text)
    def list_(
        output: OutputOption = Output.table,
        server: ServerOption = DEFAULT_SERVER,
        timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    ) -> None:
        show_list(found, columns, row, output, server, timeout)


async def wait_for_server(server: str) -> None:
    """Waits until one of the addresses accepts a connection, and reports what it is waiting for.

    Raises CommandFailed for an invalid address.
    """
    shown = ""
    while True:
        try:
            return await find_server(server, UNAVAILABLE_NOTE_S)
        except CommandFailed as error:
            if error.exit_code == EXIT_USAGE:
                raise
            if str(error) != shown:
                shown = str(error)
                note(f"waiting for the cluster: {shown}")
        await asyncio.sleep(UNAVAILABLE_PAUSE_S)


async def find_server(server: str, timeout: float) -> None:
    """Waits until one of the addresses accepts a connection.

    Raises:
        CommandFailed: Immediately for an invalid address, after REFUSED_GRACE_S if all addresses refuse connections, or
            after `timeout` without a response.
    """
    source = SERVER_VARIABLE if os.environ.get(SERVER_VARIABLE) == server else "--server"
    addresses = [parse_address(part, source) for part in server.split(",")]
    start = time.monotonic()
    while True:
        left = timeout - (time.monotonic() - start)
        with reporting(lambda: Wait(f"a connection to {server}")):
            problems = await _first_success([_try(host, port, left) for host, port in addresses])
        if None in problems:
            return
        waited = time.monotonic() - start
        if waited >= timeout or TimeoutError in problems:
            raise CommandFailed(f"no response from {server} within {timeout:g} s: check the address", EXIT_TIMEOUT)
        if ConnectionRefusedError not in problems:
            raise CommandFailed(f"cannot reach {server}: unknown host, or no route to it; set another with --server")
        if waited >= REFUSED_GRACE_S:
            raise CommandFailed(
                f"nothing listens at {server}: start `magnetar standalone`, or `magnetar broker` in a cluster, or set "
                "another address with --server"
            )
        await asyncio.sleep(min(CONNECT_PAUSE_S, timeout))


def parse_address(text: str, source: str = "--server") -> tuple[str, int]:
    """Returns the host, without brackets, and the port. Raises CommandFailed with a message that names `source`."""
    try:
        host, port = split_address(text.strip(), port_min=1)
    except ValueError as error:
        raise CommandFailed(f"{source} {error}; got {text!r}", EXIT_USAGE) from None
    return host.strip("[]"), port


Problem = type[BaseException] | None
"""The reason why a server does not accept connections, or None if it does."""


async def _first_success(attempts: list[Coroutine[Any, Any, Problem]]) -> list[Problem]:
    """Returns the results of the attempts up to the first success, and cancels the remaining attempts."""
    tasks = [asyncio.create_task(attempt) for attempt in attempts]
    problems: list[Problem] = []
    for done in asyncio.as_completed(tasks):
        problems.append(await done)
        if problems[-1] is None:
            break
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return problems


async def _try(host: str, port: int, timeout: float) -> Problem:
    """Opens and closes a connection."""
    try:
        async with asyncio.timeout(max(timeout, 0)):
            _, writer = await asyncio.open_connection(host, port)
    except TimeoutError:
        return TimeoutError
    except socket.gaierror:
        return socket.gaierror
    except OSError as error:
        # After trying several address families, asyncio reports a refused connection only in the message of a combined
        # OSError.
        refused = isinstance(error, ConnectionRefusedError) or "Multiple exceptions" in str(error)
        return ConnectionRefusedError if refused else OSError
    writer.close()
    return None
