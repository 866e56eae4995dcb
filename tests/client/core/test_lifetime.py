"""Opening, closing, forking: when a client may be used."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from magnetar.client import (
    EARLIEST,
    Client,
    ClientClosed,
    ClusterUnavailable,
    InvalidArgument,
    MagnetarError,
    TopicNotFound,
    connect,
)
from magnetar.client.client import parse_servers
from magnetar.client.sync import connect as connect_blocking
from testing.scripted_broker import Fate, ScriptedBroker, ScriptedCluster, error

TOPIC = "public/default/clicks"


def test_connect_touches_no_loop_and_no_thread() -> None:
    threads = threading.active_count()
    client = connect("localhost:7650,other:1")
    assert threading.active_count() == threads
    with pytest.raises(ClientClosed, match="async with"):
        client.producer("clicks")


WRONG = ["", "7650", "localhost:", ":7650", "localhost:x", "a:1,,b:2", "a:70000", "magnetar://a", "::1", 7, None]


@pytest.mark.parametrize("servers", WRONG)
def test_addresses_that_are_none_are_refused(servers: Any) -> None:
    with pytest.raises(InvalidArgument):
        connect(servers)


def test_a_host_without_a_port_and_no_address_at_all_have_usual_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MAGNETAR_SERVER", raising=False)
    assert parse_servers("broker1, [::1],b:1") == ("broker1:7650", "[::1]:7650", "b:1")
    assert connect()._servers == ("localhost:7650",)
    monkeypatch.setenv("MAGNETAR_SERVER", "broker7:1")
    assert connect()._servers == connect_blocking()._inner._servers == ("broker7:1",)


@pytest.mark.parametrize("timeout", [0, -1.0, float("nan"), float("inf")])
def test_a_timeout_that_is_none_is_refused(timeout: float) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        connect("localhost:7650", timeout=timeout)


async def test_a_client_is_entered_once(broker: ScriptedBroker) -> None:
    client = connect(broker.address)
    async with client:
        pass
    with pytest.raises(ClientClosed, match="only once"):
        async with client:
            raise AssertionError


async def test_closed_objects_raise_client_closed(broker: ScriptedBroker) -> None:
    async with connect(broker.address) as client:
        async with client.producer("clicks") as producer:
            pass
        with pytest.raises(ClientClosed, match="producer is closed"):
            await producer.send(b"x")
        await producer.close()
        async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
            pass
        for attempt in (consumer.receive(), consumer.receive_batch(), consumer.seek(EARLIEST), anext(consumer)):
            with pytest.raises(ClientClosed, match="consumer is closed"):
                await attempt
        unopened = client.producer("clicks")
        with pytest.raises(ClientClosed, match="not open"):
            unopened.send_nowait(b"x")
    with pytest.raises(ClientClosed, match="client is closed"):
        async with client.producer("clicks"):
            raise AssertionError
    with pytest.raises(ClientClosed, match="client is closed"):
        await client.admin.topics.list()


async def test_closing_a_client_closes_what_is_open_and_waits_for_it(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    async with connect(broker.address) as client:
        producer = await client.producer("clicks").__aenter__()
        receipt = producer.send_nowait(b"x")
        consumer = await client.stream_consumer("clicks", subscription="s", start=EARLIEST).__aenter__()
        consumer.ack(await consumer.receive(timeout=5))
    assert receipt.done()
    assert cluster.topics[TOPIC].shards[1].subscriptions["s"].floor == 1
    with pytest.raises(ClientClosed):
        producer.send_nowait(b"y")


@pytest.mark.parametrize("first", ["producer", "client"])
async def test_closing_a_client_waits_for_what_another_call_is_closing(
    cluster: ScriptedCluster, broker: ScriptedBroker, first: str
) -> None:
    cluster.on_batch = lambda shard, header: Fate.STORE_SILENTLY
    client = await connect(broker.address).__aenter__()
    producer = await client.producer("clicks").__aenter__()
    receipt = producer.send_nowait(b"x")
    await cluster.until(lambda: bool(cluster.headers))
    closing = [asyncio.create_task(one.close()) for one in ((producer if first == "producer" else client), client)]
    await asyncio.sleep(0.01)
    assert not any(task.done() for task in closing)
    cluster.response(cluster.topics[TOPIC].shards[1])
    await asyncio.gather(*closing)
    assert (await receipt).offset == 0


async def test_closing_a_producer_closes_it_at_the_broker_while_the_client_stays_open(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    """Otherwise the broker would keep it without limit."""
    async with connect(broker.address) as client:
        async with client.producer("clicks") as producer:
            await producer.send(b"x")
            async with client.reader("clicks", start=EARLIEST) as reader:
                await reader.receive(timeout=5)
            [stream] = [stream for stream in broker.streams if stream.sessions]
            await cluster.until(lambda: not stream.sessions)
        [stream] = [stream for stream in broker.streams if stream.handles]
        await cluster.until(lambda: not stream.handles)


async def test_closing_a_client_ends_what_is_being_opened(cluster: ScriptedCluster, broker: ScriptedBroker) -> None:
    """Else it would connect again, and that connection would stay open."""
    cluster.on_open = lambda shard: error("UNAVAILABLE")
    async with connect(broker.address) as client:
        entering = asyncio.create_task(client.stream_consumer("clicks", subscription="s").__aenter__())
        await cluster.until(lambda: bool(cluster.consumer_opens))
    cluster.on_open = lambda shard: None
    with pytest.raises(ClientClosed):
        await asyncio.wait_for(entering, 10)


async def test_a_client_whose_closing_is_cancelled_closes_its_connections(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    cluster.on_batch = lambda shard, header: Fate.DROP
    client = await connect(broker.address).__aenter__()
    producer = await client.producer("clicks").__aenter__()
    producer.send_nowait(b"x")
    await cluster.until(lambda: bool(cluster.headers))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.close(), 0.01)
    await cluster.until(lambda: not broker.streams)


async def test_a_client_whose_closing_is_cancelled_at_its_end_closes_all_connections(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    client = await connect(broker.address).__aenter__()
    async with client.producer("clicks") as producer, client.reader("clicks") as reader:
        await producer.send(b"x")
        await reader.receive(timeout=5)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)  # It waits for the first one.
    closing.cancel()
    await cluster.until(lambda: not broker.streams)


async def test_a_producer_whose_closing_is_cancelled_twice_is_closed_at_the_broker(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    cluster.on_batch = lambda shard, header: Fate.DROP
    async with connect(broker.address) as client:
        producer = await client.producer("clicks").__aenter__()
        producer.send_nowait(b"x")
        await cluster.until(lambda: bool(cluster.headers))
        closing = asyncio.create_task(producer.close())
        await asyncio.sleep(0)
        for _ in range(2):
            closing.cancel()
            await asyncio.sleep(0)
        await asyncio.wait({closing})
        assert not client._lifetime.children
        [stream] = [stream for stream in broker.streams if stream.handles]
        async with asyncio.timeout(10):
            await cluster.until(lambda: not stream.handles)


async def test_closing_ends_a_waiting_receive(client: Client) -> None:
    async with client.stream_consumer("clicks", subscription="s") as consumer:
        waiting = asyncio.create_task(consumer.receive())
        await asyncio.sleep(0)
        await consumer.close()
        with pytest.raises(ClientClosed):
            await waiting


@pytest.mark.parametrize("closed", ["consumer", "client"])
@pytest.mark.parametrize("calls", ["receive", "close"])
async def test_on_shards_may_close_what_waits_for_it(broker: ScriptedBroker, closed: str, calls: str) -> None:
    told: list[tuple[list[int], list[int]]] = []

    async def on_shards(gained: list[int], released: list[int]) -> None:
        told.append((gained, released))
        if calls == "receive" or released:
            await (consumer if closed == "consumer" else client).close()

    async with asyncio.timeout(10):
        client = await connect(broker.address).__aenter__()
        consumer = await client.stream_consumer("clicks", subscription="s", on_shards=on_shards).__aenter__()
        if calls == "receive":
            with pytest.raises(ClientClosed):
                await consumer.receive()
        else:
            assert await consumer.receive_batch(timeout=0.01) == []
        await client.close()
    assert told == [([1], []), ([], [1])]


async def test_on_shards_may_use_a_producer_while_the_client_is_closed(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    """To store what its user knows of a released shard."""

    async def on_shards(gained: list[int], released: list[int]) -> None:
        for shard in released:
            await producer.send(b"%d" % shard)

    client = await connect(broker.address).__aenter__()
    producer = await client.producer("states").__aenter__()
    consumer = await client.stream_consumer("clicks", subscription="s", on_shards=on_shards).__aenter__()
    assert await consumer.receive_batch(timeout=0.01) == []
    await client.close()
    (shard,) = cluster.topics["public/default/states"].shards.values()
    assert shard.payloads() == [b"%d" % shard_id for shard_id in cluster.topics[TOPIC].shards]


async def test_on_shards_cannot_receive(client: Client) -> None:
    async def on_shards(gained: list[int], released: list[int]) -> None:
        if gained:
            await consumer.receive()

    async with client.stream_consumer("clicks", subscription="s", on_shards=on_shards) as consumer:
        with pytest.raises(InvalidArgument, match="on_shards cannot receive"):
            await asyncio.wait_for(consumer.receive(), 10)


async def test_closing_ends_after_the_timeout_and_reports_an_unknown_outcome(
    cluster: ScriptedCluster, connecting: Callable[[float], Client]
) -> None:
    cluster.on_batch = lambda shard, header: Fate.DROP
    async with connecting(2.0) as client:
        with pytest.raises(ClusterUnavailable, match="may or may not be stored"):
            async with client.producer("clicks") as producer:
                producer.send_nowait(b"x")


async def test_an_error_in_the_block_is_not_hidden_by_what_happens_to_messages(
    cluster: ScriptedCluster, connecting: Callable[[float], Client]
) -> None:
    cluster.on_batch = lambda shard, header: Fate.DROP
    async with connecting(2.0) as client:
        producer = client.producer("clicks")
        with pytest.raises(ZeroDivisionError):
            async with producer:
                raise ZeroDivisionError(producer.send_nowait(b"x"))


async def test_an_error_in_the_block_of_a_client_is_not_hidden_either(
    cluster: ScriptedCluster, broker: ScriptedBroker
) -> None:
    """Else a program that is cancelled would go on."""
    cluster.on_batch = lambda shard, header: error("MALFORMED")

    def use_blocking() -> None:
        with connect_blocking(broker.address) as client:
            client.producer("clicks").__enter__().send_nowait(b"x")
            raise ZeroDivisionError

    async def use() -> None:
        async with connect(broker.address) as client:
            (await client.producer("clicks").__aenter__()).send_nowait(b"x")
            raise ZeroDivisionError

    for used in (use(), asyncio.to_thread(use_blocking)):
        with pytest.raises(ZeroDivisionError):
            await used


async def test_a_broker_that_refuses_the_topic_is_heard_at_the_door(cluster: ScriptedCluster, client: Client) -> None:
    from testing.scripted_broker import error

    cluster.on_resolve = lambda topic: error("TOPIC_NOT_FOUND", "topics are not created here")
    for part in (client.producer("x"), client.reader("x"), client.queue_consumer("x", subscription="s")):
        with pytest.raises(TopicNotFound, match="not created here"):
            async with part:
                raise AssertionError


async def test_another_server_answers_when_the_first_is_gone(cluster: ScriptedCluster, broker: ScriptedBroker) -> None:
    gone = await cluster.broker()
    address = gone.address
    await gone.stop()
    async with connect(f"{address},{broker.address}", timeout=5) as client, client.producer("clicks") as producer:
        assert (await producer.send(b"x")).offset == 0


async def test_a_broker_that_does_not_answer_is_not_waited_for_longer_than_asked(broker: ScriptedBroker) -> None:
    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    silent = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    async with silent, connect(f"127.0.0.1:{silent.sockets[0].getsockname()[1]}", timeout=0.3) as client:
        begin = asyncio.get_running_loop().time()
        with pytest.raises(ClusterUnavailable):
            async with client.producer("clicks"):
                raise AssertionError
        assert asyncio.get_running_loop().time() - begin < 5.0


async def test_what_is_not_a_broker_is_named(unused_tcp_port_server: str) -> None:
    async with connect(unused_tcp_port_server, timeout=0.5) as client:
        with pytest.raises(MagnetarError, match=unused_tcp_port_server):
            await client.admin.topics.list()


@pytest.fixture
async def unused_tcp_port_server() -> Any:
    """A server that speaks something else."""

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail.example ESMTP\r\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(talk, "127.0.0.1", 0)
    async with server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_no_task_is_left_behind(broker: ScriptedBroker) -> None:
    before = {task.get_name() for task in asyncio.all_tasks()}
    async with (
        connect(broker.address) as client,
        client.producer("clicks") as producer,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
    ):
        await producer.send(b"x")
        consumer.ack(await consumer.receive(timeout=5))
    left = {task.get_name() for task in asyncio.all_tasks()} - before
    assert not [
        name
        for name in left
        if name.startswith(("/magnetar", "ShardProducer", "StreamFetcher", "QueueFetcher", "resolve"))
    ]


ASYNCHRONOUS_PARENT = """
from magnetar.client import MagnetarError, connect

