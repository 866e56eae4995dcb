"""The block format, which stores messages as little-endian columns. A block is the unit that a batch compresses.

    flags u8 (1 keys, 2 properties, 4 event times) | 3 bytes reserved
    payload lengths
    [key lengths, key bytes]                each length is stored plus 1, and 0 means no key
    [property lengths, property bytes]      0 means no properties
    [event times]                           one i64 per message, microseconds UTC, and INT64_MIN means none
    payload bytes

A column of lengths is: width u8 (1, 2 or 4) | 3 bytes reserved | count * width bytes. The properties of a message are:
count u16, and then for each property: key length u16, key, value length u32, value. Keys and values are UTF-8. Kafka
headers may contain arbitrary bytes, so bytes that are not valid UTF-8 are represented in Python as lone surrogates
(`surrogateescape`), and are restored exactly if the message is published again.

The only objects that are created per message are the values that the caller reads. Lengths are kept in arrays, and
values are sliced from one buffer in C.
"""

import struct
import sys
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from itertools import accumulate, chain, compress
from operator import itemgetter

NO_EVENT_TIME = -(1 << 63)

KEYS = 1
PROPERTIES = 2
EVENT_TIMES = 4

_PREFIX_SIZE = 4
_TYPECODES = {1: "B", 2: "H", 4: "I"}
_EVENT_TIME_SIZE = 8
_CACHED_NAMES_MAX = 128
_TEMPLATE_USES_MIN = 8
"""Creating a template for properties pays only if this many messages have properties of that size."""

_pack_u16 = struct.Struct("<H").pack
_pack_u32 = struct.Struct("<I").pack
_unpack_u32 = struct.Struct("<I").unpack_from

assert all(array(code).itemsize == width for width, code in _TYPECODES.items())


class MalformedBatch(ValueError):
    """The bytes are not a valid batch, or do not match their header. The error message gives the reason."""


@dataclass(slots=True)
class Columns:
    """The messages of a batch as columns. Each is as long as `payloads`, or None if no message has a value for it.

    Attributes:
        properties: For `encode_block`, an entry may also be a result of `encode_properties`.
        event_times: The event times, in microseconds since the epoch, UTC.
    """

    payloads: list[bytes]
    keys: list[bytes | None] | None = None
    properties: list[Mapping[str, str] | None] | None = None
    event_times: list[int | None] | None = None


@dataclass(slots=True)
class Block:
    """The locations of a block's columns in `source`. The values are not decoded yet.

    Each `*_lengths` attribute has one number per message, or is None if the block lacks that column. Key lengths are
    stored plus 1. Each `*_start` attribute is the position in `source` where the column's values begin.

    Attributes:
        deleted: One byte per message, which is 1 if the message is a tombstone for its key. None if there are no
            tombstones.
    """

    source: bytes
    payload_lengths: array[int]
    payload_start: int
    key_lengths: array[int] | None = None
    key_start: int = 0
    property_lengths: array[int] | None = None
    property_start: int = 0
    event_times: array[int] | None = None
    deleted: bytes | None = None


def encode_block(columns: Columns) -> list[bytes]:
    """Encodes a block as a list of parts to concatenate. The last parts are the payloads.

    Raises ValueError if a column is not as long as the payloads, or a value does not fit its field.
    """
    count = len(columns.payloads)
    for column in (columns.keys, columns.properties, columns.event_times):
        if column is not None and len(column) != count:
            raise ValueError(f"the columns differ in length (payloads=`{count}` other=`{len(column)}`)")
    flags = 0
    parts = [b"", _encode_lengths(list(map(len, columns.payloads)))]
    if columns.keys is not None:
        lengths = [0 if key is None else len(key) + 1 for key in columns.keys]
        if any(lengths):
            flags |= KEYS
            parts += _encode_lengths(lengths), b"".join([key for key in columns.keys if key])
    if columns.properties is not None:
        entries: Sequence[Mapping[str, str] | bytes | None] = columns.properties
        encoded = [one if isinstance(one, bytes) else encode_properties(one) if one else b"" for one in entries]
        if any(encoded):
            flags |= PROPERTIES
            parts += _encode_lengths(list(map(len, encoded))), b"".join(encoded)
    if columns.event_times is not None:
        times = [NO_EVENT_TIME if time is None else time for time in columns.event_times]
        if times.count(NO_EVENT_TIME) != count:
            flags |= EVENT_TIMES
            parts.append(_encode_event_times(times))
    parts[0] = bytes((flags, 0, 0, 0))
    parts += columns.payloads
    return parts


