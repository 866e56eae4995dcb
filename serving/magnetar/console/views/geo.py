"""Views of geo-replication: the replicated namespaces, and the topics of one namespace.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import quote

from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import Cell, Page, Remark, Section, command, figure, measured, remark, topic_path
from magnetar.console.widgets.paging import Paging
from magnetar.text.geo import BACKLOG_COLUMNS, UNKNOWN, backlog_texts, directions, problems
from magnetar.text.quantities import human_rate

if TYPE_CHECKING:
    from magnetar.client import GeoBacklog, GeoDirection, GeoNamespace, GeoStatus, GeoTopic
    from magnetar.console.data.query_cache import Seen

REMARKS_MAX = 7


def namespace_path(namespace: str) -> str:
    return "/geo/" + quote(namespace)


def geo_page(
    namespaces: Seen[list[GeoNamespace]], total: int, shown: Mapping[GeoNamespace, Seen[GeoStatus]], paging: Paging
) -> Page:
    """Builds the list of replicated namespaces. `shown` has those of the current page, each with its status."""
    rows = [
        (
            Cell(one.namespace, href=namespace_path(one.namespace)),
            Cell(one.role),
            Cell(one.peer),
            Cell(one.mode),
            _link(None if status.problem else status.value),
            *_backlog(None if status.value is None or status.problem else _of_primary(status.value)),
        )
        for one, status in shown.items()
    ]
    none = empty(namespaces, "No namespace is replicated. Start with: magnetar geo peer add")
    note = "The numbers are what the primary has not yet sent to the standby."
    remarks = [
        replace(found, href=namespace_path(one.namespace))
        for one, status in shown.items()
        for found in _remarks(status.value)[:1]
    ]
    return Page(
        "Geo-replication",
        "The namespaces that are copied between this cluster and another",
        remarks=[*missing([namespaces, *shown.values()]), *remarks[:REMARKS_MAX]],
        sections=[Section("", ("namespace", "role", "peer", "mode", "link", *BACKLOG_COLUMNS), rows, none, note=note)],
        links=paging.links(total),
        command=command("geo", "list"),
    )


def namespace_page(namespace: str, status: Seen[GeoStatus]) -> Page:
    found = status.value
    if found is None:
        return Page(namespace, empty(status, ""), missing([status]))
    messages, size, lag, _ = backlog_texts(_of_primary(found))
    summary = f"This cluster is the {found.role} in term {found.term}. The mode is {found.mode}"
    if found.throttle:
        summary += f", and each broker sends at most {human_rate(found.throttle)}"
    return Page(
        namespace,
        summary,
        remarks=[*missing([status]), *_remarks(found)[:REMARKS_MAX]],
        figures=[
            figure(_link(found).text, f"link to {found.peer}"),
            figure(messages, "unsent messages"),
            figure(size, "unsent bytes"),
            figure(lag, "lag"),
        ],
        sections=[_topics(name, direction) for name, direction in directions(found)],
        command=command("geo", "status", namespace),
    )


def _of_primary(found: GeoStatus) -> GeoBacklog | None:
    direction = found.outgoing if found.role == "primary" else found.incoming
    return None if direction is None else direction.backlog


def _link(found: GeoStatus | None) -> Cell:
    if found is None:
        return Cell(UNKNOWN, tone="muted", is_state=True)
    if found.peer_problem:
        return Cell("down", tone="bad", is_state=True)
    if found.state != "active":
        return Cell(found.state, tone="warn", is_state=True)
    if found.incoming is not None and found.incoming.paused:
        return Cell("paused", tone="warn", is_state=True)
    return Cell("up", is_state=True)


def _remarks(found: GeoStatus | None) -> list[Remark]:
    if found is None:
        return []
    topics = [topic for _, direction in directions(found) if direction is not None for topic in direction.topics]
    is_stopped = bool(found.peer_problem) or any(topic.stopped for topic in topics)
    return [remark("bad" if is_stopped else "warn", text) for text in problems(found)]


def _topics(name: str, direction: GeoDirection | None) -> Section:
    if direction is None:
        return Section(name[0].upper() + name[1:], empty="Unknown, because the peer does not respond.")
    rows = [
        (Cell(one.topic.rpartition("/")[2], href=topic_path(one.topic)), _state(one, direction), *_backlog(one.backlog))
        for one in direction.topics
    ]
    left_out = direction.topic_count - len(rows)
    note = f"{left_out:,} more topics have less lag." if left_out else ""
    return Section(
        name[0].upper() + name[1:], ("topic", "state", *BACKLOG_COLUMNS), rows, "No topic is replicated.", note=note
    )


def _state(topic: GeoTopic, direction: GeoDirection) -> Cell:
    if topic.stopped:
        return Cell("stopped", tone="bad", is_state=True)
    if direction.paused or topic.problem:
        return Cell("paused" if direction.paused else "waiting", tone="warn", is_state=True)
    if topic.backlog.unknown_shards:
        return Cell(UNKNOWN, tone="muted", is_state=True)
    return Cell("caught up" if topic.backlog.is_empty else "sending", is_state=True)


def _backlog(backlog: GeoBacklog | None) -> list[Cell]:
    return [measured(text, tone="muted" if text in (UNKNOWN, "none") else "") for text in backlog_texts(backlog)]
