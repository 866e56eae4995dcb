"""What counts as delivered in a shard, event by event: reconnects, new owners, other consumers, seeks."""

from dataclasses import dataclass
from typing import Any

import pytest

from magnetar.client._core.acks import AckGroup
from magnetar.client._fetcher.progress import QueueHoldings, ReaderPosition, Seek, StreamPosition, Void
from magnetar.wire import selection

BATCH = 10


@dataclass
class Delivered:
    """A batch as the position sees it."""

    returned = None

    first_offset: int
    indices: list[int]
    generation: int
    hold: Any = None

    @property
    def offsets(self) -> list[int]:
        return [self.first_offset + index for index in self.indices]

    def __len__(self) -> int:
        return len(self.indices)


class Consumer:
    """A position with an inbox that follows its results."""

    def __init__(self, position: Any) -> None:
        self.position = position
        self.receive_queue: list[Delivered] = []
        self.got: list[int] = []
        self.last: Any = None

    def open(self, next_offset: int, epoch: int = 1, *, active: bool = True, times_sought: int = 0) -> Void:
        return self.forget(self.position.opened(next_offset, 1000, epoch, active=active, times_sought=times_sought))

    def deliver(self, first: int, epoch: int = 1, chosen: bytes = selection.ALL, redelivered: bool = False) -> Void:
        counts = dict.fromkeys(range(BATCH), 1) if redelivered else {}
        new, hold, void = self.position.delivered(epoch, first, BATCH, chosen, redelivered=counts)
        self.forget(void)
        if new is not None:
            indices = selection.indices(new, BATCH)
            self.receive_queue.append(Delivered(first, indices, self.position.generation, hold))
        return void

    def forget(self, void: Void) -> Void:
        if void is not Void.NONE:
            self.receive_queue.clear()
        return void

    def take(self) -> Any:
        """The user gets the next batch."""
        batch: Any = self.receive_queue.pop(0)
        self.position.took(batch, len(batch))
        self.got += batch.offsets
        return batch

    def seek(self) -> Seek:
        seek = Seek("there")
        self.forget(self.position.seek(seek))
        return seek

    def acked(self) -> None:
        """The broker makes durable what is queued."""
        group = self.position.acks.take(7)
        self.position.acks.on_response(7)
        self.position.acked(group)


@pytest.fixture
def stream() -> Any:
    consumer = Consumer(StreamPosition())
    consumer.open(0)
    yield consumer
    position = consumer.position
    assert position.floor <= position.received <= position.next


@pytest.fixture
def queue() -> Consumer:
    consumer = Consumer(QueueHoldings())
    consumer.open(0)
    return consumer


