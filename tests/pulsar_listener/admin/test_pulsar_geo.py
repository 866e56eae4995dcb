"""A topic is used by Pulsar's clients or geo-replicated, whichever comes first."""

import pytest

from magnetar.client import OperationRefused
from testing.geo_admin import add_peers, enable, paired, refused, topic_when
from testing.geo_world import NAMESPACE, TOPIC, two_regions
from testing.pulsar import Refused


@pytest.fixture
async def regions(tmp_path):
    async with two_regions(tmp_path, pulsar_listen="127.0.0.1:0") as started:
        yield started


async def test_a_replicated_topic_refuses_clients_until_it_is_left_out(regions, dial):
    await enable(regions)
    admin = (await regions.east.client()).admin
    await admin.topics.create(TOPIC)
    await paired(regions)
    for site in (regions.west, regions.east):
        raw = await dial(site.broker)
        with pytest.raises(Refused, match="geo-replicated"):
            await raw.producer(TOPIC)
        for durable in (True, False):
            with pytest.raises(Refused, match="geo-replicated"):
                await raw.ask("subscribe", topic=TOPIC, subscription="billing", durable=durable)
    with pytest.raises(Refused, match="geo-replicated"):
        await raw.producer(f"{NAMESPACE}/new")
    await admin.topics.policy(TOPIC, geo="off")
    await topic_when(regions.east, lambda record: not record.geo.is_linked)
    await raw.producer(TOPIC)
    with pytest.raises(OperationRefused, match="Pulsar's clients"):
        await admin.topics.policy(TOPIC, geo="on")


@pytest.mark.parametrize("side", ["east", "west"])
async def test_replication_is_refused_after_a_client_has_subscribed_in_either_cluster(regions, dial, side):
    await (await dial(getattr(regions, side).broker)).ask("subscribe", topic=TOPIC, subscription="billing")
    await add_peers(regions)
    assert "Pulsar's clients" in await refused(regions.east, "EnableGeo", peer="west")


async def test_a_namespace_policy_that_includes_a_used_topic_causes_a_conflict(regions, dial):
    admin, raw = (await regions.east.client()).admin, await dial(regions.east.broker)
    await raw.producer(TOPIC)
    await admin.namespaces.policy(NAMESPACE, geo="off")
    await enable(regions)
    await admin.namespaces.policy(NAMESPACE, geo="on")
    await topic_when(regions.east, lambda record: "Pulsar's clients" in record.geo.conflict)
    await raw.publish(b"still accepted")
    assert await regions.west.broker.topics.find(TOPIC) is None
