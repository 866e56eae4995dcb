"""The real service on loopback, called by the real client and by clients that violate the protocol."""

import asyncio
import random
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from magnetar.ledger.transport.bookie_rpc import AddResult, AddStatus, EntryOutcome
from magnetar.ledger.transport.bookie_wire import (
    FRAME_BYTES_MAX,
    GROUPS_PER_FRAME_MAX,
    ITEMS_PER_FRAME_MAX,
    UnexpectedResponse,
    frame_of_adds,
    frame_of_lac_queries,
    frame_of_reads,
    read_result_from_message,
)
from magnetar.ledger.transport.grpc_bookie import LIGHT_LOAD_BYTES, GrpcBookie
from magnetar.node.authorization import Authorizer, Caller, Resource, Rule
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire.envelope import HEADER_SIZE
from testing.memory_entry_store import MemoryEntryStore

HELLO = common_pb2.Hello(protocol_min=2, protocol_max=2, name="test")
MALFORMED = common_pb2.ERROR_REASON_MALFORMED
VIOLATION = common_pb2.ERROR_REASON_PROTOCOL_VIOLATION


@pytest.fixture
async def bookie(bookies: Any, held_disk: Any) -> AsyncIterator[Any]:
    yield await bookies.start(serve=True, store=MemoryEntryStore(held_disk.sync))
    held_disk.release()


@pytest.fixture
async def client(bookie: Any) -> AsyncIterator[GrpcBookie]:
    client = GrpcBookie("bookie0", bookie.address)
    yield client
    await client.close()


class RawStream:
    """One stream of handmade frames."""

    def __init__(self, channel: grpc.aio.Channel, method: str) -> None:
        self._call = channel.stream_stream(f"/magnetar.v1.BookieService/{method}")()
        self._response = {
            "AddEntries": pb.AddEntriesResponse,
            "ReadEntries": pb.ReadEntriesResponse,
            "ReadLac": pb.ReadLacResponse,
        }[method]

    async def send(self, data: bytes) -> None:
        await self._call.write(data)

    async def end(self) -> None:
        await self._call.done_writing()

    async def receive(self) -> Any:
        """The next frame; None at the end of the stream."""
        data: Any = await self._call.read()
        return None if data is grpc.aio.EOF else self._response.FromString(data)

    async def handshake(self) -> Any:
        await self.send(pb.AddEntriesRequest(hello=HELLO).SerializeToString())
        return (await self.receive()).hello

    def cancel(self) -> None:
        self._call.cancel()


@pytest.fixture
async def channel(bookie: Any) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(bookie.address) as channel:
        yield channel


async def test_entries_are_returned_as_the_same_bytes(client: GrpcBookie, writer: Any) -> None:
    ledger = writer(7)
    assert await client.add(ledger.add(0, 1, payload=b"x" * 70_000)) == AddResult(AddStatus.OK)
    read = await client.read(ledger.read(0, 2))
    assert [response.outcome.name for response in read.responses] == ["HAVE", "HAVE", "PROVABLY_NOT"]
    assert [response.entry for response in read.responses[:2]] == [ledger.entry(e, b"x" * 70_000) for e in (0, 1)]
    lac = await client.read_lac(ledger.lac())
    assert (lac.outcome, lac.lac, lac.last_entry, lac.fenced, lac.epoch) == (EntryOutcome.HAVE, 0, 1, False, 1)


async def test_every_refusal_arrives_with_its_status(client: GrpcBookie, writer: Any) -> None:
    ledger = writer(7, 3)
    await client.add(ledger.add(0))
    assert (await client.add(ledger.add(1, epoch=2))).status is AddStatus.STALE_EPOCH
    assert (await client.add(ledger.add(0, payload=b"other"))).status is AddStatus.CONFLICT
    assert (await client.add(ledger.add(1)._replace(token=b"other"))).status is AddStatus.WRONG_TOKEN
    assert (await client.add(ledger.add(1)._replace(entries=(b"junk",)))).status is AddStatus.MALFORMED
    fenced = await client.read(ledger.read(1, 1, fence=True, epoch=4))
    assert fenced.responses[0].outcome is EntryOutcome.PROVABLY_NOT
    assert (await client.add(ledger.add(1))).status is AddStatus.FENCED
    assert (await client.read_lac(ledger.lac())).fenced
    wrong = await client.read_lac(replace(ledger.lac(), token=b"other"))
    assert (wrong.outcome, bool(wrong.message)) == (EntryOutcome.UNKNOWN, True)


