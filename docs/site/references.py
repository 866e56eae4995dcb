"""Generates the reference pages from the code, so that they cannot become outdated."""

from __future__ import annotations

import html
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import typer

from magnetar.cli.verbs import build_app
from magnetar.node.telemetry import new_registry
from magnetar.roles.process import SETTINGS
from testing.metric_families import registry_of_all_roles

ROOT = Path(__file__).resolve().parents[2]
SETTING = re.compile(r"((?:^# .*\n)+)#?([a-z_]+) = (.*)$", re.MULTILINE)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |\n" for line in lines)


def text(value: str) -> str:
    return html.escape(value, quote=False).replace("|", "&#124;").replace("[", "&#91;")


def docstring(value: object) -> str:
    """Converts a docstring to Markdown. The entries of sections such as `Args:` become list items."""
    lines, in_section = [], False
    for line in (inspect.getdoc(value) or "").splitlines():
        if re.fullmatch(r"(Args|Attributes|Returns|Raises|Yields):", line):
            lines += [f"**{line}**", ""]
            in_section = True
        elif in_section and line.startswith("    "):
            entry = re.fullmatch(r"    ([\w*, ]+): (.*)", line)
            lines.append(f"- `{entry[1]}`: {entry[2]}" if entry else line.strip())
        else:
            lines += [line, ""] if line == "Example:" else [line]
            in_section = False
    return "\n".join(lines)


def signature(name: str, function: Callable[..., Any], *, is_blocking: bool) -> str:
    """Returns the definition of a function as a code block. Blocking methods take theirs from the asyncio client."""
    found = inspect.signature(function)
    found = found.replace(parameters=[one for one in found.parameters.values() if one.name != "self"])
    prefix = "async " if inspect.iscoroutinefunction(function) and not is_blocking else ""
    shown = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(found))
    return f"```python\n{prefix}def {name}{shown}\n```"


def members(name: str, value: type, *, is_blocking: bool) -> Iterator[str]:
    """Yields a section for each public method and property that Magnetar defines for a class."""
    own = {key for base in value.__mro__ if base.__module__.startswith("magnetar") for key in vars(base)}
    for key in sorted(key for key in own if key[0] != "_"):
        member = getattr(value, key)
        if isinstance(member, property):
            yield f"### {name}.{key}\n\n{docstring(member)}"
        elif inspect.isfunction(member) or inspect.ismethod(member):
            yield f"### {name}.{key}\n\n{signature(key, member, is_blocking=is_blocking)}\n\n{docstring(member)}"


def api(*modules: str) -> str:
    """Documents the exported classes and functions by inspection, which also finds generated blocking methods."""
    sections = []
    for module in map(import_module, modules):
        is_blocking = module.__name__.endswith(".sync")
        own = {key for key, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__}
        # The blocking client also exports the asyncio client's errors and results, which are documented there.
        names = own if is_blocking else own | set(getattr(module, "__all__", ()))
        for name in sorted((name for name in names if name[0] != "_"), key=str.lower):
            value = getattr(module, name)
            if inspect.isfunction(value):
                sections.append(f"## {name}\n\n{signature(name, value, is_blocking=False)}\n\n{docstring(value)}")
            elif inspect.isclass(value):
                sections += [f"## {name}\n\n{docstring(value)}", *members(name, value, is_blocking=is_blocking)]
    return "\n\n".join(sections)


def subcommands(command: Any, path: str = "magnetar") -> Iterator[str]:
    for name, child in command.commands.items():
        if hasattr(child, "commands"):
            yield from subcommands(child, f"{path} {name}")
            continue
        rows = [(f"`{', '.join([*one.opts, *one.secondary_opts])}`", text(one.help)) for one in child.params]
        yield f"## {path} {name}\n\n{text(inspect.cleandoc(child.help))}\n\n{table(('Parameter', 'Meaning'), rows)}"


def command_line() -> str:
    return "\n".join(subcommands(typer.main.get_command(build_app())))


def settings() -> str:
    """Returns the settings as the example files describe them. A test checks those files against the models."""
    sections = []
    for role, model in SETTINGS.items():
        found = SETTING.findall((ROOT / f"deploy/settings/{role}.toml").read_text())
        assert {key for _, key, _ in found} == set(model.model_fields)
        rows = [(f"`{key}`", text(re.sub("(?m)^# ", "", comment))) for comment, key, _ in found]
        sections.append(f"## magnetar {role}\n\n{table(('Setting', 'Meaning'), rows)}")
    return "\n".join(sections)


def metrics() -> str:
    rows = {
        (f"`{family.name}{'_total' if family.type == 'counter' else ''}`", family.type, text(family.documentation))
        for family in [*registry_of_all_roles().collect(), *new_registry().collect()]
    }
    return table(("Metric", "Type", "Meaning"), sorted(rows))


PAGES: dict[str, tuple[str, Callable[[], str]]] = {
    "reference/api-asyncio.md": ("Asyncio client API", partial(api, "magnetar.client", "magnetar.client.admin")),
    "reference/api-blocking.md": (
        "Blocking client API",
        partial(api, "magnetar.client.sync", "magnetar.client.testing"),
    ),
    "reference/api-integrations.md": (
        "Integrations API",
        partial(api, *(f"magnetar.integrations.{name}" for name in ("outbox", "tracing", "taskiq"))),
    ),
    "reference/api-archive.md": ("Archive API", partial(api, "magnetar.archive")),
    "reference/api-pipelines.md": ("Pipelines API", partial(api, "magnetar.pipelines", "magnetar.pipelines.testing")),
    "reference/subcommands.md": ("All subcommands", command_line),
    "reference/settings.md": ("All settings", settings),
    "reference/metrics.md": ("Server metrics", metrics),
}
"""The title and the generator of each page, by its path."""
