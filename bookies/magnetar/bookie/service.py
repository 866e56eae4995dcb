"""The bookie's gRPC service, which receives frames of batched calls and sends frames of batched responses.

A stream begins with a Hello. After that, every item of a frame is a call. Responses are sent as soon as they are ready,
many per frame. The bookie stops reading from a stream while too many of the stream's calls are in flight, and from all
streams while its queue is full. A malformed frame closes its stream with an error frame; other streams continue.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from magnetar.bookie.handlers import BookieHandlers, LedgerFacts
from magnetar.bookie.storage.entry_store import StoreDamaged, StoreFull
from magnetar.bookie.streams import AddExchange, Exchange, LacExchange, ReadExchange
from magnetar.ledger.transport.bookie_rpc import PendingResult
from magnetar.ledger.transport.bookie_wire import FRAME_BYTES_MAX, PROTOCOL_MAX, PROTOCOL_MIN
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import RpcError, ServerStream, Service, malformed, parse, unavailable
from magnetar.rpc.channel import MESSAGE_BYTES_MAX
from magnetar.rpc.version import too_old
from magnetar.rpc.wakeup import Wakeup
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import common_pb2

IN_FLIGHT_BYTES_MAX = 4 << 20
"""The memory budget per stream for the responses to in-flight calls and for responses that are not sent yet."""
LEDGERS_PER_FRAME = 10_000
LAST_RESPONSES_S = 5.0
"""How long a client gets to read the completed responses before its stream is closed with an error."""

RULES: Mapping[str, Rule] = {
    "AddEntries": Rule.BROKERS,
    "ReadLac": Rule.BROKERS,
    "ReadEntries": Rule.SERVERS,
    "ListLedgers": Rule.INSPECT,
    "Status": Rule.INSPECT,
}


class BookieService:
    """Serves one bookie's handlers."""

    def __init__(
        self,
        bookie_id: str,
        cluster: str,
        handlers: BookieHandlers,
        status: Callable[[int], pb.StatusResponse],
        cluster_id: str = "",
    ) -> None:
        self._bookie_id = bookie_id
        self._cluster = cluster
        self._cluster_id = cluster_id
        self._handlers = handlers
        self._status = status
        self._adds = AddExchange(handlers)
        self._reads = ReadExchange(handlers)
        self._reads_of_bookies = ReadExchange(handlers, may_fence=False)
        self._lacs = LacExchange(handlers)

    def service(self) -> Service:
        return Service(
            pb.DESCRIPTOR.services_by_name["BookieService"],
            {
                "AddEntries": lambda stream: self._serve(stream, self._adds),
                "ReadEntries": self._read_entries,
                "ReadLac": lambda stream: self._serve(stream, self._lacs),
                "ListLedgers": self._list_ledgers,
                "Status": self._status_call,
            },
            RULES,
        )

    async def _read_entries(self, stream: ServerStream) -> None:
        is_broker = stream.allows(Rule.BROKERS, Resource())
        await self._serve(stream, self._reads if is_broker else self._reads_of_bookies)

    async def _serve(self, stream: ServerStream, exchange: Exchange) -> None:
        data = await stream.read()
        if data is None:
            return
        check_hello(parse(exchange.request_class, data), exchange)
        reply = common_pb2.HelloReply(
            protocol=PROTOCOL_MAX,
            node_id=self._bookie_id,
            cluster=self._cluster,
            cluster_id=self._cluster_id,
            max_message_bytes=MESSAGE_BYTES_MAX,
            max_frame_bytes=FRAME_BYTES_MAX,
        )
        await stream.write(exchange.response_class(hello=reply).SerializeToString())
        await _Conversation(stream, exchange, self._handlers).run()

    async def _list_ledgers(self, request: bytes, stream: ServerStream) -> None:
        parse(pb.ListLedgersRequest, request)
        try:
            ledgers = await self._handlers.ledgers()
        except (StoreDamaged, StoreFull) as damage:
            raise unavailable(str(damage)) from None
        for start in range(0, len(ledgers), LEDGERS_PER_FRAME):
            frame = _ledgers_frame(ledgers[start : start + LEDGERS_PER_FRAME])
            await stream.write(frame.SerializeToString())

    async def _status_call(self, request: bytes, _context: Any) -> bytes:
        parse(pb.StatusRequest, request)
        try:
            ledgers = len(await self._handlers.ledgers())
        except (StoreDamaged, StoreFull) as damage:
            raise unavailable(str(damage)) from None
        return self._status(ledgers).SerializeToString()


