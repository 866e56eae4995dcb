"""One connection from a Kafka client. Requests are started in arrival order, and responses are sent in that order.

1. One task handles the requests sequentially. If a handler defers its response, the next request is handled in the
   meantime. Short requests of the OVERLAPPING APIs are handled concurrently.
2. A response is sent once all earlier responses have been sent. While the client is not reading, no further requests
   are handled.
3. A malformed request closes the connection, because the bytes after it cannot be interpreted.
4. If anonymous clients have no permissions, a client must authenticate within `LOGIN_S`, using only small requests.
   The broker responds to no other requests until then. Afterwards, it denies each request that no grant allows.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeAlias, cast

import structlog

from magnetar.broker_api.network.listener import ClientConnection, address_of, with_certificate
from magnetar.kafka.network.flow import ConnectionFlow
from magnetar.kafka.network.metrics import KafkaMetrics
from magnetar.kafka.network.request_memory import RequestMemory
from magnetar.kafka.network.request_queue import SMALL_BYTES, RequestQueue
from magnetar.kafka.protocol.apis import (
    OPEN,
    ApiKey,
    Handler,
    KafkaConnection,
    KafkaRequest,
    Listener,
    Message,
    Response,
)
from magnetar.kafka.protocol.requests import (
    FRAME_BYTES_MAX,
    HUGE_BYTES,
    Frame,
    RequestHeader,
    is_known,
    read_body,
    read_header,
    unsupported_version,
    written_response,
)
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.authorization import Authorizer, Caller, PortKind
from magnetar.node.rpc import RpcError
from magnetar.wire.kafka.codec import MalformedMessage

RESPONSES_WAITING_MAX = 100
"""The maximum number of requests per connection that have been started but have no response yet."""
STOP_S = 0.5
LOGIN_S = 10.0
LINGER_S = 1.0
"""How long a finished connection waits for the client to close it.

Closing a socket that has unread data resets the connection, and the client could then lose the last responses.
"""
MAY_WAIT = frozenset({ApiKey.PRODUCE, ApiKey.FETCH, ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP})
"""APIs whose requests may wait for new messages, for storage or for other group members.

Other large requests take one of the few permits of `RequestMemory.long_requests`. These requests take none, because
holding a permit while waiting would block other clients.
"""
LONG_REQUEST_S = 60.0
"""The timeout for a large request of an API that is not in MAY_WAIT.

Clients do not wait longer than this for a response.
"""
MAY_WAIT_BYTES_MAX = 3 << 20
"""The maximum size of a MAY_WAIT request other than Produce.

The limit is low because such a request blocks the event loop while it is decoded, and keeps its memory for as long as
it waits.
"""
ENCODED_TOPICS_MAX = 1_000
"""A Metadata response with more topics is encoded in a thread, so that other clients are served."""
PART_BYTES = 256 << 10
"""The size of each write on a TLS connection.

If a response were written in one piece, the TLS transport would not report it as buffered. The broker would then not
notice that a client has stopped reading, and would keep building responses for that client.
"""
JOINED_BUFFERS_MAX = 256
"""Responses that complete together are sent in one write, which takes no more of them once it has this many buffers."""
OVERLAPPING = frozenset({ApiKey.OFFSET_FOR_LEADER_EPOCH})
"""APIs that change nothing, and for which librdkafka sends one request per partition after a broker has failed.

