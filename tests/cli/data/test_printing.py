"""What is printed into a pipe is acknowledged when its reader has it, and lives on."""

import asyncio
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from magnetar.cli.data import printing
from magnetar.cli.data.printing import Printer, Shape, Stdout


@dataclass(frozen=True)
class Printed:
    payload: bytes


class Pipe:
    """A printer into a pipe, and the payloads that it had acknowledged."""

    def __init__(self, reader: int, writer: int) -> None:
        self.reader, self.writer = reader, writer
        self.acknowledged: list[bytes] = []
        self.printer = Printer(Shape.raw, self._acknowledge, Stdout(self.writer))

    def _acknowledge(self, messages: Sequence[Any]) -> dict[int, Any]:
        self.acknowledged += [message.payload for message in messages]
        return {}

    async def print(self, *payloads: bytes) -> None:
        messages: Any = [Printed(payload) for payload in payloads]
        await self.printer.print(messages)


def sockets() -> tuple[int, int]:
    reader, writer = socket.socketpair()
    return reader.detach(), writer.detach()


@pytest.fixture
def pipe(request: pytest.FixtureRequest) -> Iterator[Pipe]:
    pipe = Pipe(*getattr(request, "param", os.pipe)())
    yield pipe
    for descriptor in (pipe.reader, pipe.writer):
        with suppress(OSError):
            os.close(descriptor)


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(printing, "READER_LIVES_S", 0.0)


@pytest.mark.usefixtures("at_once")
async def test_a_group_is_acknowledged_when_all_of_it_has_left_the_pipe(pipe: Pipe) -> None:
    await pipe.print(b"a", b"b")
    await pipe.print(b"c")
    assert pipe.acknowledged == []
    os.read(pipe.reader, 3)
    pipe.printer.acknowledge_read()
    assert pipe.acknowledged == []
    os.read(pipe.reader, 1)
    pipe.printer.acknowledge_read()
    assert pipe.acknowledged == [b"a", b"b"]
    os.read(pipe.reader, 2)
    await pipe.printer.finish()
    assert pipe.acknowledged == [b"a", b"b", b"c"]


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("pipe", [sockets], indirect=True)
async def test_what_waits_in_a_socket_is_not_read(pipe: Pipe) -> None:
    await pipe.print(b"a", b"b")
    assert pipe.acknowledged == []
    os.read(pipe.reader, 3)
    pipe.printer.acknowledge_read()
    assert pipe.acknowledged == []
    os.read(pipe.reader, 1)
    await pipe.printer.finish()
    assert pipe.acknowledged == [b"a", b"b"]


@pytest.mark.parametrize("pipe", [os.pipe, sockets], indirect=True)
async def test_nothing_is_acknowledged_for_a_reader_that_ends_after_it_has_read(pipe: Pipe) -> None:
    await pipe.print(b"a")
    os.read(pipe.reader, 2)
    pipe.printer.acknowledge_read()
    os.close(pipe.reader)
    with pytest.raises(BrokenPipeError):
        await pipe.printer.finish()
    assert pipe.acknowledged == []


@pytest.mark.parametrize("pipe", [os.pipe, sockets], indirect=True)
async def test_a_slow_reader_does_not_hold_up_the_event_loop(pipe: Pipe) -> None:
    os.set_blocking(pipe.reader, False)
    printed = asyncio.create_task(pipe.print(b"x" * (1 << 20)))
    read = 0
    while read <= 1 << 20:
        await asyncio.sleep(0)  # The other task waits for room, and this one has its turn.
        with suppress(BlockingIOError):
            read += len(os.read(pipe.reader, 1 << 16))
    await printed


async def test_waiting_for_messages_ends_with_the_reader_of_the_pipe(pipe: Pipe) -> None:
    stdout = Stdout(pipe.writer)
    assert await stdout.while_read(asyncio.sleep(0, "a message")) == "a message"
    never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    os.close(pipe.reader)
    with pytest.raises(BrokenPipeError):
        async with asyncio.timeout(10):
            await stdout.while_read(never)
    assert never.cancelled()
