"""The shared client and its workers, against a real server."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import count
from uuid import UUID, uuid4

import pytest

from magnetar import client as aio
from magnetar.client import (
    Backoff,
    ClientClosed,
    ClusterUnavailable,
    ConsumerBusy,
    DeadLetter,
    InvalidArgument,
    TopicNotFound,
    testing,
)
from magnetar.client.app import shared
from magnetar.client.sync import connect
from magnetar.client.testing import StandaloneServer
from testing.ports import free_port

pytestmark = pytest.mark.process

WAIT_S = 60.0


@pytest.fixture(scope="module")
def server():
    with StandaloneServer() as server:
        yield server


@pytest.fixture
def app(server):
    yield (client := shared(server.address))
    client.close()


def stored(server, topic):
    with connect(server.address) as client, client.reader(topic, stop="latest") as reader:
        return [message.payload for message in reader]


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def probe(port, path):
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except ConnectionError:
        return None
    finally:
        connection.close()


@contextmanager
def program(server, text):
    head = f"import os, sys, time\nfrom magnetar.client.app import shared\napp = shared({server.address!r})\n"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-u", "-c", head + text], text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def test_simultaneous_first_requests_share_one_client_and_one_producer(server, app):
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: shared(server.address).producer("first").send(b"x"), range(8)))
    with app.connection() as client:
        assert len(client._inner._lifetime.children) == 1
    assert stored(server, "first") == [b"x"] * 8


def test_messages_are_flushed_at_exit_in_the_parent_and_in_its_children(server):
    text = """
import multiprocessing
from magnetar.client import Batching
forks = app.producer("forks", batching=Batching(linger=1))
forks.send_nowait(b"before")
if not (pid := os.fork()):
    forks.send_nowait(b"child")
    sys.exit()
os.waitpid(pid, 0)
forks.send(b"between")
child = multiprocessing.get_context("fork").Process(target=forks.send_nowait, args=(b"process",))
child.start()
child.join()
forks.send_nowait(b"after")
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, "forks") == [b"before", b"child", b"between", b"process", b"after"]


def test_messages_are_flushed_before_a_pool_terminates_its_workers(server):
    text = """
import multiprocessing
from magnetar.client import Batching
pooled = app.producer("pooled", batching=Batching(linger=1))
def publish(number):
    pooled.send_nowait(b"%d" % number)
with multiprocessing.get_context("fork").Pool(2) as pool:
    pool.map(publish, range(6))
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert sorted(stored(server, "pooled")) == [b"%d" % number for number in range(6)]


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
@pytest.mark.parametrize("command", [["backfill.py"], ["-m", "backfill"]], ids=["path", "module"])
def test_a_pool_flushes_although_its_workers_use_the_client_while_they_import_the_program(
    server, tmp_path, method, command
):
    topic = f"imported-{uuid4().hex}"
    (tmp_path / "backfill.py").write_text(f"""
import multiprocessing
from magnetar.client import Batching
from magnetar.client.app import shared
app = shared({server.address!r})
events = app.producer({topic!r}, batching=Batching(linger=1))
with app.connection() as client:
    client.admin.topics.list()
def publish(number):
    events.send_nowait(b"%d" % number)
if __name__ == "__main__":
    with multiprocessing.get_context({method!r}).Pool(2) as pool:
        pool.map(publish, range(6))
""")
    subprocess.run([sys.executable, *command], cwd=tmp_path, timeout=WAIT_S, check=True)
    assert sorted(stored(server, topic)) == [b"%d" % number for number in range(6)]


def test_a_job_that_crashes_a_worker_of_a_pool_loses_nothing_of_earlier_jobs(server):
    text = """
import multiprocessing
from magnetar.client import Batching
events = app.producer("before-crash", batching=Batching(linger=1))
def publish(number):
    events.send_nowait(b"%d" % number)
    return number
with multiprocessing.get_context("fork").Pool(1) as pool:
    results = [pool.apply_async(publish, [number]) for number in range(5)]
    pool.apply_async(os._exit, [1])
    assert [result.get(20) for result in results] == list(range(5))
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, "before-crash") == [b"%d" % number for number in range(5)]


