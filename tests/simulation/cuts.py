"""An operator who randomly splits shards, merges adjacent shards and isolates keys, even during faults."""

import asyncio
import random
from contextlib import suppress
from typing import Any

from grpc.aio import AioRpcError
from simulation import applications, workers
from simulation.beginnings import Beginnings
from simulation.loop import Process
from simulation.rpc import SimulatedChannel
from simulation.workload import KEPT, KEYS, TOPICS, Workload

from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.records import LayoutShard, ShardState
from magnetar.placement.peers import ADMIN_SERVICE
from magnetar.rpc.channel import error_of
from magnetar.v1 import admin_pb2, common_pb2

PAUSE_S = 1.5
CALM_PAUSE_S = 0.3
"""While nothing else goes wrong."""
CALL_S = 5.0
RESHARD_S = 0.02
"""A cut takes about twice as long: clients make calls in the midst of it, so many times."""
HURRIES = 3
AT_ONCE = 0.3
"""Share of the cuts that another one of the same topic follows at once: some messages go through both."""
BESIDE = 0.2
"""Share of those beside which the same topic is cut elsewhere."""
RESPONSE_S = 0.01
DEAF = 0.5
"""Share of the cuts beside which connections of clients break, and of the connections that do."""
RESTARTED = 0.5
"""Share of the cuts beside which an application is killed that then sends its last messages again."""
SILENT = 0.25
"""Share of the cuts after which the store is silent, up to so long."""
SILENT_S = 1.5
TRIES = 4
"""Of one request, with the same mark."""
OPEN_SHARDS_MAX = 5
"""Of a topic: with more of them, shards are merged."""
MERGED = 0.4
"""Share of the cuts that merge, if there are neighbours."""
FINAL = (common_pb2.ERROR_REASON_REFUSED, common_pb2.ERROR_REASON_INVALID_ARGUMENT)


