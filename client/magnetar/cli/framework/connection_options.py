"""The TLS and credential options that every subcommand with `--server` also has.

`connect` reads the environment variables of these options, including in child processes. A subcommand therefore runs
with these variables set from its command line or, for options not given there, from the context file.
"""

import functools
import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

CONTEXT_VARIABLE = "MAGNETAR_CONTEXT"


def _file(flag: str, variable: str, text: str) -> Any:
    return Annotated[str, typer.Option(flag, envvar=variable, metavar="FILE", help=text)]


OPTIONS: Mapping[str, Any] = {
    "context_file": _file("--context", CONTEXT_VARIABLE, "TOML file with server, ca, token_file, certificate."),
    "ca": _file("--ca", "MAGNETAR_CA", "The cluster's CA certificate. Enables TLS."),
    "token_file": _file("--token-file", "MAGNETAR_TOKEN_FILE", "File with the token to authenticate with."),
    "certificate": Annotated[
        str,
        typer.Option(
            "--certificate",
            envvar="MAGNETAR_CERTIFICATE",
            metavar="DIR",
            help="Directory with an operator's or a client's tls.crt and tls.key.",
        ),
    ],
}
VARIABLES = {
    "ca": "MAGNETAR_CA",
    "token_file": "MAGNETAR_TOKEN_FILE",
    "certificate": "MAGNETAR_CERTIFICATE",
}


def with_connection_options(subcommand: Callable[..., Any] | None) -> Callable[..., Any] | None:
    """Returns the subcommand with OPTIONS added, if it has `--server`."""
    if (
        subcommand is None
        or "server" not in (signature := inspect.signature(subcommand)).parameters
        or hasattr(subcommand, "has_connection_options")
    ):
        return subcommand

    has_context = "context" in signature.parameters

    @functools.wraps(subcommand)
    def run(*arguments: Any, context: typer.Context, **options: Any) -> Any:
        given = {name: options.pop(name) for name in OPTIONS}
        if has_context:
            options["context"] = context
        if given["context_file"]:
            typed = {name for name in (*VARIABLES, "server") if _is_typed(context, name)}
            found = _of_context(given["context_file"])
            options["server"] = options["server"] if "server" in typed else found["server"]
            given = {name: given[name] if name in typed else found[name] for name in VARIABLES}
        changes = {variable: given[name] for name, variable in VARIABLES.items()}
        with _environment({**changes, CONTEXT_VARIABLE: ""}):
            return subcommand(*arguments, **options)

    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default="", annotation=annotation)
        for name, annotation in OPTIONS.items()
    ]
    if not has_context:
        added.append(inspect.Parameter("context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context))
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values(), *added])  # type: ignore[attr-defined]
    run.__annotations__ = {**subcommand.__annotations__, **OPTIONS, "context": typer.Context}
    run.has_connection_options = True  # type: ignore[attr-defined]
    return run


def _is_typed(context: typer.Context, name: str) -> bool:
    """Returns whether an option was given on the command line.

    An environment variable does not count, because it may belong to a different cluster than the context file.
    """
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _of_context(file: str) -> dict[str, str]:
    """Returns the connection settings in a context file. Raises InvalidArgument."""
    from magnetar.client._tooling.connections import NamedFile, read_context
    from magnetar.client.client import DEFAULT_SERVER

    found = read_context(NamedFile(Path(file).expanduser(), "--context"))
    files = {name: getattr(found, name) for name in VARIABLES}
    paths = {name: "" if one is None else str(one.path) for name, one in files.items()}
    return {"server": found.server or DEFAULT_SERVER, **paths}


@contextmanager
def _environment(values: Mapping[str, str]) -> Iterator[None]:
    """Sets these environment variables for the duration of the block. Variables with empty values are unset."""
    before = {name: os.environ.get(name) for name in values}

    def change(wanted: Mapping[str, str | None]) -> None:
        for name, value in wanted.items():
            if value:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)

    change(values)
    try:
        yield
    finally:
        change(before)
