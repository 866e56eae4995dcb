"""The list of the subscriptions and Kafka consumer groups of all topics.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.topic import type_and_consumers
from magnetar.console.views.topic_list import waiting
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    command,
    measured,
    remark,
    short,
    subscription_path,
    topic_path,
)
from magnetar.console.widgets.paging import Paging

if TYPE_CHECKING:
    from magnetar.client import SubscriptionMatch, SubscriptionMatches, SubscriptionSummary
    from magnetar.console.data.query_cache import Seen


def groups_page(
    matches: Seen[SubscriptionMatches], details: Mapping[str, Seen[list[SubscriptionSummary]]], paging: Paging
) -> Page:
    """Builds one page of the list. `details` has the subscriptions of each topic on this page."""
    found = matches.value
    rows = [_row(one, details[one.topic].value or ()) for one in (found.matches if found else ())]
    silent = [f"Broker {id} did not report, so Kafka groups may be missing" for id in (found.silent if found else ())]
    none = "No name matches the filter." if paging.query else "There are no subscriptions or consumer groups yet."
    note = "A Kafka consumer group is listed once for each topic in which it has committed an offset."
    return Page(
        "Consumer groups",
        f"Subscriptions and Kafka consumer groups: {found.total:,}" if found else "",
        remarks=[*missing([matches, *details.values()]), *(remark("warn", text) for text in silent)],
        form=paging.form("name or topic"),
        sections=[
            Section("", ("name", "topic", "type", "consumers", "backlog"), rows, empty(matches, none), note=note)
        ],
        links=paging.links(found.total if found else 0),
        command=command("subscriptions", "search"),
    )


def _row(match: SubscriptionMatch, summaries: Sequence[SubscriptionSummary]) -> Sequence[Cell]:
    names = (
        Cell(match.subscription, href=subscription_path(match.topic, match.subscription)),
        Cell(short(match.topic), href=topic_path(match.topic)),
    )
    for one in summaries:
        if (one.subscription, one.type == "kafka") == (match.subscription, match.kafka):
            return (*names, *type_and_consumers(one), waiting(one))
    return (*names, Cell("kafka" if match.kafka else "..."), measured("..."), measured("..."))