async def use_and_close():
    async with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
        print("offset", (await producer.send(b"x")).offset, flush=True)
    async with connect("127.0.0.1:1", timeout=0.01) as unanswered:
        try:
            await unanswered.admin.topics.list()
        except MagnetarError as error:
            return client, producer, unanswered, error

async def keep_open():
    async with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
        await producer.send(b"x")
        in_a_child(lambda: producer.send_nowait(b"y"), lambda: asyncio.run(use_and_close()))
        print("offset", (await producer.send(b"z")).offset)

kept = asyncio.run(use_and_close())
in_a_child(lambda: asyncio.run(use_and_close()))
asyncio.run(keep_open())
"""

BLOCKING_PARENT = """
from magnetar.client import MagnetarError
from magnetar.client.sync import connect

def use_and_close():
    with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
        print("offset", producer.send(b"x").offset, flush=True)
    with connect("127.0.0.1:1", timeout=0.01) as unanswered:
        try:
            unanswered.admin.topics.list()
        except MagnetarError as error:
            return client, producer, unanswered, error

kept = use_and_close()
in_a_child(use_and_close)
with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
    producer.send(b"x")
    in_a_child(lambda: producer.send(b"y"), use_and_close)
    in_a_child(lambda: client.__exit__(None, None, None))
    print("offset", producer.send(b"z").offset)
