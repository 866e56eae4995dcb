"""Producer applications that stress deduplication across splits and merges.

1. The first application numbers its messages, and is often killed while it sends. After a restart it slowly resends
   everything since its last checkpoint, stored or not, in the original order. One shard can therefore store low
   sequence numbers after its neighbour has stored higher ones, and child shards must deduplicate both.
2. The second sends many small batches at once, so many are in flight when their shard is split or merged. If the child
   shard allows few bytes in flight, most of the batches wait, and the child may be split or merged meanwhile.
3. The third is like the first, but splits and merges its topic's shards itself, and is killed each time. The last
   sequence number that a shard stored can then be lower than the number that it inherited from its parents, and the
   shard's own children must know both.
"""

import asyncio
import random
from contextlib import suppress

from simulation.workload import KEPT, QUIET, Actor, Producing, Workload

from magnetar.client import Batching, MagnetarError
from magnetar.client.client import Client
from magnetar.client.producer import Producer
from magnetar.shard.producers.budget import ByteBudget

REPEATING = "repeating"
DIES = 0.2
"""Share of its calls in the midst of which it does."""
CHECKPOINT = 12
"""Messages since the checkpoint before it makes a new one."""
AT_ONCE = 8
ENDS = 0.1
"""Share of its calls after which it ends by itself."""
PRESSING = "pressing"
BATCHES = 16
NARROW = 0.5
"""Share of the openings of a producer after which it has few batches under way."""
NARROW_BYTES = 1_500
RESHARDING = "resharding"
AGAIN_S = 0.05
"""It is started again after up to this time."""
RESHARD_S = 0.5
"""It waits so long at most until a shard is sealed."""
SENDS = 0.5
"""Share of its lives in which it sends new messages."""
MERGED = 0.8
"""Share of the cuts that merge, before it repeats its messages; later as many split."""


def add_to(workload: Workload) -> None:
    workload.add(REPEATING, _Repeating)
    workload.add(PRESSING, _Pressing)


def add_resharding(workload: Workload) -> None:
    """To be added only where nothing else goes wrong: others need a quiet topic."""
    workload.add(RESHARDING, _Resharding)


def narrow_windows(rng: random.Random) -> None:
    """From now on, in this process."""
    share = ByteBudget.share

    def drawn(self: ByteBudget, least_bytes: int, most_bytes: int) -> int:
        return NARROW_BYTES if rng.random() < NARROW else share(self, least_bytes, most_bytes)

    ByteBudget.share = drawn  # type: ignore[method-assign]


class _Checkpointing(Producing):
    """Numbers its messages. After its start it repeats those since its last checkpoint."""

    def __init__(self, actor: Actor, topic: str) -> None:
        super().__init__(actor, topic, name=actor.name, numbered=True, keyed=True)
        self._since_checkpoint: dict[int, tuple[bytes, str | None]] = {}

    def _some_new(self, count: int) -> list[int]:
        """The numbers of new messages; before them a checkpoint may be made."""
        if len(self._since_checkpoint) >= CHECKPOINT:
            self._since_checkpoint.clear()
        numbers = [self._new() for _ in range(count)]
        self._since_checkpoint |= {number: self._unconfirmed[number] for number in numbers}
        return numbers

    async def _die_sending(self, producer: Producer, numbers: list[int]) -> None:
        """Some of these messages are stored, in some of their shards."""
        messages = [(number, *self._unconfirmed[number]) for number in numbers]
        first, *_ = [producer.send_nowait(payload, key=key, sequence=number) for number, payload, key in messages]
        with suppress(MagnetarError):
            await first
        await self._actor.die()


class _Repeating(_Checkpointing):
    """Number 1."""

    def __init__(self, actor: Actor) -> None:
        super().__init__(actor, KEPT)

    async def live(self, client: Client) -> None:
        actor = self._actor
        self._unconfirmed = dict(self._since_checkpoint)
        async with client.producer(KEPT, name=actor.name) as producer:
            for number in list(self._unconfirmed):
                if not actor.take():
                    return
                await self._send(producer, [number])
                await actor.pause()
            while actor.take() and actor.rng.random() >= ENDS:
                numbers = self._some_new(actor.rng.randint(1, AT_ONCE))
                if actor.rng.random() < DIES:
                    await self._die_sending(producer, numbers)
                await self._send(producer, numbers)
                await actor.pause()


class _Pressing(Producing):
    """Number 2."""

    def __init__(self, actor: Actor) -> None:
        super().__init__(actor, KEPT, name=None, numbered=False, keyed=True)

    async def live(self, client: Client) -> None:
        async with client.producer(KEPT, batching=Batching(max_messages=1)) as producer:
            while self._actor.take():
                await self._send(producer, [self._new() for _ in range(BATCHES)])
                await self._actor.pause()


class _Resharding(_Checkpointing):
    """Number 3."""

    def __init__(self, actor: Actor) -> None:
        super().__init__(actor, QUIET)
        actor.again_s = AGAIN_S

    async def live(self, client: Client) -> None:
        actor, rng = self._actor, self._actor.rng
        self._unconfirmed = dict(self._since_checkpoint)
        if self._unconfirmed and rng.random() < MERGED:
            await self._cut(client, merged=MERGED)
        async with client.producer(QUIET, name=actor.name) as producer:
            for number in list(self._unconfirmed):
                await self._send(producer, [number])
            if not actor.take():
                return
            cut = asyncio.create_task(self._cut(client, merged=1 - MERGED))
            if rng.random() < SENDS:
                with suppress(TimeoutError):
                    async with asyncio.timeout(RESHARD_S):
                        await actor.world.moments.next("state", applied=False)
                await self._die_sending(producer, self._some_new(AT_ONCE))
            await cut
            await actor.die()

    async def _cut(self, client: Client, merged: float) -> None:
        rng, topics = self._actor.rng, client.admin.topics
        shards = [shard for shard in (await topics.describe(QUIET, open_only=True)).shards if shard.state == "OPEN"]
        shards.sort(key=lambda shard: shard.slots)
        with suppress(MagnetarError):
            if len(shards) > 1 and rng.random() < merged:
                first = rng.randrange(len(shards) - 1)
                await topics.merge(QUIET, [shard.shard for shard in shards[first : first + 2]])
            else:
                await topics.split(QUIET, rng.choice(shards).shard)
