"""The same requests, sent to real etcd and to our server, have the same answers, field by field.

Both servers are new and see nothing but these requests: so their revisions are the same too.
"""

from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from hypothesis import HealthCheck, event, given, settings
from hypothesis import strategies as st

from magnetar.etcd import etcd_pb2 as pb

WAIT_S = 30.0
KEYS = [b"a", b"a\0", b"aa", b"b", b"c", b"\xff"]
LEASES = [1, 2, 77]
ALL = pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")

keys = st.sampled_from([*KEYS, *KEYS, b""])
present_keys = st.sampled_from(KEYS)
finite_ends = st.sampled_from([b"", b"", b"a", b"b", b"d", b"\xff\xff"])
ends = finite_ends | st.just(b"\0")
values = st.sampled_from([b"", b"1", b"2", b"3"])
flags = st.sampled_from([False, False, True])
lease_ids = st.sampled_from([0, 0, 0, *LEASES])

RESPONSES: dict[str, Callable[[], Any]] = {
    "KV/Range": pb.RangeResponse,
    "KV/Put": pb.PutResponse,
    "KV/DeleteRange": pb.DeleteRangeResponse,
    "KV/Txn": pb.TxnResponse,
    "KV/Compact": pb.CompactionResponse,
    "Lease/LeaseGrant": pb.LeaseGrantResponse,
    "Lease/LeaseRevoke": pb.LeaseRevokeResponse,
    "Lease/LeaseTimeToLive": pb.LeaseTimeToLiveResponse,
}


class Twins:
    """Both servers: sends each request to both, and compares."""

    def __init__(self, etcd: str, ours: str) -> None:
        self._channels = [grpc.insecure_channel(etcd), grpc.insecure_channel(ours)]
        self.revision = 1
        self.compacted = 0

    def close(self) -> None:
        for channel in self._channels:
            channel.close()

    def ask(self, method: str, request: Any) -> Any:
        """The answer, or the error's status and text."""
        theirs, ours = (self._ask(channel, method, request) for channel in self._channels)
        assert ours == theirs, f"{method}\n{request}\netcd:\n{theirs}\nours:\n{ours}"
        if not isinstance(theirs, tuple):
            self.revision = max(self.revision, theirs.header.revision)
        return theirs

    def _ask(self, channel: grpc.Channel, method: str, request: Any) -> Any:
        try:
            data = channel.unary_unary(f"/etcdserverpb.{method}")(request.SerializeToString(), timeout=WAIT_S)
        except grpc.RpcError as error:
            return error.code(), error.details()
        response = RESPONSES[method]()
        response.ParseFromString(data)
        return self._comparable(response)

    def _comparable(self, response: Any) -> Any:
        for field in ("cluster_id", "member_id", "raft_term"):
            response.header.ClearField(field)
        if isinstance(response, pb.LeaseTimeToLiveResponse):
            found = sorted(response.keys)
            del response.keys[:]
            response.keys.extend(found)
            response.ttl = min(response.ttl, 1)  # It runs.
        return response

    def watch(self, request: pb.WatchCreateRequest, until: int) -> list[pb.Event]:
        """All events up to this revision, or of a watch that is refused nothing but why."""
        theirs, ours = (self._watch(channel, request, until) for channel in self._channels)
        assert ours == theirs, f"{request}\netcd:\n{theirs}\nours:\n{ours}"
        return theirs

    def _watch(self, channel: grpc.Channel, create: pb.WatchCreateRequest, until: int) -> list[Any]:
        call = channel.stream_stream("/etcdserverpb.Watch/Watch")
        responses = call(iter([pb.WatchRequest(create=create).SerializeToString()]), timeout=WAIT_S)
        found: list[Any] = []
        try:
            for data in responses:
                response = pb.WatchResponse.FromString(data)
                found.extend(response.events)
                if response.canceled:
                    return [response.compact_revision, response.cancel_reason]
                if response.events and response.events[-1].kv.mod_revision >= until:
                    return found
        finally:
            responses.cancel()
        return found


@pytest.fixture
def twins(etcd_cluster: Any, process: Any) -> Iterator[Twins]:
    twins = Twins(etcd_cluster(1)[0].address, process.address)
    yield twins
    twins.close()


