"""Makes a shard reject all producers except the one that has claimed its topic.

The topic's record has the newest epoch (`catalog/exclusivity.py`), and the shard's record has the epoch that the shard
enforces. If the shard's epoch does not admit a producer that is being opened, the shard's owner takes these steps:

1. It reads the topic's record. Unless that record has a higher epoch than the shard, the producer is rejected.
2. It closes all open producers, and waits until their batches in flight are stored.
3. It stores the epoch in the shard's record. This write fails if another broker has taken over the shard, and every
   later owner finds the epoch.

No producer opens between steps 2 and 3. An exclusive producer opens every shard before it publishes, and a split or
merge passes the topic's epoch on to the new shards. From then on, no shard stores a batch of an earlier producer.

Pulsar's producers take single shards, and only for as long as they stay open. `next_epoch` takes steps 2 and 3 for them
without the topic's record, so that later owners can recognize a producer that has been replaced.
"""

import asyncio
from collections.abc import Callable

from magnetar.catalog.exclusivity import ExclusivityRecords
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import Exclusivity
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.producers.budget import ByteBudget
from magnetar.v1 import common_pb2


class ProducerExcluded(RpcError):
    """The topic belongs to another producer, or no longer belongs to this exclusive producer.

    Args:
        had_access: Whether the producer could publish before. Two leaders that both answered this error by taking the
            topic over would keep fencing each other, so such a producer is told to stop.
    """

    def __init__(self, topic: str, exclusivity: Exclusivity, *, had_access: bool) -> None:
        if not exclusivity.is_exclusive:
            problem = "the topic is no longer exclusive to this producer: open a new producer"
        elif had_access:
            problem = (
                "another producer has taken exclusive access to the topic: stop publishing, because a new exclusive "
                "producer would take the topic back"
            )
        else:
            problem = (
                "another producer has exclusive access to the topic: take the topic over with access='exclusive', or "
                f"let all producers publish with `magnetar topics share {topic}`"
            )
        super().__init__(common_pb2.ERROR_REASON_PRODUCER_FENCED, f"{problem} (topic=`{topic}`)")


class ExclusiveAccess:
    """Decides which producers may open one shard. The epoch of a producer is 0 unless the producer is exclusive.

    Args:
        pending: The bytes of the shard's batches that are not stored yet.
        fail_producers: Stops all open producers with an error.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        records: ExclusivityRecords,
        pending: ByteBudget,
        fail_producers: Callable[[RpcError], None],
    ) -> None:
        self._log = shard_log
        self._records = records
        self._pending = pending
        self._fail_producers = fail_producers
        self._newest = shard_log.record.exclusivity
        self._changing = asyncio.Lock()

    @property
    def epoch(self) -> int:
        """The newest epoch, which may not be stored yet."""
        return self._newest.epoch

    def check(self, producer_epoch: int) -> None:
        """Raises RpcError unless the producer may open now."""
        if not self._newest.admits(producer_epoch):
            raise ProducerExcluded(self._log.record.topic, self._newest, had_access=producer_epoch > 0)
        if self._newest != self._log.record.exclusivity:
            raise unavailable(f"exclusive access to the shard is changing: try again (shard=`{self._log.shard_id}`)")

    async def prepare(self, producer_epoch: int) -> None:
        """Takes the steps in the module docstring if necessary. Raises RpcError, LogReleased or MetadataUnavailable."""
        if self._is_ready(producer_epoch):
            return
        found = await self._records.current(self._log.record.topic, producer_epoch)
        async with self._changing:
            if found.epoch > self._newest.epoch:
                self._newest = found
                self._fail_producers(ProducerExcluded(self._log.record.topic, found, had_access=True))
            if self._newest != self._log.record.exclusivity:
                await self._store_newest()

    async def next_epoch(self, now_us: int) -> int:
        """Gives a shard of a shared topic a higher epoch, and returns it. Raises RpcError or LogReleased."""
        async with self._changing:
            self.check(0)
            self._newest = taken = Exclusivity(max(self._newest.epoch + 1, now_us), is_exclusive=False)
            await self._store_newest()
        return taken.epoch

    async def _store_newest(self) -> None:
        stored = asyncio.Event()
        self._pending.when_released(stored.set)
        await stored.wait()
        await self._log.store_exclusivity(self._newest)

    def _is_ready(self, producer_epoch: int) -> bool:
        return self._newest.admits(producer_epoch) and self._newest == self._log.record.exclusivity
