"""The planned switch: what it waits for, when it is undone, and that it survives faults."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from magnetar.auth.acls import marker_of
from magnetar.broker.geo.control import grants
from magnetar.client import EARLIEST, NotPrimary
from magnetar.metadata.model.access_records import Action, GrantRecord
from magnetar.metadata.model.geo_codec import decode_namespace
from magnetar.metadata.model.geo_records import GeoPhase
from magnetar.node.rpc import unavailable
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_pb2
from testing.broker_world import eventually
from testing.faulty_store import delay_request, lose_reply, lose_request
from testing.geo_admin import call, enable, lose_first_responses, paired, refused
from testing.geo_links import by_key, copied, numbers, publish
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions

pytestmark = pytest.mark.usefixtures("prompt_reports")


async def replicate(regions: Regions, count: int = 4, **fields: object) -> None:
    await enable(regions, **fields)
    await (await regions.east.client()).admin.topics.create(TOPIC, shards=2)
    await (await regions.east.client()).admin.subscriptions.create(TOPIC, "billing", start=EARLIEST)
    await publish(regions.east, range(count))
    await copied(regions.west, count)
    await paired(regions)


async def switch(site: Site, **fields: object) -> None:
    await call(site, "SwitchPrimary", to=site.peer.name, **fields)
    await eventually(lambda: site.peer.record().is_primary)


def hold(site: Site, *methods: str) -> Callable[[], None]:
    """Loses the site's requests of these methods until the returned function is called."""

    async def intercept(method, _request, make):
        if method in methods:
            raise unavailable("the request was lost")
        return await make()

    site.link.intercept = intercept
    return lambda: setattr(site.link, "intercept", lambda _method, _request, make: make())


def watch_primaries(regions: Regions) -> list[int]:
    """Returns a list that gets the number of primaries whenever a cluster's record changes."""
    counts: list[int] = []
    sites = regions.east, regions.west
    for site in sites:
        site.broker.topics.geo.on_namespace.append(lambda _: counts.append(sum(s.record().is_primary for s in sites)))
    return counts


async def consume(site: Site, count: int) -> list[int]:
    async with (await site.client()).queue_consumer(TOPIC, subscription="billing") as consumer:
        found = []
        for _ in range(count):
            message = await consumer.receive()
            consumer.ack(message)
            found.append(int(message.payload.split()[1]))
    return found


async def backlog(site: Site) -> int:
    return (await (await site.client()).admin.subscriptions.describe(TOPIC, "billing")).backlog_messages


@pytest.mark.slow
async def test_a_switch_under_load_loses_and_repeats_nothing(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, 10)
    consumed, primaries, stored = await consume(east, 6), watch_primaries(regions), list(range(10))

    async def publish_until_refused() -> None:
        async with (await east.client()).producer(TOPIC) as producer:
            for number in range(10, 100_000):
                await producer.send(f"east {number} ".encode(), key=f"key {number % 16}")
                stored.append(number)

    publishing = asyncio.create_task(publish_until_refused())
    await eventually(lambda: len(stored) > 15)
    await call(east, "SwitchPrimary", to="west")
    lose_first_responses(east)
    await eventually(lambda: west.record().is_primary)
    regions.cut()
    with pytest.raises(NotPrimary):
        await publishing
    assert (await numbers(west), await by_key(west)) == (stored, await by_key(east))
    assert (max(primaries), west.record().is_failover) == (1, False)
    assert await backlog(west) == len(stored) - 6
    assert sorted(consumed + await consume(west, len(stored) - 6)) == stored
    regions.cut(False)
    await switch(west)
    assert await backlog(east) == 0


