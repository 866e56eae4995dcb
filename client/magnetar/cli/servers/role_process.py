"""Runs a server process for a subcommand: loads or shows its settings, and prints a line when it is ready."""

import gc
import importlib
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_USAGE, Output, fail
from magnetar.cli.framework.output import drop_unwritten, emit_json, emit_table
from magnetar.cli.servers.installation import server_missing
from magnetar.roles.child import end_with_parent
from magnetar.roles.systemd import notify_ready
from magnetar.rpc.library_logs import log_libraries

if TYPE_CHECKING:
    from magnetar.roles.process import Ready

ConfigOption = Annotated[
    Path | None, typer.Option("--config", metavar="FILE", help="TOML file with the settings of this role.")
]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="One setting; overrides environment and file. Repeatable."),
]
PrintConfigOption = Annotated[
    bool, typer.Option("--print-config", help="Print every setting and its source, and exit.")
]

Start = Callable[[Any, Callable[["Ready"], None]], None]
"""Runs a role with the given settings until it is stopped, and calls the callback when the role is ready."""


def run_role_process(
    role: str,
    start: Callable[[], Start],
    config: Path | None,
    assignments: list[str] | None,
    print_config: bool,
    output: Output,
) -> None:
    """Loads the settings of `role` and runs it. `start` imports the role's code.

    An error prints one line and exits with code 1 or 2.
    """
    end_with_parent()
    with needs_server():
        import_log()
        from magnetar.roles import process
    try:
        loaded = process.load(role, assignments or [], config)
    except process.SettingsError as error:
        fail(str(error), EXIT_USAGE)
    if print_config:
        show_settings(role, loaded.table(), output)
        return
    drop_annotations(role)  # The role's modules then reuse that memory.
    with needs_server():
        run = start()
    drop_annotations(role)

    def on_ready(ready: Ready) -> None:
        with announcing():
            print_ready(ready, output)

    try:
        run(loaded.settings, on_ready)
    except process.RoleError as refused:
        fail(str(refused), EXIT_ERROR)


def import_log() -> None:
    """Imports structlog while hiding rich, whose import would take a tenth of a server's startup time.

    Call this before importing any server module.
    """
    if "rich" in sys.modules:
        return
    sys.modules["rich"] = None  # type: ignore[assignment]  # as if it were not installed
    try:
        importlib.import_module("structlog")
    finally:
        del sys.modules["rich"]


def drop_annotations(subcommand: str) -> None:
    """Frees the annotations of all imported functions, if this process was started to run `subcommand`.

    Python keeps another function and a code object for each annotated function. In a broker, they take about 8 MB, and
    nothing reads them once the command line is parsed. Another program that runs the subcommand may still need them.
    """
    if sys.argv[1:2] == [subcommand]:
        for one in gc.get_objects():
            if type(one) is FunctionType:
                one.__annotate__ = None


def log_as_text() -> None:
    """Writes all warnings and errors to stderr, for the gateway and the console, whose extras lack structlog."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    log_libraries(handler)


@contextmanager
def needs_server(extra: str = "server") -> Iterator[None]:
    """Exits with installation instructions if an import in the block fails because `extra` is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        fail(server_missing(error, extra), EXIT_ERROR)


@contextmanager
def announcing() -> Iterator[None]:
    """Wraps a server's ready message, and notifies systemd. The server keeps running if its output is a full disk."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        raise  # The process that started the server has exited.
    except OSError:
        drop_unwritten()
    notify_ready()


def print_ready(ready: Ready, output: Output) -> None:
    """Prints one line on stdout saying that the role is ready."""
    if output is Output.json:
        optional = ("tls_address", "kafka", "pulsar")
        shown = {name: value for name, value in asdict(ready).items() if value or name not in optional}
        emit_json(shown)
    else:
        name = f"{ready.role} {ready.id}".strip()
        tls = f", with TLS at {ready.tls_address}" if ready.tls_address else ""
        kafka = f", Kafka clients at {ready.kafka}" if ready.kafka else ""
        pulsar = f", Pulsar clients at {ready.pulsar}" if ready.pulsar else ""
        print(f"magnetar {name}: serves at {ready.address}{tls}{kafka}{pulsar}, http://{ready.http}")


def show_settings(role: str, table: list[tuple[str, Any, str]], output: Output) -> None:
    if output is Output.json:
        emit_json({"role": role, "settings": {key: {"value": value, "source": source} for key, value, source in table}})
    else:
        emit_table(["setting", "value", "from"], [(key, _cell(value), source) for key, value, source in table])


def _cell(value: Any) -> str:
    """Formats a value as in a settings file, without quotes or digit separators."""
    return str(value).lower() if isinstance(value, bool) else str(value)
