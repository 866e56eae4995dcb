"""Prints messages on stdout and tracks which of them the reader of a pipe has consumed.

Writing to a pipe does not mean that the data was read: if a backlog is piped into `head -1`, all but one line is lost
with the pipe. Even leaving the pipe is not enough, because a program that exits early has often read more than it used.
Messages therefore count as read only if they have left the pipe and the reader is still alive READER_LIVES_S later. For
files and terminals, messages count as read once they are written.

Sockets are treated as pipes, because some programs, such as Node.js programs, give their child processes a socket as
standard output. Windows cannot inspect pipes, so there they are treated as files.
"""

import asyncio
import enum
import errno
import os
import select
import stat
import struct
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from magnetar.text.message_json import json_lines

try:
    import fcntl
    import termios
except ImportError:
    CAN_INSPECT_PIPES = False
else:
    CAN_INSPECT_PIPES = True

if TYPE_CHECKING:
    from magnetar.client import Message, Schema

T = TypeVar("T")

READER_LIVES_S = 0.2
CHECK_S = 0.02
"""How often a pipe is checked while the command waits for its reader."""


SHAPE_HELP = "raw: each payload on a line. json: each message with its metadata. value: each decoded value as JSON."


class Shape(enum.StrEnum):
    raw = "raw"
    json = "json"
    value = "value"


def schema_for(shape: Shape) -> Schema | None:
    """Returns the schema for a consumer whose messages are printed in this shape."""
    from magnetar.client import Schema

    return Schema.any() if shape is Shape.value else None


class Stdout:
    """Standard output, for data that is written for as long as there is a reader."""

    def __init__(self, descriptor: int | None = None) -> None:
        self._descriptor = sys.stdout.fileno() if descriptor is None else descriptor
        mode = os.fstat(self._descriptor).st_mode
        self.is_pipe = CAN_INSPECT_PIPES and (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode))
        self._is_socket = stat.S_ISSOCK(mode)
        self._no_wait: int = getattr(os, "RWF_NOWAIT", 0)
        self.written_bytes = 0

    def check(self) -> None:
        """Raises BrokenPipeError if nothing reads stdout any longer."""
        if CAN_INSPECT_PIPES:
            self._poll(0)

    def taken_bytes(self) -> int:
        """Returns how many of the written bytes have left the pipe."""
        # For a socket, the kernel reports more waiting bytes than there really are. Data may therefore count as read
        # later than it was read, but never earlier.
        request = termios.TIOCOUTQ if self._is_socket else termios.FIONREAD
        waiting = fcntl.ioctl(self._descriptor, request, struct.pack("i", 0))
        return self.written_bytes - int(struct.unpack("i", waiting)[0])

    async def write(self, data: bytes) -> None:
        """Writes data, waiting for a slow pipe reader without blocking the event loop and the cluster connection."""
        rest = memoryview(data)
        while rest:
            while self.is_pipe and not self._poll(select.POLLOUT):
                await self._writable()
            written = self._fill_pipe(rest) if self.is_pipe else _write_now(self._descriptor, rest)
            self.written_bytes += written
            rest = rest[written:]

    def _fill_pipe(self, data: memoryview) -> int:
        """Writes to a writable pipe without blocking, and returns the number of bytes written.

        The pipe cannot be made non-blocking, because other processes may share it.
        """
        if self._no_wait:
            try:
                return os.pwritev(self._descriptor, [data], -1, self._no_wait)
            except BlockingIOError:
                pass
            except OSError:  # Older kernels and named pipes lack the flag. The next write reports any other error.
                self._no_wait = 0
        return _write_now(self._descriptor, data[: select.PIPE_BUF])  # Every writable pipe accepts this much.

    async def while_read(self, work: Awaitable[T]) -> T:
        """Returns the result of `work`. Raises BrokenPipeError soon after the reader closes the pipe."""
        task = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait({task}, timeout=READER_LIVES_S))[0]:
                self.check()
            return task.result()
        finally:
            task.cancel()

    async def _writable(self) -> None:
        loop = asyncio.get_running_loop()
        writable = asyncio.Event()
        loop.add_writer(self._descriptor, writable.set)
        try:
            await writable.wait()
        finally:
            loop.remove_writer(self._descriptor)

    def _poll(self, wanted: int) -> bool:
        poll = select.poll()
        poll.register(self._descriptor, wanted)
        events = [event for _, event in poll.poll(0)]
        if any(event & (select.POLLERR | select.POLLHUP) for event in events):
            raise BrokenPipeError
        return bool(events)


