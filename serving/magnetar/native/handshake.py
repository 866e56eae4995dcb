"""The first exchange of a stream: client and broker agree on a protocol version."""

from magnetar.broker_api.api import BrokerApi
from magnetar.node.rpc import RpcError, ServerStream
from magnetar.rpc.channel import MESSAGE_BYTES_MAX
from magnetar.rpc.version import too_old
from magnetar.v1 import common_pb2

PROTOCOL_MIN = 2
PROTOCOL_MAX = 2

CLIENT_FEATURE = "large-messages"
"""The last feature that clients have added. A client that names it has all the others."""
BROKER_FEATURES = ("delivery",)
"""Clients up to 0.6.0 delay no messages unless the broker names this feature."""

PRODUCER_CHANGES_MAX = 256
"""The maximum number of producers that one frame opens or closes."""


def handshake(hello: common_pb2.Hello, stream: ServerStream, broker: BrokerApi) -> common_pb2.HelloReply:
    """Returns the reply to a client's Hello, selecting the newest protocol version that both sides support.

    Raises RpcError(UNSUPPORTED_VERSION).
    """
    offered = (hello.protocol_min, hello.protocol_max)
    problem = too_old("client", offered, "broker", (PROTOCOL_MIN, PROTOCOL_MAX))
    if problem:
        raise RpcError(common_pb2.ERROR_REASON_UNSUPPORTED_VERSION, problem)
    if CLIENT_FEATURE not in hello.features:
        raise RpcError(
            common_pb2.ERROR_REASON_UNSUPPORTED_VERSION,
            "this client is older than 0.5.0, which the broker no longer supports: upgrade the client",
        )
    return common_pb2.HelloReply(
        protocol=min(hello.protocol_max, PROTOCOL_MAX),
        features=BROKER_FEATURES,
        node_id=broker.settings.id,
        cluster=broker.settings.cluster,
        cluster_id=stream.cluster_id,
        max_message_bytes=broker.publishing.max_message_bytes,
        max_frame_bytes=MESSAGE_BYTES_MAX,
        address=stream.address_for(broker.lookup.own_address()),
        max_producer_changes=PRODUCER_CHANGES_MAX,
        grants_turns=True,
    )


def violation(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_PROTOCOL_VIOLATION, message)
