"""A change that a user makes from a page: a form, a dry run that shows what would happen, and the change itself."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Remark, Section, remark


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a change did, or would do.

    Attributes:
        text: A one-sentence summary.
        button: The label of the button that applies the change after a dry run. Empty if there is nothing to do.
        chosen: Values that the dry run chose for empty fields or observed. They are passed to the real change, so that
            it does the same as the dry run.
        basis: The facts on which the dry run depends, if the change cannot be fixed with `chosen`. The dry run is
            repeated before the change, and the user has to confirm it again if they differ.
        command: The equivalent terminal command.
        link: The text and URL of a link to what the change created.
        undo_scope: The options that limit a restore to what the change has covered.
    """

    text: str
    button: str = ""
    sections: Sequence[Section] = ()
    remarks: Sequence[Remark] = ()
    command: str = ""
    link: tuple[str, str] | None = None
    chosen: Values = field(default_factory=dict)
    undo_scope: Values = field(default_factory=dict)
    basis: object = None


Run: TypeAlias = Callable[[Values, bool], Awaitable[Outcome]]
"""Runs a change, given the field values and whether it is a dry run. Raises ValueError for a bad value, or
MagnetarError.
"""


@dataclass(frozen=True, slots=True)
class PageChange:
    """The definition of a change that the console offers.

    Attributes:
        title: Says what is changed and how.
        fields: The form fields. If there are none, the dry run starts immediately.
        back: The text and URL of a link to the page of the changed object.
        typed: A name that the user must type to confirm a permanent deletion.
        previews_first: Whether the empty form already shows a dry run, for example to display the current policy.
        needs: The fields that a link must fill in for a dry run to start at once, if the empty form shows none.
    """

    title: str
    run: Run
    back: tuple[str, str]
    fields: Sequence[FormField] = field(default_factory=tuple)
    typed: str = ""
    previews_first: bool = False
    needs: Sequence[str] | None = None


Changes: TypeAlias = Mapping[str, PageChange]
"""Changes by the last segment of their URL."""


def whole_number(values: Values, name: str) -> int | None:
    """Parses a field as a non-negative integer. Returns None if the field is empty. Raises ValueError."""
    text = values.get(name, "").strip()
    if not text:
        return None
    if not text.isdecimal() or len(text) > 18:
        raise ValueError(f"{name} must be a whole number: {text!r}")
    return int(text)


def positive_number(values: Values, name: str, least: int = 1) -> int | None:
    """Like `whole_number`, for a field in which 0 must not be taken for the default."""
    found = whole_number(values, name)
    if found is not None and found < least:
        raise ValueError(f"{name} must be at least {least}")
    return found


def notes(texts: Sequence[str]) -> list[Remark]:
    return [remark("warn", text) for text in texts]
