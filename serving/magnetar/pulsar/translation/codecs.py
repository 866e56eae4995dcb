"""Decompresses the payload of a Send, without allocating more than the size that it declares."""

import zlib
from collections.abc import Callable
from compression.zstd import ZstdDecompressor, ZstdError

import cramjam

from magnetar.pulsar.protocol.errors import Refusal
from magnetar.wire import compression
from magnetar.wire.compression import Codec, DecompressionFailed
from magnetar.wire.pulsar import commands_pb2 as pb


def _lz4(data: memoryview, size: int) -> bytes:
    return compression.decompress(Codec.LZ4, data, size)


def _zlib(data: memoryview, size: int) -> bytes:
    # The Java client flushes its stream without ending it, so the end marker cannot be required.
    return zlib.decompressobj().decompress(data, size + 1)


def _zstd(data: memoryview, size: int) -> bytes:
    frame = ZstdDecompressor()
    plain = frame.decompress(data, size + 1)
    return plain if frame.eof and not frame.unused_data else b""


def _snappy(data: memoryview, size: int) -> bytes:
    return bytes(cramjam.snappy.decompress_raw(data)) if cramjam.snappy.decompress_raw_len(data) == size else b""


_CODECS: dict[int, tuple[Callable[[memoryview, int], bytes], Codec]] = {
    pb.Envelope.LZ4: (_lz4, Codec.LZ4),
    pb.Envelope.ZLIB: (_zlib, Codec.ZSTD),
    pb.Envelope.ZSTD: (_zstd, Codec.ZSTD),
    pb.Envelope.SNAPPY: (_snappy, Codec.ZSTD),
}
_EMPTY_BYTES_MAX = 16
"""No codec needs more bytes for an empty payload."""


def decompress(codec: int, data: memoryview, size: int) -> tuple[bytes, Codec]:
    """Returns the `size` plain bytes, and the codec with which they are stored. Raises Refusal."""
    if codec not in _CODECS:
        raise Refusal(f"the compression type is unknown: use LZ4, ZLib, ZSTD or Snappy (type=`{codec}`)")
    function, stored = _CODECS[codec]
    if not size and len(data) <= _EMPTY_BYTES_MAX:
        return b"", stored
    try:
        plain = function(data, size)
    except DecompressionFailed, zlib.error, ZstdError, cramjam.DecompressionError:
        plain = b""
    if not plain or len(plain) != size:
        raise Refusal(f"the payload does not decompress to its declared size (size=`{size}` bytes=`{len(data)}`)")
    return plain, stored
