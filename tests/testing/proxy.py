"""Names a proxy in the environment, to check that no part of the product connects to it."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def named_proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """A listener on loopback that the environment names as the proxy for everything; it answers nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for name in ("grpc_proxy", "https_proxy", "http_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{listener.getsockname()[1]}")
        for name in ("no_grpc_proxy", "no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        listener.setblocking(False)
        yield listener


def assert_unused(proxy: socket.socket) -> None:
    with pytest.raises(BlockingIOError):
        proxy.accept()
