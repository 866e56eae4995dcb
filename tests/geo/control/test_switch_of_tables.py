"""A switch is refused if the standby deleted a key's last value before compaction was turned on."""

import pytest

from magnetar.broker.geo.control import key_checks, lost_keys
from magnetar.broker.geo.control.lost_keys import KeyComparison
from magnetar.client import OperationRefused
from magnetar.v1.geo_pb2 import ReplicateResponse
from testing.geo_admin import paired, refused
from testing.geo_links import copied, numbers, open_shards, publish
from testing.geo_subscriptions import BILLING, switch, trim
from testing.geo_world import NAMESPACE, TOPIC, Regions
from testing.older_servers import change_responses

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]


async def lose_first_key(regions: Regions, cleanup: str = "compact") -> None:
    admin = (await regions.east.client()).admin
    await admin.topics.policy(TOPIC, geo_subscriptions=[BILLING])
    await publish(regions.east, [0])
    await admin.geo.verify(NAMESPACE, max_lag=60)
    await (await regions.west.client()).admin.subscriptions.create(TOPIC, "local", start="latest")
    await trim(*open_shards(regions.west))
    await admin.topics.policy(TOPIC, cleanup=cleanup)


async def test_a_missing_key_prevents_a_switch_until_the_topic_is_reseeded(linked: Regions) -> None:
    await lose_first_key(linked)
    for dry_run in (True, False):
        with pytest.raises(OperationRefused, match=f"geo reseed {TOPIC}.*keys that west lacks: 1"):
            await (await linked.east.client()).admin.geo.switch(NAMESPACE, "west", dry_run=dry_run)
    await (await linked.west.client()).admin.geo.reseed(TOPIC, accept_loss=True)
    await copied(linked.west, 1)
    await paired(linked)
    await switch(linked.east)
    assert await numbers(linked.west) == [0]


async def test_the_request_of_an_older_client_is_refused_too(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_keys, "KEYS_MAX", 2)
    monkeypatch.setattr(key_checks, "WAIT_S", 600)
    await lose_first_key(linked)
    await publish(linked.east, range(1, 8))
    await (await linked.east.client()).admin.geo.wait(NAMESPACE)
    assert "keys that west lacks: 1)" in await refused(linked.east, "SwitchPrimary", to="west")


async def test_a_switch_is_undone_if_compaction_is_turned_on_during_it(linked: Regions) -> None:
    async def turn_on(_namespace: str) -> None:
        await (await linked.east.client()).admin.topics.policy(TOPIC, cleanup="compact")

    await lose_first_key(linked, "delete")
    linked.east.broker.geo.control.switching.stop_first.append(turn_on)
    with pytest.raises(OperationRefused, match=r"was undone.*keys that west lacks: 1"):
        await switch(linked.east)
    assert linked.east.record().is_primary


async def test_clients_do_not_wait_for_a_comparison(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    switching = linked.east.broker.geo.control.switching

    async def continue_as_another_broker(_namespace: str) -> None:
        switching._keys._passed.clear()
        monkeypatch.setattr(KeyComparison, "_read", None)

    monkeypatch.setattr(key_checks, "WAIT_S", 0)
    await lose_first_key(linked)
    await publish(linked.east, [0])
    switching.stop_first.append(continue_as_another_broker)
    await switch(linked.east)


async def test_an_outdated_value_prevents_a_switch(linked: Regions) -> None:
    async def lose_messages(method, _request, make):
        return ReplicateResponse(is_complete=True).SerializeToString() if method == "Replicate" else await make()

    await lose_first_key(linked)
    await publish(linked.east, [16])
    await copied(linked.west, 1)
    linked.east.link.intercept = lose_messages
    await publish(linked.east, [32])
    with pytest.raises(OperationRefused, match="west has only an older value: 1"):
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
    monkeypatch.delattr(KeyComparison, "_read")
    await switch(linked.east)


async def test_an_older_standby_causes_a_warning(linked: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    change_responses(monkeypatch, "DescribeStandby", is_inspectable=False)
    admin = (await linked.east.client()).admin
    await admin.topics.policy(TOPIC, cleanup="compact")
    await admin.geo.wait(NAMESPACE)
    assert f"not checked that west has all keys of {TOPIC}" in (await admin.geo.switch(NAMESPACE, "west")).warnings[-1]
