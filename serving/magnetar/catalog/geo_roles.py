"""Decides which clients a cluster serves in a replicated namespace, given its role.

The standby refuses a client for good. During a switch the primary only asks the client to wait, because the switch may
still be undone.
"""

from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer, GeoPhase
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2

SWITCH_RETRY_MS = 200


class WrongRole(RpcError):
    """This cluster is the standby, or is about to become the standby."""


class NotPrimary(WrongRole):
    """This cluster is the standby, and only the primary serves the request.

    Attributes:
        primary: The addresses of the primary's brokers, or an empty string if they are not known.
    """

    def __init__(self, message: str, primary: str) -> None:
        super().__init__(common_pb2.ERROR_REASON_NOT_PRIMARY, message)
        self.primary = primary

    def to_error(self) -> common_pb2.Error:
        error = super().to_error()
        error.primary = self.primary
        return error


def producer_refusal(
    record: GeoNamespace, peer: GeoPeer | None, topic: str, *, is_scheduler: bool = False
) -> RpcError | None:
    """Returns the error for a producer of a replicated topic, or None if it may publish.

    Args:
        is_scheduler: Whether the producer publishes scheduled messages that are due. It may finish during a switch.
    """
    if record.mode is GeoMode.ACTIVE_ACTIVE or (is_scheduler and record.is_primary):
        return None
    return role_refusal(record, peer, "accept messages", f"topic=`{topic}`")


def consumer_refusal(record: GeoNamespace, peer: GeoPeer | None, topic: str, subscription: str) -> RpcError | None:
    """Returns the error for a consumer of a replicated subscription, or None if it may consume."""
    details = f"topic=`{topic}` subscription=`{subscription}`"
    return role_refusal(record, peer, "serve replicated subscriptions", details)


def role_refusal(record: GeoNamespace, peer: GeoPeer | None, action: str, details: str) -> RpcError | None:
    """Returns the error for a request that only the primary serves, or None if this cluster serves it now.

    Args:
        action: Completes the sentence "this cluster does not ...".
        details: The subject of the request, as key=`value` pairs.
    """
    if record.is_restored:
        return NotPrimary(
            f"this cluster was restored or copied, so it does not {action}: {choice_of_copy(record)} ({details})",
            "" if peer is None else peer.address,
        )
    if not record.is_primary:
        address = "" if peer is None else peer.address
        where = f"primary=`{record.peer}`" + (f" address=`{address}`" if address else "")
        return NotPrimary(
            f"this cluster is the standby of the namespace, so it does not {action}: connect to the primary, or run "
            f"`magnetar geo failover {record.namespace}` here if the primary is lost ({details} {where})",
            address,
        )
    if record.phase is GeoPhase.DRAINING:
        return WrongRole(
            common_pb2.ERROR_REASON_UNAVAILABLE,
            f"the namespace is switching to another primary, so this cluster does not {action} now: try again "
            f"({details} peer=`{record.peer}`)",
            retry_after_ms=SWITCH_RETRY_MS,
        )
    return None


def choice_of_copy(record: GeoNamespace) -> str:
    """Returns the remedy for a namespace that has no primary after a restore."""
    return f"run `magnetar geo failover {record.namespace}` at the cluster whose copy you keep"