async def test_the_largest_entry_has_a_frame_of_its_own(client: GrpcBookie, writer: Any) -> None:
    big = b"x" * (5 << 20)
    assert (await client.add(writer(7).add(0, payload=big))).status is AddStatus.OK
    read = await client.read(writer(7).read(0, 0))
    assert read.responses[0].entry == writer(7).entry(0, big)


async def test_an_answer_has_at_most_a_frame_of_entries_and_at_least_one(client: GrpcBookie, writer: Any) -> None:
    for entry_id in range(5):
        await client.add(writer(7).add(entry_id, payload=b"x" * 300_000))
    read = await client.read(replace(writer(7).read(0, 4), max_bytes=1 << 30))
    assert len(read.responses) == 3
    read = await client.read(replace(writer(7).read(0, 4), max_bytes=0))
    assert len(read.responses) == 1


async def test_headers_are_returned_only_for_entries_that_verify(client: GrpcBookie, writer: Any) -> None:
    ledger = writer(7)
    assert (await client.add(ledger.add(0, 1, payload=b"x" * 10_000))).status is AddStatus.OK
    whole = await client.read(ledger.read(0, 2))
    headers = await client.read(replace(ledger.read(0, 2), headers_only=True))
    assert [response.outcome for response in headers.responses] == [response.outcome for response in whole.responses]
    assert [response.entry for response in headers.responses] == [
        None if response.entry is None else response.entry[:HEADER_SIZE] for response in whole.responses
    ]


