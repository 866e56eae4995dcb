"""Validates requests before they are evaluated, applying the same rules as etcd in the same order."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from magnetar.etcd.etcd_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from magnetar.metadata.backends.sqlite_tables import Span, span_of_key
from magnetar.metadata.server.errors import EtcdReason, RequestRejected

REQUEST_BYTES_MAX = 1536 << 10
TXN_OPERATIONS_MAX = 128


def span_of(key: bytes, range_end: bytes) -> Span:
    """Returns the span of keys that a request's `key` and `range_end` select."""
    if not range_end:
        return span_of_key(key)
    return Span(key, None if range_end == b"\0" else range_end)


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise RequestRejected(EtcdReason.EMPTY_KEY)


def check_put(request: PutRequest) -> None:
    if not request.key:
        raise RequestRejected(EtcdReason.EMPTY_KEY)
    if request.ignore_value and request.value:
        raise RequestRejected(EtcdReason.VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise RequestRejected(EtcdReason.LEASE_PROVIDED)


def check_delete(request: DeleteRangeRequest) -> None:
    if not request.key:
        raise RequestRejected(EtcdReason.EMPTY_KEY)


def check_txn(request: TxnRequest) -> None:
    _check_txn(request, TXN_OPERATIONS_MAX)
    _check_overlaps(request.success)
    _check_overlaps(request.failure)


def check_size(data: bytes) -> None:
    if len(data) > REQUEST_BYTES_MAX:
        raise RequestRejected(EtcdReason.REQUEST_TOO_LARGE)


def is_read_only(request: TxnRequest) -> bool:
    """Returns whether etcd treats the transaction as read-only. A nested transaction counts as a write."""
    return all(
        operation.WhichOneof("request") == "range"
        for operations in (request.success, request.failure)
        for operation in operations
    )


def _check_txn(request: TxnRequest, operations_max: int) -> None:
    size = max(len(request.compare), len(request.success), len(request.failure))
    if size > operations_max:
        raise RequestRejected(EtcdReason.TOO_MANY_OPERATIONS)
    if not all(compare.key for compare in request.compare):
        raise RequestRejected(EtcdReason.EMPTY_KEY)
    for operations in (request.success, request.failure):
        for operation in operations:
            _check_operation(operation, operations_max - size)


def _check_operation(operation: RequestOp, operations_max: int) -> None:
    match operation.WhichOneof("request"):
        case "range":
            check_range(operation.range)
        case "put":
            check_put(operation.put)
        case "delete_range":
            check_delete(operation.delete_range)
        case "txn":
            _check_txn(operation.txn, operations_max)
        case _:
            raise RequestRejected(EtcdReason.KEY_NOT_FOUND)


class _Spans:
    """A union of spans."""

    def __init__(self) -> None:
        self.lows: list[bytes] = []
        self.highs: list[bytes] = []
        self.to_the_end: bytes | None = None
        """The union contains every key from this key on; None if the union is bounded."""

    def add(self, span: Span) -> None:
        low, high = span
        if high is None:
            self.to_the_end = low if self.to_the_end is None else min(low, self.to_the_end)
            return
        if high <= low:
            return
        first = bisect_left(self.highs, low)
        last = bisect_right(self.lows, high)
        if first < last:
            low, high = min(low, self.lows[first]), max(high, self.highs[last - 1])
        self.lows[first:last] = [low]
        self.highs[first:last] = [high]

    def update(self, other: _Spans) -> None:
        for span in zip(other.lows, other.highs, strict=True):
            self.add(Span(*span))
        if other.to_the_end is not None:
            self.add(Span(other.to_the_end, None))

    def __contains__(self, key: bytes) -> bool:
        place = bisect_right(self.lows, key) - 1
        return (place >= 0 and key < self.highs[place]) or (self.to_the_end is not None and key >= self.to_the_end)


def _check_overlaps(operations: Iterable[RequestOp]) -> tuple[set[bytes], _Spans]:
    """Rejects a key that is put twice, or both put and deleted. Returns the put keys and the deleted spans.

    etcd does not detect a put into a deleted range that has no upper bound, and some such transactions crash etcd. This
    server rejects them like any other overlap.
    """
    puts: set[bytes] = set()
    deletes = _Spans()
    for operation in operations:
        if operation.HasField("delete_range"):
            deletes.add(span_of(operation.delete_range.key, operation.delete_range.range_end))
    for operation in operations:
        if operation.HasField("txn"):
            then_puts, then_deletes = _check_overlaps(operation.txn.success)
            else_puts, else_deletes = _check_overlaps(operation.txn.failure)
            # Only one of the two branches is taken, so both may put the same key.
            if not puts.isdisjoint(then_puts | else_puts) or any(key in deletes for key in then_puts | else_puts):
                raise RequestRejected(EtcdReason.DUPLICATE_KEY)
            puts |= then_puts | else_puts
            deletes.update(then_deletes)
            deletes.update(else_deletes)
    for operation in operations:
        if operation.HasField("put"):
            if operation.put.key in puts or operation.put.key in deletes:
                raise RequestRejected(EtcdReason.DUPLICATE_KEY)
            puts.add(operation.put.key)
    return puts, deletes
