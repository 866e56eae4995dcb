"""How far a consumer is in one shard: which deliveries are new to the user, and what a move makes void. Pure.

`StreamPosition` counts: everything below an offset came before. `QueueHoldings` has each message that came and is
neither acknowledged nor given back. `ReaderPosition` is for a reader, which acknowledges nothing. Their events:

    opened      a broker serves this consumer from now on: for the first time, again, or as the shard's new owner
    delivered   a batch came
    stood_by    another consumer is the active one from now on
    seek        the user moves the subscription; the broker's answer is `seeked` or `seek_failed`
    seek_above  the same for a sealed shard, whose broker hears of it from the others
    sought      another client moved it
    acked       acknowledgements are durable

An event returns what it makes void of earlier deliveries.

What must hold, and what puts it at risk:

1. The user receives a message once, unless it was given back or the subscription was moved back. But a broker that
   opens the shard, again or as its new owner, delivers from the subscription's floor on, while later messages wait in
   the inbox or are in the user's hands. They are dropped when they come again.
2. No message is skipped. But while another consumer of a stream is the active one, it gets what waits in this inbox.
   So that is void, and this consumer begins at the floor should it become active again.
3. An acknowledgement never undoes a seek. From the call of `seek` on, earlier messages are of an older `generation`:
   the user does not receive them, and acknowledging them does nothing. Until the broker answers, every delivery is
   dropped, or the user could acknowledge it behind the seek. Messages from the new position follow the answer.
4. A seek survives a redirect. The new owner may not know of it, so a seek without an answer is sent again, and rule 3
   holds for all that this owner delivers before. A late answer of the old owner does not come here: request ids belong
   to one opening.
5. An acknowledgement never undoes a seek of another client either. It carries the numbers of seeks that the client
   knows, and does nothing in a shard that was sought since. Those without an answer are void when the client hears of
   the seek.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import repeat
from types import MappingProxyType
from typing import Any, TypeAlias

from magnetar.client._core.acks import KEPT_BACK, AckGroup, Hold, Holds, OffsetRange, ShardAcks, ranges_of
from magnetar.client._core.completion import Completion
from magnetar.client.message import MessageBatch
from magnetar.wire import selection


class Void(Enum):
    """Earlier deliveries that are void."""

    NONE = "none"
    BUFFERED = "those that the user has not received"
    ALL = "all: acknowledging one that the user has does nothing"


NewMessages: TypeAlias = tuple[bytes | None, Hold | None, Void]
"""The selection of a delivery's messages for the user, or None; their hold; and which earlier deliveries are void."""

_NOTHING: NewMessages = None, None, Void.NONE
_NONE: Mapping[int, int] = MappingProxyType({})


class Seek(Completion):
    """Ends when the broker has moved the subscription in the shard.

    position      where to, as brokers read it
    mark          random, the same in all shards of a seek of the whole subscription; empty: only this shard is moved
    request_id    under which it was sent last: an answer to another one is late; 0: it has to be sent
    layout_epoch  from the answer: an older layout lacks shards that have to be moved, too
    times_sought  from the answer: how often the whole subscription was sought, with this time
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
    """What streams and queues have in common.

    generation   grows when all earlier deliveries become void
    acks         acknowledgements without an answer
    seeks        without an answer, oldest first
    times_sought how often the whole subscription was sought, as far as the shard had applied it
    _awaited     with a lower `times_sought`, what comes is from before a seek
    _epoch       the broker's cursor epoch: a delivery with a higher one is from another position. Each owner of the
                 shard has its own count
    _dropped     the highest cursor epoch of a delivery that was dropped because of a seek without an answer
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
        """What comes is from before a seek, or may be."""
        return bool(self.seeks) or self._is_late

    @property
    def _is_late(self) -> bool:
        """The shard has not applied a seek that was made through others."""
        return self.times_sought < self._awaited

    def seek_above(self, times_sought: int) -> Void:
        """The whole subscription was sought at least so often: what comes is void until the shard has applied it."""
        self._awaited = times_sought
        return self._void_all() if self.is_moving else Void.NONE

    def was_sought(self) -> None:
        """Another client moved the subscription in this shard while it was not open here: `opened` follows, as if the
        whole subscription was sought."""
        self.times_sought = -1

    def stay(self) -> None:
        """No other shard was sought after all. This one has to be opened again: deliveries were dropped."""
        self._awaited = 0

    def _void_all(self) -> Void:
        self.acks.start_over()
        self.generation += 1
        return Void.ALL

    def _applied(self, times_sought: int) -> bool:
        """The shard has applied this many seeks. Returns whether another client sought the subscription meanwhile."""
        if times_sought <= self.times_sought:
            return False
        self.times_sought = times_sought
        self._void_acks()
        return True

    def _answered(self, seek: Seek, cursor_epoch: int, times_sought: int) -> bool:
        """Returns whether messages from the new position came before the answer, and were dropped."""
        self._epoch = cursor_epoch
        self.times_sought = max(self.times_sought, times_sought)
        self.seeks.remove(seek)
        self._void_acks()
        return self._dropped >= cursor_epoch

    def _void_acks(self) -> None:
        """Acknowledgements without an answer are of messages from before a seek: sent again, they would undo it."""
        for group in self.acks.take_all():
            group.end()

    def _is_void(self, cursor_epoch: int) -> bool:
        """A delivery with this epoch is from before a seek, or may be."""
        if self.is_moving:
            self._dropped = max(self._dropped, cursor_epoch)
            return True
        return cursor_epoch < self._epoch


