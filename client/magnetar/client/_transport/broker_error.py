"""The client's internal representation of broker errors, and their conversion to public errors."""

from collections.abc import Mapping, Sequence

from magnetar.client.errors import (
    AlreadyExists,
    ArchiveDamaged,
    ClientClosed,
    ClusterUnavailable,
    ConsumerBusy,
    InvalidArgument,
    LedgerNotFound,
    MagnetarError,
    MessageTooLarge,
    NotAuthenticated,
    NotAuthorized,
    NotPrimary,
    OperationRefused,
    ProducerFenced,
    QuotaExceeded,
    RetriableError,
    SchemaMismatch,
    SubscriptionNotFound,
    TopicNotFound,
    TransactionAborted,
    TransactionConflict,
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
CONNECTION_LIMIT = common_pb2.ERROR_REASON_CONNECTION_LIMIT
PROTOCOL_VIOLATION = common_pb2.ERROR_REASON_PROTOCOL_VIOLATION
REPEATED = common_pb2.ERROR_REASON_REPEATED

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
    common_pb2.ERROR_REASON_REFUSED: OperationRefused,
    common_pb2.ERROR_REASON_IDEMPOTENCY_UNSUPPORTED: OperationRefused,
    common_pb2.ERROR_REASON_SCHEMA_MISMATCH: SchemaMismatch,
    common_pb2.ERROR_REASON_ARCHIVE_DAMAGED: ArchiveDamaged,
    common_pb2.ERROR_REASON_TRANSACTION_ABORTED: TransactionAborted,
    common_pb2.ERROR_REASON_TRANSACTION_CONFLICT: TransactionConflict,
    common_pb2.ERROR_REASON_NOT_PRIMARY: NotPrimary,
}
"""The reasons that are not retried. For any other reason the client reconnects, looks up the owner, or waits."""

OF_ONE_BATCH = frozenset(
    {
        common_pb2.ERROR_REASON_MALFORMED,
        common_pb2.ERROR_REASON_INVALID_ARGUMENT,
        common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
    }
)
"""The reasons that reject only one batch, and not its producer, if the response identifies the batch."""


class BrokerError(Exception):
    """A broker rejected a request or did not respond. `reason` determines what the client does next.

    Attributes:
        owner: The address of the broker that serves the shard. Empty if unknown.
        retry_after_s: How long the broker asks the client to wait.
        silence: Whether the broker failed to respond in time.
        no_broker: Whether the server at this address is not a broker.
        hung_up: Whether the server closed the connection before responding, or could not prove its identity.
        is_response: Whether the broker for which the request was meant has sent this error.
        wrong_server: Whether another broker than the intended one has rejected the request.
        is_rerouted: Whether the client now has another path to the broker, so that it can retry at once.
        by_proxy: Whether a proxy has ended the call, presumably because of its size.
        identity: The broker that received the request, if it has named itself.
        one_batch: Whether the error rejects only one identified batch.
        primary: The addresses of the primary cluster, if the broker belongs to a standby.
        repeats: The messages of the rejected batch whose idempotency keys belong to durable messages.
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
        self.is_response = self.wrong_server = self.is_rerouted = self.by_proxy = False
        self.identity: common_pb2.BrokerIdentity | None = None
        self.one_batch = False
        self.primary = ""
        self.repeats: Sequence[common_pb2.RepeatedMessage] = ()

    @classmethod
    def of(cls, error: common_pb2.Error) -> BrokerError:
        refused = cls(error.reason, error.message, owner=error.owner, retry_after_s=error.retry_after_ms / 1000.0)
        refused.primary, refused.repeats = error.primary, error.repeats[:]
        refused.is_response = True
        return refused

    def copy(self) -> BrokerError:
        """Returns an equal error for another caller. A shared exception would collect the tracebacks of all."""
        other = type(self).__new__(type(self), *self.args)
        vars(other).update(vars(self))
        return other

    @property
    def final(self) -> bool:
        """Whether a retry would be rejected too."""
        return self.reason in _PUBLIC

    def public(self) -> MagnetarError:
        """Returns the corresponding public error."""
        kind = _PUBLIC.get(self.reason)
        if kind is NotPrimary or self.primary:
            return NotPrimary(self.message, self.primary)
        if kind is not None:
            return kind(self.message)
        if self.reason == CONNECTION_LIMIT:
            return OperationRefused(self.message)
        if self.reason == QUOTA_EXCEEDED:
            return QuotaExceeded(self.message)
        if self.reason == UNAVAILABLE:
            return ClusterUnavailable(self.message)
        return RetriableError(self.message)


class ClientEnded(BrokerError):
    """The client was closed while the request was in flight."""

    def __init__(self) -> None:
        super().__init__(UNAVAILABLE, "the client was closed during this call: connect again")

    @property
    def final(self) -> bool:
        return True

    def public(self) -> MagnetarError:
        return ClientClosed(self.message)


def unavailable(message: str) -> BrokerError:
    """Returns the error for a broker that did not respond or a connection that broke."""
    return BrokerError(UNAVAILABLE, message)


def wrong_server(message: str, address: str) -> BrokerError:
    """Returns the error for an address at which another broker than the intended one answers."""
    refused = unavailable(f"{message} (broker=`{address}`)")
    refused.wrong_server = True
    return refused


class TasksCancelled(ClientEnded):
    """Code outside the client has cancelled the task of a shard connection."""

    def public(self) -> ClientClosed:
        return ClientClosed(
            "the program has cancelled the client's background tasks, for example through asyncio.all_tasks(): close "
            "the client before cancelling all tasks, and connect again afterwards"
        )
