"""An application that sends scheduled messages. Each confirmed message must enter its topic once, despite all faults.

No message may enter the topic before its due time, apart from differences between brokers' clocks. At the end all
brokers shut down cleanly, so that no shard has an owner. The remaining messages must then be delivered although no
client uses the topic that holds them.

Messages with the same key and due time must keep their order. `WITH=ordered-reminders` sends many of those.
"""

import asyncio
import random
import time
from collections import Counter
from datetime import UTC, datetime, timedelta

from simulation.loop import Process
from simulation.world import World

from magnetar.client import EARLIEST, LATEST, MagnetarError, Message, Producer
from magnetar.client.client import Client
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.shard.scheduling import finished_messages

REMINDERS = "public/default/reminders"
PAUSE_S = 0.3
ROUNDING_S = 1e-5
AHEAD_S = (0.1, 1.0, 5.0, 20.0)
"""Due times of messages, from when they are sent."""
FAR_S = (601.0, 3 * 3600.0)
"""In half of the seeds, too: these are read several times, and their shard becomes idle. A day passes at the end."""


class Scheduling:
    """Works until it is stopped."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = random.Random(f"scheduling {seed}")
        self._stopping = False
        self._ahead_s = AHEAD_S + (FAR_S if self._rng.random() < 0.5 else ())
        self._due: dict[bytes, float] = {}
        self._confirmed: set[bytes] = set()
        self._process = world.client_process("scheduling")
        self._task = world.spawn(self._process, self._run(), "scheduling")

    async def _run(self) -> None:
        await raise_level(self._world.metadata.store, self._world.keyspace, NEWEST_LEVEL)
        async with self._world.client(self._process) as client:
            while not self._stopping:
                try:
                    async with client.producer(REMINDERS) as producer:
                        while not self._stopping:
                            payload = str(len(self._due)).encode()
                            await self._send(client, producer, payload)
                            self._confirmed.add(payload)
                            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
                except MagnetarError as error:
                    self._world.transcript.note("scheduling failed:", type(error).__name__, str(error))
                    await asyncio.sleep(PAUSE_S)

    async def _send(self, client: Client, producer: Producer, payload: bytes) -> None:
        ahead = timedelta(seconds=self._rng.choice(self._ahead_s))
        self._due[payload] = time.time() + ahead.total_seconds()
        await producer.send(payload, key=f"k{self._rng.randrange(5)}", deliver_after=ahead)

    async def finish(self, healed_s: float) -> str:
        """What is wrong when faults are over; "" if each message is there once."""
        self._stopping = True
        if self._process.alive:
            await asyncio.wait({self._task}, timeout=healed_s)
        await self._restart_brokers()
        spread_s = self._world.clock_spread_s()
        if spread_s or self._ahead_s != AHEAD_S:
            self._world.pass_a_day()
        reader = self._world.client_process("scheduled reader")
        reading = self._world.spawn(reader, self._read(reader, spread_s), "read what was scheduled")
        done, _ = await asyncio.wait({reading}, timeout=healed_s)
        if not done:
            return f"schedule: not all of {len(self._confirmed)} messages entered their topic within {healed_s} s"
        return reading.result()

    async def _restart_brokers(self) -> None:
        brokers = self._world.brokers()
        await asyncio.gather(*(self._world.stop(name) for name in brokers))
        for name in brokers:
            self._world.start_host(name)

    async def _read(self, reader: Process, spread_s: float) -> str:
        if self._process.alive:
            await self._task
        found: list[Message] = []
        async with self._world.client(reader) as client:
            while self._confirmed - {message.payload for message in found}:
                await asyncio.sleep(1.0)
                found = await self._all(client)
            if self._confirmed:
                await asyncio.sleep(max(AHEAD_S))  # A second copy may be on its way.
                found = await self._all(client)
        self._world.transcript.note("scheduled", len(self._confirmed), "messages")
        for message in found:
            if (early_s := self._due[message.payload] - message.publish_time.timestamp()) > spread_s + ROUNDING_S:
                return f"schedule: published {early_s:.3f} s before its time: {message.payload!r}"
        twice = sorted(payload for payload, times in Counter(one.payload for one in found).items() if times > 1)
        return f"schedule: published more than once: {twice}" if twice else self._reordered(found)

    def _reordered(self, found: list[Message]) -> str:
        last: dict[tuple[object, float], int] = {}
        for message in (one for one in found if one.payload in self._confirmed):
            group, number = (message.key, self._due[message.payload]), int(message.payload)
            if number < last.get(group, 0):
                return f"schedule: message {last[group]} overtook message {number}, which has its key and due time"
            last[group] = number
        return ""

    async def _all(self, client: Client) -> list[Message]:
        async with client.reader(REMINDERS, start=EARLIEST, stop=LATEST) as reader:
            return [message async for message in reader]


class OrderedScheduling(Scheduling):
    """Gives many messages the same key and due time, while the schedule is rewritten and split."""

    def __init__(self, world: World, seed: int) -> None:
        finished_messages.SPARSE, finished_messages.SPARSE_BYTES_MIN = 1, 0
        super().__init__(world, seed)

    async def _send(self, client: Client, producer: Producer, payload: bytes) -> None:
        step_s = self._rng.choice([1, 16])
        due_s = self._due[payload] = (time.time() // step_s + 1) * step_s
        await producer.send(payload, key=f"k{self._rng.randrange(2)}", deliver_at=datetime.fromtimestamp(due_s, UTC))
        if self._rng.random() < 0.03:
            shards = (await client.admin.topics.describe(f"{REMINDERS}.later", open_only=True)).shards
            await client.admin.topics.split(f"{REMINDERS}.later", self._rng.choice(shards).shard)
