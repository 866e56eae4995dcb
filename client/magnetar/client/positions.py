"""Positions in a topic: its start or end, a message, a time, or an offset in each shard."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from typing import Final, Literal, NamedTuple, TypeAlias

from magnetar.client._core.text_forms import time_of
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message, to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.v1 import metadata_pb2

EPOCHS_SKIPPED = 1 << 20
"""A restore adds a multiple of this to the layout epoch of every topic. A later restore leads to a higher epoch."""


class Edge(Enum):
    """The named positions in a topic, as the constants EARLIEST, UNFINISHED and LATEST."""

    EARLIEST = "earliest"
    UNFINISHED = "unfinished"
    LATEST = "latest"


EARLIEST: Final = Edge.EARLIEST
"""The oldest stored message."""

UNFINISHED: Final = Edge.UNFINISHED
"""The oldest message that is not finished, at which a new subscription starts by default.

A message is finished once the topic has had a subscription, and all subscriptions have acknowledged or skipped it.
"""

LATEST: Final = Edge.LATEST
"""The end of the topic. Only messages that are published later are delivered."""


@dataclass(frozen=True, slots=True)
class After:
    """The position just after a message. Delivery starts with the next message in the same shard."""

    message: MessageId

    def __init__(self, message: MessageId | str) -> None:
        """Takes a message id or its text. Raises InvalidArgument if the text is malformed."""
        object.__setattr__(self, "message", parsed_id(message))


class ShardPosition(NamedTuple):
    """A reader's position in one shard.

    Attributes:
        next_offset: The offset of the next message that the application will receive.
        at_end: Whether no further messages are stored in this shard or its children, as far as the client knows.
    """

    next_offset: int
    at_end: bool


class ReceivedShard(NamedTuple):
    """How much of one shard the application has received from a stream.

    Attributes:
        parents: The shard's parent shards, which may have been deleted.
        at_end: Whether all stored messages have been received.
        finished: Whether the shard is sealed, has child shards, and has been received to its end.
    """

    parents: tuple[int, ...]
    at_end: bool
    finished: bool


Position: TypeAlias = Edge | MessageId | After | datetime | str
"""EARLIEST, LATEST, a timezone-aware publish time, or a message id. Seeking to a message id redelivers that message and
moves only the cursor of its shard. Each can also be text: "earliest", "latest", "2026-12-20 13:00" (UTC) or "7:88123".
"""

Start: TypeAlias = Position | Mapping[int, int]
"""Where a reader or a new subscription starts: a position, or the first offset of each shard. A shard that is not
listed starts at its first message.
"""

SubscriptionType: TypeAlias = Literal["stream", "queue"]


def parsed_id(id: MessageId | str) -> MessageId:
    """Returns the id, parsing it if it is text. Raises InvalidArgument if the text is malformed."""
    return MessageId.parse(id.strip()) if isinstance(id, str) else id


def parsed_position[T](position: T | str) -> T | Edge | MessageId | datetime:
    """Returns the position, parsing it if it is text. Raises InvalidArgument if the text is not a position."""
    if not isinstance(position, str):
        return position
    with suppress(ValueError):
        return Edge(position.strip())
    with suppress(InvalidArgument):
        return parsed_id(position)
    if (time := time_of(position)) is None:
        raise InvalidArgument(
            "a position must be EARLIEST, LATEST, a time such as 2026-12-20 13:00, or a message id such as 7:88123 "
            f"(position=`{position}`)"
        )
    return time


def position_before(message: Message) -> ShardPosition:
    """Returns the position of an application that has not yet received this message."""
    return ShardPosition(message.id.offset or 0, at_end=False)


def start_position(position: Position) -> metadata_pb2.StartPosition:
    """Converts a position to its wire format. Raises InvalidArgument if the position is invalid."""
    position = parsed_position(position)
    match position:
        case Edge.UNFINISHED:
            raise InvalidArgument("only a new subscription can start at UNFINISHED: use EARLIEST, LATEST or a time")
        case Edge():
            return metadata_pb2.StartPosition(earliest=position is EARLIEST)
        case MessageId() | After():
            return metadata_pb2.StartPosition(offset=_place(position)[1])
        case datetime():
            return metadata_pb2.StartPosition(time_us=to_microseconds(position))
    raise InvalidArgument(
        f"a position must be EARLIEST, LATEST, a MessageId, After(id) or a datetime (type=`{type(position).__name__}`)"
    )


def shard_of(position: Position) -> int | None:
    """Returns the shard id if the position refers to a message, and None otherwise."""
    position = parsed_position(position)
    return _place(position)[0] if isinstance(position, MessageId | After) else None


def first_offsets(start: Start) -> dict[int, int] | None:
    """Returns the first offset of each shard, or None if the start has no offsets. May raise InvalidArgument."""
    start = parsed_position(start)
    if isinstance(start, MessageId | After):
        return dict([_place(start)])
    if not isinstance(start, Mapping):
        return None
    for number in (*start.keys(), *start.values()):
        if not isinstance(number, int) or not 0 <= number < 1 << 63:
            raise InvalidArgument(
                f"start offsets must have the form {{shard id: offset}}, such as {{3: 1200}} (start=`{start}`)"
            )
    return dict(start)


def start_of_subscription(start: Start) -> metadata_pb2.StartPosition:
    """Converts a subscription's start to its wire format. Raises InvalidArgument if the start is invalid."""
    if (edge := parsed_position(start)) in (EARLIEST, UNFINISHED):
        # A broker of 0.6.0 reads only the first field.
        return metadata_pb2.StartPosition(earliest=True, unfinished=edge is UNFINISHED, with_finished=edge is EARLIEST)
    offsets = first_offsets(start)
    if offsets is None:
        assert not isinstance(start, Mapping)
        return start_position(start)
    return metadata_pb2.StartPosition(shards=metadata_pb2.ShardOffsets(offsets=offsets))


def _place(position: MessageId | After) -> tuple[int, int]:
    """Returns the position's shard id and offset."""
    message = position.message if isinstance(position, After) else position
    if message.offset is None:
        raise InvalidArgument(f"this message id has no offset, so it is not a position: use a time (id=`{message}`)")
    return message.shard, message.offset + isinstance(position, After)
