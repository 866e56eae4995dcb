"""A cluster that starts from a snapshot is recognized if its peer knows of anything that the snapshot lacks."""

import asyncio
import random

import pytest

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore, Put
from magnetar.node.rpc import RpcError
from magnetar.shard.geo.stamps import Stamps
from magnetar.v1.geo_pb2 import GeoStamp
from testing.broker_world import eventually
from testing.geo_admin import add_peer, roll_back
from testing.geo_links import drained, publish, restart
from testing.geo_subscriptions import acknowledge, backlog, subscribe
from testing.geo_world import NAMESPACE, Regions
from testing.memory_store import MemoryStore

PEER = "peer"


def broker_of(store: MetadataStore) -> Stamps:
    return Stamps(store, Keyspace("test"), lambda _: asyncio.sleep(0))


async def is_accepted(broker: Stamps, peer: Stamps) -> bool:
    count = await peer.merge(PEER, await broker.to_offer(PEER))
    return count is not None and await broker.has_issued(PEER, count)


@pytest.mark.parametrize("seed", range(10))
async def test_every_snapshot_without_a_received_stamp_is_refused_but_no_restart(seed: int) -> None:
    rng, own, theirs = random.Random(seed), MemoryStore(), MemoryStore()
    running, peer = [], broker_of(theirs)
    in_flight, snapshots, outdated = [], [], 0
    for _ in range(40):
        snapshots.append(own.snapshot())
        match rng.choice(["start", "crash while starting", "send", "send", "arrive"]) if running else "start":
            case "start":
                running.append(broker_of(own))
                assert await is_accepted(running[-1], peer)
            case "crash while starting":
                await broker_of(own).to_offer(PEER)
            case "send":
                in_flight.append((await rng.choice(running).issue(PEER), len(snapshots)))
            case "arrive" if in_flight:
                stamp, earlier = rng.choice(in_flight)
                await peer.receive(PEER, stamp)
                outdated = max(outdated, earlier)
    assert outdated
    for snapshot in snapshots[:outdated]:
        for _ in range(3):  # Restarting does not help a copy.
            assert not await is_accepted(broker_of(snapshot), broker_of(theirs.snapshot()))


async def test_a_late_call_of_the_original_is_refused_once_its_copy_was_accepted() -> None:
    original, peer = broker_of(own := MemoryStore()), broker_of(MemoryStore())
    assert await is_accepted(original, peer)
    copy = broker_of(own.snapshot())
    late = await original.issue(PEER)
    assert await is_accepted(copy, peer)
    await peer.receive(PEER, await copy.issue(PEER))
    with pytest.raises(RpcError, match="copy of its disks"):
        await peer.receive(PEER, late)


async def test_concurrent_calls_share_their_stamps() -> None:
    class Yielding(MemoryStore):
        async def txn(self, compares, operations):
            await asyncio.sleep(0)
            return await super().txn(compares, operations)

    store = Yielding()
    brokers = [broker_of(store) for _ in range(30)]
    before = (await brokers[0].issue(PEER)).count
    stamps = await asyncio.gather(*(broker.issue(PEER) for broker in brokers * 20))
    assert all(before < stamp.count < 10 for stamp in stamps)


def test_the_stored_bytes_do_not_change() -> None:
    assert GeoStamp(count=4, run=2, run_id=b"a", first_count=3).SerializeToString().hex() == "080410021a01612003"


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_reports")
@pytest.mark.parametrize("change", [publish, acknowledge])
@pytest.mark.parametrize("name", ["east", "west"])
async def test_a_snapshot_with_the_newest_marker_is_recognized(linked: Regions, name: str, change) -> None:
    site, geo = getattr(linked, name), (await linked.east.client()).admin.geo
    await subscribe(linked.east, type="queue")
    await publish(linked.east, [0])
    await geo.wait(NAMESPACE)
    past = site.store.inner.snapshot()
    await change(linked.east, [0])
    await geo.wait(NAMESPACE)
    await site.clients.aclose()
    await site.brokers.pop().stop()
    markers = await site.store.get(site.keyspace.geo_markers(site.peer.instance))
    await past.txn([], [Put(markers.key, markers.value)])
    await roll_back(site, past)
    await eventually(lambda: site.broker.topics.geo.peers[site.peer.name].is_restored)
    await add_peer(site)


@pytest.mark.slow
@pytest.mark.usefixtures("prompt_reports")
async def test_crashes_right_after_a_message_raise_no_alarm(linked: Regions) -> None:
    await subscribe(linked.east, type="queue")
    for number, site in enumerate((linked.east, linked.west)):
        await publish(linked.east, [number])
        await drained(linked.east)
        await restart(site, crash=True)
    await publish(linked.east, [2])
    await drained(linked.east)
    assert await backlog(linked.west) == [0, 1, 2]
