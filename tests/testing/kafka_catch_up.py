"""Kafka consumers that read a topic's only partition from its beginning, all at once."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

RECEIVE_S = 60.0


def read_at_once(bootstrap: str, topic: str, consumers: int, messages: int, value_at: Callable[[int], bytes]) -> None:
    """Each consumer checks the sums of all batches, and every message: offsets are dense, and values as expected."""

    def read() -> None:
        consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "none", "check.crcs": True})
        try:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            for offset in range(messages):
                record = consumer.poll(RECEIVE_S)
                assert record is not None, f"nothing came for {RECEIVE_S:.0f} s at offset {offset}"
                assert record.error() is None, record.error()
                assert record.offset() == offset
                assert record.value() == value_at(offset), f"another value at offset {offset}"
        finally:
            consumer.close()

    with ThreadPoolExecutor(consumers) as threads:
        for reading in [threads.submit(read) for _ in range(consumers)]:
            reading.result()
