"""Tracks a consumer's progress in one shard: which deliveries are new, and which ones a seek invalidates.

`StreamPosition` tracks an offset below which everything has already arrived. `QueueHoldings` tracks each message that
has arrived and is neither acknowledged nor nacked. `ReaderPosition` is for a reader, which acknowledges nothing. They
handle these events:

- `opened`: A broker starts serving this consumer: for the first time, after a reconnect, or as the shard's new owner.
- `delivered`: A batch arrived.
- `stood_by`: Another consumer became the active consumer.
- `seek`: The application repositions the subscription. The broker's response is `seeked` or `seek_failed`.
- `seek_above`: The application repositions the subscription, and this shard is sealed (split or merged). The client
  sends no seek request for sealed shards, and this shard's broker learns of it from the subscription's record.
- `sought`: Another client repositioned the subscription.
- `acked`: Acknowledgements became durable.

An event returns which earlier deliveries it makes *void*, which means that the client must discard them.

The invariants, and what threatens each of them:

1. The application receives a message once, unless the message was nacked or the subscription was rewound. However, a
   broker that opens the shard, after a reconnect or as its new owner, delivers from the subscription's ack floor (its
   first unacknowledged offset), although some of those messages are still in the receive queue or with the application.
   The client drops these messages when they arrive again.
2. No message is skipped. However, while another consumer of a stream is active, that consumer gets the messages that
   wait in this receive queue. They are therefore void, and this consumer starts at the ack floor if it becomes active
   again.
3. An acknowledgement never undoes a seek. From the call of `seek` on, earlier messages belong to an older `generation`:
   the application does not receive them, and acknowledging them does nothing. Until the broker responds, every delivery
   is dropped, because otherwise the application could acknowledge it after the seek. Messages from the new position
   follow the response.
4. A seek is not lost when the shard moves to another broker. The new owner may not know of the seek, so an unconfirmed
   seek is sent again, and everything that the new owner delivers before its response is dropped too. A late response
   from the old owner never reaches this module, because request IDs belong to one opening of the shard.
5. An acknowledgement never undoes another client's seek either. Each acknowledgement carries the number of seeks that
   the client knows of, and the broker ignores it if the shard has had more seeks. Unconfirmed acknowledgements become
   void when the client learns of the seek.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import repeat
from operator import gt
from types import MappingProxyType
from typing import Any, TypeAlias

from magnetar.client._core.acks import AckGroup, Hold, Holds, OffsetRange, ShardAcks, ranges_of
from magnetar.client._core.completion import Completion
from magnetar.client.message import MessageBatch
from magnetar.wire import selection


class Void(Enum):
    """Which earlier deliveries an event invalidates."""

    NONE = "none"
    BUFFERED = "messages that the application has not received"
    ALL = "all messages, so acknowledging one that the application holds has no effect"


NewMessages: TypeAlias = tuple[bytes | None, Hold | None, Void]
"""The new messages of a delivery (or None), the `Hold` that tracks them, and which earlier deliveries are void."""

_NOTHING: NewMessages = None, None, Void.NONE
_NONE: Mapping[int, int] = MappingProxyType({})


class Seek(Completion):
    """A seek request, which completes when the broker has repositioned the subscription in the shard.

    Attributes:
        position: The target position, in the form that brokers accept.
        mark: A random value that is the same in all shards for a seek of the whole subscription. It is empty if only
            this shard is repositioned.
        request_id: The ID under which the seek was last sent, or 0 if it has to be sent. A response with another ID is
            stale.
        layout_epoch: The topic's layout epoch, from the response. If the client's layout is older, it lacks shards that
            must be repositioned too.
        times_sought: From the response. The number of seeks of the whole subscription, including this one.
    """

    __slots__ = ("layout_epoch", "mark", "position", "request_id", "times_sought")

    def __init__(self, position: Any, mark: bytes = b"") -> None:
        super().__init__()
        self.position = position
        self.mark = mark
        self.request_id = 0
        self.layout_epoch = 0
        self.times_sought = 0


class SubscriptionProgress:
    """The state that stream and queue subscriptions have in common.

    Attributes:
        generation: A counter that increases whenever all earlier deliveries become void.
        acks: The unconfirmed acknowledgements.
        seeks: The unconfirmed seeks, oldest first.
        times_sought: The number of seeks of the whole subscription that the shard has applied.
        _awaited: The number of seeks that the subscription is known to have had. While `times_sought` is lower, the
            shard has not applied the last seek, and its deliveries come from the old position.
        _epoch: The broker's cursor epoch. A delivery with a higher epoch comes from a different position. Each owner of
            the shard keeps its own count.
        _dropped: The highest cursor epoch of a delivery that was dropped because of an unconfirmed seek.
    """

    __slots__ = ("_awaited", "_dropped", "_epoch", "acks", "generation", "seeks", "times_sought")

    def __init__(self) -> None:
        self.generation = 0
        self.acks = ShardAcks()
        self.seeks: list[Seek] = []
        self.times_sought = 0
        self._awaited = self._epoch = self._dropped = 0

    @property
    def is_moving(self) -> bool:
        """Whether arriving deliveries predate a seek, or may do so."""
        return bool(self.seeks) or self._is_late

    @property
    def _is_late(self) -> bool:
        """Whether the shard has yet to apply a seek that was made through other shards."""
        return self.times_sought < self._awaited

    def may_join(self, first_offset: int) -> bool:
        """Returns whether `delivered` accepts several stored batches from this offset on as one, with `joined`."""
        return True

    def seek_above(self, times_sought: int) -> Void:
        """Records that the subscription has had at least this many seeks.

        Deliveries are void until this shard has applied that many seeks.
        """
        self._awaited = times_sought
        return self._void_all() if self.is_moving else Void.NONE

    def was_sought(self) -> None:
        """Records that another client made a seek in this shard while this consumer did not have the shard open.

        The next `opened` event treats that seek like a seek of the whole subscription.
        """
        self.times_sought = -1

    def stay(self) -> None:
        """Reverses `seek_above`, because the seek failed in all shards to which it was sent.

        The caller must reopen this shard, so that the deliveries that were dropped for the seek arrive again.
        """
        self._awaited = 0

    def _void_all(self) -> Void:
        self.acks.start_over()
        self.generation += 1
        return Void.ALL

    def _applied(self, times_sought: int) -> bool:
        """Records how many seeks the shard has applied. Returns whether another client made a seek in the meantime."""
        if times_sought <= self.times_sought:
            return False
        self.times_sought = times_sought
        self._void_acks()
        return True

    def _on_seek_response(self, seek: Seek, cursor_epoch: int, times_sought: int) -> bool:
        """Applies a seek's response. Returns whether messages from the new position preceded it and were dropped."""
        self._epoch = cursor_epoch
        self.times_sought = max(self.times_sought, times_sought)
        self.seeks.remove(seek)
        self._void_acks()
        return self._dropped >= cursor_epoch

    def _void_acks(self) -> None:
        """Discards unconfirmed acknowledgements. They predate a seek, and resending them would undo it."""
        for group in self.acks.take_all():
            group.end()

    def _is_void(self, cursor_epoch: int) -> bool:
        """Returns whether a delivery with this epoch predates a seek, or may do so."""
        if self.is_moving:
            self._dropped = max(self._dropped, cursor_epoch)
            return True
        return cursor_epoch < self._epoch


