"""The forms on pages, and the parsing of submitted forms.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal
from urllib.parse import parse_qsl

FIELDS_MAX = 50

Values = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class FormField:
    """A form field. A `hidden` field resubmits an earlier value, and `choices` lists the options of a `select`."""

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
    """A form. If `is_change` is set, it is submitted by POST with the console's CSRF token.

    `target` is the fragment to which the browser scrolls in the response.
    """

    fields: Sequence[FormField]
    button: str
    is_change: bool = False
    is_dangerous: bool = False
    target: str = ""


def hidden(values: Values) -> list[FormField]:
    return [FormField(name, value=value, kind="hidden") for name, value in values.items()]


def parsed(body: bytes) -> dict[str, str]:
    """Parses the fields of a submitted form. If a name is repeated, the last value wins. Raises ValueError."""
    return dict(parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=FIELDS_MAX, errors="strict"))
