"""The gateway's errors, and the HTTP status and gRPC status of every error.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from typing import NamedTuple

from magnetar.client import errors
from magnetar.client._tooling.connections import NoBroker
from magnetar.client._tooling.consumers import TooManyLeases
from magnetar.client.errors import MagnetarError, RetriableError

SHOWN_CHARACTERS_MAX = 60


class RequestTooLarge(errors.MessageTooLarge):
    """A gRPC request exceeds its limit. It gets the status that gRPC itself uses for that."""


class Overloaded(RetriableError):
    """A limit of the gateway was reached. The request had no effect."""


class Stopping(RetriableError):
    """The gateway is shutting down."""

    def __init__(self) -> None:
        super().__init__("the gateway is shutting down: try again")


class Stalled(MagnetarError):
    """The caller took too long to send a request or to read a response."""


class UnsupportedBody(MagnetarError):
    """The request body is compressed."""


class Status(NamedTuple):
    """How an error is reported: its code in JSON and in metrics, its HTTP status, and the name of its gRPC status."""

    code: str
    http: int
    grpc: str


INTERNAL = Status("internal", 500, "INTERNAL")

STATUSES: Mapping[type[BaseException], Status] = {
    errors.InvalidArgument: Status("invalid_argument", 400, "INVALID_ARGUMENT"),
    errors.NotAuthenticated: Status("not_authenticated", 401, "UNAUTHENTICATED"),
    errors.NotAuthorized: Status("not_authorized", 403, "PERMISSION_DENIED"),
    errors.TopicNotFound: Status("topic_not_found", 404, "NOT_FOUND"),
    errors.SubscriptionNotFound: Status("subscription_not_found", 404, "NOT_FOUND"),
    Stalled: Status("stalled", 408, "DEADLINE_EXCEEDED"),
    errors.ConsumerBusy: Status("wrong_subscription_type", 409, "FAILED_PRECONDITION"),
    errors.OperationRefused: Status("refused", 409, "FAILED_PRECONDITION"),
    errors.PartlyStored: Status("partly_stored", 409, "FAILED_PRECONDITION"),
    errors.ProducerFenced: Status("producer_fenced", 409, "ABORTED"),
    errors.NotPrimary: Status("not_primary", 409, "FAILED_PRECONDITION"),
    RequestTooLarge: Status("too_large", 413, "RESOURCE_EXHAUSTED"),
    errors.MessageTooLarge: Status("too_large", 413, "INVALID_ARGUMENT"),
    UnsupportedBody: Status("unsupported_body", 415, "INVALID_ARGUMENT"),
    errors.IdempotencyKeyReused: Status("idempotency_key_reused", 422, "FAILED_PRECONDITION"),
    Overloaded: Status("overloaded", 429, "RESOURCE_EXHAUSTED"),
    TooManyLeases: Status("overloaded", 429, "RESOURCE_EXHAUSTED"),
    errors.QuotaExceeded: Status("quota_exceeded", 429, "RESOURCE_EXHAUSTED"),
    errors.ArchiveDamaged: Status("archive_damaged", 500, "DATA_LOSS"),
    # The gateway's own settings are wrong. The status must not be 400, because the caller would then discard a valid
    # message.
    NoBroker: Status("unavailable", 503, "UNAVAILABLE"),
    errors.ClientClosed: Status("unavailable", 503, "UNAVAILABLE"),
    errors.RetriableError: Status("unavailable", 503, "UNAVAILABLE"),
}


def status_of(error: BaseException) -> Status:
    return next((STATUSES[kind] for kind in type(error).__mro__ if kind in STATUSES), INTERNAL)


def for_caller(error: Exception, *, has_token: bool) -> tuple[Status, str]:
    """Returns the status and the message with which an error is reported to the caller."""
    if not isinstance(error, MagnetarError):
        return INTERNAL, "internal error: see the gateway's log"
    if isinstance(error, NoBroker):
        return status_of(error), f"the gateway's --server or --ca does not match the cluster: {error}"
    if isinstance(error, errors.NotAuthorized) and not has_token:
        error = errors.NotAuthenticated("the request has no token: send `Authorization: Bearer TOKEN`")
    return status_of(error), str(error)


def shown(text: str) -> str:
    """Returns a caller's text as a short printable line, for an error message."""
    return ascii(text[:SHOWN_CHARACTERS_MAX])[1:-1] + ("..." if len(text) > SHOWN_CHARACTERS_MAX else "")
