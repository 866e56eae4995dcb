"""What a consumer group is asked, answers and stores. Pure."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from magnetar.kafka.protocol.errors import ErrorCode

NO_GENERATION = -1


class GroupState(Enum):
    """The values are the names that Kafka's tools show."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    STABLE = "Stable"


class MemberRecord(NamedTuple):
    """A member as it is stored. `metadata`: what it sent for the group's protocol."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    metadata: bytes
    assignment: bytes


class GroupRecord(NamedTuple):
    """The last complete rebalance. `protocol_type`: "consumer", "connect" or another one; "" = never had members."""

    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: tuple[MemberRecord, ...] = ()


class GroupOffset(NamedTuple):
    """Where a group goes on in a shard. `topic`: full name; `metadata`: what the client added."""

    topic: str
    partition: int
    offset: int
    metadata: str = ""
    time_us: int = 0


class JoinRequest(NamedTuple):
    """`caller`: whom to answer. `new_id`: for a client without a member id, never used before.

    confirms_id   the client can be asked to join again with its new id: one whose answer is lost leaves nothing behind
    protocols     names with metadata, the preferred one first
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
    """`members`: id, instance id and metadata of each; for the leader only."""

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
    """Store this record, then call `stored` with its number."""

    number: int
    record: GroupRecord


GroupEffect = JoinResult | SyncResult | StoreGroup
