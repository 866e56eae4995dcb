"""The applications of one of two replicating clusters.

Both clusters run the same applications all the time. An application that its cluster refuses, because that cluster is
the standby, tries again a little later. So both clusters have active clients whenever both consider themselves primary.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from typing import Any

from simulation.dead_letters import hasten
from simulation.geo_history import History, Outcome
from simulation.workload import Actor

from magnetar.client import (
    EARLIEST,
    AlreadyExists,
    Backoff,
    Batching,
    Client,
    ClusterUnavailable,
    DeadLetter,
    Message,
    NotPrimary,
    Producer,
    Schema,
    TransactionAborted,
    TransactionUnknown,
)
from testing.open_transaction import OpenTransaction

ORDERS = "public/default/orders"
JOBS = "public/default/jobs"
DEAD = "public/default/dead"
TOPICS = (ORDERS, JOBS, DEAD)
STREAM, KEYED, QUEUE = "replicated-stream", "replicated-keyed", "replicated-queue"
LATE = "replicated-late"
"""This stream subscription is created at the end of its topic when both clusters may have deleted messages."""
SUBSCRIPTIONS = {STREAM: ORDERS, KEYED: ORDERS, QUEUE: JOBS, LATE: ORDERS}
OBSERVER = "observer"
KEYS = 8
RECEIVE_S = 1.0
REFUSED_S = 2.0
"""The longest time for which an application waits after the standby has refused it."""


class Applications:
    """Each public coroutine with an `actor` is the life of one application."""

    def __init__(self, site: str, history: History, schemas: dict[int, str], fail: Any) -> None:
        self._site = site
        self._history = history
        self._schemas = schemas
        """The names of the schemas that either cluster has registered, by id."""
        self._resolved: set[int] = set()
        self._fail = fail

    @asynccontextmanager
    async def _until_refused(self, actor: Actor) -> AsyncIterator[None]:
        try:
            yield
        except (NotPrimary, ClusterUnavailable, TransactionAborted, TransactionUnknown) as error:
            actor.world.transcript.note(actor.name, "is refused:", str(error))
            await asyncio.sleep(REFUSED_S * actor.rng.random())

    # --- producers ---

    async def publish(self, actor: Actor, client: Client) -> None:
        """Sends batches with several keys, which the link has to divide if the clusters have different shards."""
        rng, topic = actor.rng, actor.rng.choice([ORDERS, ORDERS, JOBS])
        batching, compression = Batching(linger=rng.choice([0.0, 0.02])), rng.choice(["none", "lz4"])
        async with self._until_refused(actor), client.producer(topic, batching=batching, compression=compression) as to:
            while actor.take():
                await self._send(to, self._messages(actor, topic, rng.choice([1, 3, 6])))
                if rng.random() < 0.1:
                    return
                await actor.pause()

    def _messages(self, actor: Actor, topic: str, count: int, text: str = "") -> list[tuple[bytes, str]]:
        keys = [f"k{actor.rng.randrange(KEYS)}" for _ in range(count)]
        return [(self._history.message(self._site, topic, key, text), key) for key in keys]

    async def _send(self, producer: Producer, messages: list[tuple[bytes, str]]) -> None:
        for payload, receipt in [(payload, producer.send_nowait(payload, key=key)) for payload, key in messages]:
            await receipt
            self._history.ended(payload, Outcome.CONFIRMED)

    async def transact(self, actor: Actor, client: Client) -> None:
        async with self._until_refused(actor), client.producer(ORDERS) as producer:
            while actor.take():
                await self._transaction(actor, client, producer, self._messages(actor, ORDERS, 3))
                await asyncio.sleep(2 * actor.rng.random())

    async def _transaction(self, actor: Actor, client: Client, producer: Producer, messages: list[Any]) -> None:
        payloads, keys = zip(*messages, strict=True)
        stored = await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, payloads, keys), 4)
        await asyncio.sleep(actor.rng.random())
        if actor.rng.random() < 0.3:
            for payload in payloads:
                self._history.ended(payload, Outcome.ABORTED)
            await stored.abort()
        else:
            await stored.commit()
            for payload in payloads:
                self._history.ended(payload, Outcome.CONFIRMED)

    async def schedule(self, actor: Actor, client: Client) -> None:
        async with self._until_refused(actor), client.producer(JOBS) as producer:
            while actor.take():
                payload = self._history.message(self._site, JOBS, "later", is_scheduled=True)
                await producer.send(payload, key="later", deliver_after=timedelta(seconds=actor.rng.choice([0.5, 5])))
                self._history.ended(payload, Outcome.CONFIRMED)
                await asyncio.sleep(2 * actor.rng.random())

    async def evolve(self, actor: Actor, client: Client) -> None:
        """Registers a new schema and at once sends a message that contains its id."""
        async with self._until_refused(actor), client.producer(ORDERS) as producer:
            while actor.take():
                name = f"S{actor.rng.getrandbits(32)}"
                schema = Schema.avro(json.dumps({"type": "record", "name": name, "fields": []}))
                schema_id = (await client.admin.schemas.register(name, schema)).id
                if self._schemas.setdefault(schema_id, name) != name:
                    self._fail(f"schema: two schemas have the id {schema_id}")
                await self._send(producer, self._messages(actor, ORDERS, 1, f"schema={schema_id}"))
                await asyncio.sleep(4 * actor.rng.random())

    # --- consumers ---

    def consumer(self, client: Client, subscription: str) -> Any:
        topic = SUBSCRIPTIONS[subscription]
        if subscription in (STREAM, LATE):
            # A former primary that has not heard of a failover creates LATE again, and must not begin later.
            return client.stream_consumer(topic, subscription=subscription, start=EARLIEST)
        if subscription == KEYED:
            return client.queue_consumer(
                topic, subscription=subscription, key_ordered=True, redelivery=Backoff(0.1, 60)
            )
        return hasten(
            client.queue_consumer(
                topic, subscription=subscription, dead_letter=DeadLetter(100, DEAD), redelivery=Backoff(0.1, 60)
            )
        )

    async def consume(self, subscription: str, actor: Actor, client: Client) -> None:
        opened_s = actor.world.loop.time()
        if subscription not in self._history.created_s or not actor.take():
            return
        async with self._until_refused(actor), self.consumer(client, subscription) as consumer:
            while actor.take():
                messages = await consumer.receive_batch(actor.rng.choice([1, 5, 30]), timeout=RECEIVE_S)
                for message in messages:
                    self._history.delivered(self._site, subscription, message.payload, opened_s)
                if subscription == QUEUE:
                    messages = [message for message in messages if not self._fails(actor, consumer, message)]
                await self.acknowledge(subscription, consumer, messages)
                await actor.pause()

    def _fails(self, actor: Actor, consumer: Any, message: Message) -> bool:
        """Leaves a gap in the queue's acknowledgements for some time, or makes the message a dead letter."""
        roll = actor.rng.random()
        if roll < 0.2:
            consumer.nack(message, 3 * actor.rng.random())
        elif roll < 0.3:
            self._history.handled(QUEUE, message.payload)
            consumer.dead_letter(message)
        return roll < 0.3

    async def acknowledge(self, subscription: str, consumer: Any, messages: Any) -> None:
        for message in messages:
            self._history.handled(subscription, message.payload)
        for payload, acknowledgement in [(message.payload, consumer.ack(message)) for message in messages]:
            await acknowledgement
            self._history.settled(self._site, subscription, payload)

    async def observe(self, actor: Actor | None, client: Client) -> None:
        """Reports all messages of this cluster. Without an actor, it runs until it is cancelled."""

        async def follow(consumer: Any) -> None:
            while actor is None or actor.workload.left > 0:
                for message in await consumer.receive_batch(100, timeout=3 * RECEIVE_S):
                    self._history.observed(self._site, message)
                    await self._resolve(client, message.payload)
                    consumer.ack(message)

        async with AsyncExitStack() as stack:
            consumers = [client.stream_consumer(topic, subscription=OBSERVER) for topic in TOPICS]
            await asyncio.gather(*[follow(await stack.enter_async_context(consumer)) for consumer in consumers])

    async def _resolve(self, client: Client, payload: bytes) -> None:
        schema_id = int(payload.partition(b"schema=")[2] or 0)
        if schema_id and schema_id not in self._resolved:
            found = (await client.admin.schemas._by_id([schema_id])).get(schema_id)
            if found is None or json.loads(found[0].text)["name"] != self._schemas[schema_id]:
                self._fail(f"schema: {self._site} has a message whose schema is {found} there: {payload!r}")
            self._resolved.add(schema_id)

    # --- the operator of this cluster ---

    async def subscribe(self, actor: Actor, client: Client) -> None:
        await asyncio.sleep(actor.rng.expovariate(0.2))
        if LATE not in self._history.created_s and actor.take():
            async with self._until_refused(actor):
                with suppress(AlreadyExists):
                    await client.admin.subscriptions.create(ORDERS, LATE, type="stream")
                    self._history.created_s[LATE] = actor.world.loop.time()
