"""The topic on which features are combined, with its producers, a queue and a stream.

A run has two stages. In the first, the applications of all features use the topic at random, under faults. In the
second, there are no faults, and the steps are fixed: each feature leaves unfinished work in the topic, the brokers
restart or the primary changes, and each feature continues. `history.py` checks both stages.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any

from simulation.backlogs import counted
from simulation.checkers import check_storage
from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.history import NUMBER, History, Outcome, Sent
from simulation.workload import Actor, Scene
from simulation.world import Shape

from magnetar.broker import broker
from magnetar.client import EARLIEST, LATEST, Backoff, Client, MagnetarError, Message, Producer
from magnetar.managed_log.segments.cache import ReadCache

TOPIC = "public/default/shared"
QUEUE, STREAM = "replicated-queue", "replicated-stream"
READER = "reader"
"""Stands in for the name of a subscription when a reader is checked."""
KEYS = 6
SIZES = (10, 10, 500, 4_000)
DAY_S = 86_400
CALLS_PER_S = 8
QUIET_S = 0.4
TRIM_S = 1.0
ROUNDS = 3
"""How often the subscriptions are drained before a message counts as lost. An unconfirmed send may arrive late."""


class TopicFeature(Feature):
    """A feature that acts on the shared topic. Its applications report to `history`.

    Attributes:
        errors: The errors that any application may get in a run with this feature.
        needs_retention: Whether the topic must keep acknowledged messages.
        needs_partitions: Whether the topic must have partitions instead of elastic shards.
    """

    needs: tuple[str, ...] = ("shared",)
    share = 0.4
    errors: tuple[type[MagnetarError], ...] = ()
    needs_retention = needs_partitions = False

    @property
    def shared(self) -> Shared:
        return self.run.get(Shared)

    @property
    def history(self) -> History:
        return self.shared.record

    def policy(self) -> dict[str, Any]:
        """Returns settings for the topic's policy."""
        return {}

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Uses the feature once at the primary, without faults. The link to the standby may be down."""

    async def obstacle(self) -> str:
        """Describes work of the feature that may still add messages to the topic, or returns an empty string."""
        return ""

    async def drain(self) -> None:
        """Consumes everything that the feature's subscriptions have."""

    def on_undeleted(self) -> None:
        """Notes that the topic was deleted and restored, which gives its messages new ids."""

    def on_delivery(self, subscription: str, sent: Sent, opened_s: float) -> None:
        """Checks a message that a native consumer has received."""

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        """Returns whether the feature may have taken the message from this subscription, Kafka group or reader."""
        return False

    async def check(self) -> None:
        """Checks the feature's own rules, after all subscriptions were drained."""