def test_a_worker_that_waits_for_its_messages_does_not_delay_the_others_of_its_pool(server):
    text = f"""
import multiprocessing, signal
events, (flushing, ready) = app.producer("unlocked"), multiprocessing.Pipe(duplex=False)
def publish():
    events.send(b"first")
    os.kill({server._process.pid}, signal.SIGSTOP)
    events.send_nowait(b"second")
    from magnetar.client.sync import Producer
    flush = Producer.flush
    Producer.flush = lambda self: (ready.send(True), flush(self))
with multiprocessing.get_context("fork").Pool(2) as pool:
    try:
        waiting = pool.apply_async(publish)
        assert flushing.poll(20)
        assert pool.apply_async(abs, [-1]).get(10) == 1 and not waiting.ready()
    finally:
        os.kill({server._process.pid}, signal.SIGCONT)
    waiting.get()
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, "unlocked") == [b"first", b"second"]


def test_messages_of_a_handler_that_logging_flushes_at_exit_are_stored(server):
    text = """
import logging.handlers
from magnetar.client import Batching
logs = app.producer("logs", batching=Batching(linger=1))
class Publisher(logging.Handler):
    def emit(self, record):
        logs.send_nowait(record.msg.encode())
logs.send_nowait(b"started")
log = logging.getLogger("shop")
log.addHandler(logging.handlers.MemoryHandler(10, target=(publisher := Publisher())))
log.warning("first")
log.warning("second")
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, "logs") == [b"started", b"first", b"second"]


def test_messages_are_flushed_when_uvicorn_ends_the_process_with_the_signal(server):
    text = """
import asyncio, signal, uvicorn
from magnetar.client import Batching
events = app.producer("uvicorn", batching=Batching(linger=1))
async def site(scope, receive, send):
    for step in ("startup", "shutdown"):
        await receive()
        events.send_nowait(step.encode())
        await send({"type": f"lifespan.{step}.complete"})
        if step == "startup":
            asyncio.get_running_loop().call_later(0.1, signal.raise_signal, signal.SIGTERM)
uvicorn.run(site, port=0, lifespan="on")
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert (process.returncode, stored(server, "uvicorn")) == (-signal.SIGTERM, [b"startup", b"shutdown"])


def test_messages_are_flushed_if_the_client_is_first_used_while_uvicorn_stops(server):
    text = """
import asyncio, signal, uvicorn
from magnetar.client import Batching
async def site(scope, receive, send):
    await receive()
    await send({"type": "lifespan.startup.complete"})
    asyncio.get_running_loop().call_later(0.1, signal.raise_signal, signal.SIGTERM)
    await receive()
    app.producer("stopping", batching=Batching(linger=1)).send_nowait(b"first")
    await send({"type": "lifespan.shutdown.complete"})
uvicorn.run(site, port=0, lifespan="on")
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert (process.returncode, stored(server, "stopping")) == (-signal.SIGTERM, [b"first"])


@pytest.mark.parametrize("name", ["worker_process_shutdown", "worker_shutdown"])
def test_messages_are_flushed_after_the_receivers_of_a_shutdown_signal_of_celery(server, name):
    text = f"""
from celery.signals import {name} as shutdown
from magnetar.client import Batching
events = app.producer({name!r}, batching=Batching(linger=1))
@shutdown.connect
def report(**_):
    events.send_nowait(b"first")
    return "sent"
assert shutdown.send(sender=None) == [(report, "sent")]
os._exit(0)
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, name) == [b"first"]


def test_messages_are_flushed_when_celery_ends_a_process_of_its_pool(server):
    text = """
import threading, celery
from celery.concurrency.prefork import TaskPool
from magnetar.client import Batching
events = app.producer("celery", batching=Batching(linger=1))
def task():
    time.sleep = lambda seconds: None  # The pool's pause before `os._exit` would hide the loss on a fast machine.
    events.send_nowait(b"last")
