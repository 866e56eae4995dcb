"""Reads the messages for `produce` from a file, a pipe, a terminal or the command line.

CSV files are read twice. The first pass finds doubtful rows and the columns of numbers, before anything is sent.
If a message may be too large or may not fit a schema, a pass in between builds all messages and discards them.
"""

import asyncio
import os
import stat
import sys
import tempfile
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, aclosing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from typing import IO

from magnetar.cli.framework.command import EXIT_ERROR, EXIT_USAGE, CommandFailed
from magnetar.cli.framework.output import note
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.input.doubts import Survey
from magnetar.cli.input.errors import MalformedInput, NoSuchColumn
from magnetar.cli.input.numbers import ColumnValues, decimal_marks, sql_type
from magnetar.cli.input.rows import Format, Group, Reading, SentAs
from magnetar.cli.input.text_input import TextInput

STDIN = 0
NON_BLOCKING: int = getattr(os, "O_NONBLOCK", 0)
BINARY: int = getattr(os, "O_BINARY", 0)
"""The flag for opening a file so that Windows does not convert its line endings, or 0 on other systems."""
END_OF_INPUT = "Ctrl-Z and Enter" if sys.platform == "win32" else "Ctrl-D"
COLUMNS_SHOWN_MAX = 6
READ_BYTES = 1 << 20
CONSOLE_BYTES = 8192
ROWS_PER_TURN = 1000
"""The number of rows after which a check lets the event loop handle signals and connections."""
FORMATS = {".csv": Format.csv, ".tsv": Format.csv, ".jsonl": Format.jsonl, ".ndjson": Format.jsonl}
PIPE_WAIT_S = 5.0
PIPE_BYTES_MAX = 1 << 30
"""A pipe may never end, so its first pass stops at this size, or when it has waited PIPE_WAIT_S for more rows."""
COMPRESSED_ENDINGS = (".gz", ".zst")
ESCAPED_BYTES_MAX = 6
"""The most bytes that one byte of a value, or one character of a name, takes in JSON."""
FIELD_BYTES_MAX = 8
"""The most bytes that JSON adds to a field, as in `"":null,`."""

type Check = Callable[[bytes], object]
"""Raises MalformedInput if a payload cannot be sent."""
type Types = dict[str, str | None]
"""The SQL type of each column, or None if queries infer it."""


class InputFailed(CommandFailed):
    """The input cannot be read any further. Everything yielded before this error can be sent."""


class _Pipe:
    """An input that can be read only once. The first pass leaves a copy for the second."""

    def __init__(self, descriptor: int, copy: IO[bytes]) -> None:
        self.descriptor, self._copy = descriptor, copy
        self._next: asyncio.Task[bytes] | None = None
        self._waited_s = 0.0

    async def read_ahead(self, *, has_rows: bool) -> bytes | None:
        """Returns the next data, or None if the first pass should end although the input has not."""
        loop = asyncio.get_running_loop()
        self._next, began = loop.create_task(_read(self.descriptor)), loop.time()
        await asyncio.wait([self._next], timeout=PIPE_WAIT_S - self._waited_s if has_rows else None)
        self._waited_s += loop.time() - began if has_rows else 0
        if not self._next.done() or self._copy.tell() > PIPE_BYTES_MAX:
            return None
        if data := self._next.result():
            self._copy.write(data)
            self._next = None
        return data

    def rewind(self) -> None:
        self._copy.seek(0)

    def copied(self) -> Iterator[bytes]:
        """Yields what the first pass has read, and then b"" if that is the whole input."""
        yield from iter(lambda: self._copy.read(READ_BYTES), b"")
        if self._next is not None and self._next.done() and not self._next.result():
            yield b""

    async def read(self) -> bytes:
        if data := self._copy.read(READ_BYTES):
            return data
        begun, self._next = self._next, None
        return await (begun or _read(self.descriptor))

    def cancel(self) -> None:
        if self._next is not None:
            self._next.cancel()