def _write_now(descriptor: int, data: memoryview) -> int:
    """Returns the number of bytes written. Raises BrokenPipeError if nothing reads them."""
    if sys.platform != "win32":
        return os.write(descriptor, data)
    if descriptor == sys.stdout.fileno() and sys.stdout.isatty():  # A console would take UTF-8 for its code page.
        sys.stdout.write(str(data, "utf-8", "backslashreplace"))
        sys.stdout.flush()
        return len(data)
    try:
        return os.write(descriptor, data)
    except OSError as error:
        if error.errno == errno.EINVAL:  # This is how Windows reports a closed pipe.
            raise BrokenPipeError from None
        raise


@dataclass(slots=True)
class _Group:
    """A group of printed messages.

    Attributes:
        end: The position of the group's last byte in the output.
        taken_at: When the group was seen to have left the pipe.
    """

    messages: Sequence[Message]
    end: int
    taken_at: float | None = None


class Printer:
    """Prints messages, and acknowledges each group once it has been read.

    Args:
        acknowledge: Acknowledges messages and returns the last acknowledgement for each shard.
        name_topics: Whether JSON output includes the topic of each message.

    Attributes:
        _unread: The groups in a pipe that do not count as read yet, oldest first.
    """

    def __init__(
        self,
        shape: Shape,
        acknowledge: Callable[[Sequence[Message]], Mapping[int, Awaitable[None]]],
        stdout: Stdout | None = None,
        *,
        name_topics: bool = False,
    ) -> None:
        self._shape = shape
        self._name_topics = name_topics
        self._acknowledge = acknowledge
        self._stdout = stdout or Stdout()
        self._unread: deque[_Group] = deque()
        self._acks: dict[int, Awaitable[None]] = {}

    @property
    def is_done(self) -> bool:
        """Whether every printed message has been acknowledged or has an acknowledgement in flight."""
        return not self._unread

    async def print(self, messages: Sequence[Message]) -> None:
        """Prints the messages.

        Raises BrokenPipeError if the reader has gone. Messages that the reader may not have used are not acknowledged.
        """
        if messages:
            await self._stdout.write(as_text(messages, self._shape, name_topics=self._name_topics))
        if not self._stdout.is_pipe:
            self._acks.update(self._acknowledge(messages))
        elif messages:
            self._unread.append(_Group(messages, self._stdout.written_bytes))
        self.acknowledge_read()

    def acknowledge_read(self) -> None:
        """Acknowledges the messages that the receiving program has read. Raises BrokenPipeError."""
        self._stdout.check()
        if not self._unread:
            return
        taken, now = self._stdout.taken_bytes(), time.monotonic()
        for group in self._unread:
            if group.end > taken:
                break
            group.taken_at = group.taken_at or now
        while self._unread and (at := self._unread[0].taken_at) is not None and now - at >= READER_LIVES_S:
            self._acks.update(self._acknowledge(self._unread.popleft().messages))

    async def finish(self) -> None:
        """Waits until all printed messages are read and durably acknowledged. Raises BrokenPipeError."""
        self.acknowledge_read()
        while self._unread:
            await asyncio.sleep(CHECK_S)
            self.acknowledge_read()
        acks, self._acks = self._acks, {}
        for ack in acks.values():
            await ack


def as_text(messages: Sequence[Message], shape: Shape, *, name_topics: bool = False) -> bytes:
    """Formats a whole group for one write, because a write per message would cost more than everything else."""
    if shape is Shape.value:
        from magnetar.client._tooling.schemas import value_as_json

        return b"".join(value_as_json(message) + b"\n" for message in messages)
    if shape is Shape.raw:
        return b"".join(message.payload + b"\n" for message in messages)
    return json_lines(messages, name_topics=name_topics).encode()
