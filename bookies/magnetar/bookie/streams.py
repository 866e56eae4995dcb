"""The parts that differ between a bookie's three kinds of streams: adds, reads and last add confirmed (LAC) queries."""

import asyncio
from collections.abc import Sequence
from typing import Any, Protocol

from magnetar.bookie.handlers import BookieHandlers
from magnetar.bookie.reads import READ_BYTES_MAX
from magnetar.bookie.storage.entry_store import ENTRIES_PER_READ_MAX
from magnetar.ledger.transport.bookie_rpc import AddResult, LacResult, PendingResult, ReadResult
from magnetar.ledger.transport.bookie_wire import (
    ITEM_OVERHEAD_BYTES,
    UnexpectedFrame,
    adds_from_frame,
    encode_lac_result,
    encode_read_result,
    frame_of_add_results,
    frame_of_items,
    lac_from_message,
    read_from_message,
)
from magnetar.node.rpc import RpcError, malformed
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire.envelope import HEADER_SIZE

RESPONSE_BYTES = 256
"""The memory accounted for a response without entries."""


class Exchange(Protocol):
    """Decodes, executes and encodes the items of one kind of stream.

    An item has a request id and is executed and responded to as a unit. It is a read, a LAC query, or all the adds of a
    frame.
    """

    request_class: type[Any]
    response_class: type[Any]

    def items(self, frame: Any) -> Sequence[Any]: ...

    def call(self, item: Any) -> PendingResult[Any]:
        """Executes the item. Raises RpcError if the item is malformed."""

    def held_bytes(self, item: Any) -> int:
        """Returns the memory that the item's response may need, in bytes."""

    def frame_bytes(self, result: Any) -> int:
        """Returns the size of the result in a frame."""

    def frame(self, results: Sequence[tuple[int, Any]]) -> bytes:
        """Encodes the results, each with its request id, as a frame."""


class AddExchange:
    request_class = pb.AddEntriesRequest
    response_class = pb.AddEntriesResponse

    def __init__(self, handlers: BookieHandlers) -> None:
        self._handlers = handlers

    def items(self, frame: pb.AddEntriesRequest) -> Sequence[pb.AddEntriesRequest]:
        return [frame] if frame.entries or frame.ledger_ids else []

    def call(self, item: pb.AddEntriesRequest) -> PendingResult[list[AddResult]]:
        try:
            return self._handlers.add_all(adds_from_frame(item))
        except UnexpectedFrame as unexpected:
            raise malformed(str(unexpected)) from None

    def held_bytes(self, item: pb.AddEntriesRequest) -> int:
        return RESPONSE_BYTES * len(item.ledger_ids)

    def frame_bytes(self, result: Sequence[AddResult]) -> int:
        return sum(ITEM_OVERHEAD_BYTES + len(one.message) for one in result)

    def frame(self, results: Sequence[tuple[int, Sequence[AddResult]]]) -> bytes:
        return frame_of_add_results(results)


class ReadExchange:
    request_class = pb.ReadEntriesRequest
    response_class = pb.ReadEntriesResponse

    def __init__(self, handlers: BookieHandlers, *, may_fence: bool = True) -> None:
        self._handlers = handlers
        self._may_fence = may_fence

    def items(self, frame: pb.ReadEntriesRequest) -> Sequence[pb.ReadGroup]:
        return frame.groups

    def call(self, item: pb.ReadGroup) -> asyncio.Future[ReadResult]:
        if not self._may_fence and item.fence:
            raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, "only a broker may fence a ledger")
        return self._handlers.read(read_from_message(item))

    def held_bytes(self, item: pb.ReadGroup) -> int:
        whole = min(item.max_bytes, READ_BYTES_MAX)
        return RESPONSE_BYTES + (min(whole, HEADER_SIZE * ENTRIES_PER_READ_MAX) if item.headers_only else whole)

    def frame_bytes(self, result: ReadResult) -> int:
        return ITEM_OVERHEAD_BYTES * len(result.responses) + sum(map(len, result.entries))

    def frame(self, results: Sequence[tuple[int, ReadResult]]) -> bytes:
        return frame_of_items([encode_read_result(*result) for result in results])


class LacExchange:
    request_class = pb.ReadLacRequest
    response_class = pb.ReadLacResponse

    def __init__(self, handlers: BookieHandlers) -> None:
        self._handlers = handlers

    def items(self, frame: pb.ReadLacRequest) -> Sequence[pb.LacQuery]:
        return frame.queries

    def call(self, item: pb.LacQuery) -> asyncio.Future[LacResult]:
        return self._handlers.read_lac(lac_from_message(item))

    def held_bytes(self, item: pb.LacQuery) -> int:
        return RESPONSE_BYTES

    def frame_bytes(self, result: LacResult) -> int:
        return ITEM_OVERHEAD_BYTES + len(result.message)

    def frame(self, results: Sequence[tuple[int, LacResult]]) -> bytes:
        return frame_of_items([encode_lac_result(*result) for result in results])