class TestStream:
    """`StreamPosition`."""

    def test_a_new_owner_repeats_nothing_that_was_buffered_or_received(self, stream: Consumer) -> None:
        for first in (0, 10, 20):
            stream.deliver(first)
        stream.take()
        assert stream.open(0, epoch=1) is Void.NONE
        for first in (0, 10, 20, 30):
            stream.deliver(first)
        while stream.receive_queue:
            stream.take()
        assert stream.got == list(range(40))

    def test_messages_that_the_user_has_can_be_acknowledged_after_a_reconnect(self, stream: Consumer) -> None:
        stream.deliver(0)
        batch = stream.take()
        stream.open(0, epoch=5)
        assert stream.position.ack(batch, 3)
        stream.acked()
        assert stream.position.floor == 4

    def test_messages_that_another_consumer_acknowledged_meanwhile_are_not_received(self, stream: Consumer) -> None:
        stream.deliver(0)
        stream.deliver(10)
        stream.take()
        assert stream.open(15, epoch=3) is Void.BUFFERED
        stream.deliver(10, epoch=3, chosen=selection.from_ranges(BATCH, [(5, 10)]))
        assert stream.take().offsets == [15, 16, 17, 18, 19]

    def test_a_standby_consumer_drops_its_inbox_and_begins_at_the_floor_when_it_is_active(
        self, stream: Consumer
    ) -> None:
        stream.deliver(0)
        stream.deliver(10)
        stream.take()
        assert stream.open(0, epoch=2, active=False) is Void.BUFFERED
        assert stream.deliver(0, epoch=3) is Void.NONE
        assert not stream.receive_queue  # the user has it
        stream.deliver(10, epoch=3)
        stream.take()
        assert stream.got == list(range(20))

    def test_a_subscription_that_was_moved_back_while_disconnected_is_read_again(self, stream: Consumer) -> None:
        stream.deliver(0)
        batch = stream.take()
        stream.position.ack(batch, 9)
        stream.acked()
        assert stream.open(5, epoch=1) is Void.ALL
        assert not stream.position.ack(batch, 9)
        stream.deliver(0, chosen=selection.from_ranges(BATCH, [(5, 10)]))
        assert stream.take().offsets == [5, 6, 7, 8, 9]

    def test_acknowledgements_without_an_answer_go_to_an_owner_that_does_not_know_them(self, stream: Consumer) -> None:
        """The former one had not stored them, but began behind them when the consumer reconnected."""
        stream.deliver(0)
        batch = stream.take()
        assert stream.position.ack(batch, 4)
        stream.open(5)
        assert stream.open(0, epoch=2) is Void.ALL
        assert [group.floor for group in stream.position.acks.groups()] == [5]

    def test_it_is_noticed_also_if_nothing_was_acknowledged_here(self, stream: Consumer) -> None:
        """The floor is what the broker reports, not only what this consumer acknowledged."""
        stream.open(100, epoch=2)
        stream.deliver(100, epoch=2)
        assert stream.open(50, epoch=3) is Void.ALL
        stream.deliver(50, epoch=3)
        assert stream.take().offsets[0] == 50

    def test_a_seek_of_another_client_voids_everything(self, stream: Consumer) -> None:
        stream.deliver(0)
        batch = stream.take()
        stream.deliver(10)
        assert stream.deliver(0, epoch=2) is Void.ALL
        assert [one.first_offset for one in stream.receive_queue] == [0]
        assert not stream.position.ack(batch, 9)

    def test_the_answer_to_an_acknowledgement_from_before_a_move_does_not_raise_the_floor(
        self, stream: Consumer
    ) -> None:
        stream.deliver(0)
        stream.position.ack(stream.take(), 9)
        stream.deliver(0, epoch=2)
        stream.acked()
        assert stream.position.floor == 0

    def test_nothing_is_received_until_a_seek_is_answered(self, stream: Consumer) -> None:
        stream.deliver(0)
        batch = stream.take()
        seek = stream.seek()
        stream.deliver(10)
        stream.deliver(20, epoch=2)  # another client seeks, too
        assert not stream.receive_queue
        assert not stream.position.ack(batch, 9)
        stream.position.seeked(seek, 5, 3)
        stream.deliver(30, epoch=2)
        assert not stream.receive_queue
        stream.deliver(0, epoch=3)
        assert stream.take().offsets == [5, 6, 7, 8, 9]

    def test_a_redirect_during_a_seek_delivers_nothing_before_the_new_owner_has_moved(self, stream: Consumer) -> None:
        stream.deliver(0)
        stream.take()
        seek = stream.seek()
        assert stream.open(0, epoch=1) is Void.NONE
        stream.deliver(0)
        stream.deliver(10)
        assert not stream.receive_queue
        stream.position.seeked(seek, 10, 2)
        stream.deliver(10, epoch=2)
        assert stream.take().offsets == list(range(10, 20))

    def test_of_two_seeks_the_first_answer_lets_nothing_through(self, stream: Consumer) -> None:
        """Else the user could acknowledge, behind the second seek, what the first one led to."""
        first, second = stream.seek(), stream.seek()
        stream.position.seeked(first, 50, 2)
        stream.deliver(50, epoch=2)
        assert not stream.receive_queue
        stream.position.seeked(second, 10, 3)
        stream.deliver(10, epoch=3)
        assert stream.take().offsets[0] == 10

    def test_a_seek_ends_acknowledgements_from_before_it_unsent(self, stream: Consumer) -> None:
        stream.deliver(0)
        stream.position.ack(stream.take(), 9)
        group: AckGroup = stream.position.acks.open
        stream.position.seeked(stream.seek(), 0, 2)
        assert group.ended
        assert not stream.position.acks

    def test_after_a_seek_that_failed_everything_unacknowledged_comes_again(self, stream: Consumer) -> None:
        stream.deliver(0)
        stream.position.ack(stream.take(), 3)
        stream.acked()
        stream.position.seek_failed(stream.seek())
        stream.open(4, epoch=2)
        stream.deliver(0, epoch=2, chosen=selection.from_ranges(BATCH, [(4, 10)]))
        assert stream.take().offsets == [4, 5, 6, 7, 8, 9]

    def test_a_standby_consumer_can_seek(self, stream: Consumer) -> None:
        stream.open(0, epoch=2, active=False)
        stream.position.seeked(stream.seek(), 30, 3)
        stream.deliver(30, epoch=4)
        assert stream.take().offsets[0] == 30


