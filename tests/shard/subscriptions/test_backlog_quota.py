"""A backlog quota counts only the messages that a subscription has not acknowledged."""

from __future__ import annotations

import pytest

from magnetar.client import EARLIEST, connect
from testing.broker_world import PATIENCE_S, eventually


@pytest.mark.parametrize("action", ["wait", "drop-oldest"])
async def test_acknowledged_messages_behind_an_old_one_do_not_count(broker, action) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("jobs")
        for name in ("retrying", "slow"):
            await client.admin.subscriptions.create("jobs", name, type="queue", start=EARLIEST)
        async with client.producer("jobs") as producer:
            for _ in range(10):
                sent = await producer.send(b"x" * 1000)
        shard = await broker.shard("public/default/jobs", sent.shard)
        await shard.log.ack("retrying", ranges=[(1, 10)])
        await shard.log.ack("slow", ranges=[(1, 3), (9, 10)])
        await client.admin.topics.policy("jobs", quota_bytes=3500, quota_action=action)
        await shard.follow_policy()
        await eventually(lambda: shard.log.keeping.quota_bytes)
        await shard.expire()
        backlogs = {name: cursor.backlog(10) for name, cursor in shard.log.cursors.items()}
        assert backlogs == {"retrying": 1, "slow": 7 if action == "wait" else 3}
        assert (shard.quota.admit() is not None, shard.quota.slowest) == (action == "wait", "slow")
        await shard.log.ack("slow", ranges=[(0, 10)])
        await shard.expire()
        assert shard.quota.admit() is None
