"""The records of unused producer names are deleted, and that neither stops nor unfences a producer."""

from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.topics import unused_names
from magnetar.broker.topics.unused_names import EXAMINED_EVERY_US, UNUSED_US
from magnetar.v1 import common_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch


@pytest.fixture(autouse=True)
def few_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unused_names, "NAMES_KEPT", 2)


async def names_after(cluster: Cluster, broker: Broker, time_us: int, new_name: str) -> set[str]:
    cluster.ahead_us += time_us
    await broker.topics.producers.register(TOPIC, new_name)
    await broker._forget_producer_names()
    found = await cluster.store.range(KEYSPACE.producers_prefix(TOPIC))
    return {item.key.rpartition("/")[2] for item in found.items} - {"~forgotten"}


async def test_only_names_that_were_not_registered_for_a_month_are_deleted(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await calls.resolve()
    await calls.register("unused")
    assert await names_after(cluster, broker, 0, "used") == {"unused", "used"}
    assert await names_after(cluster, broker, 2 * UNUSED_US, "a") == {"unused", "used", "a"}
    await calls.register("used")
    assert await names_after(cluster, broker, UNUSED_US - EXAMINED_EVERY_US, "b") == {"unused", "used", "a", "b"}
    assert await names_after(cluster, broker, 2 * EXAMINED_EVERY_US, "c") == {"used", "b", "c"}


async def test_a_producer_outlives_its_record_until_its_name_is_registered_again(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Callable[[], ProduceClient]
) -> None:
    shard = (await calls.resolve()).shards[0].shard_id
    first, _, old = [await calls.register("p") for _ in range(3)]
    for name in "abc":
        names = await names_after(cluster, broker, UNUSED_US + EXAMINED_EVERY_US, name)
    assert "p" not in names
    assert await broker.topics.producers.may_have_had(TOPIC, "p")
    async with produce() as client:
        for epoch in (first.epoch - 1000, old.epoch + 1):  # Of a deleted topic, and never registered.
            await client.send_open(shard, producer_id=old.producer_id, epoch=epoch, name="p")
            assert (await client.error()).error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT
        await client.open(shard, producer_id=old.producer_id, epoch=old.epoch, name="p")
        await client.publish(batch(0, producer_id=old.producer_id, epoch=old.epoch))
        await client.responses(1)
        new = await calls.register("p")
        assert new.epoch > old.epoch
        opened = await client.open(shard, handle=2, producer_id=new.producer_id, epoch=new.epoch, name="p")
        assert opened.last_sequence == 0
        await client.publish(batch(1, 0, producer_id=old.producer_id, epoch=old.epoch))
        assert (await client.error()).error.reason == common_pb2.ERROR_REASON_PRODUCER_FENCED
