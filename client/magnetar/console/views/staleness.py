"""The text that a page shows when a response from the cluster is missing or stale.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from magnetar.console.widgets.page import Remark, remark
from magnetar.text.format import human_seconds

if TYPE_CHECKING:
    from magnetar.console.data.query_cache import Seen

LOADING = "Loading ..."


def missing(responses: Iterable[Seen[Any]]) -> list[Remark]:
    """Returns one remark for each distinct reason why a response is missing or stale."""
    found: dict[str, float] = {}
    for response in responses:
        if response.problem:
            found[response.problem] = max(found.get(response.problem, 0.0), response.age_s)
    return [remark("bad", problem + _since(age_s)) for problem, age_s in found.items()]


def _since(age_s: float) -> str:
    return f" (showing data from {human_seconds(age_s)} ago)" if age_s else ""


def empty(response: Seen[Any], text: str) -> str:
    """Returns the text for a table without rows: `text`, or the reason why there is no response."""
    if response.value is not None:
        return text
    if response.is_refused:
        return "You do not have permission to view this."
    return "The data could not be loaded." if response.problem else LOADING
