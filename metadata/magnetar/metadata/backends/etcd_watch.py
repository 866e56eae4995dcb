"""etcd watches: interprets watch responses and reopens the stream after each interruption."""

import asyncio
from collections.abc import AsyncIterator, Callable

import structlog

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd_channel import WATCH, Connection, EtcdChannel, EtcdStream, NoResponse
from magnetar.metadata.backends.etcd_codec import BadResponse, change, prefix_range
from magnetar.metadata.store import Change, Changes, MetadataError, Reset, WatchEvent
from magnetar.runtime.backoff import ExponentialBackoff

EVENTS_WAITING_MAX = 16
"""The maximum number of events queued for a slow reader. Further events wait at the server."""
FRAGMENTS_BYTES_MAX = 64 << 20
"""etcd splits a large response into fragments. If their total size exceeds this, the watch ends with a Reset."""
CHANGE_BYTES = 64
"""The overhead of a change in addition to its key and value."""

log = structlog.get_logger("magnetar.metadata.etcd_watch")


class WatchCanceled(Exception):
    """The server has ended the watch."""


class WatchPosition:
    """Tracks the position of a watch and interprets the responses on its stream.

    1. A stream starts at the revision after the last completely delivered revision.
    2. The fragments of a large response are held until the last fragment arrives, and are dropped if the stream breaks
       first.
    3. Only responses for this watch advance the position. A progress response for the whole stream is ignored, because
       etcd before 3.5.8 can send such a response ahead of events with lower revisions.

    Pure: this class does no I/O.
    """

    def __init__(self, prefix: str, from_revision: int) -> None:
        self.next_revision = max(1, from_revision)
        self._prefix = prefix
        self._watch_id: int | None = None
        self._held: list[Change] = []
        self._held_bytes = 0
        self._has_begun = self._has_reconnected = False

    def begin(self) -> pb.WatchRequest:
        """Returns the first request for a new stream."""
        self._watch_id = None
        self._has_reconnected, self._has_begun = self._has_begun, True
        self._drop_held()
        key, range_end = prefix_range(self._prefix)
        return pb.WatchRequest(
            create=pb.WatchCreateRequest(
                key=key,
                range_end=range_end,
                start_revision=self.next_revision,
                progress_notify=True,
                fragment=True,
            )
        )

    @property
    def created(self) -> bool:
        return self._watch_id is not None

    def on_response(self, response: pb.WatchResponse) -> WatchEvent | None:
        """Returns the event to deliver, if any. No event follows a Reset. Raises WatchCanceled or BadResponse."""
        if response.compact_revision:
            return Reset()
        if response.canceled:
            raise WatchCanceled(response.cancel_reason or "no reason given")
        if response.created:
            self._watch_id = response.watch_id
        if response.watch_id != self._watch_id:
            if response.events:
                raise BadResponse(f"the server sent events of another watch: watch=`{response.watch_id}`")
            return None
        if response.events or response.fragment:
            return self._on_events(response)
        if not response.created and not self._held:
            self.next_revision = max(self.next_revision, response.header.revision + 1)
        return None

    def _on_events(self, response: pb.WatchResponse) -> WatchEvent | None:
        self._hold(response)
        if self._held_bytes > FRAGMENTS_BYTES_MAX:
            self._drop_held()
            return Reset()
        if response.fragment or not self._held:
            return None
        changes = tuple(self._held)
        self._drop_held()
        self.next_revision = changes[-1].revision + 1
        after_reconnect, self._has_reconnected = self._has_reconnected, False
        return Changes(changes, changes[-1].revision, after_reconnect)

    def _hold(self, response: pb.WatchResponse) -> None:
        for event in response.events:
            found = change(event)
            if not found.key.startswith(self._prefix):
                raise BadResponse(
                    f"the server sent a change outside of the watched prefix: key=`{found.key}` prefix=`{self._prefix}`"
                )
            if self._held and found.revision < self._held[-1].revision:
                raise BadResponse(f"the server sent changes out of order: revision=`{found.revision}`")
            if found.revision >= self.next_revision:  # Changes with lower revisions have already been delivered.
                self._held.append(found)
                self._held_bytes += CHANGE_BYTES + len(event.kv.key) + len(event.kv.value)

    def _drop_held(self) -> None:
        self._held = []
        self._held_bytes = 0


class EtcdWatch:
    """The etcd implementation of `store.Watch`. Only one task at a time may iterate over it."""

    def __init__(
        self, channel: EtcdChannel, prefix: str, from_revision: int, on_close: Callable[[EtcdWatch], None]
    ) -> None:
        self._channel = channel
        self._prefix = prefix
        self._position = WatchPosition(prefix, from_revision)
        self._on_close = on_close
        self._backoff = ExponentialBackoff(channel.rng.random)
        self._events: asyncio.Queue[WatchEvent | Exception] = asyncio.Queue(EVENTS_WAITING_MAX)
        if channel.closed:
            self._events.shutdown()
        self._pump = asyncio.create_task(self._run(), name=f"metadata-watch {prefix}")

    @property
    def waiting(self) -> int:
        """The number of events that have arrived but have not been read."""
        return self._events.qsize()

    def __aiter__(self) -> AsyncIterator[WatchEvent]:
        return self

    async def __anext__(self) -> WatchEvent:
        try:
            event = await self._events.get()
        except asyncio.QueueShutDown:
            raise StopAsyncIteration from None
        if isinstance(event, Exception):
            raise event
        return event

    async def close(self) -> None:
        self._on_close(self)
        self._pump.cancel()
        self._events.shutdown(immediate=True)
        await asyncio.gather(self._pump, return_exceptions=True)

    async def _run(self) -> None:
        try:
            while not await self._follow():  # noqa: ASYNC110
                await asyncio.sleep(self._backoff.next_s())
        except MetadataError as error:
            if not self._channel.closed:
                await self._events.put(error)
        except Exception as error:
            log.exception("a metadata watch failed", prefix=self._prefix)
            await self._events.put(MetadataError(f"a metadata watch failed: prefix=`{self._prefix}` error=`{error!r}`"))
        finally:
            self._events.shutdown()  # The reader still gets the events that are queued.

    async def _follow(self) -> bool:
        """Delivers the events of one stream. Returns True if the watch has ended, False if it needs a new stream."""
        connection = await self._channel.connected(None)
        stream: EtcdStream[pb.WatchResponse] | None = None
        try:
            stream = connection.stream(WATCH)
            return await self._read(connection, stream)
        except WatchCanceled as error:
            if stream is None or not await stream.log_in_after(error, self._channel.attempt_s):
                log.warning("the metadata store ended a watch: reopening it", prefix=self._prefix, reason=str(error))
        except TimeoutError:
            self._channel.disconnect(connection, "a watch was not opened in time", is_timeout=True)
        except (NoResponse, BadResponse) as error:
            self._channel.disconnect(connection, str(error))
        finally:
            if stream is not None:
                stream.close()
        return False

    async def _read(self, connection: Connection, stream: EtcdStream[pb.WatchResponse]) -> bool:
        async with asyncio.timeout(self._channel.attempt_s):
            await stream.send(self._position.begin())
            event = self._position.on_response(await stream.receive())
        while not isinstance(event, Reset):
            if event is not None:
                await self._events.put(event)
            if self._position.created:
                self._backoff = ExponentialBackoff(self._channel.rng.random)
            event = self._position.on_response(await stream.receive())
        await self._events.put(event)
        return True