class StreamPosition(SubscriptionProgress):
    """The position of a stream subscription, where floor <= received <= next.

    Attributes:
        next: Everything below this offset has already arrived or is not for this consumer.
        received: The application has received everything below this offset.
        floor: The ack floor. Everything below this offset is durably acknowledged.
        given: The end of what the application has received since the last seek. Only offsets below it can be
            acknowledged by message ID.
        _given_before: The value of `given` when messages last began to arrive a second time without a seek.
        given_max: The highest value that `received` has ever had, including before seeks.
        standby: Whether another consumer was active when the shard was opened, and nothing has been delivered since.
        first_unacknowledged: If it is below `given`, the first offset that the application has received but has not
            itself acknowledged. Unlike `floor`, it does not advance when another consumer acknowledges messages.
        has_repeated: Whether messages that the application has not acknowledged may reach it again or out of order.
            A transaction then cannot tell which of them it has processed.
    """

    __slots__ = (
        "_given_before", "first_unacknowledged", "floor", "given", "given_max", "has_repeated", "next", "received",
        "standby",
    )  # fmt: skip

    individual = False

    def __init__(self) -> None:
        super().__init__()
        self.next = self.received = self.floor = self.given = self.given_max = self.first_unacknowledged = 0
        self._given_before = 0
        self.has_repeated = False
        self.standby = False

    # --- the broker ---

    def opened(
        self, next_offset: int, end_offset: int, cursor_epoch: int, *, active: bool, times_sought: int = 0
    ) -> Void:
        is_first, self._epoch, self._dropped = not self._epoch, cursor_epoch, 0
        if self._applied(times_sought) and not is_first and not self.seeks:
            self.standby = not active
            return self._restart(next_offset)
        if not active:
            return self.stood_by()
        self.standby = False
        return Void.NONE if self.seeks else self._continue(next_offset)

    def stood_by(self) -> Void:
        self.standby = True
        self.next = self.received
        return Void.BUFFERED

    def withdraw(self) -> None:
        """Drops what the application has not received, because the shard moves to another consumer."""
        self.next = self.received

    @property
    def is_acknowledged(self) -> bool:
        """Whether everything that the application has received is durably acknowledged."""
        return self.floor >= self.received

    def give_up(self) -> None:
        """Leaves unacknowledged messages to another consumer. If the shard returns, delivery starts at the ack
        floor."""
        self.note_repetition()
        self.next = self.received = self.floor

    def note_repetition(self) -> None:
        self.has_repeated |= self.first_unacknowledged < self.received

    def start_over(self) -> Void:
        """Voids all deliveries after a failed transaction. The caller must reopen the shard."""
        return self._begin_at(self.floor)

    def sought(self, cursor_epoch: int, times_sought: int) -> Void:
        """Records another client's seek.

        Later deliveries have this epoch, and the first of them reveals the new position.
        """
        self._applied(times_sought)
        if self.seeks or cursor_epoch <= self._epoch:
            return Void.NONE
        self._epoch = cursor_epoch
        return self._restart(0)

    def delivered(
        self,
        cursor_epoch: int,
        first_offset: int,
        count: int,
        chosen: bytes,
        *,
        redelivered: Mapping[int, int] = _NONE,
        joined: bool = False,
    ) -> NewMessages:
        """Handles a delivery of the messages `first_offset + i` for each `i` in `chosen`, from a batch of `count`."""
        if self._is_void(cursor_epoch):
            return _NOTHING
        void = Void.NONE
        if cursor_epoch > self._epoch:
            self._epoch = cursor_epoch
            void = self._moved(first_offset + _first_selected(chosen))
        start = self.next - first_offset
        end = _end_of_selected(chosen, count)
        if start >= end:
            return None, None, void
        self.next = first_offset + end
        return _between(start, count, count, chosen) if start > 0 else chosen, None, void

    def _moved(self, next_offset: int) -> Void:
        """Continues at this offset, because this consumer became active or another client made a seek."""
        if self.standby:
            self.standby = False
            return self._continue(next_offset)
        return self._restart(next_offset)

    def _continue(self, floor: int) -> Void:
        """Handles a broker that starts delivering from the subscription's ack floor."""
        if floor < self.floor:
            # The ack floor has moved back. Either another client rewound the subscription, or the former owner reported
            # a floor that it had not stored. In the second case the unconfirmed acknowledgements are still valid, so
            # they are kept and sent again.
            return self._begin_at(floor)
        self.floor = floor
        if floor <= self.received:
            return Void.NONE
        # More is acknowledged than was received here, either by another consumer or because of a seek.
        self.next = self.received = floor
        return Void.BUFFERED

    def _restart(self, next_offset: int) -> Void:
        self._void_acks()
        return self._begin_at(next_offset)

    def _begin_at(self, next_offset: int) -> Void:
        self.next = self.received = self.floor = next_offset
        return self._void_all()

    def _void_all(self) -> Void:
        self.given = self._given_before = self.first_unacknowledged = 0
        self.has_repeated = False
        return super()._void_all()

    def seeked(self, seek: Seek, next_offset: int, cursor_epoch: int, times_sought: int = 0) -> bool:
        """Applies a seek's response. Returns whether the shard must be reopened because deliveries were dropped."""
        self.standby = False
        self.next = self.received = self.floor = next_offset
        return self._on_seek_response(seek, cursor_epoch, times_sought)

    def seek_failed(self, seek: Seek) -> None:
        """Records a failed seek.

        The position is now unknown. The shard must be reopened, so that the deliveries that were dropped for the seek
        arrive again.
        """
        self.seeks.remove(seek)
        self.next = self.received = self.floor

    def stay(self) -> None:
        super().stay()
        self.next = self.received = self.floor

    def acked(self, group: AckGroup) -> None:
        # The response to an acknowledgement from before a seek may arrive after the seek. Ignore it if its floor is
        # beyond what the application has received since the seek.
        if self.floor < group.floor <= self.received:
            self.floor = group.floor

    # --- the application ---

    def seek(self, seek: Seek) -> Void:
        self.seeks.append(seek)
        return self._void_all()

    def took(self, batch: MessageBatch, stop: int) -> None:
        """Records that the application received the batch's messages before index `stop`."""
        if batch.generation == self.generation:
            if self.received < self.given:
                self._given_before = self.given
                self.acks.start_over()
            if self.given <= self.first_unacknowledged:
                self.first_unacknowledged = max(self.first_unacknowledged, self.received, batch.offsets[0])
            self.received = batch.offsets[stop - 1] + 1
            self.given = max(self.given, self.received)
            self.given_max = max(self.given_max, self.received)

    def untook(self, batch: MessageBatch) -> None:
        """Records that the application has not received these messages after all."""
        if batch.generation == self.generation:
            self.withhold(batch)
            self.received = min(self.received, batch.offsets[0])

    def withhold(self, batch: MessageBatch) -> None:
        """Keeps message IDs from acknowledging these messages, which were prefetched but not handed out."""
        if batch.generation == self.generation and batch.offsets[0] < self.received:
            self.given = min(self.given, max(self._given_before, batch.offsets[0]))

    def ack(self, batch: MessageBatch, index: int) -> bool:
        """Adds everything up to this message to the open ack group. Returns False if the message is void."""
        if batch.generation != self.generation:
            return False
        self.raise_floor(batch.offsets[index] + 1)
        return True

    def ack_up_to(self, offset: int) -> bool:
        """Like `ack`, for a received message that is identified only by its offset."""
        if offset >= self.given:
            return False
        self.raise_floor(offset + 1)
        return True

    def raise_floor(self, floor: int) -> None:
        """Adds everything below `floor` to the open ack group."""
        if floor > self.acks.open.floor:
            self.acks.open.floor = floor
        if floor > self.first_unacknowledged:
            self.first_unacknowledged = floor

    def ack_batch(self, batch: MessageBatch) -> bool:
        return self.ack(batch, len(batch) - 1)

    def held(self) -> list[OffsetRange]:
        """Returns no ranges, because the broker does not need to know which messages a stream consumer holds."""
        return []


