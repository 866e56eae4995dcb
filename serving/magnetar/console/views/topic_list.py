"""The topic list, which searches all topic names but fetches details only for the topics on the current page.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from magnetar.console.views.segments import total_bytes
from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    command,
    measured,
    number,
    short,
    subscription_path,
    topic_path,
)
from magnetar.text.format import at_least, human_bytes, number_of
from magnetar.text.quantities import human_rate

if TYPE_CHECKING:
    from magnetar.client import ClusterTraffic, ClusterUsage, SubscriptionSummary, TopicDescription, TopicTraffic
    from magnetar.console.data.query_cache import Seen

ROWS_MAX = 25
"""Topics per page. Each row costs two queries to the cluster."""


ORDERS = {"": "By name", "busiest": "Busiest first", "behind": "Largest backlog first", "size": "Most disk space first"}
"""The sort orders, as URL values with their labels."""


@dataclass(frozen=True, slots=True)
class Selection:
    """One page of the names that match a search. `number` starts at 1, and `order` is a key of ORDERS."""

    names: Sequence[str]
    matches: int
    number: int
    order: str = ""

    @property
    def is_last(self) -> bool:
        return self.number * ROWS_MAX >= self.matches


@dataclass(frozen=True, slots=True)
class TopicRow:
    topic: Seen[TopicDescription]
    subscriptions: Seen[list[SubscriptionSummary]]


def select(
    names: Sequence[str],
    query: str,
    number: int,
    order: str = "",
    traffic: ClusterTraffic | None = None,
    usage: ClusterUsage | None = None,
) -> Selection:
    """Selects one page of matching names. A page number beyond the end selects the last page.

    When sorting by traffic, backlog or size, the topics that are not in the cluster's ranking come last, by name.
    """
    wanted = query.casefold()
    first = dict.fromkeys(_first(order, traffic, usage))
    if first:
        known = frozenset(names)
        names = [*(name for name in first if name in known), *(name for name in names if name not in first)]
    matches = [name for name in names if wanted in name.casefold()] if wanted else names
    number = max(1, min(number, -(-len(matches) // ROWS_MAX)))
    order = order if order in ORDERS else ""
    return Selection(matches[(number - 1) * ROWS_MAX : number * ROWS_MAX], len(matches), number, order)


def _first(order: str, traffic: ClusterTraffic | None, usage: ClusterUsage | None) -> Iterable[str]:
    if order == "size" and usage is not None:
        return (one.topic for one in usage.topics)
    if traffic is None or order not in ("busiest", "behind"):
        return ()
    if order == "busiest":
        return (one.topic for one in traffic.topics)
    return (one.topic for one in sorted(traffic.behind, key=lambda one: -one.messages))


def topics_page(
    names: Seen[list[str]],
    selection: Selection,
    query: str,
    details: Mapping[str, TopicRow],
    traffic: ClusterTraffic | None = None,
) -> Page:
    """Builds the topic list. `traffic` is None if it is unknown or must not be shown."""
    responses = [names, *(response for row in details.values() for response in (row.topic, row.subscriptions))]
    rates = None if traffic is None else {one.topic: one for one in traffic.topics}
    none = f"No topic has {query} in its name." if query else "There are no topics yet."
    return Page(
        "Topics",
        summary=number_of(selection.matches, "topic") if names.value is not None else "",
        actions=_orders(selection, query) if traffic is not None and selection.matches > 1 else (),
        remarks=missing(responses),
        sections=[
            Section(
                "",
                ("topic", "in", "out", "stored", "shards", "subscriptions", "slowest subscription", "backlog"),
                [_row(name, details[name], rates) for name in selection.names],
                empty(names, none),
            )
        ],
        links=_links(selection, query),
        query=query,
        command=command("topics", "list"),
    )


def _orders(selection: Selection, query: str) -> list[tuple[str, str]]:
    return [(text, _address(query, order, 1)) for order, text in ORDERS.items() if order != selection.order]


def _address(query: str, order: str, number: int) -> str:
    values = {"q": query, "order": order, "page": "" if number == 1 else number}
    return "/topics?" + urlencode({name: value for name, value in values.items() if value})


def _links(selection: Selection, query: str) -> list[tuple[str, str]]:
    def to(number: int) -> str:
        return _address(query, selection.order, number)

    before = [("Previous page", to(selection.number - 1))] if selection.number > 1 else []
    return before if selection.is_last else [*before, ("Next page", to(selection.number + 1))]


def _row(name: str, row: TopicRow, rates: Mapping[str, TopicTraffic] | None) -> Sequence[Cell]:
    unknown = Cell("...", tone="muted", is_number=True)
    topic, subscriptions = row.topic.value, row.subscriptions.value
    shards, stored = unknown, unknown
    if topic is not None:
        shards, stored = number(len(topic.shards)), measured(topic_size(topic))
    first = (Cell(short(name), href=topic_path(name)), *_rates(name, rates), stored, shards)
    if subscriptions is None:
        return (*first, unknown, Cell("..."), unknown)
    behind = max(subscriptions, key=lambda one: one.backlog_messages, default=None)
    if behind is None:
        return (*first, number(0), Cell("-"), Cell("-", is_number=True))
    return (
        *first,
        number(len(subscriptions)),
        Cell(behind.subscription, href=subscription_path(name, behind.subscription)),
        waiting(behind),
    )


def _rates(name: str, rates: Mapping[str, TopicTraffic] | None) -> tuple[Cell, Cell]:
    """Returns a topic's rate cells. The cluster reports rates only for its busiest topics."""
    found = None if rates is None else rates.get(name)
    if found is None:
        return Cell("-", is_number=True), Cell("-", is_number=True)
    return measured(human_rate(found.bytes_per_s)), measured(human_rate(found.delivered_bytes_per_s))


def topic_size(topic: TopicDescription) -> str:
    size = human_bytes(sum(map(total_bytes, topic.shards)))
    return at_least(size, is_complete=all(shard.end_known for shard in topic.shards))


def waiting(subscription: SubscriptionSummary) -> Cell:
    """Returns the cell with the unacknowledged messages. The messages of some idle shards are not counted."""
    if not subscription.uncounted_shards:
        return number(subscription.backlog_messages)
    if not subscription.backlog_messages:
        return Cell("not counted", tone="muted", is_number=True)
    return Cell(f"{subscription.backlog_messages:,}", "or more", is_number=True)
