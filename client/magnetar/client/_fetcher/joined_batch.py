"""Joins the single messages of one delivery, so that a consumer buffers, holds and decodes them like one large batch.

The application never sees such a batch, because its messages have different publish times. `Message.batch` and
`batches()` return the stored batch of a message, which is created on demand and shares the state of the delivery.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import groupby
from operator import itemgetter, lt
from typing import NamedTuple, cast

from magnetar.client._core.acks import Hold
from magnetar.client.message import BatchSource, MessageBatch, SentPart, has_reserved_names
from magnetar.wire import selection
from magnetar.wire.batch import (
    COUNT_MAX,
    KAFKA_HASH,
    KEY_HASH,
    MalformedBatch,
    Single,
    decode_singles,
    extension_of,
    only_slot,
    parse_header,
)
from magnetar.wire.replicated import is_replicated
from magnetar.wire.slots import slot_of

_PAYLOAD, _KEY, _PROPERTIES, _EVENT_TIME = map(itemgetter, range(4))


class StoredSingles(NamedTuple):
    """Stored batches as columns. `singles` has the only message of each, or is empty if they cannot be joined."""

    offsets: Sequence[int]
    times_us: Sequence[int]
    batches: Sequence[bytes]
    singles: Sequence[Single]

    @property
    def covered(self) -> int:
        """The number of offsets from the first to the last. Other consumers may have got some of them."""
        return self.offsets[-1] + 1 - self.offsets[0]

    @property
    def selected(self) -> bytes:
        """The messages as a selection of the covered offsets."""
        if self.covered == len(self.offsets):
            return selection.ALL
        return selection.from_indices(self.covered, map(self.offsets[0].__rsub__, self.offsets))


def stretches(offsets: list[int], times_us: list[int], batches: list[bytes]) -> Iterator[StoredSingles]:
    """Divides the batches of a delivery into those that can be joined and the others. Raises MalformedBatch."""
    is_ascending = all(map(lt, offsets, offsets[1:]))
    if not (len(offsets) == len(times_us) == len(batches) and is_ascending and offsets[-1] - offsets[0] < COUNT_MAX):
        raise MalformedBatch(f"the offsets of a delivery do not match its batches (batches=`{len(batches)}`)")
    singles, start = decode_singles(batches), 0
    for is_single, group in groupby(singles, bool):
        rows = slice(start, start := start + len(list(group)))
        joined = cast("list[Single]", singles[rows]) if is_single and rows.stop - rows.start > 1 else ()
        yield StoredSingles(offsets[rows], times_us[rows], batches[rows], joined)


def _slot(data: bytes, key: bytes | None) -> int:
    """Returns the slot of a single message, which must be the same as in `MessageBatch.slots`."""
    if key is not None and extension_of(data, KEY_HASH) == KAFKA_HASH:
        return slot_of(key)
    return only_slot(data) or parse_header(data, check=False).min_slot


class JoinedBatch(MessageBatch):
    """Single messages of one delivery. Indices count from `first_offset`, as in one stored batch."""

    _is_joined = True
    kafka_records = None
    has_undecodable_records = False

    def __init__(
        self,
        source: BatchSource,
        stored: StoredSingles,
        *,
        chosen: bytes,
        redeliveries: Mapping[int, int] | None,
        generation: int,
        hold: Hold | None,
    ) -> None:
        self.source, self.generation, self.hold = source, generation, hold
        self.first_offset = first_offset = stored.offsets[0]
        self.chosen, self._redeliveries, self._stored_count = chosen, redeliveries, stored.covered
        self._delivered = self._stored = stored
        self._length = selection.count_of(chosen, stored.covered)
        self.indices = selection.indices(chosen, stored.covered) if chosen else range(self._length)
        if self._length != len(stored.offsets):
            rows = {offset - first_offset: row for row, offset in enumerate(stored.offsets)}
            self._stored = StoredSingles._make([column[rows[at]] for at in self.indices] for column in stored)
        self.offsets, self.publish_time_us = self._stored.offsets, self._stored.times_us[0]
        self.deleted = [False] * self._length
        self._stored_batches: dict[int, MessageBatch] = {}

    @cached_property
    def payloads(self) -> list[bytes]:
        return list(map(_PAYLOAD, self._stored.singles))

    @cached_property
    def key_column(self) -> list[bytes | None]:
        return list(map(_KEY, self._stored.singles))

    @cached_property
    def event_time_column(self) -> list[int | None]:
        return list(map(_EVENT_TIME, self._stored.singles))

    def _encoded_properties(self) -> Sequence[bytes]:
        return list(map(_PROPERTIES, self._stored.singles))

    @cached_property
    def _may_have_other_ids(self) -> bool:
        return any(map(is_replicated, self._stored.batches)) or has_reserved_names(self._encoded_properties())

    @cached_property
    def slots(self) -> Sequence[int]:
        return list(map(_slot, self._stored.batches, self.key_column))

    @cached_property
    def size_bytes(self) -> int:
        return sum(map(len, self._delivered.batches))

    @property
    def _unpacked_bytes(self) -> int:
        return self.size_bytes

    def _publish_time_us_of(self, index: int) -> int:
        return self._stored.times_us[index]

    def _stored_batch(self, index: int) -> MessageBatch:
        if (batch := self._stored_batches.get(index)) is not None:
            return batch
        offset, time_us, data = self.offsets[index], self._stored.times_us[index], self._stored.batches[index]
        place, header = self.indices[index], parse_header(data, check=False)
        batch = MessageBatch(
            self.source, data, header, first_offset=offset, publish_time_us=time_us, generation=self.generation
        )
        batch._single = self._stored.singles[index]
        batch._inherit(self)
        if self.hold is not None:  # A queue knows the message by its index in the delivery.
            if is_replicated(data) and (originals := batch._originals) is not None:
                batch._originals = originals[0], [originals[1][0]] * self._stored_count
            batch.first_offset, batch.indices, batch.hold = self.first_offset, (place,), self.hold
            batch.chosen = (1 << place).to_bytes((self._stored_count + 7) >> 3, "little")
            batch._stored_count, batch._sent = self._stored_count, SentPart(self._stored_count, batch.chosen)
            if self._redeliveries and place in self._redeliveries:
                batch._redeliveries = {place: self._redeliveries[place]}
        return self._stored_batches.setdefault(index, batch)

    def _only(self, indices: Sequence[int]) -> MessageBatch:
        some = JoinedBatch(
            self.source,
            self._delivered,
            chosen=selection.from_indices(self._stored_count, indices),
            redeliveries=self._redeliveries,
            generation=self.generation,
            hold=self.hold,
        )
        some._inherit(self)
        return some