class QueueHoldings(SubscriptionProgress):
    """The state of a queue subscription. A message is held from its delivery until it is acknowledged or nacked."""

    __slots__ = ("_holds",)

    individual = True

    def __init__(self) -> None:
        super().__init__()
        self._holds = Holds()

    # --- the broker ---

    def opened(
        self, next_offset: int, end_offset: int, cursor_epoch: int, *, active: bool, times_sought: int = 0
    ) -> Void:
        """Handles the response to an open request. The request listed the held messages, and the broker sends the rest.

        If another client made a seek in the meantime, the list is out of date and would keep the broker from
        redelivering those messages. The shard must then be reopened.
        """
        is_first, self._epoch, self._dropped = not self._epoch, cursor_epoch, 0
        return self._void_all() if self._applied(times_sought) and not is_first and not self.seeks else Void.NONE

    def stood_by(self) -> Void:
        """Does nothing, because a queue has no active consumer."""
        return Void.NONE

    def sought(self, cursor_epoch: int, times_sought: int) -> Void:
        self._applied(times_sought)
        if self.seeks or cursor_epoch <= self._epoch:
            return Void.NONE
        self._epoch = cursor_epoch
        self._void_acks()
        return self._void_all()

    def delivered(
        self,
        cursor_epoch: int,
        first_offset: int,
        count: int,
        chosen: bytes,
        *,
        redelivered: Mapping[int, int] = _NONE,
        joined: bool = False,
    ) -> NewMessages:
        """Handles a delivery of the messages `first_offset + i` for each `i` in `chosen`, from a batch of `count`."""
        if self._is_void(cursor_epoch):
            return _NOTHING
        void = Void.NONE
        if cursor_epoch > self._epoch:
            self._epoch = cursor_epoch
            self._void_acks()
            void = self._void_all()
        elsewhere = self._holds.joined_mask(first_offset, count)
        hold = self._holds.joined(first_offset, count) if joined else self._holds.of(first_offset, count)
        if not (chosen or redelivered or hold.left or hold.counts or elsewhere):
            hold.add_all()
            return selection.ALL, hold, void
        delivered = bytearray(selection.to_mask(chosen, count))
        if elsewhere:
            delivered = bytearray(map(gt, delivered, elsewhere))
        if redelivered and self.acks:
            for start, end in self.acks.unconfirmed_ranges():
                low, high = max(0, start - first_offset), min(count, end - first_offset)
                if low < high:
                    delivered[low:high] = bytes(high - low)
        added = hold.add(bytes(delivered), redelivered)
        if not any(added):
            self._holds.forget(hold)
            return None, None, void
        return selection.from_mask(added), hold, void

    def may_join(self, first_offset: int) -> bool:
        return first_offset >= self._holds.end_offset

    def _void_all(self) -> Void:
        self._holds.clear()
        return super()._void_all()

    def seeked(self, seek: Seek, next_offset: int, cursor_epoch: int, times_sought: int = 0) -> bool:
        """Applies a seek's response. Returns whether the shard must be reopened because deliveries were dropped."""
        return self._on_seek_response(seek, cursor_epoch, times_sought)

    def seek_failed(self, seek: Seek) -> None:
        """Records a failed seek. The shard must be reopened, so that deliveries dropped for the seek arrive again."""
        self.seeks.remove(seek)

    def acked(self, group: AckGroup) -> None:
        """Does nothing. The messages were removed when the application acknowledged them."""

    def held(self) -> list[OffsetRange]:
        """Returns the ranges that the broker must not deliver when the shard is reopened.

        They include the acknowledged messages that the broker may not know about.
        """
        return [] if self._is_late else self._holds.ranges(self.acks.unconfirmed_ranges())

    def unfinished(self) -> list[OffsetRange]:
        """Returns the ranges of the messages that have arrived and are neither acknowledged nor nacked."""
        return self._holds.ranges()

    # --- the application ---

    def seek(self, seek: Seek) -> Void:
        self.seeks.append(seek)
        return self._void_all()

    def took(self, batch: MessageBatch, stop: int) -> None:
        """Does nothing, because the messages are already held."""

    def ack(self, batch: MessageBatch, index: int) -> bool:
        """Adds the message to the open ack group. Returns False if it is void or not held."""
        if not self.release(batch, index):
            return False
        self.acks.open.offsets.append(batch.offsets[index])
        return True

    def ack_batch(self, batch: MessageBatch) -> bool:
        """Like `ack`, for all held messages of the batch."""
        offsets = self.release_batch(batch)
        self.acks.open.ranges += ranges_of(offsets)
        return bool(offsets)

    def release(self, batch: MessageBatch, index: int) -> bool:
        """Stops holding a message that the application has finished. Returns False if it is void or not held."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return False
        place = batch.indices[index]
        if batch.returned and place in batch.returned:
            return False
        if not hold.drop(place, batch.redelivery_count(index) if hold.counts else 0):
            return False
        if hold.left == 0:
            self._holds.forget(hold)
        return True

    def is_held(self, batch: MessageBatch, index: int) -> bool:
        """Returns whether any delivery attempt of the message is held."""
        return self._holds.holding(batch.first_offset, batch.offsets[index]) is not None

    def release_any(self, batch: MessageBatch, index: int) -> None:
        """Like `release`, but also applies if a later delivery attempt of the message is held."""
        offset = batch.offsets[index]
        if (hold := self._holds.holding(batch.first_offset, offset)) is not None:  # It may differ from `batch.hold`.
            hold.drop(place := offset - hold.first_offset, hold.counts.get(place, 0))
            self._holds.forget(hold)

    def release_batch(self, batch: MessageBatch) -> list[int]:
        """Like `release`, for the whole batch. Returns the offsets of the messages that were held."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return []
        indices = [index for index, count in _attempts(batch, hold) if hold.drop(index, count)]
        self._holds.forget(hold)
        return [batch.first_offset + index for index in indices]