class StreamPosition(SubscriptionProgress):
    """A stream subscription: floor <= received <= next.

    next      everything below it came here before, or is not for this consumer
    received  everything below it was received by the user
    floor     everything below it is durably acknowledged
    given     the highest `received` since the subscription was moved: ids up to there are of messages that count
    given_max the same, also before
    standby   another consumer was the active one when the shard was opened, and nothing was delivered since
    """

    __slots__ = ("floor", "given", "given_max", "next", "received", "standby")

    individual = False

    def __init__(self) -> None:
        super().__init__()
        self.next = self.received = self.floor = self.given = self.given_max = 0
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
        """What the user has not received is dropped: the shard goes to another consumer."""
        self.next = self.received

    @property
    def is_acknowledged(self) -> bool:
        """Everything that the user has received, durably."""
        return self.floor >= self.received

    def give_up(self) -> None:
        """Another consumer gets what is not acknowledged. If the shard comes back, this one begins at the floor."""
        self.next = self.received = self.floor

    def sought(self, cursor_epoch: int, times_sought: int) -> Void:
        """What follows is delivered under this epoch; the next delivery shows from where on."""
        self._applied(times_sought)
        if self.seeks or cursor_epoch <= self._epoch:
            return Void.NONE
        self._epoch = cursor_epoch
        return self._restart(0)

    def delivered(
        self, cursor_epoch: int, first_offset: int, count: int, chosen: bytes, *, redelivered: Mapping[int, int] = _NONE
    ) -> NewMessages:
        """Messages first_offset + i of a batch of this count, for each i in the selection `chosen`."""
        if self._is_void(cursor_epoch):
            return _NOTHING
        void = Void.NONE
        if cursor_epoch > self._epoch:
            self._epoch = cursor_epoch
            void = self._moved(first_offset + _first_selected(chosen))
        start = self.next - first_offset
        if start >= count:
            return None, None, void
        self.next = first_offset + count
        return _between(start, count, count, chosen) if start > 0 else chosen, None, void

    def _moved(self, next_offset: int) -> Void:
        """Deliveries continue here: this consumer became the active one, or another client moved the subscription."""
        if self.standby:
            self.standby = False
            return self._continue(next_offset)
        return self._restart(next_offset)

    def _continue(self, floor: int) -> Void:
        """The broker delivers from the subscription's floor on."""
        if floor < self.floor:
            # The subscription was moved back meanwhile, or the former owner began at acknowledgements that it had not
            # stored. So those without an answer are sent again.
            return self._begin_at(floor)
        self.floor = floor
        if floor <= self.received:
            return Void.NONE
        # More is acknowledged than was received here: by another consumer, or the subscription was moved.
        self.next = self.received = floor
        return Void.BUFFERED

    def _restart(self, next_offset: int) -> Void:
        self._void_acks()
        return self._begin_at(next_offset)

    def _begin_at(self, next_offset: int) -> Void:
        self.next = self.received = self.floor = next_offset
        return self._void_all()

    def _void_all(self) -> Void:
        self.given = 0
        return super()._void_all()

    def seeked(self, seek: Seek, next_offset: int, cursor_epoch: int, times_sought: int = 0) -> bool:
        """Returns whether the shard has to be opened again: deliveries were dropped."""
        self.standby = False
        self.next = self.received = self.floor = next_offset
        return self._answered(seek, cursor_epoch, times_sought)

    def seek_failed(self, seek: Seek) -> None:
        """It is not known where the subscription is. The shard has to be opened again: deliveries were dropped."""
        self.seeks.remove(seek)
        self.next = self.received = self.floor

    def stay(self) -> None:
        super().stay()
        self.next = self.received = self.floor

    def acked(self, group: AckGroup) -> None:
        # The answer to a group from before a move may come after it. Then this offset was not received since.
        if self.floor < group.floor <= self.received:
            self.floor = group.floor

    # --- the user ---

    def seek(self, seek: Seek) -> Void:
        self.seeks.append(seek)
        return self._void_all()

    def took(self, batch: MessageBatch, stop: int) -> None:
        """The user received the batch's messages up to this index."""
        if batch.generation == self.generation:
            self.received = batch.offsets[stop - 1] + 1
            self.given = max(self.given, self.received)
            self.given_max = max(self.given_max, self.received)

    def untook(self, batch: MessageBatch) -> None:
        """The user has not received these after all."""
        if batch.generation == self.generation:
            self.received = min(self.received, batch.offsets[0])

    def ack(self, batch: MessageBatch, index: int) -> bool:
        """Add everything up to this message to the open group. False: it is void."""
        if batch.generation != self.generation:
            return False
        self._raise_floor(batch.offsets[index] + 1)
        return True

    def ack_up_to(self, offset: int) -> bool:
        """As `ack`, for a message that was received and is not held here."""
        if offset >= self.given:
            return False
        self._raise_floor(offset + 1)
        return True

    def _raise_floor(self, floor: int) -> None:
        if floor > self.acks.open.floor:
            self.acks.open.floor = floor

    def ack_batch(self, batch: MessageBatch) -> bool:
        return self.ack(batch, len(batch) - 1)

    def held(self) -> list[OffsetRange]:
        """The broker of a stream needs none."""
        return []


