"""The output of commands: data on stdout, as a table or as JSON; everything else on stderr."""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterable, Sequence
from dataclasses import fields, is_dataclass
from datetime import datetime, timedelta
from typing import Any

from magnetar.text.format import at_least
from magnetar.text.format import human_bytes as human_bytes
from magnetar.text.format import human_seconds as human_seconds
from magnetar.text.format import number_of as number_of
from magnetar.text.format import printable as printable

WIDTH_WITHOUT_TERMINAL = 160
WRAPPED_WIDTH_MIN = 30
_WORD = re.compile(r"(?:`magnetar [^`]*`|\S)+")
"""A word, or a whole command, which must stay on one line so that it can be copied."""


def emit_json(value: Any) -> None:
    """Prints one JSON document on stdout."""
    sys.stdout.write(json.dumps(value, indent=2 if sys.stdout.isatty() else None) + "\n")


def emit_table(columns: Sequence[str], rows: Sequence[Sequence[object]], *, title: str | None = None) -> None:
    """Prints a table on stdout, with numbers right-aligned."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(title=title, title_justify="left", box=None, pad_edge=False, header_style="bold")
    for index, column in enumerate(columns):
        numeric = bool(rows) and all(
            row[index] is None or isinstance(row[index], int | float | Size | Counted) for row in rows
        )
        table.add_column(column, justify="right" if numeric else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(_cell(value)) for value in row))
    console = Console(file=sys.stdout, width=None if sys.stdout.isatty() else WIDTH_WITHOUT_TERMINAL)
    # Capture the output, because Rich would exit the process if the reader has closed stdout.
    with console.capture() as capture:
        console.print(table)
    sys.stdout.write("\n".join(line.rstrip() for line in capture.get().splitlines()) + "\n")


def emit_facts(facts: Iterable[tuple[str, object]]) -> None:
    """Prints one name and value per line. On a terminal, a long value is wrapped between words."""
    facts = list(facts)
    width = max(len(name) for name, _ in facts)
    room = shutil.get_terminal_size().columns - width - 2 if sys.stdout.isatty() else 0
    indent = "\n" + " " * (width + 2)
    sys.stdout.write("".join(f"{name:<{width}}  {indent.join(_wrapped(_cell(one), room))}\n" for name, one in facts))


def _wrapped(text: str, width: int) -> list[str]:
    if len(text) <= width or width < WRAPPED_WIDTH_MIN:
        return [text]
    lines, start, end = [], 0, 0
    for word in _WORD.finditer(text):
        if word.end() - start > width and end > start:
            lines.append(text[start:end])
            start = word.start()
        end = word.end()
    return [*lines, text[start:]]


def emit_text(text: str) -> None:
    """Prints user-supplied text.

    On a terminal, control characters are escaped so that they are not interpreted. Files and pipes get the exact text
    as UTF-8, whatever the locale.
    """
    if sys.stdout.isatty():
        text = "\n".join(printable(line.expandtabs()) for line in text.splitlines())
        sys.stdout.write(f"{text}\n")
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(f"{text}\n".encode())


def drop_unwritten() -> None:
    """Discards buffered output if stdout cannot be written, for example because the disk is full.

    Otherwise Python would retry the write at exit, and exit with its own error code.
    """
    if sys.stdout is None:
        return
    try:
        sys.stdout.flush()
    except OSError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)


def note(text: str) -> None:
    """Prints a human-readable line on stderr."""
    print(text, file=sys.stderr)


class Size:
    """Bytes, shown with a unit."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes

    def __str__(self) -> str:
        return human_bytes(self.size_bytes)


class Counted:
    """A number that is shown as a lower bound unless it is complete."""

    def __init__(self, value: int | Size, *, is_complete: bool, unknown: str = "unknown") -> None:
        self._text = at_least(_cell(value), is_complete=is_complete, unknown=unknown)

    def __str__(self) -> str:
        return self._text


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return f"{value:,.1f}"
    return "-" if value is None or value == "" else printable(str(value))


def plain(value: Any) -> Any:
    """Converts dataclasses to JSON types: their fields in order, times as ISO 8601, periods in seconds."""
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, list | tuple):
        return [plain(one) for one in value]
    if isinstance(value, timedelta):
        return value.total_seconds()
    return value.isoformat() if isinstance(value, datetime) else value
