"""Closes unused shards, keeps them idle, and reopens them when there may be something to trim.

An idle shard is still owned by this broker, has no open ledger and uses almost no resources. It was either unused on
this broker for a while, or claimed from a broker that is gone (`transfer/failover.py`). A request reopens the shard by
claiming it again in the metadata store.

An idle shard keeps its owner, so that clients, the balancer and drains know where it is and brokers do not compete for
it. A stopping broker hands off idle shards only if its shutdown takes more than a second. Otherwise they are claimed
soon enough when its session ends.
"""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.merging.merger import unopened_look_again_us
from magnetar.managed_log.owned_shard import LogParts
from magnetar.managed_log.recovery import OnLoss
from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.metadata.cluster.shards import ShardMetadata, ShardNotFound
from magnetar.metadata.model.records import ShardRecord, ShardState
from magnetar.metadata.store import MetadataError
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import CLOSE_ERRORS, CLOSE_S, ServedShards
from magnetar.placement.shard_table import NEVER_US, ServingState
from magnetar.runtime.shielding import shield
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.shard import ServedShard
from magnetar.wire.names import SCHEDULE_SUFFIX

CLOSED_AT_ONCE = 16
"""Maximum number of shards closed concurrently. Each takes one transaction and a few calls to bookies."""

CLOSED_PER_ROUND = 500
"""Maximum number of shards closed per round, so that other periodic work on all shards can run."""

REVISITS_PER_ROUND = 16
WOKEN_BEFORE_US = 60 * 1_000_000
"""An idle shard is opened this long before one of its scheduled messages is due."""


log = structlog.get_logger("magnetar.idle_shards")


class IdleShards:
    """Moves a broker's shards into and out of the idle state."""

    def __init__(self, served: ServedShards, ownership: Ownership, parts: LogParts, metrics: BrokerMetrics) -> None:
        self._served = served
        self._ownership = ownership
        self._parts = parts
        self._metrics = metrics

    async def close_unused(self, idle_s: float, excepted: Callable[[int], bool], *, only_awake: bool = False) -> None:
        """Closes the shards that have been unused for `idle_s`, except those for which `excepted` is true."""
        now = asyncio.get_running_loop().time()
        unused = []
        for shard in self._served.dormant.awake() if only_awake else self._served:
            if shard.in_use or excepted(shard.shard_id):
                shard.used_at = now
            elif now - shard.used_at >= idle_s and not shard.log.trimmer.end_acknowledged():
                unused.append(shard)

        async def one(shard: ServedShard) -> None:
            served = self._served.get(shard.shard_id) is shard and not self._served.is_stopping
            if served and not shard.in_use and not excepted(shard.shard_id) and self._ownership.session is not None:
                # No other task runs between this call and the transition to CLOSING, so no task sees a half-closed
                # shard.
                shard.begin_idle_close()
                await shield(self._served.begin(shard.shard_id, ServingState.CLOSING, self._close(shard)))

        await self._served.for_each(one, unused[:CLOSED_PER_ROUND], CLOSED_AT_ONCE)

    async def _close(self, shard: ServedShard) -> None:
        for feature in self._served.features:
            feature.closing_idle(shard)
        try:
            async with asyncio.timeout(CLOSE_S):
                await shard.close_idle()
        except (*CLOSE_ERRORS, TimeoutError) as error:
            self._metrics.rest_failures.inc()
            self._served.abandon(shard, "the shard could not be closed", error)
            return
        applied = shard.log.keeping
        with suppress(MetadataError):
            await shard.follow_policy()
        self._metrics.rested_shards.inc()
        due_us = min(filter(None, (work.wakes_at for work in shard.work.values())), default=0)
        self.add(shard.log.record, shard.log, due_us)
        if shard.log.keeping != applied:
            # The policy has changed since the last trim, so the shard has to be trimmed again.
            self._served.revisit([shard.shard_id])

    def recover(self, metadata: ShardMetadata) -> asyncio.Task[None]:
        """Recovers and closes the open ledgers of a newly claimed shard that is not open here, without serving it.

        The returned task raises LogError or LedgerError on failure, in which case the shard does not become idle.
        """
        return self._served.begin(metadata.shard_id, ServingState.CLOSING, self._recover(metadata))

    async def _recover(self, metadata: ShardMetadata) -> None:
        await ManagedLog.recover_and_close(metadata, self._parts)
        self.add(metadata.record)

    async def accept_loss(self, shard_id: int, on_loss: OnLoss) -> None:
        """Claims the shard from any owner and closes its ledgers, discarding the entries that no bookie returns.

        Raises LogError or LedgerError, in which case nothing is discarded, and the errors of `Ownership.seize`.
        """
        while not self._served.is_closed(shard_id):
            shard = self._served.get(shard_id)
            if shard is not None:
                self._served.release(shard, "an operator accepted the loss of entries in the shard")
            else:
                await self._served.wait_while_busy(shard_id)
        work = self._served.begin(shard_id, ServingState.CLOSING, self._accept_loss(shard_id, on_loss))
        await shield(work)

    async def _accept_loss(self, shard_id: int, on_loss: OnLoss) -> None:
        metadata = await self._ownership.seize(shard_id)
        await ManagedLog.recover_and_close(metadata, self._parts, accept_loss=True, on_loss=on_loss)
        self.add(metadata.record)

    def add(self, record: ShardRecord, closed: ManagedLog | None = None, due_us: int | None = None) -> None:
        """Marks the shard as idle if this broker's session still owns it.

        An idle shard is reopened later in three cases: it has messages, to which retention and merging apply; it has
        subscriptions that may expire; or it is sealed, and has to be deleted once it is empty.

        Args:
            closed: The shard's log, if this broker closed it because it had no clients.
            due_us: When the next scheduled message is due. 0 means never, and None means unknown.
        """
        if record.owner is None or record.owner != self._ownership.session:
            return
        may_expire = closed is not None and bool(closed.cursors and closed.keeping.expire_subscriptions_us)
        if not (record.segments or record.archive) and record.state is not ShardState.SEALED and not may_expire:
            revisit_us = NEVER_US
        elif closed is not None:
            revisit_us = closed.look_again_us()
        else:
            revisit_us = unopened_look_again_us(record, self._parts)
        if due_us is None and record.segments and record.topic.endswith(SCHEDULE_SUFFIX):
            due_us = self._parts.now_us()
        wakes_at_us = max(1, due_us - WOKEN_BEFORE_US) if due_us else 0
        unused_epoch, keeping = (0, DEFAULT_RULES) if closed is None else (record.epoch, closed.keeping)
        self._served.become_idle(record.shard_id, revisit_us, unused_epoch, wakes_at_us, keeping)

    async def open_due(self) -> None:
        """Opens the idle shards with scheduled messages that are due soon, and some of the idle shards that need a
        trim.
        """
        now_us = self._parts.now_us()
        await asyncio.gather(*map(self._open, self._served.waking(now_us)))
        for shard_id in list(itertools.islice(self._served.due(now_us), REVISITS_PER_ROUND)):
            await self._open(shard_id)

    async def _open(self, shard_id: int) -> None:
        try:
            await self._served.open(shard_id)
        except Exception as error:
            if rpc_error_of(error) is None and not isinstance(error, ShardNotFound):
                log.exception("idle shard could not be opened", shard=shard_id)