class Cuts:
    """Works until it is stopped. `shards`: all known ones, for others who move them; children are added."""

    def __init__(
        self, workload: Workload, shards: list[int], beginnings: Beginnings, seed: int, *, is_calm: bool
    ) -> None:
        world = workload.world
        self._workload = workload
        self._world = world
        self._shards = shards
        self._beginnings = beginnings
        self._rng = random.Random(f"cuts {seed}")
        self._restarts = random.Random(f"restarts {seed}")
        self._pause_s = CALM_PAUSE_S if is_calm else PAUSE_S
        self._stopping = False
        applications.add_to(workload)
        if is_calm:
            applications.add_resharding(workload)
        self._process = Process("cutter")
        self.task = world.spawn(self._process, self._run(), "cuts")
        self.made = 0

    async def stop(self) -> None:
        self._stopping = True
        await self.task
        await self._beginnings.stop()

    async def _run(self) -> None:
        topics = [KEPT, *TOPICS, *([workers.TOPIC, workers.DEAD] if self._workload.chores is not None else [])]
        topic, is_made = KEPT, False
        while not self._stopping:
            if not is_made or self._rng.random() >= AT_ONCE:
                await asyncio.sleep(self._rng.expovariate(1 / self._pause_s))
                topic = self._rng.choice(topics)
            beside = self._rng.random() < BESIDE
            is_made = any(await asyncio.gather(*(self._cut(topic) for _ in range(1 + beside))))

    async def _cut(self, topic: str) -> bool:
        shards = await self._open_shards(topic)
        merges = self._rng.random() < MERGED or len(shards) >= OPEN_SHARDS_MAX
        cut = await (self._merge(topic, shards) if merges and len(shards) > 1 else self._split(topic, shards))
        if cut is None:
            return False
        self.made += 1
        self._shards += [child.shard_id for child in cut.children]
        return True

    async def _open_shards(self, topic: str) -> list[LayoutShard]:
        found = await self._world.metadata.store.get(self._world.keyspace.topic(topic))
        assert found is not None
        shards = [shard for shard in decode_topic(found.value).shards if shard.state is ShardState.OPEN]
        return sorted(shards, key=lambda shard: shard.first_slot)

    async def _split(self, topic: str, shards: list[LayoutShard]) -> admin_pb2.CutDescription | None:
        rng, shard = self._rng, self._rng.choice(shards)
        request = admin_pb2.SplitShardRequest(topic=topic, shard_id=shard.shard_id, mark=rng.randbytes(16))
        roll = rng.random()
        if roll < 0.4 and shard.first_slot < shard.last_slot:
            request.at_slots.append(rng.randint(shard.first_slot + 1, shard.last_slot))
        elif roll < 0.7:
            request.parts = rng.choice([2, 2, 3, 4])
        else:
            request.key = f"k{rng.randrange(KEYS)}"  # Mostly of another shard: then it is refused.
        response = await self._asked("SplitShard", request)
        return None if response is None else admin_pb2.SplitShardResponse.FromString(response).cut

    async def _merge(self, topic: str, shards: list[LayoutShard]) -> admin_pb2.CutDescription | None:
        first = self._rng.randrange(len(shards) - 1)
        some = shards[first : first + self._rng.randint(2, 4)]
        request = admin_pb2.MergeShardsRequest(
            topic=topic, shard_ids=[shard.shard_id for shard in some], mark=self._rng.randbytes(16)
        )
        response = await self._asked("MergeShards", request)
        return None if response is None else admin_pb2.MergeShardsResponse.FromString(response).cut

    async def _disturb(self) -> None:
        """Clients make calls in the midst of a cut, and some do not hear the answers."""
        for _ in range(HURRIES):
            await asyncio.sleep(self._rng.random() * RESHARD_S)
            self._workload.hurry()
        await asyncio.sleep(self._rng.random() * RESPONSE_S)
        if self._rng.random() < DEAF:
            world = self._world
            for one, other in world.network.connected():
                if {one, other} & world.clients.keys() and self._rng.random() < DEAF:
                    world.network.lose(one, other)

    async def _restart(self) -> None:
        """Some of its messages wait for the new shards, while others were stored in their neighbours."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CALL_S):
                await self._world.moments.next("state", applied=False)
            await asyncio.sleep(self._restarts.random() * RESPONSE_S)
            self._world.kill_client(applications.REPEATING)

    async def _silence_store(self) -> None:
        """The broker that makes the cut hears that it was applied, and then reaches the metadata store no more for a
        while: the new shards are served by what it knew before."""
        world, rng = self._world, self._rng
        if rng.random() < SILENT:
            with suppress(TimeoutError):
                async with asyncio.timeout(CALL_S):
                    broker = await world.moments.next("state", applied=True)
                if self._stopping:
                    return
                world.network.cut(broker, world.metadata.process.name)
                await asyncio.sleep(rng.random() * SILENT_S)
                world.network.heal(broker, world.metadata.process.name)

    async def _asked(self, method: str, request: Any) -> bytes | None:
        """The answer of a broker; None if it was refused, or if none came: then the cut may be made all the same."""
        self._world.spawn(self._process, self._disturb(), "disturbance")
        self._world.spawn(self._process, self._silence_store(), "silence")
        if request.topic == KEPT:
            self._beginnings.beside_cut()
            if self._restarts.random() < RESTARTED:
                self._world.spawn(self._process, self._restart(), "restart")
        for _ in range(TRIES):
            address = self._world.address(self._rng.choice(self._world.brokers()))
            channel = SimulatedChannel(self._world.network, self._process, self._world.listeners, address)
            try:
                response = await channel.unary_unary(ADMIN_SERVICE + method)(
                    request.SerializeToString(), timeout=CALL_S
                )
            except AioRpcError as error:
                self._world.transcript.note("cutter", method, "failed:", error.details())
                refused = error_of(error)
                if refused is not None and refused.reason in FINAL:
                    return None
            else:
                self._world.transcript.note("cutter", method, "made", request)
                return bytes(response)
        return None
