"""Brokers end their open ledgers to leave saturated, slow and cordoned bookies. See `ledger/ensembles/current.py`.

This feature can be added to `shared` and its features, and to `core`. Four bookies start, and two join later. During
the faults, disks are slow or have little bandwidth for a while, and an operator cordons bookies. A topic of this
feature gets enough traffic to saturate such disks, so the ledgers of the other topics move as well.

The drill has no other faults, and adds these rules to those of the workload:

1. Brokers move ledgers for each `MoveReason` except filling disks, which `tests/ledger/ensembles` covers.
2. Soon after a cordon, the feature's topic has no open segment on that bookie.
3. Nothing moves if the only other bookie is one that the brokers cannot reach.
4. The feature's topic has each confirmed message once, and in the order of its key.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from simulation.feature import Feature
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client, MagnetarError, Producer
from magnetar.ledger.ensembles.current import MoveReason
from magnetar.metadata.model.records import LedgerPurpose, LedgerState

TOPIC, SUBSCRIPTION = "bulk", "stream"
SHARDS = 4
KEYS = 16
BOOKIES, FIRST_BOOKIES = 6, 4
RACKS = ("r1", "r2", "r3") * 2
LIGHT_KEYS, LIGHT_PAUSE_S = 3, 1.0
HEAVY_BYTES = 16 << 10
BYTES_PER_S = 200_000
"""With this bandwidth, a commit with one heavy message of each key takes about a second."""
SLOW_SYNC_S = 0.6
SEGMENT_S_MAX = 10.0
FAULTS_S = 25.0
PAUSE_S = 2.0
EPISODE_S = 12.0
"""This is enough time for a broker to notice a slow or saturated bookie."""
QUIET_S = 6.0
ATTEMPTS = 5
"""A step of the drill is repeated if the ledgers ended for another reason before they could be moved."""


class Ensembles(Feature):
    name = "ensembles"
    share = 0.1
    calls = 200

    def shape(self, shape: Shape) -> Shape:
        racks = RACKS if shape.is_strict or self.rng.random() < 0.5 else ()
        shape = replace(shape, bookies=BOOKIES, racks=racks, write_quorum=3, ack_quorum=2, has_ensembles=True)
        segment_bytes = self.rng.choice([shape.segment_bytes, 1 << 20])
        return replace(shape, segment_bytes=segment_bytes, segment_s=min(shape.segment_s, SEGMENT_S_MAX))

    def attach(self) -> None:
        world = self._world = self.run.world
        self._joining = {name: world.hosts.pop(name) for name in world.bookies()[FIRST_BOOKIES:]}
        self.run.faults_s = min(self.run.faults_s, FAULTS_S)
        self._confirmed: set[tuple[str, int]] = set()
        self._numbers = count()
        self._is_heavy = self._is_over = False
        self._under_faults: Counter[str] = Counter()
        self._in_all: Counter[str] = Counter()

    async def prepare(self) -> None:
        async def create(client: Client) -> None:
            await client.admin.topics.create(TOPIC, shards=SHARDS)
            await client.admin.topics.policy(TOPIC, retention=3650 * 86_400)
            await client.admin.subscriptions.create(TOPIC, SUBSCRIPTION, type="stream", start=EARLIEST)

        await self.run.site.call(create)

    # --- the traffic ---

    @asynccontextmanager
    async def _traffic(self) -> AsyncIterator[None]:
        self._is_sending = True
        task = asyncio.create_task(self._order(self._send_and_consume))
        yield
        self._is_sending = False
        await task

    async def _order(self, work: Callable[[Client], Awaitable[Any]]) -> None:
        with suppress(MagnetarError):  # The faults may prevent it.
            await self.run.site.call(work, timeout_s=3600)

    async def _send_and_consume(self, client: Client) -> None:
        async with (
            client.producer(TOPIC, compression="none") as producer,
            client.stream_consumer(TOPIC, subscription=SUBSCRIPTION) as consumer,
        ):
            sending = asyncio.gather(*(self._send(producer, number) for number in range(KEYS)))
            while not sending.done():
                for message in await consumer.receive_batch(100, timeout=LIGHT_PAUSE_S):
                    consumer.ack(message)
                await asyncio.sleep(LIGHT_PAUSE_S)
            await sending

    async def _send(self, producer: Producer, key_number: int) -> None:
        key = f"key{key_number}"
        while self._is_sending:
            size = HEAVY_BYTES if self._is_heavy else 0
            if size or key_number < LIGHT_KEYS:
                number = next(self._numbers)
                with suppress(MagnetarError):
                    await producer.send(f"{number}".encode().ljust(size), key=key)
                    self._confirmed.add((key, number))
            await asyncio.sleep(0.05 if size else LIGHT_PAUSE_S)

    # --- the episodes ---

    def _in_use(self) -> list[str]:
        """Returns the bookies to which the brokers write messages."""
        brokers = filter(None, (self._world.hosts[name].running for name in self._world.brokers()))
        return sorted({name for one in brokers for name in one.ensembles.core.own}) or self._world.bookies()

    def _moves(self) -> Counter[str]:
        counted = partial(self._world.counted, "magnetar_ledger_moves_total")
        return Counter({reason.value: counted(reason=reason.value) for reason in MoveReason})

    def _join(self) -> None:
        while self._joining:
            name, self._world.hosts[name] = self._joining.popitem()
            self._world.start_host(name)

    @asynccontextmanager
    async def _saturated(self) -> AsyncIterator[None]:
        self.run.note("the disks have little bandwidth")
        self._set_heavy(True)
        yield
        self._set_heavy(False)

    def _set_heavy(self, is_heavy: bool) -> None:
        self._is_heavy = is_heavy
        for disk in self._world.disks.values():
            disk.bytes_per_s = BYTES_PER_S if is_heavy else 0

    @asynccontextmanager
    async def _slow(self) -> AsyncIterator[None]:
        name = self.rng.choice(self._replaceable())
        self.run.note("the disk of", name, "is slow")
        self._world.disks[name].added_sync_s = SLOW_SYNC_S
        yield
        self._world.disks[name].added_sync_s = 0.0

    def _replaceable(self) -> list[str]:
        """Returns the bookies in use that are not alone in their racks."""
        racks = Counter(self._world.racks.get(name) for name in self._world.bookies())
        return [name for name in self._in_use() if racks[self._world.racks.get(name)] > 1] or self._in_use()

    @asynccontextmanager
    async def _cordoned(self, names: Collection[str] = ()) -> AsyncIterator[Collection[str]]:
        names = names or [self.rng.choice(self._in_use())]
        self.run.note("operator cordons", *names)
        for name in names:
            await self._order(lambda client, name=name: client.admin.bookies.cordon(name))
        yield names
        for name in names:
            await self._order(lambda client, name=name: client.admin.bookies.uncordon(name))

    # --- under faults ---

    async def start(self) -> None:
        self._task = asyncio.create_task(self._disturb())

    async def _disturb(self) -> None:
        joining = self._world.loop.call_later(self.rng.uniform(0, FAULTS_S / 2), self._join)
        async with self._traffic():
            await asyncio.gather(*map(self._repeat, (self._saturated, self._slow, self._cordoned)))
        joining.cancel()
        self._join()

    async def _repeat(self, episode: Callable[[], Any]) -> None:
        pause_s = PAUSE_S
        while await self._lasts(self.rng.expovariate(1 / pause_s)):
            async with episode():
                await self._lasts(self.rng.uniform(0.3, 1.0) * EPISODE_S)
            pause_s = PAUSE_S if episode == self._cordoned else EPISODE_S

    async def _lasts(self, seconds: float) -> bool:
        """Waits, and returns whether the faults still last."""
        await self._within(seconds, lambda: self._is_over)
        return not self._is_over

    async def _within(self, seconds: float, holds: Callable[[], Any]) -> bool:
        deadline = self.run.now() + seconds
        while not holds() and self.run.now() < deadline:  # noqa: ASYNC110  # Waiting costs nothing.
            await asyncio.sleep(0.25)
        return bool(holds())

    def heal(self) -> None:
        self._is_over = True
        self._under_faults = self._moves()

    async def stop(self) -> None:
        await self.run.finish(self._task, "the traffic and the cordons")
        await self.run.site.until(partial(self.run.site.call, self._uncordon_all))

    async def _uncordon_all(self, client: Client) -> str:
        try:
            for name in self._world.bookies():
                await client.admin.bookies.uncordon(name)
        except MagnetarError as error:
            return str(error)
        return ""

    # --- the drill ---

    async def drill(self) -> None:
        await self.run.site.restart_brokers()  # They forget their widths, and which bookies were slow.
        async with self._traffic():
            await asyncio.sleep(PAUSE_S)
            await self._provoke(MoveReason.CORDONED, self._leave_cordoned)
            await self._provoke(MoveReason.FOLLOWING, self._leave_cursors_behind)
            await self._keep_cordoned()
            await self._provoke(MoveReason.SATURATED, partial(self._wait_during, self._saturated))
            await self._provoke(MoveReason.SLOW, partial(self._wait_during, self._slow))
        self._in_all = self._moves()
        await self.run.site.call(self._read)

    async def _provoke(self, reason: MoveReason, step: Callable[[Callable[[], bool]], Awaitable[None]]) -> None:
        before = self._moves()[reason]

        def has_moved() -> bool:
            return self._moves()[reason] > before

        for _ in range(ATTEMPTS):
            await step(has_moved)
            if has_moved():
                return
        self.fail(f"placement: no ledger was moved with the reason {reason.value}")

    async def _wait_during(self, episode: Callable[[], Any], has_moved: Callable[[], bool]) -> None:
        async with episode():
            await self._within(2 * EPISODE_S, has_moved)

    async def _open_members(self) -> set[str]:
        ids = {one.ledger for one in await self.run.site.call(lambda client: client.admin.ledgers.list(TOPIC))}
        ledgers = (one for one in self._world.boundaries.ledgers() if one.ledger_id in ids)
        segments = (one for one in ledgers if one.state is LedgerState.OPEN and one.purpose is LedgerPurpose.DATA)
        return {name for one in segments for name in one.fragments[-1].bookies}

    async def _leave_cordoned(self, _has_moved: Callable[[], bool]) -> None:
        async with self._cordoned() as names:
            await asyncio.sleep(QUIET_S)
            if (await self._open_members()).intersection(names):
                self.fail(f"placement: an open segment is still on a cordoned bookie: {names}")

    async def _leave_cursors_behind(self, has_moved: Callable[[], bool]) -> None:
        """The next segments return to the bookie whose cordon has ended, and the cursor ledgers must follow."""
        if not await self._within(SEGMENT_S_MAX + PAUSE_S, has_moved):
            await self._leave_cordoned(has_moved)

    async def _keep_cordoned(self) -> None:
        """Only two bookies are both reachable and not cordoned, so each ledger needs one of the cordoned ones."""
        world = self._world
        cut_off, *cordoned = world.bookies()[2:]
        for broker in world.brokers():
            world.network.block(broker, cut_off)
        async with self._cordoned(cordoned):
            await asyncio.sleep(2 * EPISODE_S)
            before = self._moves()[MoveReason.CORDONED]
            await asyncio.sleep(EPISODE_S)
            if moves := self._moves()[MoveReason.CORDONED] - before:
                self.fail(f"placement: {moves} more ledgers were moved, although no other bookie can be reached")
            for broker in world.brokers():
                world.network.unblock(broker, cut_off)

    async def _read(self, client: Client) -> None:
        async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
            stored = [(message.key, int(message.payload)) async for message in reader]
        if lost := self._confirmed.difference(stored):
            self.fail(f"lost: {TOPIC} lacks {len(lost)} confirmed messages, such as {min(lost)}")
        if len(set(stored)) < len(stored):
            self.fail(f"duplicate: {TOPIC} has a message twice: {Counter(stored).most_common(1)}")
        confirmed = sorted((one for one in stored if one in self._confirmed), key=lambda one: one[0])
        if confirmed != sorted(confirmed):
            self.fail(f"order: the messages of a key of {TOPIC} are not in the order in which they were confirmed")

    @property
    def facts(self) -> str:
        """Shows the moves for each reason: those under faults, and those in all."""
        moves = " ".join(f"{name}={self._under_faults[name]}/{total}" for name, total in self._in_all.items())
        return f"bulk={len(self._confirmed)} {moves}"
