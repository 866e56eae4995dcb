"""The admin calls of geo-replication for the two clusters of `geo_world.py`, and faults for whole clusters."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc.aio
from google.protobuf.message_factory import GetMessageClass

from magnetar.bookie.metadata_copy.rebuilding import Options, Sources, rebuild
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.metadata.cluster.backup_task import back_up, restore
from magnetar.metadata.model.records import LinkState, TopicRecord
from magnetar.metadata.store import Put, RangeResult
from magnetar.node.rpc import unavailable
from magnetar.rpc.channel import error_of, open_channel
from magnetar.v1 import geo_admin_pb2
from testing.broker_world import PATIENCE_S, Calls, refusal
from testing.faulty_store import FaultyStore
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site
from testing.memory_copy_store import MemoryCopyStore
from testing.memory_store import MemoryStore

RESEED_RETRIES = 3


async def call(site: Site, method: str, **fields: Any) -> Any:
    """Makes one call of GeoAdminService. The namespace is NAMESPACE unless it is given.

    Only a reseed is repeated, and only if it has lost its compare-and-set to the background comparison of topics.
    """
    for _ in range(RESEED_RETRIES if method == "ReseedTopic" else 0):
        try:
            return await _call_once(site, method, **fields)
        except grpc.aio.AioRpcError as failed:
            if (error := error_of(failed)) is None or "too many concurrent changes" not in error.message:
                raise
    return await _call_once(site, method, **fields)


async def _call_once(site: Site, method: str, **fields: Any) -> Any:
    found = geo_admin_pb2.DESCRIPTOR.services_by_name["GeoAdminService"].methods_by_name[method]
    if "namespace" in found.input_type.fields_by_name:
        fields.setdefault("namespace", NAMESPACE)
    request = GetMessageClass(found.input_type)(**fields).SerializeToString()
    async with open_channel(site.broker.address) as channel:
        return GetMessageClass(found.output_type).FromString(
            await Calls(channel).raw("GeoAdminService", method, request)
        )


async def refused(site: Site, method: str, **fields: Any) -> str:
    """Returns the message with which a call is refused."""
    return (await refusal(_call_once(site, method, **fields))).message


async def add_peer(site: Site, **fields: Any) -> Any:
    return await call(site, "AddPeer", name=site.peer.name, context=str(site.peer.context), **fields)


async def add_peers(regions: Regions, **fields: Any) -> None:
    for site in (regions.east, regions.west):
        await add_peer(site, **fields)


async def enable(regions: Regions, **fields: Any) -> Any:
    """Adds the peers, and replicates the namespace with east as the primary."""
    await add_peers(regions)
    return await call(regions.east, "EnableGeo", peer="west", **fields)


async def until(holds: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await holds():  # noqa: ASYNC110  # The work happens in tasks of the cluster.
            await asyncio.sleep(0.01)


async def topic_when(site: Site, holds: Callable[[TopicRecord], object], topic: str = TOPIC) -> TopicRecord:
    """Waits until the site has the topic and its record satisfies a condition."""
    async with asyncio.timeout(PATIENCE_S):
        while (found := await site.broker.topics.find(topic)) is None or not holds(found.record):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
    return found.record


async def paired(regions: Regions, topic: str = TOPIC) -> None:
    for site in (regions.east, regions.west):
        await topic_when(site, lambda one: one.geo.state is LinkState.PAIRED and not one.geo.conflict, topic)


def lose_first_responses(site: Site) -> None:
    """Loses the response to the first call of each method that the site makes to its peer."""
    seen: set[str] = set()

    async def intercept(method: str, _request: bytes, make: Callable[[], Awaitable[bytes]]) -> bytes:
        response = await make()
        if method not in seen:
            seen.add(method)
            raise unavailable("the response was lost")
        return response

    site.link.intercept = intercept


async def _stop_servers(site: Site) -> None:
    await site.clients.aclose()
    await site.stop()
    site.brokers, site.bookies, site._directories = [], {}, []
    site.store = FaultyStore(MemoryStore())


async def _start_servers(site: Site) -> None:
    for number in range(3):
        await site.start_bookie(f"bookie{number}")
    await site.start_broker()


async def restore_backup(site: Site, past: MemoryStore) -> None:
    """Replaces the site's metadata with a backup of the snapshot `past`, and restarts its servers."""

    class Snapshot:
        get = past.get

        async def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]:
            yield await past.range(prefix)

    file = site.context.with_suffix(".backup")
    await back_up(Snapshot(), "test", file, version="1", now_us=site.now_us())
    await _stop_servers(site)
    await restore(site.store, file, now_us=site.now_us())
    await _start_servers(site)


async def rebuild_from_bookies(site: Site) -> None:
    """Loses the site's metadata, rebuilds it from copies that its bookies make first, and restarts its servers."""
    copies = {name: MemoryCopyStore() for name in site.bookies}
    await site.clients.aclose()
    await site.brokers.pop().stop()
    for name, copy in copies.items():
        await site.bookies[name].stop()
        await (await site.start_bookie(name, copy=copy)).copy_follower.check_current()
    await _stop_servers(site)
    sources = Sources(list(copies), lambda name: CopyService(name, copies[name]), lambda _: "")
    assert (await rebuild(site.store, sources, Options(has_servers=False), now_us=site.now_us())).is_exact
    await _start_servers(site)


async def roll_back(site: Site, past: MemoryStore) -> None:
    """Restarts the site with the unchanged records of the snapshot `past`, as a copy of its disks would have them.

    The bookies keep the ledgers that were created since, so the counter of ledger ids is not rolled back.
    """
    counter = (await site.store.range(site.keyspace.counter("ledger"))).items
    await _stop_servers(site)
    for item in (*(await past.range("/")).items, *counter):
        if not item.lease_id:
            await site.store.txn([], [Put(item.key, item.value)])
    await _start_servers(site)