def parse_block(source: bytes, start: int, end: int, count: int) -> Block:
    """Locates the columns of the block in `source[start:end]`. Raises MalformedBatch.

    On return, every column lies within the block, and the payloads end exactly at the end of the block.
    """
    if end - start < _PREFIX_SIZE:
        raise MalformedBatch(f"the block is shorter than its header (bytes=`{end - start}`)")
    flags = source[start]
    if flags & ~(KEYS | PROPERTIES | EVENT_TIMES):
        raise MalformedBatch(f"the block has unknown columns (flags=`{flags}`)")
    payload_lengths, position = _parse_lengths(source, start + _PREFIX_SIZE, end, count)
    block = Block(source, payload_lengths, 0)
    if flags & KEYS:
        block.key_lengths, block.key_start = _parse_lengths(source, position, end, count)
        key_bytes = sum(block.key_lengths) - count + block.key_lengths.count(0)
        position = _advance(block.key_start, key_bytes, end)
    if flags & PROPERTIES:
        block.property_lengths, block.property_start = _parse_lengths(source, position, end, count)
        position = _advance(block.property_start, sum(block.property_lengths), end)
    if flags & EVENT_TIMES:
        after = _advance(position, count * _EVENT_TIME_SIZE, end)
        block.event_times = _from_little_endian("q", source[position:after])
        position = after
    block.payload_start = position
    if position + sum(payload_lengths) != end:
        raise MalformedBatch(
            f"the payload lengths do not add up to the space left in the block "
            f"(lengths=`{sum(payload_lengths)}` bytes=`{end - position}`)"
        )
    return block


def join_blocks(blocks: Sequence[Block]) -> Block:
    """Returns one block with the messages of all the blocks, in order. The data is copied if there are several."""
    if len(blocks) == 1:
        return blocks[0]
    columns = [
        [(block.source, block.payload_start, block.payload_lengths) for block in blocks],
        [(block.source, block.key_start, _key_sizes(block.key_lengths)) for block in blocks],
        [(block.source, block.property_start, block.property_lengths or array("I")) for block in blocks],
    ]
    values = [b"".join([source[at : at + sum(lengths)] for source, at, lengths in column]) for column in columns]
    counts = [len(block.payload_lengths) for block in blocks]
    return Block(
        b"".join(values),
        array("I", chain.from_iterable(block.payload_lengths for block in blocks)),
        0,
        _joined("I", [block.key_lengths for block in blocks], counts, 0),
        len(values[0]),
        _joined("I", [block.property_lengths for block in blocks], counts, 0),
        len(values[0]) + len(values[1]),
        _joined("q", [block.event_times for block in blocks], counts, NO_EVENT_TIME),
    )


