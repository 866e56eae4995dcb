"""The errors of this library, by what to do about them.

    MagnetarError
    ├── RetriableError            the cluster could not do it in time: try again later
    │   ├── ClusterUnavailable    no broker answered or confirmed in time: a message may or may not be stored
    │   └── QuotaExceeded         consumers are too far behind: add some, or raise the topic's quota
    ├── InvalidArgument           an argument is wrong: correct the call (also a ValueError)
    ├── MessageTooLarge           divide the message
    ├── QueueFull                 await receipts, or use `send`, which waits for room
    ├── TopicNotFound
    ├── SubscriptionNotFound
    ├── LedgerNotFound
    ├── AlreadyExists
    ├── NotAuthorized             no grant allows this to the client
    │   └── NotAuthenticated      its token or certificate is not valid, or has ended
    ├── OrderRefused              not possible now: the message says why, and what to change
    ├── SchemaMismatch            a value or a schema does not fit: the message names the field
    ├── ProducerFenced            a newer producer has this name: stop this one
    ├── EndOfTopic                a reader with stop=LATEST has delivered everything
    ├── ConsumerStopped           `stop` was called
    ├── ConsumerBusy              the subscription has another type, or another `key_ordered`: use another name
    └── ClientClosed              closed, not entered with `async with`, or of another event loop or process

The client itself retries until its `timeout`, so a RetriableError means that this was not enough.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from magnetar.client.message_id import MessageId


class MagnetarError(Exception):
    """Base of all errors of this library. A wait with a `timeout` of the caller raises TimeoutError instead.

    ids   from `send_many`: the id of each message in order, None if it was not confirmed; otherwise empty
    """

    ids: Sequence[MessageId | None] = ()

    def again(self) -> Self:
        """A copy. One failure is raised for each message of a batch, each time with its own traceback."""
        return type(self)(*self.args)


class RetriableError(MagnetarError):
    """Not possible within the client's timeout, for a reason that passes. Try again later."""


class ClusterUnavailable(RetriableError):
    """No broker answered in time. A message that was being sent may or may not be stored."""


class QuotaExceeded(RetriableError):
    """Producers had to wait longer than the client's timeout, because a subscription of the topic is too far behind, or
    too many messages wait for their time. A message that was being sent may or may not be stored."""


class InvalidArgument(MagnetarError, ValueError):
    """An argument is wrong. Nothing was done."""


class MessageTooLarge(MagnetarError):
    """Payload, key and properties of a message are more than 5 MiB together. Nothing was sent."""


class QueueFull(MagnetarError):
    """`max_pending_bytes` are unconfirmed, so `send_nowait` did not accept the message."""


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
    """The cluster does not accept the client's token or certificate, or not any longer."""


class OrderRefused(MagnetarError):
    """An administrative change is not possible in the cluster's present state. Nothing was changed."""


OperationRefused = OrderRefused
"""The preferred name of `OrderRefused`, which has nothing to do with the order of messages."""


class SchemaMismatch(MagnetarError):
    """A value does not fit its schema, or a schema does not fit the earlier ones of its topic."""


class ProducerFenced(MagnetarError):
    """A newer producer has this name. Messages that were not confirmed may or may not be stored."""


class ConsumerBusy(MagnetarError):
    """The subscription has another type, or its consumers use another `key_ordered`."""


class EndOfTopic(MagnetarError):
    """A reader with `stop=LATEST` has delivered everything. Only `receive` raises this: iteration ends."""


class ConsumerStopped(MagnetarError):
    """The consumer was stopped, and delivers nothing more. Only `receive` raises this: iteration ends."""


class ClientClosed(MagnetarError):
    """The client, producer or consumer is closed, was not entered with `async with` or `with`, or is of another event
    loop, thread or process. Or no client can connect in this process, as it was forked while one was open."""
