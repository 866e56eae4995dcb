"""Where a message is, as `client.admin.subscriptions.locate` returns it."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, TypeAlias

from magnetar.client._admin.peek import state_name
from magnetar.client.message import from_microseconds
from magnetar.client.message_id import MessageId
from magnetar.v1 import admin_pb2

PlaceState: TypeAlias = Literal["acknowledged", "waiting", "pending", "delayed"]


@dataclass(frozen=True, slots=True)
class MessagePlace:
    """A message in one subscription.

    state     acknowledged: it is finished there, or was published before the subscription began; the others as for
              PeekedMessage
    consumer  that has it; None: none has, or it has no name
    due       when it comes again; None: it is not delayed
    before    unacknowledged messages before it in its shard
    """

    subscription: str
    state: PlaceState
    consumer: str | None
    due: datetime | None
    before: int


@dataclass(frozen=True, slots=True)
class MessageLocation:
    """A message of a topic. `stored` is False if it was deleted, after every subscription had acknowledged it."""

    id: MessageId
    topic: str
    stored: bool
    subscriptions: tuple[MessagePlace, ...]


def message_location(id: MessageId, found: admin_pb2.LocateMessageResponse) -> MessageLocation:
    places = (
        MessagePlace(
            one.subscription,
            state_name(one.state) or "acknowledged",
            one.consumer or None,
            from_microseconds(one.due_us) if one.due_us else None,
            one.before,
        )
        for one in found.places
    )
    return MessageLocation(id, found.topic, found.stored, tuple(places))
