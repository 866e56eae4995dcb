"""A subscription is deleted while one of its shards moves to another broker."""

from magnetar.client import connect
from magnetar.managed_log.errors import LogReleased, Released
from magnetar.shard.shard import ServedShard


async def test_a_deletion_that_took_effect_is_not_reported_as_a_missing_subscription(broker, monkeypatch):
    async def released(shard, *_):
        raise LogReleased(shard.shard_id, Released(None, "the log was closed"))

    async with connect(broker.address) as client:
        async with client.queue_consumer("orders", subscription="billing"):
            pass
        monkeypatch.setattr(ServedShard, "subscription_changed", released)
        await client.admin.subscriptions.delete("orders", "billing")
        assert (await client.admin.topics.describe("orders")).subscriptions == ()
