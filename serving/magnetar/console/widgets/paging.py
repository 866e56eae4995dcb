"""Filters a long list and splits it into pages.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeVar
from urllib.parse import urlencode

from magnetar.console.widgets.form import FormField, PageForm

ROWS_PER_PAGE = 25

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Paging:
    """The part of a list that a URL selects: a filter text, and a page number that starts at 1."""

    query: str = ""
    number: int = 1

    @property
    def skip(self) -> int:
        return (self.number - 1) * ROWS_PER_PAGE

    def within(self, total: int) -> Paging:
        """Returns this selection, or the last page if a list of `total` rows ends earlier."""
        return replace(self, number=max(1, min(self.number, -(-total // ROWS_PER_PAGE))))

    def matches(self, *texts: str) -> bool:
        return any(self.query.casefold() in text.casefold() for text in texts)

    def of(self, rows: Sequence[T]) -> Sequence[T]:
        skip = self.within(len(rows)).skip
        return rows[skip : skip + ROWS_PER_PAGE]

    def links(self, total: int) -> list[tuple[str, str]]:
        number, query = self.within(total).number, {"q": self.query} if self.query else {}
        return [
            (text, "?" + urlencode({**query, "page": to}))
            for text, to in (("Previous page", number - 1), ("Next page", number + 1))
            if 0 <= (to - 1) * ROWS_PER_PAGE < total
        ]

    def form(self, label: str) -> PageForm:
        return PageForm([FormField("q", label, self.query)], "Filter")
