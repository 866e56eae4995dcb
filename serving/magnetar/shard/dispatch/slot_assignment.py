"""Assigns a shard's slots to the consumers of a key-ordered queue, and tracks the slot of each message.

A slot is the 16-bit hash of a message key.

Pure: this module does no I/O.
"""

from array import array
from collections.abc import Iterable, Sequence
from heapq import heapify, heapreplace
from itertools import pairwise
from operator import mul

from magnetar.shard.dispatch.offset_set import CHUNK, indices
from magnetar.wire.batch import BatchBody, BatchHeader, MalformedBatch, kafka_records_of, only_slot, parse_header, slots
from magnetar.wire.slots import SLOTS, slot_of

GROUPS = 1024
"""The number of equal groups into which a shard's slots are divided. Each group is assigned as a whole, which keeps the
assignment small. Only a few groups move when a consumer joins or leaves.
"""

CONSUMERS_MAX = 255
"""Maximum number of consumers of a key-ordered subscription in one shard. A consumer's index must fit into a byte."""

UNASSIGNED = 255

CLEAR, SET = ord("0"), ord("1")
"""The digits used to represent a set of slots or messages with one byte per member."""

ONLY = [bytes(SET if byte == index else CLEAR for byte in range(256)) for index in range(256)]
"""One translation table per consumer index. It maps that index to SET and every other index to CLEAR."""


def bits_of(digits: bytes | bytearray) -> int:
    """Converts a string of binary digits to an integer whose bit i is set if digit i is "1"."""
    return int(digits[::-1], 2)


def digits_of(slots: int) -> bytes:
    """Converts a bit set of slots to one digit per slot: "1" if the slot's bit is set, and otherwise "0"."""
    return f"{slots:0{SLOTS}b}"[::-1].encode()


def slots_in(batches: Iterable[bytes | memoryview], first_slot: int, width: int) -> array[int]:
    """Returns the slot of each message in these validated batches, for a shard with `width` slots."""
    found = array("H")
    for data in batches:
        if (slot := only_slot(data)) is not None:
            found.append(slot)
            continue
        header = parse_header(data, check=False)
        is_native = kafka_records_of(data) is None
        found += slots(data, header) if is_native else slots_of_records(data, header, first_slot, width)
    if found and width < SLOTS and not first_slot <= min(found) <= max(found) < first_slot + width:
        # A restore has taken batches from a topic with other shards.
        return array("H", [first_slot + (slot - first_slot) % width for slot in found])
    return found


def slots_of_records(data: bytes | memoryview, header: BatchHeader, first_slot: int, width: int) -> array[int]:
    """Returns the slots of the records in a batch from a Kafka client, for a shard with `width` slots.

    A Kafka client may send any key to any partition, so slots outside the shard's range are folded into it. The others
    stay as they are, so that a key has the same slot as in the batches of native producers. Records without a key, and
    those of a batch that cannot be decoded, have the header's slot.
    """
    try:
        keys = BatchBody(data, header).keys
    except MalformedBatch:
        keys = None
    if keys is None:
        return array("H", [header.min_slot]) * header.count
    slots = (header.min_slot if key is None else slot_of(key) for key in keys)
    return array("H", [first_slot + (slot - first_slot) % width for slot in slots])


