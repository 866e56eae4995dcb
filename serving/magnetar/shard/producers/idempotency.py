"""The idempotency keys that one shard remembers, as fingerprints (`wire/idempotency.py`) with their messages' ids.

1. A fingerprint is *in flight* from the moment its batch is passed to the log, and is remembered once that batch is
   durable. A batch with a fingerprint of either kind is not appended.
2. The fingerprints are stored in the snapshots of the producer table, and rebuilt from the batches stored since. They
   therefore outlive their messages.
3. They are kept in *chunks*, oldest first. Only the newest chunk grows, and only the oldest one is forgotten, once its
   last message has left the window. Until then, a lookup can return an older message, so the caller compares its time.
4. The fingerprints of a parent are too large for the transaction that creates its children. A sealed parent keeps them,
   and a child `awaits_parents` until it has fetched those of its slots (`broker_api/idempotency.py`).
5. A cancelled message gets the checksum CANCELLED, so that its repeats are refused like those with another payload.
"""

import sys
from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress
from struct import iter_unpack
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.v1 import cursor_pb2
from magnetar.wire.idempotency import FINGERPRINT_BYTES

CHUNK_KEYS = 1_800
"""This many fingerprints fit into a chunk of the producer table, with their offsets, times and checksums."""

CANCELLED = 0xFFFFFFFF

AWAITS_PARENTS = cursor_pb2.ProducerTableChunk(awaits_idempotency_keys=True).SerializeToString()
"""The chunk of the producer table with which a child is created if a parent has fingerprints."""

_ONE_FINGERPRINT = f"{FINGERPRINT_BYTES}s"


class FirstMessage(NamedTuple):
    """The durable message that has a fingerprint, when it was stored, and its payload's checksum or 0."""

    shard_id: int
    offset: int
    time_us: int
    checksum: int = 0


class KeyChunk:
    """The fingerprints of messages that one shard has stored, in the order of their offsets."""

    __slots__ = ("checksums", "fingerprints", "offsets", "shard_id", "times_us")

    def __init__(self, shard_id: int) -> None:
        self.shard_id = shard_id
        self.fingerprints = bytearray()
        self.offsets = array("q")
        self.times_us = array("q")
        self.checksums = array("I")

    def __len__(self) -> int:
        return len(self.offsets)

    def __iter__(self) -> Iterator[bytes]:
        return iter([one for (one,) in iter_unpack(_ONE_FINGERPRINT, self.fingerprints)])

    def find(self, fingerprint: bytes) -> FirstMessage:
        """Returns the newest message with this fingerprint, which the chunk must have."""
        at = self.fingerprints.rindex(fingerprint)
        while at % FINGERPRINT_BYTES:
            at = self.fingerprints.rindex(fingerprint, 0, at + FINGERPRINT_BYTES - 1)
        index = at // FINGERPRINT_BYTES
        return FirstMessage(self.shard_id, self.offsets[index], self.times_us[index], self.checksums[index])

    def within(self, first_slot: int, last_slot: int) -> KeyChunk:
        """Returns the part that a child with these slots inherits."""
        chosen = [first_slot <= one[0] << 8 | one[1] <= last_slot for one in self]
        part = KeyChunk(self.shard_id)
        part.fingerprints += b"".join(compress(self, chosen))
        part.offsets.extend(compress(self.offsets, chosen))
        part.times_us.extend(compress(self.times_us, chosen))
        part.checksums.extend(compress(self.checksums, chosen))
        return part

    def truncate(self, end_offset: int) -> None:
        """Drops the messages from this offset on."""
        count = bisect_left(self.offsets, end_offset)
        del self.fingerprints[count * FINGERPRINT_BYTES :], self.offsets[count:], self.times_us[count:]
        del self.checksums[count:]

    def to_message(self) -> cursor_pb2.IdempotencyKeys:
        has_checksums = any(self.checksums)
        return cursor_pb2.IdempotencyKeys(
            shard_id=self.shard_id,
            fingerprints=bytes(self.fingerprints),
            offsets=_little_endian(self.offsets[:]).tobytes(),
            times_us=_little_endian(self.times_us[:]).tobytes(),
            checksums=_little_endian(self.checksums[:]).tobytes() if has_checksums else b"",
        )

    @classmethod
    def from_message(cls, message: cursor_pb2.IdempotencyKeys) -> KeyChunk:
        """Raises ValueError if the columns do not match."""
        chunk = cls(message.shard_id)
        chunk.fingerprints += message.fingerprints
        chunk.offsets = _little_endian(array("q", message.offsets))
        chunk.times_us = _little_endian(array("q", message.times_us))
        chunk.checksums = _little_endian(array("I", message.checksums or bytes(4 * len(chunk))))
        lengths = {len(chunk), len(chunk.times_us), len(chunk.checksums)}
        if len(chunk.fingerprints) != FINGERPRINT_BYTES * len(chunk) or len(lengths) > 1:
            raise ValueError(f"the columns of idempotency keys differ in length (offsets=`{len(chunk)}`)")
        return chunk


