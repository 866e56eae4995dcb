"""A switch is refused if the standby deleted a key's last value before compaction was turned on."""

from __future__ import annotations

import pytest

from magnetar.client import OrderRefused
from magnetar.client._admin.geo_verify.topic import TopicComparison
from magnetar.metadata.model.levels import FEATURE_LEVELS, IDENTITY, NEWEST_LEVEL
from magnetar.v1.geo_pb2 import ReplicateResponse
from testing.geo_admin import paired
from testing.geo_links import copied, numbers, open_shards, publish, restart
from testing.geo_subscriptions import BILLING, switch, trim
from testing.geo_world import NAMESPACE, TOPIC, Regions

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]


async def lose_first_key(regions: Regions) -> None:
    admin = (await regions.east.client()).admin
    await admin.topics.policy(TOPIC, geo_subscriptions=[BILLING])
    await publish(regions.east, [0])
    await admin.geo.verify(NAMESPACE, max_lag=60)
    await (await regions.west.client()).admin.subscriptions.create(TOPIC, "local")
    await trim(*open_shards(regions.west))
    await admin.topics.policy(TOPIC, cleanup="compact")


async def test_a_missing_key_prevents_a_switch_until_the_topic_is_reseeded(linked: Regions) -> None:
    await lose_first_key(linked)
    for dry_run in (True, False):
        with pytest.raises(OrderRefused, match=f"geo reseed {TOPIC}.*keys that west lacks: 1"):
            await (await linked.east.client()).admin.geo.switch(NAMESPACE, "west", dry_run=dry_run)
    await (await linked.west.client()).admin.geo.reseed(TOPIC, accept_loss=True)
    await copied(linked.west, 1)
    await paired(linked)
    await switch(linked.east)
    assert await numbers(linked.west) == [0]


async def test_an_outdated_value_prevents_a_switch(linked: Regions) -> None:
    async def lose_messages(method, _request, make):
        return ReplicateResponse(is_complete=True).SerializeToString() if method == "Replicate" else await make()

    await lose_first_key(linked)
    await publish(linked.east, [16])
    await copied(linked.west, 1)
    linked.east.link.intercept = lose_messages
    await publish(linked.east, [32])
    with pytest.raises(OrderRefused, match="west has only an older value: 1"):
        await switch(linked.east)


@pytest.mark.parametrize("deletes", [False, True])
async def test_a_missing_value_that_was_replaced_prevents_nothing(linked: Regions, deletes: bool) -> None:
    await lose_first_key(linked)
    async with (await linked.east.client()).producer(TOPIC) as producer:
        await (producer.delete("key 0") if deletes else producer.send(b"new", key="key 0"))
    await switch(linked.east)
    assert not linked.east.record().is_primary


async def test_a_copy_that_was_only_compacted_is_not_read(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = (await linked.east.client()).admin
    await admin.topics.policy(TOPIC, cleanup="compact")
    for _ in range(2):
        await publish(linked.east, [0])
        await admin.geo.verify(NAMESPACE, max_lag=60)
        await (await linked.west.client()).admin.topics.compact(TOPIC, wait=True)
    monkeypatch.delattr(TopicComparison, "_read_messages")
    await switch(linked.east)


async def test_an_older_standby_causes_a_warning(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FEATURE_LEVELS, IDENTITY, NEWEST_LEVEL + 1)
    await restart(linked.west, crash=False)
    admin = (await linked.east.client()).admin
    await admin.topics.policy(TOPIC, cleanup="compact")
    await admin.geo.wait(NAMESPACE)
    assert f"not checked that west has all keys of {TOPIC}" in (await admin.geo.switch(NAMESPACE, "west")).warnings[-1]