class Shared(TopicFeature):
    """See the module.

    Attributes:
        subscriptions: The type of each native subscription. A feature can add its own in `attach`.
        filters: The filters of the subscriptions that have one.
        groups: The Kafka groups, which must also handle every message.
        has_default: Whether the topic sets no retention.
        rewound: The subscriptions that seek, and may therefore repeat messages.
        is_primary: Returns whether a cluster considers itself the primary.
        width: The number of partitions or shards with which the topic was created.
        transition: The second stage.
    """

    name = "shared"
    needs = ()
    share = 0.0
    calls = 100

    def shape(self, shape: Shape) -> Shape:
        rng = self.rng
        return Shape(
            bookies=1,
            write_quorum=1,
            ack_quorum=1,
            lease_s=rng.choice([3.0, 5.0]),
            segment_s=rng.choice([2.0, 5.0]),
            cursor_ledger_bytes=rng.choice([1 << 10, 4 << 20]),
            rest_after_s=3.0 if self.run.has_part("resting", rng.choice([True, False])) else 3600.0,
            trim_interval_s=TRIM_S,
        )

    def attach(self) -> None:
        run = self.run
        self.record = History(run.now, run.fail)
        self.features = run.all(TopicFeature)
        self.subscriptions = {QUEUE: "queue", STREAM: "stream"}
        self.filters: dict[str, Any] = {}
        self.groups: list[str] = []
        self.rewound: set[str] = set()
        self.is_primary: Callable[[Site], bool] = lambda site: True
        self.transition = self._restart
        self.is_calm = True
        self.retains = self.rng.random() < 0.5 or any(feature.needs_retention for feature in self.features)
        self.has_default = False
        self._is_key_ordered = self.rng.random() < 0.3
        cache_bytes = self.rng.choice([1 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)
        run.faults_s = run.calls / CALLS_PER_S
        for site in run.sites:
            site.spare("jump clock")  # The history compares times. The other workloads cover wrong clocks.
            site.workload.scene = Scene(run.calls, pause_s=0.7)

    @property
    def primary(self) -> Site:
        return next(filter(self.is_primary, self.run.sites))

    @property
    def facts(self) -> str:
        lost = {name: len(self.history.unhandled(name)) for name in (*self.subscriptions, *self.groups)}
        return f"sent={len(self.history.sent)} owed={sum(one.is_owed for one in self.history.sent)} dropped={lost}"

    def policy(self) -> dict[str, Any]:
        return {} if self.has_default else {"retention": DAY_S if self.retains else 0}

    async def prepare(self) -> None:
        await self.run.site.call(self.create)

    async def create(self, client: Client) -> None:
        self.width = self.rng.choice([1, 2])
        unit = "partitions" if any(feature.needs_partitions for feature in self.features) else "shards"
        await client.admin.topics.create(TOPIC, **{unit: self.width})
        await self.set_policy(client)
        for name, kind in self.subscriptions.items():
            await client.admin.subscriptions.create(
                TOPIC, name, type=kind, start=EARLIEST, where=self.filters.get(name)
            )

    async def set_policy(self, client: Client) -> None:
        policy = {name: value for feature in self.features for name, value in feature.policy().items()}
        await client.admin.topics.policy(TOPIC, **policy, allow_drop=True)

    async def absence(self, client: Client) -> str:
        return "" if TOPIC in await client.admin.topics.list() else "a cluster lacks the topic"

    # --- what the applications of all features use ---

    def application(self, site: Site, life: Callable[..., Any], *, anywhere: bool = False) -> Life:
        """Wraps `life(site, actor, client)`, which then starts only at a primary, and survives expected errors."""

        @wraps(getattr(life, "func", life))
        async def live(actor: Actor, client: Client) -> None:
            try:
                if anywhere or self.is_primary(site):
                    await life(site, actor, client)
            except tuple(error for feature in self.features for error in feature.errors) as error:
                self.run.note(actor.name, "is refused:", str(error))

        return live

    def key(self) -> str:
        return f"k{self.rng.randrange(KEYS)}"

    async def send(self, site: Site, producer: Producer, size: int | None = 10, key: str = "") -> Sent:
        """Sends a message, or a tombstone if `size` is None."""
        sent = self.history.new(site.name, key or self.key(), size)
        await (producer.delete(**sent.options) if size is None else producer.send(sent.value, **sent.options))
        self.history.ended([sent], Outcome.CONFIRMED)
        return sent

    def consumer(self, client: Client, name: str) -> Any:
        options = {"subscription": name, "start": EARLIEST, "where": self.filters.get(name)}
        if self.subscriptions[name] == "stream":
            return client.stream_consumer(TOPIC, **options)
        return client.queue_consumer(TOPIC, **options, key_ordered=self._is_key_ordered, redelivery=Backoff(0.1, 60))

    def seen(self, site: Site, message: Message) -> Sent:
        value = None if message.deleted else message.payload
        sent = self.history.seen(site.name, int(message.properties[NUMBER]), message.key, value, message.id.offset)
        self.history.identified(sent, str(message.original_id))
        return sent

    async def receive(self, site: Site, consumer: Any, opened_s: float, count: int = 100) -> list[Message]:
        messages = await consumer.receive_batch(count, timeout=QUIET_S)
        for sent in [self.seen(site, message) for message in messages]:
            self.run.note(consumer.subscription, site.name, "receives", sent.number)
            self.history.delivered(site.name, consumer.subscription, sent, opened_s, is_calm=self.is_calm)
            for feature in self.features:
                feature.on_delivery(consumer.subscription, sent, opened_s)
        return list(messages)

    async def acknowledge(self, site: Site, consumer: Any, messages: Sequence[Message]) -> None:
        name, all_sent = consumer.subscription, [self.seen(site, message) for message in messages]
        self.history.handled[name].update(sent.number for sent in all_sent)
        for sent, acknowledgement in zip(all_sent, [consumer.ack(message) for message in messages], strict=True):
            await acknowledgement
            if name not in self.rewound:
                self.history.acknowledged(site.name, name, sent)

    async def consume_all(self, site: Site, name: str, client: Client) -> None:
        opened_s = self.run.now()
        async with self.consumer(client, name) as consumer:
            while True:
                if messages := await self.receive(site, consumer, opened_s):
                    await self.acknowledge(site, consumer, messages)
                elif not (await counted(client, TOPIC, name)).backlog_messages:
                    return

    # --- the first stage ---

    def actors(self, site: Site) -> list[Life]:
        lives = [self._write, self._write, partial(self.consume_some, QUEUE), partial(self.consume_some, STREAM)]
        return [self.application(site, life) for life in lives]

    async def start(self) -> None:
        self.is_calm = False

    async def _write(self, site: Site, actor: Actor, client: Client) -> None:
        async with client.producer(TOPIC, compression="none") as producer:
            while actor.take():
                sizes = actor.rng.choices(SIZES, k=actor.rng.choice([1, 3]))
                await asyncio.gather(*(self.send(site, producer, size) for size in sizes))
                await actor.pause()

    async def consume_some(self, name: str, site: Site, actor: Actor, client: Client) -> None:
        opened_s, rng = self.run.now(), actor.rng
        async with self.consumer(client, name) as consumer:
            while actor.take() and rng.random() > 0.05:
                messages = await self.receive(site, consumer, opened_s, rng.choice([1, 5, 30]))
                if name == QUEUE and messages and rng.random() < 0.3:
                    consumer.nack(messages.pop(), 2 * rng.random())
                await self.acknowledge(site, consumer, messages)
                await actor.pause()

    async def verify(self) -> None:
        for site in self.run.sites:
            await site.until(partial(self._replaced_owners, site), "ownership: replaced owners go on serving")
        self.is_calm = True
        if self.history.sent:
            await self.settle()

    def _replaced_owners(self, site: Site) -> list[int]:
        brokers = filter(None, (site.world.hosts[name].running for name in site.world.brokers()))
        served = [shard.shard_id for one in brokers for shard in one.served]
        return [shard for shard in served if not site.world.served_alone(shard)]

    # --- the second stage ---

    async def drill(self) -> None:
        await self.transition()
        await self.settle()
        for site in self.run.sites:
            await check_storage(site.world, site.oracle)

    async def _restart(self) -> None:
        await self.exercise_all(self.run.site)
        await self.run.site.restart_brokers()
        await self.exercise_all(self.run.site)

    async def exercise_all(self, site: Site) -> None:
        async def exercise(client: Client) -> None:
            async with client.producer(TOPIC, compression="none") as producer:
                for feature in self.features:
                    self.run.note("exercise", feature.name, site.name)
                    await feature.exercise(site, client, producer)

        await site.call(exercise)

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Leaves a gap in the acknowledgements of the queue, and a backlog in the stream."""

        async def consume(name: str, some: slice) -> None:
            opened_s, messages = self.run.now(), []
            async with self.consumer(client, name) as consumer:
                while more := await self.receive(site, consumer, opened_s):
                    messages += more
                await self.acknowledge(site, consumer, messages[some])

        await asyncio.gather(*(self.send(site, producer) for _ in range(3)))
        await asyncio.gather(consume(QUEUE, slice(1, None)), consume(STREAM, slice(-1)))

    # --- the checks after each stage ---

    async def settle(self) -> None:
        """Consumes until no feature has work left, and checks the result."""
        self.run.note("settle")
        for _ in range(ROUNDS):
            await self.drain_all()
            await self.run.site.until(self._obstacle)
            await self.drain_all()
            if not (lost := self._loss() or await self._unread()):
                break
        else:
            self.fail(f"lost: {lost}")
        self.history.check_order()
        for feature in self.features:
            await feature.check()

    async def drain_all(self) -> None:
        await asyncio.gather(*(feature.drain() for feature in self.features))

    async def drain(self) -> None:
        site = self.primary
        await asyncio.gather(*(site.call(partial(self.consume_all, site, name)) for name in (QUEUE, STREAM)))

    async def _obstacle(self) -> str:
        for feature in reversed(self.features):
            if found := await feature.obstacle():
                await asyncio.sleep(1.0)
                return found
        return ""

    def _unexplained(self, name: str) -> list[Sent]:
        unhandled = self.history.unhandled(name)
        return [sent for sent in unhandled if not any(one.explains_loss(name, sent) for one in self.features)]

    def _loss(self) -> str:
        for name in (*self.subscriptions, *self.groups):
            if lost := self._unexplained(name):
                return f"{name} never got {len(lost)} messages, such as {lost[0]}"
        return ""

    async def _unread(self) -> str:
        async def read(site: Site, client: Client) -> set[int]:
            async with client.reader(TOPIC, stop=LATEST) as reader:
                return {self.seen(site, message).number async for message in reader}

        for site in self.run.sites if self.retains else ():
            self.history.handled[READER] = await site.call(partial(read, site))
            if lost := self._unexplained(READER):
                return f"a reader {site.name} did not get {len(lost)} messages, such as {lost[0]}"
        return ""
