"""`min.insync.replicas` decides how many bookies confirm the messages of a topic."""

import asyncio

import pytest

from testing.kafka_user import KafkaUser


@pytest.mark.parametrize(("setting", "ack_quorum"), [(3, 3), (1, 2), (5, 3)])
async def test_the_ack_quorum_is_raised_up_to_the_write_quorum(broker, bootstrap, native, setting, ack_quorum):
    user = KafkaUser(bootstrap)
    await asyncio.to_thread(user.create, "orders", {"min.insync.replicas": setting})
    await asyncio.to_thread(user.send, "orders", [("k", "v")])
    topic = await broker.topics.get("public/default/orders")
    shard = await broker.shard(topic.topic, topic.shards[0].shard_id)
    assert {ledger.ack_quorum for ledger in shard.log._shard.ledgers.values()} == {ack_quorum}
    assert str((await native.admin.topics.policy("orders")).replicas) == f"3/3/{ack_quorum}"