async def test_waiting_calls_and_answers_share_frames(
    channel: grpc.aio.Channel, client: GrpcBookie, held_disk: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames = {"sent": 0}
    parse = pb.AddEntriesRequest.ParseFromString
    assert parse is not None
    await client.add(writer(1).add(0))
    send = client._adds._next_frame

    def counting() -> bytes | None:
        frames["sent"] += 1
        return send()

    monkeypatch.setattr(client._adds, "_next_frame", counting)
    responses = await asyncio.gather(*(client.add(writer(i).add(0)) for i in range(2, 502)))
    assert {response.status for response in responses} == {AddStatus.OK}
    assert frames["sent"] <= 500 / ITEMS_PER_FRAME_MAX + 2


async def test_a_frame_stays_below_its_limit(client: GrpcBookie, writer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    send = client._adds._next_frame

    def measuring() -> bytes | None:
        frame = send()
        sizes.append(len(frame or b""))
        return frame

    monkeypatch.setattr(client._adds, "_next_frame", measuring)
    await asyncio.gather(*(client.add(writer(7).add(e, payload=b"x" * 100_000)) for e in range(40)))
    assert max(sizes) <= FRAME_BYTES_MAX
    assert len(sizes) <= 8


async def test_adds_of_a_ledger_are_judged_in_the_order_of_their_calls(
    client: GrpcBookie, bookie: Any, writer: Any
) -> None:
    futures = [client.add(writer(7).add(0, payload=b"%d" % n)) for n in range(200)]
    statuses = [(await future).status for future in futures]
    assert statuses == [AddStatus.OK] + [AddStatus.CONFLICT] * 199


async def test_the_first_frame_is_a_hello_and_the_answer_names_the_bookie(channel: grpc.aio.Channel) -> None:
    stream = RawStream(channel, "AddEntries")
    reply = await stream.handshake()
    assert (reply.protocol, reply.node_id, reply.cluster) == (2, "bookie0", "magnetar")
    assert reply.max_frame_bytes == FRAME_BYTES_MAX
    await stream.end()
    assert await stream.receive() is None


async def test_an_unsupported_protocol_version_is_refused_naming_both_ranges(channel: grpc.aio.Channel) -> None:
    stream = RawStream(channel, "ReadLac")
    hello = common_pb2.Hello(protocol_min=3, protocol_max=9)
    await stream.send(pb.ReadLacRequest(hello=hello).SerializeToString())
    error = (await stream.receive()).error
    assert error.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION
    assert "caller=`3-9` bookie=`2-2`" in error.message
    assert await stream.receive() is None


def an_add(writer: Any, request_id: int = 1, **changes: Any) -> pb.AddEntriesRequest:
    """A frame with one group."""
    return pb.AddEntriesRequest.FromString(frame_of_adds(request_id, [writer(7).add(0)._replace(**changes)]))


async def test_frames_that_break_the_rules_end_their_stream_and_no_other(
    channel: grpc.aio.Channel, client: GrpcBookie, writer: Any
) -> None:
    add = an_add(writer)
    handshake_and_add = pb.AddEntriesRequest(hello=HELLO)
    handshake_and_add.MergeFrom(add)
    without_epoch = an_add(writer)
    without_epoch.ClearField("epochs")
    too_many = pb.AddEntriesRequest(ledger_ids=range(1, GROUPS_PER_FRAME_MAX + 2))
    without_entry = an_add(writer)
    without_entry.ClearField("entries")
    hello = pb.AddEntriesRequest(hello=HELLO).SerializeToString()
    cases = [
        ([add.SerializeToString()], VIOLATION),
        ([handshake_and_add.SerializeToString()], VIOLATION),
        ([b"\xff\xff\xff"], MALFORMED),
        ([b""], VIOLATION),
        ([hello, hello], VIOLATION),
        ([hello, b"\x12\xff"], MALFORMED),
        ([hello, b""], MALFORMED),
        ([hello, too_many.SerializeToString()], MALFORMED),
        ([hello, without_epoch.SerializeToString()], MALFORMED),
        ([hello, without_entry.SerializeToString()], MALFORMED),
    ]
    bystander = RawStream(channel, "AddEntries")
    await bystander.handshake()
    for frames, reason in cases:
        stream = RawStream(channel, "AddEntries")
        for frame in frames:
            await stream.send(frame)
        response = await stream.receive()
        if response.HasField("hello"):
            response = await stream.receive()
        assert response.error.reason == reason, frames
        assert await stream.receive() is None
    await bystander.send(add.SerializeToString())
    assert (await bystander.receive()).stored == [1]
    assert (await client.add(writer(8).add(0))).status is AddStatus.OK
    bystander.cancel()


async def test_ready_answers_are_sent_before_a_stream_ends_with_an_error(
    channel: grpc.aio.Channel, writer: Any
) -> None:
    stream = RawStream(channel, "AddEntries")
    await stream.handshake()
    await stream.send(an_add(writer, 17).SerializeToString())
    assert (await stream.receive()).stored == [17]
    await stream.send(b"\xff")
    assert (await stream.receive()).error.reason == MALFORMED


@pytest.mark.slow
@pytest.mark.parametrize("method", ["AddEntries", "ReadEntries", "ReadLac"])
async def test_random_bytes_only_end_their_own_stream(
    channel: grpc.aio.Channel, client: GrpcBookie, writer: Any, method: str
) -> None:
    rng = random.Random(f"random bytes for {method}")
    await client.add(writer(7).add(0))
    valid = {
        "AddEntries": frame_of_adds(1, [writer(7).add(0)._replace(ledger_id=9), writer(7).add(0)]),
        "ReadEntries": frame_of_reads(1, [writer(7).read(0, 5, fence=True)]),
        "ReadLac": frame_of_lac_queries(1, [writer(7).lac(fence=True)]),
    }[method]
    for _ in range(150):
        frame = bytearray(rng.randbytes(rng.randrange(60)) if rng.random() < 0.3 else valid)
        for _ in range(rng.randrange(6)):
            if frame:
                frame[rng.randrange(len(frame))] = rng.randrange(256)
        stream = RawStream(channel, method)
        if rng.random() < 0.9:
            await stream.handshake()
        await stream.send(bytes(frame))
        await stream.end()
        while (response := await stream.receive()) is not None:
            assert response.HasField("error") or response.results or response.stored
    read = await client.read(writer(7).read(0, 0))
    assert read.responses[0].entry == writer(7).entry(0)


async def test_a_group_without_a_token_is_refused_and_its_neighbours_are_stored(
    channel: grpc.aio.Channel, writer: Any
) -> None:
    stream = RawStream(channel, "AddEntries")
    await stream.handshake()
    adds = [writer(7).add(0), writer(8).add(0)._replace(token=b""), writer(9).add(0)]
    await stream.send(frame_of_adds(4, adds))
    response = await stream.receive()
    assert response.stored == [4, 6]
    assert [(result.request_id, result.status) for result in response.results] == [(5, pb.ADD_STATUS_MALFORMED)]
    stream.cancel()


async def test_the_bookie_stops_reading_from_a_client_that_reads_no_answers(
    channel: grpc.aio.Channel, client: GrpcBookie, bookie: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ten thousand reads of a large entry, and the client reads no answer: their memory in the bookie is limited."""
    await client.add(writer(7).add(0, payload=b"x" * 900_000))
    under_way = {"now": 0, "most": 0}
    read = bookie.handlers.read

    def counting(group: Any) -> Any:
        under_way["now"] += 1
        under_way["most"] = max(under_way["most"], under_way["now"])
        return read(group)

    monkeypatch.setattr(bookie.handlers, "read", counting)
    stream = RawStream(channel, "ReadEntries")
    await stream.send(pb.ReadEntriesRequest(hello=HELLO).SerializeToString())
    await stream.receive()
    await stream.send(frame_of_reads(0, [writer(7).read(0, 0)] * 10_000))
    for _ in range(3):
        await client.read_lac(writer(7).lac())
    await asyncio.wait_for(client.add(writer(8).add(0)), 5)
    assert 0 < under_way["most"] < 100
    stream.cancel()


async def test_a_call_without_an_answer_in_time_ends_without_one(bookie: Any, held_disk: Any, writer: Any) -> None:
    client = GrpcBookie("bookie0", bookie.address, timeout_s=0.3)

    async def store(entry: int) -> None:
        """On a busy machine a call may take longer than this client waits."""
        async with asyncio.timeout(30):
            while (status := (await client.add(writer(7).add(entry))).status) is not AddStatus.OK:
                assert status is AddStatus.NO_ANSWER

    await store(0)
    held_disk.hold()
    add, fence, lac = await asyncio.gather(
        client.add(writer(7).add(1)),
        client.read(writer(8).read(0, 0, fence=True)),
        client.read_lac(writer(9).lac(fence=True)),
    )
    assert add.status is AddStatus.NO_ANSWER
    assert fence.responses[0].outcome is EntryOutcome.UNKNOWN
    assert lac.outcome is EntryOutcome.UNKNOWN
    held_disk.release()
    await store(1)
    await client.close()


async def test_an_unreachable_bookie_answers_at_once_with_no_answer(writer: Any) -> None:
    client = GrpcBookie("unknown", "127.0.0.1:1", timeout_s=20)
    async with asyncio.timeout(10):
        assert (await client.add(writer(7).add(0))).status is AddStatus.NO_ANSWER
        read = await client.read(writer(7).read(0, 9))
        assert [response.outcome for response in read.responses] == [EntryOutcome.UNKNOWN]
        assert (await client.read_lac(writer(7).lac())).outcome is EntryOutcome.UNKNOWN
    await client.close()
    assert (await client.add(writer(7).add(0))).status is AddStatus.NO_ANSWER


@pytest.mark.parametrize(("bookie_id", "cluster"), [("bookie1", "magnetar"), ("bookie0", "another")])
async def test_another_bookie_at_the_address_gets_no_entries(
    bookie: Any, writer: Any, bookie_id: str, cluster: str
) -> None:
    client = GrpcBookie(bookie_id, bookie.address, cluster=cluster)
    result = await client.add(writer(7).add(0))
    assert result.status is AddStatus.NO_ANSWER
    assert "a different bookie is listening at this address: id=`bookie0` cluster=`magnetar`" in result.message
    read = await client.read(writer(7).read(0, 0))
    assert [response.outcome for response in read.responses] == [EntryOutcome.UNKNOWN]
    await client.close()
    client = GrpcBookie("bookie0", bookie.address, cluster="magnetar")
    assert (await client.add(writer(7).add(0))).status is AddStatus.OK
    await client.close()


async def test_closing_a_client_completes_waiting_calls(bookie: Any, held_disk: Any, writer: Any) -> None:
    client = GrpcBookie("bookie0", bookie.address)
    held_disk.hold()
    add = client.add(writer(7).add(0))
    await held_disk.syncing.wait()
    late = client.add(writer(7).add(1))
    await client.close()
    assert (await add).status is AddStatus.NO_ANSWER
    assert (await late).status is AddStatus.NO_ANSWER


async def test_calls_that_wait_for_a_bookie_are_limited_and_answered_busy_beyond(
    bookie: Any, held_disk: Any, writer: Any
) -> None:
    client = GrpcBookie("bookie0", bookie.address, held_bytes_max=100_000)
    held_disk.hold()
    adds = [client.add(writer(7).add(e, payload=b"x" * 10_000)) for e in range(30)]
    busy = [add for add in adds if add.done()]
    assert len(busy) == 21
    assert {add.result().status for add in busy} == {AddStatus.BUSY}
    held_disk.release()
    statuses = [(await add).status for add in adds]
    assert statuses.count(AddStatus.OK) == 9
    assert (await client.add(writer(7).add(9))).status is AddStatus.OK
    await client.close()


async def started(directory: Path, port: int) -> tuple[asyncio.subprocess.Process, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        str(Path(__file__).with_name("serving_process.py")),
        str(directory),
        str(port),
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    address = (await process.stdout.readline()).decode().strip()
    assert address, "the process ended early"
    return process, address


@pytest.mark.process
async def test_a_client_survives_the_kill_of_its_bookie_and_reconnects(tmp_path: Path, writer: Any) -> None:
    process, address = await started(tmp_path, 0)
    client = GrpcBookie("bookie0", address)
    adds = {e: client.add(writer(7).add(e, payload=b"x" * 2000)) for e in range(2000)}
    await adds[500]
    process.send_signal(signal.SIGKILL)
    results = {e: await add for e, add in adds.items()}
    acked = {e for e, result in results.items() if result.status is AddStatus.OK}
    assert {result.status for result in results.values()} <= {AddStatus.OK, AddStatus.NO_ANSWER, AddStatus.BUSY}
    await process.wait()
    assert (await client.add(writer(7).add(5000))).status is AddStatus.NO_ANSWER
    process, _ = await started(tmp_path, int(address.rpartition(":")[2]))
    async with asyncio.timeout(15):
        while (await client.add(writer(7).add(5001))).status is not AddStatus.OK:
            pass
    for e in acked:
        read = await client.read(writer(7).read(e, e))
        assert read.responses[0].entry == writer(7).entry(e, b"x" * 2000), (e, read.message)
    process.kill()
    await process.wait()
    await client.close()


async def test_the_service_lists_ledgers_and_reports_the_status(
    channel: grpc.aio.Channel, client: GrpcBookie, writer: Any
) -> None:
    await client.add(writer(7, 2).add(0))
    await client.add(writer(9, 1).add(0))
    await client.read_lac(writer(9, 5).lac(fence=True))
    await client.read_lac(writer(11, 5).lac(fence=True))
    call = channel.unary_stream("/magnetar.v1.BookieService/ListLedgers")(b"")
    frames = [pb.ListLedgersResponse.FromString(data) async for data in call]
    found = [(ledger.ledger_id, ledger.fenced, ledger.limbo, ledger.epoch) for f in frames for ledger in f.ledgers]
    assert found == [(7, False, False, 2), (9, True, False, 5)]
    data = await channel.unary_unary("/magnetar.v1.BookieService/Status")(b"")
    status = pb.StatusResponse.FromString(data)
    assert (status.bookie_id, status.ledgers, status.limbo) == ("bookie0", 2, False)
    assert status.state == 1
    assert status.disk_total_bytes == 1000 << 20
    assert status.stored_bytes > 0


@pytest.mark.parametrize("outcomes", [[], [1], [1, 2], [1, 1, 1]])
def test_an_answer_that_contradicts_itself_counts_as_unknown(outcomes: list[Any]) -> None:
    message = pb.ReadResult(outcomes=outcomes, entries=[b"a", b"b"] if len(outcomes) != 1 else [])
    with pytest.raises(UnexpectedResponse):
        read_result_from_message(message)


def test_an_outcome_of_a_later_version_counts_as_unknown() -> None:
    result = read_result_from_message(pb.ReadResult(outcomes=[9, 0, 2]))  # type: ignore[list-item]
    assert [response.outcome.name for response in result.responses] == ["UNKNOWN", "UNKNOWN", "PROVABLY_NOT"]


async def test_small_adds_gather_while_two_frames_are_unanswered(
    bookie: Any, client: GrpcBookie, held_disk: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One frame is stored and one waits in the bookie's queue: more would make its next groups smaller, not sooner."""
    assert (await client.add(writer(1).add(0))).status is AddStatus.OK
    frames: list[int] = []
    add_all = bookie.handlers.add_all

    def counting(groups: Any) -> Any:
        frames.append(len(groups))
        return add_all(groups)

    monkeypatch.setattr(bookie.handlers, "add_all", counting)
    held_disk.hold()
    adds = []
    for ledger_id in range(2, 42):
        adds.append(client.add(writer(ledger_id).add(0)))
        await client.read(writer(1).read(0, 0))  # The loop runs, and another stream is not delayed.
    assert len(frames) <= 2
    held_disk.release()
    assert {(await add).status for add in adds} == {AddStatus.OK}
    assert len(frames) <= 3
    assert sum(frames) == 40


async def test_a_second_frame_is_sent_only_once_the_load_is_not_light(bookie: Any, held_disk: Any, writer: Any) -> None:
    client = GrpcBookie("bookie0", bookie.address, timeout_s=60)
    assert (await client.add(writer(1).add(0))).status is AddStatus.OK
    held_disk.hold()
    adds = []
    for ledger_id in range(2, 6):
        adds.append(client.add(writer(ledger_id).add(0)))
        await client.read(writer(1).read(0, 0))  # Lets the stream of adds send what it may.
    assert len(client._adds._small_frames) == 1
    adds.append(client.add(writer(6).add(0, payload=bytes(LIGHT_LOAD_BYTES))))
    while client._adds._queue:
        await client.read(writer(1).read(0, 0))
    assert len(client._adds._small_frames) == 2
    held_disk.release()
    assert {(await add).status for add in adds} == {AddStatus.OK}
    await client.close()


async def test_a_caller_that_is_no_broker_reads_but_does_not_fence(bookies: Any) -> None:
    async def authenticate(_token: str, caller: Caller) -> Caller:
        return caller

    def authorize(_caller: Caller, rule: Rule, _resource: Resource | None) -> str | None:
        return "only brokers" if rule is Rule.BROKERS else None

    bookie = await bookies.start(serve=True, authorizer=Authorizer("test", authenticate, authorize))
    async with grpc.aio.insecure_channel(bookie.address) as channel:
        stream = RawStream(channel, "ReadEntries")
        await stream.handshake()
        await stream.send(pb.ReadEntriesRequest(groups=[pb.ReadGroup(request_id=1, ledger_id=7)]).SerializeToString())
        assert not (await stream.receive()).HasField("error")
        fence = pb.ReadGroup(request_id=2, ledger_id=7, epoch=9, fence=True)
        await stream.send(pb.ReadEntriesRequest(groups=[fence]).SerializeToString())
        assert (await stream.receive()).error.reason == common_pb2.ERROR_REASON_NOT_AUTHORIZED
        adds = RawStream(channel, "AddEntries")
        assert (await adds.receive()).error.message == "only brokers"
