"""The incidents in a health check: failed servers, with the problems that follow from them."""

from dataclasses import dataclass
from datetime import UTC, datetime

from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class HealthIncident:
    """A failure of one or more servers, with its effect and the recommended action.

    Attributes:
        kind: `metadata_read_only`, `bookies_down`, `bookies_unreachable`, `bookies_read_only` or `brokers_down`.
        details: Other remedies, and the errors that servers reported.
        topics: The first 1,000 topics, by name, that have an affected shard. `topic_count` counts all of them.
        since: When the cluster noticed the failure. None if that is not known.
        problems: The entries of `ClusterHealth.problems` that this incident explains.
    """

    kind: str
    cause: str
    effect: str
    action: str
    details: tuple[str, ...]
    servers: tuple[str, ...]
    topics: tuple[str, ...]
    topic_count: int
    since: datetime | None
    problems: tuple[str, ...]


def health_incident(found: admin_pb2.HealthIncident) -> HealthIncident:
    return HealthIncident(
        found.kind,
        found.cause,
        found.effect,
        found.action,
        tuple(found.details),
        tuple(found.servers),
        tuple(found.topics),
        found.topic_count,
        datetime.fromtimestamp(found.since_us / 1e6, UTC) if found.since_us else None,
        tuple(found.problems),
    )


@dataclass(frozen=True, slots=True)
class DownServer:
    """A server that is not running, although no operator has removed it.

    Attributes:
        role: "broker" or "bookie".
        address: Its last address, or None if that is not known.
        since: When it went down, to about a minute.
    """

    role: str
    id: str
    address: str | None
    since: datetime


def down_server(found: admin_pb2.DownServer) -> DownServer:
    return DownServer(found.role, found.id, found.address or None, datetime.fromtimestamp(found.since_us / 1e6, UTC))
