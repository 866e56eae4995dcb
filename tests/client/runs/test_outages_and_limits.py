"""Loops outlast outages and slow links, and buffers stay small and do not keep jobs from idle workers."""

import asyncio
import inspect
import os
import socket
import subprocess
import sys
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

from magnetar import client as aio
from magnetar.client import ClusterUnavailable, DeadLetter
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client.sync import connect
from magnetar.client.testing import StandaloneServer

pytestmark = pytest.mark.process

WAIT_S = 60
MESSAGES = 40


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


# --- outages ---


def acks_each(consumer, work):
    for message in consumer:
        work(message)
        consumer.ack(message)


def acks_ids(consumer, work):
    for message in consumer:
        work(message)
        consumer.ack(message.id)


def acks_batches(consumer, work):
    for batch in consumer.batches():
        for message in batch:
            work(message)
        consumer.ack(batch)


def uses_blocks(consumer, work):
    for message in consumer:
        with message:
            work(message)


def postpones_once(consumer, work):
    def handle(message):
        if message.payload not in postponed and int(message.payload) % 5 == 0:
            postponed.add(message.payload)
            consumer.postpone(message, 0.01)
        else:
            work(message)
            consumer.ack(message)

    postponed = set()
    consumer.run(handle, concurrency=1)


async def acks_each_async(consumer, work):
    async for message in consumer:
        await asyncio.to_thread(work, message)
        consumer.ack(message)


async def acks_batches_async(consumer, work):
    async for batch in consumer.batches():
        for message in batch:
            await asyncio.to_thread(work, message)
        consumer.ack(batch)


LOOPS = [
    *(("stream", loop) for loop in (acks_each, acks_ids, acks_batches, acks_each_async, acks_batches_async)),
    *(("queue", loop) for loop in (acks_each, acks_batches, uses_blocks, postpones_once, acks_each_async)),
]


def run_loop(address, kind, loop, seen, is_down, stops):
    """Handles half of the messages before the outage, and acknowledges several more during it."""

    def work(message):
        if len(seen) >= MESSAGES // 2:
            assert is_down.wait(WAIT_S)
            time.sleep(0.15)
        seen.add(message.payload)

    def opened(client):
        options = {"prefetch": 100, "dead_letter": DeadLetter(after=2)} if kind == "queue" else {}
        name = f"{kind}-{loop.__name__}"
        return getattr(client, f"{kind}_consumer")("t", subscription=name, start="earliest", timeout=1, **options)

    async def with_asyncio():
        async with aio.connect(address) as client, opened(client) as consumer:
            own = asyncio.get_running_loop()
            stops.append(lambda: own.call_soon_threadsafe(consumer.stop))
            await loop(consumer, work)

    if inspect.iscoroutinefunction(loop):
        asyncio.run(with_asyncio())
    else:
        with connect(address) as client, opened(client) as consumer:
            stops.append(consumer.stop)
            loop(consumer, work)