pool, done = TaskPool(1, initargs=(celery.Celery(broker="memory://"), "worker")), threading.Event()
pool.start()
pool.apply_async(task, callback=lambda _: done.set())
done.wait()
pool.stop()
"""
    with program(server, text) as process:
        assert "Traceback" not in process.communicate(timeout=WAIT_S)[1]
    assert stored(server, "celery") == [b"last"]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_messages_are_flushed_at_the_end_of_a_job_of_rq(server, tmp_path):
    packages = ["rq==3.1.0", "fakeredis==2.42.1"]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path, *packages], check=True)
    text = f"""
sys.path.insert(0, {str(tmp_path)!r})
import fakeredis, rq
from magnetar.client import Batching
def job(payload):
    app.producer("rq", batching=Batching(linger=1)).send_nowait(payload)
    assert payload == b"succeeded"
queue = rq.Queue(connection=fakeredis.FakeRedis())
for payload in (b"succeeded", b"failed"):
    queue.enqueue("__main__.job", payload)
rq.Worker([queue], connection=queue.connection).work(burst=True)
"""
    with program(server, text) as process:
        errors = process.communicate(timeout=WAIT_S)[1]
    assert process.returncode == 0, errors
    assert stored(server, "rq") == [b"succeeded", b"failed"]


def test_a_fork_loses_no_message_of_other_threads(server):
    text = """
import threading
busy, done, sent = app.producer("busy"), threading.Event(), []
def send():
    while not done.is_set():
        sent.append(busy.send(b"thread"))
