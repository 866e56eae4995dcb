"""Frames of a Consume stream, without a stream."""

from magnetar.native.outbox import BUFFER_BYTES_MAX, FRAME_BYTES_MAX
from magnetar.node.rpc import invalid_argument
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.v1 import broker_pb2, common_pb2
from testing.outbox_frames import RecordedOutbox


def delivery(offset: int, size_bytes: int = 10, epoch: int = 1) -> Deliver:
    batch = LoadedBatch(offset, 3, bytes(size_bytes), 77)
    return Deliver(1, epoch, batch, bytes([0b101]), 2, (0, 4))


def test_all_items_that_wait_go_into_one_frame() -> None:
    recorded = RecordedOutbox()
    recorded.outbox.opened(broker_pb2.SubscriptionOpened(handle=1, active=True))
    recorded.outbox.deliver(1, delivery(5))
    recorded.outbox.deliver(2, delivery(8))
    recorded.outbox.respond(broker_pb2.AckResult(request_id=4))
    recorded.outbox.caught_up(1, 8)
    recorded.outbox.failed(2, invalid_argument("no"))
    assert recorded.items == 6
    [frame] = recorded.frames()
    assert [opened.handle for opened in frame.opened] == [1]
    assert frame.deliveries[0] == broker_pb2.Delivery(
        handle=1,
        cursor_epoch=1,
        first_offset=5,
        publish_time_us=77,
        batch=bytes(10),
        selection=b"\x05",
        redeliveries=[0, 4],
    )
    assert [response.request_id for response in frame.acks] == [4]
    assert frame.notices[0].caught_up_to == 8
    assert (frame.errors[0].handle, frame.errors[0].error.reason) == (2, common_pb2.ERROR_REASON_INVALID_ARGUMENT)


def test_a_frame_is_bounded_or_has_one_delivery() -> None:
    recorded = RecordedOutbox()
    for offset, size_bytes in enumerate([FRAME_BYTES_MAX // 3] * 4 + [3 * FRAME_BYTES_MAX, 10, 10]):
        recorded.outbox.deliver(1, delivery(offset, size_bytes))
    counts = [len(frame.deliveries) for frame in recorded.frames()]
    assert counts == [2, 2, 1, 2]


def test_clients_read_the_items_of_one_handle_in_order() -> None:
    recorded = RecordedOutbox()
    recorded.outbox.activated(1)
    recorded.outbox.deliver(1, delivery(1))
    recorded.outbox.deliver(2, delivery(2))
    recorded.outbox.respond_in_order(1, broker_pb2.AckResult(request_id=9))
    recorded.outbox.deliver(1, delivery(3, epoch=2))
    first, second, third = recorded.frames()
    assert (len(first.notices), len(first.deliveries)) == (1, 0)
    assert ([d.first_offset for d in second.deliveries], [a.request_id for a in second.acks]) == ([1, 2], [9])
    assert [d.first_offset for d in third.deliveries] == [3]


def test_a_caught_up_notice_is_dropped_if_a_delivery_comes_first() -> None:
    recorded = RecordedOutbox()
    recorded.outbox.deliver(1, delivery(1))
    recorded.outbox.caught_up(1, 4)
    recorded.outbox.caught_up(2, 4)
    recorded.outbox.deliver(1, delivery(4))
    recorded.outbox.caught_up(1, 7)
    [frame] = recorded.frames()
    assert [(notice.handle, notice.caught_up_to) for notice in frame.notices] == [(2, 4), (1, 7)]
    recorded.outbox.deliver(1, delivery(7))
    assert [len(frame.notices) for frame in recorded.frames()] == [0]
    assert recorded.outbox.responses == 0


def test_the_progress_of_a_key_replaces_an_unsent_notice_and_never_overtakes_a_delivery() -> None:
    recorded = RecordedOutbox()
    for offset in range(1, 100):
        recorded.outbox.progress(1, offset, is_caught_up=offset % 2 == 0)
    assert len(recorded.outbox) == 1
    assert list(recorded.frames()[0].notices) == [broker_pb2.ConsumerNotice(handle=1, passed_to=99)]
    recorded.outbox.deliver(1, delivery(100))
    for offset in (110, 120):
        recorded.outbox.progress(1, offset, is_caught_up=False)
    recorded.outbox.drop_deliveries(1)
    assert not any(frame.notices for frame in recorded.frames())


def test_a_client_does_not_hear_that_it_has_what_was_dropped() -> None:
    recorded = RecordedOutbox()
    for handle in (1, 2):
        recorded.outbox.deliver(handle, delivery(1))
    recorded.frames()
    recorded.outbox.deliver(1, delivery(4))
    for handle in (1, 2):
        recorded.outbox.caught_up(handle, 7)
        recorded.outbox.end_of_shard(handle, 7, 0)
        recorded.outbox.drop_deliveries(handle)
    [frame] = recorded.frames()
    assert not frame.deliveries
    assert [(notice.handle, notice.caught_up_to, notice.end_of_shard) for notice in frame.notices] == [
        (2, 7, 0),
        (2, 0, 7),
    ]


def test_a_full_outbox_stays_full_until_half_is_written() -> None:
    recorded = RecordedOutbox()
    size_bytes = BUFFER_BYTES_MAX // 8
    for offset in range(8):
        recorded.outbox.deliver(1, delivery(offset, size_bytes))
    assert (recorded.outbox.full, recorded.capacity) == (True, [False])
    for left in range(7, 0, -1):
        frame = recorded.outbox.next_frame()
        assert frame is not None
        assert recorded.outbox.full == (left > 2), "what is being written still counts"
        recorded.outbox.written(frame[1])
    assert recorded.capacity == [False, True]


def test_dropped_deliveries_are_counted_and_never_sent() -> None:
    recorded = RecordedOutbox()
    for offset in range(3):
        recorded.outbox.deliver(1, delivery(offset, 100))
        recorded.outbox.deliver(2, delivery(offset, 100))
    assert recorded.outbox.drop_deliveries(1) == (6, 300)
    assert recorded.outbox.drop_deliveries(1) == (0, 0)
    [frame] = recorded.frames()
    assert [delivery.handle for delivery in frame.deliveries] == [2, 2, 2]
    assert recorded.outbox.size_bytes == 0
