"""The programs that `programs.py` measures. Each runs in a new process, which prints its figures as JSON.

A name starts with the client, and continues with `send`, with the kind of consumer, or with `service` for a program
that consumes one topic and publishes to another. Messages are real flights as JSON of about 280 bytes, with a key and
two properties.
"""

import asyncio
import csv
import gzip
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from itertools import cycle, islice, takewhile
from pathlib import Path

import psutil
import pydantic

from magnetar.client import EARLIEST, DeadLetter, connect, sync
from magnetar.client.app import shared

THREADS = 16
IN_FLIGHT = 500
SCHEDULED_AFTER = timedelta(hours=1)
PENDING_BYTES_MAX = 8_000_000
TASKS_MAX = 20_000
SUBSCRIPTION = "s" + uuid.uuid4().hex

with gzip.open(Path(__file__).parents[2] / "data/flights-2013-01.csv.gz", "rt") as file:
    ROWS = [
        {name: int(text) if text.lstrip("-").isdigit() else text for name, text in row.items()}
        for row in islice(csv.DictReader(file), 5000)
        if row["air_time"].isdigit()
    ]
Flight = pydantic.create_model("Flight", **{name: (type(value), ...) for name, value in ROWS[0].items()})
MESSAGES = [
    (json.dumps(row).encode(), row["tailnum"], {"origin": row["origin"], "request": uuid.uuid4().hex}, Flight(**row))
    for row in ROWS
]


class Run:
    """Measures a program from its first message until `seconds` have passed or it has handled `most` messages."""

    def __init__(self, addresses, pids, topics, seconds, most):
        self.addresses, self.pids, self.topics, self.seconds, self.most = addresses, pids, topics, seconds, most
        self.topic, self.count, self.began = topics[0], 0, None

    def clocks(self):
        servers_s = sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in self.pids)
        return time.monotonic(), time.process_time() + sum(os.times()[2:4]), servers_s

    def more(self):
        """Counts a message, and returns whether the program should continue."""
        if not self.count:
            self.began = self.clocks()
        self.count += 1
        return self.count < self.most and (self.count & 15 or time.monotonic() - self.began[0] < self.seconds)

    def handled(self, *_):
        if not self.more():
            self.end()

    def messages(self):
        return takewhile(lambda _: self.more(), cycle(MESSAGES))

    def end(self):
        count = self.count
        wall_s, client_s, servers_s = (now - then for now, then in zip(self.clocks(), self.began, strict=True))
        os.write(1, f"{json.dumps([count / wall_s, 1e6 * client_s / count, 1e6 * servers_s / count])}\n".encode())
        os._exit(0)


def compute(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(200))


def await_each(run, send, threads=1, is_busy=False):
    """Waits for each send, as a web server does. With `is_busy`, another thread computes meanwhile."""

    def loop(number):
        for body, key, properties, _ in cycle(MESSAGES[number::threads]):
            send(body, key, properties)
            run.handled()

    for body, key, properties, _ in MESSAGES[:50]:
        send(body, key, properties)
    if is_busy:
        threading.Thread(target=compute, args=(3600,), daemon=True).start()
    list(ThreadPoolExecutor(threads).map(loop, range(threads)))


# --- Magnetar's client ---


def declared(client, kind, topic, **options):
    position = {} if kind == "producer" else {"subscription": SUBSCRIPTION, "start": EARLIEST}
    return getattr(client, kind)(topic, **position, **options)


@contextmanager
def blocking(run, kind, **options):
    with sync.connect() as client, declared(client, kind, run.topic, **options) as opened:
        yield opened


def send_all(run, producer, is_typed=False):
    producer.send(MESSAGES[0][3 if is_typed else 0])
    for body, key, properties, flight in run.messages():
        producer.send_nowait(flight if is_typed else body, key=key, properties=properties)
    producer.flush()


def native_send(run, schema=None):
    with blocking(run, "producer", schema=schema) as producer:
        send_all(run, producer, is_typed=schema is not None)


def native_send_scheduled(run):
    with blocking(run, "producer") as producer:
        producer.send(MESSAGES[0][0], deliver_after=SCHEDULED_AFTER)
        for body, key, properties, _ in run.messages():
            producer.send_nowait(body, key=key, properties=properties, deliver_after=SCHEDULED_AFTER)
        producer.flush()


