"""Compresses and decompresses the blocks of a batch.

The uncompressed size is known in advance, and data that decompresses to another size is rejected. Compressed data may
come from any client, so the declared size is not trusted. Decompression never allocates more than the declared size. It
also rejects a declared size that is larger than the compressed bytes could possibly expand to. Every codec stores empty
data as empty data.
"""

from compression import zstd
from enum import IntEnum

from cramjam import DecompressionError, lz4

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
        return bytes(lz4.compress_block(data, store_size=False))
    return zstd.compress(data, ZSTD_LEVEL)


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
        # The size goes in front of the block. With `output_len` instead, the library pads a short result with zeros.
        return bytes(lz4.decompress_block(size.to_bytes(4, "little") + data))
    except DecompressionError as error:
        raise DecompressionFailed(f"the lz4 data is damaged (size=`{size}` bytes=`{len(data)}`)") from error


def _decompress_zstd(data: bytes | memoryview, size: int) -> bytes:
    _check_expansion(data, size, _ZSTD_EXPANSION_MAX)
    frame = zstd.ZstdDecompressor()
    try:
        claimed = zstd.get_frame_info(data).decompressed_size
        if claimed != size:
            raise DecompressionFailed(f"the zstd frame declares a different size (size=`{size}` frame=`{claimed}`)")
        result = frame.decompress(data, size + 1)
    except zstd.ZstdError as error:
        raise DecompressionFailed(f"the zstd data is damaged (size=`{size}` bytes=`{len(data)}`)") from error
    if not frame.eof or frame.unused_data:
        raise DecompressionFailed(f"the zstd data is damaged (size=`{size}` bytes=`{len(data)}`)")
    return result


def _check_expansion(data: bytes | memoryview, size: int, expansion_max: int) -> None:
    if size > _SMALLEST_EXPANSION + len(data) * expansion_max:
        raise DecompressionFailed(f"the data is too short for its declared size (size=`{size}` bytes=`{len(data)}`)")