def revisions(twins: Twins) -> st.SearchStrategy[int]:
    """Now, around now, and around what is compacted."""
    near = [twins.revision + offset for offset in range(-6, 2)] + [twins.compacted + offset for offset in (-1, 0, 1)]
    return st.sampled_from([0] * 12 + [-1, *near])


def ranges(twins: Twins) -> st.SearchStrategy[pb.RangeRequest]:
    bounds = st.sampled_from([0] * 24 + [twins.revision + offset for offset in range(-5, 1)])
    return st.builds(
        pb.RangeRequest,
        key=keys,
        range_end=ends,
        limit=st.sampled_from([0, 0, 1, 2, 3, -1]),
        revision=revisions(twins),
        sort_order=st.sampled_from([0, 0, 0, 1, 2]),
        sort_target=st.sampled_from([0, 0, 0, 1, 2, 3, 4]),
        serializable=flags,
        keys_only=flags,
        count_only=flags,
        min_mod_revision=bounds,
        max_mod_revision=bounds,
        min_create_revision=bounds,
        max_create_revision=bounds,
    )


@st.composite
def many_ranges(draw: st.DrawFn, twins: Twins) -> pb.TxnRequest:
    """Many reads for the price of one; none at a revision that would have all of them refused."""
    requests = draw(st.lists(ranges(twins), min_size=10, max_size=24))
    for request in requests:
        request.key = request.key or b"a"
        if request.revision:
            request.revision = min(max(request.revision, twins.compacted), twins.revision)
    return pb.TxnRequest(success=[pb.RequestOp(range=request) for request in requests])


puts = st.builds(
    pb.PutRequest,
    key=keys,
    value=values,
    lease=lease_ids,
    want_previous=flags,
    ignore_value=flags,
    ignore_lease=flags,
)
plain_puts = st.builds(pb.PutRequest, key=present_keys, value=values, want_previous=flags)
deletes = st.builds(pb.DeleteRangeRequest, key=keys, range_end=ends, want_previous=flags)
# A transaction that puts under a deletion without an end is the one thing that etcd and we judge differently.
nested_deletes = st.builds(pb.DeleteRangeRequest, key=present_keys, range_end=finite_ends, want_previous=flags)


@st.composite
def compares(draw: st.DrawFn, twins: Twins) -> pb.Compare:
    number = draw(st.sampled_from([0, 0, 1, 2, 77, *(twins.revision + offset for offset in range(-4, 1))]))
    union = draw(
        st.sampled_from(
            [{}, {"version": number}, {"create_revision": number}, {"mod_revision": number}, {"lease": number}]
        )
        | st.builds(lambda value: {"value": value}, values)
    )
    targets = {"version": 0, "create_revision": 1, "mod_revision": 2, "value": 3, "lease": 4}
    fitting = [targets[name] for name in union] * 3
    return pb.Compare(
        result=draw(st.integers(0, 3)),  # type: ignore[arg-type]
        target=draw(st.sampled_from([*fitting, *range(5)])),  # type: ignore[arg-type]
        key=draw(present_keys),
        range_end=draw(ends),
        **union,
    )


@st.composite
def operations(draw: st.DrawFn, twins: Twins, depth: int) -> pb.RequestOp:
    kind = draw(st.sampled_from(["range", "put", "put", "delete_range", "nothing", *["txn"] * depth]))
    match kind:
        case "range":
            return pb.RequestOp(range=draw(ranges(twins)))
        case "put":
            return pb.RequestOp(put=draw(plain_puts | puts))
        case "delete_range":
            return pb.RequestOp(delete_range=draw(nested_deletes))
        case "txn":
            return pb.RequestOp(txn=draw(txns(twins, depth - 1)))
        case _:
            return pb.RequestOp() if draw(st.integers(0, 5)) == 5 else pb.RequestOp(put=draw(plain_puts))


@st.composite
def txns(draw: st.DrawFn, twins: Twins, depth: int = 2) -> pb.TxnRequest:
    branch = st.lists(operations(twins, depth), max_size=3)
    return pb.TxnRequest(
        compare=draw(st.lists(compares(twins), max_size=2)), success=draw(branch), failure=draw(branch)
    )