threads = [threading.Thread(target=send) for _ in range(3)]
busy.send(b"first")
for thread in threads: thread.start()
for _ in range(3):
    if not (pid := os.fork()):
        busy.send(b"child")
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
done.set()
for thread in threads: thread.join()
print(len(sent))
"""
    with program(server, text) as process:
        output, errors = process.communicate(timeout=WAIT_S)
    assert "Traceback" not in errors
    assert sorted(stored(server, "busy")) == [b"child"] * 3 + [b"first"] + [b"thread"] * int(output)


def test_producers_and_workers_outlast_an_outage(server):
    app, port, handled = shared(server.address, timeout=0.5), free_port(), []
    used, unused = app.producer("outage"), app.producer("outage", compression="lz4")
    queue = app.queue_consumer("outage", subscription="work")

    def sends(producer):
        try:
            return producer.send(b"x")
        except ClusterUnavailable:
            return None

    until(lambda: sends(used))
    server.stop()
    with ThreadPoolExecutor(9) as threads:
        try:
            running = threads.submit(app.run, {queue: handled.append}, health_port=port)
            lost = used.send_nowait(b"lost")
            assert list(threads.map(sends, [unused] * 8)) == [None] * 8
            assert isinstance(lost.exception(WAIT_S), ClusterUnavailable)
            assert [thread.name for thread in threading.enumerate()].count("magnetar-client") == 1
            assert [probe(port, path) for path in ("/livez", "/readyz", "/")] == [200, 503, 404]
            server.start()
            until(lambda: sends(used) and sends(unused))
            with pytest.raises(ClusterUnavailable):
                used.flush()
            used.flush()
            until(lambda: probe(port, "/readyz") == 200 and len(handled) >= 3)
        finally:
            server.start()
            queue.stop()
        assert not isinstance(running.exception(WAIT_S), InvalidArgument | ClientClosed)
    assert probe(port, "/livez") is None
    app._connection.close_and_log()


def test_a_hook_encloses_each_handler_in_its_own_thread_or_task(app):
    events = []
    plain, awaited = (
        app.queue_consumer("hooks", subscription=name, start="earliest", redelivery=Backoff(0.1))
        for name in ("plain", "awaited")
    )
    app.producer("hooks").send(b"x")

    @contextmanager
    def around(message):
        events.append(("enter", threading.get_ident()))
        try:
            yield
        finally:
            events.append(("exit", threading.get_ident()))

    def handle(message):
        events.append(("handle", threading.get_ident()))
        if not message.redelivery_count:
            raise KeyError
        plain.stop()

    app.run({plain: handle}, around=around)
    for attempt in (events[:3], events[3:]):
        assert attempt == [(name, attempt[0][1]) for name in ("enter", "handle", "exit")]

    @asynccontextmanager
    async def around_async(message):
        yield
        events.append("left")

    async def handle_async(message):
        events.append(await app.producer("hooks-out").asend(b"y"))
        awaited.stop()

    app.run({awaited: handle_async}, around=around_async)
    assert (events[-2].offset, events[-1]) == (0, "left")


def test_the_coroutine_that_a_plain_handler_returns_also_runs_inside_around(app):
    queue, entered, seen = app.queue_consumer("decorated", subscription="work"), [], []

    @contextmanager
    def around(message):
        entered.append(threading.get_ident())
        yield
        entered.pop()

    async def handle(message, results):
        results.append(entered == [threading.get_ident()])
        queue.stop()

    app.producer("decorated").send(b"x")
    app.run({queue: lambda message: handle(message, seen)}, around=around)
    assert seen == [True]


async def test_sends_that_wait_for_the_cluster_leave_the_threads_of_the_event_loop_free():
    app = shared(f"127.0.0.1:{free_port()}", timeout=0.2)
    sends = [asyncio.create_task(app.producer("down").asend(b"x")) for _ in range(33)]
    with app._connection.lock:  # The sends wait in their threads, and their timeout has not begun.
        await asyncio.sleep(0)
        await asyncio.wait_for(asyncio.to_thread(int), WAIT_S)
        ended = sum(one.done() for one in sends)
    errors = await asyncio.gather(*sends, return_exceptions=True)
    app.close()
    assert (ended, {type(one) for one in errors}) == (0, {ClusterUnavailable})


def test_the_test_helpers_take_the_shared_client_and_keep_idempotency_keys(app):
    app.producer("early").send(b"x", deliver_after="1h", idempotency_key="k")
    assert testing.deliver_scheduled(app, "early") == 1
    messages = []
    testing.drain(app.queue_consumer("early", subscription="work"), messages.append)
    testing.wait_until_empty(app, "early", "work")
    assert [one.idempotency_key for one in messages] == ["k"]


def test_a_failed_worker_stops_the_others(app):
    with app.connection() as client, client.stream_consumer("mixed", subscription="stream"):
        queues = [app.queue_consumer("mixed", subscription=name) for name in ("queue", "stream")]
        with pytest.raises(ConsumerBusy):
            app.run(dict.fromkeys(queues, print))


def test_wrong_arguments_are_refused_before_anything_runs(server, app):
    queue = app.queue_consumer("wrong", subscription="work")
    with pytest.raises(TypeError, match="ack_timout"):
        app.queue_consumer("wrong", subscription="work", ack_timout=1)
    with pytest.raises(InvalidArgument, match="takes a dict"):
        app.run({print: queue})
    with pytest.raises(InvalidArgument, match="concurrency must be"):
        app.run({queue: print}, concurrency={queue: 0})
    with pytest.raises(InvalidArgument, match="another client"):
        shared(server.address, timeout=1).run({queue: print})
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(InvalidArgument, match="health port"):
        app.run({queue: print}, health_port=taken.getsockname()[1])


LONG_JOB = """
def job(message):
    print("started")
    sys.stdin.readline()
    app.producer(TOPIC + "-results").send(b"result")
app.producer(TOPIC).send(b"job")
app.run({app.queue_consumer(TOPIC, subscription="work"): job, app.queue_consumer("idle", subscription="work"): job},
        grace=0)
