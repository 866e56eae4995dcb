"""Storage usage, the subscription search, broker details and recent rates."""

import os

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import OperationRefused, connect
from magnetar.placement.balancing.loads import RecentLoads, ShardLoad
from testing.broker_world import PATIENCE_S, Cluster, eventually


async def test_usage_counts_open_and_closed_segments_and_agrees_with_the_bookie_list(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        for topic, size in (("small", 10), ("large", 100_000)):
            async with client.producer(topic) as producer:
                await producer.send(os.urandom(size))
        for _ in ("open", "closed"):
            usage = await client.admin.cluster.usage(count=1)
            assert [(one.topic, one.bytes // 1000) for one in usage.topics] == [("public/default/large", 300)]
            bookies = await client.admin.bookies.list()
            assert usage.bytes == sum(one.bytes for one in bookies)
            assert (await client.admin.cluster.usage(bookie="bookie0")).bytes == bookies[0].bytes
            await eventually(lambda: not any(shard.in_use for shard in broker.served))
            await broker.idle_shards.close_unused(0.0, lambda _: False)
        with pytest.raises(OperationRefused, match="no bookie has this id"):
            await client.admin.cluster.usage(bookie="../other")


async def test_subscriptions_of_all_topics_are_searched_in_pages(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        for topic in ("a/b/x", "a/b/y"):
            await client.admin.topics.create(topic)
            for name in ("mailer", "billing"):
                await client.admin.subscriptions.create(topic, name)
        search = client.admin.subscriptions.search
        page = await search(skip=1, count=2)
        assert [(one.subscription, one.topic) for one in page.matches] == [("billing", "a/b/y"), ("mailer", "a/b/x")]
        assert [(await search(text)).total for text in ("", "MAIL", "/y", "none")] == [4, 2, 2, 0]


async def test_any_broker_describes_another_without_its_paths_and_urls(cluster: Cluster, broker: Broker) -> None:
    await cluster.start_broker("broker1", segment_bytes=1 << 20, rack="West")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer("orders") as producer:
            id = await producer.send(b"x")
        first, second = [await client.admin.brokers.describe(name) for name in ("broker0", "broker1")]
        assert [one.shard for one in first.shards + second.shards] == [id.shard]
        assert (second.settings["segment_bytes"], second.settings["rack"]) == ("1048576", "West")
        assert second.settings.keys().isdisjoint({"metadata", "jwt_keys", "tls_dir"})
        with pytest.raises(OperationRefused, match="no running broker"):
            await client.admin.brokers.describe("broker2")


def test_a_burst_leaves_the_recent_rates_within_seconds() -> None:
    loads, reports = RecentLoads(), []
    for step, total in enumerate((0, 0, 1000, 1000, 1000, 50)):  # At the last step, the shard was reopened.
        loads.sample(5.0 * step, [(7, total, 0)])
        reports.append(loads.report())
    assert reports == [[], [], [ShardLoad(7, 100, 0)], [ShardLoad(7, 100, 0)], [], [ShardLoad(7, 5, 0)]]