@pytest.mark.slow
async def test_a_switch_waits_for_acknowledgements_and_is_undone_at_its_deadline(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    term, release = east.record().term, hold(east, "ReportAcks")
    await consume(east, 4)
    await call(east, "SwitchPrimary", to="west", timeout_ms=3_000_000)
    await eventually(lambda: east.link.calls["ReportAcks"] > 10)
    waiting = asyncio.create_task(publish(east, [4]))
    await eventually(lambda: east.link.calls["ReportAcks"] > 20)
    assert (east.record().phase, waiting.done()) == (GeoPhase.DRAINING, False)
    east.ahead_us = 3_001_000_000
    await waiting
    record = east.record()
    assert (record.term, record.is_primary, west.record().is_primary) == (term, True, False)
    assert TOPIC in record.switch_problem
    release()
    await copied(west, 5)
    await switch(east)
    assert (await backlog(west), east.record().switch_problem) == (1, "")


@pytest.mark.slow
async def test_a_switch_is_refused_while_it_could_not_finish(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    assert "pass --to west" in await refused(east, "SwitchPrimary", to="north")
    assert "run the command at east" in await refused(west, "SwitchPrimary", to="west")
    assert "at most an hour" in await refused(east, "SwitchPrimary", to="west", timeout_ms=4_000_000)
    regions.cut()
    assert "does not respond" in await refused(east, "SwitchPrimary", to="west")
    regions.cut(False)
    await call(east, "ConfigureGeo", is_paused=True)
    assert "paused" in await refused(east, "SwitchPrimary", to="west")
    await publish(east, [4])
    release = hold(east, "Replicate")
    await call(east, "ConfigureGeo", is_paused=False)
    east.ahead_us = 60_000_000
    assert "s behind" in await refused(east, "SwitchPrimary", to="west")
    release()
    await copied(west, 5)
    await west.broker.topics.mark_diverged(TOPIC)
    assert "reseed" in await refused(east, "SwitchPrimary", to="west", dry_run=True)
    assert east.record().phase is GeoPhase.ACTIVE


@pytest.mark.parametrize("fault", [lose_request, lose_reply, delay_request])
async def test_a_switch_ends_with_one_primary_if_the_write_of_the_term_is_not_confirmed(
    regions: Regions, fault
) -> None:
    east = regions.east
    await replicate(regions)
    primaries, term, faults = watch_primaries(regions), east.record().term, [fault]
    key, usual = east.keyspace.geo_namespace(NAMESPACE), east.store.fault_of

    def fault_of(writes):
        is_term = getattr(writes[0], "key", "") == key and decode_namespace(writes[0].value).term > term
        return faults.pop() if is_term and faults else usual(writes)

    east.store.fault_of = fault_of
    await switch(east)
    await call(east, "SwitchPrimary", to="west")
    await switch(regions.west)
    if fault is delay_request:
        await east.store.arrive()
    assert (faults, max(primaries), east.record().term, east.record().is_primary) == ([], 1, term + 2, True)


async def test_the_notice_of_a_completed_switch_is_repeated_until_the_peer_has_it(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    east.broker.topics.geo.on_namespace.append(lambda _: east.record().is_primary or regions.cut())
    await call(east, "SwitchPrimary", to="west")
    await eventually(lambda: east.link.is_cut)
    assert not west.record().is_primary
    await east.clients.aclose()
    await east.brokers.pop().stop()
    await east.start_broker()
    east.link.is_cut = False
    await eventually(lambda: west.record().is_primary)


@pytest.mark.slow
async def test_a_switch_warns_that_the_new_primary_refuses_clients_until_it_has_the_notice(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    east.broker.topics.geo.on_namespace.append(lambda _: east.record().is_primary or regions.cut())
    geo, client = (await east.client()).admin.geo, await west.client()
    assert "west has not confirmed that it is the primary" in (await geo.switch(NAMESPACE, "west")).warnings[-1]
    with pytest.raises(NotPrimary):
        await client.stream_consumer(TOPIC, subscription="billing").__aenter__()
    east.link.is_cut = west.link.is_cut = False
    await geo.wait(NAMESPACE)
    async with client.stream_consumer(TOPIC, subscription="billing") as consumer:
        assert await consumer.receive_batch()


@pytest.mark.slow
async def test_another_broker_completes_the_switch_of_a_killed_broker(tmp_path: Path) -> None:
    async with two_regions(tmp_path, brokers=2) as regions:
        east, west = regions.east, regions.west
        await replicate(regions)
        release = hold(east, "Replicate")
        await publish(east, range(4, 20))
        await call(east, "SwitchPrimary", to="west")
        await eventually(lambda: all(not shard._open_producers for b in east.brokers for shard in b.served))
        [elected] = [broker for broker in east.brokers if broker.geo.control.leader.is_elected]
        await east.kill(elected)
        await east.end_session(elected)
        admin = (await east.client()).admin
        await admin.topics.split(TOPIC, (await admin.topics.describe(TOPIC)).shards[0].shard)
        await admin.topics.create("shop/eu/new")
        late = asyncio.create_task(publish(east, [20]))
        release()
        await eventually(lambda: west.record().is_primary)
        regions.cut()
        assert await numbers(west) == list(range(20))
        assert await west.broker.topics.find("shop/eu/new") is not None
        with pytest.raises(NotPrimary):
            await late


async def test_a_failover_ends_a_switch_that_is_in_progress(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    release = hold(east, "Replicate")
    await publish(east, [4])
    await call(east, "SwitchPrimary", to="west")
    await call(west, "FailOver")
    await eventually(lambda: not east.record().is_primary)
    assert east.record().phase is GeoPhase.ACTIVE
    release()
    await copied(west, 5)


@pytest.mark.slow
async def test_a_switch_waits_for_an_open_transaction(regions: Regions, monkeypatch: pytest.MonkeyPatch) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    client, settle = await east.client(), ServedShard.settle
    is_settling, may_settle = asyncio.Event(), asyncio.Event()

    async def delayed(shard: ServedShard, tag: bytes, committed: bool | None) -> None:
        is_settling.set()
        await may_settle.wait()
        await settle(shard, tag, committed)

    async def commit() -> None:
        async with client.producer(TOPIC) as producer, client.transaction() as transaction:
            transaction.send(producer, b"east 4 ")

    monkeypatch.setattr(ServedShard, "settle", delayed)
    committing = asyncio.create_task(commit())
    await is_settling.wait()
    await call(east, "SwitchPrimary", to="west")
    requests = east.store.requests
    await eventually(lambda: east.store.requests > requests + 100)
    assert east.record().phase is GeoPhase.DRAINING
    may_settle.set()
    await committing
    await eventually(lambda: west.record().is_primary)
    regions.cut()
    assert await numbers(west) == list(range(5))


async def test_a_scheduled_message_is_published_once_by_the_new_primary(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    async with (await east.client()).producer(TOPIC) as producer:
        await producer.send(b"east 4 ", deliver_after=timedelta(hours=1))
    await switch(east)
    east.ahead_us = west.ahead_us = 7_200_000_000
    await copied(east, 5)
    assert await numbers(east) == await numbers(west) == list(range(5))


async def test_producers_go_on_during_a_switch_in_active_active_mode(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions, mode=geo_pb2.GEO_MODE_ACTIVE_ACTIVE)
    release = hold(east, "Replicate")
    await publish(east, [4])
    await switch(east)
    await publish(east, [5])
    release()
    await copied(west, 6)


async def test_a_dry_run_changes_nothing_and_lists_the_grants_that_differ(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await replicate(regions)
    for site, names in ((east, ["app", "both"]), (west, ["both"])):
        for name in names:
            await (await site.client()).admin.access.grant(f"token:{name}", "shop/*/orders", ["produce"])
    await eventually(lambda: len(east.broker.access.known_grants()) + len(west.broker.access.known_grants()) == 3)
    response = await call(east, "SwitchPrimary", to="west", dry_run=True)
    assert list(response.warnings) == ["token:app has produce on shop/eu/orders here, but not at west"]
    assert (east.record().phase, east.record().is_primary) == (GeoPhase.ACTIVE, True)


def test_only_the_permissions_of_applications_on_the_namespace_are_compared() -> None:
    found = [
        GrantRecord("token:a", "shop/*/*", frozenset({Action.CONSUME, Action.REPLICATE}), "billing"),
        GrantRecord("token:b", "shop/us/*", frozenset({Action.ADMIN})),
        GrantRecord("token:c", "*/*/*", frozenset({Action.OPERATE})),
    ]
    assert grants.permissions_in(NAMESPACE, found) == ["token:a has consume on shop/eu/* for billing"]
    assert "token:a needs ACLs" in grants.permissions_in(NAMESPACE, found, [marker_of("token:a")])[1]
    assert grants.differences(map(str, range(60)), [], "west")[-1] == "10 more permissions differ"
