"""Views of traffic and backlogs: tables of the largest ones, charts, and recent events.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from math import isnan
from typing import TYPE_CHECKING

from magnetar.console.data.history import CLUSTER, FINE, RESOLUTIONS, Event, Resolution, TrafficHistory
from magnetar.console.views.staleness import empty
from magnetar.console.widgets.chart import Chart, chart
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Remark,
    Section,
    figure,
    measured,
    number,
    remark,
    short,
    subscription_path,
    topic_path,
)
from magnetar.text.format import at_least, human_bytes, human_seconds
from magnetar.text.quantities import human_rate
from magnetar.wire.names import PIPELINES_PREFIX

if TYPE_CHECKING:
    from magnetar.client import ClusterTraffic, SubscriptionBehind
    from magnetar.console.data.query_cache import Seen

ROWS_MAX = 7
EVENTS_SHOWN = 10
POINTS_MIN = 12
"""Minimum number of points in a chart, even if the console has only just started."""


def resolution_of(span: str | None) -> Resolution:
    return next((one for one in RESOLUTIONS if one.name == span), FINE)


def with_traffic(
    page: Page,
    traffic: Seen[ClusterTraffic],
    history: TrafficHistory,
    now_s: float,
    resolution: Resolution,
    *,
    is_filling: bool = False,
    is_complete: bool = True,
) -> Page:
    """Returns the home page with the traffic added above the servers, and the recent events below them.

    Args:
        is_filling: Whether a disk will be full soon, in which case the page names the subscription that retains the
            most data.
        is_complete: Whether all shards are known to be available, so that their backlogs are counted.
    """
    found = traffic.value
    problems = [one for one in page.remarks if one.tone == "bad"]
    others = [one for one in page.remarks if one.tone != "bad"]
    rates = [
        ("in", None if found is None else found.bytes_per_s),
        ("out", None if found is None else found.delivered_bytes_per_s),
    ]
    silent = found.silent if found else ()
    figures = [
        figure("-" if rate is None else at_least(human_rate(rate), is_complete=not silent), label)
        for label, rate in rates
    ]
    behind = _noting_gaps(_behind(traffic, history, now_s), traffic, is_complete=is_complete)
    return replace(
        page,
        remarks=[*problems, *(_largest_backlog(found) if is_filling else ()), *others],
        figures=[*figures, *page.figures],
        charts=traffic_charts(history, CLUSTER, now_s, resolution),
        sections=[_busiest(traffic), behind, *page.sections, _events(history.events)],
    )


def _noting_gaps(backlogs: Section, traffic: Seen[ClusterTraffic], *, is_complete: bool) -> Section:
    if traffic.value is None or (is_complete and not traffic.value.silent):
        return backlogs
    text = "The backlogs of unavailable shards are unknown."
    return replace(backlogs, empty=text, note=text)


def _largest_backlog(traffic: ClusterTraffic | None) -> Iterable[Remark]:
    for one in islice(() if traffic is None else traffic.behind, 1):
        name, size = f"{short(one.topic)} / {one.subscription}", human_bytes(one.bytes)
        keeps = remark("warn", f"Subscription {name} retains {size}, more than any other subscription")
        yield replace(keeps, href=subscription_path(one.topic, one.subscription))


def traffic_charts(history: TrafficHistory, key: Hashable, now_s: float, resolution: Resolution) -> list[Chart]:
    received, delivered = history.series(key, now_s, resolution)
    return _drawn("Traffic", [("in", received), ("out", delivered)], human_rate, now_s, resolution)


def backlog_charts(
    history: TrafficHistory, topic: str, subscription: str, now_s: float, resolution: Resolution
) -> list[Chart]:
    messages, _ = history.series((topic, subscription), now_s, resolution)
    return _drawn("Backlog", [("messages", messages)], lambda value: f"{value:,.0f}", now_s, resolution)


def _drawn(
    title: str,
    series: Sequence[tuple[str, Sequence[float]]],
    shown: Callable[[float], str],
    now_s: float,
    resolution: Resolution,
) -> list[Chart]:
    """Draws a chart that starts at the first known value. The current step is omitted if it has no value yet."""
    end_s = now_s - now_s % resolution.step_s
    if series[0][1] and isnan(series[0][1][-1]):
        end_s -= resolution.step_s
        series = [(label, values[:-1]) for label, values in series]
    first = next((index for index, value in enumerate(series[0][1]) if not isnan(value)), 0)
    kept = [(label, values[min(first, len(values) - POINTS_MIN) :]) for label, values in series if values]
    if not kept:
        return []
    drawn = chart(title, kept, shown, end_s, resolution.step_s)
    if drawn is None:
        # Show an empty chart instead of none, so that the links to the other time spans remain. A shorter span may
        # already have data.
        drawn = Chart(title, (), empty="There is not enough data for this time span yet.")
    return [replace(drawn, span=resolution.name, spans=[one.name for one in RESOLUTIONS])]


def _busiest(traffic: Seen[ClusterTraffic]) -> Section:
    topics = () if traffic.value is None else traffic.value.topics
    return Section(
        "Busiest topics",
        ("topic", "messages/s", "in", "out"),
        [
            (
                Cell(short(one.topic), href=topic_path(one.topic)),
                Cell(f"{one.messages_per_s:,.0f}", is_number=True),
                measured(human_rate(one.bytes_per_s)),
                measured(human_rate(one.delivered_bytes_per_s)),
            )
            for one in islice(topics, ROWS_MAX)
        ],
        empty(traffic, "No topic has traffic."),
    )


def _behind(traffic: Seen[ClusterTraffic], history: TrafficHistory, now_s: float) -> Section:
    # The backlog in the topic of a pipeline is its state, which no consumer is expected to work off.
    behind = [
        one for one in (traffic.value.behind if traffic.value else ()) if not one.topic.startswith(PIPELINES_PREFIX)
    ]
    return Section(
        "Largest backlogs",
        ("subscription", "backlog", "oldest message", "trend", "consumers"),
        [
            (
                _subscription(one),
                number(one.messages),
                measured(human_seconds(one.oldest_age_s)),
                _trend(history.growth_per_s(one.topic, one.subscription, now_s)),
                number(one.consumers, tone="" if one.consumers else "warn"),
            )
            for one in sorted(behind, key=lambda one: -one.messages)[:ROWS_MAX]
        ],
        empty(traffic, "No subscription has a backlog."),
    )


def kept_section(traffic: Seen[ClusterTraffic], *, is_complete: bool) -> Section:
    """Lists the data that could be deleted if these subscriptions acknowledged it or did not exist."""
    behind = () if traffic.value is None else traffic.value.behind
    section = Section(
        "Data retained by subscriptions",
        ("subscription", "backlog size", "messages", "oldest message", "consumers"),
        [
            (
                _subscription(one),
                measured(human_bytes(one.bytes)),
                number(one.messages),
                measured(human_seconds(one.oldest_age_s)),
                number(one.consumers, tone="" if one.consumers else "warn"),
            )
            for one in islice(behind, ROWS_MAX)
        ],
        empty(traffic, "No subscription has a backlog."),
    )
    return _noting_gaps(section, traffic, is_complete=is_complete)


def _subscription(one: SubscriptionBehind) -> Cell:
    return Cell(f"{short(one.topic)} / {one.subscription}", href=subscription_path(one.topic, one.subscription))


def _trend(growth_per_s: float | None) -> Cell:
    if growth_per_s is None:
        return Cell("-", is_number=True)
    if abs(growth_per_s) < 0.1:
        return Cell("steady", is_number=True)
    return Cell(f"{growth_per_s:+,.1f}", "/s", tone="warn" if growth_per_s > 0 else "", is_number=True)


def _events(events: Iterable[Event]) -> Section:
    rows = [(Cell(f"{one.time:%Y-%m-%d %H:%M:%S}"), Cell(one.text)) for one in events]
    none = "No server has joined, left or changed its state yet."
    return Section("Recent server events", ("time (UTC)", "event"), rows[: -EVENTS_SHOWN - 1 : -1], none)
