"""The subcommands of `magnetar`, and the top-level error handler."""

import importlib
import os
import re
import sys
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_INTERRUPTED, EXIT_USAGE, fail, fail_for
from magnetar.cli.framework.connection_options import with_connection_options
from magnetar.cli.framework.output import drop_unwritten
from magnetar.rpc.version import VERSION

COMPLETION = "_MAGNETAR_COMPLETE"
"""The environment variable with which a shell requests completions."""

_SUBCOMMANDS = {
    "standalone": "servers.standalone",
    "metadata": "servers.metadata",
    "bookie": "servers.bookie",
    "broker": "servers.broker",
    "console": "servers.console",
    "gateway": "servers.gateway",
    "produce": "data.produce",
    "consume": "data.consume",
    "read": "data.read",
    "sql": "data.sql",
    "run": "data.run",
    "why": "admin.why",
    "apply": "admin.definitions.apply",
    "export": "admin.definitions.export",
}
"""Maps each subcommand to the module in magnetar.cli that defines it."""

_GROUPS = {
    "topics": "Manage topics and their shards.",
    "namespaces": "Manage namespaces, which are groups of topics that share policies.",
    "tier": "Move older messages to an object store, and manage that store.",
    "geo": "Replicate namespaces to another cluster, and switch or fail over to it.",
    "limits": "Limit the rates, connections and topics of namespaces and principals.",
    "subscriptions": "Manage subscriptions, which store the progress of consumers.",
    "transactions": "List and abort the transactions that hold back messages.",
    "brokers": "List and drain brokers, the servers that clients connect to.",
    "bookies": "Manage bookies, the storage nodes.",
    "ledgers": "Inspect ledgers, the replicated segments that store the messages.",
    "rebalance": "Distribute segments evenly over bookies, or shards over brokers.",
    "cluster": "Check, configure and back up the cluster.",
    "access": "Manage access control: grants, tokens and the access mode.",
    "certs": "Create and list TLS certificates.",
    "pipelines": "Manage the stored state of pipelines. `magnetar run` runs a pipeline.",
    "mirror": "Mirror PostgreSQL tables into topics.",
    "outbox": "Publish messages with the transactions of PostgreSQL or SQLite.",
    "schemas": "Manage message schemas and their compatibility rules.",
    "kafka": "Check a migration from Kafka.",
    "bench": "Benchmark a cluster and compare it with the limits of its machine.",
}
"""The help text of each command group. A group's subcommands are in the `app` of the module with its name."""

_GROUPS_OUTSIDE_ADMIN = {
    "certs": "servers.certs",
    "mirror": "data.mirror",
    "outbox": "data.outbox",
    "kafka": "kafka.subcommand",
    "bench": "bench",
}

_PANELS = {
    "First steps": ("standalone", "produce", "consume", "read", "topics", "console"),
    "For application developers": ("subscriptions", "why", "schemas", "transactions", "outbox", "gateway"),
    "For data engineers": ("sql", "run", "pipelines", "mirror", "kafka"),
    "For administrators": ("apply", "export", "namespaces", "access", "limits"),
    "For operators: run servers": ("metadata", "bookie", "broker", "certs"),
    "For operators: maintain a cluster": (
        "cluster", "brokers", "bookies", "rebalance", "ledgers", "tier", "geo", "bench",
    ),
}  # fmt: skip
"""The sections of the top-level help, with their subcommands and groups in the order in which they are shown."""

_HELP = ("--help", "-h")


class _TopLevel(TyperGroup):
    """Lists the subcommands in the order of _PANELS. Typer would list all groups last."""

    def list_commands(self, ctx: Any) -> list[str]:
        places = {name: place for place, name in enumerate(name for names in _PANELS.values() for name in names)}
        return sorted(self.commands, key=lambda name: places.get(name, len(places)))


def _panel(name: str) -> str:
    return next((title for title, names in _PANELS.items() if name in names), "Other commands")


def _show_version(wanted: bool) -> None:
    if wanted:
        print(f"magnetar {VERSION}")
        raise typer.Exit


def _options(
    version: Annotated[
        bool, typer.Option("--version", "-V", is_eager=True, callback=_show_version, help="Print the version and exit.")
    ] = False,
) -> None:
    """Run and manage a Magnetar cluster, and publish and consume messages."""