"""

IN_A_CHILD = """
import asyncio, os, sys

def in_a_child(*uses):
    child = os.fork()
    if child == 0:
        for use in uses:
            try:
                use()
            except Exception as error:
                print(type(error).__name__, error, flush=True)
        os._exit(0)
    os.waitpid(child, 0)
"""


@pytest.mark.process
@pytest.mark.parametrize("parent", [ASYNCHRONOUS_PARENT, BLOCKING_PARENT], ids=["asynchronous", "blocking"])
async def test_a_forked_child_can_connect_if_its_parent_had_closed_every_client(
    broker: ScriptedBroker, parent: str
) -> None:
    """Closed objects and errors may still be referenced. With a client open, the child gets an error with the remedy,
    and the parent continues."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        IN_A_CHILD + parent,
        broker.address,
        stdout=asyncio.subprocess.PIPE,
        env=without_grpc_settings(),
    )
    output, _ = await process.communicate()
    first, in_child, used, connected, in_parent = output.decode().splitlines()
    assert (first, in_child, in_parent) == ("offset 0", "offset 1", "offset 3")
    assert used.startswith("ClientClosed this ")
    assert "belongs to the parent process: gRPC was in use" in used
    assert connected.startswith("ClientClosed no client can connect in this process: gRPC was in use")
    assert "close all clients before the fork and connect after it" in connected
    assert "`spawn` or `forkserver`" in connected


