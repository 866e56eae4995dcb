"""Queues the outgoing items of a Consume stream and packs them into frames.

A *handle* identifies one consumer or reader on the stream. A *notice* tells it about a change, for example that it has
caught up or has reached the end of the shard.

Rules:

1. A frame holds at most FRAME_BYTES_MAX bytes, or exactly one delivery. Clients process a frame's items grouped by
   kind, in the order of `Kind`, which may differ from the order in which they were queued. If that would reorder two
   items of one handle, the later item waits for the next frame.
2. Responses to acknowledgements are unordered and can go into any frame.
3. Deliveries count toward the buffer size until they are written. The outbox becomes full at BUFFER_BYTES_MAX and stays
   full until half of that amount has been written.
4. An unsent caught-up notice is dropped when a message is delivered on its handle. The progress of a reader of one key
   counts as such a notice, and replaces an unsent one, so that a client which does not read causes no growing queue.
5. When a handle's unsent deliveries are dropped, so are its unsent caught-up and end-of-shard notices. Otherwise the
   client would consider the shard fully read.
"""

from collections import deque
from collections.abc import Callable
from enum import IntEnum

from magnetar.native.parts import Part
from magnetar.node.rpc import RpcError
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.flow import Watermarks
from magnetar.shard.dispatch.loaded import Slice
from magnetar.v1 import broker_pb2
from magnetar.wire.framing import Pieces, bytes_fields, many_bytes_fields, message_field

SLICES = "slices"
"""The feature that a client names in its handshake if it accepts several batches in one delivery."""

FRAME_BYTES_MAX = 1 << 20
BUFFER_BYTES_MAX = 4 << 20
ITEM_BYTES = 64
"""Approximate size of a delivery for each of its batches, without the batch, selection and counts."""
NUMBER_BYTES = 4
"""Approximate size of a number in a list."""
ITEMS_PER_FRAME_MAX = 10_000
_DELIVERIES_FIELD = 3
_BATCH_FIELD = 5
_BATCHES_FIELD = 680
"""Field numbers in ConsumeResponse and Delivery."""


class Kind(IntEnum):
    """The kinds of items, in the order in which a client reads a frame."""

    OPENED = 1
    DELIVERY = 2
    RESPONSE = 3
    ERROR = 4
    NOTICE = 5


class _Item:
    """A queued item. `content` is None once the item has been dropped."""

    __slots__ = ("content", "handle", "kind", "size_bytes")

    def __init__(
        self,
        handle: int,
        kind: Kind,
        content: Deliver | Callable[[broker_pb2.ConsumeResponse], None] | None,
        size_bytes: int = ITEM_BYTES,
    ) -> None:
        self.handle = handle
        self.kind = kind
        self.content = content
        self.size_bytes = size_bytes