class Assignment:
    """The assignment of a shard's slots to consumers.

    Attributes:
        table: One byte per slot, holding the index of the slot's consumer or UNASSIGNED.
        version: Incremented on each change.
    """

    def __init__(self, first_slot: int = 0, last_slot: int = SLOTS - 1) -> None:
        self.first_slot = first_slot
        self.width = last_slot - first_slot + 1
        count = min(GROUPS, self.width)
        # Slots outside the shard's range, which should not occur, belong to its first and its last group.
        edges = [0, *[first_slot + -(-group * self.width // count) for group in range(1, count)], SLOTS]
        self._widths = [after - before for before, after in pairwise(edges)]
        self.groups: list[int | None] = [None] * count
        self.index: dict[int, int] = {}
        self.consumer_at: dict[int, int] = {}
        self.table = bytearray()
        self.version = 0
        self._rebuild()

    def join(self, consumer: int) -> None:
        """Adds a consumer, which takes an equal share of groups from the consumers that have the most."""
        at = next(i for i in range(CONSUMERS_MAX) if i not in self.consumer_at)
        self.index[consumer] = at
        self.consumer_at[at] = consumer
        owned = self._owned()
        donors = [(-len(groups), at, groups) for at, (other, groups) in enumerate(owned.items()) if other != consumer]
        heapify(donors)
        for _ in range(len(self.groups) // len(self.index)):
            left, at, groups = donors[0]
            self.groups[groups.pop()] = consumer
            heapreplace(donors, (left + 1, at, groups))
        self._rebuild()

    def leave(self, consumer: int) -> None:
        """Removes a consumer. Each of its groups goes to the consumer that has the fewest."""
        del self.consumer_at[self.index.pop(consumer)]
        owned = self._owned()
        freed = owned.pop(consumer, [])
        receivers = [(len(owned[other]), other) for other in self.index]
        heapify(receivers)
        for group in freed:
            self.groups[group] = receivers[0][1] if receivers else None
            if receivers:
                heapreplace(receivers, (receivers[0][0] + 1, receivers[0][1]))
        self._rebuild()

    def move(self, slots: Iterable[int], consumer: int) -> None:
        """Assigns single slots to a consumer. They return to their groups when any consumer joins or leaves."""
        self.version += 1
        for slot in slots:
            self.table[slot] = self.index[consumer]

    def owner(self, slot: int) -> int | None:
        return self.consumer_at.get(self.table[slot])

    def _owned(self) -> dict[int | None, list[int]]:
        owned: dict[int | None, list[int]] = {consumer: [] for consumer in self.index}
        for group, consumer in enumerate(self.groups):
            owned.setdefault(consumer, []).append(group)
        return owned

    def _rebuild(self) -> None:
        self.version += 1
        byte_of: dict[int | None, bytes] = {consumer: bytes([at]) for consumer, at in self.index.items()}
        byte_of[None] = bytes([UNASSIGNED])
        self.table = bytearray().join(map(mul, map(byte_of.__getitem__, self.groups), self._widths))


class SlotIndex:
    """Stores the slot of each pending or waiting message, in chunks with the same boundaries as an OffsetSet's."""

    def __init__(self) -> None:
        self._chunks: dict[int, array[int]] = {}
        self._purge_at = 64

    def __getitem__(self, offset: int) -> int:
        return self._chunks[offset // CHUNK][offset % CHUNK]

    def __len__(self) -> int:
        return len(self._chunks)

    def of(self, start: int, bits: int) -> Sequence[int]:
        """Returns the slots of the messages in a bit set."""
        if not bits:
            return ()
        number, within = divmod(start, CHUNK)
        if within + bits.bit_length() <= CHUNK:
            chunk = self._chunks[number]
            if bits & (bits + 1) == 0:
                return chunk[within : within + bits.bit_length()]
            return [chunk[within + index] for index in indices(bits)]
        chunks = self._chunks
        return [chunks[(start + index) // CHUNK][(start + index) % CHUNK] for index in indices(bits)]

    def record(self, first_offset: int, slots: array[int]) -> None:
        done, count = 0, len(slots)
        while done < count:
            number, within = divmod(first_offset + done, CHUNK)
            step = min(CHUNK - within, count - done)
            chunk = self._chunks.get(number)
            if chunk is None:
                chunk = self._chunks[number] = array("H", bytes(2 * CHUNK))
            chunk[within : within + step] = slots[done : done + step]
            done += step

    def put(self, offset: int, slot: int) -> None:
        chunk = self._chunks.get(offset // CHUNK)
        if chunk is None:
            chunk = self._chunks[offset // CHUNK] = array("H", bytes(2 * CHUNK))
        chunk[offset % CHUNK] = slot

    def mask(self, start: int, table: bytes | bytearray) -> int:
        """Returns a bit set of the offsets in the chunk at `start` whose slot has a "1" in the table."""
        return bits_of(bytes(map(table.__getitem__, self._chunks[start // CHUNK])))

    def owners(self, start: int, table: bytes | bytearray) -> bytes:
        """Returns the table's byte for the slot of each offset in the chunk at `start`."""
        return bytes(map(table.__getitem__, self._chunks[start // CHUNK]))

    def crowded(self) -> bool:
        return len(self._chunks) > self._purge_at

    def keep(self, starts: Iterable[int], position: int) -> None:
        """Drops all chunks except the ones that contain `starts` and the ones from the position onward."""
        needed = {start // CHUNK for start in starts}
        last = position // CHUNK
        self._chunks = {at: chunk for at, chunk in self._chunks.items() if at in needed or at >= last}
        self._purge_at = 2 * len(self._chunks) + 64

    def clear(self) -> None:
        self._chunks.clear()
