"""`magnetar sql`: runs a query over the stored messages of topics, without changing anything."""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.data.sql_output import Format, ResultPrinter
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_TERMINATED,
    CommandFailed,
    ServerOption,
    TimeoutOption,
    find_server,
    run,
)
from magnetar.cli.framework.output import note
from magnetar.cli.framework.position import parse_position
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.framework.waiting import WaitNotes
from magnetar.runtime.extras import install_command
from magnetar.runtime.waits import listening

if TYPE_CHECKING:
    from magnetar.pipelines._adhoc.session import QuerySession


def sql(
    query: Annotated[str, typer.Argument(help="A SELECT statement whose tables are topics, or - for standard input.")],
    start: Annotated[
        str | None,
        typer.Option("--from", "-o", help="earliest, latest or an ISO 8601 time. Default: the first message."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing results for new messages.")] = False,
    table: Annotated[
        list[str] | None,
        typer.Option(metavar="TOPIC", help="Read only the newest row of each key of this topic."),
    ] = None,
    stream: Annotated[
        list[str] | None,
        typer.Option(metavar="TOPIC", help="Read the history of a compacted or mirrored topic."),
    ] = None,
    column: Annotated[
        list[str] | None, typer.Option(metavar="NAME=TYPE", help="Declare the type of a column, such as day=DATE.")
    ] = None,
    skip_invalid: Annotated[
        bool, typer.Option("--skip-invalid", help="Leave out the messages that cannot be rows, and count them.")
    ] = False,
    memory: Annotated[
        str | None, typer.Option(help="Memory limit of the query. Default: a quarter of the machine's memory.")
    ] = None,
    output: Annotated[
        Format, typer.Option(help="Print a table, JSON lines, CSV, CSV without formulas, or a Parquet file.")
    ] = Format.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Runs a SQL query over the stored messages of topics, without creating a topic or a subscription."""
    position = None if start is None else parse_position(start, message_ids=False)
    columns = dict(map(column_declaration, column or ()))
    if output is Format.parquet and (follow or sys.stdout.isatty()):
        raise typer.BadParameter("--output parquet needs a redirection such as > result.parquet, and no --follow")
    if not (find_spec("duckdb") and find_spec("pyarrow")):
        raise CommandFailed(f"queries need DuckDB and pyarrow: run {install_command('pipelines')}")
    import duckdb

    from magnetar.client import sync
    from magnetar.pipelines._adhoc.session import QueryOptions, open_session

    text = sys.stdin.read() if query == "-" else query
    run(find_server(server, timeout))
    bar = _Bar(is_shown=sys.stderr.isatty() and not follow)
    options = QueryOptions(position, table or (), columns, skip_invalid, memory, bar.note, bar.update, stream or ())
    with (
        _exiting_on_signals(),
        listening(WaitNotes()),
        sync.connect(server, timeout=timeout) as client,
        bar.stack,
        open_session(client, text, options) as session,
    ):
        try:
            if follow and session.scans:
                _follow(session, ResultPrinter(output, session.folder))
            else:
                result = session.run()
                bar.stack.close()
                ResultPrinter(output, session.folder).append(result)
        except duckdb.Error as error:
            raise session.explained(error) from None


def column_declaration(text: str) -> tuple[str, str]:
    name, _, type = text.partition("=")
    if not name or not type:
        raise typer.BadParameter(f"--column needs NAME=TYPE, such as day=DATE; got {text!r}")
    return name, type


@contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """Turns Ctrl-C and SIGTERM into exceptions, so that the temporary files are deleted.

    DuckDB and Arrow report an exception from a callback as an error of their own, sometimes only as text. After a
    signal, any error is therefore replaced by the signal's exception.
    """
    received: list[BaseException] = []

    def stop(number: int, _frame: object) -> None:
        received.append(KeyboardInterrupt() if number == signal.SIGINT else SystemExit(EXIT_TERMINATED))
        raise received[-1]

    former = {signal.SIGTERM: signal.signal(signal.SIGTERM, stop)}
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # A shell makes its background jobs ignore Ctrl-C.
        former[signal.SIGINT] = signal.signal(signal.SIGINT, stop)
    try:
        yield
    except Exception:
        if received:
            raise received[0] from None
        raise
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


def _follow(session: QuerySession, printer: ResultPrinter) -> None:
    from magnetar.cli.data.printing import Stdout
    from magnetar.pipelines._adhoc.follow import Follower

    follower, stdout = Follower(session), Stdout()
    with closing(follower.results()) as results:
        for result in results:
            stdout.check()
            if result is not None:
                (printer.append if follower.appends else printer.replace)(result)


class _Bar:
    """A progress bar that appears with the first rows, and disappears when `stack` is closed."""

    def __init__(self, *, is_shown: bool) -> None:
        self.stack, self._is_shown = ExitStack(), is_shown
        self._update: Callable[..., None] | None = None

    def update(self, topic: str, done: int, total: int) -> None:
        if self._is_shown and self._update is None:
            from rich.progress import BarColumn, TextColumn, TimeRemainingColumn

            count = TextColumn("{task.completed:,} of {task.total:,} messages")
            columns = (TextColumn("{task.description}"), BarColumn(), count, TimeRemainingColumn())
            self._update = self.stack.enter_context(progress_bar(columns, total, topic, is_transient=True))
        if self._update is not None:
            self._update(description=topic, completed=done, total=total)

    def note(self, text: str) -> None:
        self.stack.close()
        note(text)