def without_grpc_settings() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}


BESIDE_ANOTHER_LIBRARY = """
import contextlib, os, pathlib, signal, sys, threading, time
environment = dict(os.environ)
from magnetar.client.sync import connect
import grpc

def other_call():
    try:
        channel.unary_unary("/shop.Stock/Count")(b"", timeout=20)
    except grpc.RpcError as error:
        assert error.code() is grpc.StatusCode.UNIMPLEMENTED

def publish():
    with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
        producer.send(b"x")

def threads():
    for _ in range(8):
        threading.Thread(target=time.sleep, args=(0.05,)).start()

def others_sleep():
    with contextlib.suppress(OSError):  # A thread has just ended.
        files = pathlib.Path("/proc/self/task").glob("*/stat")
        return sum(") S " not in file.read_text() for file in files) <= 1

channel = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)])
time.sleep(0.5)  # gRPC skips its fork handlers while its threads are starting.
for work in (other_call, publish, threads):
    while not others_sleep():
        time.sleep(0.05)
    if os.fork() == 0:
        signal.alarm(30)
        work()
        sys.exit() if work is threads else os._exit(0)
    assert os.wait()[1] == 0, work
publish()
assert dict(os.environ) == environment
"""

PROCESS_POOLS = """
import asyncio, os, sys, time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
environment = dict(os.environ)
from magnetar.client import connect

async def main():
    async with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
        for _ in range(10):
            await producer.send(b"x")
            with ProcessPoolExecutor(4, get_context("fork")) as pool:
                list(pool.map(time.sleep, [0.03] * 4))

asyncio.run(main())
assert dict(os.environ) == environment
"""

