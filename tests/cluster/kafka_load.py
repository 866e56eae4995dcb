"""The same load and judgement with Kafka clients: idempotent producers, and one group of consumers.

No fault of a broker redelivers: a group goes on at its positions, and has no rebalance when its coordinator changes.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import pytest
from cluster.kafka_workload import KafkaConsumeConfig, KafkaPublishConfig, kafka_command
from cluster.load import PUBLISHERS, Load

from magnetar.client.sync import Client

GROUP = "group"


@dataclass
class KafkaLoad(Load):
    """`shards`: the number of partitions, a power of two. `partitions`: the shard of each, by its number. Settings are
    those of librdkafka, beside its defaults."""

    per_s: int = 2_000
    producers: int = 2
    consumers: Mapping[str, int] = field(default_factory=lambda: {GROUP: 2})
    partitions: tuple[int, ...] = ()
    first_producer: int = 0
    publish_settings: Mapping[str, object] = field(default_factory=dict)
    consume_settings: Mapping[str, object] = field(default_factory=dict)

    def create(self, client: Client) -> None:
        shards = [shard.shard for shard in client.admin.topics.create(self.topic, partitions=self.shards).shards]
        bits = self.shards.bit_length() - 1
        self.partitions = tuple(shards[int(f"{number:0{bits}b}"[::-1], 2)] for number in range(self.shards))

    def publishing(self) -> list[str]:
        servers, history = self.cluster.kafka_servers, self.file(PUBLISHERS)
        load = self.producers, self.per_s, self.first_producer
        return kafka_command(
            KafkaPublishConfig(servers, self.topic, history, self.partitions, *load, self.publish_settings)
        )

    def consuming(self, kind: str, count: int) -> list[str]:
        servers, history = self.cluster.kafka_servers, self.file(kind)
        members = KafkaConsumeConfig(servers, self.topic, history, self.partitions, kind, count, self.consume_settings)
        return kafka_command(members)


with_both_clients = pytest.mark.parametrize(
    "kind_of_load", [Load, pytest.param(KafkaLoad, marks=pytest.mark.long)], ids=["native", "kafka"]
)
"""Marks a test that Kafka clients have to pass, too. Its cluster has `kafka`."""
