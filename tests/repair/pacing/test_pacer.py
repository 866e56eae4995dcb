"""Real bookies copy a ledger beside a producer, through a slow disk or a narrow link, in simulated time."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
from simulation.loop import SimulatedLoop

from magnetar.ledger.pacing import write_latency
from magnetar.ledger.pacing.controller import FLOOR, UNLIMITED
from magnetar.ledger.pacing.pacer import Work
from magnetar.ledger.pacing.traffic_reports import TrafficReports
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddStatus, ReadGroup
from magnetar.metadata.model.records import CopyReason, RepairSettings
from magnetar.wire.envelope import encode
from testing.bookie_cluster import Connection
from testing.repair_world import RepairWorld, closed_ledger

ENTRY_BYTES, ENTRIES = 50_000, 2000
LEDGER = replace(closed_ledger(5, 1, (0, ("a",))), last_entry=ENTRIES - 1, length=ENTRIES * ENTRY_BYTES)
FSYNC_S = 0.004


class Device:
    """A disk or link that transfers one piece at a time."""

    def __init__(self, bytes_per_s: float, fixed_s: float = 0.0) -> None:
        self._bytes_per_s, self._fixed_s, self._lock = bytes_per_s, fixed_s, asyncio.Lock()

    async def transfer(self, size_bytes: int) -> None:
        async with self._lock:
            await asyncio.sleep(self._fixed_s + size_bytes / self._bytes_per_s)


class Site:
    """The bookies a and d, and a broker whose producer writes to d. The disk and the link are those of d."""

    def __init__(self, world: RepairWorld, disk_bytes_per_s: float, link_bytes_per_s: float) -> None:
        self.world, self.now = world, asyncio.get_running_loop().time
        self.disk, self.link = Device(disk_bytes_per_s, FSYNC_S), Device(link_bytes_per_s)
        self.reports = TrafficReports(world.directory, lambda: round(self.now() * 1e6))
        self.latencies: list[float] = []
        self.limits: set[str] = set()
        self.tasks: list[asyncio.Task[None]] = []

    async def produce(self) -> None:
        for entry_id in count():
            began = self.now()
            await self.link.transfer(1000)
            entries = (encode(9, entry_id, entry_id - 1, entry_id + 1, b"x"),)
            assert (await self.world.local("d").add(AddGroup(9, 1, b"t", entries))).status is AddStatus.OK
            self.latencies.append(self.now() - began)
            self.reports.latency.observe(self.latencies[-1], self.now())
            await asyncio.sleep(0.013)

    async def start_producer(self) -> None:
        self.tasks.append(asyncio.create_task(self.produce()))
        await asyncio.sleep(5)
        self.latencies.clear()

    async def copy(self) -> float:
        """Copies the ledger to d, and returns the rate."""
        entries = envelopes()
        for start in range(0, ENTRIES, 20):
            await self.world.add("a", LEDGER, entries[start : start + 20])
        await self.world.put_record(LEDGER)
        await asyncio.sleep(1)
        began = self.now()
        await self.world.put_task(5, "a", "d")
        while await self.world.tasks():
            await asyncio.sleep(0.05)
            self.limits.add(self.reports.paces["d"].limit if "d" in self.reports.paces else "")
        assert (await self.world.record(5)).bookies() == {"d"}
        return LEDGER.length / (self.now() - began)

    def slow_share(self) -> float:
        return sum(latency > 2.05 * FSYNC_S for latency in self.latencies) / len(self.latencies)


def envelopes() -> list[bytes]:
    body = bytes(ENTRY_BYTES)
    return [encode(5, number, number - 1, (number + 1) * ENTRY_BYTES, body) for number in range(ENTRIES)]


@pytest.fixture
def simulate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def run(body: Callable[[Site], Awaitable[None]], *, disk: float = 1e10, link: float = 1e10) -> None:
        async def main() -> None:
            async with RepairWorld(tmp_path) as world:
                await world.start("ad")
                site = Site(world, disk, link)
                store, read = world.entries["d"], Connection.read
                commit = store.commit

                async def slow_commit(writes) -> None:
                    await site.disk.transfer(sum(len(data) for _, _, data in writes.entries))
                    await commit(writes)

                async def narrow_read(connection: Connection, group: ReadGroup):
                    result = await read(connection, group)
                    await site.link.transfer(sum(len(one.entry or b"") for one in result.responses))
                    return result

                monkeypatch.setattr(store, "commit", slow_commit)
                monkeypatch.setattr(Connection, "read", narrow_read)
                world.bookies["d"].pacer.brokers = lambda: ["broker"]
                site.tasks.append(asyncio.create_task(site.reports.run("broker")))
                await asyncio.sleep(0.1)
                try:
                    await body(site)
                finally:
                    for task in site.tasks:
                        task.cancel()
                    await asyncio.gather(*site.tasks, return_exceptions=True)

        errors: list[object] = []
        SimulatedLoop("1", errors.append).run(main())
        assert not errors

    return run


@pytest.mark.slow
@pytest.mark.parametrize("narrow", ["disk", "link"])
@pytest.mark.parametrize(("margin_s", "rate_max"), [(write_latency.SLOW_MARGIN_S, 4 * FLOOR), (0.003, 2 * FLOOR)])
def test_a_copy_gives_way_to_a_producer_on_a_slow_disk_or_a_narrow_link(
    simulate, monkeypatch, narrow: str, margin_s: float, rate_max: float
) -> None:
    monkeypatch.setattr(write_latency, "SLOW_MARGIN_S", margin_s)

    async def body(site: Site) -> None:
        await site.start_producer()
        assert 0.95 * FLOOR < await site.copy() < rate_max
        assert sorted(site.latencies)[len(site.latencies) * 9 // 10] < 2 * FSYNC_S + 0.015
        assert "clients" in site.limits

    simulate(body, **{narrow: 50e6})


@pytest.mark.slow
@pytest.mark.parametrize("narrow", ["disk", "link"])
def test_without_a_producer_a_copy_uses_the_whole_disk_or_link(simulate, narrow: str) -> None:
    async def body(site: Site) -> None:
        assert await site.copy() > 0.8 * 50e6
        assert site.limits - {""} == {"capacity"}

    simulate(body, **{narrow: 50e6})


@pytest.mark.slow
def test_on_fast_hardware_a_copy_is_fast_beside_a_producer(simulate) -> None:
    async def body(site: Site) -> None:
        await site.start_producer()
        assert await site.copy() > 8 * FLOOR
        assert site.slow_share() <= 0.01

    simulate(body)


@pytest.mark.slow
def test_a_stored_rate_is_a_ceiling_also_below_the_floor(simulate) -> None:
    async def body(site: Site) -> None:
        await site.world.set_repair(RepairSettings(bytes_per_s=4_000_000))
        assert await site.copy() == pytest.approx(4e6, rel=0.02)
        assert "throttle" in site.limits

    simulate(body)


def test_a_broker_that_stops_reporting_means_the_floor(simulate) -> None:
    async def body(site: Site) -> None:
        pacer = site.world.bookies["d"].pacer
        with pacer.doing(Work.DRAIN):
            await asyncio.sleep(1)
            assert pacer.rate(Work.DRAIN) == UNLIMITED
            site.tasks[0].cancel()
            await asyncio.sleep(2)
            await pacer.pay(Work.DRAIN, FLOOR)
            assert (pacer.rate(Work.DRAIN), pacer.pace().limit) == (FLOOR, "unmeasured")

    simulate(body)


def test_only_the_most_urgent_work_runs_faster_than_its_floor(simulate) -> None:
    async def body(site: Site) -> None:
        bookie = site.world.bookies["d"]
        pacer = bookie.pacer
        assert bookie.space._goal().pause_factor == 0
        with pacer.doing(Work.DRAIN):
            assert [pacer.rate(work) for work in Work] == [UNLIMITED, UNLIMITED, FLOOR, FLOOR, FLOOR]
            assert bookie.space._goal().pause_factor == 3
            site.world.free_bytes["d"] = 100 << 20
            assert bookie.space._goal().pause_factor == 0, "a disk that is filling up is freed at full speed"
            with pacer.doing(Work.REPAIR):
                assert (pacer.rate(Work.DRAIN), pacer.pace().work) == (FLOOR, "repair")

    simulate(body)


def test_repair_starts_although_throttled_moves_are_running(simulate) -> None:
    async def body(site: Site) -> None:
        world = site.world
        await world.set_repair(RepairSettings(bytes_per_s=1))
        reasons = CopyReason.DRAINING, CopyReason.DRAINING, CopyReason.DRAINING, CopyReason.LOST
        for number, reason in enumerate(reasons, 1):
            await world.put_ledger(closed_ledger(number, 20, (0, ("a",))))
            await world.put_task(number, "a", "d", reason)
            await asyncio.sleep(0.1)
        assert sorted(ledger_id for ledger_id, _ in world.replicators["d"]._running) == [1, 2, 4]

    simulate(body)
