"""A client that speaks Pulsar's protocol frame by frame, for what real clients cannot be made to send."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from magnetar.pulsar.protocol.frames import content_of, frame, parse_content, parse_frame
from magnetar.wire.pulsar import commands_pb2 as pb

WAIT_S = 20.0


def address_of(broker: Any) -> str:
    return f"127.0.0.1:{broker.protocols[-1].port}"


def command(kind: str, /, content: bytes = b"", **fields: Any) -> bytes:
    """Returns a frame. `kind` is a field of `Command`, and `fields` are those of its body."""
    return frame(kind, type(getattr(pb.Command(), kind))(**fields), content)


def properties(**pairs: str) -> list[bytes]:
    return [pb.Property(name=name, value=value).SerializeToString() for name, value in pairs.items()]


def batch_payload(messages: Sequence[bytes | dict[str, Any]], sequence: int = 0) -> bytes:
    """Each message is a value, or a dictionary with `value` and fields of `Item`."""
    parts = []
    for number, message in enumerate(messages, sequence):
        fields = {"sequence": number, **(message if isinstance(message, dict) else {"value": message})}
        value = fields.pop("value", b"")
        item = pb.Item(value_bytes=len(value), **fields).SerializeToString()
        parts += len(item).to_bytes(4, "big"), item, value
    return b"".join(parts)


def send_content(messages: bytes | Sequence[bytes | dict[str, Any]], sequence: int = 0, **fields: Any) -> bytes:
    """Returns the content of a Send with one payload, or with a list for `batch_payload`."""
    if not isinstance(messages, bytes):
        fields.setdefault("batch_size", len(messages))
        messages = batch_payload(messages, sequence)
    envelope = pb.Envelope(**{"producer": "raw", "publish_time_ms": 1_000, "sequence": sequence, **fields})
    return content_of(envelope.SerializeToString(), messages)


def messages_in(content: bytes | memoryview) -> list[tuple[Any, bytes]]:
    """Returns the `Item` or `Envelope` and the value of each message in uncompressed content."""
    envelope, rest = parse_content(memoryview(content))
    if not envelope.batch_size:
        return [(envelope, bytes(rest))]
    found = []
    for _ in range(envelope.batch_size):
        start = 4 + int.from_bytes(rest[:4], "big")
        item = pb.Item.FromString(bytes(rest[4:start]))
        found.append((item, bytes(rest[start : start + item.value_bytes])))
        rest = rest[start + item.value_bytes :]
    assert not rest
    return found


class Received(NamedTuple):
    name: str
    body: Any
    content: memoryview

    @property
    def values(self) -> list[bytes]:
        return [value for _, value in messages_in(self.content)]


class Refused(Exception):
    def __init__(self, body: Any) -> None:
        super().__init__(body.reason)
        self.code = body.code


class RawClient:
    """For use by one task at a time. `unread` has the frames that were passed over while it waited for another."""

    def __init__(self, reader: asyncio.StreamReader, writer: Any) -> None:
        self.reader, self.writer = reader, writer
        self.unread: list[Received] = []
        self._request_ids = itertools.count(1)

    @classmethod
    async def open(cls, address: str, **options: Any) -> RawClient:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port), **options))

    async def hello(self, **fields: Any) -> pb.Welcome:
        self.tell("hello", **{"client_version": "raw", "protocol_version": 19, **fields})
        return _checked(await self.receive("welcome", "failed"))

    def close(self) -> None:
        self.writer.close()

    def tell(self, kind: str, /, **fields: Any) -> None:
        self.writer.write(command(kind, **fields))

    async def ask(self, kind: str, /, **fields: Any) -> Any:
        """Sends a request, and returns the body of its response. Raises Refused."""
        self.tell(kind, request_id=(number := next(self._request_ids)), **fields)
        return _checked(await self._first(lambda one: getattr(one.body, "request_id", None) == number))

    async def receive(self, *kinds: str) -> Received:
        """Returns the next frame of one of these kinds, or of any. Raises EOFError or OSError after a disconnect."""
        return await self._first(lambda one: not kinds or one.name in kinds)

    async def sync(self) -> None:
        """Waits until the broker has handled, or has started to handle, all earlier commands."""
        self.tell("ping")
        await self.receive("pong")

    @asynccontextmanager
    async def answering_pings(self) -> AsyncIterator[None]:
        """Reads in the background, as a real client does. Otherwise the broker may take this client for frozen."""
        reading = asyncio.create_task(self.receive("nothing"))
        try:
            yield
            await asyncio.sleep(0)
        finally:
            reading.cancel()
            with suppress(asyncio.CancelledError):
                await reading

    async def producer(self, topic: str, producer_id: int = 0, **fields: Any) -> pb.ProducerOpened:
        return await self.ask("open_producer", topic=topic, producer_id=producer_id, **fields)

    def send(self, messages: Any, sequence: int = 0, producer_id: int = 0, **fields: Any) -> None:
        """Takes the arguments of `send_content`."""
        content, highest = send_content(messages, sequence, **fields), fields.get("highest_sequence")
        self.tell("send", content=content, producer_id=producer_id, sequence=sequence, highest_sequence=highest)

    async def publish(self, messages: Any, sequence: int = 0, producer_id: int = 0, **fields: Any) -> pb.MessageId:
        """Like `send`, but returns the id in the receipt. Raises Refused."""
        self.send(messages, sequence, producer_id, **fields)
        return _checked(await self.receive("receipt", "send_failed")).id

    async def _first(self, is_wanted: Callable[[Received], bool]) -> Received:
        for index, one in enumerate(self.unread):
            if is_wanted(one):
                return self.unread.pop(index)
        async with asyncio.timeout(WAIT_S):
            while True:
                size = int.from_bytes(await self.reader.readexactly(4), "big")
                one = Received(*parse_frame(await self.reader.readexactly(size)))
                if one.name == "ping":
                    self.tell("pong")
                elif is_wanted(one):
                    return one
                else:
                    self.unread.append(one)


def _checked(response: Received) -> Any:
    if getattr(response.body, "reason", ""):
        raise Refused(response.body)
    return response.body