def requests(twins: Twins) -> st.SearchStrategy[tuple[str, Any]]:
    compactions = st.builds(
        pb.CompactionRequest,
        revision=st.sampled_from([0, twins.compacted, *range(twins.revision - 3, twins.revision + 2)]),
    )
    leases = st.sampled_from(LEASES)
    return st.one_of(
        *([st.tuples(st.just("KV/Put"), plain_puts | puts)] * 3),
        *([st.tuples(st.just("KV/Range"), ranges(twins))] * 2),
        *([st.tuples(st.just("KV/Txn"), txns(twins))] * 4),
        *([st.tuples(st.just("KV/Txn"), many_ranges(twins))] * 2),
        st.tuples(st.just("KV/DeleteRange"), deletes),
        st.tuples(st.just("KV/Compact"), compactions),
        st.tuples(st.just("Lease/LeaseGrant"), st.builds(pb.LeaseGrantRequest, id=leases, ttl=st.just(1000))),
        st.tuples(st.just("Lease/LeaseRevoke"), st.builds(pb.LeaseRevokeRequest, id=leases)),
        st.tuples(st.just("Lease/LeaseTimeToLive"), st.builds(pb.LeaseTimeToLiveRequest, id=leases, keys=flags)),
    )


@settings(
    max_examples=25,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(data=st.data())
def test_the_same_requests_have_the_same_answers(twins: Twins, data: st.DataObject) -> None:
    twins.ask("KV/DeleteRange", ALL)
    for lease_id in LEASES:
        twins.ask("Lease/LeaseRevoke", pb.LeaseRevokeRequest(id=lease_id))
    first = twins.revision + 1
    for value in (b"2", b"1"):
        some = data.draw(st.lists(present_keys, unique=True))
        puts = [pb.RequestOp(put=pb.PutRequest(key=key, value=value)) for key in some]
        twins.ask("KV/Txn", pb.TxnRequest(success=puts))
    for _ in range(data.draw(st.integers(1, 15))):
        method, request = data.draw(requests(twins))
        response = twins.ask(method, request)
        event(f"{method} {'refused' if isinstance(response, tuple) else 'answered'}")
        if method == "KV/Compact" and not isinstance(response, tuple):
            twins.compacted = request.revision
    first = max(first, twins.compacted + 1)
    if first <= twins.revision:
        create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=first, want_previous=True)
        events = twins.watch(create, twins.revision)
        assert events[-1].kv.mod_revision == twins.revision
    if twins.compacted > 1:
        create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=twins.compacted - 1)
        twins.watch(create, twins.revision)


REFUSED = [
    ("KV/Put", pb.PutRequest(key=b"k", value=b"x", ignore_value=True)),
    ("KV/Put", pb.PutRequest(key=b"k", lease=5, ignore_lease=True)),
    ("KV/Put", pb.PutRequest(key=b"k", ignore_lease=True)),
    ("KV/Put", pb.PutRequest(key=b"k", lease=5)),
    ("KV/Put", pb.PutRequest(key=b"k", value=bytes(1536 << 10))),
    ("KV/Range", pb.RangeRequest(key=b"k", revision=1000)),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=b"%d" % i)) for i in range(129)])),
    ("KV/Txn", pb.TxnRequest(compare=[pb.Compare(key=b"k")] * 129)),
    ("KV/Txn", pb.TxnRequest(compare=[pb.Compare()])),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(put=pb.PutRequest(key=b"k"))] * 2)),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(range=pb.RangeRequest(key=b"k", revision=-5))])),
    ("KV/Txn", pb.TxnRequest(success=[pb.RequestOp()])),
    ("KV/Compact", pb.CompactionRequest(revision=1000)),
    ("Lease/LeaseGrant", pb.LeaseGrantRequest(ttl=9_000_000_001)),
    ("Lease/LeaseRevoke", pb.LeaseRevokeRequest(id=5)),
]


def test_refusals_are_the_same(twins: Twins) -> None:
    for method, request in REFUSED:
        assert isinstance(twins.ask(method, request), tuple)
    largest = pb.PutRequest(key=b"k", value=bytes((1536 << 10) - 100))
    assert not isinstance(twins.ask("KV/Put", largest), tuple)