class TestQueue:
    """`QueueHoldings`."""

    def test_a_new_owner_learns_what_is_held_and_what_it_may_not_know_to_be_acknowledged(self, queue: Consumer) -> None:
        queue.deliver(0)
        queue.deliver(10)
        batch = queue.take()
        queue.position.ack(batch, 2)
        assert queue.position.release(batch, 4)
        assert queue.position.held() == [(0, 4), (5, 20)]
        queue.acked()
        assert queue.position.held() == [(0, 2), (3, 4), (5, 20)]

    def test_held_messages_are_not_received_again(self, queue: Consumer) -> None:
        queue.deliver(0)
        queue.position.release(queue.take(), 3)
        queue.open(0, epoch=1)
        queue.deliver(0, redelivered=True)
        assert queue.take().offsets == [3]

    def test_a_redelivery_leaves_out_what_is_acknowledged_and_not_answered(self, queue: Consumer) -> None:
        queue.deliver(0)
        queue.position.ack_batch(queue.take())
        queue.open(0, epoch=1)
        queue.deliver(0, redelivered=True)
        assert not queue.receive_queue

    def test_a_message_is_acknowledged_or_given_back_once(self, queue: Consumer) -> None:
        queue.deliver(0)
        batch = queue.take()
        assert queue.position.ack(batch, 1)
        assert not queue.position.ack(batch, 1)
        assert not queue.position.release(batch, 1)
        assert queue.position.release_batch(batch) == [0, *range(2, 10)]
        assert not queue.position.ack_batch(batch)
        assert queue.position.acks.open.offsets == [1]

    def test_a_seek_voids_what_is_held_and_drops_deliveries_until_its_answer(self, queue: Consumer) -> None:
        queue.deliver(0)
        batch = queue.take()
        seek = queue.seek()
        queue.open(0, epoch=1)
        queue.deliver(10)
        assert not queue.receive_queue
        assert queue.position.held() == []
        assert not queue.position.ack(batch, 0)
        queue.position.seeked(seek, 0, 2)
        queue.deliver(0, epoch=2)
        assert queue.take().offsets == list(range(10))

    def test_a_seek_of_another_client_voids_what_is_held(self, queue: Consumer) -> None:
        queue.deliver(0)
        batch = queue.take()
        assert queue.position.ack(batch, 1)
        assert queue.deliver(0, epoch=2) is Void.ALL
        assert not queue.position.acks, "sent now, it would undo the seek"
        assert not queue.position.release(batch, 0)
        assert queue.take().offsets == list(range(10))


