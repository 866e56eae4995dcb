"""Messages without the batch that brought them: copies, and what comes out of a pickle."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, NoReturn

from magnetar.client.errors import InvalidArgument
from magnetar.client.message import BatchSource, Message, MessageBatch
from magnetar.wire.batch import (
    NO_SEQUENCE,
    PRODUCER_ID_SIZE,
    BatchBody,
    Columns,
    encode_batch,
    parse_header,
)
from magnetar.wire.slots import slot_of

if TYPE_CHECKING:
    from magnetar.client.acks import Hold

_ONE = b"\x01"
"""A selection that is not of all messages, whichever it is: `indices` decides."""


class BatchOfOne(MessageBatch):
    """A message without the others of its batch.

    _index   its index in the stored batch, by which a queue acknowledges it
    """

    def __init__(
        self,
        source: BatchSource,
        columns: Columns,
        *,
        offset: int,
        publish_time_us: int,
        redeliveries: int,
        deleted: bool = False,
        index: int = 0,
        generation: int = 0,
        hold: Hold | None = None,
    ) -> None:
        self.source = source
        self.generation = generation
        self.hold = hold
        self.first_offset = offset - index
        self.chosen = _ONE
        self.deleted = [deleted]
        self._columns = columns
        self.publish_time_us = publish_time_us
        self._redeliveries = {index: redeliveries}
        self._index = index
        self._length = 1

    @classmethod
    def copied(cls, message: Message) -> BatchOfOne:
        """For a copy of the message."""
        batch, index = message.batch, message.index
        keys, event_times = batch.key_column, batch.event_time_column
        properties = batch.properties[index]
        columns = Columns(
            [message.payload],
            [keys[index]] if keys else None,
            [dict(properties)] if properties else None,
            [event_times[index]] if event_times else None,
        )
        copy = cls(
            batch.source,
            columns,
            offset=batch.offsets[index],
            publish_time_us=batch.publish_time_us,
            redeliveries=batch.redelivery_count(index),
            deleted=message.deleted,
            index=batch.indices[index],
            generation=batch.generation,
            hold=batch.hold,
        )
        copy.decode = batch.decode
        return copy

    def __reduce__(self) -> tuple[object, ...]:
        values = self.topic, self.shard, self._columns, self.offsets[0], self.publish_time_us
        return unpickled_one, (*values, self.redelivery_count(0), self.deleted[0])

    @cached_property
    def indices(self) -> Sequence[int]:
        return (self._index,)

    @property
    def payloads(self) -> list[bytes]:
        return self._columns.payloads

    @cached_property
    def slots(self) -> Sequence[int]:
        """Without a key there is no order to keep, and thus no slot."""
        key = self._columns.keys[0] if self._columns.keys else None
        return () if key is None else (slot_of(key),)

    @property
    def key_column(self) -> list[bytes | None] | None:
        return self._columns.keys

    @property
    def event_time_column(self) -> list[int | None] | None:
        return self._columns.event_times

    @cached_property
    def properties(self) -> list[dict[str, str]]:
        return [dict(pairs or ()) for pairs in self._columns.properties or [None]]

    @property
    def body(self) -> BatchBody:
        # Not kept, as it has the payload a second time.
        producer_id = bytes(PRODUCER_ID_SIZE)
        return BatchBody(encode_batch(self._columns, producer_id=producer_id, epoch=0, previous=NO_SEQUENCE, last=0))


class Origin:
    """Where a message came from that was in a pickle: its consumer, which alone can acknowledge it, is elsewhere."""

    generation = 0
    run_in_loop = None

    def __init__(self, topic: str, shard_id: int) -> None:
        self.topic = topic
        self.shard_id = shard_id

    @property
    def individual(self) -> bool:
        raise self.refusal()

    def refusal(self) -> InvalidArgument:
        return InvalidArgument("this message came out of a pickle: acknowledge it where it was received")

    def ack(self, *arguments: object) -> NoReturn:
        raise self.refusal()

    ack_batch = nack = give_back = interrupted = extend = took = untook = dropped = passed = check_loop = ack


def unpickled(
    topic: str,
    shard: int,
    data: bytes,
    first_offset: int,
    publish_time_us: int,
    chosen: bytes,
    redeliveries: Mapping[int, int] | None,
) -> MessageBatch:
    return MessageBatch(
        Origin(topic, shard),
        data,
        parse_header(data),
        first_offset=first_offset,
        publish_time_us=publish_time_us,
        chosen=chosen,
        redeliveries=redeliveries,
    )


def unpickled_one(
    topic: str,
    shard: int,
    columns: Columns,
    offset: int,
    publish_time_us: int,
    redeliveries: int,
    deleted: bool = False,
) -> BatchOfOne:
    return BatchOfOne(
        Origin(topic, shard),
        columns,
        offset=offset,
        publish_time_us=publish_time_us,
        redeliveries=redeliveries,
        deleted=deleted,
    )
