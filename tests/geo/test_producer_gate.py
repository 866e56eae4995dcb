"""Which producers each cluster accepts, and what happens to open producers when the role changes."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from magnetar.client import EARLIEST, LATEST, NotPrimary
from magnetar.metadata.model.geo_codec import encode_namespace, encode_peer
from magnetar.metadata.model.geo_records import GeoMode, GeoPhase
from magnetar.metadata.store import Put
from testing.broker_world import eventually
from testing.geo_links import copied, link_topic, publish
from testing.geo_subscriptions import BILLING, fail_over, subscribe
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions


async def payloads(site: Site) -> list[bytes]:
    async with (await site.client()).reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
        return [message.payload async for message in reader]


async def test_the_standby_refuses_producers_and_names_the_primary(regions: Regions) -> None:
    await regions.store_records()
    west = regions.west
    peer = replace(west.broker.topics.geo.peers["east"], address="east.example:7650")
    await west.store.txn([], [Put(west.keyspace.geo_peer("east"), encode_peer(peer))])
    await eventually(lambda: west.broker.topics.geo.peers["east"] == peer)
    client = await west.client()
    for options in ({}, {"name": "importer"}, {"access": "exclusive"}):
        with pytest.raises(NotPrimary, match="primary=`east`") as refused:
            async with client.producer(TOPIC, **options) as producer:
                await producer.send(b"a")
        assert refused.value.address == "east.example:7650"
    assert await payloads(west) == []
    assert not (await west.broker.topics.get(TOPIC)).exclusivity.is_exclusive


async def test_the_standby_accepts_producers_of_what_is_not_replicated(regions: Regions) -> None:
    client = await regions.west.client()
    await client.admin.topics.create(TOPIC)
    await client.admin.topics.policy(TOPIC, geo="off")
    await regions.store_records()
    for topic in (TOPIC, "shop/us/orders"):
        async with client.producer(topic) as producer:
            assert (await producer.send(b"a")).offset == 0


async def test_both_clusters_accept_producers_in_active_active_mode(regions: Regions) -> None:
    await regions.store_records(GeoMode.ACTIVE_ACTIVE)
    regions.cut()
    for site in (regions.east, regions.west):
        async with (await site.client()).producer(TOPIC) as producer:
            assert (await producer.send(b"a")).offset == 0


async def test_an_open_producer_waits_during_a_switch_and_continues_if_it_is_undone(regions: Regions) -> None:
    await regions.store_records()
    east = regions.east
    async with (await east.client()).producer(TOPIC) as producer:
        await producer.send(b"before")
        await east.store_record(replace(east.record(), phase=GeoPhase.DRAINING))
        receipt = producer.send_nowait(b"during")
        await asyncio.sleep(0.3)
        assert await payloads(east) == [b"before"]
        await east.store_record(replace(east.record(), phase=GeoPhase.ACTIVE))
        await receipt
    assert await payloads(east) == [b"before", b"during"]


async def test_a_batch_that_was_accepted_before_the_role_changed_is_confirmed(regions: Regions) -> None:
    await regions.store_records()
    regions.cut()
    east = regions.east
    producer = await east.clients.enter_async_context((await east.client()).producer(TOPIC))
    await producer.send(b"stored")
    [shard] = east.broker.served
    east.disk.clear()
    accepted = producer.send_nowait(b"accepted")
    await eventually(lambda: shard.pending.used_bytes > 0)
    await east.store_record(replace(east.record(), term=east.record().term + 1, is_primary=False))
    late = producer.send_nowait(b"late")
    stopping = asyncio.create_task(shard.geo_stop_producers())
    await asyncio.sleep(0.05)
    assert not stopping.done()
    east.disk.set()
    await stopping
    assert (await accepted).offset == 1
    with pytest.raises(NotPrimary):
        await late
    assert await payloads(east) == [b"stored", b"accepted"]


async def test_a_new_owner_reads_the_role_although_its_watch_is_behind(tmp_path: Path) -> None:
    async with two_regions(tmp_path) as regions:
        await regions.store_records()
        regions.cut()
        east = regions.east
        client = await east.client()
        await client.admin.topics.create(TOPIC)
        await east.broker.topics.close()  # The broker's watches report nothing from here on.
        standby = replace(east.record(), term=east.record().term + 1, is_primary=False)
        await east.store.txn([], [Put(east.keyspace.geo_namespace(NAMESPACE), encode_namespace(standby))])
        assert east.record().is_primary
        assert not list(east.broker.served)
        with pytest.raises(NotPrimary):
            async with client.producer(TOPIC) as producer:
                await producer.send(b"a")


@pytest.mark.parametrize("client_kind", ["producer", "exclusive producer", "consumer"])
async def test_a_broker_whose_watch_is_behind_does_not_send_clients_to_the_former_primary(
    regions: Regions, client_kind: str
) -> None:
    """Applications connect as soon as `geo failover` has returned, and they do not retry after NotPrimary."""
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(1))
    await copied(regions.west, 1)
    regions.cut()
    client, records = await regions.west.client(), regions.west.broker.topics.geo
    standby = records.namespaces[NAMESPACE]
    records.on_namespace.clear()  # Otherwise the change would start tasks that read the record again.
    await fail_over(regions.west)
    records.namespaces[NAMESPACE] = standby
    if client_kind == "consumer":
        async with client.queue_consumer(TOPIC, subscription=BILLING) as consumer:
            assert (await consumer.receive()).id.offset == 0
    else:
        async with client.producer(TOPIC, access="shared" if client_kind == "producer" else "exclusive") as producer:
            assert (await producer.send(b"a")).offset == 1
