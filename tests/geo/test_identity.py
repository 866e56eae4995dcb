"""Every copy of a message keeps the id that its producer received."""

import pickle
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from magnetar.client import InvalidArgument, MessageId, OperationRefused
from magnetar.metadata.model.geo_records import GeoMode
from testing.broker_world import eventually
from testing.geo_admin import call, enable, paired, refused
from testing.geo_links import copied, drained, link_topic, messages, numbers, restart
from testing.geo_subscriptions import (
    LATER,
    Held,
    acknowledge,
    backlog,
    cancel,
    fail_over,
    has_backlog,
    number_of,
    pass_hours,
    retire,
    schedule,
    subscribe,
    switch,
)
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site
from testing.older_servers import copy_without_original_ids
from testing.open_transaction import publish_aborted
from testing.sparse_schedules import rewrite

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]


async def send(site: Site, numbers: range) -> dict[int, MessageId]:
    payloads = [f"{site.name} {number} ".encode() for number in numbers]
    async with (await site.client()).producer(TOPIC) as producer:
        return dict(zip(numbers, await producer.send_many(payloads, payloads), strict=True))


async def original_ids(site: Site) -> dict[int, MessageId]:
    found = await messages(site)
    assert len(found) == len({one.original_id for one in found})
    for one in found:
        restored = pickle.loads(pickle.dumps(one))
        assert (restored.original_id, restored.properties) == (one.original_id, {})
    return {number_of(one): one.original_id for one in found}


async def test_original_ids_are_equal_in_both_clusters_after_an_abort_a_split_and_a_failover(regions: Regions) -> None:
    east, west = regions.east, regions.west
    ids = await send(east, range(2))
    assert not (await enable(regions)).warnings
    await (await west.client()).admin.topics.split(TOPIC)
    client = await east.client()
    async with client.producer(TOPIC) as producer:
        await publish_aborted(client, producer, b"east 99 ")
    ids |= await send(east, range(2, 20))
    await drained(east)
    regions.cut()
    ids |= await send(east, range(20, 30))
    await fail_over(west)
    ids |= await send(west, range(30, 60))
    regions.cut(False)
    for site in (east, west):
        await copied(site, 60)
        assert await original_ids(site) == ids
    await call(east, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await copied(east, 60)
    assert await original_ids(east) == ids


async def test_a_stored_id_cancels_its_own_message_after_a_failover(linked: Regions) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, *range(4))
    await paired(linked, LATER)
    await has_backlog(west, range(4), "schedule", LATER)
    await (await west.client()).admin.topics.split(LATER)
    linked.cut()
    ids += await schedule(east, *range(4, 8))
    await fail_over(west)
    ids += await schedule(west, *range(8, 12))
    with pytest.raises(OperationRefused, match="may not have arrived"):
        await cancel(west, ids[5])
    linked.cut(False)
    await has_backlog(west, range(12), "schedule", LATER)
    assert [await cancel(west, ids[number]) for number in (1, 5, 9, 5)] == [True, True, True, False]
    pass_hours(west, 2)
    await copied(east, 9)
    assert await original_ids(east) == {number: id for number, id in enumerate(ids) if number not in (1, 5, 9)}


@pytest.mark.parametrize("has_old_copies", [False, True])
async def test_an_id_that_both_clusters_have_issued_cancels_nothing(
    regions: Regions, has_old_copies: bool, monkeypatch
) -> None:
    east, west = regions.east, regions.west
    if has_old_copies:
        copy_without_original_ids(monkeypatch)
    assert await send(east, range(1)) == {0: (await send(west, range(1, 2)))[1]}
    [id], [same] = await schedule(east, 2), await schedule(west, 3)
    assert id == same
    assert "can name different messages" in (await enable(regions, merge=True)).warnings[0]
    await has_backlog(east, [2, 3], "schedule", LATER)
    with pytest.raises(OperationRefused, match="both clusters may have issued this id"):
        await cancel(east, id)
    await (await east.client()).admin.subscriptions.skip(LATER, "schedule", id=id)
    assert await backlog(east, "schedule", LATER) == [3]
    await copied(east, 2)
    assert len(await original_ids(east)) == 2


@pytest.mark.parametrize("has_old_copies", [False, True])
async def test_a_repeated_cancellation_spares_another_message_with_the_same_id(
    regions: Regions, has_old_copies, monkeypatch
) -> None:
    east, west = regions.east, regions.west
    if has_old_copies:
        copy_without_original_ids(monkeypatch)
    [id, unique], [same] = await schedule(east, 1, 2), await schedule(west, 3)
    assert id == same
    await enable(regions, merge=True)
    await has_backlog(east, [1, 2, 3], "schedule", LATER)
    subscriptions = (await east.client()).admin.subscriptions
    await subscriptions.skip(LATER, "schedule", id=MessageId(id.shard, 2))
    with pytest.raises(OperationRefused, match="both clusters may have issued this id"):
        await cancel(east, same)
    assert await cancel(east, unique)
    assert await backlog(east, "schedule", LATER) == [1]
    await subscriptions.skip(LATER, "schedule", id=id)
    assert not await cancel(east, same)


