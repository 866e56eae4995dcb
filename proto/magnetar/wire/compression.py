"""Compresses and decompresses the blocks of a batch.

The uncompressed size is known in advance, and data that decompresses to another size is rejected. Compressed data may
come from any client, so the declared size is not trusted. Decompression never allocates more than the declared size. It
also rejects a declared size that is larger than the compressed bytes could possibly expand to. Every codec stores empty
data as empty data. Each call creates its own zstandard context, because threads must not share a context and creating
one takes only 15 microseconds.
"""

from enum import IntEnum

import lz4.block
import zstandard

ZSTD_LEVEL = 3

# The most bytes that one compressed byte can expand to. LZ4: a match grows by 255 for each byte of its length.
# Zstandard: the smallest block is 3 bytes of header and 1 byte to repeat, and yields at most 128 KiB.
_LZ4_EXPANSION_MAX = 255
_ZSTD_EXPANSION_MAX = 128 * 1024 // 4
_SMALLEST_EXPANSION = 64


class Codec(IntEnum):
    NONE = 0
    LZ4 = 1
    ZSTD = 2


class DecompressionFailed(ValueError):
    """The data does not match its codec or its size."""


def compress(codec: int, data: bytes) -> bytes:
    """Compresses data with a codec. Raises ValueError for an unknown codec."""
    codec = Codec(codec)
    if codec is Codec.NONE or not data:
        return data
    if codec is Codec.LZ4:
        block: bytes = lz4.block.compress(data, store_size=False)
        return block
    return zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_content_size=True).compress(data)


def decompress(codec: int, data: bytes | memoryview, size: int) -> bytes:
    """Decompresses data to exactly `size` bytes, allocating no more than that. Raises DecompressionFailed.

    The caller is responsible for limiting `size`.
    """
    if codec not in (Codec.NONE, Codec.LZ4, Codec.ZSTD):
        raise DecompressionFailed(f"the codec is unknown (codec=`{codec}`)")
    if codec == Codec.NONE or size == 0:
        if len(data) != size:
            raise DecompressionFailed(f"the data does not have its declared size (size=`{size}` bytes=`{len(data)}`)")
        return bytes(data)
    result = _decompress_lz4(data, size) if codec == Codec.LZ4 else _decompress_zstd(data, size)
    if len(result) != size:
        raise DecompressionFailed(
            f"the data does not decompress to its declared size (size=`{size}` bytes=`{len(result)}`)"
        )
    return result


def _decompress_lz4(data: bytes | memoryview, size: int) -> bytes:
    _check_expansion(data, size, _LZ4_EXPANSION_MAX)
    try:
        result: bytes = lz4.block.decompress(data, uncompressed_size=size)
    except lz4.block.LZ4BlockError as error:
        raise DecompressionFailed(f"the lz4 data is damaged (size=`{size}` bytes=`{len(data)}`)") from error
    return result


def _decompress_zstd(data: bytes | memoryview, size: int) -> bytes:
    _check_expansion(data, size, _ZSTD_EXPANSION_MAX)
    try:
        # The library allocates the size that the frame declares, so check it against `size`, which the caller has
        # limited.
        claimed = zstandard.frame_content_size(data)
        if claimed != size:
            raise DecompressionFailed(f"the zstd frame declares a different size (size=`{size}` frame=`{claimed}`)")
        return zstandard.ZstdDecompressor().decompress(
            data, max_output_size=size, read_across_frames=False, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise DecompressionFailed(f"the zstd data is damaged (size=`{size}` bytes=`{len(data)}`)") from error


def _check_expansion(data: bytes | memoryview, size: int, expansion_max: int) -> None:
    if size > _SMALLEST_EXPANSION + len(data) * expansion_max:
        raise DecompressionFailed(f"the data is too short for its declared size (size=`{size}` bytes=`{len(data)}`)")
