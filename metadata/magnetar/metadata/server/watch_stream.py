"""One stream of the Watch service, which reads requests and serves its ready watches in rounds, a page at a time.

A watch is *ready* if it has revisions left to send, and *synced* if it has none (see `watches.py`).

Each round sends the responses that were queued at its start, and then one page for a watch that was ready at its start.
As a result, the response that confirms a watch's creation precedes its first event, and no event follows the response
that confirms its cancellation. Responses queued later wait for the next round; otherwise a client that keeps sending
requests would receive no events.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator

from magnetar.etcd.etcd_pb2 import (
    Event,
    ResponseHeader,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from magnetar.metadata.backends.sqlite_tables import Revision
from magnetar.metadata.server.errors import EtcdReason, RequestRejected
from magnetar.metadata.server.watches import WATCHES_MAX, ServedWatch, Watches, watch_of
from magnetar.node.rpc import ServerStream, parse

WATCHES_PER_STREAM_MAX = 10_000
KEYS_BYTES_PER_STREAM_MAX = 8 << 20
"""The maximum total size of the keys watched on one stream."""
WAITING_RESPONSES_MAX = 16
"""With this many unsent responses, the server stops reading requests from the client."""
FRAGMENT_BYTES_MAX = 2 << 20
LAST_WRITE_S = 5.0

EMPTY_RANGE = "mvcc: watcher range is empty"
DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
TOO_MANY_WATCHES = "etcdserver: too many watches"

ReadPage = Callable[[int], Awaitable[list[Revision] | None]]


class WatchStream:
    """Serves the watches of one client stream.

    `read_page` reads older revisions from the tables, and returns None if they have been compacted.
    """

    def __init__(
        self, stream: ServerStream, watches: Watches, read_page: ReadPage, header: Callable[[int], ResponseHeader]
    ) -> None:
        self._stream = stream
        self._all = watches
        self._read_page = read_page
        self._header = header
        self._watches: dict[int, ServedWatch] = {}
        self._ready: dict[ServedWatch, None] = {}
        self._responses: deque[WatchResponse] = deque()
        self._responses_space = asyncio.Event()
        self._progress_of: list[ServedWatch] = []
        self._progress_at: int | None = None
        """A progress response is sent when all watches have reached this revision."""
        self._keys_bytes = 0
        self._next_id = 0
        self._ended = False
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Runs until the client ends the call. A client that only stops sending still receives events."""
        reader = asyncio.create_task(self._read(), name="watch-read")
        writer = asyncio.create_task(self._write(), name="watch-write")
        try:
            done, _ = await asyncio.wait((reader, writer), return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            watches, self._watches = self._watches, {}
            for watch in watches.values():
                self._all.leave(watch)
            reader.cancel()
            # gRPC never sends the status of a call whose write was cancelled, so give the last write time to finish.
            self.end()
            await asyncio.wait((writer,), timeout=LAST_WRITE_S)
            writer.cancel()
            await asyncio.gather(reader, writer, return_exceptions=True)

    def send_progress(self) -> None:
        """Sends a progress response for every watch that requests progress and had no events since the last call."""
        self._progress_of = [w for w in self._watches.values() if w.progress_notify and not w.has_sent]
        for watch in self._watches.values():
            watch.has_sent = False
        self._wake.set()

    def end(self) -> None:
        """Ends the stream with an error that makes the client use another endpoint."""
        self._ended = True
        self._wake.set()

    # Requests.

    async def _read(self) -> None:
        while (data := await self._stream.read()) is not None:
            request = parse(WatchRequest, data)
            match request.WhichOneof("request"):
                case "create":
                    self._create(request.create)
                case "cancel":
                    self._cancel(request.cancel.watch_id)
                case "progress":
                    self._progress_at = self._all.revision
            self._wake.set()
            while len(self._responses) >= WAITING_RESPONSES_MAX:
                self._responses_space.clear()
                await self._responses_space.wait()

    def _create(self, request: WatchCreateRequest) -> None:
        next_revision = request.start_revision or self._all.revision + 1
        watch = watch_of(request, request.watch_id or self._free_id(), next_revision, self._on_ready)
        response = WatchResponse(header=self._header(self._all.revision), watch_id=watch.watch_id, created=True)
        rejection = self._rejection_reason(watch)
        if rejection:
            response.watch_id = -1
            response.canceled = True
            response.cancel_reason = rejection
        self._responses.append(response)
        if not rejection:
            self._watches[watch.watch_id] = watch
            self._keys_bytes += watch.keys_bytes
            self._all.enter(watch)

    def _rejection_reason(self, watch: ServedWatch) -> str:
        if watch.span.high is not None and watch.span.high <= watch.span.low:
            return EMPTY_RANGE
        if watch.watch_id in self._watches:
            return DUPLICATE_ID
        many = len(self._watches) >= WATCHES_PER_STREAM_MAX or self._all.total >= WATCHES_MAX
        large = self._keys_bytes + watch.keys_bytes > KEYS_BYTES_PER_STREAM_MAX
        return TOO_MANY_WATCHES if many or large else ""

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watch = self._watches.get(watch_id)
        if watch is not None:
            self._forget(watch)
            header = self._header(self._all.revision)
            self._responses.append(WatchResponse(header=header, watch_id=watch_id, canceled=True))

    def _forget(self, watch: ServedWatch) -> None:
        del self._watches[watch.watch_id]
        self._keys_bytes -= watch.keys_bytes
        self._ready.pop(watch, None)
        self._all.leave(watch)

    def _on_ready(self, watch: ServedWatch) -> None:
        self._ready[watch] = None
        self._wake.set()

    # Responses and events.

    async def _write(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while not self._ended and (self._responses or self._ready or self._progress_is_due()):
                await self._write_round()
            if self._ended:
                raise RequestRejected(EtcdReason.STOPPED)
            await self._write_progress()

    async def _write_round(self) -> None:
        if self._progress_is_due():
            self._responses.append(WatchResponse(header=self._header(self._progress_at or 0), watch_id=-1))
            self._progress_at = None
        watch = next(iter(self._ready), None)
        for _ in range(len(self._responses)):
            response = self._responses.popleft()
            self._responses_space.set()
            await self._send(response)
            if self._ended:
                return
        if watch is not None and watch in self._ready:
            del self._ready[watch]
            await self._serve(watch)

    async def _serve(self, watch: ServedWatch) -> None:
        """Sends the next page of a ready watch. Afterwards the watch is synced, ready again, or removed."""
        page = None
        if watch.next_revision >= self._all.compacted:
            page = self._all.page(watch.next_revision)
            if page is None:
                page = await self._read_page(watch.next_revision)
                if self._watches.get(watch.watch_id) is not watch:
                    return
        if page is None:
            self._forget(watch)
            response = WatchResponse(header=self._header(self._all.revision), watch_id=watch.watch_id, canceled=True)
            response.compact_revision = self._all.compacted
            await self._send(response)
            return
        events = [event for revision in page for event in watch.events(revision)]
        seen = page[-1].number if page else self._all.revision
        watch.next_revision = max(watch.next_revision, seen + 1)
        # Update before the next await, so that a revision committed meanwhile finds the watch either synced or ready.
        self._all.update_state(watch)
        if events:
            watch.has_sent = True
            for response in self._split_events(watch, events, seen):
                await self._send(response)

    async def _write_progress(self) -> None:
        watches, self._progress_of = self._progress_of, []
        for watch in watches:
            if watch.synced:
                await self._send(WatchResponse(header=self._header(self._all.revision), watch_id=watch.watch_id))

    def _progress_is_due(self) -> bool:
        wanted = self._progress_at
        return wanted is not None and all(w.next_revision > wanted or w.synced for w in self._watches.values())

    def _split_events(self, watch: ServedWatch, events: list[Event], seen: int) -> Iterator[WatchResponse]:
        """Yields the events as one response, or as several if they are large and the client accepts fragments."""
        start = size_bytes = 0
        for i, event in enumerate(events):
            event_bytes = event.ByteSize()
            if watch.fragment and i > start and size_bytes + event_bytes > FRAGMENT_BYTES_MAX:
                yield self._events_response(watch, events[start:i], seen, fragment=True)
                start, size_bytes = i, 0
            size_bytes += event_bytes
        yield self._events_response(watch, events[start:], seen, fragment=False)

    def _events_response(self, watch: ServedWatch, events: list[Event], seen: int, *, fragment: bool) -> WatchResponse:
        return WatchResponse(header=self._header(seen), watch_id=watch.watch_id, fragment=fragment, events=events)

    async def _send(self, response: WatchResponse) -> None:
        await self._stream.write(response.SerializeToString())