class Outbox:
    """The queue of deliveries, notices and responses waiting to be sent on one Consume stream.

    Args:
        on_item: Called for each new item.
        on_capacity: Called with False when the outbox becomes full, and with True when it has capacity again.
    """

    def __init__(self, on_item: Callable[[], None], on_capacity: Callable[[bool], None]) -> None:
        self._on_item = on_item
        self._on_capacity = on_capacity
        self._items: deque[_Item] = deque()
        self._responses: deque[broker_pb2.AckResult] = deque()
        self._caught_up: dict[int, _Item] = {}
        self._ends: dict[int, _Item] = {}
        """Unsent end-of-shard notices, by handle."""
        self._deliveries: dict[int, deque[_Item]] = {}
        self._dropped = 0
        self._others = 0
        self._marks = Watermarks(BUFFER_BYTES_MAX, BUFFER_BYTES_MAX // 2)

    def __len__(self) -> int:
        """Returns the number of items in memory, including dropped items that have not been removed yet.

        Responses to acknowledgements are not counted.
        """
        return len(self._items)

    @property
    def full(self) -> bool:
        return self._marks.full

    @property
    def size_bytes(self) -> int:
        """Bytes of deliveries that were not written yet."""
        return self._marks.size_bytes

    @property
    def responses(self) -> int:
        """The number of unsent items other than deliveries."""
        return self._others + len(self._responses)

    # --- adding ---

    def deliver(self, handle: int, delivery: Deliver) -> None:
        _drop(self._caught_up, handle)
        item = _Item(handle, Kind.DELIVERY, delivery, _delivery_bytes(delivery))
        self._deliveries.setdefault(handle, deque()).append(item)
        self._enqueue(item)
        if self._marks.add(item.size_bytes):
            self._on_capacity(False)

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        _drop(self._caught_up, opened.handle)  # It belongs to an earlier consumer with the same handle.
        self._enqueue(_Item(opened.handle, Kind.OPENED, lambda frame: frame.opened.append(opened)))

    def caught_up(self, handle: int, offset: int) -> None:
        notice = broker_pb2.ConsumerNotice(handle=handle, caught_up_to=offset)
        item = _Item(handle, Kind.NOTICE, lambda frame: frame.notices.append(notice))
        self._caught_up[handle] = item
        self._enqueue(item)

    def progress(self, handle: int, offset: int, *, is_caught_up: bool) -> None:
        """Queues the notice that a reader of one key has all its messages below this offset."""

        def add(frame: broker_pb2.ConsumeResponse) -> None:
            if is_caught_up:
                frame.notices.add(handle=handle, caught_up_to=offset)
            else:
                frame.notices.add(handle=handle, passed_to=offset)

        if (unsent := self._caught_up.get(handle)) is None:
            item = self._caught_up[handle] = _Item(handle, Kind.NOTICE, add)
            self._enqueue(item)
        else:
            unsent.content = add

    def end_of_shard(self, handle: int, offset: int, seeks: int) -> None:
        notice = broker_pb2.ConsumerNotice(handle=handle, end_of_shard=offset, seeks=seeks)
        item = _Item(handle, Kind.NOTICE, lambda frame: frame.notices.append(notice))
        self._ends[handle] = item
        self._enqueue(item)

    def activated(self, handle: int) -> None:
        self.notify(broker_pb2.ConsumerNotice(handle=handle, active=True))

    def notify(self, notice: broker_pb2.ConsumerNotice) -> None:
        """Queues a notice. Caught-up and end-of-shard notices have their own methods."""
        self._enqueue(_Item(notice.handle, Kind.NOTICE, lambda frame: frame.notices.append(notice)))

    def failed(self, handle: int, refused: RpcError) -> None:
        error = broker_pb2.ConsumerError(handle=handle, error=refused.to_error())
        self._enqueue(_Item(handle, Kind.ERROR, lambda frame: frame.errors.append(error)))

    def respond(self, result: broker_pb2.AckResult, *, wakes: bool = True) -> None:
        """Queues the response to an acknowledgement or a close request. `on_item` is called only with `wakes`."""
        self._responses.append(result)
        if wakes:
            self._on_item()

    def respond_in_order(self, handle: int, result: broker_pb2.AckResult) -> None:
        """Queues the response to a seek or a nack, after earlier deliveries and before later deliveries."""
        self._enqueue(_Item(handle, Kind.RESPONSE, lambda frame: frame.acks.append(result)))

    def drop_deliveries(self, handle: int) -> tuple[int, int]:
        """Drops the handle's deliveries that are not in a frame yet. Returns their message count and batch bytes."""
        messages = size_bytes = freed = 0
        dropped = self._deliveries.pop(handle, ())
        if dropped:
            _drop(self._caught_up, handle)
            _drop(self._ends, handle)
        for item in dropped:
            assert isinstance(item.content, Deliver)
            messages += item.content.messages
            size_bytes += item.content.batch.size_bytes
            freed += item.size_bytes
            item.content = None
        self._dropped += len(dropped)
        if 2 * self._dropped > len(self._items):
            # Dropped items are removed lazily. Removing them on every drop would cost O(handles * items).
            self._items = deque(
                item for item in self._items if item.kind is not Kind.DELIVERY or item.content is not None
            )
            self._dropped = 0
        self.written(freed)
        return messages, size_bytes

    # --- sending ---

    def next_frame(self) -> tuple[bytes, int] | None:
        """Returns the next frame and the byte count to pass to `written` after writing it, or None if nothing is
        queued.
        """
        if not self._items and not self._responses:
            return None
        frame = broker_pb2.ConsumeResponse()
        deliveries: Pieces = []
        delivered = self._fill(frame, deliveries)
        for _ in range(min(len(self._responses), ITEMS_PER_FRAME_MAX)):
            frame.acks.append(self._responses.popleft())
        return b"".join([frame.SerializeToString(), *deliveries]), delivered

    def written(self, size_bytes: int) -> None:
        if size_bytes and self._marks.remove(size_bytes):
            self._on_capacity(True)

    def _fill(self, frame: broker_pb2.ConsumeResponse, deliveries: Pieces) -> int:
        """Moves the items of one frame out of the queue; returns the bytes of their deliveries."""
        items, kinds = self._items, dict[int, Kind]()
        total = delivered = 0
        for _ in range(ITEMS_PER_FRAME_MAX):
            if not items:
                break
            item = items[0]
            if (total and total + item.size_bytes > FRAME_BYTES_MAX) or item.kind < kinds.get(item.handle, item.kind):
                break
            items.popleft()
            self._others -= item.kind is not Kind.DELIVERY
            if item.content is None:
                self._dropped -= item.kind is Kind.DELIVERY
                continue
            total += item.size_bytes
            kinds[item.handle] = item.kind
            if isinstance(item.content, Deliver):
                delivered += item.size_bytes
                self._sent(item.handle)
                deliveries += _delivery_field(item.handle, item.content)
            else:
                item.content(frame)
                for notices in (self._caught_up, self._ends):
                    if notices.get(item.handle) is item:
                        del notices[item.handle]
        return delivered

    def _sent(self, handle: int) -> None:
        """Records that the handle's oldest delivery has been put into a frame."""
        waiting = self._deliveries[handle]
        waiting.popleft()
        if not waiting:
            del self._deliveries[handle]

    def _enqueue(self, item: _Item) -> None:
        self._items.append(item)
        self._others += item.kind is not Kind.DELIVERY
        self._on_item()


def _drop(notices: dict[int, _Item], handle: int) -> None:
    if (notice := notices.pop(handle, None)) is not None:
        notice.content = None


def _delivery_bytes(delivery: Deliver) -> int:
    """Estimates the size of a delivery.

    The estimate includes the selection, which is the bitmap of the messages to deliver. Its size depends on the message
    count in the batch's header. The broker does not verify that count, so the selection can be far larger than the
    batch.
    """
    numbers = len(delivery.redeliveries) + len(delivery.excused) + len(delivery.expired)
    if isinstance(delivery.batch, Part):
        numbers += len(delivery.batch.runs)
    batch = delivery.batch
    return batch.size_bytes + len(delivery.selection) + NUMBER_BYTES * numbers + ITEM_BYTES * len(batch.batches)


def _delivery_field(handle: int, delivery: Deliver) -> Pieces:
    """Encodes a delivery as a field of ConsumeResponse."""
    batch = delivery.batch
    rest = broker_pb2.Delivery(handle=handle, cursor_epoch=delivery.cursor_epoch, first_offset=batch.first_offset)
    if delivery.redeliveries:
        rest.redeliveries.extend(delivery.redeliveries)
        rest.excused.extend(delivery.excused)
        rest.expired.extend(delivery.expired)
    if isinstance(batch, Slice):
        rest.first_offsets.extend(batch.first_offsets)
        rest.publish_times_us.extend(batch.times)
        data = many_bytes_fields(_BATCHES_FIELD, batch.batches)
    else:
        rest.publish_time_us, rest.selection = batch.publish_time_us, delivery.selection
        if isinstance(batch, Part):
            rest.part.extend(batch.runs)
        data = bytes_fields(_BATCH_FIELD, [batch.data])
    return message_field(_DELIVERIES_FIELD, [rest.SerializeToString(), *data])
