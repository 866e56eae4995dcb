"""Adds a subscription's dead letters to its page: their number, their reasons, and the links to them.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from magnetar.console.http.permissions import Permissions
from magnetar.console.views.staleness import missing
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    change_path,
    figure,
    messages_path,
    number,
    remark,
    short,
    topic_path,
)
from magnetar.text.format import at_least, number_of

if TYPE_CHECKING:
    from magnetar.console.data.query_cache import Seen
    from magnetar.console.data.waiting_letters import Letter, WaitingLetters

REASONS_MAX = 10
IDS_MAX = 100
"""The number of letters that one click republishes from a topic that several subscriptions share."""


def with_dead_letters(
    page: Page,
    origin: tuple[str, str] | None,
    responses: Sequence[Seen[WaitingLetters]],
    permissions: Permissions,
    *,
    unsearched_topics: int = 0,
) -> Page:
    """Shows the letters that failed in `origin`, which is a topic and a subscription, or all letters if it is None."""
    total, is_complete, sections, unread = 0, True, [], []
    for found in (one.value for one in responses if one.value is not None):
        own = [one for one in found.oldest if origin in (None, (one.topic, one.subscription))]
        is_shared = len(own) < len(found.oldest)
        if count := len(own) if is_shared else found.count:
            sections.append(_section(found, own, permissions, is_shared=is_shared))
            total += count
            is_complete &= found.is_counted and (not is_shared or len(found.oldest) == found.count)
        elif len(found.oldest) < found.count:
            unread.append(f"the newest {number_of(found.count - len(found.oldest), 'letter')} in {short(found.topic)}")
    if unsearched_topics:
        unread.append(number_of(unsearched_topics, "other dead letter topic"))
    unknown = [remark("", f"Not searched for dead letters: {', '.join(unread)}.")] if unread and not total else []
    figures = [figure(at_least(f"{total:,}", is_complete=is_complete), "dead letters")] if total and origin else []
    problems = missing(one for one in responses if not one.is_refused and not one.is_outage)
    return replace(
        page,
        remarks=[*page.remarks, *problems, *unknown],
        urgent=[*page.urgent, *sections],
        figures=[*page.figures, *figures],
    )


def _section(found: WaitingLetters, own: Sequence[Letter], permissions: Permissions, *, is_shared: bool) -> Section:
    count, redrive = len(own) if is_shared else found.count, change_path(topic_path(found.topic), "redrive")
    links = [("List dead letters", messages_path(found.topic))] if permissions.messages else []
    if permissions.changes:
        ids = "?" + urlencode({"ids": " ".join(str(one.id) for one in own[:IDS_MAX])})
        links.append(("Republish dead letters", redrive + ids * is_shared))
    reasons = Counter(one.reason for one in own).most_common()
    rows = [(Cell(reason or "-", is_code=True), number(letters)) for reason, letters in reasons[:REASONS_MAX]]
    if others := sum(letters for _, letters in reasons[REASONS_MAX:]):
        rows.append((Cell("other reasons", tone="muted"), number(others)))
    text = f"{number_of(count, 'dead letter')} {'waits' if count == 1 else 'wait'} in {short(found.topic)}."
    note = f"Only the oldest {len(found.oldest):,} of the topic's {found.count:,} letters were read."
    return Section(
        "Dead letters",
        ("reason", "letters"),
        rows,
        remarks=[remark("warn", text)],
        note=note if len(found.oldest) < found.count else "",
        links=links,
    )
