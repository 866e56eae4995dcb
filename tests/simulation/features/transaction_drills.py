"""Tests transactions in depth.

Publishers send inputs in transactions. Workers acknowledge each input and send one
output for it in the same transaction. Both sometimes stall, abort or die just before they commit. An operator aborts
transactions, and splits and merges shards. `transaction_history.py` checks what consumers receive.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from simulation import faults
from simulation.checkers import check_storage
from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.features.resharding import reshard
from simulation.moments import OF_CUTS
from simulation.transaction_history import History, Outcome
from simulation.workload import KEPT, TRIMMED, Actor

from magnetar.broker import broker
from magnetar.client import (
    EARLIEST,
    LATEST,
    Backoff,
    Client,
    OperationRefused,
    Transaction,
    TransactionAborted,
    TransactionUnknown,
)
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.transactions import id_shard, participants, records
from testing.open_transaction import OpenTransaction

INPUTS, OUTPUTS = KEPT, TRIMMED
KEYS = 6
TIMEOUTS_S = (2, 8)
SETTLED_S = 30.0
"""How long transactions have to end after the faults and the clients have stopped."""


class TransactionDrills(Feature):
    name = "transaction-drills"
    needs = ("cluster",)
    calls = 250

    def attach(self) -> None:
        self.world = world = self.run.world
        workload, rng = self.run.site.workload, self.rng
        self.kind = rng.choice(["queue", "key-ordered", "stream"])
        self.retains = rng.random() < 0.6
        self.history = History(self.fail, world.transcript.note)
        cache_bytes = rng.choice([1 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)
        id_shard.CLEAR_AFTER_S = rng.choice([0.1, 5.0])
        participants.ASK_AFTER_S = rng.choice([1.0, 10.0])
        id_shard.EXPIRE_EVERY_S = 1.0
        records.NATIVE_IDLE_US = rng.choice([3, 3_600]) * 1_000_000
        workload.scene = replace(workload.scene, pause_s=rng.choice([0.3, 0.8]))

    def actors(self, site: Site) -> list[Life]:
        roles = [self._publish] * 2 + [self._work] * 3 + [self._observe, self._operate]
        if self.rng.random() < 0.6:
            roles.append(partial(reshard, [INPUTS, OUTPUTS], 2.0))
            site.world.moments.changes += OF_CUTS
        return roles

    @property
    def facts(self) -> str:
        return f"{self.kind} retains={self.retains} {self.history.facts}"

    async def prepare(self) -> None:
        async def create(client: Client) -> None:
            for topic in (INPUTS, OUTPUTS):
                await client.admin.topics.create(topic, shards=self.rng.choice([1, 2, 3]))
                await client.admin.topics.policy(topic, retention=86_400 if self.retains else 0)
                await client.admin.subscriptions.create(topic, "observer", type="stream", start=EARLIEST)
            async with self._worker(client):
                pass

        await self.run.site.call(create)

    async def start(self) -> None:
        self.interrupting = asyncio.create_task(self._interrupt_commits())

    async def _interrupt_commits(self) -> None:
        """Kills the coordinator, or cuts it off from the other brokers, between some commits and their settling."""
        world, rng, follow = self.world, self.rng, id_shard.IdShard._follow
        is_armed, coordinators = False, asyncio.Queue[str]()

        def following(ids: id_shard.IdShard, record: records.TransactionRecord, before: Any) -> None:
            nonlocal is_armed
            follow(ids, record, before)
            if is_armed and record.state is records.State.COMMITTED and record.participants:
                is_armed = False
                coordinators.put_nowait(ids.shard.log.record.owner.broker_id)

        id_shard.IdShard._follow = following
        while self.run.site.workload.left > 0:
            await asyncio.sleep(rng.expovariate(0.2))
            is_armed = self.run.site.workload.left > 0
            with suppress(TimeoutError):
                async with asyncio.timeout(5):
                    name = await coordinators.get()
                if rng.random() < 0.5:
                    await faults._kill(world, rng, name)
                else:
                    await faults._cut(world, rng, [(name, other) for other in world.brokers() if other != name])

    # --- the clients ---

    async def _commit(self, actor: Actor | None, client: Client, name: str, collect: Callable[[Transaction], None]):
        """Runs a transaction and records its outcome. An actor sometimes stalls, aborts or dies before the commit."""
        history, rng = self.history, self.rng
        timeout_s, choice = rng.choice(TIMEOUTS_S), rng.random() if actor else 1.0
        try:
            stored = await OpenTransaction.begin(client, collect, timeout_s)
            if choice < 0.3:
                await asyncio.sleep(rng.choice([0.2, 1.5, timeout_s + 1.5]) * rng.random())
            if actor and choice < 0.04:
                await actor.die()
            if choice < 0.14:
                history.ended(name, Outcome.ABORTED)
                await stored.abort()
                return
            history.ended(name, Outcome.UNKNOWN)
            await stored.commit()
            history.ended(name, Outcome.COMMITTED)
        except TransactionAborted:
            history.ended(name, Outcome.ABORTED)
        except TransactionUnknown:
            pass

    async def _publish(self, actor: Actor, client: Client) -> None:
        def collect(name: str, tx: Transaction) -> None:
            for _ in range(actor.rng.randint(1, 5)):
                key = f"{actor.name} key {actor.rng.randrange(KEYS)}"
                tx.send(producer, self.history.message(name), key=key)

        async with client.producer(INPUTS) as producer:
            while actor.take():
                name = self.history.begin(actor.name)
                if actor.rng.random() < 0.25:
                    self.history.ended(name, Outcome.UNKNOWN)
                    await producer.send(self.history.message(name))
                    self.history.ended(name, Outcome.COMMITTED)
                else:
                    await self._commit(actor, client, name, partial(collect, name))
                await actor.pause()

    def _worker(self, client: Client) -> Any:
        if self.kind == "stream":
            return client.stream_consumer(INPUTS, subscription="workers", start=EARLIEST)
        ordered = self.kind == "key-ordered"
        return client.queue_consumer(
            INPUTS, subscription="workers", start=EARLIEST, key_ordered=ordered, redelivery=Backoff(0.1, 60)
        )

    async def _work(self, actor: Actor, client: Client) -> None:
        async with self._worker(client) as consumer, client.producer(OUTPUTS) as producer:
            while actor.take():
                await self._process(actor, client, consumer, producer)
                if actor.rng.random() < 0.05:
                    return
                await actor.pause()

    async def _process(self, actor: Actor | None, client: Client, consumer: Any, producer: Any) -> int:
        def collect(tx: Transaction) -> None:
            for message in inputs:
                tx.ack(message)
                tx.send(producer, self.history.message(name, message.payload), key=str(self.rng.randrange(KEYS)))

        inputs = await consumer.receive_batch(self.rng.choice([1, 4, 20]), timeout=1.0)
        if inputs:
            for message in inputs:
                self.history.received(message)
            name = self.history.begin(actor.name if actor else "verifier")
            await self._commit(actor, client, name, collect)
        return len(inputs)

    async def _observe(self, actor: Actor, client: Client) -> None:
        async with (
            client.stream_consumer(INPUTS, subscription="observer") as inputs,
            client.stream_consumer(OUTPUTS, subscription="observer") as outputs,
        ):
            while actor.take():
                await asyncio.gather(self._receive(inputs), self._receive(outputs))
                await actor.pause()

    async def _receive(self, consumer: Any) -> int:
        messages = await consumer.receive_batch(100, timeout=1.0)
        for message in messages:
            self.history.observed(message)
            consumer.ack(message)
        return len(messages)

    async def _operate(self, actor: Actor, client: Client) -> None:
        if actor.take():
            await asyncio.sleep(actor.rng.expovariate(0.3))
            with suppress(OperationRefused):
                for one in (await client.admin.transactions.list())[:1]:
                    await client.admin.transactions.abort(one.id, release=actor.rng.random() < 0.3)

    # --- the end ---

    async def verify(self) -> None:
        await self.interrupting
        await self.run.site.call(self._drain)
        self.history.check_complete()
        if self.retains:
            await self.run.site.call(self._read_again)
        await asyncio.sleep(SETTLED_S)
        await self.run.site.call(self._check_settled)
        await check_storage(self.world, self.run.site.oracle)

    async def _drain(self, client: Client) -> None:
        async def has_backlog(topic: str, name: str) -> bool:
            return (await client.admin.subscriptions.describe(topic, name)).backlog_messages > 0

        await asyncio.sleep(SETTLED_S)
        async with self._worker(client) as consumer, client.producer(OUTPUTS) as producer:
            while await self._process(None, client, consumer, producer) or await has_backlog(INPUTS, "workers"):
                pass
        for topic in (INPUTS, OUTPUTS):
            async with client.stream_consumer(topic, subscription="observer") as consumer:
                while await self._receive(consumer) or await has_backlog(topic, "observer"):
                    pass

    async def _read_again(self, client: Client) -> None:
        found = []
        for topic in (INPUTS, OUTPUTS):
            async with client.reader(topic, stop=LATEST) as reader:
                found += [message async for message in reader]
        self.history.check_read(found)

    async def _check_settled(self, client: Client) -> None:
        for name in self.world.brokers():
            for topic in (INPUTS, OUTPUTS):
                for shard in self.world.hosts[name].running.served.of_topic(topic):
                    if shard.unsettled_tags() or shard.log.stable_offset < shard.log.end_offset:
                        self.fail(f"liveness: a shard still waits for a transaction: shard={shard.shard_id}")
        # Listing loads the ids whose coordinator has died. Their latest transactions are then settled again.
        await client.admin.transactions.list()
        await asyncio.sleep(SETTLED_S)
        if left := await client.admin.transactions.list():
            self.fail(f"liveness: transactions have not ended: {left}")
