"""Publishes and consumes at one cluster until stdin is closed or the cluster refuses, and prints what happened.

Usage: application.py SERVER KAFKA PERIOD TOPIC...

Each line of output is `EVENT TOPIC VALUE`. The value of a message is `PERIOD:NUMBER`, and its key follows from the
number. The program also runs with the client of the last release, if it is given only the topic `legacy`.
"""

import itertools
import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

import magnetar.client
from magnetar.client.sync import EARLIEST, connect

SUBSCRIPTION = "app"
KEYS = 16
PAUSE_S = 0.02
POLL_S = 0.2
TIMEOUT_S = 90.0
DELAY_S = 3.0
RETRIED = ("COORDINATOR_LOAD_IN_PROGRESS", "UNKNOWN_MEMBER_ID", "_ASSIGNMENT_LOST", "_NO_OFFSET")

printing = threading.Lock()


def report(event: str, topic: str, value: object) -> None:
    with printing:
        print(event, topic, " ".join(str(value).split()), flush=True)


def key_of(number: int) -> str:
    return f"key{number % KEYS}"


def avro_schema(period: int) -> Any:
    """Each period adds a field, so that each primary registers a version."""
    added = [{"name": f"added{number}", "type": "int", "default": number} for number in range(period)]
    fields = [{"name": "value", "type": "string"}, *added]
    return magnetar.client.Schema.avro(json.dumps({"type": "record", "name": "Event", "fields": fields}))


def publish(server: str, period: int, topic: str) -> None:
    options = {"schema": avro_schema(period)} if topic == "avro" else {}
    delay = {"deliver_after": DELAY_S} if topic == "scheduled" else {}
    with connect(server, timeout=TIMEOUT_S) as client, client.producer(topic, **options) as producer:
        for number in itertools.count():
            value = f"{period}:{number}"
            report("sent", topic, value)
            producer.send({"value": value} if options else value.encode(), key=key_of(number), **delay)
            report("confirmed", topic, value)
            time.sleep(PAUSE_S)


def consume(server: str, topic: str) -> None:
    def acknowledged(value: str, done: Future[None]) -> None:
        if not done.cancelled() and done.exception() is None:
            report("acknowledged", topic, value)

    options = {"schema": magnetar.client.Schema.any()} if topic == "avro" else {}
    with connect(server, timeout=TIMEOUT_S) as client:
        consumer_of = client.queue_consumer if topic == "queue" else client.stream_consumer
        with consumer_of(topic, subscription=SUBSCRIPTION, start=EARLIEST, **options) as consumer:
            while True:
                message = consumer.receive()
                value = message.value["value"] if options else message.payload.decode()
                report("received", topic, value)
                consumer.ack(message).add_done_callback(partial(acknowledged, value))


def publish_to_kafka(kafka: str, period: int, topic: str) -> None:
    from confluent_kafka import KafkaException, Producer

    def delivered(error: Any, message: Any) -> None:
        if error is not None:
            raise KafkaException(error)
        report("confirmed", topic, message.value().decode())

    producer = Producer({"bootstrap.servers": kafka, "enable.idempotence": True, "log_level": 0})
    for number in itertools.count():
        report("sent", topic, f"{period}:{number}")
        producer.produce(topic, f"{period}:{number}", key_of(number), on_delivery=delivered)
        producer.flush()
        time.sleep(PAUSE_S)


def consume_from_kafka(kafka: str, period: int, topic: str) -> None:
    """Only the first period may start at the beginning. Later, a lost offset would make the group skip messages."""
    from confluent_kafka import Consumer, KafkaException

    protocol = {"group.protocol": "consumer"} if period % 2 else {"session.timeout.ms": 6000}
    settings = {"group.id": SUBSCRIPTION, "enable.auto.commit": False, "log_level": 0, **protocol}
    consumer = Consumer(
        {"bootstrap.servers": kafka, "auto.offset.reset": "latest" if period else "earliest", **settings}
    )
    consumer.subscribe([topic])

    def commit() -> bool:
        try:
            return not any(partition.error for partition in consumer.commit(asynchronous=False))
        except KafkaException as failure:
            if failure.args[0].name() not in RETRIED:
                raise
            return False

    while True:
        messages = consumer.consume(100, POLL_S)
        for message in messages:
            if message.error() is not None:
                raise KafkaException(message.error())
            report("received", topic, message.value().decode())
        if messages and commit():
            for message in messages:
                report("acknowledged", topic, message.value().decode())


def run(role: str, topic: str, work: Callable[[], None]) -> None:
    try:
        work()
    except Exception as error:
        report(f"{role}-failed", topic, f"{type(error).__name__} {error}")


def main(server: str, kafka: str, period: int, topics: list[str]) -> None:
    """In a negative period, the program only consumes."""
    for topic in topics:
        is_kafka = topic == "kafka"
        roles = {
            "producer": partial(publish_to_kafka, kafka) if is_kafka else partial(publish, server),
            "consumer": partial(consume_from_kafka, kafka) if is_kafka else lambda _, name: consume(server, name),
        }
        for role, work in roles.items():
            if period >= 0 or role == "consumer":
                threading.Thread(target=run, args=(role, topic, partial(work, period, topic)), daemon=True).start()
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4:])
