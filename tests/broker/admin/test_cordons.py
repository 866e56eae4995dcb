"""Cordons are stored, followed by the bookie, listed and reported. The listing has the write rates."""

import asyncio
from dataclasses import replace

import pytest

from magnetar.broker.health.cordons import cordon_drawbacks
from magnetar.catalog.placement import CLUSTER
from magnetar.client import BookieDescription, OperationRefused, connect
from magnetar.console.views.servers import racks_sections
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.codec import decode_bookie
from magnetar.metadata.model.records import BookieState, Replicas
from testing.broker_world import Cluster
from testing.snapshots import bookie


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for name in ("a1", "a10", "b1", "c1"):
            await cluster.start_bookie(name, {"rack": name[0]})
        broker = await cluster.start_broker()
        async with connect(f"127.0.0.1:{broker.port}") as cluster.user:
            yield cluster


async def until_registered(cluster, cordoned):
    async with asyncio.timeout(10):
        while True:
            items = (await cluster.store.range(cluster.keyspace.bookies_prefix())).items
            found = [decode_bookie(item.value) for item in items]
            if {one.bookie_id for one in found if one.cordoned} == cordoned:
                assert {one.state for one in found} == {BookieState.WRITABLE}
                return
            await asyncio.sleep(0.01)


async def listed(admin):
    return [one.id for one in await admin.bookies.list() if one.cordoned]


async def test_a_cordon_is_registered_listed_and_reported_until_it_ends(cluster):
    admin = cluster.user.admin
    assert (await admin.bookies.cordon("a10", dry_run=True)).changed
    assert await listed(admin) == []
    first, again = await admin.bookies.cordon("a10"), await admin.bookies.cordon("a10")
    assert (first.changed, first.warning, again.changed) == (True, "", False)
    await until_registered(cluster, {"a10"})
    assert (await admin.bookies.uncordon("a10", dry_run=True)).changed
    assert await listed(admin) == ["a10"]
    async with cluster.user.producer("orders") as producer:
        await producer.send(b"on the three other bookies")
    health = await admin.cluster.health()
    assert health.healthy
    assert any("`magnetar bookies uncordon a10`" in one.text for one in health.findings)
    assert "still receive data" in (await admin.bookies.drain("b1", dry_run=True)).warning
    rack = await admin.bookies.cordon_rack("a")
    assert [one.changed for one in rack] == [True, False]
    assert "still receive data" in rack[0].warning
    assert [one.changed for one in await admin.bookies.uncordon_rack("a")] == [True, True]
    await until_registered(cluster, set())
    assert not any("cordon" in one.text for one in (await admin.cluster.health()).findings)


async def test_the_last_bookie_of_a_rack_gets_new_segments_despite_its_cordon(cluster):
    admin = cluster.user.admin
    assert "would span fewer racks without them" in (await admin.bookies.cordon("c1")).warning
    await until_registered(cluster, {"c1"})
    async with cluster.user.producer("orders") as producer:
        await producer.send(b"in three racks")
    assert {"c1" in one.fragments[-1].bookies for one in await admin.ledgers.list("orders")} == {True}
    notices = " ".join(one.text for one in (await admin.cluster.health(fresh=True)).findings)
    assert "cordoned bookies still receive data" in notices


async def test_a_cordon_outlasts_a_restart_and_ends_with_the_decommission(cluster):
    admin = cluster.user.admin
    await admin.bookies.cordon("a1")
    await cluster.bookies.pop("a1").stop()
    [lost] = [one for one in await admin.bookies.list() if one.id == "a1"]
    assert (lost.state, lost.cordoned, lost.write_bytes_per_s) == ("LOST", True, None)
    await cluster.start_bookie("a1", {"rack": "a"})
    first = await cluster.store.get(cluster.keyspace.bookie("a1"))
    assert decode_bookie(first.value).cordoned
    await cluster.bookies.pop("a1").stop()
    await admin.bookies.decommission("a1")
    assert not (await cluster.store.range(cluster.keyspace.cordons_prefix())).items


async def test_a_cordon_needs_a_known_bookie(cluster):
    with pytest.raises(OperationRefused, match="no such bookie"):
        await cluster.user.admin.bookies.cordon("nobody")


@pytest.mark.parametrize(
    ("names", "rack_members_max", "expected"),
    [
        ("a1 a2 b1 c1", 0, ""),
        ("a1 b1 c1", 0, "cordoned bookies still receive data"),
        ("a1 b1 b2 c1", 0, "still receive data, because new segments would span fewer racks"),
        ("a1 b1 b2 c1", 1, "start another bookie in another rack"),
    ],
)
def test_the_warning_says_what_the_cordon_costs(names, rack_members_max, expected):
    scopes = {Replication(Replicas(3, 3, 2), rack_members_max): CLUSTER}
    found = cordon_drawbacks([bookie(name, rack=name[0]) for name in names.split()], {"a1"}, scopes)
    assert [expected in text for text in found] == [True] * bool(expected)


def test_the_write_rate_of_a_rack_is_a_lower_bound_if_a_bookie_is_silent():
    one = BookieDescription("", "", "WRITABLE", "a", 0, 0, 9, 10, "", "", False, 0)
    rates = [("a", 1000), ("a", 2000), ("b", 1000), ("b", None), ("c", None), ("d", 0)]
    [racks] = racks_sections([replace(one, rack=rack, write_bytes_per_s=rate) for rack, rate in rates])
    cells = [row[racks.columns.index("writes")] for row in racks.rows]
    assert [f"{cell.text} {cell.unit}".strip() for cell in cells] == ["3.0 kB/s", "1.0 kB/s or more", "-", "0 B/s"]
