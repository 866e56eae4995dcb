"""Decompresses gzip and zstd, and recognizes other archive and binary formats in order to report them.

A compressed megabyte can expand to gigabytes, so the size of each output block is bounded regardless of the input.

Pure: this module does no I/O.
"""

import zlib
from collections.abc import Iterator
from compression.zstd import ZstdDecompressor, ZstdError
from typing import Protocol

from magnetar.cli.input.errors import MalformedInput

BLOCK_BYTES = 1 << 20
GZIP = b"\x1f\x8b"
ZSTD = b"\x28\xb5\x2f\xfd"
ZSTD_SKIPPABLE = tuple(bytes([first]) + b"\x2a\x4d\x18" for first in range(0x50, 0x60))
"""The magic numbers of frames without data. The files of pzstd begin with such a frame."""
OTHERS = {
    b"\x04\x22\x4d\x18": "compressed with lz4: send the output of `lz4cat`",
    b"PK\x03\x04": "a zip archive or an Excel workbook: unpack it, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook: save the sheet as CSV",
    **{b"BZh%d1AY&SY" % level: "compressed with bzip2: send the output of `bzcat`" for level in range(1, 10)},
    b"\xfd7zXZ": "compressed with xz: send the output of `xzcat`",
    b"%PDF-": "a PDF document, not text",
    b"PAR1\x15": "a Parquet file: convert it to CSV or JSON lines",
}
MAGIC = (GZIP, ZSTD, *ZSTD_SKIPPABLE, *OTHERS)
TAR = (b"ustar\0", b"ustar  \0")
TAR_MAGIC_OFFSET = 257
TAR_HEADER_BYTES = 512


class _Packed(Protocol):
    def feed(self, data: bytes) -> Iterator[bytes]: ...
    def end(self) -> None: ...


class Unpacker:
    """Detects the compression of an input and decompresses it.

    Attributes:
        kind: "gzip", "zstd", "" for uncompressed input, or None until the first bytes are known.
    """

    def __init__(self) -> None:
        self.kind: str | None = None
        self._first = b""
        self._first_unpacked = b""
        self._packed: _Packed | None = None

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the decompressed data in blocks. Raises MalformedInput."""
        if self.kind is None:
            data = self._first = self._first + data
            if any(magic.startswith(data) and magic != data for magic in MAGIC):
                return
            self._begin()
        for block in [data] if self._packed is None else self._packed.feed(data):
            self._first_unpacked += block[: TAR_HEADER_BYTES - len(self._first_unpacked)]
            if self._first_unpacked.startswith(TAR, TAR_MAGIC_OFFSET):
                raise MalformedInput("this is a tar archive: unpack it, or send the output of `tar -xOf FILE`")
            yield block

    def end(self) -> Iterator[bytes]:
        if self.kind is None:
            self._begin()
            yield self._first
        if self._packed is not None:
            self._packed.end()

    def _begin(self) -> None:
        for magic, name in OTHERS.items():
            if self._first.startswith(magic):
                raise MalformedInput(f"this is {name}")
        self.kind = ""
        if self._first.startswith(GZIP):
            self.kind, self._packed = "gzip", _Gzip()
        elif self._first.startswith((ZSTD, *ZSTD_SKIPPABLE)):
            self.kind, self._packed = "zstd", _Zstd()


class _Gzip:
    """Decompresses one or more gzip members, as produced by `cat a.gz b.gz`."""

    def __init__(self) -> None:
        self._member = zlib.decompressobj(wbits=31)

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            while data:
                if self._member.eof:
                    data = data.lstrip(b"\0")  # Tapes and some tools pad with zeros.
                    if not data:
                        return
                    self._member = zlib.decompressobj(wbits=31)
                yield self._member.decompress(data, BLOCK_BYTES)
                data = self._member.unused_data or self._member.unconsumed_tail
        except zlib.error as error:
            raise MalformedInput(f"the gzip data is damaged: {error}") from None

    def end(self) -> None:
        if not self._member.eof:
            raise MalformedInput("the gzip data ends early: the file is truncated")


class _Zstd:
    """Decompresses one or more zstd frames. The library refuses a frame that needs more than 128 MiB of memory."""

    def __init__(self) -> None:
        self._frame = ZstdDecompressor()

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            while data or not (self._frame.eof or self._frame.needs_input):
                if self._frame.eof:
                    self._frame = ZstdDecompressor()
                yield self._frame.decompress(data, BLOCK_BYTES)
                data = self._frame.unused_data
        except ZstdError as error:
            raise MalformedInput(f"the zstd data is damaged: {error}") from None

    def end(self) -> None:
        if not self._frame.eof:
            raise MalformedInput("the zstd data ends early: the file is truncated")
