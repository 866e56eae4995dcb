"""Adding and removing peers, and the checks before a namespace is replicated."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from grpc.aio import AioRpcError

from magnetar.client import NotPrimary
from magnetar.metadata.model.records import LinkState
from magnetar.v1 import geo_pb2
from testing.broker_world import eventually
from testing.geo_admin import add_peer, add_peers, call, enable, lose_first_responses, paired, refused, topic_when
from testing.geo_links import copied, numbers, publish
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions
from testing.older_servers import change_responses

ACTIVE_ACTIVE = geo_pb2.GEO_MODE_ACTIVE_ACTIVE


async def peer_refusal(site: Site, name: str = "west", context: Path | str | None = None) -> str:
    return await refused(site, "AddPeer", name=name, context=str(context or site.peer.context))


async def test_a_peer_is_added_listed_and_removed(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await add_peer(east, dry_run=True)
    assert not (await call(east, "ListPeers")).peers
    for _ in range(2):
        await add_peer(east)
    [peer] = (await call(east, "ListPeers")).peers
    assert (peer.name, peer.instance, peer.address) == ("west", west.instance, west.servers)
    assert "already a peer" in await peer_refusal(east, "other")
    assert "`magnetar geo peer add` at west" in await refused(east, "EnableGeo", peer="west")
    await enable(regions)
    assert NAMESPACE in await refused(east, "RemovePeer", name="west")
    await call(east, "DisableGeo")
    await call(east, "RemovePeer", name="west")
    assert "no such peer" in await refused(east, "RemovePeer", name="west")
    assert "no such peer" in await refused(east, "EnableGeo", peer="west")


async def test_a_cluster_that_cannot_be_a_peer_is_refused_with_the_reason(regions: Regions, monkeypatch) -> None:
    east, west = regions.east, regions.west
    assert "absolute path" in await peer_refusal(east, context="west.toml")
    east.peer = east
    assert "leads to this cluster" in await peer_refusal(east)
    east.peer, east.link.is_cut = west, True
    assert "does not respond" in await peer_refusal(east)
    east.link.is_cut = False
    with monkeypatch.context() as patch:  # As a peer of 0.6.0 whose feature level is too low.
        change_responses(patch, "GreetPeer", obstacle="raise the level")
        assert "the peer cannot use geo-replication yet" in await peer_refusal(east)
    await west.brokers.pop().stop()
    await west.start_broker(max_message_bytes=1 << 20)
    assert "different message size limits" in await peer_refusal(east)
    assert not (await call(east, "ListPeers")).peers


@pytest.mark.slow
async def test_a_replaced_peer_is_refused_until_it_is_added_anew_and_then_gets_everything(
    regions: Regions, tmp_path: Path
) -> None:
    east = regions.east
    await enable(regions)
    await publish(east, range(5))
    await copied(regions.west, 5)
    (tmp_path / "new").mkdir()
    async with two_regions(tmp_path / "new") as others:
        east.peer, others.west.peer = others.west, east
        assert "another cluster than before" in await peer_refusal(east)
        await call(east, "DisableGeo")
        await call(east, "RemovePeer", name="west")
        await enable(Regions(east, others.west))
        await copied(others.west, 5)
        assert await numbers(others.west) == list(range(5))


async def test_enabling_copies_existing_topics_and_makes_the_peer_the_standby(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await publish(east, range(3))
    await (await west.client()).admin.topics.create("shop/eu/empty", shards=2)
    await (await east.client()).admin.topics.create("shop/us/orders")
    assert (await enable(regions, dry_run=True)).topics == 2
    assert not east.broker.topics.geo.namespaces
    enabled = await enable(regions)
    assert (enabled.topics, enabled.record.is_primary, list(enabled.warnings)) == (2, True, [])
    for site in (east, west):
        assert await (await site.client()).admin.topics.list(NAMESPACE) == ["shop/eu/empty", TOPIC]
    assert await west.broker.topics.find("shop/us/orders") is None
    assert (await enable(regions)).record.term == enabled.record.term
    assert "its standby" in await refused(west, "EnableGeo", peer="east")
    await copied(west, 3)
    with pytest.raises(NotPrimary) as error:
        await publish(west, [9])
    assert error.value.address == east.servers


async def test_enabling_can_be_repeated_until_it_succeeds_whichever_response_is_lost(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await publish(east, range(3))
    await add_peers(regions)
    for site in (east, west):
        lose_first_responses(site)
    for _ in range(10):
        with suppress(AioRpcError):
            term = (await call(east, "EnableGeo", peer="west")).record.term
            break
    await copied(west, 3)
    assert (term <= 2, west.record().term, west.record().is_primary) == (True, term, False)


async def test_only_one_cluster_is_the_primary_if_both_enable_at_once(regions: Regions) -> None:
    sites = regions.east, regions.west
    await add_peers(regions)
    await asyncio.gather(*(call(site, "EnableGeo", peer=site.peer.name) for site in sites), return_exceptions=True)
    await eventually(lambda: sites[0].record().term == sites[1].record().term)
    assert sum(site.record().is_primary for site in sites) == 1


async def test_messages_at_the_peer_need_merge(regions: Regions) -> None:
    await publish(regions.east, [1])
    await publish(regions.west, [2])
    await add_peers(regions)
    assert "--merge" in await refused(regions.east, "EnableGeo", peer="west")
    await enable(regions, merge=True)
    for site in (regions.east, regions.west):
        await copied(site, 2)
        assert await numbers(site) == [1, 2]


async def test_unsupported_topics_are_refused_before_anything_changes(regions: Regions) -> None:
    east, west = regions.east, regions.west
    here, there = (await east.client()).admin.topics, (await west.client()).admin.topics
    await add_peers(regions)
    await here.create(TOPIC, partitions=2)
    await there.create(TOPIC, partitions=3)
    assert "different partitions" in await refused(east, "EnableGeo", peer="west")
    await there.policy(TOPIC, geo="off")
    assert "left out of replication" in await refused(east, "EnableGeo", peer="west")
    await there.delete(TOPIC)
    await here.policy(TOPIC, cleanup="compact")
    assert "compacted" in await refused(east, "EnableGeo", peer="west", mode=ACTIVE_ACTIVE)
    await here.policy(TOPIC, geo="off")
    async with (await east.client()).producer("shop/eu/leader", access="exclusive"):
        assert "exclusive" in await refused(east, "EnableGeo", peer="west", mode=ACTIVE_ACTIVE)
    assert "pipelines" in await refused(east, "EnableGeo", peer="west", namespace="public/pipelines")
    assert "tenant/namespace" in await refused(east, "EnableGeo", peer="west", namespace="")
    assert not east.broker.topics.geo.namespaces
    assert not west.broker.topics.geo.namespaces


async def test_the_mode_changes_at_the_primary_without_a_new_term(regions: Regions) -> None:
    term = (await enable(regions)).record.term
    await enable(regions, mode=ACTIVE_ACTIVE)
    await eventually(lambda: regions.west.record().mode.value == ACTIVE_ACTIVE)
    assert regions.west.record().term == term
    await publish(regions.west, [1])
    await copied(regions.east, 1)


@pytest.mark.slow
async def test_disabling_during_an_outage_frees_the_backlog_and_reaches_the_peer_later(regions: Regions) -> None:
    east, west = regions.east, regions.west
    term = (await enable(regions)).record.term
    await publish(east, [0])
    await copied(west, 1)
    regions.cut()
    await publish(east, [1])
    assert "keep trying" in (await call(east, "DisableGeo")).warnings[0]
    assert await east.broker.topics.subscriptions.all(TOPIC, hidden=True) == []
    regions.cut(False)
    await topic_when(west, lambda one: one.geo.state is LinkState.OFF)
    assert (await numbers(east), await numbers(west)) == ([0, 1], [0])
    await publish(west, [2])
    assert "not replicated" in await refused(west, "FailOver")

    assert (await call(west, "EnableGeo", peer="east", merge=True)).record.term > term
    await paired(regions)
    for site in (east, west):
        await copied(site, 3)
        assert await numbers(site) == [0, 1, 2]
    assert (east.record().is_primary, west.record().is_primary) == (False, True)


async def test_pause_and_throttle_change_only_what_is_given_and_only_this_cluster(regions: Regions) -> None:
    east = regions.east
    assert "not replicated" in await refused(east, "ConfigureGeo", is_paused=True)
    await enable(regions)
    await call(east, "ConfigureGeo", bytes_per_s=5_000)
    assert not (await call(east, "ConfigureGeo", bytes_per_s=0, dry_run=True)).record.bytes_per_s
    record = (await call(east, "ConfigureGeo", is_paused=True)).record
    assert (record.is_paused, record.bytes_per_s, regions.west.record().is_paused) == (True, 5_000, False)
    assert "at least" in await refused(east, "ConfigureGeo", bytes_per_s=1)
    assert "run the command at east" in await refused(regions.west, "ConfigureGeo", merge=True)


async def test_a_cluster_without_replicated_namespaces_holds_no_election(regions: Regions) -> None:
    east = regions.east
    await add_peers(regions)
    await publish(east, [0])
    assert await east.store.get(east.keyspace.election("geo")) is None
    await enable(regions)
    await eventually(lambda: east.broker.geo.control.leader.is_elected)
