"""The blocking transaction."""

from collections.abc import (
    Iterable,
    Mapping,
    Sequence,
)
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from magnetar.client import producer as aio_producer
from magnetar.client import transaction as aio_transaction
from magnetar.client._core.text_forms import Duration
from magnetar.client._producer.validation import Key
from magnetar.client.errors import (
    InvalidArgument,
)
from magnetar.client.message import Message, MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.schema import SentT
from magnetar.client.sync._facade import Facade, OnlyBlocking
from magnetar.client.sync._producer import Sender


class Transaction(Facade[aio_transaction.Transaction], OnlyBlocking):
    """Sends and acknowledges messages atomically. Create it with `Client.transaction`, and use it with `with`.

    Use a transaction in one thread at a time. See `magnetar.client.Transaction`.
    """

    def __enter__(self) -> Self:
        self._portal().check()
        self._inner._begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._portal()
        if kind is None or not (portal.stopped or portal.inherited):
            portal.run(self._inner.__aexit__(kind, error, traceback))

    def send(
        self,
        producer: Sender[SentT],
        payload: SentT | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: None = None,
    ) -> None:
        """Adds a message that is published if the transaction commits. See `magnetar.client.Transaction.send`."""
        self._inner.send(
            _inner_of(producer),
            payload,
            key=key,
            properties=properties,
            event_time=event_time,
            deliver_at=deliver_at,
            deliver_after=deliver_after,
            idempotency_key=idempotency_key,
        )

    def send_many(
        self,
        producer: Sender[SentT],
        payloads: Iterable[SentT | Mapping[str, Any]],
        keys: Iterable[Key | None] | None = None,
    ) -> None:
        """Adds many messages. See `magnetar.client.Transaction.send_many`."""
        self._inner.send_many(_inner_of(producer), payloads, keys)

    def delete(
        self,
        producer: Sender[Any],
        key: Key,
        *,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
    ) -> None:
        """Adds a tombstone. See `magnetar.client.Transaction.delete`."""
        self._inner.delete(_inner_of(producer), key, properties=properties, event_time=event_time)

    def ack(self, messages: Message[Any] | MessageBatch[Any]) -> None:
        """Adds messages that are acknowledged if the transaction commits. See `magnetar.client.Transaction.ack`."""
        self._portal().post(partial(self._inner._acks.add, *self._inner._checked_ack(messages)))

    @property
    def ids(self) -> Sequence[MessageId]:
        """The ids of the published messages, after the commit. See `magnetar.client.Transaction.ids`."""
        return self._inner.ids


def _inner_of(producer: Sender[Any]) -> aio_producer.Producer[Any]:
    if not isinstance(producer, Sender):
        raise InvalidArgument("the first argument must be a producer of the transaction's own client")
    return producer._async_producer()
