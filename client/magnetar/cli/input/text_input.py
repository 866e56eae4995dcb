"""The complete input pipeline: decompresses, decodes and splits bytes into messages.

Pure: this module does no I/O.
"""

from collections.abc import Iterator

from magnetar.cli.framework.output import number_of
from magnetar.cli.input.compression import GZIP, OTHERS, ZSTD, ZSTD_SKIPPABLE, Unpacker
from magnetar.cli.input.doubts import Survey
from magnetar.cli.input.encoding import MARKS, Decoder, LineEnds, NotInEncoding
from magnetar.cli.input.errors import MalformedInput
from magnetar.cli.input.rows import ONE_OBJECT_A_LINE, Format, Group, Reading, Rows, SentAs

SEPARATOR_NAMES = {b",": "commas", b";": "semicolons", b"\t": "tabs", b"|": "bars"}


class TextInput:
    """Converts input bytes to messages incrementally. `feed(b"")` signals the end of the input.

    Attributes:
        has_content: Whether a non-whitespace byte has been seen.
        _begins_as: For lines that are sent byte for byte, the encoding or compression that the input appears to have;
            "" if none has been detected.
        _is_text: Whether the input is decoded. It is false for lines without a named encoding, which may contain any
            bytes and are sent unchanged.
    """

    def __init__(self, reading: Reading, survey: Survey | None = None) -> None:
        any_bytes = reading.format is Format.lines
        self._is_text = not any_bytes or reading.encoding is not None
        self.has_content = False
        self._begins_as = ""
        self._reading = reading
        self._unpacker = Unpacker()
        # Version 0.1.0 sent the rows of a CSV file in any encoding unchanged, and scripts may rely on that.
        sends_rows_unchanged = reading.format is Format.csv and reading.sent_as is SentAs.text
        self._decoder = Decoder(reading.encoding, lenient=sends_rows_unchanged)
        self._line_ends = LineEnds(any_bytes=any_bytes)
        self._rows = Rows(reading, survey)

    @property
    def column_names(self) -> list[str]:
        """The names in the header. The list is empty until it is known, and for other formats than CSV."""
        return [] if self._rows.header is None else list(self._rows.header.names)

    def feed(self, data: bytes) -> Iterator[Group]:
        """Yields groups of messages, which may be empty. Raises MalformedInput after the last readable message."""
        is_packed = self._reading.is_named_compressed
        if not self._is_text and not self.has_content and not is_packed:
            self._begins_as = _seems_to_be(data)
        self.has_content = self.has_content or bool(data.strip())
        if not self._is_text:
            for block in [data] if not is_packed else self._unpacker.feed(data) if data else self._unpacker.end():
                yield from self._split(block)
            yield from self._split(b"", end=not data)
            return
        try:
            for block in self._unpacker.feed(data) if data else self._unpacker.end():
                for text in self._decoder.feed(block):
                    yield from self._split(self._line_ends.feed(text))
            if not data:
                for text in self._decoder.end():
                    yield from self._split(self._line_ends.feed(text))
                yield from self._split(self._line_ends.end())
                yield from self._split(b"", end=True)
        except NotInEncoding as error:
            raise MalformedInput(f"line {self._rows.line + 1}: {error}") from None

    def _split(self, text: bytes, *, end: bool = False) -> Iterator[Group]:
        if text or end:
            self._rows.has_added_line_feeds = bool(self._line_ends.are_carriage_returns)
            yield self._rows.feed(text)
            if self._rows.failure is not None:
                raise self._rows.failure

    def unusual(self) -> list[str]:
        """Returns notes on how the input was read, if it is not plain comma-separated UTF-8.

        The notes also say which line is the header, unless an option specified it. They are complete once the first
        message is complete.
        """
        header = self._rows.header
        if self._begins_as:
            return [f"sent byte for byte, although this is {self._begins_as}"]
        found = [f"compressed with {self._unpacker.kind}"] if self._unpacker.kind else []
        if self._decoder.encoding not in (None, "utf-8"):
            found.append(f"encoded as {self._decoder.encoding}")
        if self._line_ends.are_carriage_returns:
            found.append("lines that end with CR")
        if self._rows.objects_in_first:
            objects = f"an array of {self._rows.objects_in_first:,} objects, sent as one message"
            found.append(f"the first line is {objects}; {ONE_OBJECT_A_LINE}")
        if header is not None:
            if header.dialect.separators != b",":
                name = SEPARATOR_NAMES.get(
                    header.dialect.separators, header.dialect.separators.decode("utf-8", "replace")
                )
                found.append(f"columns separated by {name}")
            if self._reading.header_line is None and (header.line != 1 or header.key_index is None):
                found.append(str(header))
            if header.key_index is not None and header.names[header.key_index] != self._reading.key_column:
                found.append(f"the key is column {header.names[header.key_index]!r}")
        return found

    def unusual_messages(self) -> list[str]:
        """Returns notes on anomalies that are known only at the end of the input."""
        found = []
        if self._decoder.passed_through:
            found.append(
                "warning: the input is not UTF-8, and its rows were sent byte for byte; this is deprecated, so name "
                "the encoding, for example with --encoding cp1252"
            )
        if self._reading.key_column is not None and not self._rows.any_key:
            found.append(f"no message has a key: {self._reading.key_column!r} has no value in any of them")
        if self._rows.skipped:
            found.append(f"left out {number_of(self._rows.skipped, 'doubtful row')}")
        return found

    def later_headers(self) -> list[str]:
        """Returns notes on the rows so far that were skipped as headers."""
        header, later, found = self._rows.header, self._rows.later_headers, list[str]()
        if header is None or later is None:
            return found
        if later.repeated:
            rows = number_of(later.repeated, "row")
            has_remedy = self._reading.key_column is None and self._reading.header_line is None
            remedy = f"; use --header {header.line} if such rows are data, or --format lines if there is no header"
            found.append(
                f"{rows} identical to the header, as in concatenated files: not sent{remedy if has_remedy else ''}"
            )
        return found


def _seems_to_be(data: bytes) -> str:
    """Returns a description and a remedy if the first bytes are unlikely to be meant as lines, and otherwise ""."""
    names = {
        GZIP: "gzip",
        **dict.fromkeys((ZSTD, *ZSTD_SKIPPABLE), "zstd"),
        **{mark: f"{encoding} with a byte order mark" for mark, encoding in MARKS.items()},
    }
    known = {magic: f"{name}: --encoding reads it as text" for magic, name in names.items()} | OTHERS
    return next((name for magic, name in known.items() if data.startswith(magic)), "")
