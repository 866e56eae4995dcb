"""Policies of topics, namespaces and the cluster, through the client."""

import asyncio

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import InvalidArgument, MagnetarError, TopicNotFound, connect
from testing.broker_world import KEYSPACE, PATIENCE_S, Cluster


async def test_a_policy_applies_where_no_narrower_one_has_the_field(cluster: Cluster, broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        admin = client.admin
        await admin.topics.create("clicks")
        shown = await admin.topics.policy("clicks")
        assert (shown.auto, shown.min_shards, shown.max_shards, shown.split_above) == ("by-use", 1, 64, 16_000_000)
        assert set(shown.sources.values()) == {"default"}

        await admin.cluster.policy(auto="off", split_above=5_000_000)
        await admin.namespaces.policy("public/default", auto="on")
        planned = await admin.topics.policy("clicks", max_shards=8, dry_run=True)
        decided = {name: source for name, source in planned.sources.items() if source != "default"}
        assert decided == {"auto": "namespace", "max_shards": "topic", "split_above": "cluster"}
        assert (await admin.topics.policy("clicks")).max_shards == 64
        assert await admin.topics.policy("clicks", max_shards=8) == planned == await admin.topics.policy("clicks")
        assert (await admin.topics.describe("clicks")).epoch == 1

        await admin.namespaces.policy("public/default", unset=["auto"])
        assert await cluster.store.get(KEYSPACE.policy("public/default")) is None
        assert (await admin.topics.policy("clicks")).auto == "off"


async def test_a_policy_that_cannot_be_is_refused_with_the_reason(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        admin = client.admin
        with pytest.raises(InvalidArgument, match=r"\(100\) would exceed the maximum \(64\)"):
            await admin.cluster.policy(min_shards=100)
        with pytest.raises(InvalidArgument, match="has no field colour"):
            await admin.cluster.policy(unset=["colour"])
        with pytest.raises(InvalidArgument, match="on, off or by-use"):
            await admin.cluster.policy(auto="maybe")
        with pytest.raises(InvalidArgument, match="must be tenant/namespace"):
            await admin.namespaces.policy("public")
        with pytest.raises(TopicNotFound):
            await admin.topics.policy("nothing")


async def test_numbers_of_shards_that_a_wider_policy_contradicts_prevent_no_other_change(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        admin = client.admin
        await admin.topics.create("a/b/c")
        await admin.topics.policy("a/b/c", max_shards=10)
        await admin.namespaces.policy("a/b", min_shards=20)
        assert (await admin.topics.policy("a/b/c", auto="off")).auto == "off"
        with pytest.raises(InvalidArgument, match=r"the minimum number of shards \(20\)"):
            await admin.topics.policy("a/b/c", max_shards=11)


@pytest.mark.parametrize("dry_run", [True, False])
async def test_a_split_stops_at_the_greatest_number_of_shards_and_a_merge_does_not(
    broker: Broker, dry_run: bool
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        topics = client.admin.topics
        shards = [shard.shard for shard in (await topics.create("a/b/c", shards=4)).shards]
        await client.admin.namespaces.policy("a/b", max_shards=2)
        await topics.merge("a/b/c", shards[:2])
        with pytest.raises(MagnetarError, match=r"have 4 open shards, and its policy allows 2: .* --max-shards 4"):
            await topics.split("a/b/c", shards[3], dry_run=dry_run)
        assert sum(shard.state == "OPEN" for shard in (await topics.describe("a/b/c")).shards) == 3
        await topics.policy("a/b/c", max_shards=4)
        assert len((await topics.split("a/b/c", shards[3], dry_run=dry_run)).children) == 2


async def test_splits_at_the_same_time_stop_at_the_greatest_number_of_shards(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        topics = client.admin.topics
        shards = (await topics.create("t", shards=4)).shards
        await topics.policy("t", max_shards=5)
        responses = await asyncio.gather(*(topics.split("t", one.shard) for one in shards), return_exceptions=True)
        assert sum("its policy allows 5" in str(response) for response in responses) == 3
        assert sum(shard.state == "OPEN" for shard in (await topics.describe("t")).shards) == 5