def build_app(word: str = "") -> typer.Typer:
    """Builds the app with only the subcommand or group `word`, or with all of them if `word` is unknown.

    This way a process imports only what it runs. The top-level help does not import the groups' subcommands.
    """
    everything = word not in _SUBCOMMANDS and word not in _GROUPS
    is_list = word in _HELP and COMPLETION not in os.environ
    app = typer.Typer(
        name="magnetar",
        cls=_TopLevel,
        help=_options.__doc__,
        no_args_is_help=True,
        add_completion=everything,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["--help", "-h"]},
    )
    app.callback()(_options)
    for subcommand, module in _SUBCOMMANDS.items():
        if everything or subcommand == word:
            function = getattr(importlib.import_module(f"magnetar.cli.{module}"), subcommand)
            app.command(rich_help_panel=_panel(subcommand))(function)
    for noun, about in _GROUPS.items():
        if everything or noun == word:
            group = typer.Typer() if is_list else importlib.import_module(_group_module(noun)).app
            app.add_typer(group, name=noun, help=about, rich_help_panel=_panel(noun))
    _add_connection_options(app)
    return app


def _group_module(noun: str) -> str:
    return "magnetar.cli." + _GROUPS_OUTSIDE_ADMIN.get(noun, f"admin.{noun}")


def _add_connection_options(app: typer.Typer) -> None:
    for command in app.registered_commands:
        command.callback = with_connection_options(command.callback)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            _add_connection_options(group.typer_instance)


def run_command_line(arguments: list[str]) -> int:
    """Runs one command line and returns its exit code. An error is one line on stderr."""
    code = 0
    try:
        if sys.stdout is None:
            fail("standard output is closed: redirect it to a file, a pipe or /dev/null", EXIT_ERROR)
        try:
            try:
                _invoke(arguments)
            except typer.Exit as end:
                code = end.exit_code
            sys.stdout.flush()
        except BrokenPipeError:
            pass  # The reader of stdout has closed it, as `head` does.
        except typer.Abort, typer.TyperException, KeyboardInterrupt:
            raise
        except Exception as error:
            fail_for(error)
    except typer.Exit as end:
        return end.exit_code
    except typer.Abort, KeyboardInterrupt:
        return EXIT_INTERRUPTED
    finally:
        drop_unwritten()
    return code


def _invoke(arguments: list[str]) -> None:
    command = typer.main.get_command(build_app(arguments[0] if arguments else _HELP[0]))
    _hide_types_of_flags(command)
    if COMPLETION in os.environ:
        command.main(arguments, "magnetar")
    try:
        with command.make_context("magnetar", list(arguments)) as context:
            command.invoke(context)
    except typer.TyperException as error:
        usage = error.format_message()
        if not usage:
            # A group was given without a subcommand, and its help has been printed.
            raise typer.Exit(EXIT_USAGE) from None
        subcommand, is_whole = _recognized_command(command, arguments)
        if not is_whole:
            usage = usage.replace("No such option:", "No such option before the subcommand:")
        fail(f"{_sentence(usage)}; see {subcommand} --help", EXIT_USAGE)


def _hide_types_of_flags(command: Any) -> None:
    """Removes `<bool>` from the help, where it suggests that a flag takes a value."""
    for parameter in command.get_params(typer.Context(command, help_option_names=list(_HELP))):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for child in getattr(command, "commands", {}).values():
        _hide_types_of_flags(child)


def _recognized_command(command: Any, arguments: list[str]) -> tuple[str, bool]:
    """Returns the recognized leading words of a command line, and whether they name a complete subcommand."""
    words = ["magnetar"]
    for word in arguments:
        child = getattr(command, "commands", {}).get(word)
        if child is None:
            break
        command = child
        words.append(word)
    return " ".join(words), not hasattr(command, "commands")


_REWORDINGS = (
    (r"('--[\w-]+')( / '-\w')+", r"\1"),
    (r"Value error, ", ""),
    (r"Input should be a valid integer\b.*", "must be a whole number"),
    (r"Input should be a valid number\b.*", "must be a number without a unit"),
    (r"Input should be greater than or equal to", "must be at least"),
    (r"Input should be less than or equal to", "must be at most"),
    (r"Input should be", "must be"),
)
"""Patterns for the messages of the validation library, with shorter replacements."""


def _sentence(text: str) -> str:
    for theirs, ours in _REWORDINGS:
        text = re.sub(theirs, ours, text)
    return text[:1].lower() + text[1:].rstrip(".")
