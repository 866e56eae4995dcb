"""Takes over shards before a client requests them: claims them in batches, closes their ledgers and keeps them idle.

Three kinds of shards are taken over: shards whose owner's session has expired, closed shards that another broker has
handed off to this broker, and shards that this broker claimed but did not finish opening. Each round has these steps:

1. Read the shards' records, using one request for each range of neighbouring ids.
2. Claim the shards, many per transaction. Shards with open ledgers come first, newest first, because they were in use
   when their owner disappeared. If any record in a transaction has changed since it was read, each shard in that
   transaction is claimed individually.
3. Recover and close the shards with open ledgers in the same order, a limited number at a time. Shards without open
   ledgers become idle immediately. A shard for which `opens` is true is opened instead of closed.

Client requests do not wait for any of this: a requested shard is opened at once, and is skipped here. Its opening uses
the claim of step 2 if there is one. If a request and a takeover claim the same shard concurrently, only one of the two
claims succeeds. A failed takeover is retried a few times, and then left to the next periodic sweep
(`broker/changes.py`) or request.

Requested shards go first: steps 2 and 3 pause while many shards are being opened. The metadata requests of those shards
are batched too (`metadata/backends/batching.py`).

A takeover in bulk needs about one request for a shard instead of four or five, and no memory for unused topics.
Whenever the set of brokers changes, they check all shards without a live owner, because a claimant may have died.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.cluster.shards import ShardMetadata, ShardNotFound, ShardSnapshot
from magnetar.placement.idle_shards import IdleShards
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import MANY_OPENINGS, ServedShards
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.metrics import BrokerMetrics
from magnetar.v1 import common_pb2

ROUND_MAX = 10_000
"""Maximum number of shards whose records are in memory at a time."""

TOGETHER_MAX = 32
"""Maximum number of shards claimed in one transaction, if they fit."""

RECOVERIES_MAX = 32
"""Maximum number of concurrent recoveries. Each makes a few sequential calls to bookies and the metadata store."""

YIELD_S_MAX = 5.0
"""A round gives way to requested shards only for this long, because their openings may be stuck."""
RECOVERY_YIELD_S_MAX = 60.0
"""Recoveries give way this much longer while openings succeed, because a recovered shard has to be claimed again."""
YIELD_POLL_S = 0.05

ATTEMPTS = 5
"""Number of attempts for one shard before it is left to the next sweep."""

log = structlog.get_logger("magnetar.takeovers")


class Takeovers:
    """Claims and recovers shards in the background, and leaves them idle.

    Args:
        opens: Returns whether the shards of a topic that were in use should be opened without waiting for requests.
    """

    def __init__(
        self,
        ownership: Ownership,
        served: ServedShards,
        idle_shards: IdleShards,
        metrics: BrokerMetrics,
        rng: random.Random,
        supervisor: Supervisor,
        opens: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        self._opens = opens
        self._supervisor = supervisor
        self._ownership = ownership
        self._served = served
        self._idle_shards = idle_shards
        self._metrics = metrics
        self._rng = rng
        self._waiting: dict[int, None] = {}
        self._round: dict[int, None] = {}
        self._claimed: dict[int, ShardMetadata] = {}
        self._recovering: dict[int, asyncio.Task[None]] = {}
        self._unused_claims: dict[int, ShardMetadata] = {}
        """The claims of the shards in `_recovering` whose recovery has not begun."""
        self._own_openings = 0
        self._attempts: Counter[int] = Counter()
        self._rounds: asyncio.Task[None] | None = None
        self._idle = asyncio.Event()
        self._idle.set()
        self._stopped = False
        self._yields_until_s = 0.0

    def __len__(self) -> int:
        """Returns the number of takeovers that are waiting or in progress."""
        return len(self._waiting) + len(self._round) + len(self._claimed) + len(self._recovering)

    def begin(self, shards: Iterable[int]) -> None:
        """Takes these shards over in the background. Shards whose takeover is already pending are ignored."""
        for shard_id in shards:
            in_flight = shard_id in self._round or shard_id in self._claimed or shard_id in self._recovering
            if not in_flight and not self._stopped:
                self._waiting[shard_id] = None
        self._advance()

    def take_claim(self, shard_id: int) -> ShardMetadata | None:
        """Returns the shard's claim if its recovery is still queued. The caller then has to recover the shard."""
        claimed = self._claimed.pop(shard_id, None)
        if claimed is not None:
            self._advance()
        return claimed or self._unused_claims.pop(shard_id, None)

    async def idle(self) -> None:
        """Waits until every takeover has succeeded or been abandoned."""
        await self._idle.wait()

    async def stop(self) -> None:
        """Stops taking over shards. Recoveries in progress continue."""
        self._stopped = True
        self._waiting.clear()
        self._claimed.clear()
        tasks = [*self._recovering.values(), *([self._rounds] if self._rounds is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _advance(self) -> None:
        if self._waiting and self._rounds is None:
            self._rounds = asyncio.create_task(self._run_rounds(), name="claim shards")
            self._rounds.add_done_callback(self._rounds_ended)
        while self._claimed and len(self._recovering) < RECOVERIES_MAX:
            shard_id = next(iter(self._claimed))
            shard = self._unused_claims[shard_id] = self._claimed.pop(shard_id)
            task = asyncio.create_task(self._recover(shard), name=f"recover shard {shard_id}")
            self._recovering[shard_id] = task
            task.add_done_callback(partial(self._recovered, shard_id))
        if len(self):
            self._idle.clear()
        else:
            self._attempts.clear()
            self._idle.set()

    def _rounds_ended(self, _task: asyncio.Task[None]) -> None:
        self._rounds = None
        self._round = {}
        self._advance()

    def _recovered(self, shard_id: int, _task: asyncio.Task[None]) -> None:
        del self._recovering[shard_id]
        self._unused_claims.pop(shard_id, None)
        self._advance()

    # --- claiming ---

    async def _run_rounds(self) -> None:
        backoff = ExponentialBackoff(self._rng.random)
        while self._waiting:
            self._round = dict.fromkeys(itertools.islice(self._waiting, ROUND_MAX))
            for shard_id in self._round:
                del self._waiting[shard_id]
            try:
                await self._claim_all(list(self._round))
                self._supervisor.forget((self, "claim shards"))
                backoff = ExponentialBackoff(self._rng.random)
            except Exception as error:
                if again := self._to_retry(list(self._round), error, "claim shards"):
                    await asyncio.sleep(backoff.next_s())
                    self._waiting.update(again)
            self._round = {}

    async def _claim_all(self, shards: Sequence[int]) -> None:
        self._yields_until_s = asyncio.get_running_loop().time() + YIELD_S_MAX
        found = self._still_due(await self._ownership.read(shards))
        found.sort(key=lambda snapshot: (-snapshot.newest_ledger, snapshot.record.shard_id))
        while found:
            await self._yield_to_requests()
            some = self._still_due(found[:TOGETHER_MAX])
            del found[:TOGETHER_MAX]
            while some:
                claimed = await self._ownership.claim_together(some)
                if not claimed:
                    await self._claim_each([snapshot.record.shard_id for snapshot in some])
                    break
                self._keep(claimed)
                del some[: len(claimed)]

    async def _yield_to_requests(self, longer_s: float = 0.0) -> None:
        until_s = self._yields_until_s
        while self._served.opening_count - self._own_openings >= MANY_OPENINGS:
            extended_s = min(self._served.last_opened_at + YIELD_S_MAX, until_s + longer_s)
            if asyncio.get_running_loop().time() >= max(until_s, extended_s):
                return
            await asyncio.sleep(YIELD_POLL_S)

    async def _claim_each(self, shards: Sequence[int]) -> None:
        """Rereads the shards and claims them individually, skipping any that another broker has claimed meanwhile."""

        async def one(snapshot: ShardSnapshot) -> None:
            if self._served.is_closed(snapshot.record.shard_id):
                self._keep(await self._ownership.claim_together([snapshot]))

        due = self._still_due(await self._ownership.read(shards))
        for error in await asyncio.gather(*map(one, due), return_exceptions=True):
            if error is not None:
                raise error

    def _still_due(self, found: Iterable[ShardSnapshot]) -> list[ShardSnapshot]:
        """Returns the shards that still need a claim.

        Skips shards that are open or busy here, and shards that this session already owns with all ledgers closed.
        """
        due = []
        for snapshot in found:
            record = snapshot.record
            if not self._served.is_closed(record.shard_id):
                continue
            if record.owner == self._ownership.session and not snapshot.newest_ledger:
                self._idle_shards.add(record)
            else:
                due.append(snapshot)
        return due

    def _keep(self, claimed: Sequence[ShardMetadata]) -> None:
        self._metrics.claimed_together.inc(len(claimed))
        for shard in claimed:
            self._round.pop(shard.shard_id, None)
            if shard.ledgers:
                self._claimed[shard.shard_id] = shard
            elif self._served.is_closed(shard.shard_id):
                self._idle_shards.add(shard.record)
        self._advance()

    # --- recovering ---

    async def _recover(self, shard: ShardMetadata) -> None:
        try:
            if self._opens is not None and await self._opens(shard.record.topic):
                await self._open(shard.shard_id)
            else:
                await self._close(shard)
            self._supervisor.forget((self, "recover shards"))
        except Exception as error:
            if again := self._to_retry([shard.shard_id], error, "recover shards"):
                await asyncio.sleep(
                    ExponentialBackoff(self._rng.random).next_s() * (1 << self._attempts[shard.shard_id])
                )
                self._waiting.update(again)

    async def _open(self, shard_id: int) -> None:
        if shard_id in self._unused_claims:
            self._own_openings += 1
            try:
                with suppress(ShardNotFound):
                    shard = await self._served.open(shard_id, may_wait=True)
                    shard.defer_grace()
            finally:
                self._own_openings -= 1

    async def _close(self, shard: ShardMetadata) -> None:
        await self._yield_to_requests(RECOVERY_YIELD_S_MAX)
        # If a client has requested the shard meanwhile, opening it recovers it.
        if self._unused_claims.pop(shard.shard_id, None) is not None and self._served.is_closed(shard.shard_id):
            await shield(self._idle_shards.recover(shard))

    def _to_retry(self, shards: Sequence[int], error: Exception, name: str) -> dict[int, None]:
        """Returns the failed shards that have attempts left."""
        refused = rpc_error_of(error)
        if refused is None:
            self._supervisor.report_bug(error, name, (self, name), shards=len(shards), first=shards[:1])
            return {}
        if refused.reason != common_pb2.ERROR_REASON_UNAVAILABLE:
            return {}  # Another broker claimed them first.
        self._attempts.update(shards)
        again = dict.fromkeys(s for s in shards if self._attempts[s] < ATTEMPTS)
        if len(again) < len(shards):
            log.warning("shards were not taken over", shards=len(shards) - len(again), problem=refused.message)
        return again