def format_of(files: Sequence[str]) -> Format:
    """Returns the format that the names of the files show. Raises CommandFailed if they show several."""
    names = (file.lower().removesuffix(".gz").removesuffix(".zst") for file in files)
    found, *others = {FORMATS.get(os.path.splitext(name)[1], Format.lines) for name in names}
    if others:
        raise CommandFailed("the files have different formats: send them separately, or pass --format", EXIT_USAGE)
    return found


async def read_files(
    files: Sequence[str],
    reading: Reading,
    count: int | None,
    progress: bool,
    check: Check | None = None,
    types: Types | None = None,
) -> AsyncIterator[Group]:
    """Like `read_messages`, for one file after another. The encoding and the header are found anew in each.

    Args:
        types: The types of the topic. Before the first message, they are changed to hold the files' values too.
    """
    if len(files) > 1:
        _check_readable(files)
    with ExitStack() as stack:
        inputs: list[tuple[Reading, _Pipe | None]] = [(reading, None)] * len(files)
        if reading.format is Format.csv:
            inputs = await _first_pass(files, reading, count, stack, check, types)
        for file, (found, pipe) in zip(files, inputs, strict=True):
            if count == 0 and len(files) > 1:
                return
            if len(files) > 1:
                note(f"reading {file}")
            own = replace(found, is_named_compressed=file.lower().endswith(COMPRESSED_ENDINGS))
            async with aclosing(read_messages(file, own, count, progress, pipe)) as groups:
                async for group in groups:
                    count = None if count is None else count - len(group[0])
                    yield group


async def _first_pass(
    files: Sequence[str],
    reading: Reading,
    count: int | None,
    stack: ExitStack,
    check: Check | None,
    types: Types | None,
) -> list[tuple[Reading, _Pipe | None]]:
    """Checks CSV files, and returns how to read each of them. Raises InputFailed."""
    is_json, is_known = reading.sent_as is SentAs.json, (reading.header_line or reading.key_column) is not None
    columns, separators, first = dict[str, ColumnValues](), set[bytes](), None
    found: list[tuple[set[int], _Pipe | None, Survey]] = []
    for file in files:
        pipe, place = _pipe(file, stack), f"{file}: " if len(files) > 1 else ""
        survey = Survey(place, count, is_strict=is_json)
        with _refusing(place):
            await _survey(file, pipe, TextInput(reading, survey), survey, count)
            found.append((survey.finish(columns, reading.doubtful, is_header_known=is_known), pipe, survey))
        count = None if count is None else count - survey.rows
        if survey.header is not None:
            first = first or survey.header.names
            _compare_columns(file, first, survey.header.names, reading.sent_as)
            separators.add(survey.header.dialect.separators)
    with _refusing():
        marks = decimal_marks(columns, reading.are_numbers, separators, reading.decimal_mark) if is_json else {}
        if types is not None:
            types |= {name: sql_type(name, columns[name], mark, types.get(name)) for name, mark in marks.items()}
            types |= dict.fromkeys(name for name in types if name in columns and name not in marks)
    inputs = [(replace(reading, marks=marks, skipped_lines=lines), pipe) for lines, pipe, _ in found]
    for file, (own, pipe), (lines, _, survey) in zip(files, inputs, found, strict=True):
        if check is not None or _message_bytes_bound(survey) > reading.message_bytes_max:
            with _refusing(f"{file}: " if len(files) > 1 else ""):
                await _try_messages(file, pipe, TextInput(own), survey.rows - len(lines), check)
    return inputs


def _message_bytes_bound(survey: Survey) -> int:
    """Returns a size that no message exceeds. A key repeats a part of its row."""
    names = () if survey.header is None else survey.header.names
    fields = sum(ESCAPED_BYTES_MAX * len(name) + FIELD_BYTES_MAX for name in names)
    return (ESCAPED_BYTES_MAX + 1) * survey.row_bytes_max + fields + 1