class ReaderPosition:
    """The position of a reader, which only the client tracks.

    Attributes:
        next: The next offset to arrive, or None before the shard is first opened.
        received: The application has received everything below this offset.
        stop: The offset before which reading ends, or None if there is no end.
    """

    __slots__ = ("_stop_at_end", "next", "received", "stop")

    generation = 0
    individual = False

    def __init__(self, *, stop_at_end: bool) -> None:
        self.next: int | None = None
        self.received = 0
        self.stop: int | None = None
        self._stop_at_end = stop_at_end

    @property
    def finished(self) -> bool:
        return self.next is not None and self.stop is not None and self.next >= self.stop

    def opened(
        self, next_offset: int, end_offset: int, cursor_epoch: int, *, active: bool, times_sought: int = 0
    ) -> Void:
        if self.next is None:
            self.next = self.received = next_offset
            self.stop = end_offset if self._stop_at_end else None
        return Void.NONE

    def delivered(
        self,
        cursor_epoch: int,
        first_offset: int,
        count: int,
        chosen: bytes,
        *,
        redelivered: Mapping[int, int] = _NONE,
        joined: bool = False,
    ) -> NewMessages:
        """Handles a delivery. The epoch is ignored, because other clients cannot reposition a reader."""
        self.passed(first_offset)
        start = max(0, (self.next or 0) - first_offset)
        end = _end_of_selected(chosen, count)
        stop = end if self.stop is None else min(end, self.stop - first_offset)
        if start >= stop:
            return _NOTHING
        self.next = first_offset + stop
        return _between(start, stop, count, chosen), None, Void.NONE

    def may_join(self, first_offset: int) -> bool:
        return True

    def passed(self, offset: int) -> None:
        """Records that everything below this offset has arrived or was lost."""
        if self.next is not None:
            self.next = max(self.next, offset if self.stop is None else min(offset, self.stop))

    def took(self, batch: MessageBatch, stop: int) -> None:
        """Records that the application received the batch's messages before index `stop`."""
        self.received = batch.offsets[stop - 1] + 1

    def untook(self, batch: MessageBatch) -> None:
        """Records that the application has not received these messages after all."""
        self.received = min(self.received, batch.offsets[0])


def _attempts(batch: MessageBatch, hold: Hold) -> Iterable[tuple[int, int]]:
    """Returns each message's index in the stored batch, with its redelivery count. Omits returned messages."""
    counts = map(batch.redelivery_count, range(len(batch))) if hold.counts else repeat(0)
    attempts, returned = zip(batch.indices, counts, strict=False), batch.returned
    return [attempt for attempt in attempts if attempt[0] not in returned] if returned else attempts


def _between(start: int, stop: int, count: int, chosen: bytes) -> bytes | None:
    """Returns the part of a selection with start <= index < stop, or None if that part is empty."""
    found = selection.intersect(chosen, selection.from_ranges(count, [(start, stop)]), count)
    return found if selection.count_of(found, count) else None


def _end_of_selected(chosen: bytes, count: int) -> int:
    """Returns the index after the last selected message. Under a rate limit, the rest of the batch arrives later."""
    return int.from_bytes(chosen, "little").bit_length() if chosen else count


def _first_selected(chosen: bytes) -> int:
    bits = int.from_bytes(chosen, "little")
    return (bits & -bits).bit_length() - 1 if bits else 0
