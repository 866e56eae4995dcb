"""A change that a person makes on a page: fields, a dry run that says what would happen, then the change itself."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Remark, Section, remark


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a change has done, or would do.

    text      one sentence
    button    carries it out, after a dry run; empty: there is nothing to do
    chosen    what the dry run has chosen for empty fields, or seen: the change gets it, so that it does the same
    command   does the same in a terminal
    link      to what it made: text and address
    """

    text: str
    button: str = ""
    sections: Sequence[Section] = ()
    remarks: Sequence[Remark] = ()
    command: str = ""
    link: tuple[str, str] | None = None
    chosen: Values = field(default_factory=dict)


Run: TypeAlias = Callable[[Values, bool], Awaitable[Outcome]]
"""With the values of the fields, and whether it is a dry run. Raises ValueError for a value, and MagnetarError."""


@dataclass(frozen=True, slots=True)
class PageChange:
    """title   what is changed, and how
    fields   without any, the dry run begins at once
    back     the page of what is changed: text and address
    typed    a name that has to be typed before: something is deleted for good
    looks_first   its dry run without values says what a person wants to know before
    """

    title: str
    run: Run
    back: tuple[str, str]
    fields: Sequence[FormField] = field(default_factory=tuple)
    typed: str = ""
    looks_first: bool = False


Changes: TypeAlias = Mapping[str, PageChange]
"""Changes by the last part of their address."""


def whole_number(values: Values, name: str) -> int | None:
    """None: the field is empty. Raises ValueError."""
    text = values.get(name, "").strip()
    if not text:
        return None
    if not text.isdecimal() or len(text) > 18:
        raise ValueError(f"{name} is a whole number: {text!r}")
    return int(text)


def notes(texts: Sequence[str]) -> list[Remark]:
    return [remark("warn", text) for text in texts]