class BlockSlicer:
    """Encodes blocks that have some messages of a parsed block, without decoding their values."""

    def __init__(self, block: Block) -> None:
        flags = 0 if block.event_times is None else EVENT_TIMES
        self._columns = [_lengths_column(block.payload_lengths)]
        for flag, stored, sizes, start in (
            (KEYS, block.key_lengths, key_sizes(block), block.key_start),
            (PROPERTIES, block.property_lengths, block.property_lengths, block.property_start),
        ):
            if stored is not None and sizes is not None:
                flags |= flag
                self._columns += _lengths_column(stored), _values_column(block.source, start, sizes)
        if block.event_times is not None:
            self._columns.append(_numbers_column(b"", block.event_times))
        self._columns.append(_values_column(block.source, block.payload_start, block.payload_lengths))
        self._header = bytes((flags, 0, 0, 0))

    def encode(self, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        """Like `encode_block` for the messages in these half-open ranges, but lengths keep their stored width."""
        parts = [self._header]
        for prefix, source, starts in self._columns:
            parts.append(prefix)
            for start, end in ranges:
                parts.append(source[starts[start] : starts[end]])
        return parts


type _Column = tuple[bytes, bytes, Sequence[int]]
"""The bytes that precede a column, a buffer with its encoded values, and the bounds of each value in that buffer."""


def _values_column(source: bytes, start: int, sizes: array[int]) -> _Column:
    return b"", source, array("I", accumulate(sizes, initial=start))


def _lengths_column(lengths: array[int]) -> _Column:
    return _numbers_column(bytes((lengths.itemsize, 0, 0, 0)), lengths)


def _numbers_column(prefix: bytes, numbers: array[int]) -> _Column:
    encoded = _little_endian(numbers.typecode, numbers)
    return prefix, encoded, range(0, len(encoded) + 1, numbers.itemsize)


def payloads_of(block: Block, mask: bytes | None = None) -> list[bytes]:
    """Returns the payloads. With a mask, returns only the payloads of the messages whose mask byte is 1."""
    return _split_values(block.source, block.payload_start, block.payload_lengths, mask)


def keys_of(block: Block, mask: bytes | None = None) -> list[bytes | None] | None:
    """Returns the keys, masked as in `payloads_of`, or None if the block has no key column."""
    stored = block.key_lengths
    if stored is None:
        return None
    keys: list[bytes | None] = list(_split_values(block.source, block.key_start, _key_sizes(stored), mask))
    if 0 not in stored:
        return keys
    present = stored if mask is None else compress(stored, mask)
    return [key if length else None for key, length in zip(keys, present, strict=True)]


def properties_of(block: Block, mask: bytes | None = None) -> list[Mapping[str, str] | None] | None:
    """Returns the properties, masked as in `payloads_of`, or None if there are none. Raises MalformedBatch."""
    encoded = encoded_properties_of(block, mask)
    return None if encoded is None else [pairs or None for pairs in decode_property_column(encoded)]


def encoded_properties_of(block: Block, mask: bytes | None = None) -> list[bytes] | None:
    """Like `properties_of`, but returns the stored bytes, with b"" for a message without properties."""
    if block.property_lengths is None:
        return None
    return _split_values(block.source, block.property_start, block.property_lengths, mask)


def event_times_of(block: Block, mask: bytes | None = None) -> list[int | None] | None:
    """Returns the event times, masked as in `payloads_of`, or None if the block has no such column."""
    if block.event_times is None:
        return None
    times: Iterable[int] = block.event_times if mask is None else compress(block.event_times, mask)
    return [None if time == NO_EVENT_TIME else time for time in times]


def encode_properties(pairs: Mapping[str, str]) -> bytes:
    """Encodes the properties of one message. Raises ValueError if they do not fit the format."""
    try:
        parts = [_pack_u16(len(pairs))]
        for name, value in pairs.items():
            value_bytes = value.encode() if value.isascii() else property_bytes(value)
            parts += _name_field(name), _pack_u32(len(value_bytes)), value_bytes
    except struct.error:
        raise ValueError(
            f"the message has too many properties, or a property name is too long (count=`{len(pairs)}`)"
        ) from None
    data = b"".join(parts)
    if not data.isascii() and len(set(parts[1::3])) < len(pairs):  # No consumer could decode the result.
        raise UnicodeError("two property names have the same bytes")
    return data


@lru_cache(_CACHED_NAMES_MAX)
def _name_field(name: str) -> bytes:
    return _pack_u16(len(data := property_bytes(name))) + data


def decode_properties(data: bytes) -> dict[str, str]:
    """Decodes the output of `encode_properties`, which must contain at least one pair. Raises MalformedBatch."""
    pairs: dict[str, str] = {}
    # If all bytes are ASCII, including those of the lengths, names and values are slices of one text.
    text, end, size, found = data.decode() if data.isascii() else "", 2, len(data), 0
    try:
        count = data[0] + data[1] * 256
        while end < size and found < count:
            name_at = end + 2
            name_end = name_at + data[end] + data[end + 1] * 256
            value_at = name_end + 4
            end = value_at + _unpack_u32(data, name_end)[0]
            if text:
                pairs[text[name_at:name_end]] = text[value_at:end]
            else:
                name = data[name_at:name_end].decode("utf-8", "surrogateescape")
                pairs[name] = data[value_at:end].decode("utf-8", "surrogateescape")
            found += 1
    except (struct.error, IndexError) as error:
        raise MalformedBatch(f"the properties are damaged (bytes=`{size}`)") from error
    if end > size:
        raise MalformedBatch(f"a property is truncated (bytes=`{size}` end=`{end}`)")
    if not pairs or len(pairs) != count or end != size:
        raise MalformedBatch(
            f"the property data does not hold the declared number of properties (count=`{count}` bytes=`{size}`)"
        )
    return pairs


def decode_property_column(encoded: Sequence[bytes]) -> list[dict[str, str]]:
    """Returns a new dict for each message, which is empty for b"". Raises MalformedBatch.

    Most messages have the names and lengths of an earlier one. Their values are sliced at the same places, and their
    dicts share the names.
    """
    templates: dict[int, _Template] = {}
    if len(encoded) >= _TEMPLATE_USES_MIN:
        sizes = list(map(len, encoded))
        examples = dict(zip(sizes, encoded, strict=True))
        for size, uses in Counter(sizes).items():
            if size and uses >= _TEMPLATE_USES_MIN and examples[size].isascii():
                templates[size] = _template_of(examples[size])
    column = []
    for data in encoded:
        if (template := templates.get(len(data))) is not None and data.isascii():
            frame_of, frame, places = template
            if frame_of(text := data.decode()) == frame:
                pairs = {}
                for name, place in places:
                    pairs[name] = text[place]
                column.append(pairs)
                continue
        column.append(decode_properties(data) if data else {})
    return column


type _Template = tuple[Callable[[str], object], object, list[tuple[str, slice]]]
"""A function that returns all of the encoded properties but the values, its result, and the place of each value."""


def _template_of(data: bytes) -> _Template:
    """Returns the template of properties whose encoding is ASCII. Raises MalformedBatch."""
    others, places, start, at = [], [], 0, 2
    for name, value in decode_properties(data).items():
        at += 2 + len(name) + 4
        others.append(slice(start, at))
        places.append((name, slice(at, start := at + len(value))))
        at = start
    frame_of = itemgetter(*others)
    return frame_of, frame_of(data.decode()), places


def property_bytes(text: str) -> bytes:
    """Encodes a property name or value for storage. Raises UnicodeEncodeError if the text cannot be encoded."""
    return text.encode("utf-8", "surrogateescape")


def key_sizes(block: Block) -> array[int] | None:
    """Returns the size of each key in bytes, with 0 for no key, or None if the block has no key column."""
    return None if block.key_lengths is None else _key_sizes(block.key_lengths)


def _key_sizes(stored: array[int] | None) -> array[int]:
    if stored is None:
        return array("I")
    if 0 in stored:
        return array("I", [length - 1 if length else 0 for length in stored])
    return array("I", map((-1).__add__, stored))


def _split_values(source: bytes, start: int, lengths: array[int], mask: bytes | None) -> list[bytes]:
    """Slices consecutive values of these lengths from `source`, beginning at `start`."""
    if mask is None:
        # A BytesIO shares the buffer, and its read() creates each value without a slice object or an offset.
        reader = BytesIO(source)
        reader.seek(start)
        return list(map(reader.read, lengths))
    first, end = max(mask.find(1), 0), mask.rfind(1) + 1
    start, lengths, mask = start + sum(lengths[:first]), lengths[first:end], mask[first:end]
    if 0 not in mask:
        return _split_values(source, start, lengths, None)
    starts = list(accumulate(lengths, initial=start))
    chosen = map(slice, compress(starts, mask), compress(starts[1:], mask))
    return list(map(source.__getitem__, chosen))


def _encode_event_times(times: list[int]) -> bytes:
    try:
        return _little_endian("q", times)
    except OverflowError:
        raise ValueError("the event time does not fit in a 64-bit number of microseconds") from None


def _encode_lengths(lengths: list[int]) -> bytes:
    """Encodes a column of lengths, using the smallest width that holds them all."""
    for width, typecode in _TYPECODES.items():
        # Try each width in turn. A width that is too small fails at the first number that does not fit, which is
        # cheaper than finding the maximum.
        try:
            return bytes((width, 0, 0, 0)) + _little_endian(typecode, lengths)
        except OverflowError:
            continue
    raise ValueError(f"a value is too long (bytes=`{max(lengths)}`)")


def _parse_lengths(source: bytes, position: int, end: int, count: int) -> tuple[array[int], int]:
    """Returns the column of lengths at `position`, and its end, which is checked to lie within the block."""
    start = _advance(position, _PREFIX_SIZE, end)
    typecode = _TYPECODES.get(source[position])
    if typecode is None:
        raise MalformedBatch(f"a column of lengths has an unknown width (width=`{source[position]}`)")
    after = _advance(start, count * source[position], end)
    return _from_little_endian(typecode, source[start:after]), after


def _advance(position: int, size: int, end: int) -> int:
    if size > end - position:
        raise MalformedBatch(f"a column does not fit in the block (bytes=`{size}` left=`{end - position}`)")
    return position + size


def _little_endian(typecode: str, numbers: Iterable[int]) -> bytes:
    """Encodes numbers as a little-endian array. Raises OverflowError if a number does not fit."""
    column = array(typecode, numbers)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tobytes()


def _from_little_endian(typecode: str, data: bytes) -> array[int]:
    column = array(typecode, data)
    if sys.byteorder == "big":
        column.byteswap()
    return column


def _joined(
    typecode: str, columns: Sequence[array[int] | None], counts: Sequence[int], absent: int
) -> array[int] | None:
    """Concatenates one column of several blocks. Returns None if no block has the column.

    The messages of a block that lacks the column get the value `absent`.
    """
    if all(column is None for column in columns):
        return None
    joined = array(typecode)
    for column, count in zip(columns, counts, strict=True):
        joined.extend([absent] * count if column is None else column.tolist())
    return joined
