"""An outbox that uses the current thread's database connection."""

from collections.abc import Mapping
from typing import Any, Generic

from asgiref.sync import sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections

from magnetar.client.schema import SchemaOf, SentT
from magnetar.integrations import outbox
from magnetar.integrations.django._sqlite import outbox_aliases


class Outbox(Generic[SentT]):  # noqa: UP046
    """Sends messages to one topic as part of Django's transactions. `manage.py magnetar_relay` publishes them.

    Args:
        topic: The topic name.
        schema: See `magnetar.client.Client.producer`.
        using: The alias of the database.
    """

    def __init__(self, topic: str, *, schema: SchemaOf[SentT] | None = None, using: str = DEFAULT_DB_ALIAS) -> None:
        self._outbox = outbox.Outbox(topic, schema=schema)
        self._using = using
        outbox_aliases.add(using)
        self.topic = self._outbox.topic

    def send(self, payload: SentT | Mapping[str, Any], **options: Any) -> str:
        """Inserts a message in the current transaction. See `magnetar.integrations.outbox.Outbox.send`.

        Outside `transaction.atomic`, the message is committed at once, like any other row.
        """
        return self._outbox.send(connections[self._using], payload, **options)

    async def asend(self, payload: SentT | Mapping[str, Any], **options: Any) -> str:
        """Like `send`, for an asynchronous view."""
        return await sync_to_async(self.send)(payload, **options)
