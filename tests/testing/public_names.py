"""Prints as JSON what programs can use of the version on Python's path. It also runs with the first release.

names        of the client, of commands and their options, of settings and of metrics
parameters   by function: name, kind, and whether it has a default
"""

from __future__ import annotations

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
from typing import Any

import typer

from magnetar.cli import verbs
from magnetar.node import settings

MODULES = ("magnetar.client", "magnetar.client.sync", "magnetar.client.testing")


def of_the_client() -> Iterator[tuple[str, Any]]:
    """What is exported, and the members of its classes. Their constructors count if users call them."""
    for module in map(importlib.import_module, MODULES):
        for name in module.__all__:
            exported = getattr(module, name)
            is_value = dataclasses.is_dataclass(exported)
            yield f"{module.__name__}.{name}", exported if is_value or not inspect.isclass(exported) else None
            if inspect.isclass(exported):
                members = [*dir(exported), *getattr(exported, "__dataclass_fields__", ())]
                for member in members:
                    if not member.startswith("_"):
                        yield f"{module.__name__}.{name}.{member}", getattr(exported, member, None)


def of_commands(command: Any, words: str = "magnetar") -> Iterator[str]:
    yield words
    for parameter in command.params:
        yield from (f"{words} {name}" for name in (*parameter.opts, *parameter.secondary_opts) if name.startswith("-"))
    for name, child in getattr(command, "commands", {}).items():
        yield from of_commands(child, f"{words} {name}")


def of_settings() -> Iterator[str]:
    for role in (settings.MetadataSettings, settings.BookieSettings, settings.BrokerSettings):
        yield from (f"{role.__name__}.{name}" for name in role.model_fields)


def of_metrics() -> list[str]:
    options = ["--port", "0", "--http-port", "0", "--output", "json"]
    command = [sys.executable, "-m", "magnetar.cli.main", "standalone", *options]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as server,
    ):
        try:
            address = json.loads(server.stdout.readline())["http"].removeprefix("http://")
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"http://{address}/metrics") as answer:
                return re.findall(r"^# TYPE (magnetar_\w+ \w+)$", answer.read().decode(), re.MULTILINE)
        finally:
            server.terminate()


def parameters_of(function: Any) -> list[tuple[str, str, bool]]:
    found = inspect.signature(function).parameters.values()
    return [(one.name, one.kind.name, one.default is not one.empty) for one in found]


def main() -> None:
    client = dict(of_the_client())
    commands = typer.main.get_command(verbs.build_app() if hasattr(verbs, "build_app") else verbs.app)
    called = {name: one for name, one in client.items() if inspect.isfunction(one) or inspect.isclass(one)}
    names = [*client, *of_commands(commands), *of_settings(), *of_metrics()]
    print(json.dumps({"names": names, "parameters": {name: parameters_of(one) for name, one in called.items()}}))


if __name__ == "__main__":
    main()
