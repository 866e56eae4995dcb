"""Converts between the store's types and etcd's requests and responses.

Every response is validated. `BadResponse` is raised if a response cannot be parsed, has impossible keys or revisions,
or comes from a different store than earlier responses. No conclusions about the store are drawn from such a response.
"""

from collections.abc import Callable, Sequence
from os.path import commonprefix
from typing import Protocol

from google.protobuf.message import DecodeError

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.store import (
    Change,
    Compare,
    CompareTarget,
    Delete,
    KeyValue,
    MetadataError,
    Operation,
    Put,
    RangeResult,
    TxnResult,
)

ALL_KEYS = b"\0"
PAGE_KEYS_FIRST = 64
PAGE_KEYS_MAX = 4_000
PAGE_BYTES = 1 << 20
"""Target size of a page. A single value may be larger."""
COUNTED_KEYS_MAX = 10_000
"""If a range has more keys than this, its further requests use a longer prefix (see `Paging`)."""


class BadResponse(Exception):
    """A response that etcd would not send. The message says what is wrong with it."""


class EtcdResponse(Protocol):
    """Any response message."""

    @property
    def header(self) -> pb.ResponseHeader: ...


def parse[ResponseT: EtcdResponse](data: bytes, from_bytes: Callable[[bytes], ResponseT]) -> ResponseT:
    try:
        return from_bytes(data)
    except DecodeError as error:
        raise BadResponse(f"the server's response cannot be parsed: bytes=`{len(data)}`") from error


class StoreIdentity:
    """The identity of the responding store and its highest known revision.

    The first response determines the identity. A store's revision never decreases. If a response has a lower revision
    than this client knew when it sent the request, the response is stale, or the store has been replaced or restored
    from a backup. Such a response is rejected.
    """

    def __init__(self) -> None:
        self.cluster_id = 0
        self.revision = 0
        self.has_rejected = False

    def check(self, header: pb.ResponseHeader) -> None:
        if not header.cluster_id:
            raise BadResponse("the server is not an etcd: its response has no cluster id")
        if self.cluster_id and header.cluster_id != self.cluster_id:
            self.has_rejected = True
            raise BadResponse(
                "the server belongs to another etcd cluster: use endpoints of one cluster only: "
                f"cluster=`{header.cluster_id:x}` expected=`{self.cluster_id:x}`"
            )
        self.cluster_id = header.cluster_id

    def check_revision(self, header: pb.ResponseHeader, asked_at: int) -> None:
        """Checks that the response is not older than `asked_at`, the revision known when the request was sent."""
        if header.revision < 1:
            raise BadResponse(f"the server's response has no revision: revision=`{header.revision}`")
        if header.revision < asked_at:
            self.has_rejected = True
            raise BadResponse(
                "the server's revision is lower than one that it reported earlier: if etcd was restored from a "
                "snapshot, stop it, empty its directories, start it, and run `magnetar cluster restore "
                f"--from-bookies`: revision=`{header.revision}` seen=`{asked_at}`"
            )
        self.revision = max(self.revision, header.revision)


# Ranges.


def prefix_range(prefix: str) -> tuple[bytes, bytes]:
    """Returns the `key` and `range_end` that select all keys starting with `prefix`.

    `range_end` is the prefix with its last byte incremented. That byte cannot overflow, because UTF-8 never contains
    the byte 255.
    """
    start = prefix.encode()
    if not start:
        return ALL_KEYS, ALL_KEYS
    return start, start[:-1] + bytes([start[-1] + 1])


def range_request(prefix: str, after: str, limit: int, revision: int = 0) -> pb.RangeRequest:
    """Builds the request for one page of the range as of `revision`, where 0 means the current revision."""
    start, end = prefix_range(prefix)
    if after >= prefix and after:
        start = after.encode() + b"\0"
    return pb.RangeRequest(key=start, range_end=end, limit=limit, revision=revision)


def get_request(key: str) -> pb.RangeRequest:
    return pb.RangeRequest(key=key.encode())


def get_result(response: pb.RangeResponse, key: str) -> KeyValue | None:
    items = [_key_value(kv) for kv in response.kvs]
    if len(items) > 1 or response.more or any(item.key != key for item in items):
        raise BadResponse(f"the server's response has other keys than requested: key=`{key}` keys=`{len(items)}`")
    _check_revisions(items, response.header.revision)
    return items[0] if items else None