@pytest.mark.parametrize("has_old_copies", [False, True])
async def test_the_id_of_a_missing_message_spares_the_copy_at_its_offset(
    regions: Regions, has_old_copies, monkeypatch
) -> None:
    east, west = regions.east, regions.west
    if has_old_copies:
        copy_without_original_ids(monkeypatch)
    [id], [same] = await schedule(east, 0), await schedule(west, 1)
    assert id == same
    await enable(regions, merge=True)
    await has_backlog(east, [0, 1], "schedule", LATER)
    with pytest.raises(OperationRefused, match="both clusters may have issued this id"):
        await cancel(east, MessageId(id.shard, 1))
    assert await backlog(east, "schedule", LATER) == [0, 1]


async def test_the_plain_id_of_an_unsent_message_cancels_nothing_after_a_failover(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.control.fresh_ids.REPLACE_S", 60)
    east, west = regions.east, regions.west
    assert await schedule(east, 0) == await schedule(west, 1)
    await enable(regions, merge=True)
    for site in (east, west):
        await has_backlog(site, [0, 1], "schedule", LATER)
    regions.cut()
    [unsent] = await schedule(east, 2)
    await call(west, "FailOver", accept_loss=True)
    await eventually(lambda: west.record().is_primary)
    [new] = await schedule(west, 3)
    assert not await cancel(west, unsent)
    regions.cut(False)
    await has_backlog(west, range(4), "schedule", LATER)
    assert await cancel(west, new)
    assert await backlog(west, "schedule", LATER) == [0, 1, 2]


@pytest.mark.parametrize("event", ["none", "crash", "split"])
async def test_a_periodic_message_is_not_stored_again_after_a_switch(linked: Regions, event: str) -> None:
    async def publish_for(site: Site, day: int) -> None:
        periodic = (await site.client()).periodic(TOPIC, f"day {day} ".encode(), name="sales", cron="0 0 * * *")
        assert await periodic._publish(datetime(2026, 1, day, tzinfo=UTC))

    await publish_for(linked.east, 1)
    await switch(linked.east)
    if event == "crash":
        await restart(linked.west, crash=True)
    elif event == "split":
        await (await linked.west.client()).admin.topics.split(TOPIC)
    for day in (1, 2):
        await publish_for(linked.west, day)
    await switch(linked.west)
    for day in (2, 3):
        await publish_for(linked.east, day)
    assert await numbers(linked.east) == [1, 2, 3]


async def test_a_topic_from_an_archive_keeps_its_ids_and_is_never_doubled(linked: Regions, tmp_path: Path) -> None:
    east, west, admin = linked.east, linked.west, (await linked.west.client()).admin
    ids = await send(east, range(3))
    await switch(east)
    ids |= await send(west, range(3, 6))
    await drained(west)
    (store := tmp_path / "store").mkdir()
    await admin.tier.set(store.as_uri())
    await admin.topics.policy(TOPIC, retention="30d", offload_after=0)
    await admin.tier.offload(TOPIC, wait=True)
    backup = shutil.copytree(store, tmp_path / "backup")
    await admin.geo.disable(NAMESPACE)
    await admin.topics.delete(TOPIC)
    await admin.tier.restore(backup.as_uri(), TOPIC)
    assert "restored the topic from an archive" in await refused(west, "EnableGeo", peer="east", merge=True)

    await (await east.client()).admin.topics.delete(TOPIC)
    await admin.geo.enable(NAMESPACE, "east")
    await subscribe(west, type="queue")
    await acknowledge(west, [1, 4])
    await switch(west)
    assert await original_ids(east) == await original_ids(west) == ids
    assert await backlog(east) == [0, 2, 3, 5]


async def test_a_periodic_message_that_is_open_in_both_clusters_is_stored_once(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def publish_for(site: Site, day: int) -> None:
        periodic = (await site.client()).periodic(TOPIC, f"{site.name} {day} ".encode(), name="sales", cron="0 0 * * *")
        assert await periodic._publish(datetime(2026, 1, day, tzinfo=UTC))

    async def primary_publishes() -> None:
        await publish_for(regions.east, 1)
        await copied(regions.west, 1)

    await link_topic(regions, GeoMode.ACTIVE_ACTIVE)
    monkeypatch.setattr("magnetar.client._admin.periodic._wait_for_primary", primary_publishes)
    for day in (1, 2):
        await publish_for(regions.west, day)
    assert [one.payload for one in await messages(regions.west)] == [b"east 1 ", b"west 2 "]


async def test_a_waiting_copy_without_its_original_id_is_not_reported_as_absent(linked: Regions, monkeypatch) -> None:
    west = linked.west
    copy_without_original_ids(monkeypatch)
    [id] = await schedule(linked.east, 0)
    await switch(linked.east)
    with pytest.raises(OperationRefused, match="copy without its original id"):
        await cancel(west, id)
    subscriptions = (await west.client()).admin.subscriptions
    [copy] = await subscriptions.peek(LATER, "schedule")
    await subscriptions.skip(LATER, "schedule", id=copy.message.id)
    assert not await cancel(west, id)


@pytest.mark.parametrize("topic", [TOPIC, f"{NAMESPACE}/new"])
async def test_the_id_of_a_schedule_that_has_not_arrived_is_refused(linked: Regions, topic: str) -> None:
    linked.cut()
    async with (await linked.east.client()).producer(topic) as producer:
        id = await producer.send(b"", deliver_after="1h")
    await fail_over(linked.west)
    async with (await linked.west.client()).producer(topic) as producer:
        with pytest.raises(OperationRefused, match="may not have arrived"):
            await producer.cancel(id)


async def test_the_peer_tells_an_unsent_message_from_one_that_is_gone(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.unsent_ids.PEER_S", 60)
    east, west = regions.east, regions.west
    await schedule(east, 0)
    await enable(regions, mode=GeoMode.ACTIVE_ACTIVE.value)
    await paired(regions, LATER)
    await (await east.client()).admin.geo.wait(NAMESPACE)
    held = Held(west, "Replicate")
    [unsent] = await schedule(west, 1)
    assert not await cancel(east, MessageId(999, 0))
    with pytest.raises(OperationRefused, match="may not have arrived"):
        await cancel(east, unsent)
    await held.end()
    await has_backlog(east, [0, 1], "schedule", LATER)
    assert await cancel(east, unsent)


async def test_a_position_from_the_peer_is_refused_in_a_topic_that_was_split(linked: Regions) -> None:
    foreign = (await send(linked.east, range(1)))[0]
    await switch(linked.east)
    client = await linked.west.client()
    await client.admin.topics.split(TOPIC)
    await eventually(lambda: linked.west.broker.topics.known_layout(TOPIC).cuts)
    for receiver in (
        client.reader(TOPIC, start=foreign),
        client.reader(TOPIC, start={foreign.shard: 0}),
        client.stream_consumer(TOPIC, subscription="new", start=foreign),
    ):
        with pytest.raises(InvalidArgument, match="never had in this cluster"):
            await receiver.__aenter__()
    await client.admin.subscriptions.create(TOPIC, "existing")
    async with client.stream_consumer(TOPIC, subscription="existing", start=foreign) as consumer:
        with pytest.raises(InvalidArgument, match="shard that this topic does not have"):
            await consumer.seek(foreign)
        with pytest.raises(InvalidArgument, match="in this cluster"):
            await consumer.ack(foreign)
        consumer.ack(foreign)
        with pytest.raises(InvalidArgument, match="in this cluster"):
            await consumer.close()


async def test_during_an_outage_both_primaries_tell_an_unsent_message_from_a_deleted_one(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = linked.east, linked.west
    _, deleted = await schedule(east, 0, 1)
    await paired(linked, LATER)
    await has_backlog(west, [0, 1], "schedule", LATER)
    assert await cancel(east, deleted)
    await has_backlog(west, [0], "schedule", LATER)
    [shard] = west.broker.served.of_topic(LATER)
    assert await rewrite(shard, monkeypatch) == [1]
    linked.cut()
    await fail_over(west)
    assert not await cancel(west, deleted)
    for site in (east, west):
        [unsent] = await schedule(site, 2)
        with pytest.raises(OperationRefused, match="may not have arrived"):
            await cancel(site.peer, unsent)


async def test_the_id_of_a_forgotten_shard_spares_the_peers_message_with_the_same_id(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.catalog.layout.RESHARDS_KEPT", 1)
    east, west = regions.east, regions.west
    [id], [same] = await schedule(east, 0), await schedule(west, 1)
    assert id == same
    assert await cancel(east, id)
    topics = (await east.client()).admin.topics
    await topics.split(LATER)
    await retire(east, shards_left=2)
    await topics.merge(LATER, [shard.shard_id for shard in (await east.broker.topics.read(LATER)).record.shards])
    await retire(east, shards_left=1)
    [own] = await schedule(east, 2)
    await enable(regions, merge=True)
    await has_backlog(east, [1, 2], "schedule", LATER)
    with pytest.raises(OperationRefused, match="both clusters may have issued this id"):
        await cancel(east, id)
    assert await cancel(east, own)
    assert await backlog(east, "schedule", LATER) == [1]