async def native_send_asyncio(run, is_bare=False, is_idempotent=False):
    async with connect() as client, client.producer(run.topic) as producer:
        await producer.send(MESSAGES[0][0])
        for body, key, properties, _ in run.messages():
            if is_bare:
                producer.send_nowait(body)
            else:
                once = run.count if is_idempotent else None
                producer.send_nowait(body, key=key, properties=properties, idempotency_key=once)
            if run.count % 1000 == 0:
                await (asyncio.sleep(0) if producer.pending_bytes < PENDING_BYTES_MAX else producer.flush())


def native_send_each(run, **options):
    with blocking(run, "producer") as producer:
        await_each(run, lambda body, key, properties: producer.send(body, key=key, properties=properties), **options)


async def native_stream_asyncio(run):
    async with connect() as client, declared(client, "stream_consumer", run.topic) as stream:
        async for message in stream:
            _ = message.payload, message.key, message.properties
            stream.ack(message)
            if not run.more():
                break


def native_stream_unacknowledged(run):
    with blocking(run, "stream_consumer") as stream:
        for message in stream:
            _ = message.payload, message.key, message.properties
            if not run.more():
                break


def native_stream(run, schema=None, receives=False):
    with blocking(run, "stream_consumer", schema=schema) as stream:
        for message in iter(stream.receive, None) if receives else stream:
            _ = message.value if schema else message.payload, message.key, message.properties
            stream.ack(message)
            if not run.more():
                break


def native_queue(run, **options):
    with blocking(run, "queue_consumer", **options) as queue:
        while True:
            with queue.receive() as message:
                _ = message.payload
            if not run.more():
                break


def native_worker(run, work=lambda message: message.payload, **options):
    if "where" in options:
        run.most //= 4  # A third of the flights match.
    if len(run.topics) > 1:
        run.topic = run.topics
    with blocking(run, "queue_consumer", **options) as queue:
        queue.run(lambda message: run.handled(work(message)))


async def native_worker_asyncio(run):
    async def handle(message):
        run.handled(message.payload)

    async with connect() as client, declared(client, "queue_consumer", run.topic) as queue:
        await queue.run(handle)


@contextmanager
def service(run, kind):
    source, target = run.topics
    with sync.connect() as client, client.producer(target) as producer, declared(client, kind, source) as consumer:
        yield consumer, producer


def native_service_futures(run):
    def handle(message):
        run.handled()
        return producer.send_nowait(message.payload, key=message.key, properties=message.properties)

    with service(run, "queue_consumer") as (queue, producer):
        queue.run(handle, concurrency=IN_FLIGHT)


def native_service_threads(run):
    def handle(message):
        producer.send(message.payload, key=message.key, properties=message.properties)
        run.handled()

    with service(run, "queue_consumer") as (queue, producer):
        queue.run(handle, concurrency=THREADS)


def native_service_batches(run):
    with service(run, "stream_consumer") as (stream, producer):
        while True:
            messages = stream.receive_batch(IN_FLIGHT)
            for message in messages:
                producer.send_nowait(message.payload, key=message.key, properties=message.properties)
            producer.flush()
            for message in messages:
                stream.ack(message)
                run.handled()


def django_worker(run):
    import django
    from django.conf import settings
    from django.core.management import call_command

    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    settings.configure(INSTALLED_APPS=["magnetar.integrations.django"], DATABASES=databases)
    django.setup()
    from magnetar.integrations.django import client, worker

    worker(declared(client, "queue_consumer", run.topic))(run.handled)
    call_command("magnetar_worker")


async def taskiq_worker(run):
    from taskiq import TaskiqMessage
    from taskiq.api import run_receiver_task

    from magnetar.integrations.taskiq import MagnetarBroker

    broker, run.most = MagnetarBroker(topic=SUBSCRIPTION), min(run.most, TASKS_MAX)

    @broker.task("handle")
    async def handle(flight):
        run.handled()

    await broker.startup()
    calls = (TaskiqMessage(task_id="1", task_name="handle", labels={}, args=[row], kwargs={}) for row in ROWS)
    async with connect() as client, client.producer(SUBSCRIPTION) as producer:
        await producer.send_many(islice(cycle(broker.formatter.dumps(call).message for call in calls), run.most))
    await run_receiver_task(broker)


