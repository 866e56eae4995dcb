"""Hands off all shards of a drained broker, for as long as it is drained.

An operator drains a broker by writing a metadata key. The key outlives the broker process, so draining continues after
a restart. Each shard goes to the remaining broker that its id maps to, a limited number at a time, and failed hand-offs
are retried. Nothing is handed off if no other broker may own shards.

A stopping broker also hands off its idle shards if the shutdown takes long. Other brokers would not claim these shards
before its session ends, so clients that need them would have to wait until then.
"""

import asyncio
import random

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.runtime.backoff import ExponentialBackoff

DRAINED_AT_ONCE = 16
"""Maximum number of concurrent hand-offs. Each pauses a shard's producers, and pauses are shorter when few overlap."""

IDLE_AT_ONCE = 16
"""Maximum number of idle shards that a stopping broker hands off concurrently. Their requests share batches."""

IDLE_KEPT_S = 1.0
"""A stopping broker hands off its idle shards only after this delay.

If it stops sooner, other brokers claim those shards afterwards, many per transaction.
"""

DRAINED = "the broker is being drained"
STOPPING = "the broker is stopping"

log = structlog.get_logger("magnetar.drain")


class Drainer:
    """Hands off this broker's shards while it is drained.

    Call `changed` whenever brokers, drains or owners may have changed.
    """

    def __init__(
        self,
        broker_id: str,
        ownership: Ownership,
        view: ClusterView,
        served: ServedShards,
        hand_off_task: HandOffTask,
        rng: random.Random,
    ) -> None:
        self._broker_id = broker_id
        self._ownership = ownership
        self._view = view
        self._served = served
        self._hand_off_task = hand_off_task
        self._rng = rng
        self._changed = asyncio.Event()

    def changed(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Runs until cancelled. Hand-offs in progress continue after the cancellation."""
        backoff = ExponentialBackoff(self._rng.random)
        while True:
            await self._changed.wait()
            self._changed.clear()
            while self._view.drained(self._broker_id) and (shards := self.shards()):
                if await self._hand_off_all(shards):
                    backoff = ExponentialBackoff(self._rng.random)
                else:
                    await asyncio.sleep(backoff.next_s())

    async def hand_off_idle(self) -> None:
        """Hands off the idle shards of a stopping broker. It moves few at a time, so as not to slow down active shards.

        Shards that remain when this is cancelled are claimed as they would be after a crash.
        """
        await asyncio.sleep(IDLE_KEPT_S)
        remaining = iter(self._served.idle)

        async def work() -> None:
            for shard_id in remaining:
                await self._hand_off(shard_id, STOPPING)

        await asyncio.gather(*(work() for _ in range(IDLE_AT_ONCE)))

    def shards(self) -> set[int]:
        """Returns this broker's shards, open or not, for which there is a broker to hand off to."""
        shards = {shard.shard_id for shard in self._served} | set(self._ownership.mine())
        return {shard_id for shard_id in shards if self._target(shard_id) is not None}

    def _target(self, shard_id: int) -> LiveBroker | None:
        """Returns the broker to hand the shard off to.

        The target is never a drained broker. Otherwise two drained brokers would pass the shard back and forth.
        """
        target = self._ownership.successor(shard_id)
        return None if target is None or self._view.drained(target.owner.broker_id) else target

    async def _hand_off_all(self, shards: set[int]) -> bool:
        """Hands off the shards, and returns whether at least one of them has a new owner."""
        slots = asyncio.Semaphore(DRAINED_AT_ONCE)

        async def one(shard_id: int) -> bool:
            async with slots:
                return self._view.drained(self._broker_id) and await self._hand_off(shard_id, DRAINED)

        log.info("draining", broker=self._broker_id, shards=len(shards))
        return any(await asyncio.gather(*map(one, sorted(shards))))

    async def _hand_off(self, shard_id: int, reason: str) -> bool:
        target = self._target(shard_id)
        if target is None:
            return False
        try:
            await self._hand_off_task.hand_off(shard_id, target, reason)
        except ShardNotFound:
            return True
        except Exception as error:
            if rpc_error_of(error) is None:
                log.exception("hand-off failed", shard=shard_id)
            else:
                log.warning("shard was not handed off", shard=shard_id, problem=str(error))
            return False
        return True
