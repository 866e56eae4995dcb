"""/metrics, /livez and /readyz."""

import asyncio
import json
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge

from magnetar.node.rpc import ListenError
from magnetar.node.scrapes import Scrapes
from magnetar.node.telemetry import CONNECTIONS_MAX, OF_ADDRESS_MAX, WAITING_MAX, HttpServer


def fetch(port: int, path: str) -> tuple[int, bytes]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


@pytest.fixture
async def problems() -> list[str]:
    return []


@pytest.fixture
async def port(problems: list[str]) -> AsyncIterator[int]:
    registry = CollectorRegistry()
    Counter("magnetar_flights", "Flights.", registry=registry).inc(3)
    server = HttpServer(registry, lambda: problems)
    yield server.start("127.0.0.1:0")
    await server.stop()


async def test_metrics_are_served_in_the_text_format(port: int) -> None:
    status, body = await asyncio.to_thread(fetch, port, "/metrics")
    assert status == 200
    assert b"magnetar_flights_total 3.0" in body


async def test_a_scrape_succeeds_while_the_event_loop_changes_what_a_gauge_reads() -> None:
    loop, loop_thread, shards = asyncio.get_running_loop(), threading.current_thread(), {0: 1}

    async def open_shard() -> None:
        shards[len(shards)] = 1

    def count() -> int:
        total = 0
        for messages in shards.values():
            if threading.current_thread() is not loop_thread:
                asyncio.run_coroutine_threadsafe(open_shard(), loop).result()
            total += messages
        return total

    registry = CollectorRegistry()
    gauge = Gauge("magnetar_messages", "Messages.", registry=registry)
    gauge.set_function(count)
    server = HttpServer(registry, list)
    status, body = await asyncio.to_thread(fetch, server.start("127.0.0.1:0"), "/metrics")
    await server.stop()
    assert (status, body.splitlines()[-1]) == (200, b"magnetar_messages 2.0")


async def test_a_process_with_problems_lives_but_is_not_ready(port: int, problems: list[str]) -> None:
    assert (await asyncio.to_thread(fetch, port, "/readyz"))[0] == 200
    problems.append("no session in the metadata store")
    status, body = await asyncio.to_thread(fetch, port, "/readyz")
    assert status == 503
    assert json.loads(body)["problems"] == problems
    assert (await asyncio.to_thread(fetch, port, "/livez"))[0] == 200


async def test_readiness_for_a_rollout_has_reasons_of_its_own(problems: list[str]) -> None:
    problems.append("read-only")
    rollout: list[str] = []
    server = HttpServer(CollectorRegistry(), lambda: problems, rollout_problems=lambda: rollout)
    port = server.start("127.0.0.1:0")
    try:
        assert (await asyncio.to_thread(fetch, port, "/readyz?for=rollout"))[0] == 200
        rollout.append("copies are missing")
        status, body = await asyncio.to_thread(fetch, port, "/readyz?for=rollout")
        assert (status, json.loads(body)["problems"]) == (503, rollout)
        assert (await asyncio.to_thread(fetch, port, "/readyz?for=fun"))[0] == 404
    finally:
        await server.stop()


async def test_unknown_paths_are_not_found(port: int) -> None:
    assert (await asyncio.to_thread(fetch, port, "/etc/passwd"))[0] == 404


async def test_a_port_in_use_is_one_clear_line(port: int) -> None:
    with pytest.raises(ListenError, match="cannot listen on"):
        HttpServer(CollectorRegistry(), list).start(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("is_encrypted", "authorization", "status"),
    [
        (True, "Bearer marked-secret", 200),
        (True, "Bearer other", 401),
        (True, "", 401),
        (False, "Bearer marked-secret", 403),
    ],
)
def test_a_scrape_proves_its_right_with_a_token_by_https(
    tmp_path: Path, is_encrypted: bool, authorization: str, status: int
) -> None:
    file = tmp_path / "token"
    file.write_text("marked-secret\n")
    server = HttpServer(CollectorRegistry(), list, scrapes=Scrapes(file))
    answered, _, body = server.respond("/metrics", is_encrypted=is_encrypted, authorization=authorization)
    assert answered == status
    assert b"marked-secret" not in body
    assert server.respond("/livez")[0] == 200
    file.write_text("")
    assert server.respond("/metrics", is_encrypted=True, authorization="Bearer ")[0] == 401


def test_metrics_are_not_sent_in_plain_text_while_access_is_enforced() -> None:
    server = HttpServer(CollectorRegistry(), list, scrapes=Scrapes(is_enforced=lambda: True))
    assert [server.respond("/metrics", is_encrypted=encrypted)[0] for encrypted in (False, True)] == [403, 200]


async def test_many_programs_on_one_host_are_answered() -> None:
    """They have more connections than one address may have at a time."""
    server = HttpServer(CollectorRegistry(), list)
    port = server.start("127.0.0.1:0")
    first = [socket.create_connection(("127.0.0.1", port)) for _ in range(OF_ADDRESS_MAX)]
    others = [asyncio.create_task(asyncio.to_thread(fetch, port, "/livez")) for _ in range(4)]
    while len(server._server._waiting) < len(others):  # noqa: ASYNC110  # another thread fills it
        await asyncio.sleep(0.001)
    for connection in first:
        connection.close()
    assert {status for status, _ in await asyncio.gather(*others)} == {200}
    await server.stop()


async def test_one_client_leaves_room_for_others(port: int) -> None:
    """Its silent connections hold a thread each."""
    silent = [socket.create_connection(("127.0.0.1", port)) for _ in range(CONNECTIONS_MAX + WAITING_MAX)]
    with closing(socket.create_connection(("127.0.0.1", port), 20, ("127.0.0.9", 0))) as other:
        other.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        assert b"200" in await asyncio.to_thread(other.recv, 100)
    for connection in silent:
        connection.close()


@pytest.mark.parametrize(
    ("has_token", "is_enforced", "isolates", "shows_names"),
    [(False, True, True, False), (True, True, True, True), (False, False, True, True), (False, True, False, True)],
)
def test_the_names_of_tenants_are_only_hidden_where_anyone_may_scrape(has_token, is_enforced, isolates, shows_names):
    registry = CollectorRegistry()
    Counter("delivered", "", ["topic"], registry=registry).labels("acme/shop/orders").inc()
    Counter("adds", "", ["status"], registry=registry).labels("ok").inc()
    scrapes = Scrapes(Path("token") if has_token else None, lambda: is_enforced, lambda: isolates)
    text = scrapes.exposition(registry)
    assert (b"acme" in text, b'adds_total{status="ok"} 1.0' in text) == (shows_names, True)
