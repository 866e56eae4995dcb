"""The chain of one producer in one shard: encoded batches that are not confirmed. Pure.

The broker appends a batch only if its `previous` is the last sequence that it has accepted from this producer. So the
chain records what was sent since the producer was last opened at the shard, and in which order. When the handle is
lost, all of it is sent again, except what the next opening reports as stored. Nothing is sent out of order, or twice
under one opening.

    OPEN(last) ──send──▶ in flight ──store──▶ done
        ▲                   │ lost
        └──── to resend ◀───┘
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from itertools import pairwise
from typing import NamedTuple

from magnetar.client._core.stored_sequences import StoredSequences
from magnetar.client._producer.batching import NO_SEQUENCE, Batch
from magnetar.client.errors import MagnetarError

REMEMBERED_BATCHES = 16
"""Stored batches whose offsets are remembered, for duplicates."""


class ParentRange(NamedTuple):
    """What the ancestors of a shard stored for these slots: the last sequence, and the epoch of its producer."""

    first_slot: int
    last_slot: int
    last: int
    epoch: int


class Known(Enum):
    """What a chain knows of a message before it is sent."""

    NEW = "new"
    SENT = "its sequence was sent before"
    IN_PARENT = "its sequence is stored in a parent shard"


class ProducerChain:
    """sent_last   last sequence that was sent or is stored: `previous` of the next batch
    stored      last sequence that is stored
    parents     what the parents of the shard have stored
    window      maximum of `unanswered`
    unanswered  bytes in flight

    Batches that methods return have ended, and do not count against the producer's budget.
    """

    __slots__ = (
        "_duplicates",
        "_in_flight",
        "_recent",
        "_resend",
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
        """The shard's owner has stored everything up to `last`, and rejects what was sent under earlier openings."""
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
        """The handle is lost. Batches in flight may or may not be stored: the next opening reports it."""
        self.open = False
        self._resend.extendleft(reversed(self._in_flight))
        self._in_flight.clear()
        self.unanswered = 0

    def renumber(self, last: int, next_sequence: int) -> int:
        """An earlier producer of the name stored up to `last`, and none of the batches here is stored. Call it before
        `opened`.

        Batches that the library numbered get new sequences if theirs are used. Returns the next free sequence.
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
        """Batches in flight."""
        return len(self._in_flight)

    def fits(self, size: int) -> bool:
        """The window has room for a batch of this size. One that is larger than the window is sent alone."""
        return self.unanswered == 0 or self.unanswered + size <= self.window

    def resend_size(self) -> int:
        """Size of the next batch to send again; 0: there is none."""
        return len(self._resend[0].data) if self._resend else 0

    def resend(self) -> Batch:
        """The next batch to send again, chained to the one sent before it. Call it only if there is one."""
        batch = self._resend.popleft()
        batch.put_behind(self.sent_last)
        self.sent(batch)
        return batch

    def sent(self, batch: Batch) -> None:
        """An encoded batch is sent, as the last of the chain."""
        self.sent_last = batch.last
        self.unanswered += len(batch.data)
        self._in_flight.append(batch)

    def runs(self, batch: Batch) -> list[tuple[Known, list[int]]]:
        """The messages of a batch, grouped into runs by what is known of them.

        Only batches with the user's sequences can have runs other than NEW.
        """
        if not batch.numbered or (batch.first > self.sent_last and not self.parents):
            return [(Known.NEW, [])]
        found: list[tuple[Known, list[int]]] = []
        for index, slot in enumerate(batch.message_slots()):
            sequence = batch.first + index
            known = Known.NEW
            if sequence <= self.sent_last:
                known = Known.SENT
            elif any(p.first_slot <= slot <= p.last_slot and sequence <= p.last for p in self.parents):
                known = Known.IN_PARENT
            if not found or found[-1][0] is not known:
                found.append((known, []))
            found[-1][1].append(index)
        return found

    def respond_later(self, batch: Batch) -> list[Batch]:
        """A repetition of messages that were sent: it ends when those are stored."""
        self._duplicates.append(batch)
        return self._end_duplicates()

    # --- answers ---

    def store(self, response: StoredSequences) -> list[Batch]:
        """These sequences are durable. One answer may be for several batches."""
        ended: list[Batch] = []
        offset = response.offset
        while self._in_flight and self._in_flight[0].last <= response.last:
            batch = self._in_flight.popleft()
            self.unanswered -= len(batch.data)
            known = offset >= 0 and batch.first >= response.first
            if known:
                self._recent.append(StoredSequences(batch.first, batch.last, offset))
            batch.stored(offset if known else None)
            if known:
                offset += batch.count
            ended.append(batch)
        self.stored = max(self.stored, response.last)
        return ended + self._end_duplicates() if self._duplicates else ended

    def refuse(self, sequence: int, error: MagnetarError) -> list[Batch]:
        """The batch with this first sequence was rejected. Those behind it are sent again without it, in order."""
        for batches in (self._in_flight, self._resend):
            for batch in batches:
                if batch.first == sequence:
                    batches.remove(batch)
                    if batches is self._in_flight:
                        self.unanswered -= len(batch.data)
                    batch.failed(error)
                    return [batch]
        return []

    def take_all(self) -> list[Batch]:
        """Remove and return every batch, oldest first: they have failed, or go to another shard."""
        self.lost()
        batches = [*self._resend, *self._duplicates]
        self._resend.clear()
        self._duplicates.clear()
        return batches

    def pending(self) -> list[Batch]:
        """Every batch, oldest first."""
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
    """Whether a batch that was sent to a parent shard is stored there. One of its slots is enough: a batch is stored as
    a whole.

    epoch   of this producer. An earlier one of the name used the same numbers for other messages, unless they are the
            user's.
    """
    if batch.parent_last == NO_SEQUENCE:
        return False
    slot = batch.message_slots()[0]
    return any(
        p.first_slot <= slot <= p.last_slot and batch.parent_last <= p.last and (batch.numbered or p.epoch == epoch)
        for p in parents
    )


def regroup(batch: Batch, shard_of: Callable[[int], int]) -> list[Batch]:
    """Divide the batch by the shards that serve its messages now, each in order."""
    groups: list[tuple[int, list[int]]] = []
    places: dict[int, list[int]] = {}
    for index, slot in enumerate(batch.message_slots()):
        shard = shard_of(slot)
        indices = places.get(shard)
        if indices is None or (batch.numbered and indices[-1] != index - 1):
            indices = places[shard] = []
            groups.append((shard, indices))
        indices.append(index)
    return batch.divide(groups)
