"""The bookie's gRPC service: frames of many calls in, frames of many answers out.

A stream begins with Hello. Then every item of a frame is a call; answers are sent as soon as they are ready, many in a
frame. The bookie stops reading from a stream while too many of its calls are unanswered, and from all streams while
its queue is full. A malformed frame ends its stream with an error frame; other streams continue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from magnetar.bookie.handlers import BookieHandlers, LedgerFacts
from magnetar.bookie.storage.entry_store import StoreDamaged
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

UNANSWERED_BYTES_MAX = 4 << 20
"""Memory for the answers to a stream's open calls, and for answers that are not sent yet."""
LEDGERS_PER_FRAME = 10_000
LAST_RESPONSES_S = 5.0
"""For a client to read the answers that are ready before its stream ends with an error."""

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
    ) -> None:
        self._bookie_id = bookie_id
        self._cluster = cluster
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
            max_message_bytes=MESSAGE_BYTES_MAX,
            max_frame_bytes=FRAME_BYTES_MAX,
        )
        await stream.write(exchange.response_class(hello=reply).SerializeToString())
        await _Conversation(stream, exchange, self._handlers).run()

    async def _list_ledgers(self, request: bytes, stream: ServerStream) -> None:
        parse(pb.ListLedgersRequest, request)
        try:
            ledgers = await self._handlers.ledgers()
        except StoreDamaged as damage:
            raise unavailable(str(damage)) from None
        for start in range(0, len(ledgers), LEDGERS_PER_FRAME):
            frame = _ledgers_frame(ledgers[start : start + LEDGERS_PER_FRAME])
            await stream.write(frame.SerializeToString())

    async def _status_call(self, request: bytes, _context: Any) -> bytes:
        parse(pb.StatusRequest, request)
        try:
            ledgers = len(await self._handlers.ledgers())
        except StoreDamaged as damage:
            raise unavailable(str(damage)) from None
        return self._status(ledgers).SerializeToString()


def check_hello(frame: Any, exchange: Exchange) -> None:
    """Raises Refused unless the frame is only a Hello, with a supported protocol version."""
    if not frame.HasField("hello") or exchange.items(frame):
        raise RpcError(
            common_pb2.ERROR_REASON_PROTOCOL_VIOLATION, "the first frame of a stream must be a hello and nothing else"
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
    """One stream after its Hello. This task reads, another one writes."""

    def __init__(
        self,
        stream: ServerStream,
        exchange: Exchange,
        handlers: BookieHandlers,
        unanswered_max: int = UNANSWERED_BYTES_MAX,
    ) -> None:
        self._stream = stream
        self._exchange = exchange
        self._handlers = handlers
        self._unanswered_max = unanswered_max
        self._ready: deque[tuple[int, Any, int]] = deque()
        """Request id, result, held bytes."""
        self._unanswered = 0
        self._writing = False
        self._something_ready = Wakeup()
        self._progress = Wakeup()

    async def run(self) -> None:
        """Ends when the client has sent all calls and received all answers. Raises Refused for an invalid frame."""
        writer = asyncio.create_task(self._write(), name="bookie answers")
        writer.add_done_callback(lambda _: self._progress.notify())
        try:
            while (data := await self._stream.read()) is not None:
                await self._take(self._parse(data), writer)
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
            raise RpcError(common_pb2.ERROR_REASON_PROTOCOL_VIOLATION, "a stream has only one hello")
        items = self._exchange.items(frame)
        if not items:
            raise malformed("the frame is empty")
        return items

    async def _take(self, items: Sequence[Any], writer: asyncio.Task[None]) -> None:
        exchange = self._exchange
        for item in items:
            cost = exchange.held_bytes(item)
            if self._unanswered + cost > self._unanswered_max:
                await self._wait_below(max(0, self._unanswered_max - cost), writer)
            self._unanswered += cost
            self._call(item, cost)
        if not self._handlers.has_capacity:
            await self._handlers.capacity()

    def _call(self, item: Any, cost: int) -> None:
        self._exchange.call(item).add_done_callback(partial(self._answered, item.request_id, cost))

    def _answered(self, request_id: int, cost: int, done: PendingResult[Any]) -> None:
        self._ready.append((request_id, done.result(), cost))
        self._something_ready.notify()

    async def _wait_below(self, limit: int, writer: asyncio.Task[None]) -> None:
        """Returns when at most `limit` bytes are held for answers. Raises what ended the writer."""
        while self._unanswered > limit:
            await self._progress.wait()
            if writer.done():
                writer.result()

    async def _wait_written(self, writer: asyncio.Task[None]) -> None:
        """Returns when all answers are written: after a partial frame, the refusal could not be sent."""
        while (self._ready or self._writing) and not writer.done():
            await self._progress.wait()

    async def _write(self) -> None:
        while True:
            if not self._ready:
                await self._something_ready.wait()
            frame, cost = self._next_frame()
            self._writing = True
            await self._stream.write(frame)
            self._writing = False
            self._unanswered -= cost
            self._progress.notify()

    def _next_frame(self) -> tuple[bytes, int]:
        """All ready answers that fit, and the bytes that were held for them."""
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
