"""Connections of Kafka clients: raw bytes, as good and bad clients send them."""

import asyncio
import socket
import ssl
import struct
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from magnetar.kafka.network import connection as connection_module
from magnetar.kafka.network.connection import ConnectionProtocol
from magnetar.kafka.network.metrics import KafkaMetrics
from magnetar.kafka.network.request_memory import LONG_REQUESTS_MAX, PIPELINED_PER_ITERATION, RequestMemory
from magnetar.kafka.network.request_queue import SMALL_BYTES, WAITING_MAX
from magnetar.kafka.protocol.apis import OPEN, ApiKey
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.authorization import Authorizer, PortKind
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.wire.kafka.codec import decode_response, encode_request
from testing.broker_world import eventually
from testing.certificate_files import write_certificate

PATIENCE_S = 10.0


def request(key: int, version: int, number: int, body: bytes = b"", tags: bytes = b"") -> bytes:
    frame = struct.pack(">hhih", key, version, number, -1) + tags + body
    return struct.pack(">i", len(frame)) + frame


def described(number: int, topic: str = "orders") -> bytes:
    """Metadata 1 of one topic."""
    return request(ApiKey.METADATA, 1, number, b"".join(encode_request(3, 1, {"topics": [{"name": topic}]})))


async def response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Its number, and the rest."""
    async with asyncio.timeout(PATIENCE_S):
        frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
    return int.from_bytes(frame[:4], "big"), frame[4:]


@asynccontextmanager
async def served(
    handlers: dict[int, Any],
    connections: set[ConnectionProtocol] | None = None,
    authorizer: Authorizer = OPEN,
    tls: Path | None = None,
):
    """A port with these handlers, as `(reader, writer)` of one client. `tls`: the directory of its certificate."""
    connections = set() if connections is None else connections
    metrics = KafkaMetrics(CollectorRegistry(), lambda: len(connections))
    loop = asyncio.get_running_loop()
    memory = RequestMemory(1 << 20)
    kind = PortKind.CLIENTS if tls else PortKind.PLAIN
    server = await loop.create_server(
        lambda: ConnectionProtocol(handlers, connections, memory, metrics, authorizer, kind),
        "127.0.0.1",
        0,
        ssl=tls and ServerCertificate(tls, CollectorRegistry()).context(),
    )
    trusted = tls and ssl.create_default_context(cafile=str(tls / "ca.crt"))
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusted)
    try:
        yield reader, writer
    finally:
        writer.close()
        server.close()
        await asyncio.gather(*(protocol.stop() for protocol in list(connections)))


async def named(request: Any) -> dict[str, Any]:
    """Metadata with one topic: the one that was asked for."""
    name = request.body["topics"][0]["name"]
    return {"brokers": [], "topics": [{"name": name, "topic_id": bytes(16), "partitions": []}]}


async def never_answered(_request: Any) -> None:
    await asyncio.Event().wait()


def large_join() -> bytes:
    join = {"group_id": "g", "session_timeout_ms": 1, "rebalance_timeout_ms": 1, "member_id": "", "protocol_type": ""}
    return b"".join(encode_request(11, 2, join | {"protocols": [{"name": "", "metadata": bytes(4 << 20)}]}))


def name_in(body: bytes) -> str:
    found: str = decode_response(3, 1, body, 0, len(body))["topics"][0]["name"]
    return found


async def test_an_outage_of_the_metadata_store_closes_the_connection_without_an_error_in_the_log() -> None:
    async def unavailable(_request: Any) -> None:
        raise MetadataUnavailable("the metadata store did not answer")

    with capture_logs() as logs:
        async with served({ApiKey.METADATA: unavailable}) as (reader, writer):
            writer.write(described(1))
            assert await reader.read() == b""
    assert [line for line in logs if line["log_level"] == "error"] == []


async def test_requests_are_answered_in_their_order_however_they_are_cut() -> None:
    async with served({3: named}) as (reader, writer):
        data = b"".join(described(number, f"t{number}") for number in range(100))
        for start in range(0, len(data), 7):
            writer.write(data[start : start + 7])
            if start % 70 == 0:
                await writer.drain()
                await asyncio.sleep(0)
        found = [await response(reader) for _ in range(100)]
    assert [(number, name_in(body)) for number, body in found] == [(n, f"t{n}") for n in range(100)]


async def test_an_answer_that_comes_later_holds_up_only_answers() -> None:
    later: list[asyncio.Future[Any]] = []

    async def begin(request: Any) -> asyncio.Future[Any]:
        later.append(asyncio.get_running_loop().create_future())
        if len(later) == 2:
            later[1].set_result(await named(request))
            later[0].get_loop().call_soon(later[0].set_result, await named(request))
        return later[-1]

    async with served({3: begin}) as (reader, writer):
        writer.write(described(1) + described(2))
        assert [(await response(reader))[0] for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("buffers_max", [3, connection_module.JOINED_BUFFERS_MAX])
async def test_responses_that_complete_together_arrive_in_order_up_to_a_failed_one(
    buffers_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "JOINED_BUFFERS_MAX", buffers_max)
    later: list[tuple[asyncio.Future[Any], dict[str, Any]]] = []

    async def begin(request: Any) -> asyncio.Future[Any]:
        later.append((asyncio.get_running_loop().create_future(), await named(request)))
        return later[-1][0]

    async with served({3: begin}) as (reader, writer):
        writer.write(b"".join(map(described, range(7))))
        await eventually(lambda: len(later) == 7)
        later.pop(5)[0].cancel()
        for future, message in reversed(later):
            future.set_result(message)
        assert [(await response(reader))[0] for _ in range(5)] == [0, 1, 2, 3, 4]
        assert await reader.read() == b""


async def test_an_unknown_version_of_api_versions_is_answered_in_version_0() -> None:
    async def never(_request: Any) -> None:
        raise AssertionError("the request cannot be decoded")

    async with served({18: never}) as (reader, writer):
        writer.write(request(18, 9, 5, b"\xff\xff\xff"))
        number, body = await response(reader)
    assert number == 5
    assert decode_response(18, 0, body, 0, len(body)) == {
        "error_code": 35,
        "api_keys": [{"api_key": 18, "min_version": 0, "max_version": 4}],
    }


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">i", 1 << 30),
        struct.pack(">i", -5),
        struct.pack(">i", 3) + b"abc",
        b"GET / HTTP/1.1\r\n\r\n",
        request(3, 99, 1),
        request(99, 0, 1),
        request(3, 1, 1, b"\0\0\0\5"),
        request(3, 1, 1, b"\x7f\xff\xff\xff"),
        request(3, 1, 1, b"\0\0\0\1\0\2\xff\xff"),
        request(3, 9, 1, b"\0\1\0\0\0", tags=b"\x65" + b"\0\0" * 101),
        request(ApiKey.JOIN_GROUP, 2, 1, large_join()),
    ],
    ids=[
        "too long",
        "negative",
        "too short",
        "http",
        "version",
        "api",
        "truncated",
        "too many elements",
        "no text",
        "tags",
        "too large to wait",
    ],
)
async def test_a_client_that_sends_something_else_is_cut_off_alone(data: bytes) -> None:
    async with served({3: named, ApiKey.JOIN_GROUP: never_answered}) as (reader, writer):
        host, port = writer.get_extra_info("peername")[:2]
        bad_reader, bad_writer = await asyncio.open_connection(host, port)
        bad_writer.write(data)
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await bad_reader.readexactly(1)
        bad_writer.close()
        writer.write(described(1))
        assert (await response(reader))[0] == 1


async def test_what_a_client_publishes_before_it_leaves_is_handled() -> None:
    """Producers with acks=0 wait for no answer."""
    arrived: list[int] = []
    blocked, done = asyncio.Event(), asyncio.Event()

    async def publish(request: Any) -> None:
        await blocked.wait()
        arrived.append(request.body["timeout_ms"])
        if len(arrived) == 3:
            done.set()

    async with served({0: publish}) as (_reader, writer):
        for number in range(3):
            body = {"transactional_id": None, "acks": 0, "timeout_ms": number, "topic_data": []}
            writer.write(request(0, 7, number, b"".join(encode_request(0, 7, body))))
        await writer.drain()
        writer.close()
        await writer.wait_closed()
        blocked.set()
        async with asyncio.timeout(PATIENCE_S):
            await done.wait()
    assert arrived == [0, 1, 2]


async def drains(writer: asyncio.StreamWriter) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            await writer.drain()
            return True
    return False


@pytest.mark.slow
async def test_a_client_that_floods_waits() -> None:
    """A broker reads no more than it can handle soon."""
    begun: list[int] = []
    go_on = asyncio.Event()

    async def wait(request: Any) -> dict[str, Any]:
        begun.append(1)
        await go_on.wait()
        return await named(request)

    async with served({3: wait}) as (reader, writer):
        sent = 0
        frame = described(1, "t" * 200)
        while await drains(writer):
            writer.write(frame * 100)
            sent += 100
        assert len(begun) == 1
        assert sent > WAITING_MAX
        go_on.set()
        for _ in range(sent):
            await response(reader)


async def test_a_link_that_stops_sends_the_answers_that_are_due_soon() -> None:
    """Else clients would publish again what is stored."""
    connections: set[ConnectionProtocol] = set()
    later: list[asyncio.Future[Any]] = []

    async def begin(request: Any) -> asyncio.Future[Any]:
        later.append(asyncio.get_running_loop().create_future())
        return later[-1]

    async with served({3: begin}, connections) as (reader, writer):
        writer.write(described(1) + described(2))
        await eventually(lambda: len(later) == 2)
        stopping = asyncio.gather(*(protocol.stop() for protocol in connections))
        await asyncio.sleep(0)
        for future in later:
            future.set_result({"brokers": [], "topics": []})
        assert [(await response(reader))[0] for _ in range(2)] == [1, 2]
        assert await reader.read() == b""
        await stopping


async def test_after_it_has_authenticated_a_client_may_send_a_large_request() -> None:
    """Some producers begin with what they publish, and others wait."""

    async def authenticate(request: Any) -> dict[str, Any]:
        request.connection.caller = replace(request.connection.caller, principal="token:app")
        return {"error_message": None, "auth_bytes": b""}

    authorizer = Authorizer(
        "", OPEN.authenticate, lambda caller, *_: None if caller.principal == "token:app" else "a stranger"
    )
    connections: set[ConnectionProtocol] = set()
    async with served({3: named, 36: authenticate}, connections, authorizer) as (reader, writer):
        writer.write(request(36, 0, 1, b"".join(encode_request(36, 0, {"auth_bytes": b""}))))
        assert (await response(reader))[0] == 1
        (protocol,) = connections
        assert protocol._login_deadline is None, "it is not cut off for its silence"
        topics = [{"name": "t" * 200}] * (SMALL_BYTES // 200 + 1)
        writer.write(request(3, 1, 2, b"".join(encode_request(3, 1, {"topics": topics}))))
        assert (await response(reader))[0] == 2


async def test_long_requests_that_take_too_long_end_and_others_get_their_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "LONG_REQUEST_S", 0.0)
    body = b"".join(encode_request(3, 1, {"topics": [{"name": "t" * 200}] * (SMALL_BYTES // 200 + 1)}))

    async def hang_once(request: Any) -> dict[str, Any]:
        hung.append(request)
        if len(hung) <= LONG_REQUESTS_MAX:
            await asyncio.Event().wait()
        return await named(request)

    hung: list[Any] = []
    async with served({3: hang_once}) as (reader, writer):
        others = [
            await asyncio.open_connection(*writer.get_extra_info("peername")[:2]) for _ in range(LONG_REQUESTS_MAX)
        ]
        for other_reader, other in others:
            other.write(request(3, 1, 1, body))
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await response(other_reader)
            other.close()
        writer.write(request(3, 1, 2, body))
        assert (await response(reader))[0] == 2


@pytest.mark.slow
@pytest.mark.parametrize("encrypted", [False, True])
async def test_answers_that_clients_do_not_read_are_counted(encrypted: bool, tmp_path: Path) -> None:
    """They are in the broker's memory as long as the client stands still."""
    tls = write_certificate(tmp_path / "tls", new_authority("test", days=1), "127.0.0.1") if encrypted else None
    connections: set[ConnectionProtocol] = set()
    size_bytes = 16 << 20

    async def large(_request: Any) -> dict[str, Any]:
        return {"error_message": None, "auth_bytes": bytes(size_bytes)}

    async with served({36: large}, connections, tls=tls) as (reader, writer):
        # Else the kernel gives this connection more and more memory, in the end for a whole answer.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        writer.write(request(36, 0, 1, b"".join(encode_request(36, 0, {"auth_bytes": b""}))))
        await eventually(lambda: bool(connections))
        (protocol,) = connections
        unread = protocol._memory.unread_responses
        await eventually(lambda: unread.size_bytes > size_bytes // 2)
        await response(reader)
        await eventually(lambda: unread.size_bytes == 0)
        writer.write(request(36, 0, 2, b"".join(encode_request(36, 0, {"auth_bytes": b""}))))
        await eventually(lambda: unread.size_bytes > size_bytes // 2)
        protocol.disconnect("the client stands still")
        await eventually(lambda: unread.size_bytes == 0)


async def test_an_encrypted_connection_that_was_just_cut_can_be_stopped(tmp_path: Path) -> None:
    tls = write_certificate(tmp_path / "tls", new_authority("test", days=1), "127.0.0.1")
    connections: set[ConnectionProtocol] = set()
    async with served({3: named}, connections, tls=tls) as (reader, writer):
        writer.write(described(1))
        await response(reader)
        (protocol,) = connections
        protocol.disconnect("the client stands still")
        await protocol.stop()
        assert not connections


async def test_a_request_is_freed_when_it_is_answered() -> None:
    """Not with the next one: silent clients would keep the memory of their last requests."""
    connections: set[ConnectionProtocol] = set()
    async with served({3: named}, connections) as (reader, writer):
        writer.write(described(1))
        await response(reader)
        (protocol,) = connections
        data = described(2, "t" * 300)
        unused = sys.getrefcount(data)
        protocol.data_received(data)
        await response(reader)
        assert sys.getrefcount(data) == unused


async def test_a_connection_ends_with_the_task_that_answers_it() -> None:
    async def cancelled(_request: Any) -> None:
        raise asyncio.CancelledError

    async with served({3: cancelled}) as (reader, writer):
        writer.write(described(1))
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await response(reader)


async def test_what_a_client_publishes_behind_a_request_that_waits_is_handled_when_it_leaves() -> None:
    waiting, published = asyncio.Event(), asyncio.Event()

    async def wait(_request: Any) -> None:
        waiting.set()
        await asyncio.Event().wait()

    async def publish(_request: Any) -> None:
        published.set()

    body = {"transactional_id": None, "acks": 0, "timeout_ms": 1, "topic_data": []}
    async with served({0: publish, 3: wait}) as (_reader, writer):
        writer.write(described(1) + request(0, 7, 2, b"".join(encode_request(0, 7, body))))
        await waiting.wait()
        writer.close()
        async with asyncio.timeout(PATIENCE_S):
            await published.wait()


@pytest.mark.parametrize("delays_responses", [False, True])
async def test_a_throttled_connection_is_not_read_and_starts_no_request(delays_responses) -> None:
    started, connections = [], set()

    async def throttling(request: Any) -> dict[str, Any]:
        started.append(request)
        if len(started) == 1:
            request.connection.flow.throttle(3_600, delays_responses=delays_responses)
        return await named(request)

    async with served({3: throttling}, connections) as (reader, writer):
        writer.write(described(1) + described(2))
        first = asyncio.create_task(response(reader))
        await eventually(lambda: started and (delays_responses or first.done()))
        (protocol,) = connections
        assert (len(started), len(protocol._responses), protocol._transport.is_reading()) == (
            1,
            delays_responses,
            False,
        )
        protocol._flow.end_throttle()
        assert [(await first)[0], (await response(reader))[0]] == [1, 2]


async def test_a_throttle_ends_by_itself() -> None:
    times = []

    async def throttling(request: Any) -> dict[str, Any]:
        times.append(asyncio.get_running_loop().time())
        request.connection.flow.throttle(0.05)
        request.connection.flow.throttle(0.001)
        return await named(request)

    async with served({3: throttling}) as (reader, writer):
        writer.write(described(1) + described(2))
        assert [(await response(reader))[0] for _ in range(2)] == [1, 2]
    assert times[1] - times[0] >= 0.045


async def test_a_finished_connection_sends_its_responses_and_starts_no_later_request() -> None:
    started, later = [], asyncio.get_running_loop().create_future()

    async def finishing(request: Any) -> Any:
        started.append(request)
        if len(started) == 1:
            return later
        request.connection.flow.finish("the test is over")
        return await named(request)

    async with served({3: finishing}) as (reader, writer):
        writer.write(b"".join(map(described, range(1, 5))))
        await eventually(lambda: len(started) == 2)
        writer.write(described(5))
        later.set_result(await named(started[0]))
        assert [(await response(reader))[0] for _ in range(2)] == [1, 2]
        assert await reader.read() == b""
    assert len(started) == 2


async def test_pipelined_requests_let_other_work_run_between_them():
    started, seen = [], []

    async def handle(request):
        if not started:
            asyncio.get_running_loop().call_soon(lambda: seen.append(len(started)))
        started.append(request)
        return await named(request)

    async with served({3: handle}) as (reader, writer):
        writer.write(b"".join(map(described, range(500))))
        assert [(await response(reader))[0] for _ in range(500)] == list(range(500))
    assert seen[0] <= PIPELINED_PER_ITERATION + 1


async def test_requests_for_the_ends_of_epochs_overlap_and_end_with_their_connection() -> None:
    waiting: list[asyncio.Future[dict[str, Any]]] = []

    async def ends(_request: object) -> dict[str, Any]:
        waiting.append(asyncio.get_running_loop().create_future())
        return await waiting[-1]

    key = ApiKey.OFFSET_FOR_LEADER_EPOCH
    body = b"".join(encode_request(key, 2, {"topics": []}))
    with capture_logs() as logs:
        async with served({key: ends}) as (reader, writer):
            writer.write(b"".join(request(key, 2, number, body) for number in range(3)))
            await eventually(lambda: len(waiting) == 3)
            for number in (1, 0):
                waiting[number].set_result({"topics": []})
            assert [(await response(reader))[0] for _ in range(2)] == [0, 1]
            writer.close()
            await eventually(waiting[2].cancelled)
    assert not [line for line in logs if line["log_level"] == "error"]