@pytest.mark.parametrize("kind", [StreamPosition, QueueHoldings])
class TestSeeksOfTheWholeSubscription:
    def test_acknowledgements_from_before_the_seek_of_another_client_are_void(self, kind: Any) -> None:
        consumer = Consumer(kind())
        consumer.open(0)
        consumer.deliver(0)
        batch = consumer.take()
        assert consumer.position.ack(batch, 3)
        waiting = consumer.position.acks.open
        assert consumer.forget(consumer.position.sought(2, 1)) is Void.ALL
        assert waiting.ended
        assert not consumer.position.acks
        assert not consumer.position.ack(batch, 4)
        consumer.deliver(0, epoch=2)
        assert consumer.take().offsets == list(range(10))
        assert consumer.position.times_sought == 1

    def test_a_notice_behind_the_first_delivery_drops_nothing_of_it(self, kind: Any) -> None:
        consumer = Consumer(kind())
        consumer.open(0)
        assert consumer.deliver(0, epoch=2) is Void.ALL
        assert consumer.forget(consumer.position.sought(2, 1)) is Void.NONE
        assert consumer.take().offsets == list(range(10))

    def test_the_shard_is_opened_again_if_messages_came_before_the_answer_to_a_seek(self, kind: Any) -> None:
        """Its broker had heard of the seek from another shard's, and delivers from there on already."""
        consumer = Consumer(kind())
        consumer.open(0)
        late, early = consumer.seek(), consumer.seek()
        consumer.deliver(0, epoch=1)
        assert not consumer.position.seeked(early, 0, 2, 1)
        consumer.deliver(0, epoch=3)
        assert consumer.position.seeked(late, 0, 3, 2)

    def test_a_shard_that_follows_a_seek_delivers_nothing_before_it_has_applied_it(self, kind: Any) -> None:
        consumer = Consumer(kind())
        consumer.open(0)
        consumer.deliver(0)
        batch = consumer.take()
        assert consumer.forget(consumer.position.seek_above(1)) is Void.ALL
        assert not consumer.position.ack(batch, 0)
        consumer.deliver(10)
        assert not consumer.receive_queue
        consumer.forget(consumer.position.sought(2, 1))
        consumer.deliver(0, epoch=2)
        assert consumer.take().offsets == list(range(10))
        assert consumer.forget(consumer.position.seek_above(1)) is Void.NONE, "the answer of the other shards"
        assert consumer.forget(consumer.position.seek_above(2)) is Void.ALL, "it was another client's seek"


def test_a_stream_that_was_sought_while_it_was_away_begins_there(stream: Consumer) -> None:
    stream.deliver(0)
    stream.deliver(10)
    batch = stream.take()
    assert stream.open(0, epoch=5, times_sought=1) is Void.ALL
    assert not stream.position.ack(batch, 9)
    stream.deliver(0, epoch=5)
    assert stream.take().offsets == list(range(10))


def test_a_reader_keeps_its_position_and_ends_at_its_stop() -> None:
    reader = Consumer(ReaderPosition(stop_at_end=True))
    reader.position.opened(3, 25, 1, active=True)
    reader.deliver(0)
    reader.position.opened(10, 99, 7, active=True)
    reader.deliver(0, epoch=7)
    reader.deliver(10, epoch=9)
    assert not reader.position.finished
    reader.deliver(20)
    assert reader.position.finished
    reader.deliver(30)
    assert [offset for batch in reader.receive_queue for offset in batch.offsets] == list(range(3, 25))


def test_a_reader_is_behind_what_was_lost_before_a_delivery() -> None:
    reader = Consumer(ReaderPosition(stop_at_end=True))
    reader.position.opened(0, 15, 1, active=True)
    reader.deliver(0)
    reader.deliver(20)
    assert reader.position.finished
    assert reader.take().offsets == list(range(10))
    assert not reader.receive_queue


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize("event", ["seek", "handover"])
def test_acknowledging_repeated_messages_is_not_out_of_order(event, is_sent):
    consumer = Consumer(position := StreamPosition())
    consumer.open(0)
    consumer.deliver(0)
    position.ack(consumer.take(), 8)
    if is_sent:
        position.acks.take(1)
    if event == "seek":
        position.seeked(consumer.seek(), 0, 1)
    else:
        position.give_up()
    if not is_sent:
        position.acks.take(1)
    consumer.deliver(0)
    again = consumer.take()
    position.ack(again, 3)
    position.acks.take(2)
    assert not position.acks.are_late
    position.ack(again, 2)
    position.acks.take(3)
    assert position.acks.are_late