async def _try_messages(file: str, pipe: _Pipe | None, text: TextInput, count: int, check: Check | None) -> None:
    """Builds and checks the first messages of an input. Raises MalformedInput."""
    with _opened(file) if pipe is None else nullcontext(pipe.descriptor) as descriptor:
        chunks = chain(iter(partial(_read_now, descriptor), b""), [b""]) if pipe is None else pipe.copied()
        messages = (one for data in chunks for payloads, _ in text.feed(data) for one in payloads)
        for row, payload in enumerate(islice(messages, count), 1):
            try:
                if check is not None:
                    check(payload)
            except MalformedInput as error:
                raise MalformedInput(f"row {row} below the header: {error}") from None
            if row % ROWS_PER_TURN == 0:
                await asyncio.sleep(0)
    if pipe is not None:
        pipe.rewind()


def _pipe(file: str, stack: ExitStack) -> _Pipe | None:
    """Opens an input unless it is a regular file, which can be opened twice."""
    if file != "-" and os.path.isfile(file):
        return None
    pipe = _Pipe(stack.enter_context(_opened(file)), stack.enter_context(tempfile.TemporaryFile()))  # noqa: SIM115
    stack.callback(pipe.cancel)
    return pipe


async def _survey(file: str, pipe: _Pipe | None, text: TextInput, survey: Survey, count: int | None) -> None:
    with _opened(file) if pipe is None else nullcontext(pipe.descriptor) as descriptor:
        data: bytes | None = b" "
        while data and survey.rows != count:
            data = await (_read(descriptor) if pipe is None else pipe.read_ahead(has_rows=survey.rows > 0))
            for _ in () if data is None else text.feed(data):
                if survey.rows == count:
                    break
    if pipe is not None:
        pipe.rewind()


@contextmanager
def _refusing(place: str = "") -> Iterator[None]:
    try:
        yield
    except MalformedInput as error:
        raise InputFailed(f"{place}{error}", EXIT_USAGE if isinstance(error, NoSuchColumn) else EXIT_ERROR) from None


def _compare_columns(file: str, first: Sequence[str], names: Sequence[str], sent_as: SentAs) -> None:
    if sent_as is SentAs.text:
        if [*map(str.lower, first)] != [*map(str.lower, names)]:
            raise InputFailed(f"{file} has other columns than the earlier files: send named values with --as json")
    elif different := sorted({*first} ^ {*names}):
        note(
            f"warning: {file} has other columns than the first file, so its messages have other fields: check its "
            f"header (in only one of the files: {', '.join(map(repr, different[:COLUMNS_SHOWN_MAX]))})"
        )


def _check_readable(files: Sequence[str]) -> None:
    for file in files:
        if file != "-" and (os.path.isdir(file) or not os.access(file, os.R_OK)):
            raise CommandFailed(f"cannot read {file or 'a file without a name'}, so no file was sent")


async def read_messages(
    file: str, reading: Reading, count: int | None, progress: bool, pipe: _Pipe | None = None
) -> AsyncGenerator[Group]:
    """Yields at most `count` messages from a file, or from standard input for `-`. Raises InputFailed."""
    text = TextInput(reading)
    left = count
    messages = 0
    with (
        _reporting_headers(text),
        _opened(file) if pipe is None else nullcontext(pipe.descriptor) as descriptor,
        _send_bar(descriptor) if progress else nullcontext() as advance,
    ):
        data = b" "
        while data and left != 0:
            data = await (_read(descriptor) if pipe is None else pipe.read())
            with _refusing():
                for payloads, keys in text.feed(data):
                    if left is not None:
                        payloads, keys = payloads[:left], None if keys is None else keys[:left]
                        left -= len(payloads)
                    messages += len(payloads)
                    if advance is not None:
                        advance(0, len(payloads))
                    if payloads:
                        if messages == len(payloads):
                            _report(text, reading)
                        yield payloads, keys
                    if left == 0:
                        break  # The rest of the input is not sent, so errors in it do not matter.
            if advance is not None:
                advance(len(data), 0)
    if not messages and text.has_content and not text.later_headers():
        note("the input has no messages: there are no rows below its header")
    if messages:
        for unusual in text.unusual_messages():
            note(unusual)


