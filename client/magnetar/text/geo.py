"""Describes the state of geo-replication in the same words for the command line and the console.

Pure: this module does no I/O.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from magnetar.text.format import human_bytes, human_seconds, number_of

if TYPE_CHECKING:
    from magnetar.client import GeoBacklog, GeoDirection, GeoStatus

UNKNOWN = "unknown"
BACKLOG_COLUMNS = ("unsent messages", "size", "lag", "unsent acks")


def backlog_texts(backlog: GeoBacklog | None) -> tuple[str, str, str, str]:
    """Returns a text for each of BACKLOG_COLUMNS."""
    if backlog is None or backlog.messages is None or backlog.acks is None:
        return UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN
    lag = human_seconds(backlog.lag_s or 0.0) if backlog.messages else "none"
    return f"{backlog.messages:,}", human_bytes(backlog.bytes or 0), lag, f"{backlog.acks:,}"


def backlog_summary(direction: GeoDirection | None) -> str:
    if direction is None:
        return UNKNOWN
    backlog = direction.backlog
    if backlog.unknown_shards:
        return f"{UNKNOWN} for {number_of(backlog.unknown_shards, 'shard')}"
    _, size, lag, _ = backlog_texts(backlog)
    parts = [f"{number_of(backlog.messages, 'message')} ({size}, lag {lag})"] if backlog.messages else []
    parts += [number_of(backlog.acks, "acknowledgement")] if backlog.acks else []
    parts += [number_of(backlog.definitions, "topic or subscription definition")] if backlog.definitions else []
    return (" and ".join(parts) or "nothing") + (", paused" if direction.paused else "")


def directions(found: GeoStatus) -> list[tuple[str, GeoDirection | None]]:
    """Returns both directions of the link, each with its name."""
    return [(f"to {found.peer}", found.outgoing), (f"from {found.peer}", found.incoming)]


def problems(found: GeoStatus) -> Iterator[str]:
    """Yields what needs an operator's attention. While the peer is unreachable, the topics' errors add nothing."""
    if found.peer_problem:
        yield f"the link to {found.peer} is down: {found.peer_problem}"
    for name, direction in directions(found):
        topics_with: dict[tuple[str, str], list[str]] = {}
        for topic in () if direction is None else direction.topics:
            if topic.stopped or (topic.problem and not found.peer_problem):
                state = "stopped" if topic.stopped else "waiting"
                topics_with.setdefault((state, topic.problem), []).append(topic.topic)
        for (state, problem), (first, *others) in topics_with.items():
            if others:
                yield f"{first} and {number_of(len(others), 'other topic')}, {name}, are {state}: {problem}"
            else:
                yield f"{first}, {name}, is {state}: {problem}"
    for topic in found.outgoing.topics:
        for subscription in topic.unprotected:
            yield f"{topic.topic} has the unprotected subscription {subscription}"
