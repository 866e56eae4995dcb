"""Finds the offsets that the ids in an acknowledgement or a request for redelivery stand for.

The id of a whole batch does not say how many messages the batch has, so the caller provides `sizes`, which has that
number by first offset. An id whose batch is missing there stands for no message.

A chunked message is acknowledged only through its last chunk, whose size is the negated number of chunks. The earlier
chunks have the size 0, because clients acknowledge those of a message that they have received only in part.

Pure: this module does no I/O.
"""

import re
import struct
from collections.abc import Iterable, Mapping

from magnetar.managed_log.cursors.cursor import joined
from magnetar.pulsar import ids
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import chunk_place

Range = tuple[int, int]

_ACKED = re.compile("0+")


def size_of(batch: bytes | memoryview, count: int) -> int:
    """Returns the value in `sizes` for a stored batch with `count` messages."""
    index, chunks = chunk_place(batch)
    return count if not chunks else -chunks if index == chunks - 1 else 0


def individual(named: Iterable[pb.MessageId], sizes: Mapping[int, int]) -> list[Range]:
    """Returns the ascending ranges that these ids acknowledge."""
    ranges: list[Range] = []
    for one in named:
        first, count = _messages(one.entry, sizes)
        if one.unacked_bits:
            ranges += [(first + run.start(), first + run.end()) for run in _ACKED.finditer(_digits(one, count))]
        elif count:
            ranges.append((first, first + count))
    return joined(ranges)


def cumulative(last: pb.MessageId, sizes: Mapping[int, int]) -> int:
    """Returns the offset below which a cumulative acknowledgement covers every message."""
    if last.unacked_bits:
        first, count = _messages(last.entry, sizes)
        return first + count - len(_digits(last, count).lstrip("0"))
    floor = ids.floor_after(last.entry)
    return sum(_messages(ids.whole_entry(ids.offset_of(last.entry)), sizes)) if floor is None else floor


def entries(named: Iterable[pb.MessageId], sizes: Mapping[int, int]) -> list[Range]:
    """Returns the ascending ranges of all messages in these entries."""
    found = (_messages(one.entry, sizes) for one in named)
    return joined((first, first + count) for first, count in found if count)


def _messages(entry: int, sizes: Mapping[int, int]) -> tuple[int, int]:
    """Returns the first offset of an entry and the number of its messages."""
    first = ids.offset_of(entry)
    size = sizes.get(first, 0) if ids.is_whole(entry) else int(ids.is_lone(entry))
    return (first, size) if size >= 0 else (first + 1 + size, -size)


def _digits(one: pb.MessageId, count: int) -> str:
    """Returns a digit for each message, which is "0" if the id acknowledges it."""
    words = one.unacked_bits
    bits = int.from_bytes(struct.pack(f"<{len(words)}q", *words), "little")
    if count == 1:  # An encrypted batch has only one offset, so it stays until all of it is acknowledged.
        return "1" if bits else "0"
    return f"{bits:0{count}b}"[::-1][:count]