def command(run, *arguments, stdin=None):
    """Runs the command line for all messages. Its figures include the start of the process."""
    run.more()
    words = [sys.executable, "-m", "magnetar", *arguments]
    subprocess.run(words, stdin=stdin, stdout=subprocess.DEVNULL, check=True)
    run.count = run.most


def produce_command(run):
    with tempfile.TemporaryFile() as lines:
        lines.writelines(body + b"\n" for body, *_ in islice(cycle(MESSAGES), run.most))
        lines.seek(0)
        command(run, "produce", run.topic, "--format", "jsonl", "--key-column", "tailnum", stdin=lines)


def consume_command(run, kind):
    command(run, "consume", run.topic, "-g", SUBSCRIPTION, "--type", kind, "--from", "earliest", "-n", str(run.most))


# --- confluent-kafka ---


def kafka_producer(run):
    from confluent_kafka import Producer

    return Producer({"bootstrap.servers": run.addresses["kafka"], "enable.idempotence": True, "log_level": 0})


def kafka_send(run, is_typed=False):
    producer = kafka_producer(run)
    producer.produce(run.topic, MESSAGES[0][0])
    producer.flush()
    for body, key, properties, flight in run.messages():
        producer.produce(run.topic, flight.model_dump_json() if is_typed else body, key, headers=properties)
        producer.poll(0)
        while run.count % 1000 == 0 and len(producer) > 50_000:
            producer.poll(0.01)
    assert not producer.flush(60)


def kafka_consumer(run, **more):
    from confluent_kafka import Consumer

    settings = {"group.id": SUBSCRIPTION, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 5}
    consumer = Consumer({"bootstrap.servers": run.addresses["kafka"], **settings, **more})
    consumer.subscribe([run.topic])
    return consumer


def kafka_stream(run, is_typed=False):
    consumer = kafka_consumer(run)
    while True:
        message = consumer.poll(30)
        value = message.value()
        _ = Flight.model_validate_json(value) if is_typed else value, message.key(), message.headers()
        if not run.more():
            consumer.commit(asynchronous=False)
            run.end()


def kafka_service_batches(run):
    producer = kafka_producer(run)
    producer.produce(run.topics[1], MESSAGES[0][0])
    producer.flush()
    consumer = kafka_consumer(run, **{"enable.auto.commit": False})
    while True:
        messages = consumer.consume(IN_FLIGHT, 1)
        for message in messages:
            producer.produce(run.topics[1], message.value(), message.key(), headers=message.headers())
        assert not producer.flush(60)
        if messages:
            consumer.commit(asynchronous=True)
        for _ in messages:
            run.handled()


# --- pulsar-client ---


def pulsar_client(run):
    import pulsar

    if not hasattr(run, "client"):
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
        run.client = pulsar.Client(run.addresses["pulsar"], logger=logger)
    return run.client


def pulsar_consumer(run, kind="Shared", **options):
    from pulsar import ConsumerType, InitialPosition

    options |= {"consumer_type": getattr(ConsumerType, kind), "initial_position": InitialPosition.Earliest}
    return pulsar_client(run).subscribe(run.topic, SUBSCRIPTION, **options)


def pulsar_send(run, **options):
    producer = pulsar_client(run).create_producer(run.topic, batching_enabled=True, block_if_queue_full=True)
    for body, key, properties, _ in run.messages():
        producer.send_async(body, lambda *_: None, properties, key, **options)
    producer.flush()


def pulsar_send_each(run, **options):
    producer = pulsar_client(run).create_producer(run.topic)
    await_each(run, lambda body, key, properties: producer.send(body, properties, key), **options)


def pulsar_queue(run, kind="Shared"):
    consumer = pulsar_consumer(run, kind)
    while True:
        message = consumer.receive(30_000)
        message.data()
        consumer.acknowledge(message)
        if not run.more():
            run.end()


def pulsar_worker(run, work=lambda message: message.data()):
    def handle(consumer, message):
        work(message)
        consumer.acknowledge(message)
        run.handled()

    run.consumer = pulsar_consumer(run, message_listener=handle)
    threading.Event().wait()


def pulsar_service_callbacks(run):
    producer = pulsar_client(run).create_producer(run.topics[1], batching_enabled=True, block_if_queue_full=True)
    consumer = pulsar_consumer(run)
    while True:
        message = consumer.receive(30_000)
        acknowledge = partial(lambda received, *_: consumer.acknowledge(received), message)
        producer.send_async(message.data(), acknowledge, message.properties(), message.partition_key())
        run.handled()


