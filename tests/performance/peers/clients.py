"""Runs one round of one workload with one client library, and prints the result as JSON.

    python clients.py CLIENT prepare|publish|latency|consume|queue --servers ADDRESSES --topic NAME ...

Every client has the same window of unconfirmed messages, and connects before its timer starts. A message
counts as published only when the server has confirmed it. The libraries are imported on demand, because the peers'
clients are installed in an environment without Magnetar.
"""

import argparse
import asyncio
import gc
import json
import os
import statistics
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

WINDOW = 20_000
GROUP = 1000
"""The number of messages between two checks of the clock, and between two cumulative acknowledgements."""
TIMEOUT_S = 60.0
GC_THRESHOLDS = (50_000, 20, 20)
"""The thresholds that `magnetar bench` uses. Here they apply to every client."""

Result = dict[str, float]


@dataclass(frozen=True)
class Job:
    servers: str
    topic: str
    partitions: int
    size: int
    seconds: float
    count: int
    """The number of messages to read."""

    def payloads(self) -> list[tuple[bytes, bytes | None]]:
        """Returns a group of incompressible payloads. They have keys only if there are several partitions."""
        return [(os.urandom(self.size), b"%d" % n if self.partitions > 1 else None) for n in range(GROUP)]


class Timer:
    """Counts the messages that were handled since it was created."""

    def __init__(self) -> None:
        self.start = time.perf_counter()
        self.messages = 0

    def groups(self, seconds: float) -> Iterator[None]:
        while time.perf_counter() - self.start < seconds:
            yield
            self.messages += GROUP

    def result(self) -> Result:
        return {"messages": self.messages, "rate": self.messages / (time.perf_counter() - self.start)}


async def one_at_a_time(job: Job, send: Callable[[bytes], Awaitable[object]]) -> Result:
    """Returns the reciprocal of the median latency as the rate."""
    payload = os.urandom(job.size)
    await send(payload)
    start, latencies = time.perf_counter(), []
    while (sent := time.perf_counter()) - start < job.seconds:
        await send(payload)
        latencies.append(time.perf_counter() - sent)
    return {"messages": len(latencies), "rate": 1 / statistics.median(latencies)}


class Magnetar:
    def _connect(self, job: Job) -> Any:
        from magnetar.client import connect

        return connect(job.servers, timeout=TIMEOUT_S)

    async def prepare(self, job: Job) -> None:
        async with self._connect(job) as client:
            await client.admin.topics.create(job.topic, shards=job.partitions)
            stream = client.stream_consumer(job.topic, subscription="stream")
            async with stream, client.queue_consumer(job.topic, subscription="queue"):
                pass

    async def publish(self, job: Job) -> Result:
        async with self._connect(job) as client, client.producer(job.topic) as producer:
            await producer.send(b"first")
            payloads, receipts, timer = job.payloads(), deque(), Timer()
            for _ in timer.groups(job.seconds):
                for payload, _key in payloads:
                    receipt = producer.send_nowait(payload)
                receipts.append(receipt)
                await (receipts.popleft() if len(receipts) * GROUP >= WINDOW else asyncio.sleep(0))
            await producer.flush()
            return timer.result()

    async def latency(self, job: Job) -> Result:
        async with self._connect(job) as client, client.producer(job.topic) as producer:
            return await one_at_a_time(job, producer.send)

    async def read(self, job: Job, queue: bool) -> Result:
        async with self._connect(job) as client:
            if queue:
                consumer = client.queue_consumer(job.topic, subscription="queue", prefetch=WINDOW)
            else:
                consumer = client.stream_consumer(job.topic, subscription="stream")
            async with consumer:
                timer = Timer()
                while timer.messages < job.count:
                    message = await consumer.receive()
                    timer.messages += bool(message.payload)
                    if queue or timer.messages % GROUP == 0:
                        consumer.ack(message)
                return timer.result()


