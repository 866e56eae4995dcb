"""The web server: where it listens, and how it ends."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack

import httpx
import pytest
import uvicorn
from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send
from uvicorn.server import ServerState

from magnetar.cli.servers.console import permissions_for
from magnetar.console.http import connections, listener
from magnetar.console.http.permissions import Permissions
from magnetar.console.server import ConsoleServer

NO_CLUSTER = "127.0.0.1:1"


def test_it_starts_without_a_cluster_and_ends_while_a_browser_is_connected() -> None:
    server = ConsoleServer(NO_CLUSTER, 0)
    with httpx.Client(base_url=server.start(), timeout=30.0) as browser:
        response = browser.get("/brokers")
        assert response.status_code == 200
        server.stop()
        assert server.wait(30.0)


def test_a_taken_port_is_an_error_or_another_one_is_used() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        number = taken.getsockname()[1]
        with pytest.raises(OSError, match="in use"):
            ConsoleServer(NO_CLUSTER, number).start()
        server = ConsoleServer(NO_CLUSTER, number, or_any_port=True)
        assert server.start() != f"http://127.0.0.1:{number}"
        server.stop()
        assert server.wait(30.0)


def test_a_console_with_a_token_only_looks_unless_it_is_asked_for_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every user of the machine could use it."""
    assert permissions_for(None, None) == Permissions(changes=True, messages=True)
    assert permissions_for(False, None) == Permissions(changes=False, messages=True)
    monkeypatch.setenv("MAGNETAR_TOKEN_FILE", "ann.token")
    assert permissions_for(None, None) == Permissions(changes=False, messages=False)
    assert permissions_for(True, False) == Permissions(changes=True, messages=False)


def connected(address: str) -> socket.socket:
    host, _, number = address.removeprefix("http://").partition(":")
    return socket.create_connection((host, int(number)), timeout=30.0)


def is_ended(connection: socket.socket) -> bool:
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True


def test_a_connection_without_a_whole_request_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "REQUEST_S", 0.1)
    server = ConsoleServer(NO_CLUSTER, 0)
    address = server.start()
    for sent in (b"", b"GET / HTTP/1.1\r\n", b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n"):
        with connected(address) as idle:
            idle.sendall(sent)
            while not is_ended(idle):
                pass
    server.stop()


def test_idle_connections_of_an_address_keep_none_of_its_browsers_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "WAITING_MAX", 2)
    monkeypatch.setattr(connections, "REQUEST_S", 3600.0)
    server = ConsoleServer(NO_CLUSTER, 0)
    address = server.start()
    with ExitStack() as stack:
        idle = [stack.enter_context(connected(address)) for _ in range(4)]
        assert is_ended(idle[0])
        assert is_ended(idle[1])
        assert httpx.get(f"{address}/brokers", timeout=30.0).status_code == 200
    server.stop()


def test_an_address_with_too_many_connections_keeps_no_other_address_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "OF_AN_ADDRESS_MAX", 2)
    server = ConsoleServer(NO_CLUSTER, 0)
    address = server.start()
    with ExitStack() as stack:
        *_, third = [stack.enter_context(connected(address)) for _ in range(3)]
        assert is_ended(third)
        with httpx.Client(transport=httpx.HTTPTransport(local_address="127.0.0.2"), timeout=30.0) as other:
            assert other.get(f"{address}/brokers").status_code == 200
    server.stop()


async def test_a_browser_that_takes_nothing_loses_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "TAKEN_S", 0.1)
    ended = asyncio.Event()

    async def endless(scope: Scope, receive: Receive, send: Send) -> None:
        async def pieces() -> AsyncIterator[bytes]:
            while True:
                await asyncio.sleep(0)  # After the end of the connection nothing else waits.
                yield bytes(1 << 20)

        await StreamingResponse(pieces())(scope, receive, send)
        ended.set()

    config, state = uvicorn.Config(endless, lifespan="off", log_config=None), ServerState()
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: connections.BrowserConnection(config, state, {}), "127.0.0.1", 0)
    async with server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), limit=1)
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(30.0):
            await ended.wait()
        writer.close()
