"""Serves one `FollowLayouts` stream, on which a client receives the layouts of all its topics.

A change only marks its topic, and the layout is built when the stream can take the next response. A slow client
therefore gets fewer updates, and needs no queue.
"""

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Protocol

from magnetar.catalog.errors import topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context, RpcError, ServerStream, parse
from magnetar.v1 import broker_pb2
from magnetar.wire.framing import bytes_fields

TOPICS_PER_RESPONSE_MAX = 500
RESPONSE_BYTES = 1 << 20
"""A response ends after the layout with which it reaches this size."""

_LAYOUTS_FIELD = broker_pb2.FollowLayoutsResponse.LAYOUTS_FIELD_NUMBER

Listener = Callable[[str], None]
"""Called with the name of a topic whose layout may have changed."""


class LayoutSource(Protocol):
    """The part of `Resolver` that a stream uses."""

    @property
    def has_room(self) -> bool: ...
    def add_listener(self, topic: str, listener: Listener) -> None: ...
    def remove_listener(self, topic: str, listener: Listener) -> None: ...
    def layout_to_push(self, record: TopicRecord, context: Context) -> bytes: ...
    def push_pause_s(self, record: TopicRecord) -> float: ...
    def describe_brokers(self, context: Context) -> bytes: ...


class FollowedLayouts:
    """The topics that one client follows, and what the client has been sent."""

    def __init__(self, source: LayoutSource, topics: TopicCatalog, stream: ServerStream) -> None:
        self._source = source
        self._topics = topics
        self._stream = stream
        self._sent: dict[str, int] = {}
        """The hash of the last layout sent for each followed topic, or 0. Copies would take too much memory."""
        self._changed: dict[str, None] = {}
        self._brokers_sent: bytes | None = None
        self._wake = asyncio.Event()
        self._listener: Listener = self._mark  # One object for all topics.

    async def run(self) -> None:
        """Serves the stream until the client leaves. Raises RpcError or MetadataError."""
        self._stream.on_permissions_changed = self._mark_all
        reader = asyncio.create_task(self._read(), name=f"follow layouts {self._stream.peer}")
        reader.add_done_callback(lambda _: self.wake())
        try:
            await self._send(b"", [])  # The client waits for a first response, and the records may take a while.
            while not reader.done():
                self._wake.clear()
                await self._send_changes()
                if not self._changed:
                    await self._wake.wait()
            reader.result()
        finally:
            reader.cancel()
            for topic in self._sent:
                self._source.remove_listener(topic, self._listener)
            await asyncio.gather(reader, return_exceptions=True)

    def wake(self) -> None:
        """Makes the stream check the broker's session and the list of brokers."""
        self._wake.set()

    def _mark(self, topic: str) -> None:
        self._changed[topic] = None
        self._wake.set()

    def _mark_all(self) -> None:
        self._changed.update(dict.fromkeys(self._sent))
        self._wake.set()

    async def _read(self) -> None:
        while (data := await self._stream.read()) is not None:
            request = parse(broker_pb2.FollowLayoutsRequest, data)
            for topic in map(topic_name, request.remove):
                self._changed.pop(topic, None)
                if self._sent.pop(topic, None) is not None:
                    self._source.remove_listener(topic, self._listener)
            for topic in map(topic_name, request.add):
                if topic in self._sent or self._source.has_room:
                    self._source.add_listener(topic, self._listener)
                    self._sent[topic] = 0
                    self._mark(topic)

    async def _send_changes(self) -> None:
        if not self._stream.allows(Rule.TOPIC, Resource()):  # Unlike `check`, this is not logged.
            self._stream.check(Rule.TOPIC, Resource())
        topics = list(islice(self._changed, TOPICS_PER_RESPONSE_MAX))
        for topic in topics:
            del self._changed[topic]
        records = await self._records(topics)
        layouts: list[bytes] = []
        missing, size_bytes, pause_s = [], 0, 0.0
        for topic in filter(self._sent.__contains__, topics):
            if size_bytes >= RESPONSE_BYTES:
                self._changed[topic] = None
                continue
            record = records.get(topic)
            layout = b"" if record is None else self._source.layout_to_push(record, self._stream)
            before, self._sent[topic] = self._sent[topic], hash(layout)
            if record is None:
                missing += [topic] if before else []
            elif before != hash(layout):
                layouts.append(layout)
                size_bytes += len(layout)
                pause_s += self._source.push_pause_s(record)
        await self._send(b"".join(bytes_fields(_LAYOUTS_FIELD, layouts)), missing)
        await asyncio.sleep(pause_s)

    async def _records(self, topics: list[str]) -> dict[str, TopicRecord | None]:
        """Returns the records of the topics that the client may use. A topic that does not exist has None."""
        allowed = [topic for topic in topics if self._stream.allows(Rule.TOPIC, Resource(topic))]
        records = {topic: self._topics.known_layout(topic) for topic in allowed}
        if unknown := [topic for topic, record in records.items() if record is None or record.is_hidden]:
            records.update(zip(unknown, await asyncio.gather(*map(self._find, unknown)), strict=True))
        return records

    async def _find(self, topic: str) -> TopicRecord | None:
        try:
            return await self._topics.get(topic)
        except RpcError:
            return None

    async def _send(self, layouts: bytes, missing: list[str]) -> None:
        """Sends a response, unless it would tell the client nothing new."""
        brokers = self._source.describe_brokers(self._stream)
        if layouts or missing or brokers != self._brokers_sent:
            self._brokers_sent = brokers
            rest = broker_pb2.FollowLayoutsResponse(missing=missing).SerializeToString()
            await self._stream.write(layouts + brokers + rest)