class KeyTable:
    """Implements the rules in the module docstring.

    Attributes:
        chunks: The remembered fingerprints, oldest first. No chunk is empty.
        in_flight: The fingerprints of the batches that are not durable yet.
    """

    def __init__(self, shard_id: int, *, awaits_parents: bool = False) -> None:
        self.shard_id = shard_id
        self.awaits_parents = awaits_parents
        self.chunks: deque[KeyChunk] = deque()
        self.in_flight: set[bytes] = set()
        self._pushed: deque[tuple[object, Mapping[bytes, int], Sequence[int]]] = deque()
        self._chunk_of: dict[bytes, KeyChunk] = {}
        self._remembered = 0

    def __len__(self) -> int:
        return self._remembered + len(self.in_flight)

    def are_new(self, fingerprints: Iterable[bytes]) -> bool:
        """Returns whether a batch with these fingerprints is certain to repeat no message."""
        is_unknown = self._chunk_of.keys().isdisjoint(fingerprints) and self.in_flight.isdisjoint(fingerprints)
        return is_unknown and not self.awaits_parents

    def first_message(self, fingerprint: bytes, since_us: int) -> FirstMessage | None:
        """Returns the durable message with this fingerprint, unless it was stored before `since_us`.

        In that case the fingerprint is new from now on.
        """
        if (chunk := self._chunk_of.get(fingerprint)) is None:
            return None
        if (first := chunk.find(fingerprint)).time_us >= since_us:
            return first
        del self._chunk_of[fingerprint]
        return None

    # --- adding ---

    def push(self, batch: object, fingerprints: Mapping[bytes, int], checksums: Sequence[int] = ()) -> None:
        """Records that a batch, for which `are_new` was true, is passed to the log. `batch` identifies it."""
        self.in_flight.update(fingerprints)
        self._pushed.append((batch, fingerprints, checksums))

    def persisted(self, batch: object, first_offset: int, time_us: int) -> None:
        """Records that a batch is durable. Call it in log order. A batch without fingerprints is ignored."""
        if self._pushed and self._pushed[0][0] is batch:
            _, fingerprints, checksums = self._pushed.popleft()
            self.in_flight.difference_update(fingerprints)
            self.remember(fingerprints, first_offset, time_us, checksums)

    def remember(
        self, fingerprints: Mapping[bytes, int], first_offset: int, time_us: int, checksums: Sequence[int] = ()
    ) -> None:
        """Adds the fingerprints of a durable batch, each with the index of its message and of its checksum."""
        chunk = self.chunks[-1] if self.chunks else None
        time_us = time_us if chunk is None else max(time_us, chunk.times_us[-1])
        for one, index in fingerprints.items():
            if chunk is None or chunk.shard_id != self.shard_id or len(chunk.offsets) >= CHUNK_KEYS:
                self.chunks.append(chunk := KeyChunk(self.shard_id))
            chunk.fingerprints += one
            chunk.offsets.append(first_offset + index)
            chunk.times_us.append(time_us)
            chunk.checksums.append(checksums[index] if checksums else 0)
            self._chunk_of[one] = chunk
        self._remembered += len(fingerprints)

    def add_chunk(self, chunk: KeyChunk) -> None:
        """Adds a chunk from a snapshot or a parent. Add older chunks first."""
        if len(chunk):
            self.chunks.append(chunk)
            self._chunk_of.update(dict.fromkeys(chunk, chunk))
            self._remembered += len(chunk)

    def mark_cancelled(self, shard_id: int, offsets: BitMap64) -> bool:
        """Follows rule 5 for these messages of a shard. Returns whether any has a key."""
        is_found, first, end = False, offsets.min(), offsets.max() + 1
        for chunk in self.chunks:
            if chunk.shard_id == shard_id:
                for index in range(bisect_left(chunk.offsets, first), bisect_left(chunk.offsets, end)):
                    if chunk.offsets[index] in offsets:
                        chunk.checksums[index], is_found = CANCELLED, True
        return is_found

    # --- forgetting ---

    def forget_oldest(self, since_us: int) -> bool:
        """Drops the oldest chunk if all its messages were stored before `since_us`. Returns whether it did."""
        if not self.chunks or self.chunks[0].times_us[-1] >= since_us:
            return False
        chunk, chunk_of = self.chunks.popleft(), self._chunk_of
        for one in chunk:
            if chunk_of.get(one) is chunk:
                del chunk_of[one]
        self._remembered -= len(chunk)
        if not self.chunks:
            chunk_of.clear()  # A dict does not shrink when its items are deleted.
        return True

    # --- storing ---

    def encoded(self) -> Iterator[bytes]:
        """Returns chunks for a snapshot of the producer table. The last may include messages that are stored later."""
        chunks = list(self.chunks)
        if self.awaits_parents:
            yield AWAITS_PARENTS
        for chunk in chunks:
            keys = chunk.to_message()
            yield cursor_pb2.ProducerTableChunk(idempotency_keys=keys).SerializeToString()


def _little_endian(numbers: array[int]) -> array[int]:
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers
