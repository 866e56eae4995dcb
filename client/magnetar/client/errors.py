"""The client library's exceptions, with the action to take for each.

    MagnetarError
    ├── RetriableError            the cluster could not complete the request in time: try again later
    │   ├── ClusterUnavailable    no broker responded or confirmed in time: a message may or may not be stored
    │   ├── QuotaExceeded         consumers are too far behind: add consumers, or raise the topic's quota
    │   └── TransactionAborted    the transaction has no effect: run it again
    │       └── TransactionConflict   a message can no longer be acknowledged: receive the next message
    ├── TransactionUnknown        the client did not learn whether the transaction was committed or aborted
    ├── InvalidArgument           an argument is invalid: correct the call (also a ValueError)
    │   └── IdempotencyKeyReused  the key was used for another payload: give each message its own key
    ├── MessageTooLarge           split the message into smaller messages
    ├── PartlyStored              the broker refused only some messages of a call: see `ids` and `errors`
    ├── QueueFull                 await receipts, or use `send`, which waits for capacity
    ├── RequestFailed             the job of a request has become a dead letter: see `reason`
    ├── TopicNotFound
    ├── SubscriptionNotFound
    ├── LedgerNotFound
    ├── AlreadyExists
    ├── NotAuthorized             no grant permits the client to do this
    │   └── NotAuthenticated      the client's token or certificate is invalid or has expired
    ├── OperationRefused              an admin request is not possible now: the message says why, and what to change
    ├── SchemaMismatch            a value or a schema is incompatible: the message names the field
    ├── ArchiveDamaged            an archived object is missing or damaged: the message names it
    ├── ProducerFenced            a newer producer has the same name: stop this producer
    ├── NotPrimary                this cluster is the standby of a replicated namespace: connect to the primary
    ├── EndOfTopic                a reader with stop=LATEST has delivered all messages
    ├── ConsumerStopped           `stop` was called
    ├── ConsumerBusy              the subscription has a different type, filter or `key_ordered`: use another name
    └── ClientClosed              closed, not entered with `async with`, or used in another event loop or process

The client retries automatically until its `timeout` expires, so a RetriableError means that those retries failed.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from magnetar.client.message_id import MessageId


class MagnetarError(Exception):
    """Base class of this library's exceptions. When a caller's own `timeout` expires, TimeoutError is raised instead.

    Attributes:
        ids: For errors from `send_many`, the id of each message in order, or None for a message that was not confirmed.
            Empty for other errors.
        errors: Like `ids`, but the error of each message, or None for a message that is stored.
    """

    ids: Sequence[MessageId | None] = ()
    errors: Sequence[MagnetarError | None] = ()

    def again(self) -> Self:
        """Returns a copy of this error. Each message of a failed batch raises its own copy, with its own traceback."""
        return type(self)(*self.args)


class RetriableError(MagnetarError):
    """A temporary condition prevented the request from completing within the client's timeout. Try again later."""


class ClusterUnavailable(RetriableError):
    """No broker responded in time. A message that was being sent may or may not be stored."""


class QuotaExceeded(RetriableError):
    """The producer was blocked by a quota for longer than the client's timeout.

    Either a subscription of the topic is too far behind, or too many scheduled messages are waiting for their delivery
    time. A message that was being sent may or may not be stored.
    """


class TransactionAborted(RetriableError):
    """The transaction has no effect, and never will. The messages that it acknowledged are delivered again."""


class TransactionConflict(TransactionAborted):
    """The transaction was aborted because it could not acknowledge a message.

    The message was already acknowledged, another transaction was acknowledging it, or the subscription was
    repositioned.
    """


class TransactionUnknown(MagnetarError):
    """The client did not learn the outcome of a commit in time. The transaction commits or aborts as a whole."""


class InvalidArgument(MagnetarError, ValueError):
    """An argument is invalid. The call had no effect."""


class IdempotencyKeyReused(InvalidArgument):
    """A message was not stored, because its idempotency key belongs to another payload or to a cancelled message.

    Attributes:
        first_id: The id of the message that has the key.
    """

    def __init__(self, message: str, first_id: "MessageId | None" = None) -> None:
        super().__init__(message)
        self.first_id = first_id

    def again(self) -> Self:
        return type(self)(self.args[0], self.first_id)


class MessageTooLarge(MagnetarError):
    """A message's payload, key and properties exceed the topic's limit, 5 MiB by default. Nothing was stored."""


class PartlyStored(MagnetarError):
    """The broker refused some messages of a `send_many` call, and others are or may be stored.

    The producer validates a call before it sends anything, so this happens if the topic's rules have just changed, or
    if the broker is too old to report them. Repeating the whole call would store messages twice.
    """


class QueueFull(MagnetarError):
    """`send_nowait` rejected the message because the unconfirmed messages have reached `max_pending_bytes`."""


class RequestFailed(MagnetarError):
    """The job of a request has become a dead letter, so no reply will follow.

    Attributes:
        reason: The reason of the dead letter, such as the type and text of the handler's last exception.
    """

    def __init__(self, message: str = "", reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason

    def again(self) -> Self:
        return type(self)(str(self), self.reason)


class TopicNotFound(MagnetarError):
    """The topic does not exist."""


class SubscriptionNotFound(MagnetarError):
    """The subscription does not exist."""


class LedgerNotFound(MagnetarError):
    """The ledger does not exist."""


class AlreadyExists(MagnetarError):
    """The name is in use."""


class NotAuthorized(MagnetarError):
    """The client is not allowed to do this."""


class NotAuthenticated(NotAuthorized):
    """The cluster does not accept, or no longer accepts, the client's token or certificate."""


class OperationRefused(MagnetarError):
    """An administrative change is not possible in the cluster's present state. Nothing was changed."""


class SchemaMismatch(MagnetarError):
    """A value does not match its schema, or a schema is incompatible with the topic's earlier schemas."""


class ArchiveDamaged(MagnetarError):
    """An object in the topic's archive is missing or damaged.

    Consumers cannot read past it until an operator repairs it or accepts the loss.
    """


class ProducerFenced(MagnetarError):
    """A newer producer has this name, or another producer has exclusive access to the topic.

    Messages that were not confirmed may or may not be stored.
    """


class NotPrimary(MagnetarError):
    """The namespace is replicated, and this cluster is its standby. Create a new client for the primary.

    The refused request had no effect. If a producer had other messages in flight, the error says that these may or may
    not be stored. An acknowledgement that fails with this error can be stored only if the connection broke while the
    acknowledgement was in flight.

    Attributes:
        address: The comma-separated addresses of the primary's brokers, or an empty string if they are not known.
    """

    def __init__(self, message: str = "", address: str = "") -> None:
        super().__init__(message)
        self.address = address

    def again(self) -> Self:
        return type(self)(str(self), self.address)


class ConsumerBusy(MagnetarError):
    """The subscription has a different type or filter, or its consumers use a different `key_ordered` setting."""


class EndOfTopic(MagnetarError):
    """A reader with `stop=LATEST` has delivered all messages. Only `receive` raises this; iteration simply ends."""


class ConsumerStopped(MagnetarError):
    """The consumer was stopped and delivers no more messages. Only `receive` raises this; iteration simply ends."""


class ClientClosed(MagnetarError):
    """The client, producer or consumer cannot be used.

    It is closed, was not entered with `async with` or `with`, or belongs to another event loop, thread or process. This
    error is also raised if the process was forked while a client was open, in which case no client can connect.
    """