def check_hello(frame: Any, exchange: Exchange) -> None:
    """Raises RpcError unless the frame contains only a Hello with a supported protocol version."""
    if not frame.HasField("hello") or exchange.items(frame):
        raise RpcError(
            common_pb2.ERROR_REASON_PROTOCOL_VIOLATION, "the first frame of a stream must contain only a hello"
        )
    offered = (frame.hello.protocol_min, frame.hello.protocol_max)
    problem = too_old("caller", offered, "bookie", (PROTOCOL_MIN, PROTOCOL_MAX))
    if problem:
        raise RpcError(common_pb2.ERROR_REASON_UNSUPPORTED_VERSION, problem)


def _ledgers_frame(ledgers: Iterable[LedgerFacts]) -> pb.ListLedgersResponse:
    return pb.ListLedgersResponse(
        ledgers=[
            pb.StoredLedger(ledger_id=facts.ledger_id, fenced=facts.fenced, limbo=facts.incomplete, epoch=facts.epoch)
            for facts in ledgers
        ]
    )


class _Conversation:
    """Serves one stream after its Hello. The calling task reads requests, and a second task writes responses."""

    def __init__(
        self,
        stream: ServerStream,
        exchange: Exchange,
        handlers: BookieHandlers,
        in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX,
    ) -> None:
        self._stream = stream
        self._exchange = exchange
        self._handlers = handlers
        self._in_flight_bytes_max = in_flight_bytes_max
        self._ready: deque[tuple[int, Any, int]] = deque()
        """The completed calls, as (request id, result, reserved bytes)."""
        self._in_flight_bytes = 0
        self._writing = False
        self._something_ready = Wakeup()
        self._progress = Wakeup()

    async def run(self) -> None:
        """Runs until the client has sent all calls and received all responses. Raises RpcError for an invalid frame."""
        writer = asyncio.create_task(self._write(), name="bookie responses")
        writer.add_done_callback(lambda _: self._progress.notify())
        try:
            while (data := await self._stream.read()) is not None:
                taking = self._take(self._parse(data), writer)
                del data  # The parsed items are copies.
                await taking
            await self._wait_below(0, writer)
        except RpcError:
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_RESPONSES_S):
                    await self._wait_written(writer)
            raise
        finally:
            writer.cancel()
            await asyncio.gather(writer, return_exceptions=True)

    def _parse(self, data: bytes) -> Sequence[Any]:
        frame: Any = parse(self._exchange.request_class, data)
        if frame.HasField("hello"):
            raise RpcError(common_pb2.ERROR_REASON_PROTOCOL_VIOLATION, "a stream must not contain a second hello frame")
        items = self._exchange.items(frame)
        if not items:
            raise malformed("the frame is empty")
        return items

    async def _take(self, items: Sequence[Any], writer: asyncio.Task[None]) -> None:
        exchange = self._exchange
        for item in items:
            cost = exchange.held_bytes(item)
            if self._in_flight_bytes + cost > self._in_flight_bytes_max:
                await self._wait_below(max(0, self._in_flight_bytes_max - cost), writer)
            self._in_flight_bytes += cost
            self._call(item, cost)
        if not self._handlers.has_capacity:
            await self._handlers.capacity()

    def _call(self, item: Any, cost: int) -> None:
        self._exchange.call(item).add_done_callback(partial(self._on_completed, item.request_id, cost))

    def _on_completed(self, request_id: int, cost: int, done: PendingResult[Any]) -> None:
        self._ready.append((request_id, done.result(), cost))
        self._something_ready.notify()

    async def _wait_below(self, limit: int, writer: asyncio.Task[None]) -> None:
        """Waits until at most `limit` bytes are reserved for responses. Re-raises the writer task's exception."""
        while self._in_flight_bytes > limit:
            await self._progress.wait()
            if writer.done():
                writer.result()

    async def _wait_written(self, writer: asyncio.Task[None]) -> None:
        """Waits until all responses are written. An error frame cannot be sent after a partly written frame."""
        while (self._ready or self._writing) and not writer.done():
            await self._progress.wait()

    async def _write(self) -> None:
        while True:
            if not self._ready:
                await self._something_ready.wait()
            frame, cost = self._next_frame()
            self._writing = True
            await self._stream.write(frame)
            del frame  # An idle stream holds no frame.
            self._writing = False
            self._in_flight_bytes -= cost
            self._progress.notify()

    def _next_frame(self) -> tuple[bytes, int]:
        """Returns a frame with as many completed responses as fit, and the bytes that were reserved for them."""
        ready, frame_bytes = self._ready, self._exchange.frame_bytes
        responses: list[tuple[int, Any]] = []
        size_bytes = cost = 0
        while ready:
            request_id, result, result_cost = ready[0]
            size_bytes += frame_bytes(result)
            if responses and size_bytes > FRAME_BYTES_MAX:
                break
            ready.popleft()
            responses.append((request_id, result))
            cost += result_cost
        return self._exchange.frame(responses), cost