# A child crashes only sometimes if it reuses the stack of gRPC's thread, so this checks the reuse itself. In glibc, a
# thread's ident is an address in its stack.
REUSED_STACK = """
import os, sys, threading
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # Otherwise gRPC's new threads would take the stack first.
from magnetar.client.sync import connect

with connect(sys.argv[1]) as client, client.producer("clicks"):
    [poller] = [thread.ident for thread in threading.enumerate() if "_poll_wrapper" in thread.name]
    assert threading.stack_size() == 0
    if os.fork() == 0:
        threads = [threading.Thread(target=threading.Event().wait) for _ in range(100)]
        for thread in threads:
            thread.start()
        os._exit(poller in [thread.ident for thread in threads])
    assert os.wait()[1] == 0
"""


@pytest.mark.process
@pytest.mark.parametrize(
    "program", [BESIDE_ANOTHER_LIBRARY, PROCESS_POOLS, REUSED_STACK], ids=["another library", "process pools", "stack"]
)
async def test_the_client_harms_neither_forked_workers_nor_the_environment(
    broker: ScriptedBroker, program: str
) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, broker.address, env=without_grpc_settings()
    )
    assert await process.wait() == 0


CONNECTIONS_OF_A_CHILD = """
import os, socket, sys
import psutil
from magnetar.client.sync import connect

host, port = sys.argv[1].split(":")

def connections():
    return {one.fd for one in psutil.Process().net_connections() if one.raddr and one.raddr.port == int(port)}

with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
    producer.send(b"x")
    own = socket.create_connection((host, int(port)))
    socket.setdefaulttimeout(5)
    assert connections() > {own.fileno()}
    if os.fork() == 0:
        os._exit(connections() != {own.fileno()})
    assert os.wait()[1] == 0
    assert os.get_blocking(own.fileno())
    producer.send(b"y")
"""


@pytest.mark.process
async def test_a_child_keeps_the_applications_connections_but_not_the_clients(broker: ScriptedBroker) -> None:
    """Otherwise gRPC's timers in the child write to the parent's connection, and the broker closes it."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", CONNECTIONS_OF_A_CHILD, broker.address, env=without_grpc_settings()
    )
    assert await process.wait() == 0


RESPONSE_DURING_A_FORK = """
import os, resource, sys, time

def during_the_fork():
    producer.send_nowait(b"y")
    time.sleep(0.5)
    print("unconfirmed" if producer.pending_bytes else "confirmed", flush=True)

def after_the_fork():
    if "no descriptors" in sys.argv:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))

limits = resource.getrlimit(resource.RLIMIT_NOFILE)
os.register_at_fork(before=during_the_fork, after_in_parent=after_the_fork)  # Both run between the client's hooks.
from magnetar.client.sync import connect

