"""Generates the site's references of the Python API from the docstrings."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any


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
    found = inspect.signature(function, annotation_format=Format.STRING)
    found = found.replace(parameters=[one for one in found.parameters.values() if one.name != "self"])
    prefix = "async " if inspect.iscoroutinefunction(function) and not is_blocking else ""
    shown = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(found)).replace("builtins.", "")
    return f"```python\n{prefix}def {name}{shown}\n```"


def members(name: str, value: type, *, is_blocking: bool) -> Iterator[str]:
    """Yields a section for the constructor, and for each public method and property that Magnetar defines."""
    own = {key for base in value.__mro__ if base.__module__.startswith("magnetar") for key in vars(base)}
    if inspect.isfunction(constructor := vars(value).get("__init__")) and "Args:" in (constructor.__doc__ or ""):
        yield f"{signature(name, constructor, is_blocking=False)}\n\n{docstring(constructor)}"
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
        names = own | set(getattr(module, "__all__", ()))
        if is_blocking:
            names = {name for name in names if getattr(module, name).__module__.startswith(module.__name__)}
        for name in sorted((name for name in names if name[0] != "_"), key=str.lower):
            value = getattr(module, name)
            if inspect.isfunction(value):
                sections.append(f"## {name}\n\n{signature(name, value, is_blocking=False)}\n\n{docstring(value)}")
            elif inspect.isclass(value):
                sections += [f"## {name}\n\n{docstring(value)}", *members(name, value, is_blocking=is_blocking)]
    return "\n\n".join(sections)


PAGES: dict[str, tuple[str, Callable[[], str]]] = {
    "reference/api-asyncio.md": ("Asyncio client API", partial(api, "magnetar.client", "magnetar.client.admin")),
    "reference/api-blocking.md": (
        "Blocking client API",
        partial(api, "magnetar.client.sync", "magnetar.client.app", "magnetar.client.testing"),
    ),
    "reference/api-integrations.md": (
        "Integrations API",
        partial(api, *(f"magnetar.integrations.{name}" for name in ("outbox", "tracing", "taskiq"))),
    ),
    "reference/api-archive.md": ("Archive API", partial(api, "magnetar.archive")),
    "reference/api-pipelines.md": (
        "Pipelines API",
        partial(api, "magnetar.pipelines", *(f"magnetar.pipelines.{name}" for name in ("testing", "dlt"))),
    ),
}
"""The title and the generator of each page, by its path."""