def test_every_loop_outlasts_an_outage_of_several_timeouts(caplog):
    seen, is_down, stops, runs = [set() for _ in LOOPS], threading.Event(), [], []

    def wait_until_seen(count):
        until(lambda: all(len(one) >= count for one in seen) or any(run.done() for run in runs))

    def publish(numbers):
        with connect(server.address) as client, client.producer("t") as producer:
            for number in numbers:
                producer.send(b"%d" % number)

    with StandaloneServer() as server, ThreadPoolExecutor(len(LOOPS)) as threads:
        with connect(server.address) as client:
            client.admin.topics.create("t")
            client.admin.subscriptions.create("t", "keep", start="earliest")
        publish(range(MESSAGES - 1))
        try:
            for one, (kind, loop) in zip(seen, LOOPS, strict=True):
                runs.append(threads.submit(run_loop, server.address, kind, loop, one, is_down, stops))
                until(lambda one=one: len(one) >= MESSAGES // 2 or runs[-1].done())
            server.stop()
            is_down.set()
            time.sleep(4)
            server.start()
            publish([MESSAGES - 1])
            wait_until_seen(MESSAGES)
        finally:
            is_down.set()
            for stop in stops:
                with suppress(RuntimeError):
                    stop()
        for run in runs:  # A busy machine may exceed the short timeout while a consumer closes.
            assert run.exception(WAIT_S) is None or "was closed before" in str(run.exception())
    assert [len(one) for one in seen] == [MESSAGES] * len(LOOPS)
    assert "waiting for the cluster" in caplog.text
    assert "could not be handled" not in caplog.text


def test_an_outage_still_reaches_those_who_wait_for_an_ack_or_for_one_message():
    with StandaloneServer() as server, connect(server.address) as client:
        with client.producer("t") as producer:
            producer.send_many([b"0", b"1"])
        stream = client.stream_consumer("t", subscription="s", start="earliest", timeout=1).__enter__()
        first, second = stream.receive(WAIT_S), stream.receive(WAIT_S)
        server.stop()
        stream.ack(first)
        with pytest.raises(ClusterUnavailable):
            stream.receive(WAIT_S)
        with pytest.raises(ClusterUnavailable):
            stream.ack(second).result(WAIT_S)
        with pytest.raises(ClusterUnavailable, match="closed before"):
            stream.close()


# --- slow links ---


@contextmanager
def tunnel(address, bytes_per_s, *, breaks_after=None):
    """Yields the address of a forwarder that carries the server's bytes at a limited rate."""

    def forward(source, target, is_limited):
        carried = 0
        with suppress(OSError):
            while (data := source.recv(16384)) and (breaks_after is None or carried < breaks_after):
                target.sendall(data)
                carried += len(data)
                time.sleep(len(data) / bytes_per_s * is_limited)
        for one in (source, target):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def accept():
        with suppress(OSError):
            while True:
                near = sockets.enter_context(listener.accept()[0])
                far = sockets.enter_context(socket.create_connection(("127.0.0.1", int(address.split(":")[1]))))
                for ends in ((near, far, False), (far, near, True)):
                    threading.Thread(target=forward, args=ends, daemon=True).start()

    with ExitStack() as sockets, socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def publish_large(client, topic, messages):
    with client.producer(topic) as producer:
        for _ in range(messages):
            producer.send(os.urandom(2_000_000))


def test_messages_arrive_although_each_takes_longer_than_the_timeout(server, client, topic, caplog):
    publish_large(client, topic, 4)
    with tunnel(server.address, 1_000_000) as address, connect(address) as far, ThreadPoolExecutor(1) as threads:
        queue, received = far.queue_consumer(topic, subscription="s", start="earliest", timeout=1).__enter__(), set()
        loop = threads.submit(acks_each, queue, lambda message: received.add(message.id))
        try:
            until(lambda: len(received) == 4 or loop.done())
        finally:
            queue.stop()
        loop.result(WAIT_S)
        with suppress(ClusterUnavailable):
            queue.close()
    assert "the link to the broker is slow" in caplog.text


def test_a_consumer_says_so_if_its_link_breaks_during_every_message(server, client, topic, caplog):
    publish_large(client, topic, 1)
    with (
        tunnel(server.address, 500_000, breaks_after=700_000) as address,
        connect(address) as far,
        far.queue_consumer(topic, subscription="s", start="earliest"),
    ):
        until(lambda: "the link may be too slow for large messages" in caplog.text)


# --- memory ---


@pytest.fixture(scope="module")
def documents(server):
    """A topic with 200 MB of messages, which a consumer can buffer whole while they are compressed."""
    with connect(server.address) as client, client.producer("documents", compression="zstd") as producer:
        client.admin.subscriptions.create("documents", "keep", start="earliest")
        producer.send_many([b"order " * 170_000] * 200, ["key"] * 200)
    return "documents"


@contextmanager
def allocating_at_most(megabytes):
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < megabytes << 20
    finally:
        tracemalloc.stop()


def test_runs_unpack_only_a_few_compressed_messages(client, documents, topic):
    with client.stream_consumer(documents, subscription=topic, start="earliest") as stream:
        until(lambda: stream._queue.count() == 200)
        with allocating_at_most(30):
            for _ in range(20):
                stream.receive(WAIT_S)
                stream._bursts.current.end_early()


def test_receive_batch_unpacks_no_more_than_the_buffer_would_hold(client, documents, topic):
    with client.stream_consumer(documents, subscription=topic, start="earliest") as stream:
        until(lambda: stream._queue.count() == 200)
        assert 30 <= len(stream.receive_batch(1000)) <= 35


def test_a_worker_unpacks_a_limited_size_of_messages_that_wait_for_their_key(client, documents, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client._consumer.worker.WAITING_BYTES_MAX", 4 << 20)

    def handle(message):
        time.sleep(0.5)
        queue.stop()

    with client.queue_consumer(
        documents, subscription=topic, start="earliest", key_ordered=True, prefetch=200
    ) as queue:
        until(lambda: queue._queue.count() == 200)
        with allocating_at_most(30):
            queue.run(handle, stop_on=())


# --- order ---


@pytest.mark.parametrize("method", ["nack", "postpone"])
async def test_giving_a_message_back_does_not_overtake_the_acks_of_its_key(server, topic, monkeypatch, method):
    monkeypatch.setattr("magnetar.client._consumer.bursts.BURST_S", 3600.0)
    held, return_released = [], QueueFetcher._return_released

    def noting_held(fetcher, *arguments, **options):
        held.append(fetcher._progress._holds.ranges())
        return return_released(fetcher, *arguments, **options)

    async def handle(message):
        if message.payload == b"50":
            getattr(queue, method)(message, 60)
            queue.stop()

    monkeypatch.setattr(QueueFetcher, "_return_released", noting_held)
    async with aio.connect(server.address) as client, client.producer(topic) as producer:
        await producer.send_many([b"%d" % n for n in range(100)], ["key"] * 100)
        options = {"subscription": "s", "start": "earliest", "key_ordered": True, "prefetch": 400}
        async with client.queue_consumer(topic, **options) as queue:
            await queue.run(handle, stop_on=())
    assert held[0] == [(51, 100)]


# --- jobs that turn slow ---


def test_buffered_jobs_reach_an_idle_worker_soon_after_jobs_have_turned_slow(server, client, topic):
    with client.producer(topic) as producer, client.queue_consumer(topic, subscription="s") as busy:
        producer.send_many([b"quick"] * 1500)
        for _ in range(1500):
            busy.ack(busy.receive(WAIT_S))
        producer.send_many([b"slow"] * 100)
        busy.receive(WAIT_S)
        until(lambda: busy._queue.count() == 99)
        began = time.monotonic()
        with connect(server.address) as other, other.queue_consumer(topic, subscription="s") as idle:
            assert idle.receive(WAIT_S).redelivery_count == 0
        assert time.monotonic() - began < 3, "a message is released after 5 s in any case"


# --- Ctrl-C ---

INTERRUPTED = """
import _thread, signal, sys, threading
from magnetar.client.sync import Batching, connect
signal.signal(signal.SIGINT, signal.default_int_handler)

with connect(sys.argv[1]) as client:
    queue = client.queue_consumer(sys.argv[2], subscription="q").__enter__()
    stream = client.stream_consumer(sys.argv[2], subscription="s", on_shards=lambda *_: None).__enter__()
    producer = client.producer(sys.argv[2] + "2", batching=Batching(linger=10)).__enter__()
    for call in (queue.receive, stream.receive, lambda: producer.send_nowait(b"").result(), lambda: queue.run(print)):
        threading.Timer(0.3, _thread.interrupt_main).start()  # Like Windows, this only records the signal.
        try:
            print(call())
        except KeyboardInterrupt:
            print("interrupted")
"""


def test_ctrl_c_ends_blocking_calls_even_if_it_interrupts_no_lock(server, topic):
    output = subprocess.check_output([sys.executable, "-c", INTERRUPTED, server.address, topic], timeout=WAIT_S)
    assert output.split() == [b"interrupted"] * 3 + [b"None"]
