"""Forms of the pages, and what comes back from them. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal
from urllib.parse import parse_qsl

FIELDS_MAX = 50

Values = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class FormField:
    """kind: `hidden` fields bring back what was entered before. choices: of a `select`."""

    name: str
    label: str = ""
    value: str = ""
    kind: Literal["text", "number", "lines", "select", "hidden", "password"] = "text"
    hint: str = ""
    choices: Sequence[str] = ()

    def filled(self, values: Values) -> FormField:
        return replace(self, value=values.get(self.name, self.value))


@dataclass(frozen=True, slots=True)
class PageForm:
    """is_change: it is sent by POST, with the proof that it came from this console."""

    fields: Sequence[FormField]
    button: str
    is_change: bool = False
    is_dangerous: bool = False


def hidden(values: Values) -> list[FormField]:
    return [FormField(name, value=value, kind="hidden") for name, value in values.items()]


def parsed(body: bytes) -> dict[str, str]:
    """The fields of a form that a browser sent; of several with a name, the last. Raises ValueError."""
    return dict(parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=FIELDS_MAX, errors="strict"))
