"""The requests, responses and stored records of a consumer group.

Pure: this module does no I/O.
"""

from enum import Enum
from typing import NamedTuple

from magnetar.kafka.protocol.errors import ErrorCode

NO_GENERATION = -1


class GroupState(Enum):
    """The state of a group. The values are the names that Kafka's tools show."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    STABLE = "Stable"
    RECONCILING = "Reconciling"
    """Partitions are moving between the members of a group with `group.protocol=consumer`."""


class MemberRecord(NamedTuple):
    """The stored form of a member. `metadata` is what the member sent for the group's chosen protocol."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    metadata: bytes
    assignment: bytes


class GroupRecord(NamedTuple):
    """The result of the last completed rebalance.

    `protocol_type` is "consumer", "connect" or another type, or "" if the group has never had members.
    """

    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: tuple[MemberRecord, ...] = ()


class GroupOffset(NamedTuple):
    """A group's committed offset in one shard.

    `topic` is the topic's full name, and `metadata` is the string that the client committed with the offset.
    `leader_epoch` is stored only to be returned to the client. The client checks the offset with it. `term` is the
    term of geo-replication in which this cluster stored the offset as the primary, or 0. `restore_skips` is that of
    the topic at the time of the commit, and `loss_epoch` is the epoch of the shard's last lost tail at that time.
    """

    topic: str
    partition: int
    offset: int
    metadata: str = ""
    time_us: int = 0
    leader_epoch: int | None = None
    term: int = 0
    restore_skips: int = 0
    loss_epoch: int = 0

    @property
    def history(self) -> tuple[int, int]:
        """A value that grows with each restore and each accepted loss that preceded the commit."""
        return self.restore_skips, self.loss_epoch


class JoinRequest(NamedTuple):
    """A client's request to join a group.

    Attributes:
        caller: Identifies the pending request to respond to.
        new_id: A member id that has never been used, for a client that does not have an id yet.
        confirms_id: Whether the client can be asked to rejoin with its new id. If so, it becomes a member only when it
            rejoins, so a lost first response leaves no unused member in the group.
        protocols: The protocol names with their metadata, in order of preference.
    """

    caller: int
    member_id: str
    new_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    protocol_type: str
    protocols: tuple[tuple[str, bytes], ...]
    confirms_id: bool = True


class JoinResult(NamedTuple):
    """The response to a join. Only the leader gets `members`: each member's id, instance id and metadata."""

    caller: int
    error: ErrorCode
    member_id: str = ""
    generation: int = NO_GENERATION
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: tuple[tuple[str, str | None, bytes], ...] = ()


class SyncResult(NamedTuple):
    caller: int
    error: ErrorCode
    protocol_type: str = ""
    protocol: str = ""
    assignment: bytes = b""


class StoreGroup(NamedTuple):
    """Tells the caller to store this record and then call `ConsumerGroup.stored` with the record's number."""

    number: int
    record: GroupRecord


GroupEffect = JoinResult | SyncResult | StoreGroup