with connect(sys.argv[1], timeout=8) as client, client.producer("clicks") as producer:
    producer.send(b"x")
    time.sleep(1)  # gRPC exchanges pings after the first messages.
    if os.fork() == 0:
        os._exit(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert os.wait()[1] == 0
    producer.flush()
"""


@pytest.mark.process
@pytest.mark.parametrize("case", ["usual", "no descriptors"])
async def test_a_response_that_arrives_during_a_fork_is_read_after_it(
    cluster: ScriptedCluster, broker: ScriptedBroker, case: str
) -> None:
    """Reading takes the lock of gRPC's timers. If the fork copies the lock while it is held, the child hangs."""
    program = sys.executable, "-c", RESPONSE_DURING_A_FORK, broker.address, case
    process = await asyncio.create_subprocess_exec(*program, env=without_grpc_settings(), stdout=subprocess.PIPE)
    assert ((await process.communicate())[0], process.returncode) == (b"unconfirmed\n", 0)
    assert cluster.opens == 1


FORKS_BESIDE_A_CLIENT = """
import subprocess, sys
from magnetar.client.sync import connect

with connect(sys.argv[1]) as client, client.producer("clicks") as producer:
    for _ in range(5):
        producer.send(b"x")
        subprocess.run(["true"], preexec_fn=lambda: None, close_fds="close" in sys.argv, check=True)
"""


@pytest.mark.process
async def test_a_fork_beside_an_open_client_prints_nothing(broker: ScriptedBroker) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FORKS_BESIDE_A_CLIENT, broker.address, env=without_grpc_settings(), stderr=subprocess.PIPE
    )
    assert ((await process.communicate())[1], process.returncode) == (b"", 0)


@pytest.mark.process
async def test_a_child_that_closes_the_descriptors_of_grpc_is_not_aborted(broker: ScriptedBroker) -> None:
    """If one of gRPC's threads wakes up between the closing and the exec, it reports its descriptor."""
    program = sys.executable, "-c", FORKS_BESIDE_A_CLIENT, broker.address, "close"
    process = await asyncio.create_subprocess_exec(*program, env=without_grpc_settings(), stderr=subprocess.PIPE)
    lines = (await process.communicate())[1].splitlines()
    assert ([line for line in lines if b"Bad file descriptor" not in line], process.returncode) == ([], 0)


FORK_BESIDE_A_THREAD = """
import os, sys, threading, time
from pathlib import Path
from magnetar.client.sync import connect

def of_grpc():
    Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text("event_engine")
    named.set()
    ends.wait(float(sys.argv[1]))

named, ends = threading.Event(), threading.Event()
thread = threading.Thread(target=of_grpc, daemon=True)
thread.start()
named.wait()
if os.fork():
    is_alive = thread.is_alive()
    os.wait()  # Both would write at once.
    print(is_alive)
else:
    try:
        connect("127.0.0.1:1", timeout=0.01).__enter__()
    except Exception as error:
        print(type(error).__name__, flush=True)
"""


@pytest.mark.process
@pytest.mark.parametrize(("lives_s", "printed"), [("0.05", ["False"]), ("60", ["True", "ClientClosed"])])
def test_a_fork_waits_for_threads_of_grpc_that_are_ending(lives_s: str, printed: list[str]) -> None:
    """In the child gRPC would wait for them without end. If they live on, gRPC is in use."""
    command = [sys.executable, "-c", FORK_BESIDE_A_THREAD, lives_s]
    environment = os.environ | {"GRPC_ENABLE_FORK_SUPPORT": "0"}
    ran = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, env=environment)
    assert sorted(ran.stdout.split()) == sorted(printed)


@pytest.mark.parametrize("patched", ["threading", "select"])
def test_where_gevent_has_replaced_threads_connecting_fails_at_once(
    patched: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=patched.__eq__))
    with pytest.raises(ClientClosed, match="gevent has replaced"):
        connect_blocking("localhost:1").__enter__()


# --- other event loops ---

