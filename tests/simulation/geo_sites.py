"""Two simulated clusters, and the commands with which an operator replicates a namespace between them."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import TypeVar

from google.protobuf.message import Message
from simulation.bucket import Bucket
from simulation.engine import LOOK_S, Simulation
from simulation.geo_history import EAST, SITES, WEST, History, other
from simulation.geo_link import Link
from simulation.loop import Process
from simulation.rpc import SimulatedRpc
from simulation.world import DAY_US, World

from magnetar.client import Client
from magnetar.client._transport.broker_error import BrokerError
from magnetar.metadata.backends import history
from magnetar.metadata.model.geo_codec import decode_namespace
from magnetar.metadata.model.geo_records import GeoMode, GeoPhase
from magnetar.metadata.store import Operation, Put
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_admin_pb2 as pb
from testing.memory_entry_store import MemoryEntryStore
from testing.memory_store import MemoryStore

NAMESPACE = "public/default"
REPLICATED = "replicated-*"
"""The pattern of the replicated subscriptions. All others are local."""
CALL_S = 20.0
SWITCH_S = 20.0
OUTAGE_DAYS = 10

T = TypeVar("T")
DataCopy = tuple[MemoryStore, MemoryEntryStore, list[tuple[Bucket, dict[str, tuple[bytes, int]]]]]


class Sites:
    """The clusters `east` and `west`. East is the first primary."""

    def __init__(self, run: Simulation) -> None:
        self.named = {site.name: site for site in run.sites}
        self.worlds = {site.name: site.world for site in run.sites}
        self.fail, self.note, self.now, self.until = run.fail, run.note, run.now, run.site.until
        self.link = Link(list(self.worlds.values()), run.seed)
        self.history = History(self.now, run.fail)
        self.switches = 0
        self.refusal = ""
        """Why the last switch could not begin."""
        self._rng = random.Random(f"sites {run.seed}")
        for world in self.worlds.values():
            self._follow_record(world)

    def _follow_record(self, world: World) -> None:
        applied = world.boundaries.applied

        def following(by: str, operations: Sequence[Operation]) -> None:
            applied(by, operations)
            self._note_record(world, by, operations)

        world.boundaries.applied = following

    def _note_record(self, world: World, by: str, operations: Sequence[Operation]) -> None:
        for operation in operations:
            if isinstance(operation, Put) and operation.key == world.keyspace.geo_namespace(NAMESPACE):
                record = decode_namespace(operation.value)
                self.note(by, "stores", record)
                self.history.stored_record(world.site, record)

    @property
    def primary(self) -> str:
        return self.history.primary

    @property
    def standby(self) -> str:
        return other(self.primary)

    async def at(self, site: str, work: Callable[[Client], Awaitable[T]]) -> T:
        """Runs `work` in a new client process that no fault strikes."""
        return await self.named[site].call(work)

    async def agreed(self) -> None:
        """Waits until both clusters have the same term and no switch is running."""
        records = self.history.records

        def disagreement() -> str:
            is_agreed = len({(record.term, record.phase) for record in records.values()}) == 1
            return "" if is_agreed and len(records) == len(SITES) else f"the records disagree: {records}"

        await self.until(disagreement)

    async def long_outage(self) -> None:
        """Cuts the link, and advances the wall clocks of all servers by ten days, one day in each second."""
        self.link.cut()
        for _ in range(OUTAGE_DAYS):
            for world in self.worlds.values():
                for name in world.hosts:
                    world.jump_clock(name, DAY_US)
            await asyncio.sleep(1.0)

    # --- data directories ---

    async def copy_data(self, site: str, buckets: Sequence[Bucket] = ()) -> DataCopy:
        """Stops a cluster, copies its metadata, the disk of its bookie and its object store, and starts it again."""
        world = await self._stopped(site)
        copy = await self.snapshot(site, buckets)
        await world.start()
        return copy

    async def snapshot(self, site: str, buckets: Sequence[Bucket] = ()) -> DataCopy:
        """Copies what a cluster has made durable at this moment. The leases in the copy have expired."""
        world = self.worlds[site]
        metadata = world.metadata.store.snapshot()
        metadata._current = {key: item for key, item in metadata._current.items() if not item.lease_id}
        metadata._keys = sorted(metadata._current)
        metadata._history = history.History(metadata._history.revision, changes_max=history.HISTORY_CHANGES_MAX)
        (disk,) = world.disks.values()
        return metadata, disk.store.crash(), [(bucket, dict(bucket.objects)) for bucket in buckets]

    async def restore_data(self, site: str, copy: DataCopy) -> None:
        """Starts a cluster from a copy. The checks of its ledgers and shards end, because these move backwards."""
        world = await self._stopped(site)
        (disk,) = world.disks.values()
        world.metadata.store, disk._store, archives = copy
        for bucket, objects in archives:
            bucket.objects = objects
        world.reachable.boundaries = world.metadata.moments = world.listeners.openings = None
        world.metadata.boundaries = SimpleNamespace(applied=partial(self._note_record, world))
        self.history.has_failed_over = True
        await world.start()

    async def _stopped(self, site: str) -> World:
        world = self.worlds[site]
        for name in (*world.brokers(), *world.bookies()):
            await world.stop(name)
        await asyncio.sleep(2 * world.shape.lease_s)
        return world

    # --- commands ---

    async def command(self, site: str, method: str, request: Message) -> str:
        """Calls one broker once. Returns the error message, or an empty string."""
        try:
            await self._call(site, method, request)
        except BrokerError as refused:
            return refused.message
        return ""

    async def must(self, site: str, method: str, request: Message) -> None:
        """Repeats a command until it succeeds."""
        await self.until(lambda: self.command(site, method, request), f"liveness: {method}")

    async def _call(self, site: str, method: str, request: Message) -> None:
        world, process = self.worlds[site], Process(f"operator-{site}")
        rpc = SimulatedRpc(world.network, process, world.listeners)
        address, path = world.address(self._rng.choice(world.brokers())), f"/magnetar.v1.GeoAdminService/{method}"
        try:
            await world.spawn(process, rpc.call(address, path, request.SerializeToString(), CALL_S), method)
        except BrokerError as refused:
            self.note(process.name, method, "failed:", refused.message)
            if refused.reason == common_pb2.ERROR_REASON_UNSUPPORTED_VERSION:
                self.fail(f"crash: {method}: {refused.message}")
            raise
        self.note(process.name, method, "done")

    async def add_peer(self, site: str) -> None:
        await self.must(site, "AddPeer", pb.AddPeerRequest(name=other(site), context=f"/{other(site)}"))

    async def enable(self, mode: GeoMode) -> None:
        for site in SITES:
            await self.add_peer(site)
        await self.must(EAST, "EnableGeo", pb.EnableGeoRequest(namespace=NAMESPACE, peer=WEST, mode=mode.value))
        await self.agreed()

    async def try_switch(self, timeout_s: float) -> bool:
        """Begins a switch, and returns whether the primary has changed when the switch has ended."""
        site, records = self.primary, self.history.records
        request = pb.SwitchPrimaryRequest(namespace=NAMESPACE, to=other(site), timeout_ms=int(timeout_s * 1000))
        self.refusal = await self.command(site, "SwitchPrimary", request)
        while records[site].phase is GeoPhase.DRAINING:  # noqa: ASYNC110  # waiting costs nothing
            await asyncio.sleep(LOOK_S)
        self.switches += self.primary != site
        return self.primary != site

    async def switch(self, consume=None) -> None:
        """`consume` lets the consumers catch up, which protects a subscription that has just become replicated."""

        async def obstacle() -> str:
            if await self.try_switch(SWITCH_S):
                return ""
            if consume is not None and "are unprotected" in self.refusal:
                await consume()
            return f"no switch succeeds: {self.refusal or 'it timed out'}"

        await self.agreed()
        await self.until(obstacle)
        await self.agreed()

    async def try_failover(self, site: str, *, accept_loss: bool = False) -> str:
        self.history.has_failed_over = True
        return await self.command(site, "FailOver", pb.FailOverRequest(namespace=NAMESPACE, accept_loss=accept_loss))

    async def failover(self, site: str) -> None:
        await self.until(lambda: self.try_failover(site), "liveness: FailOver")
