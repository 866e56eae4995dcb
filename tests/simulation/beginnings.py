"""An operator seeks a subscription to its beginning or its end while shards are split and merged.

These rules hold whatever the subscription's consumer has acknowledged:

1. After a seek to the beginning, every stored message is delivered. After a seek to the end, every message that was
   sent after the call returned is delivered, and so is every message in shards that were created after the seek was
   recorded.
2. If an old message of a key is redelivered, all newer messages of that key are redelivered after it, unless a later
   seek skips them.
3. After each seek, the first deliveries of a key's messages are in order.

Other subscriptions are created at the end of the topic during splits and merges. They must deliver the same messages as
after a seek to the end.
"""

import asyncio
import random
from collections import defaultdict

from simulation.backlogs import counted
from simulation.loop import Process
from simulation.oracle import Oracle
from simulation.workload import ACKED, KEPT, Actor, Workload, place_of

from magnetar.client import EARLIEST, LATEST, MagnetarError, Message
from magnetar.client.client import Client
from magnetar.metadata.model.codec import decode_subscription, decode_topic

REPLAYED = "replayed"
SOUGHT = 0.8
"""Share of the cuts during which it is sought."""
CREATED, CREATED_MAX = 0.3, 3
"""Share of the cuts during which a subscription is created, and how many there are at most."""
BEFORE_S = 0.06
"""The seek begins up to so long before the cut, or after it."""
RECEIVE_S = 0.5
HANDLED_S = 0.05
"""What the consumer takes before it acknowledges, so many times for what it gets at once: a seek may come meanwhile."""
ACKS = 5
DELIVERED_S = 0.7
"""Without a fault it has everything by then."""
SEEK_S = 0.06
"""About what a seek takes."""
DEAF = 0.5
"""Share of the seeks of which the consumer hears late, up to so much."""
DEAF_S = 0.5
LATE = 0.5
"""Share of the seeks of which a broker hears late: it serves its shards as before."""
LATE_S = 0.6
"""Less than the shortest lease."""
STALE, STALE_S = 0.25, 2.0
"""Share of the seeks that come first, and that reads of the store do not show for up to this time: the cut creates
shards whose cursors are from before the seek."""
BUFFERED_S = 2.0
"""What the consumer receives is not older."""
DRAINED_S = 3.0
QUIET_S = 20.0
"""Without a delivery: longer than a shard waits before it asks again for what holds it back."""


