"""Three hosts have two bookies each, and become slow, are cut off and are lost as a whole.

During the faults, applications publish, and whole hosts fail beside the usual faults. The drill has no other faults:

1. While a host is slow, cordoned or nearly full, every new fragment spans all three hosts.
2. That host is lost, and one of the other two is slow. Every entry is confirmed on both.
3. The faster of the two is lost as well. Publishing continues on one host, and the brokers report that.
4. The last host alone has every message that was confirmed during the drill.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import NoReturn

from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client, MagnetarError
from magnetar.metadata.model.records import LedgerRecord

HOSTS = ("a", "a", "b", "b", "c", "c")
UNDER_FAULTS, DRILLED = "faults", "drill"
SLOW_SYNC_S = 0.6
EPISODE_S = 14.0
"""This is enough time for a broker to notice a slow or nearly full bookie, and to begin another segment."""
SEGMENT_S = 4.0
NEARLY_FULL = 0.92


class SpreadChecks:
    """Follows the ledgers that begin after it was created. It has the methods of `StrictRacks`."""

    def __init__(self, fail: Callable[[str], NoReturn], host_of: dict[str, str], older: Iterable[LedgerRecord]) -> None:
        self.hosts_up = 3
        self._fail, self._host_of = fail, host_of
        self._older = {record.ledger_id for record in older}
        self._stored: dict[tuple[int, int], set[str]] = defaultdict(set)

    def acknowledged(self, bookie: str, ledger_id: int, entries: Iterable[int]) -> None:
        for entry in entries:
            self._stored[ledger_id, entry].add(self._host_of[bookie])

    def confirmed(self, ledger_id: int, last_entry: int) -> None:
        hosts = self._stored.get((ledger_id, last_entry))
        if hosts and len(hosts) < min(2, self.hosts_up):
            self._fail(f"hosts: an entry was confirmed on one host: {ledger_id}:{last_entry} {hosts}")

    def written(self, record: LedgerRecord) -> None:
        hosts = {self._host_of.get(name) for name in record.fragments[-1].bookies}
        if record.ledger_id not in self._older and self.hosts_up == 3 and len(hosts) < 3:
            self._fail(f"hosts: one host holds an ack quorum although three are writable: {record.fragments}")


class Hosts(Feature):
    name = "hosts"
    calls = 120

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, bookies=len(HOSTS), hosts=HOSTS, segment_s=SEGMENT_S, has_ensembles=True)

    def attach(self) -> None:
        self._world = self.run.world
        self.run.site.spare("full disk", "lose disk", "jump clock")
        self._confirmed: dict[str, set[int]] = {UNDER_FAULTS: set(), DRILLED: set()}
        self._numbers = count()
        self._is_over = False

    def actors(self, site: Site) -> list[Life]:
        return [self._publish_under_faults] * 2

    async def prepare(self) -> None:
        async def create(client: Client) -> None:
            for topic in self._confirmed:
                await client.admin.topics.create(topic, shards=2)
                await client.admin.topics.policy(topic, retention=3650 * 86_400)

        await self.run.site.call(create)

    async def _publish_under_faults(self, actor: Actor, client: Client) -> None:
        await self._publish(UNDER_FAULTS, actor.take, client)

    async def _publish(self, topic: str, continues: Callable[[], object], client: Client) -> None:
        with suppress(MagnetarError):
            async with client.producer(topic) as producer:
                while continues():
                    number = next(self._numbers)
                    await producer.send(str(number).encode(), key=str(number))
                    self._confirmed[topic].add(number)
                    await asyncio.sleep(self.rng.uniform(0, 0.6))

    def _on(self, host: str) -> list[str]:
        return [name for name, its in self._world.host_of.items() if its == host]

    def _set_disks(self, host: str, **facts: float) -> None:
        self.run.note("the disks of host", host, "have", facts)
        for name in self._on(host):
            for fact, value in facts.items():
                setattr(self._world.disks[name], fact, value)

    def _lose(self, host: str) -> None:
        self.run.note("host", host, "is lost")
        for name in self._on(host):
            self._world.kill(name)

    def _bring_back(self, host: str) -> None:
        self._set_disks(host, added_sync_s=0.0)
        for name in self._on(host):
            self._world.start_host(name)
            for broker in self._world.brokers():
                self._world.network.unblock(broker, name)

    # --- under faults ---

    async def start(self) -> None:
        self._tasks = [asyncio.create_task(self._disturb(host)) for host in self.rng.sample("abc", 2)]

    async def _disturb(self, host: str) -> None:
        while not self._is_over:
            await asyncio.sleep(self.rng.uniform(0, EPISODE_S / 2))
            match self.rng.choice(["slow", "hung", "cut off", "lost"]):
                case "lost":
                    self._lose(host)
                case "cut off":
                    for name in self._on(host):
                        for broker in self._world.brokers():
                            self._world.network.block(broker, name)
                case kind:
                    self._set_disks(host, added_sync_s=SLOW_SYNC_S if kind == "slow" else 6.0)
            await asyncio.sleep(self.rng.uniform(0, EPISODE_S))
            self._bring_back(host)

    def heal(self) -> None:
        self._is_over = True

    async def stop(self) -> None:
        for task in self._tasks:
            await self.run.finish(task, "the faults of whole hosts")

    async def verify(self) -> None:
        await self.run.site.call(partial(self._read, UNDER_FAULTS))

    async def _read(self, topic: str, client: Client) -> None:
        async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
            stored = {int(message.payload) async for message in reader}
        if lost := self._confirmed[topic] - stored:
            self.fail(f"lost: {topic} lacks {len(lost)} confirmed messages, such as {min(lost)}")

    # --- the drill ---

    async def drill(self) -> None:
        world, site = self._world, self.run.site
        await site.restart_brokers()  # They forget which bookies have failed.
        await asyncio.sleep(EPISODE_S)
        checks = world.boundaries.strict = SpreadChecks(self.fail, world.host_of, world.boundaries.ledgers())
        first, second, last = self.rng.sample("abc", 3)
        publish = partial(self._publish, DRILLED, lambda: checks.hosts_up)
        traffic = asyncio.create_task(site.call(publish, timeout_s=3600))

        await self._avoid(first)
        checks.hosts_up = 2
        self._lose(first)
        self._set_disks(last, added_sync_s=SLOW_SYNC_S)
        await asyncio.sleep(EPISODE_S)

        reported, confirmed = self._reports(), len(self._confirmed[DRILLED])
        checks.hosts_up = 1
        self._lose(second)
        await asyncio.sleep(EPISODE_S)
        if len(self._confirmed[DRILLED]) < confirmed + 3 or self._reports() == reported:
            self.fail("hosts: the brokers did not continue on the last host, or did not report that")
        checks.hosts_up = 0
        await traffic
        await site.call(partial(self._read, DRILLED))
        for host in "abc":
            self._bring_back(host)

    async def _avoid(self, host: str) -> None:
        """Gives the brokers each reason to prefer the other hosts."""
        self._set_disks(host, added_sync_s=SLOW_SYNC_S)
        await asyncio.sleep(EPISODE_S)
        self._set_disks(host, added_sync_s=0.0, used_share=NEARLY_FULL)
        for name in self._on(host):
            await self.run.site.call(lambda client, name=name: client.admin.bookies.cordon(name))
        await asyncio.sleep(EPISODE_S)

    def _reports(self) -> float:
        return self._world.counted("magnetar_ledger_reports_total", kind="one_host")

    @property
    def facts(self) -> str:
        return f"messages={sum(map(len, self._confirmed.values()))} one_host={self._reports():g}"
