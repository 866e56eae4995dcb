"""No handler starts after a stop, and only a handler's own failure uses up an attempt."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from unittest import mock

import pytest

from magnetar.client import DeadLetter, QueueConsumer, sync, testing
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client.app import shared
from magnetar.client.sync._futures import LazyFuture

pytestmark = pytest.mark.process

WAIT_S = 60


@pytest.fixture(autouse=True)
def endless_runs(monkeypatch):
    monkeypatch.setattr("magnetar.client._consumer.bursts.BURST_S", 3600.0)


@pytest.fixture
def app(server):
    yield (client := shared(server.address))
    client.close()


def fill(client, topic, messages):
    with client.producer(topic) as producer:
        producer.send_many([b"%d" % n for n in range(messages)])


def backlog(client, topic):
    return client.admin.subscriptions.describe(topic, "s").backlog_messages


def test_a_shared_consumer_starts_no_handler_after_its_stop(app, client, topic):
    fill(client, topic, 3000)
    jobs, handled = app.queue_consumer(topic, subscription="s"), []

    def handle(message):
        handled.append(message)
        if len(handled) == 1500:
            jobs.stop()

    app.run({jobs: handle}, concurrency=1, stop_on=())
    assert (len(handled), backlog(client, topic)) == (1500, 1500)


def test_the_stop_of_one_consumer_ends_the_runs_of_its_whole_group(client, topic):
    for name in "ab":
        fill(client, topic + name, 10)
    first, second = (client.queue_consumer(topic + name, subscription="s", start="earliest") for name in "ab")
    together, stopped = threading.Barrier(2), []

    async def stop():  # The event loop cannot learn of the stop before this coroutine ends.
        first.stop()
        stopped.append(second._bursts.is_stopped)

    def handle(message):
        together.wait(WAIT_S)
        return stop()

    with first, second:
        client.run({first: handle, second: handle}, concurrency=1, stop_on=())
    assert stopped[0]


@pytest.mark.parametrize("form", ["consumer", "shared"])
def test_no_handler_starts_once_the_signal_handler_has_run(app, client, topic, form):
    fill(client, topic, 3000)
    handled, signalled, resumed = [], threading.Event(), threading.Event()

    def handle(message):
        handled.append(message)
        if len(handled) == 1500:
            with app.connection() as used:  # The signal must not depend on the event loop, so the loop is kept busy.
                (client if form == "consumer" else used)._portal().post(lambda: resumed.wait(0.3))
            os.kill(os.getpid(), signal.SIGUSR1)
            assert signalled.wait(WAIT_S)

    former = signal.signal(signal.SIGUSR1, lambda *_: signalled.set())
    try:
        if form == "shared":
            app.run({app.queue_consumer(topic, subscription="s"): handle}, concurrency=1, stop_on=[signal.SIGUSR1])
        else:
            with client.queue_consumer(topic, subscription="s", start="earliest") as queue:
                queue.run(handle, concurrency=1, stop_on=[signal.SIGUSR1])
    finally:
        signal.signal(signal.SIGUSR1, former)
    assert (len(handled), backlog(client, topic)) == (1500, 1500)


EXITING = """
import asyncio, sys, threading, time
from magnetar.client.sync import DeadLetter, connect

server, topic, form = sys.argv[1:]
started = threading.Event()

def handle(message):
    started.set()
    time.sleep(1 if message.payload == b"0" else 0.03)

async def in_thread(message):
    await asyncio.to_thread(handle, message)

def work():
    options = {"subscription": "s", "start": "earliest", "dead_letter": DeadLetter(after=1)}
    with connect(server) as client, client.queue_consumer(topic, **options) as queue:
        queue.run(handle if form == "plain" else in_thread, concurrency=2)

