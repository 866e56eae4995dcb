"""An operator raises and lowers the replicas of a topic, its namespace and the cluster, and bookies add the copies.

This feature can be added to `shared` and its features, and to `core`. The bookies repair and balance automatically, and
the operator also pauses and cancels their rounds. Some targets are killed during their copy. Some seeds use striping
over racks, and some use strict placement.

`copies.py` checks each change of a ledger's record. This module adds the rules that need the policies or the disks:

1. An added copy is complete on the target's disk when the ledger's record lists it.
2. No ledger gets more copies than some policy of its topic has demanded.
3. After the faults, every ledger that is not striped gets the copies of the last policy, and health agrees.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from simulation.feature import Feature
from simulation.features.shared import TOPIC
from simulation.rebalancing import Workers
from simulation.workload import KEPT
from simulation.world import Shape

from magnetar.client import Client, MagnetarError
from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.model.records import NEW_COPY, CopyClaim, CopyTask, LedgerRecord

PARTS = ("striping", "single-copies", "strict-replicas")
RACKS = ("r1", "r1", "r2", "r2", "r3")
STRICT_RACKS = (*RACKS, "r3")
PLAIN = ("2/2/2", "3/3/2", "4/4/2")
STRIPED = ("3/2/2", "4/2/2", "4/3/2")
STRICT = ("2/2/2", "3/3/2", "4/4/3")
NAMESPACE = "public/default"
SCOPES = ("topic", "namespace", "cluster")
DELAY_S = 1.0
PAUSE_S = 3.0
AMBUSHES_MAX = 2
RATES = (2_000, 20_000, 10_000_000)
"""At the lowest rate a copy takes seconds, so that faults and orders meet unfinished copies."""


class Replicas(Feature):
    name = "replicas"
    share = 0.15

    def shape(self, shape: Shape) -> Shape:
        rng, has_part = self.rng, self.run.has_part
        is_strict = has_part("strict-replicas", rng.random() < 0.15) or shape.is_strict
        is_striped = has_part("striping", rng.random() < 0.4) and not is_strict
        self._has_single = has_part("single-copies", rng.random() < 0.4) and not is_strict
        self._choices = [*(STRICT if is_strict else PLAIN), *STRIPED * is_striped, *["1/1/1"] * self._has_single]
        copies, racks = 1 if self._has_single else 2, STRICT_RACKS if is_strict else RACKS
        shape = replace(shape, bookies=len(racks), racks=racks, is_strict=is_strict, balances=True)
        return replace(shape, write_quorum=copies, ack_quorum=copies)

    def attach(self) -> None:
        world = self._world = self.run.world
        world.with_workers = partial(Workers.start, world, balances=True)
        if self._has_single:
            self.run.site.spare("lose disk")
        self._copies = world.boundaries.copies
        self._copies.on_copied = self._check_copy
        self._copies.on_claimed = self._ambush
        self._ambushes = self.rng.randrange(AMBUSHES_MAX + 1)
        self._topic = TOPIC if self.run.has("shared") else KEPT
        self._demanded = Counter({"cluster": world.shape.write_quorum})
        """The highest write quorum that the operator has requested for each scope."""
        self._is_over = False
        self._added = 0

    def _ambush(self, claim: CopyClaim) -> None:
        """Kills the target of a new copy, because most copies take too little time to meet a random fault."""
        if claim.replaces == NEW_COPY and self._ambushes and self.rng.random() < 0.5:
            self._ambushes -= 1
            world, delay_s = self._world, self.rng.choice([0.0, 0.01]) * self.rng.random()
            later = partial(world.loop.call_later, context=world.loop.outside.context)
            later(delay_s, world.kill, claim.target)
            later(delay_s + self.rng.choice([0.1, 8.0]), world.start_host, claim.target)

    def _check_copy(self, task: CopyTask, before: LedgerRecord, after: LedgerRecord) -> None:
        if task.replica_slot != NEW_COPY:
            return
        self._added += 1
        stored = self._world.boundaries.stored(task.target, after.ledger_id)
        missing = [entry for entry in range(after.last_entry + 1) if entry not in stored]
        if missing and task.target not in self._world.lost_disks:
            self.fail(f"copies: an unfinished copy is listed: {after} entries={missing[:5]}")
        shard = self._world.boundaries.shard(after.shard_id)
        # Schedules, dead letters and restored copies have topics whose names begin with that of their source.
        is_of_topic = shard is None or self._topic in shard.topic
        if after.write_quorum > max(self._demanded[scope] for scope in SCOPES if scope != "topic" or is_of_topic):
            self.fail(f"copies: a ledger has more copies than any policy demanded: {after} {self._demanded}")

    async def prepare(self) -> None:
        await self._order(lambda client: client.admin.rebalance.auto(delay=DELAY_S, throttle=self.rng.choice(RATES)))

    async def start(self) -> None:
        self._task = asyncio.create_task(self._operate())

    def heal(self) -> None:
        self._is_over = True

    async def _operate(self) -> None:
        while not self._is_over:
            await asyncio.sleep(self.rng.expovariate(1 / PAUSE_S))
            rounds = [name for name, one in self._copies.operations.items() if one.trigger and not one.ended_us]
            if rounds and self.rng.random() < 0.5:
                await self._order(partial(self._interrupt, rounds[0]))
            else:
                replicas = self.rng.choice([None, *self._choices])
                await self._order(partial(self._set_replicas, self.rng.choice(SCOPES), replicas))

    async def _order(self, work: Callable[[Client], Awaitable[Any]]) -> None:
        with suppress(MagnetarError):  # The faults may prevent it, and a policy is refused while bookies are down.
            await self.run.site.call(work, timeout_s=3600)

    async def _interrupt(self, name: str, client: Client) -> None:
        rebalance = client.admin.rebalance
        if self.rng.random() < 0.5:
            await rebalance.cancel(name)
        else:
            await rebalance.pause(name)
            await asyncio.sleep(self.rng.random())
            await rebalance.resume(name)
        await rebalance.auto(enabled=True, throttle=self.rng.choice(RATES))

    async def _set_replicas(self, scope: str, replicas: str | None, client: Client) -> None:
        self.run.note("operator sets the replicas of the", scope, "to", replicas)
        change: dict[str, Any] = {"unset": ["replicas"]} if replicas is None else {"replicas": replicas}
        self._demanded[scope] = max(self._demanded[scope], _write_quorum(replicas) if replicas else 0)
        if scope == "topic":
            await client.admin.topics.policy(self._topic, **change)
        elif scope == "namespace":
            await client.admin.namespaces.policy(NAMESPACE, **change)
        else:
            await client.admin.cluster.policy(**change)

    async def stop(self) -> None:
        await self.run.finish(self._task, "the changes of the replicas")

    async def drill(self) -> None:
        """Leaves one policy, which is high enough to demand some copies, and waits until all ledgers meet it."""
        site, replicas = self.run.site, self.rng.choice([one for one in self._choices if _write_quorum(one) > 2])
        await site.until(partial(site.call, partial(self._settle_policy, replicas)))
        await site.until(partial(site.call, partial(self._shortfall, _write_quorum(replicas))), "policy")

    async def _settle_policy(self, replicas: str, client: Client) -> str:
        try:
            await self._set_replicas("cluster", replicas, client)
            await self._set_replicas("namespace", None, client)
            await self._set_replicas("topic", None, client)
            await client.admin.rebalance.auto(enabled=True, throttle=RATES[-1])
            for name in [name for name, one in self._copies.operations.items() if not one.ended_us]:
                await client.admin.rebalance.throttle(name, RATES[-1])
                await client.admin.rebalance.resume(name)
            await client.admin.cluster.repair(forget_unknown=self.run.has("rebuild"))
        except MagnetarError as error:
            return str(error)
        return ""

    async def _shortfall(self, copies: int, client: Client) -> str:
        await asyncio.sleep(DELAY_S)
        keyspace = self._world.keyspace
        items = (await self._world.metadata.store.range(keyspace.root)).items
        kinds = KeyKind.LEDGER, KeyKind.SHARD_LEDGER
        ledgers = [decode_ledger(item.value) for item in items if keyspace.parse(item.key)[0] in kinds]
        short = [one for one in ledgers if one.write_quorum < copies]
        if lacking := [one for one in short if one.write_quorum == one.ensemble_size]:
            return f"{len(lacking)} ledgers lack copies: {lacking[0]} {await client.admin.rebalance.auto()}"
        reported = (await client.admin.cluster.health(fresh=True)).below_policy
        if reported is None or reported.ledgers != reported.striped or bool(reported.ledgers) != bool(short):
            return f"health reports {reported}, but {len(short)} striped ledgers lack copies"
        return ""

    @property
    def facts(self) -> str:
        return f"added={self._added} striped={sum(one.is_striped for one in self._world.boundaries.ledgers())}"


def _write_quorum(replicas: str) -> int:
    return int(replicas.split("/")[1])
