"""Converts input text to UTF-8 with LF or CRLF line endings.

A byte order mark identifies the encoding, and zero bytes between letters indicate UTF-16. Code pages cannot be told
apart, so any other input that is not UTF-8 needs `--encoding`.

Pure: this module does no I/O.
"""

import codecs
import re
from collections.abc import Iterator

from magnetar.cli.input.errors import MalformedInput

MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
"""The byte order marks. UTF-32 comes before UTF-16, because a UTF-32 mark begins with a UTF-16 mark."""
LINE_END_SAMPLE_BYTES = 64 << 10
"""If there is no line feed within this many bytes, lines are assumed to end with carriage returns."""


_UTF8_LETTER = re.compile(rb"[\xc3-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}")
"""Matches a multi-byte UTF-8 letter. These byte sequences are rare in other encodings."""


class NotInEncoding(MalformedInput):
    """The next bytes are not valid in the encoding."""


class Decoder:
    """Converts input to UTF-8 incrementally. `encoding` is None until it is known.

    With `lenient`, input that was assumed to be UTF-8 but is not passes through unchanged, and `passed_through` is set.
    """

    def __init__(self, encoding: str | None, *, lenient: bool = False) -> None:
        self.encoding = encoding
        self.passed_through = False
        self._lenient = lenient and encoding is None
        self._first = b""
        self._begun = False
        self._incremental: codecs.IncrementalDecoder | None = None

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the data as UTF-8. On invalid bytes, yields the text before them and then raises NotInEncoding."""
        if not self._begun:
            data = self._first = self._first + data
            if self._may_be_a_mark():
                return
            data = self._begin()
        yield from self._decoded(data, final=False)

    def end(self) -> Iterator[bytes]:
        data = b"" if self._begun else self._begin()
        yield from self._decoded(data, final=True)

    def _may_be_a_mark(self) -> bool:
        """Returns whether more bytes are needed to detect the encoding.

        If the data already ends a line, it is decoded without waiting, so that typed input is sent at once. The
        exception is data with zero bytes, which may be UTF-16 that was cut off in the middle of a character.
        """
        return len(self._first) < 4 and (b"\n" not in self._first or b"\0" in self._first)

    def _begin(self) -> bytes:
        """Determines the encoding and returns the data after the byte order mark."""
        self._begun = True
        mark = next((mark for mark in MARKS if self._first.startswith(mark)), b"")
        if self.encoding is None:
            self.encoding = MARKS[mark] if mark else self._without_mark()
        elif mark:
            named = codecs.lookup(self.encoding).name.removesuffix("-sig")
            if named[:6] != MARKS[mark][:6]:
                raise MalformedInput(
                    f"the byte order mark identifies the input as {MARKS[mark]}: leave out --encoding {self.encoding}"
                )
            if named != MARKS[mark]:
                mark = b""  # This codec reads the mark itself.
        self._incremental = codecs.getincrementaldecoder(self.encoding)()
        return self._first[len(mark) :]

    def _without_mark(self) -> str:
        zeros = [byte == 0 for byte in self._first[:4]]
        if zeros == [False, True, False, True]:
            return "utf-16-le"
        return "utf-16-be" if zeros == [True, False, True, False] else "utf-8"

    def _decoded(self, data: bytes, *, final: bool) -> Iterator[bytes]:
        assert self._incremental is not None, "the decoder is created when the first bytes arrive"
        before = len(self._incremental.getstate()[0])
        try:
            text = self._incremental.decode(data, final)
        except UnicodeDecodeError as error:
            if self._lenient and self.encoding == "utf-8":
                self.passed_through = True
                self._incremental.reset()
                yield data
                return
            good = max(0, error.start - before)
            if self.encoding == "utf-8":
                yield data[:good]
            else:
                yield error.object[: error.start].decode(str(self.encoding), "ignore").encode()
            raise NotInEncoding(self._cause(error)) from None
        if data and self.encoding == "utf-8":
            yield data
        elif text:
            yield text.encode()

    def _cause(self, error: UnicodeDecodeError) -> str:
        found = f"byte 0x{error.object[error.start]:02x}" if error.start < len(error.object) else "its end"
        if self.encoding == "utf-8" and _UTF8_LETTER.search(error.object):
            return (
                f"this is not UTF-8 ({found}), although other characters in the input are UTF-8: correct the input, "
                "or name the encoding with --encoding"
            )
        if self.encoding == "utf-8":
            return f"this is not UTF-8 ({found}): name the encoding, for example --encoding cp1252"
        return f"this is not {self.encoding} ({found}): name the right encoding with --encoding"


_FIRST_LINE_END = re.compile(rb'(?:[^"\r\n]|"[^"]*")*(\r\n?|\n)')
"""Matches the first line ending outside quotes, since a quoted CSV field may contain other line endings."""


class LineEnds:
    """Converts classic Mac line endings (carriage returns) to CRLF, which `Rows` undoes inside quoted fields.

    The first line ending in the input determines whether the conversion is needed.

    Args:
        any_bytes: Whether a line may contain a carriage return as data.

    Attributes:
        _waiting: The data received before the decision was made.
    """

    def __init__(self, *, any_bytes: bool) -> None:
        self.are_carriage_returns: bool | None = None
        self._any_bytes = any_bytes
        self._waiting = b""

    def feed(self, data: bytes) -> bytes:
        if self.are_carriage_returns is None:
            data = self._waiting = self._waiting + data
            self.are_carriage_returns = self._decided(data)
            if self.are_carriage_returns is None:
                return b""
            self._waiting = b""
        return data.replace(b"\r", b"\r\n") if self.are_carriage_returns else data

    def end(self) -> bytes:
        waiting, self._waiting = self._waiting, b""
        self.are_carriage_returns = self.are_carriage_returns or b"\r" in waiting.rstrip(b"\r")
        return waiting.replace(b"\r", b"\r\n")

    def _decided(self, data: bytes) -> bool | None:
        if self._any_bytes:
            if b"\n" in data[:LINE_END_SAMPLE_BYTES]:
                return False
            return b"\r" in data if len(data) >= LINE_END_SAMPLE_BYTES else None
        first = _FIRST_LINE_END.match(data, 0, LINE_END_SAMPLE_BYTES)
        if first is None:
            return False if len(data) >= LINE_END_SAMPLE_BYTES else None
        if first[1] == b"\r" and first.end() == len(data):
            return None
        return first[1] == b"\r"
