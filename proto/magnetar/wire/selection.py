"""Selections, which identify a subset of the messages in a batch.

A selection is a bitmap in which bit i (in byte i // 8, lowest bit first) stands for message i of the batch. It has
exactly as many bytes as the batch's message count requires, and no bit is set beyond that count. A selection of all
messages is always written as empty bytes, never as a bitmap of ones. A selection of no messages is a bitmap of zeros.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain, compress, pairwise

ALL = b""

_UNPACKED = [bytes(byte >> bit & 1 for bit in range(8)) for byte in range(256)]
_SELECTED = re.compile(b"\1+")
_TO_DIGITS = bytes([ord("0"), ord("1")]) + bytes(254)
_FEW_RANGES_MAX = 32
"""Up to this many ranges, arithmetic on the bitmap finds them faster than a search in its mask."""


class InvalidSelection(ValueError):
    """A bitmap does not match its batch's message count, or an index is outside the batch."""


def from_indices(count: int, indices: Iterable[int]) -> bytes:
    """Returns the selection of these messages. Raises InvalidSelection if an index is outside the batch."""
    mask = bytearray(count)
    for index in indices:
        if not 0 <= index < count:
            raise InvalidSelection(f"the message is not in the batch (index=`{index}` count=`{count}`)")
        mask[index] = 1
    return from_mask(mask)


def from_ranges(count: int, ranges: Iterable[tuple[int, int]]) -> bytes:
    """Returns the selection of these half-open ranges. Raises InvalidSelection if one is outside the batch."""
    mask = bytearray(count)
    for start, end in ranges:
        if not 0 <= start <= end <= count:
            raise InvalidSelection(f"the range is not in the batch (start=`{start}` end=`{end}` count=`{count}`)")
        mask[start:end] = b"\x01" * (end - start)
    return from_mask(mask)


def from_mask(mask: bytes | bytearray) -> bytes:
    """Returns the selection of the messages whose byte in the mask is 1. All other bytes must be 0."""
    return ALL if 0 not in mask else pack(mask)


def pack(mask: bytes | bytearray) -> bytes:
    """Packs a mask, with one byte of 0 or 1 per message, into a bitmap, even if all messages are selected."""
    if not mask:
        return b""
    # int() takes linear time in base 2. The digits are reversed because the bitmap has the lowest bit first.
    return int(mask.translate(_TO_DIGITS)[::-1], 2).to_bytes(_size(len(mask)), "little")


def to_mask(selection: bytes, count: int) -> bytes:
    """Returns one byte per message, 1 if it is selected and otherwise 0. Raises InvalidSelection."""
    check(selection, count)
    if not selection:
        return b"\x01" * count
    return b"".join(map(_UNPACKED.__getitem__, selection))[:count]


def indices(selection: bytes, count: int) -> list[int]:
    """Returns the indices of the selected messages in ascending order. Raises InvalidSelection."""
    if not selection:
        return list(range(count))
    first, mask = _trimmed_mask(selection, count)
    return list(compress(range(first, count), mask))


def ranges(selection: bytes, count: int) -> list[tuple[int, int]]:
    """Returns the selected messages as ascending half-open ranges. Raises InvalidSelection."""
    if not selection:
        return [(0, count)]
    check(selection, count)
    bits = int.from_bytes(selection, "little")
    edges = bits ^ (bits << 1)  # A bit for the start of each range, and one for its end.
    if edges.bit_count() > 2 * _FEW_RANGES_MAX:
        first, mask = _trimmed_mask(selection, count)
        return [(first + run.start(), first + run.end()) for run in _SELECTED.finditer(mask)]
    found = []
    while edges:
        edges ^= 1 << (end := edges.bit_length() - 1)
        edges ^= 1 << (start := edges.bit_length() - 1)
        found.append((start, end))
    return found[::-1]


def _trimmed_mask(selection: bytes, count: int) -> tuple[int, bytes]:
    """Returns a mask without most of the zeros at its ends, and the index of the message with which it starts."""
    check(selection, count)
    rest = selection.lstrip(b"\0")
    return 8 * (len(selection) - len(rest)), b"".join(map(_UNPACKED.__getitem__, rest.rstrip(b"\0")))


def to_runs(count: int, ranges: Iterable[tuple[int, int]]) -> list[int]:
    """Returns how many messages are left out, selected, left out, and so on. The numbers add up to `count`."""
    return [end - start for start, end in pairwise(chain((0,), *ranges, (count,)))]


def from_runs(runs: Sequence[int]) -> bytes:
    """Returns the selection that `to_runs` has described. The caller must limit the sum of the numbers."""
    edges = list(accumulate(runs))
    return from_ranges(edges[-1], zip(edges[::2], edges[1::2], strict=False))


def within(inner: bytes, outer: bytes, count: int) -> bytes:
    """Returns `inner` as a selection from a batch that has only the messages of `outer`."""
    return ALL if inner == outer else from_mask(bytes(compress(to_mask(inner, count), to_mask(outer, count))))


def numbers_within(
    redeliveries: Sequence[int], excused: Sequence[int], expired: Sequence[int]
) -> Callable[[int, int], tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]]:
    """Divides these three fields of a delivery of several batches.

    The result takes the index of a first message and a count, and returns the fields for a delivery of that range.
    """
    earlier = dict(zip(redeliveries[::2], redeliveries[1::2], strict=False))
    harmless, ended = dict(zip(excused[::2], excused[1::2], strict=False)), set(expired)

    def within(start: int, count: int) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
        places = range(start, start + count)
        return (
            tuple([number for at in places if at in earlier for number in (at - start, earlier[at])]),
            tuple([number for at in places if at in harmless for number in (at - start, harmless[at])]),
            tuple([at - start for at in places if at in ended]),
        )

    return within


def count_of(selection: bytes, count: int) -> int:
    """Returns the number of selected messages. Raises InvalidSelection."""
    check(selection, count)
    return int.from_bytes(selection, "little").bit_count() if selection else count


def intersect(first: bytes, second: bytes, count: int) -> bytes:
    """Returns the selection of the messages that are in both selections. Raises InvalidSelection."""
    check(first, count)
    check(second, count)
    if not first or not second:
        return normalise(first or second, count)
    both = int.from_bytes(first, "little") & int.from_bytes(second, "little")
    return normalise(both.to_bytes(len(first), "little"), count)


def normalise(selection: bytes, count: int) -> bytes:
    """Returns the canonical form of a selection, which is empty if all are selected. Raises InvalidSelection."""
    return ALL if count_of(selection, count) == count else bytes(selection)


def check(selection: bytes, count: int) -> None:
    """Raises InvalidSelection unless the selection is empty, or has the right length and no bit beyond `count`."""
    if not selection:
        return
    if len(selection) != _size(count):
        raise InvalidSelection(f"the selection does not fit the batch (bytes=`{len(selection)}` count=`{count}`)")
    if count & 7 and selection[-1] >> (count & 7):
        raise InvalidSelection(f"the selection includes a message beyond the end of the batch (count=`{count}`)")


def _size(count: int) -> int:
    """Returns the size in bytes of the bitmap for this many messages."""
    return (count + 7) >> 3
