"""The error codes of Pulsar's protocol, and the responses that carry them."""

from enum import IntEnum
from typing import Any

from magnetar.catalog.errors import rpc_error_of
from magnetar.pulsar.protocol.frames import frame
from magnetar.v1 import common_pb2
from magnetar.wire.pulsar import commands_pb2 as pb

NO_TRANSACTIONS = "Pulsar's transactions are not supported: create the client without transactions"


class ErrorCode(IntEnum):
    """Clients repeat a request after UNKNOWN, NOT_READY and TOO_MANY_REQUESTS until it times out."""

    UNKNOWN = 0
    STORAGE_FAILED = 2
    NOT_AUTHENTICATED = 3
    NOT_AUTHORIZED = 4
    CONSUMER_BUSY = 5
    NOT_READY = 6
    QUOTA_HOLDS = 7
    WRONG_CHECKSUM = 9
    UNSUPPORTED_VERSION = 10
    TOPIC_NOT_FOUND = 11
    SUBSCRIPTION_NOT_FOUND = 12
    CONSUMER_NOT_FOUND = 13
    TOO_MANY_REQUESTS = 14
    PRODUCER_BUSY = 16
    INCOMPATIBLE_SCHEMA = 18
    NOT_ALLOWED = 22
    PRODUCER_FENCED = 25


_CODES = {
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: ErrorCode.TOPIC_NOT_FOUND,
    common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND: ErrorCode.SUBSCRIPTION_NOT_FOUND,
    common_pb2.ERROR_REASON_NOT_OWNER: ErrorCode.NOT_READY,
    common_pb2.ERROR_REASON_WRONG_SHARD: ErrorCode.NOT_READY,
    common_pb2.ERROR_REASON_UNAVAILABLE: ErrorCode.NOT_READY,
    common_pb2.ERROR_REASON_INTERNAL: ErrorCode.UNKNOWN,
    common_pb2.ERROR_REASON_CONSUMER_BUSY: ErrorCode.CONSUMER_BUSY,
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: ErrorCode.NOT_AUTHORIZED,
    common_pb2.ERROR_REASON_UNAUTHENTICATED: ErrorCode.NOT_AUTHENTICATED,
    common_pb2.ERROR_REASON_QUOTA_EXCEEDED: ErrorCode.QUOTA_HOLDS,
    common_pb2.ERROR_REASON_SCHEMA_MISMATCH: ErrorCode.INCOMPATIBLE_SCHEMA,
    common_pb2.ERROR_REASON_PRODUCER_FENCED: ErrorCode.PRODUCER_FENCED,
}

_RESPONSES: dict[str, tuple[str, Any, dict[str, Any]]] = {
    "count_partitions": ("partition_count", pb.PartitionCount, {"has_failed": True}),
    "find_owner": ("owner", pb.Owner, {"outcome": pb.Owner.FAILED}),
    "get_consumer_stats": ("consumer_stats", pb.ConsumerStats, {}),
    "get_schema": ("schema_found", pb.SchemaFound, {}),
    "register_schema": ("schema_registered", pb.SchemaRegistered, {}),
    "open_coordinator": ("coordinator_refused", pb.Failed, {}),
    "begin_transaction": ("transaction_refused", pb.TransactionRefused, {}),
}
"""The requests that fail with a response of their own, and its fixed fields. The others get `Failed`."""


class Refusal(Exception):
    """The broker does not carry out a request. The client shows the reason, or logs it."""

    def __init__(self, reason: str, code: ErrorCode = ErrorCode.NOT_ALLOWED) -> None:
        super().__init__(reason)
        self.reason = reason
        self.code = code


def refusal_of(error: Exception) -> Refusal | None:
    """Returns what a client is told about an error, or None if the error is a bug."""
    if isinstance(error, Refusal):
        return error
    known = rpc_error_of(error)
    if known is not None and known.reason == common_pb2.ERROR_REASON_NOT_OWNER:
        # Without these words, the C++ client closes the connection, which its other producers and consumers share.
        return Refusal(f"Failed to acquire ownership: {known.message}", ErrorCode.NOT_READY)
    return None if known is None else Refusal(known.message, _CODES.get(known.reason, ErrorCode.NOT_ALLOWED))


def failure_frame(name: str, request: Any, refusal: Refusal) -> bytes | None:
    """Returns the response to a refused command, or None if the client expects no response."""
    if not hasattr(request, "request_id") or not request.HasField("request_id"):
        return None
    response, message, fixed = _RESPONSES.get(name, ("failed", pb.Failed, {}))
    if name == "ack":
        response, message, fixed = "ack_result", pb.AckResult, {"consumer_id": request.consumer_id}
    return frame(response, message(request_id=request.request_id, code=refusal.code, reason=refusal.reason, **fixed))
