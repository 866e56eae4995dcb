"""Messages on stdout, and which of them the reader of a pipe has taken.

What was written into a pipe is not read yet: of a backlog that goes into `head -1`, all but one line is lost with the
pipe. So messages count as read when they have left the pipe, and the reader lives READER_LIVES_S later: a program that
ends early has often read more than it used. Files and terminals have what is written.

Sockets are pipes here: some programs, such as those in Node.js, start others with sockets as their standard output.
"""

from __future__ import annotations

import asyncio
import enum
import fcntl
import json
import os
import select
import stat
import struct
import sys
import termios
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from magnetar.text.message_json import described

if TYPE_CHECKING:
    from magnetar.client import Message, Schema

T = TypeVar("T")

READER_LIVES_S = 0.2
CHECK_S = 0.02
"""How often a pipe is looked at while the command waits for its reader."""


SHAPE_HELP = "raw: the payload and a line end. value: the same, decoded by its schema, as JSON."


class Shape(enum.StrEnum):
    raw = "raw"
    json = "json"
    value = "value"


def schema_for(shape: Shape) -> Schema | None:
    """For the consumer whose messages are printed so."""
    from magnetar.client import Schema

    return Schema.any() if shape is Shape.value else None


class Stdout:
    """Standard output, for data that comes as long as there is a reader."""

    def __init__(self, descriptor: int | None = None) -> None:
        self._descriptor = sys.stdout.fileno() if descriptor is None else descriptor
        mode = os.fstat(self._descriptor).st_mode
        self.is_pipe = stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
        # A socket counts more than the bytes that wait, so what has left it is seen late, but never early.
        self._count_waiting = termios.FIONREAD if stat.S_ISFIFO(mode) else termios.TIOCOUTQ
        self.written_bytes = 0

    def check(self) -> None:
        """Raises BrokenPipeError if nothing reads stdout any longer."""
        self._poll(0)

    def taken_bytes(self) -> int:
        """How much of what was written has left the pipe."""
        waiting = fcntl.ioctl(self._descriptor, self._count_waiting, struct.pack("i", 0))
        return self.written_bytes - int(struct.unpack("i", waiting)[0])

    async def write(self, data: bytes) -> None:
        """Waits for a slow reader of a pipe without holding up the event loop, and so the connection to the cluster."""
        rest = memoryview(data)
        while rest:
            while self.is_pipe and not self._poll(select.POLLOUT):
                await self._writable()
            # A pipe that can be written takes so much without blocking.
            written = os.write(self._descriptor, rest[: select.PIPE_BUF] if self.is_pipe else rest)
            self.written_bytes += written
            rest = rest[written:]

    async def while_read(self, work: Awaitable[T]) -> T:
        """The result of `work`. Raises BrokenPipeError soon after the reader of a pipe has gone."""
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


@dataclass(slots=True)
class _Group:
    """Messages whose last byte is number `end` of what was written; `taken_at`: when they were seen to be taken."""

    messages: Sequence[Message]
    end: int
    taken_at: float | None = None


class Printer:
    """Prints messages, and has each group acknowledged when it was read.

    acknowledge   returns the last acknowledgement of each shard
    name_topics   JSON has the topic of each message
    _unread       groups in a pipe, oldest first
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
        """Everything that was printed is acknowledged, or on its way there."""
        return not self._unread

    async def print(self, messages: Sequence[Message]) -> None:
        """Raises BrokenPipeError if the reader has gone: what it may not have used is not acknowledged."""
        if messages:
            await self._stdout.write(as_text(messages, self._shape, name_topics=self._name_topics))
        if not self._stdout.is_pipe:
            self._acks.update(self._acknowledge(messages))
        elif messages:
            self._unread.append(_Group(messages, self._stdout.written_bytes))
        self.look()

    def look(self) -> None:
        """Acknowledges what was read. Raises BrokenPipeError."""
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
        """Returns when all that was printed is read, and acknowledged durably. Raises BrokenPipeError."""
        self.look()
        while self._unread:
            await asyncio.sleep(CHECK_S)
            self.look()
        acks, self._acks = self._acks, {}
        for ack in acks.values():
            await ack


def as_text(messages: Sequence[Message], shape: Shape, *, name_topics: bool = False) -> bytes:
    """A group at once: a write a message would cost more than all the rest."""
    if shape is Shape.value:
        from magnetar.client._schema.codecs import value_as_json

        return b"".join(value_as_json(message) + b"\n" for message in messages)
    if shape is Shape.raw:
        return b"".join(message.payload + b"\n" for message in messages)
    rows = [{"topic": one.topic, **described(one)} if name_topics else described(one) for one in messages]
    return "".join(json.dumps(row) + "\n" for row in rows).encode()
