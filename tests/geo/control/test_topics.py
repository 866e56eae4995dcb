"""Topics are created at the peer, follow the primary's settings, and can be left out and deleted."""

import asyncio
from pathlib import Path

import pytest

from magnetar.catalog.companion_topics import Role
from magnetar.catalog.partitions import partition_shards
from magnetar.client import OperationRefused
from magnetar.metadata.model.records import Cleanup, LinkState, TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.v1 import geo_pb2
from testing.broker_world import eventually
from testing.geo_admin import call, enable, lose_first_responses, paired, topic_when
from testing.geo_links import copied, numbers, publish
from testing.geo_world import NAMESPACE, TOPIC, Regions, two_regions

HOUR_US = 3_600_000_000


def slots_by_partition(record: TopicRecord) -> list[tuple[int, int, bool]]:
    shards = {shard.shard_id: shard for shard in record.shards}
    return [(shards[one].first_slot, shards[one].last_slot, shards[one].added) for one in partition_shards(record)]


async def test_either_cluster_creates_its_topics_at_the_peer_despite_lost_responses(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    for site in (east, west):
        lose_first_responses(site)
        await (await site.client()).admin.topics.create(f"{NAMESPACE}/{site.name}", shards=3)
    for site in (east, west):
        await paired(regions, f"{NAMESPACE}/{site.name}")
        assert len((await site.peer.broker.topics.get(f"{NAMESPACE}/{site.name}")).shards) == 3


async def test_partitions_have_the_same_numbers_and_slots_and_grow_together(regions: Regions) -> None:
    east, west = regions.east, regions.west
    topics = (await east.client()).admin.topics
    await topics.create(TOPIC, partitions=3)
    await topics.add_partitions(TOPIC, total=4)
    await enable(regions)
    await topic_when(west, lambda one: len(one.shards) == 4)
    await topics.add_partitions(TOPIC, total=6)
    copy = await topic_when(west, lambda one: one.partitions == 6)
    assert slots_by_partition(copy) == slots_by_partition((await east.broker.topics.read(TOPIC)).record)
    assert copy.exact_retention


async def test_companion_topics_keep_their_purpose_and_a_schedule_follows_its_topic(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions)
    await east.broker.topics.get_or_create(TOPIC)
    for name, purpose in ((f"{TOPIC}.later", TopicPurpose.SCHEDULE), (f"{TOPIC}-dlq", TopicPurpose.DEAD_LETTERS)):
        await east.broker.topics.get_or_create(name, Role(purpose, TOPIC))
        await paired(regions, name)
        copy = await west.broker.topics.get(name)
        assert (copy.purpose, copy.source) == (purpose, TOPIC)
    topics = (await east.client()).admin.topics
    with pytest.raises(OperationRefused, match="together with their topic"):
        await topics.policy(f"{TOPIC}.later", geo="off")
    await topics.policy(TOPIC, geo="off")
    for site in (east, west):
        await topic_when(site, lambda one: one.geo.state is LinkState.OFF, f"{TOPIC}.later")


async def test_the_standby_gets_the_effective_retention_and_cannot_change_it(regions: Regions) -> None:
    east, west = regions.east, regions.west
    here, there = (await east.client()).admin, (await west.client()).admin
    await here.cluster.policy(retention="2h")
    await there.namespaces.policy(NAMESPACE, ttl="1h")
    await there.topics.create("shop/eu/local")
    await here.topics.create("shop/eu/local")
    await here.topics.policy("shop/eu/local", geo="off")
    [warning] = (await enable(regions)).warnings
    assert "other values for retention, ttl" in warning
    await here.topics.create(TOPIC)
    await paired(regions)
    keeping = (await west.broker.topics.read(TOPIC)).record.policy.keeping
    assert (keeping.retention_us, keeping.ttl_us, keeping.quota_bytes) == (2 * HOUR_US, 0, None)
    await here.namespaces.policy(NAMESPACE, ttl="1h", geo_subscriptions="billing")
    await here.topics.policy(TOPIC, cleanup="compact")
    copy = await topic_when(west, lambda one: one.policy.keeping.cleanup is Cleanup.COMPACT)
    assert copy.policy.keeping.ttl_us is None
    await here.topics.policy(TOPIC, ttl="1h")
    await topic_when(west, lambda one: one.policy.keeping.ttl_us == HOUR_US)
    assert (await there.topics.policy(TOPIC)).geo_subscriptions == "billing"
    for change in ({"ttl": "1m"}, {"geo": "off"}, {"ttl": "1m", "dry_run": True}):
        with pytest.raises(OperationRefused, match="change them at east"):
            await there.topics.policy(TOPIC, **change)
    await there.topics.policy(TOPIC, max_shards=4)
    assert (await there.topics.policy("shop/eu/local")).geo == "off"
    await there.topics.policy("shop/eu/local", ttl="1m")


async def test_a_topic_that_is_created_after_a_failover_replicates_the_same_subscriptions(regions: Regions) -> None:
    here, there = (await regions.east.client()).admin, (await regions.west.client()).admin
    await there.cluster.policy(geo_subscriptions="unrelated")
    await enable(regions)
    assert (await there.namespaces.policy(NAMESPACE)).geo_subscriptions == "*"
    with pytest.raises(OperationRefused, match="change the policy at east"):
        await there.namespaces.policy(NAMESPACE, geo_subscriptions="audit")
    await here.namespaces.policy(NAMESPACE, geo_subscriptions="billing")
    known = regions.west.broker.topics.policies
    await eventually(lambda: known.known[NAMESPACE].geo.geo_subscriptions == "billing")
    regions.cut()
    await call(regions.west, "FailOver")
    await there.topics.create(TOPIC)
    assert (await there.topics.policy(TOPIC)).geo_subscriptions == "billing"


async def test_a_topic_is_deleted_only_after_both_clusters_have_left_it_out(regions: Regions) -> None:
    east, west = regions.east, regions.west
    here, there = (await east.client()).admin.topics, (await west.client()).admin.topics
    await enable(regions)
    await publish(east, [0])
    await copied(west, 1)
    for topics in (here, there):
        with pytest.raises(OperationRefused, match="--geo off"):
            await topics.delete(TOPIC)
    regions.cut()
    await here.policy(TOPIC, geo="off")
    await topic_when(east, lambda one: one.geo.state is LinkState.LEAVING)
    with pytest.raises(RpcError, match="not yet confirmed"):
        await east.broker.delete_topic(TOPIC)
    regions.cut(False)
    await here.delete(TOPIC)
    assert await numbers(west) == [0]

    await publish(east, [1])
    conflict = (await topic_when(east, lambda one: one.geo.conflict)).geo.conflict
    assert "delete that topic" in conflict
    assert (await numbers(east), await numbers(west)) == ([1], [0])
    await there.delete(TOPIC)
    await paired(regions)
    await copied(west, 1)
    assert await numbers(west) == [1]


async def test_a_topic_that_is_included_again_continues_without_duplicates(regions: Regions) -> None:
    east, west = regions.east, regions.west
    topics = (await east.client()).admin.topics
    await enable(regions)
    await publish(east, [0])
    await copied(west, 1)
    await topics.policy(TOPIC, geo="off")
    await topic_when(east, lambda one: one.geo.state is LinkState.OFF)
    await publish(east, [1])
    await topics.policy(TOPIC, unset=["geo"])
    await copied(west, 2)
    assert await numbers(west) == [0, 1]


async def test_topics_that_both_clusters_create_during_an_outage_are_merged_or_reported(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await enable(regions, mode=geo_pb2.GEO_MODE_ACTIVE_ACTIVE)
    regions.cut()
    for number, site in enumerate((east, west)):
        await publish(site, [number])
        await (await site.client()).admin.topics.create("shop/eu/kafka", partitions=2 + number)
    regions.cut(False)
    for site in (east, west):
        await copied(site, 2)
        found = await topic_when(site, lambda one: one.geo.conflict, "shop/eu/kafka")
        assert ("different partitions" in found.geo.conflict, found.geo.peer_origin) == (True, b"")
    await call(west, "ReseedTopic", topic="shop/eu/kafka")
    await paired(regions, "shop/eu/kafka")
    copy = await west.broker.topics.get("shop/eu/kafka")
    assert (copy.partitions, copy.has_kafka_placement) == (2, True)


async def test_what_the_peer_could_not_follow_is_refused(regions: Regions) -> None:
    east = regions.east
    client = await east.client()
    await enable(regions, mode=geo_pb2.GEO_MODE_ACTIVE_ACTIVE)
    await client.admin.topics.create(TOPIC)
    with pytest.raises(RpcError, match="replicated topic that has no partitions"):
        await east.broker.topics.with_partitions(TOPIC)
    with pytest.raises(OperationRefused, match="active-active"):
        await client.admin.topics.policy(TOPIC, cleanup="compact")
    with pytest.raises(OperationRefused, match="active-active"):
        async with client.producer(TOPIC, access="exclusive"):
            pass


async def test_a_topic_is_linked_although_its_broker_has_not_heard_of_the_namespace(regions: Regions) -> None:
    east = regions.east
    await enable(regions)
    del east.broker.topics.geo.namespaces[NAMESPACE]
    assert (await east.broker.topics.create(TOPIC, 1)).geo.is_linked


async def test_a_late_response_does_not_bring_back_an_older_retention(regions: Regions) -> None:
    east, west = regions.east, regions.west
    topics = (await east.client()).admin.topics
    await enable(regions)
    await topics.create(TOPIC)
    await paired(regions)
    regions.east.link.is_cut = True
    await topics.policy(TOPIC, ttl="1h")
    is_read, may_arrive, slow = asyncio.Event(), asyncio.Event(), None

    async def delay(method, _request, make):
        response = await make()
        if asyncio.current_task() is slow and not is_read.is_set():
            is_read.set()
            await may_arrive.wait()
        return response

    west.link.intercept = delay
    slow = asyncio.create_task(west.broker.geo.control.definitions.topics.pull(NAMESPACE, [TOPIC]))
    await is_read.wait()
    regions.east.link.is_cut = False
    await topics.policy(TOPIC, ttl="9h")
    await topic_when(west, lambda one: one.policy.keeping.ttl_us == 9 * HOUR_US)
    seen: list[int | None] = []
    west.broker.topics.on_topic.append(lambda _topic, record: seen.append(record.policy.keeping.ttl_us))
    may_arrive.set()
    await slow
    assert HOUR_US not in seen


@pytest.mark.slow
async def test_another_broker_copies_what_the_elected_broker_left_undone(tmp_path: Path) -> None:
    async with two_regions(tmp_path, brokers=2) as regions:
        east = regions.east
        await enable(regions)
        await eventually(lambda: any(broker.geo.control.leader.is_elected for broker in east.brokers))
        [elected] = [broker for broker in east.brokers if broker.geo.control.leader.is_elected]
        regions.cut()
        names = [f"{NAMESPACE}/t{number:02}" for number in range(60)]
        for name in names:
            await elected.topics.create(name, 1)
        await east.kill(elected)
        regions.cut(False)
        for name in names:
            await paired(regions, name)


async def test_the_peer_cannot_name_topics_outside_its_namespace(regions: Regions) -> None:
    await enable(regions)
    connection, sender = await regions.east.broker.geo.connections.to(regions.east.record())
    for fields in ({"topics": ["bank/eu/accounts"]}, {"after": "bank/eu/accounts"}):
        request = geo_pb2.ListDefinitionsRequest(namespace=NAMESPACE, sender=sender, **fields)
        with pytest.raises(RpcError, match="of its namespace"):
            await connection.call("ListDefinitions", request, geo_pb2.ListDefinitionsResponse)


async def test_the_standby_takes_over_a_longer_retention_of_the_namespace(regions: Regions) -> None:
    await enable(regions)
    await (await regions.east.client()).admin.namespaces.policy(NAMESPACE, retention="30d")
    known = regions.west.broker.topics.policies
    await eventually(lambda: NAMESPACE in known.known and known.known[NAMESPACE].keeping.retention_us == 720 * HOUR_US)