Each request waits for its shard to be recovered. If they were handled in turn, so would the recoveries be.
"""
OVERLAPPING_BYTES_MAX = 1024
BEFORE_LOGIN = frozenset({ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE})

Written: TypeAlias = list[Any]
"""An encoded response, as a list of buffers."""

log = structlog.get_logger("magnetar.kafka")


class ConnectionProtocol(ClientConnection):
    """The asyncio protocol of one client connection.

    `connections` is the set of open connections, and `memory` is the budget that they share for large requests.
    """

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        connections: set[ConnectionProtocol],
        memory: RequestMemory,
        metrics: KafkaMetrics,
        authorizer: Authorizer = OPEN,
        port: PortKind = PortKind.PLAIN,
        listener: Listener | None = None,
    ) -> None:
        self._handlers = handlers
        self._connections = connections
        self._memory = memory
        self._metrics = metrics
        self._authorizer = authorizer
        self._port = port
        self._listener = listener
        self._responses: deque[tuple[RequestHeader, asyncio.Future[Any]]] = deque()
        self._writable, self._capacity, self._closed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._writable.set()
        self._lost, self._handled = False, -1
        self._unread_bytes = 0
        """The bytes of responses that the client has not yet read."""
        self._aborts_request = False
        """Whether the connection's task was cancelled only to abort the current request.

        If so, the task continues with the next request.
        """
        self._transport: asyncio.Transport
        self._request_queue: RequestQueue
        self._flow: ConnectionFlow
        self._connection: KafkaConnection
        self._task: asyncio.Task[None]
        self._login_deadline: asyncio.TimerHandle | None = None

    # --- called by the transport ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports are not subclasses of Transport
        peer, local = (address_of(transport.get_extra_info(name)) for name in ("peername", "sockname"))
        self._request_queue = RequestQueue(
            self._transport, self._memory, self.disconnect, _host(peer), self._is_slow, lambda: self.caller.principal
        )
        self._flow = ConnectionFlow(self._request_queue, self._send_completed)
        self._connection = KafkaConnection(
            peer, local, self.disconnect, self._authorizer, self._port, self._flow, self._listener
        )
        self._connection.caller = with_certificate(self._connection.caller, transport, self._authorizer)
        self._connections.add(self)
        self._authorizer.streams.add(self)
        if self._connection.must_log_in:
            self._request_queue.frames.frame_bytes_max = SMALL_BYTES
            loop = asyncio.get_running_loop()
            self._login_deadline = loop.call_later(LOGIN_S, self.disconnect, "the client did not authenticate in time")
        self._task = asyncio.create_task(self._run(), name=f"Kafka client {peer}")

    def _is_slow(self) -> bool:
        """Returns whether the client is throttled, reads no responses, or waits on a request other than Produce."""
        return self._handled not in (-1, ApiKey.PRODUCE) or not self._writable.is_set() or self._flow.is_throttled

    def data_received(self, data: bytes) -> None:
        try:
            self._request_queue.received(data)
        except MalformedMessage as malformed:
            self.disconnect(str(malformed))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()
        self._count_unread()

    def connection_lost(self, error: Exception | None) -> None:
        """Handles a disconnect.

        Produce requests that have already arrived are still stored, because some clients disconnect without waiting for
        the responses.
        """
        self._lost = True
        for event in (self._writable, self._capacity, self._request_queue.arrived, self._closed):
            event.set()
        self._count_unread()
        if self._handled not in (-1, ApiKey.PRODUCE):
            self._aborts_request = self._task.cancel()

    async def closed(self) -> None:
        """Waits until the socket is closed."""
        await self._closed.wait()

    def disconnect(self, why: str) -> None:
        self._metrics.disconnects.inc()
        log.info("closed the connection of a Kafka client", client=self._connection.peer, reason=why)
        self._request_queue.close()
        self._transport.abort()

    async def stop(self) -> None:
        """Closes the connection after sending the responses that complete within `STOP_S`.

        Without those responses, clients would resend batches that are already stored.
        """
        self._request_queue.stop_reading()
        self._flow.end_throttle()
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while (self._responses or self._handled == ApiKey.PRODUCE) and not self._lost:
                    self._capacity.clear()
                    await self._capacity.wait()
                if not self._transport.is_closing():  # With TLS, asyncio cannot abort after a second close.
                    self._transport.close()
                await self._closed.wait()
        self._transport.abort()
        self._aborts_request = False
        self._task.cancel()
        await asyncio.wait({self._task})

    # --- called by the authorizer ---

    @property
    def caller(self) -> Caller:
        return self._connection.caller

    def end(self, why: str) -> None:
        self.disconnect(why)

    def start_over(self, why: str) -> None:
        self.disconnect(why)

    def check_permissions(self) -> None:
        """Rechecks the permissions of open producers. Other requests are authorized individually."""
        self._connection.on_permissions_changed()

    # --- the connection's task ---

    async def _run(self) -> None:
        try:
            while await self._next():
                frame = self._request_queue.next()
                try:
                    await self._handle(frame)
                except asyncio.CancelledError:
                    if not self._aborts_request:
                        raise
                    self._aborts_request = False
                    self._task.uncancel()
                finally:
                    self._request_queue.handled(frame)
                    del frame  # Otherwise the frame's bytes stay in memory until the next request arrives.
                    self._handled = -1
                    self._capacity.set()
                if self._request_queue.waiting and not self._memory.iteration.take():
                    await asyncio.sleep(0)
            if self._flow.finish_reason:
                await self._finish()
        except MalformedMessage as malformed:
            self.disconnect(str(malformed))
        except MetadataUnavailable as unavailable:
            self.disconnect(str(unavailable))  # Clients retry on a new connection.
        except Exception:
            log.exception("a request of a Kafka client failed", client=self._connection.peer)
            self.disconnect("the request failed")
        finally:
            self._end()

    async def _finish(self) -> None:
        """Sends the outstanding responses, gives the client time to read them, and closes the connection."""
        while self._responses and not self._lost:
            self._capacity.clear()
            await self._capacity.wait()
        if self._transport.can_write_eof() and not self._transport.is_closing():
            with suppress(OSError):  # The client has already reset the connection.
                self._transport.write_eof()
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                await self._closed.wait()
        self.disconnect(self._flow.finish_reason)

    def _end(self) -> None:
        self._flow.end_throttle()
        if self._login_deadline is not None:
            self._login_deadline.cancel()
        self._request_queue.close()
        for header, response in self._responses:
            if header.key in OVERLAPPING:
                response.cancel()
        self._responses.clear()
        self._connections.discard(self)
        self._authorizer.streams.discard(self)
        self._connection.end()
        # Only this task sends responses. If it ended and left the socket open, the client would wait forever.
        self._transport.abort()

    async def _next(self) -> bool:
        """Waits for a request that can be started. Returns False if there will be no more requests."""
        while not self._lost and not self._flow.finish_reason:
            if not self._writable.is_set():
                await self._writable.wait()
            elif len(self._responses) >= RESPONSES_WAITING_MAX or self._flow.is_throttled:
                self._capacity.clear()
                await self._capacity.wait()
            elif self._request_queue.waiting:
                return True
            else:
                await self._request_queue.arrived.wait()
        return bool(self._request_queue.waiting)

    async def _handle(self, frame: Frame) -> None:
        try:
            self._authorizer.check_current()
        except RpcError as outdated:
            self.disconnect(outdated.message)  # Clients would give up after an authorization error.
            return
        if self._connection.sends_raw_sasl:
            await self._handle_raw_sasl(frame)
            return
        header = read_header(frame)
        handler = self._handlers.get(header.key)
        if handler is None or not is_known(header.key, header.version):
            if header.key != ApiKey.API_VERSIONS:
                raise MalformedMessage(f"the broker does not support version {header.version} of API {header.key}")
            self._transport.writelines(unsupported_version(header))
            return
        size_bytes_max = MAY_WAIT_BYTES_MAX if header.key in MAY_WAIT else HUGE_BYTES
        if frame.size_bytes > size_bytes_max and header.key != ApiKey.PRODUCE:
            name = ApiKey(header.key).name.lower()
            raise MalformedMessage(
                f"the {name} request is too large (bytes=`{frame.size_bytes}` max=`{size_bytes_max}`)"
            )
        if self._lost and header.key != ApiKey.PRODUCE:
            return
        self._admit()
        if self._login_deadline is not None and header.key not in BEFORE_LOGIN:
            self.disconnect("the client has not logged in: set its security.protocol and its token")
            return
        self._handled = header.key
        self._metrics.requests[header.key].inc()
        response: Any
        is_large = frame.size_bytes > SMALL_BYTES
        if header.key in OVERLAPPING and frame.size_bytes <= OVERLAPPING_BYTES_MAX:
            response = asyncio.ensure_future(handler(self._request(header, read_body(frame, header), False)))
        elif not is_large or header.key in MAY_WAIT:
            if is_large and (header.key != ApiKey.PRODUCE or frame.size_bytes > MAY_WAIT_BYTES_MAX):
                # Decode in a thread, because the request may name a very large number of partitions.
                body = await asyncio.to_thread(read_body, frame, header)
            else:
                body = read_body(frame, header)
            response = await handler(self._request(header, body, is_large))
            is_metadata = header.key == ApiKey.METADATA
            if is_metadata and isinstance(response, dict) and len(response["topics"]) > ENCODED_TOPICS_MAX:
                response = await asyncio.to_thread(written_response, header, response)
        else:
            response = await self._long(frame, header, handler)
        self._admit()  # Lift the size limit before responding, because the next request may be large.
        if not isinstance(response, asyncio.Future):
            if not self._responses and not self._flow.delays_responses:
                self._send(_encoded(header, response))
                return
            done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            done.set_result(response)
            response = done
        self._responses.append((header, response))
        response.add_done_callback(self._send_completed)

    async def _handle_raw_sasl(self, frame: Frame) -> None:
        """Handles a SASL message that has no request header. A failure can be reported only by disconnecting."""
        body = {"auth_bytes": bytes(frame.data[frame.start : frame.end])}
        request = KafkaRequest(ApiKey.SASL_AUTHENTICATE, 0, "", body, self._connection)
        response = await self._handlers[ApiKey.SASL_AUTHENTICATE](request)
        if not isinstance(response, dict) or self._transport.is_closing():
            return
        if response.get("error_code"):
            self.disconnect(response["error_message"])
            return
        self._admit()
        self._transport.write(len(response["auth_bytes"]).to_bytes(4, "big") + response["auth_bytes"])

    def _request(self, header: RequestHeader, body: Message, is_large: bool) -> KafkaRequest:
        return KafkaRequest(header.key, header.version, header.client_id, body, self._connection, is_large)

    async def _long(self, frame: Frame, header: RequestHeader, handler: Handler) -> Written:
        """Handles a large request. It is decoded and its response encoded in a thread, so other clients are served."""
        caller = self._connection.caller
        client = f"{caller.principal} at {_host(caller.peer)}"
        async with self._memory.long_requests.permit(client):
            body = await asyncio.to_thread(read_body, frame, header)
            try:
                async with asyncio.timeout(LONG_REQUEST_S) as limit:
                    response = await handler(self._request(header, body, True))
            except TimeoutError:
                if not limit.expired():
                    raise
                self.disconnect("a large request timed out: request fewer topics, partitions or groups at once")
                return []
            assert isinstance(response, dict)
            return await asyncio.to_thread(written_response, header, response)

    def _admit(self) -> None:
        """Lifts the limits for unauthenticated clients once the client has authenticated."""
        if self._login_deadline is not None and not self._connection.must_log_in:
            self._login_deadline.cancel()
            self._login_deadline = None
            self._request_queue.frames.frame_bytes_max = FRAME_BYTES_MAX

    def _send_completed(self, _response: asyncio.Future[Any] | None = None) -> None:
        buffers: Written = []
        while self._responses and self._responses[0][1].done() and not self._flow.delays_responses:
            header, response = self._responses.popleft()
            if response.cancelled() or response.exception() is not None:
                self._send(buffers)
                self._responses.clear()
                log.error(
                    "could not build the response to a Kafka client", client=self._connection.peer, cause=repr(response)
                )
                self.disconnect("the request failed")
                return
            buffers += _encoded(header, response.result())
            if len(buffers) >= JOINED_BUFFERS_MAX:
                self._send(buffers)
                buffers = []
        self._send(buffers)
        self._capacity.set()

    def _send(self, buffers: Written) -> None:
        if not buffers or self._transport.is_closing():
            return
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


def _encoded(header: RequestHeader, response: Response | Written) -> Written:
    if response is None:
        return []
    return response if isinstance(response, list) else written_response(header, response)


def _host(address: str) -> str:
    return address.rpartition(":")[0]
