"""Watches over real gRPC: their events, at any pace of the client."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio
import pytest

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.server import watch_stream, watches
from magnetar.metadata.server.server import PROGRESS_EVERY_REVISIONS, MetadataServer

WAIT_S = 30.0
ALL = {"key": b"\0", "range_end": b"\0"}


class Watcher:
    """One stream, read when the test says so."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.call: Any = channel.stream_stream("/etcdserverpb.Watch/Watch")()

    async def send(self, **union: Any) -> None:
        await self.call.write(pb.WatchRequest(**union).SerializeToString())

    async def read(self) -> pb.WatchResponse:
        data = await asyncio.wait_for(self.call.read(), WAIT_S)
        assert data is not grpc.aio.EOF
        return pb.WatchResponse.FromString(data)

    async def create(self, **fields: Any) -> pb.WatchResponse:
        await self.send(create=pb.WatchCreateRequest(**fields))
        response = await self.read()
        assert response.created
        return response

    async def events(self, count: int) -> list[tuple[int, bytes, bytes | None]]:
        """Revision, key and value (None = deleted) of the next events."""
        found: list[tuple[int, bytes, bytes | None]] = []
        while len(found) < count:
            response = await self.read()
            assert not response.canceled, response
            found += [summary_of(event) for event in response.events]
        assert len(found) == count
        return found


def summary_of(event: pb.Event) -> tuple[int, bytes, bytes | None]:
    gone = event.type == pb.Event.EVENT_TYPE_DELETE
    return event.kv.mod_revision, event.kv.key, None if gone else event.kv.value


Ask = Callable[[str, Any, Any], Awaitable[Any]]


@pytest.fixture
def ask(channel: grpc.aio.Channel) -> Ask:
    async def ask(method: str, request: Any, response: Any) -> Any:
        data = await channel.unary_unary(f"/etcdserverpb.{method}")(request.SerializeToString(), timeout=WAIT_S)
        return response.FromString(data)

    return ask


@pytest.fixture
def put(ask: Ask) -> Callable[..., Awaitable[int]]:
    async def put(key: bytes, value: bytes = b"", **fields: Any) -> int:
        response = await ask("KV/Put", pb.PutRequest(key=key, value=value, **fields), pb.PutResponse)
        return int(response.header.revision)

    return put


@pytest.fixture
async def watcher(channel: grpc.aio.Channel) -> AsyncIterator[Watcher]:
    watcher = Watcher(channel)
    yield watcher
    watcher.call.cancel()


