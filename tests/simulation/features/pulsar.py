"""Pulsar's producers and consumers use the shared topic, through the real listener.

Each partition has a producer that resends what was not confirmed, and relies on deduplication. A stream and a queue
acknowledge whole batches and parts of them, and ask for redeliveries. With `filters`, one of them has a filter, and
with `seeks`, one of them seeks.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

from simulation.backlogs import counted
from simulation.client_port import ClientEnd, SimulatedPort
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.filters import FILTERED, passes
from simulation.features.shared import QUIET_S, TOPIC, TopicFeature
from simulation.history import NUMBER, Outcome, Sent
from simulation.workload import Actor

from magnetar.client import Client, Producer
from magnetar.pulsar import ids, server
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.pulsar import RawClient, Received, Refused, messages_in, properties

STREAM, QUEUE = "pulsar-stream", "pulsar-queue"
DELAY_S = 3


def name_of(partition: int) -> str:
    return f"persistent://{TOPIC}-partition-{partition}"


async def expect(connection: RawClient, kind: str) -> Received:
    found = await connection.receive(kind, "send_failed", "close_producer", "close_consumer")
    if found.name != kind:
        raise EOFError(found.name)
    return found


class Pulsar(TopicFeature):
    name = "pulsar"
    needs_partitions = True

    def attach(self) -> None:
        self._ports: dict[str, SimulatedPort] = {}
        server.ClientPort = partial(SimulatedPort, self._ports)
        self.run.world.protocols.append(lambda _: server.PulsarServer())
        self.shared.subscriptions |= {STREAM: "stream", QUEUE: "queue"}
        self.types = {
            STREAM: self.rng.choice([pb.Subscribe.EXCLUSIVE, pb.Subscribe.FAILOVER]),
            QUEUE: self.rng.choice([pb.Subscribe.SHARED, pb.Subscribe.KEY_SHARED]),
        }
        if self.run.has("filters"):
            self.shared.filters[self.rng.choice([STREAM, QUEUE])] = self.shared.filters[FILTERED]
        if self.run.has("seeks"):
            self.shared.rewound.add(self.rng.choice([STREAM, QUEUE]))
        self._unconfirmed: dict[int, list[list[Sent]]] = defaultdict(list)
        self._written: dict[int, list[Sent]] = defaultdict(list)
        self._duplicates = 0

    @property
    def facts(self) -> str:
        return f"pulsar_sent={sum(map(len, self._written.values()))} deduplicated={self._duplicates}"

    def policy(self) -> dict[str, Any]:
        return {"pulsar_deduplication": "on"}

    def actors(self, site: Site) -> list[Life]:
        lives = [self._write, *(partial(self._read, name) for name in (STREAM, STREAM, QUEUE, QUEUE))]
        return [self.shared.application(site, life) for life in lives]

    # --- connections ---

    def _connect(self, host: str) -> closing[RawClient]:
        end = ClientEnd(self.run.world.network, self._ports.get(host))
        return closing(RawClient(end.reader, end))

    async def _visit(self, partition: int, work: Callable[[RawClient, int], Awaitable[None]]) -> str:
        """Calls `work` with a connection to the partition's owner. Returns why it failed, if it did."""
        try:
            with self._connect(self.rng.choice(self.run.world.brokers())) as connection:
                await connection.hello()
                owner = await connection.ask("find_owner", topic=name_of(partition))
            with self._connect(owner.url.removeprefix("pulsar://").rpartition(":")[0]) as connection:
                await connection.hello()
                await work(connection, partition)
        except (Refused, EOFError, TimeoutError) as error:
            self.run.note("pulsar", partition, "failed:", repr(error))
            return f"a Pulsar client fails with {error!r}"
        return ""

    async def _visit_all(self, work: Callable[[RawClient, int], Awaitable[None]]) -> None:
        for partition in range(self.shared.width):
            await self.run.site.until(partial(self._visit, partition, work))

    # --- producers ---

    async def _write(self, site: Site, actor: Actor, _: Client) -> None:
        async def work(connection: RawClient, partition: int) -> None:
            await self._resend(connection, partition)
            while actor.rng.random() > 0.2 and actor.take():
                self._add_batches(partition)
                await self._flush(connection, partition, forgets=actor.rng.random() < 0.2)
                await actor.pause()

        await self._visit(actor.rng.randrange(self.shared.width), work)

    def _add_batches(self, partition: int) -> None:
        rng, site = self.rng, self.run.site
        for count in (rng.choice([1, 3]), 3):
            batch = [self.history.new(site.name, f"p{partition}-{rng.randrange(3)}", 10) for _ in range(count)]
            if count == 1 and rng.random() < 0.5 and not self.run.has("ttl"):  # Its checks count from the send.
                batch[0].due_ms = self._now_ms() + 1000 * DELAY_S
            self._unconfirmed[partition].append(batch)
            self._written[partition] += batch

    def _now_ms(self) -> int:
        return min(self.run.world.clock(name)() for name in self.run.world.brokers()) // 1000

    async def _resend(self, connection: RawClient, partition: int, *, forgets: bool = False) -> None:
        await connection.producer(name_of(partition), name="writer")
        await self._flush(connection, partition, forgets=forgets)

    async def _flush(self, connection: RawClient, partition: int, *, forgets: bool) -> None:
        """Sends the unconfirmed batches. With `forgets`, they stay unconfirmed, as if the receipts had been lost."""
        batches = [batch for batch in self._unconfirmed[partition] if not batch[0].is_void]
        for batch in batches:
            first, last = batch[0], batch[-1]
            fields = [{"key": one.key.encode(), "properties": properties(**one.options["properties"])} for one in batch]
            if first is last:
                connection.send(first.value, first.number, deliver_at_ms=first.due_ms, **fields[0])
            else:
                messages = [{"value": one.value, **more} for one, more in zip(batch, fields, strict=True)]
                connection.send(messages, first.number, highest_sequence=last.number)
        for batch in batches:
            receipt = (await expect(connection, "receipt")).body
            if receipt.sequence != batch[0].number:
                self.fail(f"receipts: the receipt for {receipt.sequence} came before that for {batch[0]}")
            self.history.ended(batch, Outcome.CONFIRMED)
            self._duplicates += receipt.id.entry < 0
            for offset, sent in enumerate(batch if receipt.id.entry >= 0 else (), ids.offset_of(receipt.id.entry)):
                self.history.seen(sent.site, sent.number, sent.key, sent.value, offset)
        if not forgets:
            self._unconfirmed[partition].clear()

    # --- consumers ---

    async def _read(self, name: str, site: Site, actor: Actor, _: Client) -> None:
        async def work(connection: RawClient, partition: int) -> None:
            consumer, rng = await Consumer(self, name, connection).open(partition), actor.rng
            while rng.random() > 0.15 and actor.take():
                await consumer.receive(rng.choice([1, 5, 30]))
                count, roll = rng.randint(0, len(consumer.held)), rng.random()
                if roll < 0.2:
                    consumer.redeliver(count)
                elif roll < 0.6 and name == STREAM:
                    await consumer.acknowledge(consumer.held[:count], cumulative=True)
                else:
                    await consumer.acknowledge(rng.sample(consumer.held, count))
                await actor.pause()

        await self._visit(actor.rng.randrange(self.shared.width), work)

    async def _consume(self, name: str, some: slice, connection: RawClient, partition: int) -> None:
        consumer = await Consumer(self, name, connection).open(partition)
        while await consumer.receive(100):
            pass
        await consumer.acknowledge(consumer.held[some])
        await connection.ask("close_consumer", consumer_id=0)

    async def _seek(self, name: str, connection: RawClient, partition: int) -> None:
        await Consumer(self, name, connection).open(partition)
        await connection.ask("seek", consumer_id=0, id=pb.MessageId(ledger=-1, entry=-1))

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Leaves batches that the next exercise sends again, and gaps in the acknowledgements."""
        for partition in range(self.shared.width):
            self._add_batches(partition)
        await self._visit_all(partial(self._resend, forgets=True))
        for name in self.types:
            if name in self.shared.rewound:
                await self._visit_all(partial(self._seek, name))
                self.history.handled[name].clear()
            await self._visit_all(partial(self._consume, name, slice(1, None, 1 if name in self.shared.rewound else 2)))

    async def drain(self) -> None:
        async def backlog(name: str, client: Client) -> str:
            await self._visit_all(partial(self._consume, name, slice(None)))
            count = (await counted(client, TOPIC, name)).backlog_messages
            return f"{name} has a backlog of {count}" if count else ""

        site = self.run.site
        await asyncio.gather(*(site.until(partial(site.call, partial(backlog, name))) for name in self.types))

    # --- checks ---

    def on_delivery(self, subscription: str, sent: Sent, opened_s: float) -> None:
        if self.explains_loss(subscription, sent):
            self.fail(f"filter: {subscription} got {sent}")
        if subscription == QUEUE and self._now_ms() < (sent.due_ms or 0):
            self.fail(f"early: {subscription} got {sent} before it was due")

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        return subscription in self.types and subscription in self.shared.filters and not passes(sent)

    async def check(self) -> None:
        for partition, written in self._written.items():
            offsets = [offset for sent in written if not sent.is_void for offset in sent.offsets.values()]
            if offsets != sorted(offsets):
                self.fail(f"order: the producer of partition {partition} stored its messages at {offsets}")


class Held(NamedTuple):
    """A received message, which is number `place` of the `size` messages that came with this id."""

    sent: Sent
    id: pb.MessageId
    place: int
    size: int

    def named(self, *, cumulative: bool) -> pb.MessageId:
        acked = (2 << self.place) - 1 if cumulative else 1 << self.place
        rest = (1 << self.size) - 1 - acked
        return pb.MessageId(ledger=self.id.ledger, entry=self.id.entry, unacked_bits=[rest] if rest else [])


class Consumer:
    """A consumer of one partition. Like the Java client, it discards what was sent before it asked for a rewind."""

    def __init__(self, feature: Pulsar, name: str, connection: RawClient) -> None:
        self._feature, self._name, self._connection = feature, name, connection
        self._history, self._site = feature.history, feature.run.site.name
        self._opened_s, self._epoch = feature.run.now(), 0
        self.held: list[Held] = []

    async def open(self, partition: int) -> Consumer:
        options = {"subscription": self._name, "type": self._feature.types[self._name], "epoch": self._epoch}
        await self._connection.ask("subscribe", topic=name_of(partition), consumer_id=0, **options)
        return self

    async def receive(self, permits: int) -> bool:
        """Returns whether anything arrived."""
        self._connection.tell("permits", consumer_id=0, count=permits)
        before = len(self.held)
        with suppress(TimeoutError):
            async with asyncio.timeout(QUIET_S):
                while True:
                    delivery = await expect(self._connection, "delivery")
                    if delivery.body.epoch == self._epoch:
                        self._take(delivery.body.id, messages_in(delivery.content))
        return len(self.held) > before

    def _take(self, id: pb.MessageId, messages: Sequence[tuple[Any, bytes]]) -> None:
        feature, history = self._feature, self._history
        for place, (item, value) in enumerate(messages):
            number = next(int(one.value) for one in map(pb.Property.FromString, item.properties) if one.name == NUMBER)
            offset = ids.offset_of(id.entry) + place
            sent = history.seen(self._site, number, item.key.decode(), None if item.value_is_null else value, offset)
            feature.run.note(self._name, "receives", number)
            history.delivered(self._site, self._name, sent, self._opened_s, is_calm=feature.shared.is_calm)
            feature.on_delivery(self._name, sent, self._opened_s)
            if self._name == STREAM:  # A Failover consumer that becomes active again starts over.
                self.held = [one for one in self.held if one.sent.offsets[self._site] < offset]
            self.held.append(Held(sent, id, place, len(messages)))

    async def acknowledge(self, chosen: Sequence[Held], *, cumulative: bool = False) -> None:
        if not chosen:
            return
        self.held = [one for one in self.held if one not in chosen]
        self._history.handled[self._name].update(one.sent.number for one in chosen)
        named = [one.named(cumulative=cumulative) for one in (chosen[-1:] if cumulative else chosen)]
        await self._connection.ask("ack", consumer_id=0, ids=named, cumulative=cumulative)
        for one in () if self._name in self._feature.shared.rewound else chosen:
            self._history.acknowledged(self._site, self._name, one.sent)

    def redeliver(self, count: int) -> None:
        """Returns the first messages of a queue, or all messages of a stream."""
        if self._name == QUEUE and count:
            self._connection.tell("redeliver", consumer_id=0, ids=[one.id for one in self.held[:count]])
            del self.held[:count]
        else:
            self._epoch += self._name == STREAM
            self._connection.tell("redeliver", consumer_id=0, epoch=self._epoch)
            self.held.clear()
