"""A broker's refusal inside the client, and its conversion to a public error."""

from __future__ import annotations

from collections.abc import Mapping

from magnetar.client.errors import (
    AlreadyExists,
    ClientClosed,
    ClusterUnavailable,
    ConsumerBusy,
    InvalidArgument,
    LedgerNotFound,
    MagnetarError,
    MessageTooLarge,
    NotAuthenticated,
    NotAuthorized,
    OrderRefused,
    ProducerFenced,
    QuotaExceeded,
    RetriableError,
    SchemaMismatch,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.v1 import common_pb2

INVALID_ARGUMENT = common_pb2.ERROR_REASON_INVALID_ARGUMENT
NOT_OWNER = common_pb2.ERROR_REASON_NOT_OWNER
WRONG_SHARD = common_pb2.ERROR_REASON_WRONG_SHARD
OUT_OF_ORDER = common_pb2.ERROR_REASON_OUT_OF_ORDER
UNAVAILABLE = common_pb2.ERROR_REASON_UNAVAILABLE
REFUSED = common_pb2.ERROR_REASON_REFUSED
UNSUPPORTED = common_pb2.ERROR_REASON_UNSUPPORTED_VERSION
UNAUTHENTICATED = common_pb2.ERROR_REASON_UNAUTHENTICATED
QUOTA_EXCEEDED = common_pb2.ERROR_REASON_QUOTA_EXCEEDED
PROTOCOL_VIOLATION = common_pb2.ERROR_REASON_PROTOCOL_VIOLATION

_PUBLIC: Mapping[int, type[MagnetarError]] = {
    common_pb2.ERROR_REASON_MALFORMED: InvalidArgument,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: InvalidArgument,
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: TopicNotFound,
    common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND: SubscriptionNotFound,
    common_pb2.ERROR_REASON_LEDGER_NOT_FOUND: LedgerNotFound,
    common_pb2.ERROR_REASON_ALREADY_EXISTS: AlreadyExists,
    common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE: MessageTooLarge,
    common_pb2.ERROR_REASON_PRODUCER_FENCED: ProducerFenced,
    common_pb2.ERROR_REASON_CONSUMER_BUSY: ConsumerBusy,
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: NotAuthorized,
    common_pb2.ERROR_REASON_UNAUTHENTICATED: NotAuthenticated,
    common_pb2.ERROR_REASON_UNSUPPORTED_VERSION: MagnetarError,
    common_pb2.ERROR_REASON_OFFSET_TRIMMED: InvalidArgument,
    common_pb2.ERROR_REASON_REFUSED: OrderRefused,
    common_pb2.ERROR_REASON_SCHEMA_MISMATCH: SchemaMismatch,
}
"""Final reasons. For every other reason the client reconnects, asks for the owner, or waits."""

OF_ONE_BATCH = frozenset(
    {
        common_pb2.ERROR_REASON_MALFORMED,
        common_pb2.ERROR_REASON_INVALID_ARGUMENT,
        common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
    }
)
"""Reasons that reject only one batch, if the answer names it, and not its producer."""


class BrokerError(Exception):
    """A broker refused, or did not answer: `reason` decides what the client does.

    owner          address of the broker that serves the shard; empty: not known
    retry_after_s  how long the broker asks to wait
    silence        the broker did not answer in time
    no_broker      something else than a broker answers at this address
    hung_up        the server closed the connection before it answered, or could not prove who it is
    one_batch      it rejects one known batch, and nothing else
    """

    def __init__(
        self,
        reason: common_pb2.ErrorReason,
        message: str,
        *,
        owner: str = "",
        retry_after_s: float = 0.0,
        silence: bool = False,
        no_broker: bool = False,
        hung_up: bool = False,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.owner = owner
        self.retry_after_s = retry_after_s
        self.silence = silence
        self.no_broker = no_broker
        self.hung_up = hung_up
        self.one_batch = False

    @classmethod
    def of(cls, error: common_pb2.Error) -> BrokerError:
        return cls(error.reason, error.message, owner=error.owner, retry_after_s=error.retry_after_ms / 1000.0)

    @property
    def final(self) -> bool:
        """Another attempt would be refused, too."""
        return self.reason in _PUBLIC

    def public(self) -> MagnetarError:
        """The error that users see."""
        kind = _PUBLIC.get(self.reason)
        if kind is not None:
            return kind(self.message)
        if self.reason == QUOTA_EXCEEDED:
            return QuotaExceeded(self.message)
        if self.reason == UNAVAILABLE:
            return ClusterUnavailable(self.message)
        return RetriableError(self.message)


class ClientEnded(BrokerError):
    """The client was closed while this was under way."""

    def __init__(self) -> None:
        super().__init__(UNAVAILABLE, "the client was closed meanwhile: connect again")

    @property
    def final(self) -> bool:
        return True

    def public(self) -> MagnetarError:
        return ClientClosed(self.message)


def unavailable(message: str) -> BrokerError:
    """No broker answered, or the connection broke."""
    return BrokerError(UNAVAILABLE, message)
