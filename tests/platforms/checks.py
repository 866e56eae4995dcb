"""What the client and the command line must do on every operating system. They need only the client and pytest.

    MAGNETAR_SERVER=HOST:PORT python -m pytest --noconftest -c tests/platforms/checks.ini tests/platforms/checks.py

`wine_suite.py` runs them with Python for Windows, and `other_python.py` with the newest Python. The workflow runs them
on Windows and macOS.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from itertools import islice
from uuid import uuid4

import pytest

from magnetar import client as aio
from magnetar.client import Backoff, DeadLetter, sync, testing
from magnetar.runtime.extras import _command

SERVER = os.environ["MAGNETAR_SERVER"]
WAIT_S = 120
PAYLOADS = [b"plain", "zo\u00eb \u20ac".encode(), b"a\x1ab"]
"""A file in Windows' text mode would end at the byte 0x1a."""

on_windows = pytest.mark.skipif(sys.platform != "win32", reason="only Windows behaves like this")


@pytest.fixture
def client():
    with sync.connect(SERVER) as client:
        yield client


@pytest.fixture
def topic():
    return uuid4().hex


@contextmanager
def signalled_soon(number=signal.SIGINT):
    """Raises the signal in another thread, which is how Windows delivers Ctrl-C."""
    timer = threading.Timer(0.5, signal.raise_signal, [number])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


# --- the library ---


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_messages_reach_a_stream_and_a_queue(client, topic, compression):
    payloads = [b"%d" % number for number in range(3000)]
    with (
        client.stream_consumer(topic, subscription="stream") as stream,
        client.queue_consumer(topic, subscription="queue", key_ordered=True) as queue,
        client.producer(topic, compression=compression) as producer,
    ):
        for payload in payloads:
            producer.send_nowait(payload, key="k", properties={"a": "\u00e9"})
        for consumer in (stream, queue):
            for payload, message in zip(payloads, consumer, strict=False):
                assert (message.payload, message.key, message.properties) == (payload, "k", {"a": "\u00e9"})
                consumer.ack(message)
    testing.wait_until_empty(client, topic, "stream")
    testing.wait_until_empty(client, topic, "queue")


def test_a_worker_retries_a_scheduled_message_and_stores_its_dead_letter(client, topic):
    def fail(message):
        attempts.append(message.redelivery_count)
        if len(attempts) == 2:
            queue.stop()
        raise ValueError("refused")

    attempts = []
    with client.queue_consumer(
        topic, subscription="s", dead_letter=DeadLetter(after=2), redelivery=Backoff(0.1)
    ) as queue:
        with client.producer(topic) as producer:
            producer.send_nowait(b"job", deliver_after=0.5)
        queue.run(fail)
    with client.reader(f"{topic}.s.dead", create=False) as dead_letters:
        assert (attempts, dead_letters.receive(WAIT_S).payload) == ([0, 1], b"job")


def test_the_asyncio_client_commits_a_transaction(topic):
    async def main():
        async with aio.connect(SERVER) as client, client.producer(topic) as producer:
            async with client.transaction() as transaction:
                transaction.send_many(producer, PAYLOADS)
            async with client.reader(topic, stop="latest") as reader:
                return [message.payload async for message in reader]

    assert asyncio.run(main()) == PAYLOADS


POOL = """
import multiprocessing, sys
from magnetar.client import Batching
from magnetar.client.app import shared

events = shared().producer(sys.argv[1], batching=Batching(linger=1))

def publish(number):
    events.send_nowait(b"%d" % number)

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        pool.map(publish, range(200), 1)
"""


def test_leaving_a_process_pool_loses_no_message(client, topic, tmp_path):
    (program := tmp_path / "program.py").write_text(POOL)
    subprocess.run([sys.executable, program, topic], check=True, timeout=WAIT_S, stdin=subprocess.DEVNULL)
    with client.reader(topic, stop="latest") as reader:
        assert sorted(int(message.payload) for message in reader) == list(range(200))


@pytest.mark.parametrize("options", [{}, {"on_shards": lambda *_: None}])
def test_ctrl_c_interrupts_a_blocking_receive(client, topic, options):
    with client.stream_consumer(topic, subscription="s", **options) as stream:
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt), signalled_soon():
            stream.receive(30)
        assert time.monotonic() - began < 20


