"""The call metadata with which a caller names the broker that it means, and with which a broker names itself.

An address is not an identity: a tunnel, a load balancer or an old DNS record can lead it to another server. The check
travels with the call, so that it costs no round trip, and the wrong server rejects the call before acting on it.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import TypeAlias

from google.protobuf.message import DecodeError, Message

from magnetar.v1.common_pb2 import BrokerIdentity, CallTarget

CallMetadata: TypeAlias = tuple[tuple[str, str | bytes], ...]

TARGET_KEY = "magnetar-target-bin"
IDENTITY_KEY = "magnetar-identity-bin"

OWNER_METHODS = frozenset(
    {
        "/magnetar.v1.BrokerService/Produce",
        "/magnetar.v1.BrokerService/Consume",
        "/magnetar.v1.TransactionService/InitTransaction",
        "/magnetar.v1.TransactionService/EndTransaction",
    }
)
"""The methods of clients that only the owner of a shard can serve."""

PROBE_METHOD = "/grpc.health.v1.Health/Check"
"""Shows whether a broker can be reached. Brokers of all versions respond to an empty request."""

RELAYED_METHODS = OWNER_METHODS | {
    PROBE_METHOD,
    "/magnetar.v1.BrokerService/Resolve",
    "/magnetar.v1.BrokerService/FollowLayouts",
}
"""The methods that a broker relays. Clients use the last two to get one particular broker's view of the owners."""


def target_metadata(target: CallTarget) -> CallMetadata:
    return ((TARGET_KEY, target.SerializeToString()),)


def target_of(metadata: Iterable[tuple[str, str | bytes]] | None) -> CallTarget | None:
    """Returns the target in a call's metadata, or None if the caller names none."""
    return _find(metadata, TARGET_KEY, CallTarget)


def identity_metadata(identity: BrokerIdentity) -> CallMetadata:
    return ((IDENTITY_KEY, identity.SerializeToString()),)


def identity_of(metadata: Iterable[tuple[str, str | bytes]] | None) -> BrokerIdentity | None:
    """Returns the identity in a response's trailing metadata, or None if the server names none."""
    return _find(metadata, IDENTITY_KEY, BrokerIdentity)


def _find[MessageT: Message](
    metadata: Iterable[tuple[str, str | bytes]] | None, wanted: str, kind: type[MessageT]
) -> MessageT | None:
    for key, value in metadata or ():
        if key == wanted and isinstance(value, bytes):
            with suppress(DecodeError):
                return kind.FromString(value)
    return None
