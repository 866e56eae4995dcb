"""The first exchange of a stream: client and broker agree on a protocol version."""

from __future__ import annotations

from collections.abc import Iterable

from magnetar.node.rpc import RpcError
from magnetar.rpc.channel import MESSAGE_BYTES_MAX
from magnetar.rpc.version import too_old
from magnetar.v1 import common_pb2

PROTOCOL_MIN = 2
PROTOCOL_MAX = 2


def handshake(
    hello: common_pb2.Hello,
    *,
    node_id: str,
    cluster: str,
    max_message_bytes: int,
    address: str = "",
    features: Iterable[str] = (),
) -> common_pb2.HelloReply:
    """Returns the reply to a client's Hello, selecting the newest protocol version that both sides support.

    `features` are the features that clients may use only because the cluster's feature level allows them. Raises
    RpcError(UNSUPPORTED_VERSION).
    """
    offered = (hello.protocol_min, hello.protocol_max)
    problem = too_old("client", offered, "broker", (PROTOCOL_MIN, PROTOCOL_MAX))
    if problem:
        raise RpcError(common_pb2.ERROR_REASON_UNSUPPORTED_VERSION, problem)
    return common_pb2.HelloReply(
        protocol=min(hello.protocol_max, PROTOCOL_MAX),
        features=features,
        node_id=node_id,
        cluster=cluster,
        max_message_bytes=max_message_bytes,
        max_frame_bytes=MESSAGE_BYTES_MAX,
        address=address,
    )