@pytest.fixture
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Almost everything is read from the tables, in small pages."""
    monkeypatch.setattr(watches, "WINDOW_CHANGES_MAX", 3)
    monkeypatch.setattr(watches, "PAGE_CHANGES_MAX", 2)


async def compact(ask: Ask, revision: int) -> None:
    await ask("KV/Compact", pb.CompactionRequest(revision=revision), pb.CompactionResponse)


async def test_a_watch_delivers_changes_after_its_creation(watcher: Watcher, put: Any) -> None:
    before = await put(b"a", b"0")
    created = await watcher.create(key=b"a")
    assert (created.header.revision, created.canceled, list(created.events)) == (before, False, [])
    await put(b"b")
    revision = await put(b"a", b"1")
    response = await watcher.read()
    assert [summary_of(event) for event in response.events] == [(revision, b"a", b"1")]
    assert (response.header.revision, response.watch_id) == (revision, created.watch_id)


async def test_several_watches_of_one_stream_have_ids_of_their_own(watcher: Watcher, put: Any) -> None:
    first = await watcher.create(key=b"a")
    given = await watcher.create(key=b"b", watch_id=7)
    last = await watcher.create(**ALL)
    assert (first.watch_id, given.watch_id, last.watch_id) == (0, 7, 1)
    await put(b"b")
    assert {(await watcher.read()).watch_id for _ in range(2)} == {7, 1}


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"key": b"b", "range_end": b"a"}, watch_stream.EMPTY_RANGE),
        ({"key": b"b", "watch_id": 5}, watch_stream.DUPLICATE_ID),
        ({"key": bytes(watch_stream.KEYS_BYTES_PER_STREAM_MAX // 8)}, ""),
    ],
)
async def test_an_impossible_watch_is_refused_and_the_stream_continues(
    watcher: Watcher, put: Any, fields: dict[str, Any], reason: str
) -> None:
    await watcher.create(key=b"a", watch_id=5)
    refused = await watcher.create(**fields)
    assert (refused.canceled, refused.cancel_reason) == (bool(reason), reason)
    assert (refused.watch_id == -1) == bool(reason)
    await put(b"a")
    assert (await watcher.read()).watch_id == 5


@pytest.mark.parametrize("limit", ["WATCHES_PER_STREAM_MAX", "WATCHES_MAX", "KEYS_BYTES_PER_STREAM_MAX"])
async def test_watches_are_limited(watcher: Watcher, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(watch_stream, limit, 1 if limit != "KEYS_BYTES_PER_STREAM_MAX" else 4)
    await watcher.create(key=b"a")
    assert (await watcher.create(key=b"b")).cancel_reason == watch_stream.TOO_MANY_WATCHES
    await watcher.send(cancel=pb.WatchCancelRequest(watch_id=0))
    assert (await watcher.read()).canceled
    assert not (await watcher.create(key=b"b")).canceled


async def test_a_cancelled_watch_sends_nothing_more(watcher: Watcher, put: Any) -> None:
    await watcher.create(key=b"a", watch_id=1)
    await watcher.create(key=b"b", watch_id=2)
    await watcher.send(cancel=pb.WatchCancelRequest(watch_id=1))
    await watcher.send(cancel=pb.WatchCancelRequest(watch_id=9))
    response = await watcher.read()
    assert (response.watch_id, response.canceled, response.compact_revision) == (1, True, 0)
    await put(b"a")
    revision = await put(b"b")
    assert await watcher.events(1) == [(revision, b"b", b"")]


async def test_a_transaction_is_delivered_whole_and_in_its_order(watcher: Watcher, ask: Ask, put: Any) -> None:
    for key in (b"a", b"b", b"c"):
        await put(key)
    await watcher.create(**ALL)
    operations = [
        pb.RequestOp(put=pb.PutRequest(key=b"z", value=b"1")),
        pb.RequestOp(delete_range=pb.DeleteRangeRequest(key=b"a", range_end=b"c")),
        pb.RequestOp(put=pb.PutRequest(key=b"c", value=b"2")),
    ]
    response = await ask("KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    revision = response.header.revision
    sent = await watcher.read()
    assert [summary_of(event) for event in sent.events] == [
        (revision, b"z", b"1"),
        (revision, b"a", None),
        (revision, b"b", None),
        (revision, b"c", b"2"),
    ]


async def test_filters_omit_events(watcher: Watcher, ask: Ask, put: Any) -> None:
    await watcher.create(key=b"a", watch_id=1, filters=[pb.WatchCreateRequest.FILTER_TYPE_NO_PUT])
    await watcher.create(key=b"a", watch_id=2, filters=[pb.WatchCreateRequest.FILTER_TYPE_NO_DELETE])
    revision = await put(b"a", b"1")
    await ask("KV/DeleteRange", pb.DeleteRangeRequest(key=b"a"), pb.DeleteRangeResponse)
    responses = [await watcher.read() for _ in range(2)]
    assert {response.watch_id: [summary_of(event) for event in response.events] for response in responses} == {
        2: [(revision, b"a", b"1")],
        1: [(revision + 1, b"a", None)],
    }


@pytest.mark.parametrize("tables", [False, True])
async def test_previous_values_are_sent_from_memory_and_from_the_tables(
    watcher: Watcher, ask: Ask, put: Any, request: pytest.FixtureRequest, tables: bool
) -> None:
    if tables:
        request.getfixturevalue("small_window")
    first = await put(b"a", b"1")
    await put(b"a", b"2")
    await ask("KV/DeleteRange", pb.DeleteRangeRequest(key=b"a"), pb.DeleteRangeResponse)
    await put(b"a", b"3")
    for i in range(10):
        await put(b"%d" % i)
    await watcher.create(key=b"a", start_revision=first, want_previous=True)
    events: list[pb.Event] = []
    while len(events) < 4:
        events += (await watcher.read()).events
    assert [event.previous.value if event.HasField("previous") else None for event in events] == [
        None, b"1", b"2", None,
    ]  # fmt: skip
    assert [(event.kv.version, event.kv.create_revision - first) for event in events] == [
        (1, 0), (2, 0), (0, -first), (1, 3),
    ]  # fmt: skip


async def test_a_watch_of_a_future_revision_waits_for_it(watcher: Watcher, put: Any) -> None:
    revision = await put(b"a")
    await watcher.create(key=b"a", start_revision=revision + 3)
    for i in range(4):
        await put(b"a", b"%d" % i)
    assert await watcher.events(2) == [(revision + 3, b"a", b"2"), (revision + 4, b"a", b"3")]


@pytest.mark.slow
async def test_watches_from_any_revision_deliver_everything_once_during_writes(
    channel: grpc.aio.Channel, ask: Ask, put: Any, small_window: None
) -> None:
    first = await put(b"k0", b"0")
    written = [(first, b"k0", b"0")]
    watchers: list[tuple[int, Watcher]] = []
    for i in range(1, 60):
        key, value = b"k%d" % (i % 4), b"%d" % i
        written.append((await put(key, value), key, value))
        if i % 6 == 0:
            watchers.append((i // 2, Watcher(channel)))
            await watchers[-1][1].create(key=b"k", range_end=b"l", start_revision=first + i // 2)
    for start, watcher in watchers:
        assert await watcher.events(60 - start) == written[start:]
        watcher.call.cancel()


@pytest.mark.slow
async def test_a_client_that_does_not_read_delays_no_other_and_loses_nothing(
    channel: grpc.aio.Channel, server: MetadataServer, put: Any, small_window: None
) -> None:
    slow, quick = Watcher(channel), Watcher(channel)
    await slow.create(**ALL)
    await quick.create(**ALL)
    written = []
    for i in range(200):  # far more than gRPC keeps for one stream
        value = b"%d" % i + bytes(100_000)
        written.append((await put(b"k", value), b"k", value))
        assert await quick.events(1) == written[-1:]
    assert len(server._watches._window) <= 3
    assert await slow.events(200) == written
    for watcher in (slow, quick):
        watcher.call.cancel()


async def test_a_watch_of_compacted_revisions_is_cancelled_with_the_oldest_one_left(
    watcher: Watcher, ask: Ask, put: Any
) -> None:
    revisions = [await put(b"a", b"%d" % i) for i in range(5)]
    await compact(ask, revisions[3])
    await watcher.create(key=b"a", start_revision=revisions[2], watch_id=1)
    response = await watcher.read()
    assert (response.watch_id, response.canceled, response.compact_revision) == (1, True, revisions[3])
    await watcher.create(key=b"a", start_revision=response.compact_revision, watch_id=1)
    assert [event[0] for event in await watcher.events(2)] == revisions[3:]


@pytest.mark.slow
async def test_a_slow_watch_that_is_overtaken_by_a_compaction_is_cancelled_not_silently_shortened(
    channel: grpc.aio.Channel, ask: Ask, put: Any, small_window: None
) -> None:
    slow = Watcher(channel)
    await slow.create(**ALL)
    written = [(await put(b"k", bytes(100_000)), b"k", bytes(100_000)) for _ in range(200)]
    await compact(ask, written[-2][0])
    seen: list[Any] = []
    while not (response := await slow.read()).canceled:
        seen += [summary_of(event) for event in response.events]
    assert response.compact_revision == written[-2][0]
    assert seen == written[: len(seen)]
    assert len(seen) < len(written)
    slow.call.cancel()


async def test_a_compaction_does_not_disturb_watches_that_are_up_to_date(watcher: Watcher, ask: Ask, put: Any) -> None:
    await watcher.create(**ALL)
    for i in range(20):
        revision = await put(b"k", b"%d" % i)
        assert await watcher.events(1) == [(revision, b"k", b"%d" % i)]
        await compact(ask, revision)
    quiet = await watcher.create(key=b"other")
    revision = await put(b"other")
    assert {(await watcher.read()).watch_id, (await watcher.read()).watch_id} == {0, quiet.watch_id}


async def test_progress_that_is_asked_for_comes_after_all_events(
    watcher: Watcher, put: Any, small_window: None
) -> None:
    first = await put(b"k")
    for _ in range(20):
        revision = await put(b"k")
    await watcher.create(**ALL, start_revision=first)
    await watcher.send(progress=pb.WatchProgressRequest())
    seen = 0
    while (response := await watcher.read()).watch_id != -1:
        seen += len(response.events)
    assert (seen, response.header.revision, len(response.events)) == (21, revision, 0)


async def test_quiet_watches_get_progress_answers_on_request(
    watcher: Watcher, server: MetadataServer, put: Any
) -> None:
    await watcher.create(key=b"a", watch_id=1, progress_notify=True)
    await watcher.create(key=b"b", watch_id=2, progress_notify=True)
    await watcher.create(key=b"c", watch_id=3)
    await put(b"b")
    revision = await put(b"d")
    assert (await watcher.read()).watch_id == 2
    (stream,) = server._streams
    stream.send_progress()
    response = await watcher.read()
    assert (response.watch_id, response.header.revision, len(response.events)) == (1, revision, 0)
    stream.send_progress()
    assert {(await watcher.read()).watch_id for _ in range(2)} == {1, 2}


@pytest.mark.slow
async def test_a_quiet_watch_of_a_busy_store_keeps_a_recent_position(watcher: Watcher, put: Any) -> None:
    await watcher.create(key=b"quiet", progress_notify=True)
    revisions = [await put(b"busy") for _ in range(PROGRESS_EVERY_REVISIONS)]
    response = await watcher.read()
    assert (response.header.revision, len(response.events)) == (revisions[-1], 0)


async def test_a_large_revision_is_sent_in_fragments_to_clients_that_accept_them(
    watcher: Watcher, ask: Ask, put: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_stream, "FRAGMENT_BYTES_MAX", 1000)
    await watcher.create(**ALL, watch_id=1, fragment=True)
    operations = [pb.RequestOp(put=pb.PutRequest(key=b"%d" % i, value=bytes(300))) for i in range(9)]
    await ask("KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    responses = [await watcher.read()]
    while responses[-1].fragment:
        responses.append(await watcher.read())
    assert len(responses) == 3
    assert [event.kv.key for response in responses for event in response.events] == [b"%d" % i for i in range(9)]


async def test_a_client_that_has_stopped_sending_still_receives(watcher: Watcher, put: Any) -> None:
    await watcher.create(key=b"a")
    await watcher.call.done_writing()
    revision = await put(b"a")
    assert await watcher.events(1) == [(revision, b"a", b"")]


async def test_watches_end_with_their_stream(server: MetadataServer, channel: grpc.aio.Channel, put: Any) -> None:
    watchers = [Watcher(channel) for _ in range(3)]
    for watcher in watchers:
        await watcher.create(key=b"a")
        await watcher.create(**ALL)
    assert server._watches.total == 6
    for watcher in watchers:
        watcher.call.cancel()
    await wait_until(lambda: server._watches.total == 0 and not server._streams)
    assert not server._watches._of_key
    assert not server._watches._of_ranges


async def test_a_server_that_stops_sends_its_watches_elsewhere(watcher: Watcher, server: MetadataServer) -> None:
    await watcher.create(key=b"a")
    await server.stop(0)
    assert await watcher.call.code() is grpc.StatusCode.UNAVAILABLE


async def test_bytes_that_are_no_request_end_the_stream(watcher: Watcher) -> None:
    await watcher.call.write(b"\xff\xff\xff")
    assert await watcher.call.code() is grpc.StatusCode.INVALID_ARGUMENT


@pytest.fixture
async def narrow_watcher(server: MetadataServer) -> AsyncIterator[Watcher]:
    """Its window does not grow: it takes in the same number of unread bytes in every run."""
    async with grpc.aio.insecure_channel(server.address, options=[("grpc.http2.bdp_probe", 0)]) as channel:
        yield Watcher(channel)


@pytest.mark.slow
async def test_requests_of_a_client_that_reads_no_answers_are_not_read(
    server: MetadataServer, narrow_watcher: Watcher, put: Any
) -> None:
    for _ in range(12):
        first = await put(b"k", bytes(1_000_000))  # together more than gRPC buffers for a stream that is not read

    async def flood() -> None:
        await narrow_watcher.send(create=pb.WatchCreateRequest(key=b"k", start_revision=first - 11))
        while True:
            await narrow_watcher.send(create=pb.WatchCreateRequest(key=b"b", range_end=b"a"))

    flooding = asyncio.create_task(flood())
    await wait_until(lambda: bool(server._streams))
    (stream,) = server._streams
    await wait_until(lambda: len(stream._responses) == watch_stream.WAITING_RESPONSES_MAX)
    for _ in range(20):
        await put(b"others are served")
        assert len(stream._responses) <= watch_stream.WAITING_RESPONSES_MAX
    flooding.cancel()
    await asyncio.gather(flooding, return_exceptions=True)  # Else it may write to the closed channel.


async def wait_until(holds: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_S):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
