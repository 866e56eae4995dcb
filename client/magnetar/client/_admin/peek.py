"""The unacknowledged messages of a subscription, as `client.admin.subscriptions.peek` and `skip` report them."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, Self, TypeAlias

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
    """A message and its delivery state. A peeked message cannot be acknowledged; use `skip` instead.

    Attributes:
        state: "waiting" if no consumer holds the message, "pending" if a consumer holds it, or "delayed" if it was
            nacked and is held back until `due`.
        consumer: The consumer that holds the message. None if there is none, or if the consumer has no name.
        due: When the message will be redelivered. None if it is not delayed.
    """

    message: Message
    state: MessageState
    consumer: str | None
    due: datetime | None


class SkipResult(int):
    """The number of skipped messages, with what the selected messages were doing.

    The attributes are None if a broker before 0.7.0 has handled the request.

    Attributes:
        waiting: How many had not reached a handler.
        running: How many a handler had, including earlier skipped ones whose handlers have not ended. A dry run does
            not ask the consumers, so it also counts the messages in their buffers.
        finished: How many were already handled. With `id`, that includes a message that was skipped earlier.
    """

    waiting: int | None = None
    running: int | None = None
    finished: int | None = None

    @classmethod
    def _of(cls, response: admin_pb2.SkipMessagesResponse) -> Self:
        result, states = cls(response.messages), response.states
        if response.HasField("states"):
            result.waiting, result.running, result.finished = states.waiting, states.running, states.finished
        return result

    @property
    def state(self) -> Literal["waiting", "running", "finished"] | None:
        """The state of the one message that `id` has selected. None if the messages had several states."""
        match bool(self.waiting), bool(self.running), bool(self.finished):
            case True, False, False:
                return "waiting"
            case False, True, False:
                return "running"
            case False, False, True:
                return "finished"
        return None


def state_code(state: str | None) -> admin_pb2.DeliveryState:
    """Converts a state name to its wire value. Raises InvalidArgument for an unknown name."""
    if state is None:
        return admin_pb2.DELIVERY_STATE_UNSPECIFIED
    for code, name in _NAMES.items():
        if name == state:
            return code
    raise InvalidArgument(f"a state must be waiting, pending or delayed (state=`{state}`)")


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
