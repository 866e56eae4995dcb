"""Runs a real cluster for application tests, in a separate process that exits with the test.

    import pytest
    from magnetar.client.sync import connect
    from magnetar.client.testing import standalone

    @pytest.fixture(scope="session")
    def server():
        with standalone() as address:
            yield address

    def test_orders_arrive(server):
        with connect(server) as client: ...

The cluster starts in about a second. Use one cluster for the whole test session, with a separate topic for each test. A
`StandaloneServer` can also be stopped and restarted. Requires the `server` extra.

`wait_until_empty` waits for the application's workers, and `deliver_scheduled` delivers scheduled messages before they
are due. `message` builds a message for a handler, `replies` returns the replies to it, and `drain` runs a handler in
the test's own thread.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Self, overload

from magnetar.client import sync
from magnetar.client.app import SharedClient
from magnetar.client.client import Client
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.client.testing import _waiting
from magnetar.client.testing._handlers import drain, message, outcome
from magnetar.client.testing._replies import replies
from magnetar.runtime.extras import NOT_ON_WINDOWS

__all__ = [
    "ServerFailed",
    "StandaloneServer",
    "deliver_scheduled",
    "drain",
    "message",
    "outcome",
    "replies",
    "standalone",
    "wait_until_empty",
]


STOP_TIMEOUT_S = 30.0
PARENT = "MAGNETAR_PARENT"
"""The environment variable with the parent's process id. The server exits when that process exits."""


class ServerFailed(MagnetarError):
    """The server did not start. The error message includes the server's output."""


@contextmanager
def standalone(*, bookies: int = 1, data_dir: str | os.PathLike[str] | None = None) -> Iterator[str]:
    """Runs `magnetar standalone` on free ports of 127.0.0.1.

    Messages are fsynced, as in any cluster. The server also exits if the process that entered the block exits.

    Args:
        bookies: The number of storage nodes, from 1 to 9.
        data_dir: A data directory, which is kept. By default a temporary directory is used and then deleted.

    Yields:
        The server's address, to pass to `connect`.

    Raises:
        ServerFailed: The server did not start.
    """
    with StandaloneServer(bookies=bookies, data_dir=data_dir) as server:
        yield server.address


class StandaloneServer:
    """Like `standalone()`, but can be restarted, to test how an application handles an outage. Use it with `with`.

    with StandaloneServer() as server:
        ...  # connect(server.address)
        server.stop()
        server.start()  # at the same address, with the same data

    With `pulsar=True`, Pulsar's clients can connect to `pulsar_url`.
    """

    def __init__(
        self, *, bookies: int = 1, data_dir: str | os.PathLike[str] | None = None, pulsar: bool = False
    ) -> None:
        self.address = ""
        """The address to pass to `connect`. Empty before the first start."""
        self.pulsar_url = ""
        """With `pulsar=True`, the service URL for Pulsar's clients."""
        self.http_url = ""
        """The URL of the schema registry and of Pulsar's admin routes. It changes with each start."""
        self._pulsar = pulsar
        self._bookies = bookies
        self._data_dir = data_dir
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._process: subprocess.Popen[str] | None = None
        self._keeper: threading.Thread | None = None

    def __enter__(self) -> Self:
        self._temporary = tempfile.TemporaryDirectory(prefix="magnetar-")
        try:
            self.start()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.stop()
        finally:
            self._clean_up()

    def start(self) -> None:
        """Starts the server, unless it is running, and waits until it is ready. Raises ServerFailed on failure."""
        if self._process is not None:
            return
        if sys.platform == "win32":
            raise ServerFailed(NOT_ON_WINDOWS)
        assert self._temporary is not None, "use `with StandaloneServer() as server`"
        log = Path(self._temporary.name, "log")
        started: Future[subprocess.Popen[str]] = Future()
        # The kernel terminates the server when the thread that started it exits, and the caller's thread may be
        # short-lived. A dedicated thread therefore starts the server.
        self._keeper = threading.Thread(target=self._run, args=(log, started), name="magnetar-standalone", daemon=True)
        self._keeper.start()
        self._process = started.result()
        assert self._process.stdout is not None
        ready = self._process.stdout.readline()
        if not ready:
            self._keeper.join(STOP_TIMEOUT_S)
            exit_code = self._process.returncode
            self.stop()
            output = log.read_text(errors="replace").strip()
            raise ServerFailed(f"the server did not start (exit_code=`{exit_code}` output=`{output}`)")
        where = json.loads(ready)
        self.address, self.http_url, self.pulsar_url = str(where["server"]), where["http"], where.get("pulsar", "")

    def stop(self) -> None:
        """Stops the server with SIGTERM and waits for it to exit. Does nothing if the server is not running."""
        process, self._process = self._process, None
        if process is None or self._keeper is None:
            return
        process.terminate()
        self._keeper.join(STOP_TIMEOUT_S)
        if self._keeper.is_alive():
            process.kill()
            self._keeper.join()
        if process.stdout is not None:
            process.stdout.close()

    def _run(self, log: Path, started: Future[subprocess.Popen[str]]) -> None:
        try:
            with log.open("w") as stderr:
                process = subprocess.Popen(
                    self._command(),
                    env={**os.environ, PARENT: str(os.getpid())},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=stderr,
                    text=True,
                )
        except BaseException as error:
            started.set_exception(error)
        else:
            started.set_result(process)
            process.wait()

    def _command(self) -> list[str]:
        assert self._temporary is not None
        port = self.address.rpartition(":")[2] or "0"
        data_dir = self._data_dir or Path(self._temporary.name, "data")
        options = ["--port", port, "--http-port", "0", "--bookies", str(self._bookies), "--output", "json"]
        if self._pulsar:
            options += ["--pulsar-port", self.pulsar_url.rpartition(":")[2] or "0"]
        return [sys.executable, "-m", "magnetar.cli.main", "standalone", "--data-dir", str(data_dir), *options]

    def _clean_up(self) -> None:
        if self._temporary is not None:
            self._temporary.cleanup()
            self._temporary = None


