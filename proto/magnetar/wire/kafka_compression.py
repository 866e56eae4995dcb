"""Decompresses Kafka records. Their size is not known in advance, so the output is limited as it grows.

Pure: this module does no I/O.
"""

import struct
import zlib
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import cast

import lz4.frame
import zstandard

from magnetar.wire.columns import MalformedBatch

_GZIP_WINDOW = 31
_LZ4_EXPANSION_MAX = 255
_SMALLEST_EXPANSION = 64
_ZSTD_CHUNK_BYTES = 1 << 20
_END_MARK = b"end of the records"
_END_FRAME = zstandard.compress(_END_MARK)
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


class CodecMissing(MalformedBatch):
    """The batch is intact, but this installation lacks the package needed to decompress it."""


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
        CodecMissing: A required package is not installed.
        MalformedBatch: The data is damaged.
    """
    try:
        records, is_complete = _DECOMPRESS[codec](data, size_bytes_max)
    except (zlib.error, RuntimeError, ValueError, zstandard.ZstdError) as error:
        if isinstance(error, MalformedBatch):
            raise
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
    # The library allocates `max_length` bytes, so limit it to what the data can expand to.
    possible = _SMALLEST_EXPANSION + len(data) * _LZ4_EXPANSION_MAX
    decompressor = lz4.frame.LZ4FrameDecompressor()
    records = cast(bytes, decompressor.decompress(data, max_length=min(possible, size_bytes_max + 1)))
    return records, decompressor.eof and not decompressor.unused_data


def _zstd(data: memoryview, size_bytes_max: int) -> tuple[bytes, bool]:
    # The library does not report a truncated frame. To detect one, append a known frame, which decodes only if the data
    # before it is complete.
    with suppress(zstandard.ZstdError):
        marked = _zstd_frames(b"".join((data, _END_FRAME)), size_bytes_max + len(_END_MARK))
        if len(marked) > size_bytes_max + len(_END_MARK):
            return marked, False
        if marked.endswith(_END_MARK):
            return marked[: -len(_END_MARK)], True
        del marked
    return _zstd_frames(data, size_bytes_max), False


def _zstd_frames(data: bytes | memoryview, size_bytes_max: int) -> bytes:
    reader = zstandard.ZstdDecompressor().stream_reader(data, read_across_frames=True)
    found: list[bytes] = []
    left = size_bytes_max + 1
    while left > 0 and (chunk := reader.read(min(left, _ZSTD_CHUNK_BYTES))):
        found.append(chunk)
        left -= len(chunk)
    return b"".join(found)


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
    try:
        from cramjam import DecompressionError, snappy
    except ImportError:
        raise CodecMissing(
            "the records are compressed with snappy, which needs an extra package: run `pip install cramjam`"
        ) from None
    # The library allocates the size that the block declares, so check that size first.
    try:
        size = snappy.decompress_raw_len(data)
        if size <= size_bytes_max:
            return bytes(snappy.decompress_raw(data))
    except DecompressionError as error:
        raise MalformedBatch(f"the compressed records are damaged (codec=`snappy` bytes=`{len(data)}`)") from error
    raise RecordsTooLarge(f"the records are too large (codec=`snappy` bytes=`{size}` max=`{size_bytes_max}`)")


_DECOMPRESS: dict[int, Callable[[memoryview, int], tuple[bytes, bool]]] = {
    RecordsCodec.NONE: _plain,
    RecordsCodec.GZIP: _gzip,
    RecordsCodec.SNAPPY: _snappy,
    RecordsCodec.LZ4: _lz4,
    RecordsCodec.ZSTD: _zstd,
}
