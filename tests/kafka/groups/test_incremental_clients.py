"""librdkafka's consumers and admin client with `group.protocol=consumer`."""

import asyncio
from collections import Counter

import pytest
from confluent_kafka import Consumer, ConsumerGroupState, ConsumerGroupType, Producer
from confluent_kafka.admin import AdminClient

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.handlers import incremental_groups
from testing.broker_world import PATIENCE_S
from testing.kafka_client import GROUP

PARTITIONS = 4


class Group:
    """Consumers that are polled in turn, so the order of their callbacks is the order of the events."""

    def __init__(self, bootstrap):
        self.bootstrap = bootstrap
        self.consumers, self.owners = {}, {}
        self.received, self.errors, self.revoked = Counter(), [], []
        self.sent = 0

    def start(self, name, topic="orders", **changes):
        def assigned(_consumer, partitions):
            for one in partitions:
                assert self.owners.setdefault((one.topic, one.partition), name) == name, "a partition has two owners"

        def revoked(_consumer, partitions):
            self.revoked += [self.owners.pop((one.topic, one.partition)) for one in partitions]

        settings = {
            "bootstrap.servers": self.bootstrap, "group.id": GROUP, "group.protocol": "consumer", "client.id": name,
            "auto.offset.reset": "earliest", "fetch.wait.max.ms": 20, "reconnect.backoff.max.ms": 100,
            "topic.metadata.refresh.interval.ms": 300,
        }  # fmt: skip
        self.consumers[name] = Consumer(settings | {key.replace("_", "."): value for key, value in changes.items()})
        self.consumers[name].subscribe([topic], on_assign=assigned, on_revoke=revoked)

    async def stop(self, name):
        await asyncio.to_thread(self.consumers.pop(name).close)

    async def until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                await asyncio.to_thread(self._poll)

    def _poll(self):
        for consumer in self.consumers.values():
            for message in consumer.consume(100, 0.02):
                if message.error():
                    self.errors.append(message.error())
                else:
                    self.received[int(message.value())] += 1

    async def shares(self, **counts):
        await self.until(lambda: Counter(self.owners.values()) == counts)

    async def exchange(self):
        """Publishes a message to each partition, and checks that every message so far was received exactly once."""
        producer = Producer({"bootstrap.servers": self.bootstrap, "enable.idempotence": True})
        for partition in range(PARTITIONS):
            producer.produce("orders", str(self.sent + partition), partition=partition)
        assert await asyncio.to_thread(producer.flush, PATIENCE_S) == 0
        self.sent += PARTITIONS
        await self.until(lambda: len(self.received) == self.sent)
        assert self.received == Counter(range(self.sent))


@pytest.fixture
async def group(broker, bootstrap, monkeypatch):
    monkeypatch.setattr(incremental_groups, "HEARTBEAT_S", 0.1)
    await broker.topics.create("public/default/orders", PARTITIONS, Partitions())
    group = Group(bootstrap)
    yield group
    for name in list(group.consumers):
        await group.stop(name)


async def test_consumers_share_partitions_and_survive_their_coordinator(cluster, broker, group):
    group.start("one")
    await group.exchange()
    group.start("two")
    await group.shares(one=2, two=2)
    assert group.revoked == ["one"] * 2, "the other partitions are consumed without a pause"
    await group.exchange()
    successor = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    for consumer in group.consumers.values():
        while len((await asyncio.to_thread(consumer.list_topics, timeout=PATIENCE_S)).brokers) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await cluster.kill(broker)
    await cluster.end_session(broker)
    group.bootstrap = f"127.0.0.1:{successor.protocols[0].port}"
    await group.exchange()
    group.start("three")
    await group.until(lambda: len(set(group.owners.values())) == 3)
    assert len(group.revoked) == 3, "the new coordinator has moved only the partition of the new member"
    await group.stop("one")
    await group.shares(two=2, three=2)
    await group.exchange()


async def test_a_group_switches_between_the_protocols_with_its_offsets(group):
    for running, other in (("classic", "consumer"), ("consumer", "classic")):
        group.start(running, group_protocol=running)
        await group.exchange()
        group.start(other, group_protocol=other)
        await group.until(lambda: group.errors)
        assert "Inconsistent group protocol" in group.errors[0].str()
        await group.stop(other)
        await group.stop(running)
        group.errors.clear()
    group.start("classic", group_protocol="classic")
    await group.exchange()


async def test_a_static_consumer_restarts_without_moving_partitions(group):
    group.start("one", group_instance_id="one", group_remote_assignor="range")
    group.start("two", group_instance_id="two")
    await group.shares(one=2, two=2)
    await group.exchange()
    group.revoked.clear()
    await group.stop("one")
    group.start("one", group_instance_id="one", group_remote_assignor="range")
    await group.exchange()
    assert (group.revoked, [group.owners["orders", number] for number in range(4)]) == (
        ["one"] * 2,
        ["one", "one", "two", "two"],
    )
    admin = AdminClient({"bootstrap.servers": group.bootstrap})
    described = await asyncio.wrap_future(admin.describe_consumer_groups([GROUP])[GROUP])
    assert (described.type, described.state) == (ConsumerGroupType.CONSUMER, ConsumerGroupState.STABLE)
    assert described.partition_assignor == "range"
    assigned = {
        one.group_instance_id: [p.partition for p in one.assignment.topic_partitions] for one in described.members
    }
    assert assigned == {"one": [0, 1], "two": [2, 3]}
    listed = await asyncio.wrap_future(admin.list_consumer_groups(types={ConsumerGroupType.CONSUMER}))
    assert [one.group_id for one in listed.valid] == [GROUP]


async def test_a_consumer_with_a_pattern_gets_new_topics_and_partitions(broker, native, group):
    group.start("one", "^ord.*")
    await group.exchange()
    await broker.topics.create("public/default/ordinals", 2, Partitions())
    await group.shares(one=PARTITIONS + 2)
    await native.admin.topics.add_partitions("ordinals", total=5)
    await group.shares(one=PARTITIONS + 5)
    assert group.revoked == []


@pytest.mark.parametrize(
    ("topic", "settings", "text"),
    [("^(a{999}){999}", {}, "regular expression"), ("orders", {"group_remote_assignor": "sticky"}, "assignor")],
)
async def test_a_consumer_learns_why_it_cannot_join(group, topic, settings, text):
    group.start("one", topic, **settings)
    await group.until(lambda: group.errors)
    assert text in group.errors[0].str()