class Nats:
    async def _connect(self, job: Job) -> Any:
        import nats

        return await nats.connect(job.servers.split(","))

    async def prepare(self, job: Job) -> None:
        async with await self._connect(job) as client:
            await client.jetstream().add_stream(name=job.topic, subjects=[job.topic], num_replicas=3, storage="file")

    async def publish(self, job: Job) -> Result:
        async with await self._connect(job) as client:
            stream = client.jetstream(publish_async_max_pending=WINDOW, timeout=TIMEOUT_S)
            await stream.publish(job.topic, b"first")
            payloads, timer = job.payloads(), Timer()
            for _ in timer.groups(job.seconds):
                for payload, _key in payloads:
                    await stream.publish_async(job.topic, payload, wait_stall=TIMEOUT_S)
                await asyncio.sleep(0)
            await stream.publish_async_completed()
            timer.messages = (await stream.stream_info(job.topic)).state.messages - 1
            return timer.result()

    async def latency(self, job: Job) -> Result:
        async with await self._connect(job) as client:
            stream = client.jetstream(timeout=TIMEOUT_S)
            return await one_at_a_time(job, lambda payload: stream.publish(job.topic, payload))

    async def read(self, job: Job, queue: bool) -> Result:
        from nats.js.api import AckPolicy, ConsumerConfig

        async with await self._connect(job) as client:
            config = ConsumerConfig(ack_policy=AckPolicy.EXPLICIT if queue else AckPolicy.ALL, max_ack_pending=WINDOW)
            stream = client.jetstream(timeout=TIMEOUT_S)
            subscription = await stream.pull_subscribe(job.topic, "queue" if queue else "stream", config=config)
            timer = Timer()
            while timer.messages < job.count:
                messages = await subscription.fetch(min(GROUP, job.count - timer.messages), timeout=TIMEOUT_S)
                for message in messages if queue else messages[-1:]:
                    await message.ack()
                timer.messages += len(messages)
            return timer.result()