class QueueHoldings(SubscriptionProgress):
    """A queue subscription: a message is held from its delivery until it is acknowledged or given back."""

    __slots__ = ("_holds",)

    individual = True

    def __init__(self) -> None:
        super().__init__()
        self._holds = Holds()

    # --- the broker ---

    def opened(
        self, next_offset: int, end_offset: int, cursor_epoch: int, *, active: bool, times_sought: int = 0
    ) -> Void:
        """The request named what is held: the broker delivers the rest.

        If another client sought the subscription meanwhile, that was void, and the shard has to be opened again.
        """
        is_first, self._epoch, self._dropped = not self._epoch, cursor_epoch, 0
        return self._void_all() if self._applied(times_sought) and not is_first and not self.seeks else Void.NONE

    def stood_by(self) -> Void:
        """A queue has no active consumer."""
        return Void.NONE

    def sought(self, cursor_epoch: int, times_sought: int) -> Void:
        self._applied(times_sought)
        if self.seeks or cursor_epoch <= self._epoch:
            return Void.NONE
        self._epoch = cursor_epoch
        self._void_acks()
        return self._void_all()

    def delivered(
        self, cursor_epoch: int, first_offset: int, count: int, chosen: bytes, *, redelivered: Mapping[int, int] = _NONE
    ) -> NewMessages:
        """Messages first_offset + i of a batch of this count, for each i in the selection `chosen`."""
        if self._is_void(cursor_epoch):
            return _NOTHING
        void = Void.NONE
        if cursor_epoch > self._epoch:
            self._epoch = cursor_epoch
            self._void_acks()
            void = self._void_all()
        hold = self._holds.of(first_offset, count)
        delivered = bytearray(selection.to_mask(chosen, count))
        if redelivered and self.acks:
            for start, end in self.acks.unanswered():
                low, high = max(0, start - first_offset), min(count, end - first_offset)
                if low < high:
                    delivered[low:high] = bytes(high - low)
        added = hold.add(bytes(delivered), redelivered)
        if not any(added):
            self._holds.forget(hold)
            return None, None, void
        return selection.from_mask(added), hold, void

    def _void_all(self) -> Void:
        self._holds.clear()
        return super()._void_all()

    def seeked(self, seek: Seek, next_offset: int, cursor_epoch: int, times_sought: int = 0) -> bool:
        """Returns whether the shard has to be opened again: deliveries were dropped."""
        return self._answered(seek, cursor_epoch, times_sought)

    def seek_failed(self, seek: Seek) -> None:
        """The shard has to be opened again: deliveries were dropped."""
        self.seeks.remove(seek)

    def acked(self, group: AckGroup) -> None:
        """They were dropped when the user acknowledged them."""

    def held(self) -> list[OffsetRange]:
        """What the broker must not deliver when the shard is opened again: also what it may not know to be
        acknowledged."""
        return [] if self._is_late else self._holds.ranges(self.acks.unanswered())

    # --- the user ---

    def seek(self, seek: Seek) -> Void:
        self.seeks.append(seek)
        return self._void_all()

    def took(self, batch: MessageBatch, stop: int) -> None:
        """It is held already."""

    def ack(self, batch: MessageBatch, index: int) -> bool:
        """Add the message to the open group. False: it is void, or not held."""
        if not self.release(batch, index):
            return False
        self.acks.open.offsets.append(batch.offsets[index])
        return True

    def ack_batch(self, batch: MessageBatch) -> bool:
        """As `ack`, for what is held of the batch."""
        offsets = self.release_batch(batch)
        self.acks.open.ranges += ranges_of(offsets)
        return bool(offsets)

    def release(self, batch: MessageBatch, index: int) -> bool:
        """The user is done with the message. False: it is void, or not held."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return False
        if not hold.drop(batch.indices[index], batch.redelivery_count(index) if hold.counts else 0):
            return False
        if hold.left == 0:
            self._holds.forget(hold)
        return True

    def release_any(self, batch: MessageBatch, index: int) -> None:
        """As `release`, also if a later attempt is here."""
        hold, place = batch.hold, batch.indices[index]
        if hold is not None and hold.drop(place, hold.counts.get(place, 0)):
            self._holds.forget(hold)

    def release_batch(self, batch: MessageBatch) -> list[int]:
        """As `release`, for all of the batch. Returns the offsets of what was held."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return []
        indices = [index for index, count in _attempts(batch, hold) if hold.drop(index, count)]
        self._holds.forget(hold)
        return [batch.first_offset + index for index in indices]

    def keep_back(self, batch: MessageBatch) -> list[int]:
        """As `release_batch`, but the broker hears of it later: at `release_kept`, with what this returns."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return []
        return [index for index, count in _attempts(batch, hold) if hold.keep_back(index, count)]

    def release_kept(self, batch: MessageBatch, kept: Iterable[int]) -> list[int]:
        """Returns the offsets of what was not sought meanwhile."""
        hold = batch.hold
        if hold is None or batch.generation != self.generation:
            return []
        indices = [index for index in kept if hold.drop(index, KEPT_BACK)]
        self._holds.forget(hold)
        return [batch.first_offset + index for index in indices]


class ReaderPosition:
    """A reader, which keeps its position itself.

    next      the next offset to come; None before the first opening
    received  everything below it was received by the user
    stop      the offset before which reading ends; None: there is none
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
        self, cursor_epoch: int, first_offset: int, count: int, chosen: bytes, *, redelivered: Mapping[int, int] = _NONE
    ) -> NewMessages:
        """Other clients cannot move a reader, so the epoch has no meaning."""
        self.passed(first_offset)
        start = max(0, (self.next or 0) - first_offset)
        stop = count if self.stop is None else min(count, self.stop - first_offset)
        if start >= stop:
            return _NOTHING
        self.next = first_offset + stop
        return _between(start, stop, count, chosen), None, Void.NONE

    def passed(self, offset: int) -> None:
        """Everything below this offset came here, or was lost."""
        if self.next is not None:
            self.next = max(self.next, offset if self.stop is None else min(offset, self.stop))

    def took(self, batch: MessageBatch, stop: int) -> None:
        """The user received the batch's messages up to this index."""
        self.received = batch.offsets[stop - 1] + 1

    def untook(self, batch: MessageBatch) -> None:
        """The user has not received these after all."""
        self.received = min(self.received, batch.offsets[0])


def _attempts(batch: MessageBatch, hold: Hold) -> Iterable[tuple[int, int]]:
    """For each message, its index in the stored batch, and how often it was delivered before."""
    counts = map(batch.redelivery_count, range(len(batch))) if hold.counts else repeat(0)
    return zip(batch.indices, counts, strict=False)


def _between(start: int, stop: int, count: int, chosen: bytes) -> bytes | None:
    """The messages start <= index < stop of a selection; None if there are none."""
    found = selection.intersect(chosen, selection.from_ranges(count, [(start, stop)]), count)
    return found if selection.count_of(found, count) else None


def _first_selected(chosen: bytes) -> int:
    bits = int.from_bytes(chosen, "little")
    return (bits & -bits).bit_length() - 1 if bits else 0