def range_result(response: pb.RangeResponse, prefix: str, after: str, limit: int) -> RangeResult:
    """Validates and converts one page of a range."""
    items = tuple(_key_value(kv) for kv in response.kvs)
    before = after
    for i, item in enumerate(items):
        if not item.key.startswith(prefix) or (item.key <= before and (i > 0 or before)):
            raise BadResponse(
                f"the server's response has keys outside of the range or out of order: prefix=`{prefix}` "
                f"key=`{item.key}`"
            )
        before = item.key
    if len(items) > limit or (response.more and not items):
        raise BadResponse(
            f"the server's response has too many keys, or has none although it reports more: keys=`{len(items)}` "
            f"limit=`{limit}`"
        )
    _check_revisions(items, response.header.revision)
    return RangeResult(items, response.header.revision, response.more)


def next_page_keys(asked: int, found: Sequence[KeyValue]) -> int:
    """Returns how many keys to request for a page of about PAGE_BYTES, assuming they are as large as `found`."""
    size_bytes = sum(len(item.key) + len(item.value) for item in found)
    if not found or not size_bytes:
        return PAGE_KEYS_MAX
    return max(1, min(PAGE_KEYS_MAX, 4 * asked, PAGE_BYTES * len(found) // size_bytes))


class Paging:
    """Chooses the size and the prefix of each request for the pages of one range.

    For each request, etcd counts all keys up to the end of the requested range, whatever the limit is. Reading a long
    range would therefore take time that grows with the square of its length. Instead, a request covers only the keys
    that begin like all keys of the previous page. A response that reaches the end of this longer prefix cannot tell
    whether the range has more keys, so it is discarded, and the request is repeated with a shorter prefix.

    Attributes:
        within: The prefix of the next request. It begins with the range's prefix, and the last key read begins with it.
    """

    def __init__(self, prefix: str) -> None:
        self.page_keys = PAGE_KEYS_FIRST
        self.within = self._prefix = prefix
        self._widening = 1

    def advance(self, found: Sequence[KeyValue], counted: int) -> None:
        """Prepares the request that follows a page, for which etcd has counted `counted` keys."""
        self.page_keys = next_page_keys(self.page_keys, found)
        if len(found) > 1 and (counted > COUNTED_KEYS_MAX or self.within != self._prefix):
            self.within = commonprefix([found[0].key, found[-1].key])  # noqa: RUF071  # keys are not paths
        self._widening = 1

    def widen(self) -> bool:
        """Shortens `within`, by more characters each time. Returns False if it is already the range's prefix."""
        if self.within == self._prefix:
            return False
        self.within = self.within[: max(len(self._prefix), len(self.within) - self._widening)]
        self._widening *= 2
        return True


# Transactions.


def txn_request(compares: Sequence[Compare], operations: Sequence[Operation]) -> pb.TxnRequest:
    request = pb.TxnRequest(compare=[_compare(c) for c in compares], success=[_operation(o) for o in operations])
    if not operations:
        # If a transaction has no operations, an etcd member evaluates the compares against its local data, which may be
        # stale. Adding a linearizable read makes the member consult the leader.
        read = pb.RequestOp(range=pb.RangeRequest(key=ALL_KEYS, count_only=True))
        request.success.append(read)
        request.failure.append(read)
    return request


def txn_result(result: pb.TxnResponse, request: pb.TxnRequest) -> TxnResult:
    branch = request.success if result.succeeded else request.failure
    asked = [operation.WhichOneof("request") for operation in branch]
    returned = [response.WhichOneof("response") for response in result.responses]
    if asked != returned:
        raise BadResponse(
            f"the server's response does not match the operations of the request: answers=`{len(result.responses)}`"
        )
    return TxnResult(result.succeeded, result.header.revision)


def batch_of_txns(requests: Sequence[pb.TxnRequest]) -> pb.TxnRequest:
    """Nests the transactions in one request, in which each of them succeeds or fails on its own."""
    batch = pb.TxnRequest()
    for request in requests:
        batch.success.add(txn=request)
    # etcd ignores nested puts when it checks its space quota. The failure branch is counted, although it never runs.
    puts = (operation.put for request in requests for operation in request.success if operation.HasField("put"))
    if (put := next(puts, None)) is not None:
        batch.failure.add(put=pb.PutRequest(key=put.key))
    return batch


def txn_results(response: pb.TxnResponse, batch: pb.TxnRequest) -> list[TxnResult]:
    """Returns the result of each transaction of `batch_of_txns`. All have the revision of the batch."""
    _check_batch(response, batch)
    pairs = zip(response.responses, batch.success, strict=True)
    return [TxnResult(txn_result(one.txn, asked.txn).succeeded, response.header.revision) for one, asked in pairs]


def batch_of_ranges(requests: Sequence[pb.RangeRequest]) -> pb.TxnRequest:
    """Returns a read-only transaction, which etcd serves like a single linearizable read."""
    batch = pb.TxnRequest()
    for request in requests:
        batch.success.add(range=request)
    return batch


def range_responses(response: pb.TxnResponse, batch: pb.TxnRequest) -> list[pb.RangeResponse]:
    """Returns the response to each read of `batch_of_ranges`. All have the revision of the batch."""
    _check_batch(response, batch)
    ranges = [one.range for one in response.responses]
    for one in ranges:
        one.header.revision = response.header.revision
    return ranges


def _check_batch(response: pb.TxnResponse, batch: pb.TxnRequest) -> None:
    if not txn_result(response, batch).succeeded:
        raise BadResponse("the server reports that a transaction without compares has failed")


def _compare(compare: Compare) -> pb.Compare:
    equal = pb.Compare.COMPARE_RESULT_EQUAL if compare.equal else pb.Compare.COMPARE_RESULT_NOT_EQUAL
    key = compare.key.encode()
    if compare.target is CompareTarget.MOD:
        return pb.Compare(result=equal, target=pb.Compare.COMPARE_TARGET_MOD, key=key, mod_revision=compare.revision)
    return pb.Compare(result=equal, target=pb.Compare.COMPARE_TARGET_CREATE, key=key, create_revision=compare.revision)


def _operation(operation: Operation) -> pb.RequestOp:
    if isinstance(operation, Put):
        put = pb.PutRequest(key=operation.key.encode(), value=operation.value, lease=operation.lease_id)
        return pb.RequestOp(put=put)
    if isinstance(operation, Delete):
        return pb.RequestOp(delete_range=pb.DeleteRangeRequest(key=operation.key.encode()))
    start, end = prefix_range(operation.prefix)
    return pb.RequestOp(delete_range=pb.DeleteRangeRequest(key=start, range_end=end))


# Keys and changes.


def change(event: pb.Event) -> Change:
    revision = event.kv.mod_revision
    if revision < 1:
        raise BadResponse(f"a watch event has no revision: revision=`{revision}`")
    if event.type == pb.Event.EVENT_TYPE_DELETE:
        return Change(_key(event.kv.key), None, revision)
    if event.type != pb.Event.EVENT_TYPE_PUT:
        raise BadResponse(f"a watch event has an unknown type: type=`{event.type}`")
    return Change(_key(event.kv.key), _key_value(event.kv), revision)


def _key_value(kv: pb.KeyValue) -> KeyValue:
    if not 1 <= kv.create_revision <= kv.mod_revision:
        raise BadResponse(
            f"a key in the response has impossible revisions: created=`{kv.create_revision}` "
            f"changed=`{kv.mod_revision}`"
        )
    return KeyValue(_key(kv.key), kv.value, kv.create_revision, kv.mod_revision, kv.lease)


def _key(key: bytes) -> str:
    if not key:
        raise BadResponse("the server's response has an empty key")
    try:
        return key.decode()
    except UnicodeDecodeError as error:
        raise MetadataError(
            f"the metadata store has a key that Magnetar did not write: use an etcd, or a cluster name, that no other "
            f"program uses: key=`{key!r}`"
        ) from error


def _check_revisions(items: Sequence[KeyValue], revision: int) -> None:
    if any(item.mod_revision > revision for item in items):
        raise BadResponse(f"a key in the response is newer than the store's revision: revision=`{revision}`")