class Confluent:
    async def prepare(self, job: Job) -> None:
        from confluent_kafka.admin import AdminClient, NewTopic

        admin = AdminClient({"bootstrap.servers": job.servers})
        admin.create_topics([NewTopic(job.topic, job.partitions, 3)])[job.topic].result()

    def _producer(self, job: Job, settings: dict[str, object]) -> Any:
        from confluent_kafka import KafkaException, Producer

        def raise_error(error: object, _message: object) -> None:
            raise KafkaException(error)

        errors = {"delivery.report.only.error": True, "on_delivery": raise_error}
        producer = Producer({"bootstrap.servers": job.servers, "enable.idempotence": True, **errors, **settings})
        for partition in range(job.partitions):
            producer.produce(job.topic, b"first", partition=partition)
        assert producer.flush(TIMEOUT_S) == 0
        return producer

    async def publish(self, job: Job) -> Result:
        producer = self._producer(job, {"queue.buffering.max.messages": WINDOW})
        payloads, timer = job.payloads(), Timer()
        for _ in timer.groups(job.seconds):
            while len(producer) > WINDOW - GROUP:
                producer.poll(0.001)
            for payload, key in payloads:
                producer.produce(job.topic, payload, key)
        assert producer.flush(TIMEOUT_S) == 0
        return timer.result()

    async def latency(self, job: Job) -> Result:
        # flush() returns at once only if a delivery report wakes it up.
        settings = {"linger.ms": 0, "socket.nagle.disable": True, "delivery.report.only.error": False}
        errors = []
        producer = self._producer(job, {**settings, "on_delivery": lambda error, _: error and errors.append(error)})

        async def send(payload: bytes) -> None:
            producer.produce(job.topic, payload)
            producer.flush()
            assert not errors, errors

        return await one_at_a_time(job, send)

    async def read(self, job: Job, queue: bool) -> Result:
        from confluent_kafka import Consumer, TopicPartition

        # By default the client pauses for a second whenever its buffer is full, which penalizes the faster server.
        settings = {"group.id": "stream", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
        consumer = Consumer({"bootstrap.servers": job.servers, **settings})
        consumer.assign([TopicPartition(job.topic, 0, 0)])
        consumer.poll(TIMEOUT_S)
        timer = Timer()
        while timer.messages < job.count:
            messages = consumer.consume(min(GROUP, job.count - timer.messages), TIMEOUT_S)
            timer.messages += len([message.value() for message in messages])
        result = timer.result()
        consumer.close()
        return result


class Aiokafka(Confluent):
    def _producer(self, job: Job, settings: dict[str, object]) -> Any:
        from aiokafka import AIOKafkaProducer

        return AIOKafkaProducer(bootstrap_servers=job.servers, enable_idempotence=True, **settings)

    async def publish(self, job: Job) -> Result:
        async with self._producer(job, {"max_batch_size": 256 << 10}) as producer:
            await producer.send_and_wait(job.topic, b"first")
            payloads, timer = job.payloads(), Timer()
            for _ in timer.groups(job.seconds):
                for payload, key in payloads:
                    last = await producer.send(job.topic, payload, key)
            await last
            return timer.result()

    async def latency(self, job: Job) -> Result:
        async with self._producer(job, {}) as producer:
            return await one_at_a_time(job, lambda payload: producer.send_and_wait(job.topic, payload))

    async def read(self, job: Job, queue: bool) -> Result:
        from aiokafka import AIOKafkaConsumer

        async with AIOKafkaConsumer(job.topic, bootstrap_servers=job.servers, auto_offset_reset="earliest") as consumer:
            await consumer.getone()
            timer = Timer()
            while timer.messages < job.count:
                partitions = await consumer.getmany(timeout_ms=int(TIMEOUT_S * 1e3), max_records=GROUP)
                timer.messages += sum(map(len, partitions.values()))
            return timer.result()


class Pulsar:
    def _connect(self, job: Job) -> Any:
        import pulsar

        return closing(pulsar.Client(job.servers, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)))

    def _subscribe(self, client: Any, job: Job, queue: bool) -> Any:
        from pulsar import ConsumerType

        name, kind = ("queue", ConsumerType.Shared) if queue else ("stream", ConsumerType.Exclusive)
        return client.subscribe(job.topic, name, consumer_type=kind, receiver_queue_size=WINDOW)

    async def prepare(self, job: Job) -> None:
        with self._connect(job) as client:
            for queue in (False, True):
                self._subscribe(client, job, queue).close()

    async def publish(self, job: Job) -> Result:
        import pulsar

        errors, ok = [], pulsar.Result.Ok

        def confirmed(result: object, _id: object) -> None:
            if result != ok:
                errors.append(result)

        with self._connect(job) as client:
            producer = client.create_producer(
                job.topic, batching_enabled=True, batching_max_publish_delay_ms=5, block_if_queue_full=True,
                max_pending_messages=WINDOW,
            )  # fmt: skip
            producer.send(b"first")
            payloads, timer = job.payloads(), Timer()
            for _ in timer.groups(job.seconds):
                for payload, _key in payloads:
                    producer.send_async(payload, confirmed)
            producer.flush()
            assert not errors, errors[0]
            return timer.result()

    async def latency(self, job: Job) -> Result:
        with self._connect(job) as client:
            producer = client.create_producer(job.topic, batching_enabled=False)

            async def send(payload: bytes) -> None:
                producer.send(payload)

            return await one_at_a_time(job, send)

    async def read(self, job: Job, queue: bool) -> Result:
        with self._connect(job) as client:
            consumer = self._subscribe(client, job, queue)
            timer, timeout_ms = Timer(), int(TIMEOUT_S * 1e3)
            while timer.messages < job.count:
                message = consumer.receive(timeout_ms)
                timer.messages += bool(message.data())
                if queue:
                    consumer.acknowledge(message)
                elif timer.messages % GROUP == 0:
                    consumer.acknowledge_cumulative(message)
            return timer.result()


CLIENTS = {
    "magnetar": Magnetar, "nats-py": Nats, "confluent-kafka": Confluent, "aiokafka": Aiokafka, "pulsar-client": Pulsar,
}  # fmt: skip


async def prepare(client: Any, job: Job) -> None:
    """Creates the topic. A peer opens its port before it can serve requests, so this retries any error for a while."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await client.prepare(job)
        except Exception:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.5)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("client", choices=CLIENTS)
    parser.add_argument("workload", choices=["prepare", "publish", "latency", "consume", "queue"])
    parser.add_argument("--servers", required=True)
    parser.add_argument("--topic", required=True)
    parser.add_argument("--partitions", type=int, default=1)
    parser.add_argument("--size", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--count", type=int, default=0)
    arguments = vars(parser.parse_args())
    client, workload = CLIENTS[arguments.pop("client")](), arguments.pop("workload")
    job = Job(**arguments)
    gc.set_threshold(*GC_THRESHOLDS)
    if workload == "prepare":
        await prepare(client, job)
    elif workload in ("consume", "queue"):
        print(json.dumps(await client.read(job, queue=workload == "queue")))
    else:
        print(json.dumps(await getattr(client, workload)(job)))


if __name__ == "__main__":
    asyncio.run(main())
