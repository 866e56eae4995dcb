"""The requests, responses and stored records of an incremental consumer group.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeAlias

from magnetar.kafka.protocol.errors import ErrorCode

JOIN_EPOCH = 0
LEAVE_EPOCH = -1
AWAY_EPOCH = -2
"""The epoch of a static member that has stopped and is expected to return."""

Partition: TypeAlias = tuple[bytes, int]
"""A topic id and a partition number."""


class Topic(NamedTuple):
    """A topic's name, without the namespace, and its number of partitions."""

    name: str
    partitions: int


class Subscription(NamedTuple):
    """The topics that a member asks for: the named topics, and the topics whose names match the regular expression."""

    names: frozenset[str] = frozenset()
    pattern: str = ""


class Member(NamedTuple):
    """The stored state of a member.

    Attributes:
        rebalance_s: How long the member may take to release partitions.
        assignor: The assignor that the member prefers, or "" if it has no preference.
        topics: The ids of the existing topics that the member subscribes to and may consume.
        previous_epoch: The epoch that the client still has if it did not receive the response with `epoch`.
        released_epoch: The last epoch in which the member may have owned a partition that it no longer owns.
        assigned: The partitions that the member may consume.
        revoking: The partitions that the member was told to release. It owns them until it confirms the release.
    """

    member_id: str
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_s: float = 0.0
    assignor: str = ""
    subscription: Subscription = Subscription()
    topics: frozenset[bytes] = frozenset()
    epoch: int = JOIN_EPOCH
    previous_epoch: int = JOIN_EPOCH
    released_epoch: int = JOIN_EPOCH
    assigned: frozenset[Partition] = frozenset()
    revoking: frozenset[Partition] = frozenset()


class GroupHeader(NamedTuple):
    """The stored state of a group apart from its members. `topics` has the members' topics by topic id."""

    epoch: int = 0
    topics: Mapping[bytes, Topic] = {}


class Heartbeat(NamedTuple):
    """A member's request. A field that is None has not changed since the member's previous request.

    Attributes:
        topics: The topics, by topic id, that match the subscription and that the client may consume. The coordinator
            looks them up for each request, and passes None if it cannot.
        owned: The partitions that the client is consuming.
    """

    member_id: str
    epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_s: float | None = None
    assignor: str | None = None
    subscription: Subscription | None = None
    topics: Mapping[bytes, Topic] | None = None
    owned: frozenset[Partition] | None = None


class HeartbeatResult(NamedTuple):
    """The response to a heartbeat.

    Attributes:
        assignment: The partitions that the member may consume, or None if the member is known to have them.
        is_waiting: Whether the member is due to get partitions that another member still owns.
    """

    epoch: int
    assignment: frozenset[Partition] | None = None
    is_waiting: bool = False


class HeartbeatRejected(Exception):
    """A heartbeat was rejected and has changed nothing. The message is for the client."""

    def __init__(self, error: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.error = error


def by_topic(partitions: Iterable[Partition]) -> dict[bytes, list[int]]:
    """Returns the sorted partition numbers for each topic id."""
    numbers = defaultdict(list)
    for topic_id, number in sorted(partitions):
        numbers[topic_id].append(number)
    return numbers