@contextmanager
def _reporting_headers(text: TextInput) -> Iterator[None]:
    """Reports skipped rows however the reading ends, because the rows around them may have been stored."""
    try:
        yield
    finally:
        for remark in text.later_headers():
            note(remark)


def _report(text: TextInput, reading: Reading) -> None:
    """Reports anything unusual about the input before the first message is sent, so the user can still abort."""
    if unusual := text.unusual():
        note(f"read as {reading.format}: {'; '.join(unusual)}")


def _opened(file: str) -> AbstractContextManager[int]:
    """Returns the descriptor to read from, which is closed afterwards unless it is stdin. Raises CommandFailed."""
    if file == "-":
        if os.isatty(STDIN):
            note(f"type one message per line, and press {END_OF_INPUT} to finish")
        return nullcontext(STDIN)
    try:
        # Without O_NONBLOCK, opening a named pipe waits for a writer, and no signal could end the command.
        descriptor = os.open(file, os.O_RDONLY | NON_BLOCKING | BINARY)
    except OSError as error:
        raise CommandFailed(
            f"cannot read {file or 'a file without a name'}: {(error.strerror or '').lower()}"
        ) from None
    if NON_BLOCKING:
        os.set_blocking(descriptor, True)
    return _Descriptor(descriptor)


class _Descriptor(AbstractContextManager[int]):
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __enter__(self) -> int:
        return self._descriptor

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)


@contextmanager
def _send_bar(descriptor: int) -> Iterator[Callable[[int, int], None]]:
    """Yields a function that takes the bytes that were read and the messages that were found since the last call."""
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeElapsedColumn, TransferSpeedColumn

    status = os.fstat(descriptor)
    columns = (
        TextColumn("{task.fields[messages]:,} messages"), BarColumn(), DownloadColumn(), TransferSpeedColumn(),
        TimeElapsedColumn(),
    )  # fmt: skip
    total = status.st_size if stat.S_ISREG(status.st_mode) else None
    found = 0
    with progress_bar(columns, total, messages=0) as update:

        def advance(size_bytes: int, messages: int) -> None:
            nonlocal found
            found += messages
            update(advance=size_bytes, messages=found)

        yield advance


async def _read(descriptor: int) -> bytes:
    """Returns data as soon as any is available, or b"" at the end of the input. Raises CommandFailed.

    The event loop waits for terminals and pipes, because a thread blocked on them could not be interrupted.
    """
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    try:
        loop.add_reader(descriptor, readable.set)
    except NotImplementedError:  # This is Windows.
        return await asyncio.wrap_future(_read_in_daemon(descriptor))
    except OSError:
        # The event loop cannot wait for this descriptor. Either it is a regular file, which is always ready, or it
        # cannot be read at all.
        return await asyncio.to_thread(_read_now, descriptor)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(descriptor)
    return _read_now(descriptor)


def _read_in_daemon(descriptor: int) -> Future[bytes]:
    """Reads in a thread for which an interrupted command does not wait, as it would for a thread of an executor."""
    data: Future[bytes] = Future()
    data.set_running_or_notify_cancel()

    def read() -> None:
        try:
            data.set_result(_read_now(descriptor))
        except CommandFailed as error:
            data.set_exception(error)

    threading.Thread(target=read, name="magnetar-input", daemon=True).start()
    return data


def _read_now(descriptor: int) -> bytes:
    try:
        if sys.platform == "win32" and descriptor == STDIN and os.isatty(STDIN):
            return sys.stdin.buffer.raw.read(CONSOLE_BYTES)  # The descriptor would yield the code page, not UTF-8.
        return os.read(descriptor, READ_BYTES)
    except OSError as error:
        raise CommandFailed(f"cannot read the input: {(error.strerror or '').lower()}") from None