@overload
def wait_until_empty(
    client: sync.Client | SharedClient, topic: str, subscription: str, *, scheduled: bool = False, timeout: float = 30.0
) -> None: ...
@overload
def wait_until_empty(
    client: Client, topic: str, subscription: str, *, scheduled: bool = False, timeout: float = 30.0
) -> Coroutine[Any, Any, None]: ...
def wait_until_empty(
    client: Client | sync.Client | SharedClient,
    topic: str,
    subscription: str,
    *,
    scheduled: bool = False,
    timeout: float = 30.0,
) -> Coroutine[Any, Any, None] | None:
    """Waits until a subscription has acknowledged all its messages. With an asyncio client, await the call.

    The wait covers running handlers, retries, and messages that handlers send to the same topic. A message that has
    become a dead letter counts as acknowledged. If the subscription does not exist yet, the call waits for it.

    Args:
        client: An open asyncio client or blocking client, or a shared client.
        topic: The topic name.
        subscription: The subscription name.
        scheduled: If true, also waits until the topic's scheduled messages are delivered and acknowledged.
        timeout: The maximum wait in seconds.

    Raises:
        TimeoutError: Messages remain. The error says how many, and why they are waiting.
    """
    return _run(client, lambda inner: _waiting.until_empty(inner, topic, subscription, scheduled, timeout))


@overload
def deliver_scheduled(client: sync.Client | SharedClient, topic: str) -> int: ...
@overload
def deliver_scheduled(client: Client, topic: str) -> Coroutine[Any, Any, int]: ...
def deliver_scheduled(client: Client | sync.Client | SharedClient, topic: str) -> Coroutine[Any, Any, int] | int:
    """Delivers a topic's scheduled messages now, in the order of their due times. With an asyncio client, await it.

    Use it only in tests. It cancels each message and sends it again, so an interrupted call can lose a message.

    Args:
        client: An open asyncio client or blocking client, or a shared client.
        topic: The topic to which the messages were sent.

    Returns:
        The number of messages that were delivered.
    """
    return _run(client, lambda inner: _waiting.deliver_scheduled(inner, topic))


def _run[R](
    client: Client | sync.Client | SharedClient, work: Callable[[Client], Coroutine[Any, Any, R]]
) -> Coroutine[Any, Any, R] | R:
    """Returns the coroutine for an asyncio client, and its result for a blocking client."""
    if isinstance(client, SharedClient):
        with client.connection() as connected:
            return _run(connected, work)
    if isinstance(client, sync.Client):
        return client._portal().run(work(client._inner))
    if not isinstance(client, Client):
        raise InvalidArgument(f"the first argument must be a client from connect() (type=`{type(client).__name__}`)")
    return work(client)
