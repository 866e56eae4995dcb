"""The text that a page shows when a response from the cluster is missing or stale.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from magnetar.console.data.outages import METADATA_STORE
from magnetar.console.widgets.page import Remark, remark
from magnetar.text.format import human_seconds

if TYPE_CHECKING:
    from magnetar.console.data.query_cache import Seen

LOADING = "Loading ..."


def staleness(responses: Iterable[Seen[Any]]) -> str:
    """Returns why a page with these responses is not current, or "" if it is."""
    old = [one for one in responses if one.is_outage or (one.value is not None and (one.problem or one.is_overdue))]
    if not old:
        return ""
    cause = "The cluster is not responding." if any(one.is_outage for one in old) else "Some data is not current."
    age_s = max(one.age_s for one in old)
    return f"{cause} This page shows data from {human_seconds(age_s)} ago." if age_s else cause


def missing(responses: Iterable[Seen[Any]]) -> list[Remark]:
    """Returns one remark for each distinct reason why a response is missing or stale. An outage is one reason."""
    seen = list(responses)
    outage = outage_error(seen)
    found: dict[str, float] = {}
    for response in seen:
        if problem := outage if response.is_outage else response.problem:
            found[problem] = max(found.get(problem, 0.0), response.age_s)
    remarks = [remark("bad", problem + _since(age_s)) for problem, age_s in found.items()]
    oldest_s = max((one.age_s for one in seen if one.is_overdue), default=0.0)
    if oldest_s > max(found.values(), default=0.0):
        remarks.append(remark("warn", "Waiting for newer data from the cluster" + _since(oldest_s)))
    return remarks


def outage_error(responses: Iterable[Seen[Any]]) -> str:
    """Returns the most informative error of the responses that failed because of an outage, or "" if none did."""
    errors = (one.problem for one in responses if one.is_outage)
    return max(errors, key=lambda error: (METADATA_STORE in error, len(error)), default="")


def _since(age_s: float) -> str:
    return f" (showing data from {human_seconds(age_s)} ago)" if age_s else ""


def empty(response: Seen[Any], text: str) -> str:
    """Returns the text for a table without rows: `text`, or the reason why there is no response."""
    if response.value is not None:
        return text
    if response.is_refused:
        return "You do not have permission to view this."
    return "The data could not be loaded." if response.problem else LOADING