@pytest.mark.parametrize("name", ["SIGINT", "SIGBREAK" if sys.platform == "win32" else "SIGTERM"])
def test_a_signal_stops_a_blocking_worker(client, topic, name):
    with client.queue_consumer(topic, subscription="s") as queue:
        (late := threading.Timer(30, queue.stop)).start()
        with signalled_soon(getattr(signal, name)):
            queue.run(print)
        assert late.is_alive()
        late.cancel()


@on_windows
def test_a_blocking_client_does_not_keep_ctrl_c_from_the_programs_own_event_loop():
    async def main():
        with sync.connect(SERVER):
            pass
        with signalled_soon():
            await asyncio.sleep(30)

    began = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert time.monotonic() - began < 20


# --- the command line ---


def magnetar(*arguments, input=b""):
    return subprocess.run(
        [sys.executable, "-m", "magnetar", *arguments], input=input, capture_output=True, timeout=WAIT_S
    )


def output_of(*arguments, input=b""):
    result = magnetar(*arguments, input=input)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_commands_pass_bytes_through_pipes_and_files_unchanged(topic, tmp_path):
    lines = b"".join(payload + b"\n" for payload in PAYLOADS)
    (file := tmp_path / "zo\u00eb's lines.txt").write_bytes(lines)
    output_of("produce", topic, input=lines)
    output_of("produce", topic, str(file))
    assert output_of("read", topic) == lines * 2
    assert output_of("consume", topic, "-g", "s", "--from", "earliest", "-n", "6") == lines * 2
    assert json.loads(output_of("subscriptions", "describe", topic, "s", "--output", "json"))["backlog_messages"] == 0


def test_tables_and_help_are_printed_whatever_the_code_page(topic):
    output_of("topics", "create", topic, "--shards", "2")
    assert topic.encode() in output_of("topics", "describe", topic, "--output", "table")
    assert b"standalone" in output_of("--help")


def test_a_command_ends_quietly_when_its_reader_does(client, topic):
    with client.producer(topic) as producer:
        producer.send_many([b"x" * 1000] * 5000)
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-m", "magnetar", "read", topic], **pipes) as process:
        assert len(list(islice(process.stdout, 1))) == 1
        process.stdout.close()
        assert (process.stderr.read(), process.wait(WAIT_S)) == (b"", 0)


SIGNALLED_COMMAND = """
import os, signal, sys, threading, time
from magnetar.cli.main import main

def send_signal(trigger, name):
    while not os.path.exists(trigger):
        time.sleep(0.05)
    signal.raise_signal(getattr(signal, name))

signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=send_signal, args=(sys.argv.pop(1), sys.argv.pop(1)), daemon=True).start()
main()
"""


@pytest.mark.parametrize(("name", "exit_code"), [("SIGINT", 130), pytest.param("SIGBREAK", 143, marks=on_windows)])
def test_a_signal_ends_a_command_that_waits_for_input(client, topic, tmp_path, name, exit_code):
    command = [sys.executable, "-c", SIGNALLED_COMMAND, tmp_path / "trigger", name, "produce", topic]
    with client.reader(topic, create=True) as reader, subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        try:
            process.stdin.write(b"first\n")
            process.stdin.flush()
            reader.receive(WAIT_S)
            (tmp_path / "trigger").touch()
            assert process.wait(30) == exit_code
        finally:
            process.kill()


@pytest.mark.skipif(sys.platform != "win32" and sys.version_info[:2] == (3, 14), reason="the server can run here")
@pytest.mark.parametrize("command", ["standalone", "broker", "bench publish --local 3,1", "certs init folder"])
def test_a_command_that_needs_the_server_says_where_it_runs(command):
    result = magnetar(*command.split())
    advice = b"WSL or a container" if sys.platform == "win32" else b"need Python 3.14, because"
    assert (result.returncode, advice in result.stderr) == (1, True), result.stderr


@on_windows
def test_the_server_for_tests_says_where_it_runs():
    with pytest.raises(testing.ServerFailed, match="WSL or a container"), testing.standalone():
        pass


@on_windows
def test_the_advice_to_install_an_extra_is_a_command_of_windows():
    command = _command({"url": "file:///C:/My%20Code/magnetar", "dir_info": {}}, "schemas")
    assert command.endswith(' -m pip install "C:\\My Code\\magnetar[schemas]"')