CALLS: dict[str, Callable[[Any], Any]] = {
    "cancel": lambda producer: producer.cancel("1:0"),
    "close": lambda thing: thing.close(),
    "delete": lambda producer: producer.delete("key"),
    "flush": lambda producer: producer.flush(),
    "pause_subscription": lambda consumer: consumer.pause_subscription(1),
    "receive": lambda consumer: consumer.receive(),
    "receive_batch": lambda consumer: consumer.receive_batch(),
    "request": lambda client: client.request("clicks", b"x", timeout=1),
    "run": lambda queue: queue.run(print),
    "seek": lambda consumer: consumer.seek(EARLIEST),
    "send": lambda producer: producer.send(b"x"),
    "send_many": lambda producer: producer.send_many([b"x"]),
}
"""Every coroutine of clients, producers, consumers and readers."""


async def test_in_another_event_loop_each_call_fails_at_once_and_the_owner_continues(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.client._core.lifetime.TIME_SLICE_S", 0.0)

    async def attempt(call: Callable[[], Any]) -> Any:
        return await call()

    async with (
        client.producer("clicks") as producer,
        client.reader("clicks") as reader,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as stream,
        client.queue_consumer("clicks", subscription="q", start=EARLIEST) as queue,
    ):
        await producer.send_many([b"x"] * 3)
        message, held = await stream.receive(timeout=5), await queue.receive(timeout=5)
        await reader.receive(timeout=5)
        calls = [
            partial(CALLS[name], thing)
            for thing in (client, producer, reader, stream, queue)
            for name in dir(thing)
            if not name.startswith("_") and inspect.iscoroutinefunction(getattr(thing, name))
            if (thing, name) != (client, "run")
        ]
        calls += [partial(client.run, {queue: print})]
        calls += [partial(anext, one) for one in (reader, stream, queue, stream.batches())]
        calls += [client.admin.topics.list, client.producer("clicks").__aenter__, held.__aenter__]
        calls += [partial(producer.send_nowait, b"x"), partial(stream.ack, message), partial(queue.nack, held)]
        for call in calls:
            with pytest.raises(ClientClosed, match="another event loop"):
                await asyncio.to_thread(asyncio.run, attempt(call))
        with pytest.raises(ClientClosed, match="another event loop"):
            await asyncio.to_thread(producer.send_nowait, b"from a thread without a loop")
        receipt = producer.send_nowait(b"y")
        assert (await asyncio.to_thread(asyncio.run, attempt(lambda: receipt))).offset == 3
        assert [(await one.receive(timeout=5)).id.offset for one in (reader, stream, queue)] == [1, 1, 1]
        await asyncio.gather(stream.ack(message), queue.ack(held))


# --- calls that any broker answers ---

SILENCE_TIMEOUT_S = 1.0


@pytest.fixture
async def two(cluster: ScriptedCluster, broker: ScriptedBroker) -> AsyncIterator[Client]:
    """A client of two brokers."""
    other = await cluster.broker()
    async with connect(f"{broker.address},{other.address}", timeout=SILENCE_TIMEOUT_S) as client:
        yield client


async def test_a_call_that_no_broker_answers_takes_one_timeout_however_many_there_are(
    cluster: ScriptedCluster, two: Client
) -> None:
    for broker in cluster.brokers:
        broker.answering.clear()
    for call in (two.admin.topics.list, partial(two.admin.topics.create, "t")):
        begin = asyncio.get_running_loop().time()
        with pytest.raises(
            ClusterUnavailable, match="no response in time, so the call may or may not have been carried out"
        ):
            await call()
        assert asyncio.get_running_loop().time() - begin < 2 * SILENCE_TIMEOUT_S


async def test_a_brokers_reason_is_reported_although_the_last_broker_asked_is_silent(
    cluster: ScriptedCluster, broker: ScriptedBroker, two: Client
) -> None:
    reason = error("UNAVAILABLE", "the metadata store does not answer: start it")
    cluster.on_admin = lambda asked: reason
    cluster.brokers[1].answering.clear()
    for call in (two.admin.topics.list, partial(two.admin.topics.create, "t")):
        with pytest.raises(ClusterUnavailable, match="the metadata store does not answer: start it"):
            await call()
