"""The location and state of a message, as returned by `client.admin.subscriptions.locate`."""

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
    """The state of a message in one subscription.

    Attributes:
        state: "acknowledged" if the subscription has finished with the message, or if the message was published before
            the subscription's start. See `PeekedMessage` for the other states.
        consumer: The consumer that holds the message. None if there is none, or if the consumer has no name.
        due: When the message will be redelivered. None if it is not delayed.
        before: The number of unacknowledged messages before this message in its shard.
    """

    subscription: str
    state: PlaceState
    consumer: str | None
    due: datetime | None
    before: int


@dataclass(frozen=True, slots=True)
class MessageLocation:
    """A message's topic and states.

    `stored` is False if the message was deleted after all subscriptions acknowledged it.
    """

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
