"""The engines under test, and the servers and proxies for them."""

import asyncio
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import grpc
import grpc.aio
import pytest

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import (
    MetadataStore,
)
from testing.clock import Clock
from testing.etcd_programs import etcd_program
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore
from testing.metadata_process import MetadataProcess
from testing.ports import free_ports
from testing.suspend import suspend

HISTORY_CHANGES_MAX = 50
WAIT_S = 30.0
PORT_ATTEMPTS_MAX = 5


class Etcd:
    """One etcd process of a cluster, that can be killed, stopped for a while, and started again."""

    def __init__(
        self, name: str, directory: Path, initial_cluster: str, client: int, peer: int, tls: Path | None = None
    ) -> None:
        """`tls`: the directory with its certificate; it demands one of its clients, too."""
        self.address = f"127.0.0.1:{client}"
        url = f"{'http' if tls is None else 'https'}://{self.address}"
        self._command = [
            str(etcd_program()), "--name", name, "--data-dir", str(directory / name),
            "--listen-client-urls", url, "--advertise-client-urls", url,
            "--listen-peer-urls", f"http://127.0.0.1:{peer}",
            "--initial-advertise-peer-urls", f"http://127.0.0.1:{peer}", "--initial-cluster", initial_cluster,
            "--heartbeat-interval", "20", "--election-timeout", "200", "--unsafe-no-fsync", "--log-level", "fatal",
        ]  # fmt: skip
        if tls is not None:
            self._command += ["--cert-file", str(tls / "tls.crt"), "--key-file", str(tls / "tls.key")]
            self._command += ["--client-cert-auth", "--trusted-ca-file", str(tls / "ca.crt")]
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"etcd://{self.address}"

    def start(self, *options: str) -> None:
        self._process = subprocess.Popen(
            [*self._command, *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def wait_listening(self) -> bool:
        """False if it could not begin."""
        assert self._process is not None
        deadline = time.monotonic() + WAIT_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), socket.create_connection(self.address.split(":"), timeout=1):  # type: ignore[arg-type]
                return True
            time.sleep(0.01)
        return False

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()  # also ends one that is stopped
            self._process.wait()
            self._process = None

    def stop(self) -> None:
        """Suspends it: connections stay open, and new ones are accepted, but it does not answer."""
        assert self._process is not None
        suspend(self._process)

    def go_on(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def call(self, method: str, request: Any, response: Callable[[], Any]) -> Any:
        """Calls that the store does not have."""
        with grpc.insecure_channel(self.address) as channel:
            return response().FromString(
                channel.unary_unary(f"/etcdserverpb.{method}")(
                    request.SerializeToString(), timeout=WAIT_S, wait_for_ready=True
                )
            )

    def revision(self) -> int:
        response = self.call("KV/Range", pb.RangeRequest(key=b"x"), pb.RangeResponse)
        return int(response.header.revision)

    def delete_all(self) -> None:
        self.call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"), pb.DeleteRangeResponse)

    def compact(self) -> None:
        """Compacts all changes so far."""
        self.call("KV/Compact", pb.CompactionRequest(revision=self.revision()), pb.CompactionResponse)


def start_cluster(directory: Path, members: int) -> list[Etcd]:
    """Starts again if another process uses one of the ports meanwhile."""
    for attempt in range(PORT_ATTEMPTS_MAX):
        ports = free_ports(2 * members)
        initial = ",".join(f"m{i}=http://127.0.0.1:{ports[2 * i + 1]}" for i in range(members))
        folder = directory / str(attempt)
        cluster = [Etcd(f"m{i}", folder, initial, ports[2 * i], ports[2 * i + 1]) for i in range(members)]
        for member in cluster:
            member.start()
        if all(member.wait_listening() for member in cluster):
            return cluster
        for member in cluster:
            member.kill()
    raise AssertionError("etcd does not start")


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    """A real etcd that tests share: none of them may harm it."""
    (member,) = start_cluster(tmp_path_factory.mktemp("etcd"), 1)
    yield member
    member.kill()


@pytest.fixture
def etcd_cluster(tmp_path: Path) -> Iterator[Callable[[int], list[Etcd]]]:
    """Starts a cluster of so many members, for this test alone."""
    started: list[Etcd] = []

    def start(members: int) -> list[Etcd]:
        started.extend(cluster := start_cluster(tmp_path / "etcd", members))
        return cluster

    yield start
    for member in started:
        member.kill()


class Proxy:
    """A proxy between a store and an endpoint. It can cut connections, hang, or lose data."""

    def __init__(self, target: str) -> None:
        self.target = target
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._flows = asyncio.Event()
        self._flows.set()
        self._loses_replies = False
        self.port = 0

    @property
    def url(self) -> str:
        return f"etcd://127.0.0.1:{self.port}"

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    def cut(self) -> None:
        """Ends the open connections and loses data in transit. Accepts new ones."""
        for writer in self._writers:
            writer.transport.abort()

    def refuse(self) -> None:
        """Ends the connections, and accepts no new ones until it is started again."""
        if self._server is not None:
            self._server.close()
        self.cut()

    def hang(self) -> None:
        """Accepts connections and bytes, and forwards nothing."""
        self._flows.clear()

    def lose_replies(self) -> None:
        self._loses_replies = True

    def heal(self) -> None:
        self._loses_replies = False
        self._flows.set()

    async def close(self) -> None:
        self.refuse()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        upstream: asyncio.StreamWriter | None = None
        with suppress(OSError, asyncio.CancelledError):
            back, upstream = await asyncio.open_connection(*self.target.split(":"))
            self._writers.add(upstream)
            await asyncio.gather(self._pipe(reader, upstream, False), self._pipe(back, writer, True))
        for end in (writer, upstream):
            if end is not None:
                end.transport.abort()
                self._writers.discard(end)
        self._tasks.discard(task)

    async def _pipe(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, replies: bool) -> None:
        while data := await reader.read(1 << 16):
            await self._flows.wait()
            if not (replies and self._loses_replies):
                writer.write(data)
                await writer.drain()
        writer.transport.abort()


@pytest.fixture
async def proxy_of() -> AsyncIterator[Callable[[str], Awaitable[Proxy]]]:
    """Starts a proxy before an address."""
    proxies: list[Proxy] = []

    async def start(target: str) -> Proxy:
        proxies.append(proxy := Proxy(target))
        await proxy.start()
        return proxy

    yield start
    for proxy in proxies:
        await proxy.close()


class FakeEtcd:
    """A gRPC server with any answers: `responses` has a function of the request's bytes for each method.

    It returns one answer, or several for a stream. None ends the call like a server without that method, and a key of
    REFUSALS like etcd.
    """

    COMPACTED, NO_USER, NO_SPACE = b"compacted", b"no user", b"no space"
    DENIED, OLD_PERMISSIONS = b"denied", b"old rights"
    REFUSALS: ClassVar = {
        COMPACTED: (grpc.StatusCode.OUT_OF_RANGE, "required revision has been compacted"),
        NO_USER: (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty"),
        DENIED: (grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied"),
        OLD_PERMISSIONS: (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: revision of auth store is old"),
        NO_SPACE: (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    }

    def __init__(self) -> None:
        status = pb.StatusResponse(header=self.header(), version="3.5.0", leader=1)
        self.responses: dict[str, Callable[[bytes], bytes | list[bytes] | None]] = {
            "Maintenance/Status": lambda request: status.SerializeToString(),
            "KV/Range": lambda request: pb.RangeResponse(header=self.header()).SerializeToString(),
        }
        self.asked: list[str] = []
        self._asked = asyncio.Condition()
        self.port = 0
        self._server: grpc.aio.Server | None = None

    @staticmethod
    def header(revision: int = 1, cluster_id: int = 7) -> pb.ResponseHeader:
        return pb.ResponseHeader(cluster_id=cluster_id, member_id=1, revision=revision)

    @property
    def url(self) -> str:
        return f"etcd://127.0.0.1:{self.port}"

    async def start(self) -> None:
        self._server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        self._server.add_generic_rpc_handlers((self,))
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        await self._server.start()

    async def close(self) -> None:
        if self._server is not None:
            await self._server.stop(0)

    async def when_asked(self, method: str) -> None:
        """Waits until the method is called once more."""
        before = self.asked.count(method)
        async with self._asked:
            await self._asked.wait_for(lambda: self.asked.count(method) > before)

    def service(self, call: Any) -> Any:
        method = call.method.removeprefix("/etcdserverpb.")
        if method.endswith(("/Watch", "/LeaseKeepAlive")):
            return grpc.stream_stream_rpc_method_handler(partial(self._stream, method))
        return grpc.unary_unary_rpc_method_handler(partial(self._unary, method))

    async def _unary(self, method: str, request: bytes, context: Any) -> Any:
        response = await self._response(method, request, context)
        return response[0]

    async def _stream(self, method: str, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            for response in await self._response(method, request, context):
                yield response

    async def _response(self, method: str, request: bytes, context: Any) -> list[bytes]:
        self.asked.append(method)
        async with self._asked:
            self._asked.notify_all()
        response = self.responses.get(method, lambda request: None)(request)
        if response is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "no such method")
        if isinstance(response, bytes) and response in self.REFUSALS:
            await context.abort(*self.REFUSALS[response])
        return [response] if isinstance(response, bytes) else list(response or [])


@pytest.fixture
async def fake_etcd() -> AsyncIterator[FakeEtcd]:
    fake = FakeEtcd()
    await fake.start()
    yield fake
    await fake.close()


@pytest.fixture
def fake_runner() -> Iterator[Callable[[Callable[[FakeEtcd], Awaitable[None]]], None]]:
    """Runs coroutines of a test that is none itself, with one fake for all of them."""
    with asyncio.Runner() as runner:

        async def begin() -> FakeEtcd:
            fake = FakeEtcd()
            await fake.start()
            return fake

        async def call(function: Callable[[FakeEtcd], Awaitable[None]]) -> None:
            await function(fake)

        fake = runner.run(begin())
        yield lambda function: runner.run(call(function))
        runner.run(fake.close())


@pytest.fixture
def unused_ports() -> Callable[[int], list[int]]:
    return free_ports


@dataclass(frozen=True)
class Engine:
    """An implementation of the store's interface.

    in_process   keeps HISTORY_CHANGES_MAX changes, lets leases end by `clock`, and applies transactions in the order
                 of the calls. Another one is in a server: there `compact` makes it forget its history
    """

    open: Callable[[pytest.FixtureRequest, Path, Clock[float]], Awaitable[Any]]
    in_process: bool
    compact: Callable[[pytest.FixtureRequest], None] = lambda request: None


async def open_memory(request: pytest.FixtureRequest, path: Path, clock: Clock[float]) -> MemoryStore:
    return MemoryStore(clock, history_changes_max=HISTORY_CHANGES_MAX)


async def open_sqlite(request: pytest.FixtureRequest, path: Path, clock: Clock[float]) -> SqliteStore:
    return await SqliteStore.open(path / "metadata.sqlite", clock=clock, history_changes_max=HISTORY_CHANGES_MAX)


async def open_etcd(request: pytest.FixtureRequest, path: Path, clock: Clock[float]) -> EtcdMetadata:
    etcd: Etcd = request.getfixturevalue("etcd")
    etcd.delete_all()
    return await EtcdMetadata.open(etcd.url)


@pytest.fixture(scope="session")
def metadata_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MetadataProcess]:
    """A `magnetar metadata` that tests share: none of them may harm it."""
    process = MetadataProcess(tmp_path_factory.mktemp("metadata") / "data")
    process.start()
    yield process
    process.kill()


async def open_server(request: pytest.FixtureRequest, path: Path, clock: Clock[float]) -> EtcdMetadata:
    server: MetadataProcess = request.getfixturevalue("metadata_server")
    server.delete_all()
    return await EtcdMetadata.open(server.url)


# An engine joins the contract suite by being named here.
ENGINES: dict[str, Engine] = {
    "memory": Engine(open_memory, in_process=True),
    "sqlite": Engine(open_sqlite, in_process=True),
    "etcd": Engine(open_etcd, in_process=False, compact=lambda request: request.getfixturevalue("etcd").compact()),
    "server": Engine(
        open_server, in_process=False, compact=lambda request: request.getfixturevalue("metadata_server").compact()
    ),
}


@pytest.fixture
def clock() -> Clock[float]:
    return Clock(1000.0, 0.0)


@pytest.fixture(
    params=[
        pytest.param(name, marks=() if ENGINES[name].in_process else pytest.mark.process) for name in sorted(ENGINES)
    ]
)
def engine(request: pytest.FixtureRequest) -> Engine:
    return ENGINES[request.param]


@pytest.fixture(params=sorted(name for name, engine in ENGINES.items() if not engine.in_process))
def served_engine(request: pytest.FixtureRequest) -> Engine:
    return ENGINES[request.param]


@pytest.fixture
async def store(
    engine: Engine, request: pytest.FixtureRequest, tmp_path: Path, clock: Clock[float]
) -> AsyncIterator[MetadataStore]:
    opened = await engine.open(request, tmp_path, clock)
    yield opened
    await opened.close()


@pytest.fixture
def compact(engine: Engine, request: pytest.FixtureRequest) -> Callable[[], None]:
    """Makes the store compact its history. Engines in this process do so after HISTORY_CHANGES_MAX changes."""
    return lambda: engine.compact(request)


@pytest.fixture(params=sorted(name for name, engine in ENGINES.items() if engine.in_process))
async def local_store(
    request: pytest.FixtureRequest, tmp_path: Path, clock: Clock[float]
) -> AsyncIterator[MetadataStore]:
    """An engine in this process, with its lower half: the leases of holders elsewhere."""
    opened = await ENGINES[request.param].open(request, tmp_path, clock)
    yield opened
    await opened.close()


@pytest.fixture
def keyspace() -> Keyspace:
    return Keyspace("test")


@pytest.fixture
async def faulty() -> AsyncIterator[FaultyStore]:
    async with FaultyStore(MemoryStore()) as faulty:
        yield faulty


@pytest.fixture
def pauses() -> list[float]:
    """What `sleep` was asked for."""
    return []


@pytest.fixture
def sleep(pauses: list[float]) -> Callable[[float], Awaitable[None]]:
    async def sleep(delay_s: float) -> None:
        pauses.append(delay_s)
        await asyncio.sleep(0)

    return sleep
