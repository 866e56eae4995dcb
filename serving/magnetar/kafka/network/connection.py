"""One connection of a Kafka client: requests are begun in the order in which they came, and answered in that order.

1. One task handles them, one after another. An answer may come later; then the next request is handled meanwhile.
2. An answer is sent when all before it are. While the client does not read, nothing more is handled.
3. What cannot be a request ends the connection: after it nothing has a meaning.
4. A stranger, a client without a right to any topic, has to authenticate within `STRANGER_S`, with small requests. It
   gets no other answer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeAlias, cast

import structlog

from magnetar.kafka.network.metrics import KafkaMetrics
from magnetar.kafka.network.request_memory import RequestMemory
from magnetar.kafka.network.request_queue import SMALL_BYTES, RequestQueue
from magnetar.kafka.protocol.apis import OPEN, ApiKey, Handler, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.requests import (
    FRAME_BYTES_MAX,
    Frame,
    RequestHeader,
    is_known,
    read_body,
    read_header,
    unsupported_version,
    written_response,
)
from magnetar.node.authorization import Authorizer, Caller, PortKind
from magnetar.wire.kafka.codec import MalformedMessage

RESPONSES_WAITING_MAX = 100
"""Requests of a connection that were begun and not answered."""
STOP_S = 0.5
STRANGER_S = 10.0
MAY_WAIT = frozenset({ApiKey.PRODUCE, ApiKey.FETCH, ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP})
"""For others: a long one must not keep long requests of other clients waiting."""
LONG_REQUEST_S = 60.0
"""How long any other long request may take. Clients do not wait longer for an answer."""
MAY_WAIT_BYTES_MAX = 3 << 20
"""The size of such a request, unless it publishes. Others wait while it is decoded, and it keeps its memory."""
PART_BYTES = 256 << 10
"""With TLS. What is written at once is not seen to wait, and a client that does not read could ask for more."""
FOR_STRANGERS = frozenset({ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE})

Written: TypeAlias = list[Any]
"""An answer as buffers."""

log = structlog.get_logger("magnetar.kafka")


class ConnectionProtocol(asyncio.Protocol):
    """`links` has those that are open. `memory`: for large requests of all of them."""

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        links: set[ConnectionProtocol],
        memory: RequestMemory,
        metrics: KafkaMetrics,
        authorizer: Authorizer = OPEN,
        port: PortKind = PortKind.PLAIN,
    ) -> None:
        self._handlers = handlers
        self._links = links
        self._memory = memory
        self._metrics = metrics
        self._authorizer = authorizer
        self._port = port
        self._responses: deque[tuple[RequestHeader, asyncio.Future[Any]]] = deque()
        self._writable, self._capacity, self._closed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._writable.set()
        self._lost, self._handled = False, -1
        self._unread_bytes = 0
        """Bytes of answers that the client has not read."""
        self._gives_up = False
        """The task was cancelled for the request that it handles, and goes on with the next one."""
        self._transport: asyncio.Transport
        self._request_queue: RequestQueue
        self._connection: KafkaConnection
        self._task: asyncio.Task[None]
        self._stranger: asyncio.TimerHandle | None = None

    # --- called by the transport ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are none by their type
        peer, local = (_address(transport.get_extra_info(name)) for name in ("peername", "sockname"))
        self._request_queue = RequestQueue(self._transport, self._memory, self.cut, _host(peer), self._is_slow)
        self._connection = KafkaConnection(peer, local, self.cut, self._authorizer, self._port)
        self._links.add(self)
        self._authorizer.streams.add(self)
        if self._connection.is_stranger:
            self._request_queue.frames.frame_bytes_max = SMALL_BYTES
            loop = asyncio.get_running_loop()
            self._stranger = loop.call_later(STRANGER_S, self.cut, "it did not authenticate in time")
        self._task = asyncio.create_task(self._run(), name=f"Kafka client {peer}")

    def _is_slow(self) -> bool:
        """Whether the client does not read its answers, or waits for something that it does not publish."""
        return self._handled not in (-1, ApiKey.PRODUCE) or not self._writable.is_set()

    def data_received(self, data: bytes) -> None:
        try:
            self._request_queue.received(data)
        except MalformedMessage as malformed:
            self.cut(str(malformed))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()
        self._count_unread()

    def connection_lost(self, error: Exception | None) -> None:
        """What was published before the client left is still stored: some clients wait for no answer."""
        self._lost = True
        for event in (self._writable, self._capacity, self._request_queue.arrived, self._closed):
            event.set()
        self._count_unread()
        if self._handled not in (-1, ApiKey.PRODUCE):
            self._gives_up = self._task.cancel()

    def cut(self, why: str) -> None:
        self._metrics.cut.inc()
        log.info("the connection of a Kafka client is closed", client=self._connection.peer, reason=why)
        self._request_queue.close()
        self._transport.abort()

    async def stop(self) -> None:
        """Sends answers that are due within `STOP_S`: without them clients would publish again what is stored."""
        self._request_queue.stop_reading()
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while (self._responses or self._handled == ApiKey.PRODUCE) and not self._lost:
                    self._capacity.clear()
                    await self._capacity.wait()
                if not self._transport.is_closing():  # With TLS, Python 3.11 cannot abort after a second close.
                    self._transport.close()
                await self._closed.wait()
        self._transport.abort()
        self._gives_up = False
        self._task.cancel()
        await asyncio.wait({self._task})

    # --- called by the gate ---

    @property
    def caller(self) -> Caller:
        return self._connection.caller

    def end(self, why: str) -> None:
        self.cut(why)

    def check_permissions(self) -> None:
        """Each request asks for them, except for producers, which are opened once."""
        self._connection.on_permissions_changed()

    # --- its task ---

    async def _run(self) -> None:
        try:
            while await self._next():
                frame = self._request_queue.next()
                try:
                    await self._handle(frame)
                except asyncio.CancelledError:
                    if not self._gives_up:
                        raise
                    self._gives_up = False
                    self._task.uncancel()
                finally:
                    self._request_queue.handled(frame)
                    del frame  # Else its bytes stay until the next request comes.
                    self._handled = -1
                    self._capacity.set()
        except MalformedMessage as malformed:
            self.cut(str(malformed))
        except Exception:
            log.exception("a request of a Kafka client failed", client=self._connection.peer)
            self.cut("the request failed")
        finally:
            self._end()

    def _end(self) -> None:
        if self._stranger is not None:
            self._stranger.cancel()
        self._request_queue.close()
        self._links.discard(self)
        self._authorizer.streams.discard(self)
        self._connection.end()
        self._transport.abort()  # Without this task no request would be answered, and the client would wait.

    async def _next(self) -> bool:
        """Waits for a request that can be begun. False: the client has left, and there is none."""
        while not self._lost:
            if not self._writable.is_set():
                await self._writable.wait()
            elif len(self._responses) >= RESPONSES_WAITING_MAX:
                self._capacity.clear()
                await self._capacity.wait()
            elif self._request_queue.waiting:
                return True
            else:
                await self._request_queue.arrived.wait()
        return bool(self._request_queue.waiting)

    async def _handle(self, frame: Frame) -> None:
        header = read_header(frame)
        handler = self._handlers.get(header.key)
        if handler is None or not is_known(header.key, header.version):
            if header.key != ApiKey.API_VERSIONS:
                raise MalformedMessage(f"there is no API {header.key} in version {header.version}")
            self._transport.writelines(unsupported_version(header))
            return
        if frame.size_bytes > MAY_WAIT_BYTES_MAX and header.key in MAY_WAIT and header.key != ApiKey.PRODUCE:
            name = ApiKey(header.key).name.lower()
            raise MalformedMessage(f"a request {name} has {frame.size_bytes} bytes, not up to {MAY_WAIT_BYTES_MAX}")
        if self._lost and header.key != ApiKey.PRODUCE:
            return
        self._admit()
        if self._stranger is not None and header.key not in FOR_STRANGERS:
            self.cut("it has no right to any topic: set its security.protocol and its token")
            return
        self._handled = header.key
        self._metrics.requests[header.key].inc()
        response: Any
        is_large = frame.size_bytes > SMALL_BYTES
        if not is_large or header.key in MAY_WAIT:
            if is_large and (header.key != ApiKey.PRODUCE or frame.size_bytes > MAY_WAIT_BYTES_MAX):
                # It may name very many partitions.
                body = await asyncio.to_thread(read_body, frame, header)
            else:
                body = read_body(frame, header)
            response = await handler(self._request(header, body, is_large))
        else:
            response = await self._long(frame, header, handler)
        self._admit()  # Before the answer: the next request may be a large one.
        if not isinstance(response, asyncio.Future):
            if not self._responses:
                self._send(header, response)
                return
            done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            done.set_result(response)
            response = done
        self._responses.append((header, response))
        response.add_done_callback(self._answered)

    def _request(self, header: RequestHeader, body: Message, is_large: bool) -> KafkaRequest:
        return KafkaRequest(header.key, header.version, header.client_id, body, self._connection, is_large)

    async def _long(self, frame: Frame, header: RequestHeader, handler: Handler) -> Written:
        """Others are served while its elements are decoded and its answer is encoded."""
        caller = self._connection.caller
        client = f"{caller.principal} at {_host(caller.peer)}"
        async with self._memory.long_requests.turn(client):
            body = await asyncio.to_thread(read_body, frame, header)
            try:
                async with asyncio.timeout(LONG_REQUEST_S) as limit:
                    response = await handler(self._request(header, body, True))
            except TimeoutError:
                if not limit.expired():
                    raise
                self.cut("a long request took too long: name fewer topics, partitions or groups at once")
                return []
            assert isinstance(response, dict)
            return await asyncio.to_thread(written_response, header, response)

    def _admit(self) -> None:
        """Ends the limits of a client that came as a stranger and has authenticated."""
        if self._stranger is not None and not self._connection.is_stranger:
            self._stranger.cancel()
            self._stranger = None
            self._request_queue.frames.frame_bytes_max = FRAME_BYTES_MAX

    def _answered(self, _response: asyncio.Future[Any]) -> None:
        while self._responses and self._responses[0][1].done():
            header, response = self._responses.popleft()
            if response.cancelled() or response.exception() is not None:
                self._responses.clear()
                log.error("an answer to a Kafka client failed", client=self._connection.peer, cause=repr(response))
                self.cut("the request failed")
                return
            self._send(header, response.result())
        self._capacity.set()

    def _send(self, header: RequestHeader, response: Response | Written) -> None:
        if response is None or self._transport.is_closing():
            return
        buffers = response if isinstance(response, list) else written_response(header, response)
        if self._port is PortKind.PLAIN:
            self._transport.writelines(buffers)
        else:
            whole = memoryview(b"".join(buffers))
            for start in range(0, len(whole), PART_BYTES):
                self._transport.write(whole[start : start + PART_BYTES])
        if not self._writable.is_set():
            self._count_unread()

    def _count_unread(self) -> None:
        size_bytes = 0 if self._writable.is_set() else self._transport.get_write_buffer_size()
        self._memory.unread_responses.size_bytes += size_bytes - self._unread_bytes
        self._unread_bytes = size_bytes


def _address(address: Any) -> str:
    """As `host:port`."""
    if not isinstance(address, tuple):
        return ""
    host, port = address[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _host(address: str) -> str:
    return address.rpartition(":")[0]
