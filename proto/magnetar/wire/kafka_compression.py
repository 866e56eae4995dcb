"""Decompresses Kafka records. Their size is not known in advance, so the output is limited as it grows.

Pure: this module does no I/O.
"""

import struct
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import suppress
from enum import IntEnum
from itertools import islice

from cramjam import Buffer, DecompressionError, OutputLimitExceededError, lz4, snappy

from magnetar.wire.columns import MalformedBatch

ZSTD_FRAMES_MAX = 1000
"""The limit for a new batch. Clients send one frame, and even an empty one takes about 10 microseconds to read."""
_GZIP_WINDOW = 31
_LZ4_MAGIC = b"\x04\x22\x4d\x18"
_LZ4_HEADER_SIZE_MIN = 7
_LZ4_OPTIONAL_FIELDS = ((0x08, 8), (0x01, 4), (0x10, 4), (0x04, 4))
"""The flag and the size of a frame's content size, dictionary id, block checksums and content checksum."""
_LZ4_BLOCK_SIZE_BITS = (1 << 31) - 1
_XERIAL = b"\x82SNAPPY\x00"
"""Java clients split the data into blocks and put this prefix first. librdkafka sends one block with no prefix."""
_XERIAL_HEADER_SIZE = 16
_BLOCK_SIZE = struct.Struct(">I")


class RecordsCodec(IntEnum):
    """The compression codecs, with the numbers that Kafka uses."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


class RecordsTooLarge(MalformedBatch):
    """The records exceed the size limit when they are decompressed."""


def decompress_records(codec: int, data: memoryview, size_bytes_max: int, *, strict: bool = False) -> bytes:
    """Decompresses records to at most `size_bytes_max` bytes.

    Args:
        strict: Whether the compressed stream must end exactly where `data` ends. Some Kafka clients fail on a stream
            that is truncated or followed by other data, so brokers check newly published batches strictly. Batches that
            are already stored are read as far as possible.

    Raises:
        RecordsTooLarge: The records exceed the limit.
        MalformedBatch: The data is damaged.
    """
    if strict and codec == RecordsCodec.ZSTD and any(islice(_zstd_frames(data), ZSTD_FRAMES_MAX, None)):
        raise MalformedBatch(f"the records have too many zstd frames: compress them as one (max=`{ZSTD_FRAMES_MAX}`)")
    try:
        records, is_complete = _DECOMPRESS[codec](data, size_bytes_max)
    except (zlib.error, zstd.ZstdError, DecompressionError) as error:
        raise MalformedBatch(f"the compressed records are damaged (codec=`{codec}` bytes=`{len(data)}`)") from error
    if len(records) > size_bytes_max:
        raise RecordsTooLarge(f"the records are too large (codec=`{codec}` max=`{size_bytes_max}`)")
    if strict and not is_complete:
        raise MalformedBatch(f"the compressed records are truncated or followed by other data (codec=`{codec}`)")
    return records


def _plain(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    return bytes(data), True


def _gzip(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    decompressor = zlib.decompressobj(_GZIP_WINDOW)
    records = decompressor.decompress(data, size_bytes_max + 1)
    return records, decompressor.eof and not decompressor.unused_data


def _lz4(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    end = _lz4_frame_end(data)
    try:
        return bytes(lz4.decompress(data[:end], max_output_size=size_bytes_max)), end == len(data)
    except OutputLimitExceededError:
        raise RecordsTooLarge(f"the records are too large (codec=`lz4` max=`{size_bytes_max}`)") from None
    except DecompressionError:
        if end <= len(data):
            raise
    # The frame is truncated, and the first attempt has shown that its complete blocks are within the limit.
    records = Buffer()  # type: ignore[abstract]
    with suppress(DecompressionError):
        lz4.decompress_into(data, records)
    return bytes(records), False


def _lz4_frame_end(data: memoryview) -> int:
    """Returns where the first frame ends, which is beyond the data if that is truncated.

    The library would continue with a second frame, which some of Kafka's clients do not read.
    """
    if len(data) < _LZ4_HEADER_SIZE_MIN or data[: len(_LZ4_MAGIC)] != _LZ4_MAGIC:
        raise MalformedBatch(f"the compressed records are damaged (codec=`lz4` bytes=`{len(data)}`)")
    flags = data[len(_LZ4_MAGIC)]
    content_size, dictionary, block_checksum, checksum = (
        size * bool(flags & bit) for bit, size in _LZ4_OPTIONAL_FIELDS
    )
    position = _LZ4_HEADER_SIZE_MIN + content_size + dictionary
    while size := int.from_bytes(data[position : position + 4], "little"):
        position += 4 + (size & _LZ4_BLOCK_SIZE_BITS) + block_checksum
    return position + 4 + checksum


def _zstd(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    found: list[bytes] = []
    left, is_complete = size_bytes_max, True
    for packed in _zstd_frames(data):
        # Each decompressor gets only its own frame, because it would copy all that follows.
        frame = zstd.ZstdDecompressor()
        found.append(frame.decompress(packed, left + 1))
        left, is_complete = left - len(found[-1]), frame.eof and not frame.unused_data
        if left < 0:
            break
    return b"".join(found), is_complete


def _zstd_frames(data: memoryview) -> Iterator[memoryview]:
    """Yields the frames. Everything from a damaged or truncated frame onward counts as the last one."""
    while data:
        try:
            size = zstd.get_frame_size(data)
        except zstd.ZstdError:
            size = len(data)
        yield data[:size]
        data = data[size:]


def _snappy(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    if data[: len(_XERIAL)] != _XERIAL:
        return _snappy_block(data, size_bytes_max), True
    found: list[bytes] = []
    position, left = _XERIAL_HEADER_SIZE, size_bytes_max
    while position < len(data):
        if len(data) - position < _BLOCK_SIZE.size:
            raise MalformedBatch(f"a snappy block is truncated (bytes=`{len(data)}`)")
        (size,) = _BLOCK_SIZE.unpack_from(data, position)
        position += _BLOCK_SIZE.size
        found.append(_snappy_block(data[position : position + size], left))
        left -= len(found[-1])
        position += size
    return b"".join(found), position == len(data)


def _snappy_block(data: memoryview, size_bytes_max: int) -> bytes:
    size = snappy.decompress_raw_len(data)
    if size > size_bytes_max:  # The library would allocate the size that the block declares.
        raise RecordsTooLarge(f"the records are too large (codec=`snappy` bytes=`{size}` max=`{size_bytes_max}`)")
    return bytes(snappy.decompress_raw(data))


_DECOMPRESS: dict[int, Callable[[memoryview, int], tuple[bytes, bool]]] = {
    RecordsCodec.NONE: _plain,
    RecordsCodec.GZIP: _gzip,
    RecordsCodec.SNAPPY: _snappy,
    RecordsCodec.LZ4: _lz4,
    RecordsCodec.ZSTD: _zstd,
}
