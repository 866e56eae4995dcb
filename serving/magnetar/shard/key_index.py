"""Finds the messages of one key in a part of a shard's log.

The index compares whole keys, which it decodes from the batches. A slot would not do: keys share slots, Kafka's batches
have one slot for all their keys, and the slot of a Pulsar message can be that of its ordering key.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, takewhile

from magnetar.managed_log.segments.span import SLICE_BYTES_MAX, SLICE_ROWS_MAX, Span
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.loaded import LoadedBatch, Slice
from magnetar.wire import selection
from magnetar.wire.batch import (
    COUNT_MAX,
    PULSAR,
    BatchBody,
    MalformedBatch,
    decode_single,
    only_subscription,
    parse_header,
)
from magnetar.wire.pulsar.encryption import is_encrypted_batch
from magnetar.wire.pulsar.extension import ENCRYPTED_PROPERTY

STEP_MESSAGES = 5_000
"""Other tasks run after this many messages have been indexed."""

CURSOR_EPOCH = 1
"""The epoch of all deliveries, because nothing repositions the reader of a key."""

_KEY_BYTES = 200
_MESSAGE_BYTES = 40
_ROW_BYTES = 300
"""The estimated memory for each distinct key, each message and each batch, in addition to their bytes."""

_ENCRYPTED = ENCRYPTED_PROPERTY.encode()


class KeyIndex:
    """The offsets of each key from `first_offset` up to `end_offset`. It is complete once `build` has finished.

    Attributes:
        unreadable: If the index ends before a batch whose keys are unknown: that batch's end offset, and the cause.
    """

    __slots__ = ("_span", "end_offset", "first_offset", "offsets", "unreadable")

    def __init__(self, span: Span, first_offset: int, stable_offset: int) -> None:
        self._span = span
        self.first_offset = first_offset
        self.end_offset = min(span.end_offset, stable_offset)
        self.offsets: dict[bytes, list[int]] = {}
        self.unreadable: tuple[int, str] | None = None

    @property
    def size_bytes(self) -> int:
        keys_bytes = sum(map(len, self.offsets)) + _KEY_BYTES * len(self.offsets)
        offsets_bytes = _MESSAGE_BYTES * sum(map(len, self.offsets.values()))
        return self._span.size_bytes + _ROW_BYTES * len(self._span.batches) + keys_bytes + offsets_bytes

    def build(self, *, is_compacted: bool) -> Iterator[None]:
        """Decodes the keys, and yields whenever other tasks should run.

        As every reader does, it leaves out the dead letters that were republished to a compacted topic.
        """
        span, found, step_end = (
            self._span,
            defaultdict[bytes | None, list[int]](list),
            self.first_offset + STEP_MESSAGES,
        )
        for row in range(span.row_at(self.first_offset), len(span.batches)):
            first, end, data = span.bounds[row], span.bounds[row + 1], span.batches[row]
            if first >= self.end_offset:
                break
            if not data or (is_compacted and only_subscription(data, end - first)):
                continue
            if first >= step_end:
                step_end = first + STEP_MESSAGES
                yield
            try:
                keys = _keys_of(data, end - first, span.notes[row].present)
            except MalformedBatch as error:
                self.end_offset, self.unreadable = max(first, self.first_offset), (end, str(error))
                break
            for offset, key in enumerate(keys, first):
                found[key].append(offset)
        self.offsets = {key: offsets for key, offsets in found.items() if key is not None}

    def delivery(self, key: bytes, position: int, messages_max: int) -> tuple[Deliver, int]:
        """Returns the key's next delivery, and the offset after it. The key must have a message from `position` on."""
        offsets = self.offsets[key]
        start = bisect_left(offsets, position)
        span, stop = self._span, min(len(offsets), start + messages_max)
        row = span.row_at(offsets[start])
        first, end = span.bounds[row], span.bounds[row + 1]
        if end - first == 1 and stop - start > 1:
            singles = self._singles(offsets[start : min(stop, start + SLICE_ROWS_MAX)])
            if singles is not None:
                return Deliver(0, CURSOR_EPOCH, singles, selection.ALL, len(singles.batches)), singles.end_offset
        stop, count = bisect_left(offsets, end, start, stop), end - first
        chosen = selection.ALL
        if stop - start < count:
            bitmap = bytearray((count + 7) >> 3)
            for offset in offsets[start:stop]:
                bitmap[(offset - first) >> 3] |= 1 << ((offset - first) & 7)
            chosen = bytes(bitmap)
        batch = LoadedBatch(first, count, span.batches[row], span.times[row])
        return Deliver(0, CURSOR_EPOCH, batch, chosen, stop - start), offsets[stop - 1] + 1

    def _singles(self, offsets: Sequence[int]) -> Slice | None:
        """Returns the leading messages that each have a batch of their own, or None if fewer than two fit a slice."""
        span, bounds = self._span, self._span.bounds
        if bounds[-1] - bounds[0] == len(span.batches):  # Each row has one offset.
            rows = [offset - bounds[0] for offset in offsets]
        else:
            near = offsets[: bisect_left(offsets, offsets[0] + COUNT_MAX)]
            rows = list(takewhile(lambda row: bounds[row + 1] - bounds[row] == 1, map(span.row_at, near)))
        batches = [span.batches[row] for row in rows]
        if sum(map(len, batches)) > SLICE_BYTES_MAX:
            del batches[bisect_right(list(accumulate(map(len, batches))), SLICE_BYTES_MAX) :]
        if (count := len(batches)) < 2:
            return None
        return Slice(offsets[:count], [1] * count, batches, [span.times[row] for row in rows[:count]])


def _keys_of(data: bytes | memoryview, count: int, present: bytes) -> Sequence[bytes | None]:
    """Returns the key of each message, with None for one that compaction has removed. Raises MalformedBatch."""
    if count == 1 and not present and (single := decode_single(bytes(data))) is not None:
        _, key, properties, _, extensions = single
        if PULSAR in extensions and _ENCRYPTED in properties and is_encrypted_batch(extensions[PULSAR]):
            raise MalformedBatch("a Pulsar producer has encrypted several messages together, with their keys")
        return (key,)
    body = BatchBody(data, parse_header(data, check=False), True)  # It may be a chunk.
    if len(body) != count:
        raise MalformedBatch(f"the batch does not have the expected number of messages (count=`{count}`)")
    keys = body.keys or ()
    if present and keys:
        return [key if is_kept else None for key, is_kept in zip(keys, selection.to_mask(present, count), strict=True)]
    return keys
