"""Tracks the batches that a producer has sent to one shard and that are not yet confirmed.

These batches form a *chain*: each has a field `previous` with the last sequence number of the batch before it. The
broker appends a batch only if `previous` is the last sequence number that the broker accepted from this producer. To
fill in that field, `ProducerChain` records what was sent since the producer was last opened at the shard, and in which
order. When the producer loses its *handle* (its attachment to the shard's broker), it opens the shard again. The
broker's response says what is stored, and the producer resends the rest. No batch is sent out of order, or twice on the
same handle.

    OPEN(last) ──send──▶ in flight ──store──▶ done
        ▲                   │ lost
        └──── to resend ◀───┘

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from itertools import pairwise
from typing import NamedTuple

from magnetar.client._core.stored_sequences import StoredSequences
from magnetar.client._producer.batching import NO_SEQUENCE, Batch
from magnetar.client.errors import MagnetarError

REMEMBERED_BATCHES = 16
"""The number of stored batches whose offsets are remembered, so that a resent message gets its original offset."""


class ParentRange(NamedTuple):
    """The last sequence number that a shard's ancestors stored for a slot range, and its producer's epoch."""

    first_slot: int
    last_slot: int
    last: int
    epoch: int


class Known(Enum):
    """What a chain knows about a message before the message is sent."""

    NEW = "new"
    SENT = "its sequence was sent before"
    IN_PARENT = "its sequence is stored in a parent shard"
    LEFT_OUT = "its sequence was never sent, but a higher one was"


class ProducerChain:
    """The unconfirmed batches of one producer in one shard.

    Methods that complete batches return those batches, so that the caller can subtract them from the producer's
    unconfirmed bytes.

    Attributes:
        sent_last: The last sequence number that was sent or stored, which is the next batch's `previous`.
        stored: The last sequence number that is stored.
        parents: What the shard's parents have stored.
        gaps_above: A sequence number above this one that lies between two batches was never stored. None if the
            broker cannot tell.
        window: The limit on `unanswered`.
        unanswered: The number of bytes in flight.
    """

    __slots__ = (
        "_duplicates",
        "_in_flight",
        "_recent",
        "_resend",
        "gaps_above",
        "open",
        "parents",
        "sent_last",
        "stored",
        "unanswered",
        "window",
    )

    def __init__(self) -> None:
        self.open = False
        self.sent_last = NO_SEQUENCE
        self.stored = NO_SEQUENCE
        self.window = 0
        self.unanswered = 0
        self.parents: Sequence[ParentRange] = ()
        self.gaps_above: int | None = None
        self._in_flight: deque[Batch] = deque()
        self._resend: deque[Batch] = deque()
        self._duplicates: list[Batch] = []
        self._recent: deque[StoredSequences] = deque(maxlen=REMEMBERED_BATCHES)

    def __bool__(self) -> bool:
        return bool(self._in_flight or self._resend or self._duplicates)

    # --- opening ---

    def opened(
        self, last: int, recent: Sequence[StoredSequences], window: int, parents: Sequence[ParentRange] = ()
    ) -> list[Batch]:
        """Handles an open response: the owner has stored everything up to `last`, and rejects earlier handles."""
        self.lost()
        self.open = True
        self.window = window
        self.parents = parents
        self.sent_last = self.stored = last
        self._recent.clear()
        self._recent.extend(recent)
        ended: list[Batch] = []
        while self._resend and self._resend[0].last <= last:
            batch = self._resend.popleft()
            batch.stored(self._offset_of(batch.first, batch.last))
            ended.append(batch)
        return ended + self._end_duplicates()

    def lost(self) -> None:
        """Handles a lost handle. The next open response reports which of the batches in flight were stored."""
        self.open = False
        self._resend.extendleft(reversed(self._in_flight))
        self._in_flight.clear()
        self.unanswered = 0

    def renumber(self, last: int, next_sequence: int) -> int:
        """Avoids the sequence numbers up to `last`, which an earlier producer with this name has used.

        Call this before `opened`, and only if none of this chain's batches is stored. Batches that the library numbered
        get new sequence numbers if their numbers are already used. Returns the next free sequence number.
        """
        self.lost()
        if all(batch.numbered or batch.first > last for batch in self._resend):
            return next_sequence
        for batch in self._resend:
            if not batch.numbered:
                batch.renumber(next_sequence)
            next_sequence = max(next_sequence, batch.last + 1)
        return next_sequence

    # --- sending ---

    @property
    def batches(self) -> int:
        """The number of batches in flight."""
        return len(self._in_flight)

    def fits(self, size: int) -> bool:
        """Returns whether a batch of this size fits in the window. A batch larger than the window is sent alone."""
        return self.unanswered == 0 or self.unanswered + size <= self.window

    def resend_size(self) -> int:
        """Returns the size of the next batch to resend, or 0 if there is none."""
        return len(self._resend[0].data) if self._resend else 0

    def resend(self) -> Batch:
        """Returns the next batch to resend, chained to the last batch sent. Requires that there is such a batch."""
        batch = self._resend.popleft()
        batch.put_behind(self.sent_last)
        self.sent(batch)
        return batch

    def sent(self, batch: Batch) -> None:
        """Records that an encoded batch was sent, and appends it to the chain."""
        self.sent_last = batch.last
        self.unanswered += len(batch.data)
        self._in_flight.append(batch)

    def runs(
        self, batch: Batch, is_elsewhere: Callable[[int], bool] = lambda _sequence: False
    ) -> list[tuple[Known, list[int]]]:
        """Groups consecutive messages of a batch by what is known about them.

        Messages can be anything other than new only if the application supplied their sequence numbers.

        Args:
            is_elsewhere: Returns whether another shard has a sequence number, as it does if a resend has another key.
        """
        if not batch.numbered or (batch.first > self.sent_last and not self.parents):
            return [(Known.NEW, [])]
        found: list[tuple[Known, list[int]]] = []
        gaps = [gap for gap in self._gaps() if gap.start < batch.first + batch.count and batch.first < gap.stop]
        for index, slot in enumerate(batch.message_slots()):
            sequence = batch.first + index
            known = Known.NEW
            if sequence <= self.sent_last:
                is_left_out = any(sequence in gap for gap in gaps) and not is_elsewhere(sequence)
                known = Known.LEFT_OUT if is_left_out else Known.SENT
            elif any(p.first_slot <= slot <= p.last_slot and sequence <= p.last for p in self.parents):
                known = Known.IN_PARENT
            if not found or found[-1][0] is not known:
                found.append((known, []))
            found[-1][1].append(index)
        return found

    def _gaps(self) -> list[range]:
        """Returns the sequence numbers that are known to have been skipped in this shard."""
        if self.gaps_above is None:
            return []
        sent: list[StoredSequences | Batch] = [*self._recent, *self._in_flight]
        return [gap for a, b in pairwise(sent) if (gap := range(max(a.last, self.gaps_above) + 1, b.first))]

    def remembers(self, sequence: int) -> bool:
        """Returns whether one of the most recently stored batches has this sequence number."""
        return any(stored.first <= sequence <= stored.last for stored in self._recent)

    def respond_later(self, batch: Batch) -> list[Batch]:
        """Adds a batch that duplicates messages already sent. It completes when the originals are stored."""
        self._duplicates.append(batch)
        return self._end_duplicates()

    # --- responses ---

    def store(self, response: StoredSequences) -> list[Batch]:
        """Records that these sequence numbers are durable. One response may confirm several batches."""
        ended: list[Batch] = []
        offset = response.offset
        while self._in_flight and self._in_flight[0].last <= response.last:
            batch = self._in_flight.popleft()
            self.unanswered -= len(batch.data)
            known = offset >= 0 and batch.first >= response.first
            self._recent.append(StoredSequences(batch.first, batch.last, offset if known else -1))
            batch.stored(offset if known else None)
            if known:
                offset += batch.count
            ended.append(batch)
        self.stored = max(self.stored, response.last)
        return ended + self._end_duplicates() if self._duplicates else ended

    def reject(self, sequence: int, error: MagnetarError) -> list[Batch]:
        """Fails the rejected batch that starts at `sequence`. Later batches are resent without it, in order."""
        for batches in (self._in_flight, self._resend):
            for batch in batches:
                if batch.first == sequence:
                    batches.remove(batch)
                    if batches is self._in_flight:
                        self.unanswered -= len(batch.data)
                    batch.failed(error)
                    return [batch]
        return []

    def replace(self, sequence: int, divide: Callable[[Batch], list[Batch]]) -> bool:
        """Replaces the rejected batch that starts at `sequence` with its parts, unless there are none.

        Each part is either encoded, and is resent, or has ended.
        """
        for batches in (self._in_flight, self._resend):
            for place, batch in enumerate(batches):
                size = len(batch.data)
                if batch.first == sequence and (parts := divide(batch)):
                    del batches[place]
                    for part in reversed(parts):
                        if not part.ended:
                            batches.insert(place, part)
                    if batches is self._in_flight:
                        self.unanswered += sum(len(part.data) for part in parts) - size
                    return True
        return False

    def take_all(self) -> list[Batch]:
        """Removes and returns all batches, oldest first, because they have failed or move to another shard."""
        self.lost()
        batches = [*self._resend, *self._duplicates]
        self._resend.clear()
        self._duplicates.clear()
        return batches

    def pending(self) -> list[Batch]:
        """Returns all batches, oldest first."""
        return [*self._in_flight, *self._resend, *self._duplicates]

    def _offset_of(self, first: int, last: int) -> int | None:
        for stored in self._recent:
            if stored.first <= first and last <= stored.last and stored.offset >= 0:
                return stored.offset + first - stored.first
        return None

    def _end_duplicates(self) -> list[Batch]:
        ended = [batch for batch in self._duplicates if batch.last <= self.stored]
        if ended:
            self._duplicates = [batch for batch in self._duplicates if batch.last > self.stored]
        for batch in ended:
            batch.offsets = [self._offset_of(n, n) for n in range(batch.first, batch.last + 1)]
            batch.stored(None)
        return ended

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        assert self.unanswered == sum(len(batch.data) for batch in self._in_flight)
        chain = [*self._in_flight, *self._resend]
        assert all(batch.data and not batch.ended for batch in chain)
        assert all(a.last < b.first for a, b in pairwise(chain))
        previous = [batch.previous for batch in self._in_flight][1:]
        assert previous == [batch.last for batch in self._in_flight][: len(previous)]
        assert not self._in_flight or self.open


def covered_by_parents(batch: Batch, parents: Iterable[ParentRange], epoch: int) -> bool:
    """Returns whether a batch that was sent to a parent shard is stored there.

    Checking one of its slots is enough, because a batch is stored atomically.

    Args:
        epoch: This producer's epoch. Messages stored under another epoch count only if the application supplied the
            sequence numbers. If the library assigned them, an earlier producer with the same name may have used the
            same numbers for other messages.
    """
    if batch.parent_last == NO_SEQUENCE:
        return False
    slot = batch.message_slots()[0]
    return any(
        p.first_slot <= slot <= p.last_slot and batch.parent_last <= p.last and (batch.numbered or p.epoch == epoch)
        for p in parents
    )


def regroup(
    batch: Batch, shard_of: Callable[[int], int], place: Callable[[bytes], tuple[int, int]] | None = None
) -> list[Batch]:
    """Divides the batch among the shards that now serve its messages, keeping the order within each shard.

    Args:
        place: Returns the new slot and the shard of a key. Without it, all messages keep their slots.
    """
    groups: list[tuple[int, list[int]]] = []
    places: dict[int, list[int]] = {}
    slots = list(batch.message_slots())
    keys = None if place is None else batch.message_keys()
    for index, slot in enumerate(slots):
        shard = shard_of(slot)
        if place is not None and keys and (key := keys[index]) is not None:
            slots[index], shard = place(key)
        indices = places.get(shard)
        if indices is None or (batch.numbered and indices[-1] != index - 1):
            indices = places[shard] = []
            groups.append((shard, indices))
        indices.append(index)
    return batch.divide(groups, slots)
