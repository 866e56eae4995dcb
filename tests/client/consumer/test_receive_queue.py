"""Deliveries that the user has not received: chunks, columns, and what a seek drops."""

from array import array

import pytest

from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client._core.completion import Completion
from magnetar.client.errors import MagnetarError
from magnetar.client.message import MessageBatch
from magnetar.wire.batch import Columns, encode_batch, parse_header
from magnetar.wire.selection import from_indices


class Shard:
    """A source that counts what it hears."""

    individual = False
    end_block: None = None

    def __init__(self) -> None:
        self.topic, self.shard_id, self.generation = "a/b/c", 3, 0
        self.taken: list[tuple[int, int]] = []
        self.lost = 0

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        self.taken.append((batch.offsets[start], batch.offsets[stop - 1]))

    def dropped(self, batch: MessageBatch, start: int) -> None:
        self.lost += len(batch) - start

    def passed(self, messages: int) -> None:
        self.lost += messages

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        return Completion()

    def ack_batch(self, batch: MessageBatch) -> Completion:
        return Completion()

    nack = ack

    def untook(self, batch: MessageBatch) -> None:
        """Nothing to count."""


def delivery(shard: Shard, first: int, count: int, chosen: list[int] | None = None) -> MessageBatch:
    columns = Columns([b"%d" % (first + i) for i in range(count)])
    data = encode_batch(columns, producer_id=bytes(16), epoch=0, previous=-1, last=count - 1)
    return MessageBatch(
        shard, data, parse_header(data), first_offset=first, publish_time_us=0,
        chosen=b"" if chosen is None else from_indices(count, chosen), generation=shard.generation,
    )  # fmt: skip


def keyed_delivery(shard: Shard, *slots: int) -> MessageBatch:
    data = encode_batch(
        Columns([b""] * len(slots)), producer_id=bytes(16), epoch=0, previous=-1, last=len(slots) - 1,
        slots=array("H", slots),
    )  # fmt: skip
    return MessageBatch(shard, data, parse_header(data), first_offset=0, publish_time_us=0)


def offsets(messages: object) -> list[int | None]:
    return [message.id.offset for message in messages]  # type: ignore[attr-defined]


@pytest.fixture
def shard() -> Shard:
    return Shard()


@pytest.fixture
def receive_queue(shard: Shard) -> ReceiveQueue:
    receive_queue = ReceiveQueue(chunk_messages=4)
    receive_queue.put(delivery(shard, 0, 10))
    receive_queue.put(delivery(shard, 10, 3, [0, 2]))
    return receive_queue


def test_messages_come_in_order_and_a_chunk_counts_as_taken_when_it_is_created(
    receive_queue: ReceiveQueue, shard: Shard
) -> None:
    assert receive_queue.load()
    assert shard.taken == [(0, 3)]
    assert offsets(receive_queue.messages) == [0, 1, 2, 3]
    assert offsets(receive_queue.take(100)) == [4, 5, 6, 7, 8, 9, 10, 12]
    assert not receive_queue.load()
    assert not receive_queue


def test_columns_have_what_was_not_received_as_messages(receive_queue: ReceiveQueue, shard: Shard) -> None:
    receive_queue.load()
    next(receive_queue.messages)
    rest = receive_queue.take_batch()
    assert rest is not None
    assert list(rest.offsets) == list(range(1, 10))
    assert rest.payloads == [b"%d" % n for n in range(1, 10)]
    following = receive_queue.take_batch()
    assert following is not None
    assert list(following.offsets) == [10, 12]
    assert receive_queue.take_batch() is None
    assert shard.taken == [(0, 3), (4, 9), (10, 12)]


def test_a_seek_drops_message_objects_too(receive_queue: ReceiveQueue, shard: Shard) -> None:
    receive_queue.load()
    next(receive_queue.messages)
    shard.generation += 1
    receive_queue.drop_void()
    assert receive_queue.take(100) == []
    assert shard.lost == 8
    receive_queue.put(delivery(shard, 50, 1))
    assert offsets(receive_queue.take(100)) == [50]


def test_deliveries_from_before_a_seek_that_arrive_after_it_are_dropped(
    receive_queue: ReceiveQueue, shard: Shard
) -> None:
    receive_queue.take(100)
    late = delivery(shard, 20, 2)
    shard.generation += 1
    receive_queue.put(late)
    assert receive_queue.take(10) == []
    assert shard.lost == 2


def test_dropping_a_source_leaves_the_others_and_the_messages_that_are_made(
    receive_queue: ReceiveQueue, shard: Shard
) -> None:
    other = Shard()
    receive_queue.put(delivery(other, 100, 2))
    receive_queue.load()
    receive_queue.drop_from(shard)
    assert offsets(receive_queue.take(100)) == [0, 1, 2, 3, 100, 101]
    assert shard.lost == 8


def test_a_batch_that_cannot_be_decoded_is_skipped_after_what_came_before_it(shard: Shard) -> None:
    receive_queue = ReceiveQueue()
    receive_queue.put(delivery(shard, 0, 2))
    broken = delivery(shard, 2, 2)
    broken._data = broken._data[:-1]
    receive_queue.put(broken)
    receive_queue.put(delivery(shard, 4, 1))
    assert offsets(receive_queue.take(100)) == [0, 1]
    with pytest.raises(MagnetarError, match="first_offset=`2`"):
        receive_queue.take(100)
    assert offsets(receive_queue.take(100)) == [4]


def test_what_was_dropped_of_a_slot_does_not_come_back_with_its_neighbours(shard: Shard) -> None:
    receive_queue = ReceiveQueue(chunk_messages=4)
    receive_queue.put(keyed_delivery(shard, 1, 2, 1, 2, 1, 2))
    receive_queue.load()
    dropped = receive_queue.drop_slots(shard, {2})
    assert sorted(offset for batch in dropped for offset in batch.offsets) == [1, 3, 5]
    receive_queue.take_back()
    assert offsets(receive_queue.take(100)) == [0, 2, 4]


def test_columns_have_each_message_once_after_a_slot_was_dropped(shard: Shard) -> None:
    receive_queue = ReceiveQueue(chunk_messages=4)
    receive_queue.put(keyed_delivery(shard, 1, 2, 1, 2, 1, 2))
    receive_queue.load()
    receive_queue.drop_slots(shard, {2})
    columns = iter(receive_queue.take_batch, None)
    assert [offset for batch in columns for offset in batch.offsets] == [0, 2, 4]