def pulsar_service_threads(run):
    def loop(_):
        while True:
            message = consumer.receive(30_000)
            producer.send(message.data(), message.properties(), message.partition_key())
            consumer.acknowledge(message)
            run.handled()

    producer, consumer = pulsar_client(run).create_producer(run.topics[1]), pulsar_consumer(run)
    list(ThreadPoolExecutor(THREADS).map(loop, range(THREADS)))


PROGRAMS = {
    "native_send_blocking": native_send,
    "native_send_typed": partial(native_send, schema=Flight),
    "native_send_shared": lambda run: send_all(run, shared().producer(run.topic)),
    "native_send_asyncio": native_send_asyncio,
    "native_send_bare": partial(native_send_asyncio, is_bare=True),
    "native_send_idempotent": partial(native_send_asyncio, is_idempotent=True),
    "native_send_command": produce_command,
    "kafka_send": kafka_send,
    "kafka_send_typed": partial(kafka_send, is_typed=True),
    "pulsar_send": pulsar_send,
    "native_send_scheduled": native_send_scheduled,
    "pulsar_send_scheduled": partial(pulsar_send, deliver_after=SCHEDULED_AFTER),
    "native_send_threads": partial(native_send_each, threads=THREADS),
    "pulsar_send_threads": partial(pulsar_send_each, threads=THREADS),
    "native_send_single": native_send_each,
    "pulsar_send_single": pulsar_send_each,
    "native_send_single_busy": partial(native_send_each, is_busy=True),
    "pulsar_send_single_busy": partial(pulsar_send_each, is_busy=True),
    "native_stream_blocking": native_stream,
    "native_stream_receive": partial(native_stream, receives=True),
    "native_stream_unacknowledged": native_stream_unacknowledged,
    "native_stream_typed": partial(native_stream, schema=Flight),
    "native_stream_asyncio": native_stream_asyncio,
    "native_stream_of_kafka": native_stream_asyncio,
    "native_stream_command": partial(consume_command, kind="stream"),
    "kafka_stream": kafka_stream,
    "kafka_stream_typed": partial(kafka_stream, is_typed=True),
    "kafka_stream_of_native": kafka_stream,
    "native_queue_blocking": native_queue,
    "native_queue_ordered": partial(native_queue, key_ordered=True),
    "native_queue_timeout": partial(native_queue, ack_timeout=30),
    "native_queue_command": partial(consume_command, kind="queue"),
    "pulsar_queue": pulsar_queue,
    "pulsar_queue_ordered": partial(pulsar_queue, kind="KeyShared"),
    "native_worker_threads": native_worker,
    "native_worker_asyncio": native_worker_asyncio,
    "native_worker_busy": partial(native_worker, work=lambda _: compute(0.001)),
    "native_worker_ordered": partial(native_worker, key_ordered=True),
    "native_worker_timeout": partial(native_worker, ack_timeout=30),
    "native_worker_dead_letters": partial(native_worker, dead_letter=DeadLetter(after=5)),
    "native_worker_filtered": partial(native_worker, where={"origin": ["JFK"]}),
    "native_worker_typed": partial(native_worker, work=lambda message: message.value, schema=Flight),
    "native_worker_topics": native_worker,
    "native_worker_shared": lambda run: shared().run({declared(shared(), "queue_consumer", run.topic): run.handled}),
    "native_worker_django": django_worker,
    "native_worker_taskiq": taskiq_worker,
    "pulsar_worker": pulsar_worker,
    "pulsar_worker_busy": partial(pulsar_worker, work=lambda _: compute(0.001)),
    "native_service_futures": native_service_futures,
    "pulsar_service_callbacks": pulsar_service_callbacks,
    "native_service_threads": native_service_threads,
    "pulsar_service_threads": pulsar_service_threads,
    "native_service_batches": native_service_batches,
    "kafka_service_batches": kafka_service_batches,
}


def main():
    run = Run(**json.loads(sys.argv[2]))
    os.environ["MAGNETAR_SERVER"] = run.addresses.get("native", "")
    if asyncio.iscoroutine(result := PROGRAMS[sys.argv[1]](run)):
        asyncio.run(result)
    run.end()


if __name__ == "__main__":
    main()
