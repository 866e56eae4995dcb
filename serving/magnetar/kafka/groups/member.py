"""A member of a consumer group, and its memory cost.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from magnetar.kafka.groups.events import JoinRequest

MEMBER_BYTES = 1_000
"""The memory cost of a member in addition to its metadata and its assignment."""

REBALANCE_MIN_S = 1.0
REBALANCE_MAX_S = 3_600.0


@dataclass(slots=True)
class GroupMember:
    """The state of one member of a consumer group.

    Attributes:
        expires_at: The time at which the session expires, unless the member sends a request first or is waiting for a
            response.
        joins: The caller that is waiting for a JoinGroup response, if any.
        syncs: The caller that is waiting for a SyncGroup response, if any.
        must_sync: Whether the member has yet to send SyncGroup after joining.
    """

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_s: float
    rebalance_s: float
    protocols: tuple[tuple[str, bytes], ...]
    expires_at: float
    assignment: bytes = b""
    joins: int | None = None
    syncs: int | None = None
    must_sync: bool = False
    counted: tuple[str, int] = ("", 0)
    """The host and the number of bytes that `MemberBudget` has recorded for this member."""

    @property
    def offered_bytes(self) -> int:
        return len(self.member_id) + len(self.client_id) + _size_bytes(self.protocols)

    @property
    def is_waiting(self) -> bool:
        return self.joins is not None or self.syncs is not None

    def seen(self, now_s: float) -> None:
        self.expires_at = now_s + self.session_s

    def join_again(self, request: JoinRequest, now_s: float) -> None:
        self.joins = request.caller
        self.protocols = request.protocols
        self.session_s, self.rebalance_s = request.session_s, _rebalance_s(request)
        self.client_id, self.client_host = request.client_id, request.client_host
        self.seen(now_s)

    def metadata(self, protocol: str) -> bytes:
        return dict(self.protocols).get(protocol, b"")


def new_member(member_id: str, request: JoinRequest, now_s: float) -> GroupMember:
    return GroupMember(
        member_id,
        request.instance_id,
        request.client_id,
        request.client_host,
        request.session_s,
        _rebalance_s(request),
        request.protocols,
        now_s + request.session_s,
        joins=request.caller,
    )


def offered_bytes(request: JoinRequest) -> int:
    names = (request.protocol_type, request.new_id, request.client_id)
    return sum(map(len, names)) + _size_bytes(request.protocols)


def _size_bytes(protocols: Iterable[tuple[str, bytes]]) -> int:
    return sum(len(name) + len(data) for name, data in protocols)


def _rebalance_s(request: JoinRequest) -> float:
    return max(REBALANCE_MIN_S, min(request.rebalance_s, REBALANCE_MAX_S))


def common_protocols(offers: Sequence[tuple[tuple[str, bytes], ...]]) -> list[str]:
    """Returns the protocols that all members support, in the first member's order of preference."""
    first, *others = offers
    common = {name for name, _ in first}.intersection(*map(dict, others))
    return [name for name, _ in first if name in common]
