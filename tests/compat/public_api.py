"""Prints, as JSON, the public API of the Magnetar version that Python imports. It also runs with the last release.

To record a release, run it with that release on `PYTHONPATH` and save the output as `data/compat/api-COMMIT.json`.

Fields:
    names: The names of the libraries, the subcommands with their options, the settings and the metrics.
    parameters: For each callable, the name and kind of each parameter and whether it has a default.
"""

import dataclasses
import importlib
import inspect
import json
import re
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from functools import cached_property
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import typer

from magnetar.cli import verbs
from magnetar.node import settings

CLIENT = (
    "magnetar.client",
    "magnetar.client.sync",
    "magnetar.client.testing",
    "magnetar.client.app",
    "magnetar.archive",
)
PIPELINES = ("magnetar.pipelines", "magnetar.pipelines.testing", "magnetar.pipelines.dlt", "magnetar.pipelines.spark")
INTEGRATIONS = ("magnetar.integrations.taskiq", "magnetar.integrations.tracing", "magnetar.integrations.outbox")
CONSTRUCTED = ("magnetar.pipelines.", "magnetar.client.testing.StandaloneServer")


def public_modules() -> list[ModuleType]:
    # Only the signatures of the Spark helpers are needed, and pyspark is a download of 400 MB.
    sys.modules["pyspark"] = sys.modules["pyspark.sql"] = MagicMock()
    return [importlib.import_module(name) for name in (*CLIENT, *PIPELINES, *INTEGRATIONS)]


def exported() -> Iterator[tuple[str, Any]]:
    for module in public_modules():
        yield from ((f"{module.__name__}.{name}", getattr(module, name)) for name in module.__all__)


def library_names() -> Iterator[tuple[str, Any]]:
    """Yields the exported names and their members. A class comes with its value only if users construct it."""
    for name, value in exported():
        is_constructed = dataclasses.is_dataclass(value) or name.startswith(CONSTRUCTED)
        yield name, value if is_constructed or not inspect.isclass(value) else None
        if inspect.isclass(value):
            yield from members(name, value)
    for module in CLIENT[:2]:
        yield from admin_names(f"{module}.Client.admin", importlib.import_module(module).connect("localhost:1").admin)


def members(prefix: str, kind: type) -> Iterator[tuple[str, Any]]:
    for member in (*dir(kind), *getattr(kind, "__dataclass_fields__", ())):
        if not member.startswith("_") and not hasattr(BaseException, member):
            yield f"{prefix}.{member}", getattr(kind, member, None)


def admin_names(prefix: str, group: object) -> Iterator[tuple[str, Any]]:
    yield from members(prefix, type(group))
    lazy = [name for name, value in vars(type(group)).items() if isinstance(value, cached_property)]
    for name in dict.fromkeys([*vars(group), *lazy]):
        if not name.startswith("_"):
            yield from admin_names(f"{prefix}.{name}", getattr(group, name))


def command_names(command: Any, words: str = "magnetar") -> Iterator[str]:
    yield words
    for parameter in command.params:
        yield from (f"{words} {name}" for name in (*parameter.opts, *parameter.secondary_opts) if name.startswith("-"))
    for name, child in getattr(command, "commands", {}).items():
        yield from command_names(child, f"{words} {name}")


def setting_names() -> Iterator[str]:
    for role in (settings.MetadataSettings, settings.BookieSettings, settings.BrokerSettings):
        yield from (f"{role.__name__}.{name}" for name in role.model_fields)


def metric_names() -> list[str]:
    options = ["--port", "0", "--http-port", "0", "--output", "json"]
    command = [sys.executable, "-m", "magnetar.cli.main", "standalone", *options]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as server,
    ):
        try:
            address = json.loads(server.stdout.readline())["http"].removeprefix("http://")
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"http://{address}/metrics") as response:
                return re.findall(r"^# TYPE (magnetar_\w+ \w+)$", response.read().decode(), re.MULTILINE)
        finally:
            server.terminate()


def parameters_of(function: Any) -> list[tuple[str, str, bool]]:
    found = inspect.signature(function).parameters.values()
    return [(one.name, one.kind.name, one.default is not one.empty) for one in found]


def is_callable(value: object) -> bool:
    return inspect.isfunction(value) or inspect.ismethod(value) or inspect.isclass(value)


def main() -> None:
    library = dict(library_names())
    commands = typer.main.get_command(verbs.build_app())
    api = {
        "names": sorted({*library, *command_names(commands), *setting_names(), *metric_names()}),
        "parameters": {name: parameters_of(value) for name, value in library.items() if is_callable(value)},
    }
    print(json.dumps(api, sort_keys=True))


if __name__ == "__main__":
    main()