class Beginnings:
    """See the module. `begin` is the operator's call, `check` comes last."""

    def __init__(self, workload: Workload, seed: int) -> None:
        self._workload = workload
        self._oracle: Oracle = workload.oracle
        self._rng = random.Random(f"beginnings {seed}")
        self._late = random.Random(f"late brokers {seed}")
        self._process = Process("beginner")
        self._received: dict[tuple[int, int], float] = {}
        """When each message came last."""
        self._seeks_before: dict[tuple[int, int], int] = {}
        """How many seeks its shard had applied by then."""
        self._unsure: set[tuple[int, int]] = set()
        """Maybe from a broker that was replaced and does not know it: it repeats what was acknowledged elsewhere."""
        self._since_seek: dict[tuple[int, object], set[int]] = defaultdict(set)
        """The offsets that came, by the number of seeks and the key."""
        self._began = 0.0
        """The last seek."""
        self._since = 0.0
        """What was sent later must come."""
        self._seeks = 0
        self._seeking: asyncio.Task[None] | None = None
        self._works = False
        self._created: dict[str, asyncio.Task[float]] = {}
        """By subscription: when the call that created it returned."""
        workload.add(REPLAYED, lambda actor: _Consuming(actor, self))

    def beside_cut(self) -> None:
        """A cut begins soon."""
        if self._works and self._rng.random() < SOUGHT and (self._seeking is None or self._seeking.done()):
            self._seeking = self._workload.world.spawn(self._process, self._seek(), "starts over")
        if len(self._created) < CREATED_MAX and self._rng.random() < CREATED:
            name = f"latest{len(self._created)}"
            self._created[name] = self._workload.world.spawn(self._process, self._create(name), "subscribes")

    async def stop(self) -> None:
        """Ends the seeks."""
        self._works = False
        if self._seeking is not None:
            await self._seeking
        await asyncio.gather(*self._created.values())

    def received(self, message: Message) -> None:
        self._works = True
        place = place_of(message)
        self._seeks_before[place] = message.batch.source._progress.times_sought
        self._received[place] = now = self._oracle.now()
        if not self._workload.world.certain_since(place[0], now - BUFFERED_S):
            self._unsure.add(place)

    def check_order(self, message: Message) -> None:
        """Number 3, for a message that the consumer has taken just now."""
        seeks, (shard, offset) = message.batch.source._progress.times_sought, place_of(message)
        if seeks and message.key is not None and offset not in (came := self._since_seek[seeks, message.key]):
            if offset < max(came, default=0):
                self._oracle.fail(f"seek: {offset} came after {max(came)}: {message.key} shard={shard} seeks={seeks}")
            came.add(offset)

    async def _create(self, name: str) -> float:
        await asyncio.sleep(self._rng.random() * BEFORE_S)
        async with self._workload.world.client(self._process) as client:
            try:
                await client.admin.subscriptions.create(KEPT, name, start=LATEST)
            except MagnetarError as error:
                self._oracle.fail(f"availability: a subscription was not created: {type(error).__name__} {error}")
            return self._oracle.now()

    async def _seek(self) -> None:
        if self._disorder() or await self._missing(self._oracle.now() - DELIVERED_S):
            return  # Another seek would hide what the last one has lost.
        world = self._workload.world
        if self._late.random() < STALE:
            world.spawn(self._process, self._read_the_past(), "stale reads")
        else:
            await asyncio.sleep(self._rng.random() * BEFORE_S)
        if self._late.random() < LATE:
            world.spawn(self._process, self._isolate(self._late.choice(world.brokers())), "late broker")
        if self._rng.random() < DEAF:
            world.spawn(self._process, self._deafen(), "deafness")
        position = self._rng.choice([EARLIEST, LATEST])
        self._began = self._oracle.now()
        world.transcript.note("beginner seeks", position)
        async with world.client(self._process) as client:
            try:
                await client.admin.subscriptions.seek(KEPT, REPLAYED, position)
            except MagnetarError as error:
                self._oracle.fail(f"availability: a seek failed: {type(error).__name__} {error}")
        self._seeks += 1
        self._since = self._oracle.now() if position is LATEST else 0.0
        world.transcript.note("beginner sought", position)

    async def _isolate(self, broker: str) -> None:
        """It reaches clients and the store, but no other broker, and its watches deliver nothing."""
        network, metadata = self._workload.world.network, self._workload.world.metadata
        others = [other for other in self._workload.world.brokers() if other != broker]
        pairs = [pair for other in others for pair in ((broker, other), (other, broker))]
        metadata.faults.behind.add(broker)
        for source, target in pairs:
            network.cut(source, target)
        await asyncio.sleep(self._late.random() * LATE_S)
        for source, target in pairs:
            network.heal(source, target)
        metadata.faults.behind.discard(broker)

    async def _read_the_past(self) -> None:
        world = self._workload.world
        for broker in world.brokers():
            world.metadata.fall_behind(broker, world.keyspace.subscriptions_prefix(KEPT))
        await asyncio.sleep(self._late.random() * STALE_S)
        world.metadata.faults.stale.clear()

    async def _deafen(self) -> None:
        """The consumer hears nothing of some brokers for a while, and goes on to acknowledge what it has."""
        network, brokers = self._workload.world.network, self._workload.world.brokers()
        brokers = self._rng.sample(brokers, self._rng.randint(1, len(brokers)))
        await asyncio.sleep(self._rng.random() * SEEK_S)
        for broker in brokers:
            network.cut(broker, REPLAYED)
        await asyncio.sleep(self._rng.random() * DEAF_S)
        for broker in brokers:
            network.heal(broker, REPLAYED)

    async def check(self, client: Client) -> None:
        """When everything was read: what must come has come, or comes now."""
        missing = await self._missing(self._oracle.now())
        async with client.stream_consumer(KEPT, subscription=REPLAYED, start=EARLIEST) as consumer:
            while messages := await consumer.receive_batch(10_000, timeout=QUIET_S if missing else DRAINED_S):
                for message in messages:
                    self.received(message)
                missing.difference_update(map(place_of, messages))
                await consumer.ack(messages[-1])
        if missing:
            self._oracle.fail(f"seek: it does not deliver what it must since {self._since}: {sorted(missing)[:10]}")
        if disorder := self._disorder():
            self._oracle.fail(disorder)
        for name, created in self._created.items():
            floors = {one.shard: one.floor for one in (await counted(client, KEPT, name)).shards}
            wanted = await self._wanted(name, created.result(), self._oracle.now())
            if skipped := sorted(place for place in wanted if place[1] < floors[place[0]]):
                self._oracle.fail(f"subscribe: {name} begins behind what it must deliver: {skipped[:10]}")

    def _disorder(self) -> str:
        """What number 2 forbids, unless it is still to come."""
        newest: dict[str, tuple[int, int]] = {}
        for place, came in sorted(self._received.items(), key=lambda one: one[0][1]):
            shard, offset = place
            sent = self._oracle.sent[self._oracle.log[shard][offset]]
            if sent.key is None or place in self._unsure:
                continue
            older = newest.get(sent.key, place)
            if came >= (before := self._received[older]):
                newest[sent.key] = place
            elif sent.began > self._since or self._seeks_before[older] >= self._seeks:
                return f"seek: {older[1]} came again at {before} and {offset} did not: {sent.key} shard={shard}"
        return ""

    async def _missing(self, before: float) -> set[tuple[int, int]]:
        """What was sent before then, must come after the last seek, and did not."""
        places = await self._wanted(REPLAYED, self._since, before)
        return {place for place in places if self._received.get(place, -1.0) < self._began}

    async def _wanted(self, name: str, since: float, before: float) -> set[tuple[int, int]]:
        """What was sent between these times, or before them into a shard that is younger than the subscription."""
        born_later = await self._born_later(name)
        sent = [one for one in self._oracle.sent.values() if one.topic == KEPT and one.began < before]
        return {one.place for one in sent if one.place and (one.began > since or one.place[0] in born_later)}

    async def _born_later(self, name: str) -> set[int]:
        """The shards that the present record of the subscription did not know."""
        world = self._workload.world
        topic = await world.metadata.store.get(world.keyspace.topic(KEPT))
        record = await world.metadata.store.get(world.keyspace.subscription(KEPT, name))
        if topic is None or record is None:
            return set()
        layout_epoch = decode_subscription(record.value).layout_epoch
        return {shard.shard_id for shard in decode_topic(topic.value).shards if shard.born_epoch > layout_epoch}


class _Consuming:
    """Acknowledges all that it gets, at once or with what follows; in some seeds rarely or never."""

    errors: tuple[type[MagnetarError], ...] = ()

    def __init__(self, actor: Actor, beginnings: Beginnings) -> None:
        self._actor = actor
        self._beginnings = beginnings

    async def live(self, client: Client) -> None:
        workload, rng = self._actor.workload, self._actor.rng
        acks = workload.scene.stream_acks / ACKED
        async with client.stream_consumer(KEPT, subscription=REPLAYED, start=EARLIEST) as consumer:
            while workload.left > 0:
                messages = await consumer.receive_batch(100, timeout=RECEIVE_S)
                for message in messages:
                    self._actor.oracle.stands(message.payload, *place_of(message), "received again")
                    self._beginnings.received(message)
                    self._beginnings.check_order(message)
                for message in messages[-1 :: -max(1, len(messages) // ACKS)][::-1]:
                    await asyncio.sleep(rng.random() * HANDLED_S)
                    if rng.random() < acks:
                        consumer.ack(message)
                if rng.random() < 0.03:
                    return
