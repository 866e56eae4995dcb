"""What an application does with confluent-kafka, as blocking calls."""

import time
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, OffsetSpec

PATIENCE_S = 120.0


def only(futures: Mapping[Any, Any]) -> Any:
    [future] = futures.values()
    return future.result(PATIENCE_S)


class KafkaUser:
    def __init__(self, address: str, settings: Mapping[str, str] = {}) -> None:
        self.address = address
        self.settings = {"bootstrap.servers": address, "log_level": 0, "allow.auto.create.topics": False, **settings}
        self.admin = AdminClient(self.settings)

    def create(self, topic: str, settings: Mapping[str, object] = {}, partitions: int = 1) -> None:
        config = {name: str(value) for name, value in settings.items()}
        only(self.admin.create_topics([NewTopic(topic, partitions, config=config)], request_timeout=PATIENCE_S))

    def describe(self, topic: str) -> dict[str, str]:
        found = only(self.admin.describe_configs([ConfigResource("topic", topic)]))
        return {name: one.value for name, one in found.items()}

    def alter(self, topic: str, name: str, value: str) -> None:
        change = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        only(self.admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[change])]))

    def delete_records(self, topic: str, offset: int) -> None:
        only(self.admin.delete_records([TopicPartition(topic, 0, offset)]))

    def send(self, topic: str, pairs: Iterable[tuple[Any, Any]], partition: int = 0, **options: Any) -> None:
        producer, errors = Producer(self.settings | {"message.max.bytes": 9_000_000, "max.in.flight": 1}), []
        producer.list_topics(topic, PATIENCE_S)
        for key, value in pairs:
            producer.produce(topic, value, key, partition, on_delivery=lambda error, _: errors.append(error), **options)
        assert producer.flush(PATIENCE_S) == 0
        assert not any(errors)

    def end(self, topic: str, partition: int) -> int:
        """Returns the end offset, or -1 if the partition is not there yet."""
        with suppress(KafkaException):
            if topic in self.admin.list_topics(timeout=PATIENCE_S).topics:
                return only(self.admin.list_offsets({TopicPartition(topic, partition): OffsetSpec.latest()})).offset
        return -1

    def read(self, topic: str, partition: int = 0, offset: int = OFFSET_BEGINNING) -> list[tuple[Any, ...]]:
        """Returns the key, value, headers and timestamp of the committed messages."""
        options = {"group.id": "none", "enable.auto.commit": False, "enable.partition.eof": True}
        with closing(Consumer(self.settings | options | {"fetch.wait.max.ms": 10})) as consumer:
            consumer.assign([TopicPartition(topic, partition, offset)])
            found = []
            while not (message := consumer.poll(PATIENCE_S)).error():
                found.append((message.key(), message.value(), message.headers(), message.timestamp()[1]))
            assert message.error().code() == KafkaError._PARTITION_EOF
            return found

    def commit(self, group: str, offsets: Mapping[tuple[str, int], int]) -> None:
        asked = [ConsumerGroupTopicPartitions(group, [TopicPartition(*one, offset) for one, offset in offsets.items()])]
        for _ in range(int(PATIENCE_S)):  # A new cluster has no coordinator at first.
            with suppress(KafkaException):
                if not any(one.error for one in only(self.admin.alter_consumer_group_offsets(asked)).topic_partitions):
                    return
            time.sleep(1)
        raise TimeoutError

    def committed(self, group: str) -> dict[tuple[str, int], int]:
        found = only(self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
        return {(one.topic, one.partition): one.offset for one in found.topic_partitions}