threading.Thread(target=work, daemon=True).start()
started.wait()
"""


@pytest.mark.parametrize("form", ["plain", "async"])
def test_the_exit_of_the_program_makes_no_dead_letters(server, client, topic, form):
    fill(client, topic, 100)
    command = [sys.executable, "-c", EXITING, server.address, topic, form]
    errors = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True).stderr
    assert errors.count("the worker stops and releases its messages") == 1
    assert "could not be handled" not in errors
    with client.reader(f"{topic}.s.dead", stop="latest") as dead_letters:
        assert not list(dead_letters)
    assert backlog(client, topic) > 90


def test_a_worker_has_no_more_threads_than_its_concurrency(client, topic):
    fill(client, topic, 600)
    threads, handled = set(), []

    def handle(message):
        threads.add(threading.current_thread())
        time.sleep(0.001 * (len(handled) % 20))
        handled.append(message)
        if len(handled) >= 400:
            queue.stop()

    with client.queue_consumer(topic, subscription="s", start="earliest") as queue:
        queue._bursts.length_s = 0.0
        queue.run(handle, concurrency=8, stop_on=())
    assert len(threads) == 8


def test_returned_futures_hold_their_places_but_no_threads_or_tasks(client, topic):
    fill(client, topic, 300)
    futures, is_full = [], threading.Event()

    def handle(message):
        futures.append(future := Future())
        if len(futures) >= 200:
            is_full.set()
        return future

    options = {"subscription": "s", "start": "earliest", "prefetch": 300, "dead_letter": DeadLetter(after=1)}
    with client.queue_consumer(topic, **options) as queue:
        worker = threading.Thread(target=queue.run, args=(handle,), kwargs={"concurrency": 200})
        worker.start()
        assert is_full.wait(WAIT_S)
        assert (len(futures), backlog(client, topic)) == (200, 300)
        assert sum(thread.name.startswith("magnetar-worker") for thread in threading.enumerate()) < 100
        queue.stop()
        futures[0].set_exception(ValueError("refused"))
        for future in futures[1:]:
            future.set_result(None)
        worker.join(WAIT_S)
    assert backlog(client, topic) == 100
    with client.reader(f"{topic}.s.dead", stop="latest") as dead_letters:
        assert len(list(dead_letters)) == 1


def test_dead_letters_do_not_time_out_while_they_wait_for_each_other(server, client, topic, monkeypatch):
    async def slow_copy(*arguments):
        await asyncio.sleep(0.3)
        await store_copy(*arguments)

    store_copy = DeadLetters.store_copy
    monkeypatch.setattr(DeadLetters, "store_copy", slow_copy)
    monkeypatch.setattr("magnetar.client._fetcher.dead_letter_producer.COPIES_AT_ONCE", 1)
    fill(client, topic, 12)
    options = {"subscription": "s", "start": "earliest", "prefetch": 12, "dead_letter": DeadLetter(), "timeout": 3}
    with client.queue_consumer(topic, **options) as queue:
        stored = [queue.dead_letter(queue.receive(WAIT_S)) for _ in range(12)]
        assert [future.exception(WAIT_S) for future in stored] == [None] * 12
    testing.wait_until_empty(client, topic, "s")


CREATED_BY = {
    "Producer": lambda client: client.producer("t"),
    "StreamConsumer": lambda client: client.stream_consumer("t", subscription="s"),
    "QueueConsumer": lambda client: client.queue_consumer("t", subscription="s"),
    "Reader": lambda client: client.reader("t"),
    "TableView": lambda client: client.table("t"),
    "Transaction": lambda client: client.transaction(),
    "Periodic": lambda client: client.periodic("t", name="n", cron="* * * * *"),
    "Admin": lambda client: client.admin,
    "Client": lambda client: sync.connect("127.0.0.1:1"),
}


@pytest.mark.parametrize("name", CREATED_BY)
def test_a_patch_of_a_blocking_class_takes_effect(client, name):
    with mock.patch(f"magnetar.client.sync.{name}") as patched:
        assert CREATED_BY[name](client) is patched.return_value


def test_a_worker_continues_with_fewer_threads_if_the_system_allows_no_more(client, topic, monkeypatch, caplog):
    fill(client, topic, 40)
    start, started, handled, is_refused = threading.Thread.start, [], [], threading.Event()

    def start_at_most_two(thread):
        if thread.name.startswith("magnetar-worker"):
            if len(started) == 2:
                is_refused.set()
                raise RuntimeError("can't start new thread")
            started.append(thread)
        start(thread)

    def handle(message):
        assert is_refused.wait(WAIT_S)
        handled.append(int(message.payload))
        if len(handled) == 40:
            queue.stop()

    monkeypatch.setattr(threading.Thread, "start", start_at_most_two)
    with client.queue_consumer(topic, subscription="s", start="earliest") as queue:
        queue.run(handle, concurrency=8, stop_on=())
    assert (sorted(handled), backlog(client, topic)) == (list(range(40)), 0)
    assert caplog.text.count("fewer handlers at once") == 1


@pytest.mark.parametrize("call", ["receive", "result"])
def test_the_timeout_error_of_a_signal_handler_ends_a_blocking_call(client, topic, call):
    def give_up(*_):
        raise TimeoutError("the program's own deadline")

    former = signal.signal(signal.SIGUSR1, give_up)
    alarm = threading.Timer(0.25, os.kill, (os.getpid(), signal.SIGUSR1))
    try:
        with client.queue_consumer(topic, subscription="s") as queue:
            wait = queue.receive if call == "receive" else LazyFuture(queue._outcomes).result
            with pytest.raises(TimeoutError, match="own deadline"):  # noqa: PT012
                alarm.start()
                wait(10)
    finally:
        alarm.cancel()
        signal.signal(signal.SIGUSR1, former)


def test_no_handler_starts_before_all_new_subscriptions_of_the_run_exist(app, client, topic, monkeypatch):
    handled, opened, enter = [], [], QueueConsumer.__aenter__

    async def second_is_slow(consumer):
        opened.append(consumer)
        await asyncio.sleep(len(opened) - 1)
        return await enter(consumer)

    def handle(message):
        handled.append(message.payload)
        if len(handled) == 4:
            queues[0].stop()

    fill(client, topic, 2)
    monkeypatch.setattr(QueueConsumer, "__aenter__", second_is_slow)
    queues = [app.queue_consumer(topic, subscription=name) for name in "ab"]
    app.run(dict.fromkeys(queues, handle), concurrency=1, stop_on=())
    assert (len(opened), sorted(handled)) == (2, [b"0", b"0", b"1", b"1"])
