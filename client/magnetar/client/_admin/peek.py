"""Messages that a subscription has not acknowledged, as `client.admin.subscriptions.peek` returns them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, TypeAlias

from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message, from_microseconds, unpickled
from magnetar.v1 import admin_pb2
from magnetar.wire import selection
from magnetar.wire.batch import parse_header

MessageState: TypeAlias = Literal["waiting", "pending", "delayed"]


_NAMES: dict[admin_pb2.DeliveryState, MessageState] = {
    admin_pb2.DELIVERY_STATE_WAITING: "waiting",
    admin_pb2.DELIVERY_STATE_PENDING: "pending",
    admin_pb2.DELIVERY_STATE_DELAYED: "delayed",
}


@dataclass(frozen=True, slots=True)
class PeekedMessage:
    """A message and where it is. It cannot be acknowledged here: `skip` does that.

    state     waiting: no consumer has it; pending: a consumer has it; delayed: it was given back until `due`
    consumer  that has it; None: none has, or it has no name
    due       None: it is not delayed
    """

    message: Message
    state: MessageState
    consumer: str | None
    due: datetime | None


def state_code(state: str | None) -> admin_pb2.DeliveryState:
    """Raises InvalidArgument."""
    if state is None:
        return admin_pb2.DELIVERY_STATE_UNSPECIFIED
    for code, name in _NAMES.items():
        if name == state:
            return code
    raise InvalidArgument(f"a state must be waiting, pending or delayed: state=`{state}`")


def state_name(code: admin_pb2.DeliveryState) -> MessageState | None:
    return _NAMES.get(code)


def peeked_messages(topic: str, batch: admin_pb2.PeekedBatch) -> Iterator[PeekedMessage]:
    found = batch.messages
    chosen = selection.from_indices(parse_header(batch.batch).count, [one.index for one in found])
    redeliveries = {one.index: one.deliveries for one in found}
    messages = unpickled(
        topic, batch.shard_id, batch.batch, batch.first_offset, batch.publish_time_us, chosen, redeliveries
    )
    for one, message in zip(found, messages, strict=True):
        due = from_microseconds(one.due_us) if one.due_us else None
        yield PeekedMessage(message, _NAMES[one.state], one.consumer or None, due)