print("returned")
"""


@pytest.mark.parametrize("signals", [1, 2])
def test_a_thread_keeps_its_message_and_its_client_until_a_second_signal(server, app, signals):
    topic = f"long-{signals}"
    with program(server, f"TOPIC = {topic!r}{LONG_JOB}") as process, app.connection() as client:
        assert process.stdout.readline() == "started\n"
        process.send_signal(signal.SIGTERM)
        assert "still running after the grace period" in process.stderr.readline()
        with client.queue_consumer(topic, subscription="work") as other:
            assert other.receive_batch(timeout=0.3) == []
            if signals == 2:
                process.send_signal(signal.SIGTERM)
                assert "cannot be cancelled" in process.stderr.readline()
                assert process.stdout.readline() == "returned\n"
                assert other.receive(WAIT_S).payload == b"job"
            process.communicate("\n", timeout=WAIT_S)
        assert process.returncode == 0
        assert client.admin.subscriptions.describe(topic, "work").backlog_messages == signals - 1
    assert stored(server, f"{topic}-results") == [b"result"]


def test_the_ack_timeout_ends_the_wait_for_a_thread(app):
    queue, released = (
        app.queue_consumer("hung", subscription="work", ack_timeout=0.2, redelivery=Backoff(0.1)),
        threading.Event(),
    )
    app.producer("hung").send(b"x")
    began = time.monotonic()
    app.run({queue: lambda message: (queue.stop(), released.wait(WAIT_S))}, grace=0)
    released.set()
    assert time.monotonic() - began < WAIT_S


def test_producers_continue_in_a_topic_that_is_created_again(server, app):
    with app.connection() as client, client.producer("again") as plain:
        producers = [plain, app.producer("again", create=False)]
        for producer in producers:
            producer.send(b"before")
        client.admin.topics.delete("again")
        for producer in producers * 2:
            with pytest.raises(TopicNotFound):
                producer.send(b"lost")
        client.admin.topics.create("again", shards=2)
        for key, producer in zip((7, UUID(int=7)), producers, strict=True):
            producer.send(b"after", key=key)
        with client.reader("again", stop="latest") as reader:
            assert sorted(message.key for message in reader) == [str(UUID(int=7)), "7"]


def test_a_handler_acknowledges_and_sends_in_one_transaction(server, app):
    queue, results = app.queue_consumer("steps", subscription="work"), app.producer("steps-results")
    app.producer("steps").send(b"x")

    def handle(message):
        with app.transaction() as transaction:
            transaction.send(results, message.payload)
            transaction.ack(message)

    assert testing.drain(queue, handle) == 1
    assert stored(server, "steps-results") == [b"x"]


def test_one_signal_stops_all_workers_of_an_ordinary_client(server):
    handled = threading.Barrier(2, lambda: os.kill(os.getpid(), signal.SIGTERM), WAIT_S)
    with connect(server.address) as client, client.producer("both") as producer:
        with client.queue_consumer("both", subscription="a") as a, client.queue_consumer("both", subscription="b") as b:
            producer.send(b"x")
            client.run(dict.fromkeys((a, b), lambda message: handled.wait()))
        assert [client.admin.subscriptions.describe("both", name).backlog_messages for name in "ab"] == [0, 0]


async def test_a_stopped_consumer_stops_all_workers_of_an_asyncio_client(server):
    async def stop(message):
        a.stop()

    async with (
        aio.connect(server.address) as client,
        client.producer("async-a") as producer,
        client.queue_consumer("async-a", subscription="work") as a,
        client.queue_consumer("async-b", subscription="work") as b,
    ):
        await producer.send(b"x")
        await client.run({a: stop, b: stop})
        assert (await client.admin.subscriptions.describe("async-a", "work")).backlog_messages == 0


def test_drain_runs_the_handler_in_this_thread_and_raises_its_error(app, monkeypatch):
    jobs, seen = app.producer("drained", schema=dict), []
    queue = app.queue_consumer("drained", subscription="work", schema=dict, dead_letter=DeadLetter(after=1))
    jobs.send({"left": 2})
    with pytest.raises(KeyError):
        testing.drain(queue, lambda message: message.value["missing"])

    def handle(message):
        seen.append((message.value["left"], threading.current_thread()))
        if message.value["left"]:
            jobs.send({"left": message.value["left"] - 1})

    assert testing.drain(queue, handle) == 3
    assert seen == [(left, threading.current_thread()) for left in (2, 1, 0)]
    jobs.send({"left": 0})
    assert testing.drain(queue, lambda message: queue.postpone(message, "1h")) == 1
    monkeypatch.setattr("magnetar.client.testing._handlers.monotonic_clock", lambda: count().__next__)
    with pytest.raises(TimeoutError, match="its backlog is 1"):
        testing.drain(queue, handle, timeout=3)


@pytest.mark.parametrize("key_ordered", [False, True])
def test_drain_does_not_wait_for_what_the_handler_postpones_beyond_its_timeout(app, key_ordered):
    jobs, seen = app.producer(topic := f"postponing-{key_ordered}"), []
    queue = app.queue_consumer(topic, subscription="work", key_ordered=key_ordered)
    for payload, key in ((b"late", "ann"), (b"behind", "ann"), (b"soon", "bob")):
        jobs.send(payload, key=key)

    def handle(message):
        seen.append(message.payload)
        if message.payload != b"behind" and seen.count(message.payload) == 1:
            queue.postpone(message, "1h" if message.payload == b"late" else 0.1)

    testing.drain(queue, handle)
    assert sorted(seen) == [b"behind"] * (not key_ordered) + [b"late", b"soon", b"soon"]


def test_drain_returns_when_the_handler_pauses_the_subscription(app):
    app.producer("breaking").send(b"job")
    queue = app.queue_consumer("breaking", subscription="work")

    def handle(message):
        queue.pause_subscription("5m")
        queue.postpone(message, 1)

    assert testing.drain(queue, handle) == 1


@pytest.mark.parametrize("awaits", [False, True])
def test_an_async_handler_pauses_the_subscription_of_a_shared_consumer(server, app, awaits):
    app.producer(topic := f"pausing-{awaits}").send(b"job")
    queue, ended = app.queue_consumer(topic, subscription="work"), []

    async def handle(message):
        queue.stop()
        pausing = queue.pause_subscription("120")
        ended.append(await pausing if awaits else None)

    app.run({queue: handle})
    with connect(server.address) as client:
        assert ended == [None]
        assert client.admin.subscriptions.describe(topic, "work").paused is not None


def test_a_handler_gives_a_built_message_back_without_a_cluster():
    queue = shared(f"127.0.0.1:{free_port()}", timeout=1).queue_consumer("jobs", subscription="workers")
    postponed, nacked, dead, done = (testing.message(b"job") for _ in range(4))
    queue.pause_subscription("5m")
    queue.postpone(postponed, "60").result()
    queue.nack(nacked).result()
    queue.dead_letter(dead, "invalid").result()
    outcomes = [testing.outcome(one) for one in (postponed, nacked, dead, done)]
    assert outcomes == [("postpone", 60), ("nack", None), ("dead_letter", None), None]
    assert (done.skipped, testing.message(b"job", skipped=True).skipped) == (False, True)
    with pytest.raises(InvalidArgument, match="a delay must be"):
        queue.postpone(done, "soon")


def test_a_message_is_built_from_a_value():
    @dataclass
    class Order:
        id: int

    message = testing.message(Order(7), key="ann", properties={"a": "b"}, redelivery_count=2)
    message.extend(60)
    assert (message.value, message.payload, message.key) == (Order(7), b'{"id":7}', "ann")
    assert (message.properties, message.redelivery_count, message.topic) == ({"a": "b"}, 2, "public/default/test")
    assert message.original_id != testing.message(b"x").original_id


@pytest.mark.parametrize("year", [2001, 2099])
@pytest.mark.parametrize("library", ["freezegun.freeze_time", "time_machine.travel"])
def test_calls_and_timeouts_work_under_a_frozen_clock(server, app, library, year):
    module, function = library.split(".")
    frozen = getattr(pytest.importorskip(module), function)
    topic, years = f"frozen-{uuid4().hex}", []
    with frozen(f"{year}-01-02", tick=False), socket.create_server(("127.0.0.1", 0)) as silent:
        app.producer(topic).send(b"now")
        app.producer(topic).send(b"later", deliver_after="1h")
        testing.drain(app.queue_consumer(topic, subscription="work"), lambda _: years.append(time.gmtime().tm_year))
        with connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.2) as client, pytest.raises(ClusterUnavailable):
            client.admin.topics.list()
        app.close()
    assert years == [year]
