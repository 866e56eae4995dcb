"""Waits until bookies have copied a revision of the metadata. `metadata/cluster/barrier.py` explains why.

| Change | Who waits | If the copies stay behind | If too few bookies respond |
|---|---|---|---|
| A shard's open ledgers or their links | `ShardMetadata` | Keeps waiting | Keeps waiting |
| Other changes of a shard with open ledgers or an archive | `ShardMetadata` | Keeps waiting | Continues |
| Subscriptions, seeks, schemas and producer epochs | This store | The call's outcome is unknown | Continues |
| Administrative changes | This store | Continues with a warning | Continues with a warning |

The records of the third row also wait when they are read, because another broker may have just written them. Claims,
recoveries and closes wait for nothing: the shard confirms nothing before it has linked a ledger, at a later revision.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from magnetar.ledger.driver import NO_LAC_RESPONSE, log, response_of
from magnetar.ledger.transport.bookie_rpc import Bookies, LacQuery, LacResult
from magnetar.ledger.transport.probe import NO_LEDGER
from magnetar.metadata.cluster.barrier import Copied, CopiedStore
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import (
    Compare,
    DeletePrefix,
    KeyValue,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    RangeResult,
    TxnResult,
)

WAIT_S = 2.0
WIDEN_AFTER_S = 0.05
"""At first only one bookie more than the quorum is asked, because each request costs its bookie an fsync."""
ASK_AGAIN_S = 0.02
FAILED_S = 0.1
"""For how long a bookie that did not respond, or has no copy, is not asked again."""
JUST_NOW_S = 0.5
"""A change that has just waited in vain does not wait a second time for its warning."""
WARNING_INTERVAL_S = 60.0

_OF_CLIENTS = ("subscriptions/", "producers/", "schemas/", "topic-schemas/")
_NOT_AWAITED = (
    *("shards/", "pages/", "ledgers/", "index/", "owned/", "copies/"),
    *("brokers/", "elections/", "last-seen/", "clock", "sizes", "ids/", "drained/", "stamps/"),
)
"""The records of shards, which have their own barrier, and those that a rebuild drops, advances or can do without."""

NOT_COPIED = (
    "the change is in effect, but too few bookies have copied it: if the metadata store is lost before they do, repeat "
    "the change after the rebuild"
)


@dataclass(slots=True)
class _Copy:
    """What is known about the copy of one bookie."""

    revision: int = 0
    is_asked: bool = False
    ask_at_s: float = 0.0
    responded_s: float = -inf
    failed_s: float = -inf


@dataclass(slots=True, eq=False)
class _Waiter:
    revision: int
    quorum: int
    since_s: float
    outcome: asyncio.Future[Copied] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class BarrierStore(CopiedStore):
    """The metadata store of a broker. All waiters share one request in flight to each bookie."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace, bookies: Bookies, ack_quorum: int) -> None:
        super().__init__(store)
        self._keyspace = keyspace
        self._bookies = bookies
        self._ack_quorum = ack_quorum
        self._of_clients = tuple(keyspace.root + prefix for prefix in _OF_CLIENTS)
        self._not_awaited = tuple(keyspace.root + prefix for prefix in _NOT_AWAITED)
        self._loop = asyncio.get_running_loop()
        self._copies: dict[str, _Copy] = {}
        self._waiters: list[_Waiter] = []
        self._is_review_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._given_up = 0
        """Reads do not wait for revisions up to this one, which precede the broker or were awaited in vain."""
        self._gave_up_s = self._warned_s = -inf

    async def start(self) -> None:
        """Exempts the existing records from waits, so that a broker starts while bookies are still listing them."""
        self._given_up = (await self._store.range(self._keyspace.instance(), limit=1)).revision

    async def get(self, key: str) -> KeyValue | None:
        found = await self._store.get(key)
        if found is not None and key.startswith(self._of_clients):
            await self._wait_for_read([found])
        return found

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        found = await self._store.range(prefix, after=after, limit=limit)
        if found.items and prefix.startswith(self._of_clients):
            await self._wait_for_read(found.items)
        return found

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        result = await self._store.txn(compares, operations)
        if result.succeeded:
            keys = [one.prefix if isinstance(one, DeletePrefix) else one.key for one in operations]
            if any(not key.startswith(self._not_awaited) for key in keys):
                await self._wait(result.revision, is_for_client=any(key.startswith(self._of_clients) for key in keys))
        return result

    async def access_warning(self) -> str:
        if self._loop.time() < self._gave_up_s + JUST_NOW_S:
            return NOT_COPIED
        # A repeated request changes nothing, so the earlier change is covered by waiting for the present revision.
        with suppress(MetadataError):
            present = await compare_with_present(self._store, self._keyspace)
            if await self.wait_for_copies(present.revision) is Copied.YES:
                return ""
        return NOT_COPIED

    async def wait_for_copies(self, revision: int, quorum: int = 0) -> Copied:
        quorum = quorum or self._ack_quorum
        if self._count(revision) >= quorum:
            return Copied.YES
        waiter = _Waiter(revision, quorum, self._loop.time())
        self._waiters.append(waiter)
        self._review_soon()
        outcome = await waiter.outcome
        if outcome is not Copied.YES and self._loop.time() >= self._warned_s + WARNING_INTERVAL_S:
            self._warned_s = self._loop.time()
            behind = sorted(name for name, copy in self._copies.items() if copy.revision < revision)
            log.warning(
                "too few bookies have copied a change of the metadata: check that they run and reach the store",
                needed=quorum,
                behind=behind,
            )
        return outcome

    async def _wait_for_read(self, items: Iterable[KeyValue]) -> None:
        if (revision := max(item.mod_revision for item in items)) > self._given_up:
            await self._wait(revision, is_for_client=True)

    async def _wait(self, revision: int, *, is_for_client: bool) -> None:
        outcome = await self.wait_for_copies(revision)
        if outcome is Copied.NOT_YET and is_for_client:
            raise MetadataUnavailable("the bookies have not copied the last change of the metadata yet")
        if outcome is not Copied.YES:
            self._gave_up_s = self._loop.time()
        if outcome is Copied.TOO_FEW_BOOKIES:
            self._given_up = max(self._given_up, revision)

    def _count(self, revision: int) -> int:
        return sum(copy.revision >= revision for copy in self._copies.values())

    def _review_soon(self) -> None:
        if not self._is_review_due:
            self._is_review_due = True
            self._loop.call_soon(self._review)

    def _review(self) -> None:
        """Completes the waiters whose outcome is known, and asks bookies on behalf of the others."""
        self._is_review_due = False
        if self._timer is not None:
            self._timer.cancel()
        now_s = self._loop.time()
        registered = {
            one.bookie_id: self._copies.setdefault(one.bookie_id, _Copy()) for one in self._bookies.registered()
        }
        for waiter in self._waiters:
            if not waiter.outcome.done() and (outcome := self._outcome(waiter, registered.values(), now_s)):
                waiter.outcome.set_result(outcome)
        self._waiters = [waiter for waiter in self._waiters if not waiter.outcome.done()]
        if self._waiters:
            self._ask(registered, now_s)
            self._timer = self._loop.call_later(WIDEN_AFTER_S, self._review_soon)

    def _outcome(self, waiter: _Waiter, registered: Iterable[_Copy], now_s: float) -> Copied | None:
        have = self._count(waiter.revision)
        if have >= waiter.quorum:
            return Copied.YES
        behind = [copy for copy in registered if copy.revision < waiter.revision]
        if now_s < waiter.since_s + WAIT_S and any(copy.failed_s < waiter.since_s for copy in behind):
            return None
        responding = sum(copy.responded_s >= max(waiter.since_s, copy.failed_s) for copy in behind)
        if have + responding < waiter.quorum:
            return Copied.TOO_FEW_BOOKIES
        return Copied.NOT_YET if now_s >= waiter.since_s + WAIT_S else None

    def _ask(self, registered: dict[str, _Copy], now_s: float) -> None:
        names = sorted(registered, key=lambda name: -registered[name].revision)
        if now_s < self._waiters[0].since_s + WIDEN_AFTER_S:
            del names[max(waiter.quorum for waiter in self._waiters) + 1 :]
        for name in names:
            copy = registered[name]
            if copy.is_asked or now_s < copy.ask_at_s:
                continue
            # A request for a higher revision would delay the response to the waiters for lower ones.
            if revision := min((one.revision for one in self._waiters if one.revision > copy.revision), default=0):
                copy.is_asked = True
                response = self._bookies.rpc(name).read_lac(LacQuery(NO_LEDGER, 0, b"-", needs_revision=revision))
                response.add_done_callback(partial(self._responded, copy, revision))

    def _responded(self, copy: _Copy, asked: int, response: asyncio.Future[LacResult]) -> None:
        revision, now_s = response_of(response, NO_LAC_RESPONSE).copied_revision, self._loop.time()
        copy.is_asked = False
        if revision:
            copy.revision, copy.responded_s = max(copy.revision, revision), now_s
            copy.ask_at_s = now_s + ASK_AGAIN_S if revision < asked else 0.0
        else:
            copy.failed_s, copy.ask_at_s = now_s, now_s + FAILED_S
        self._review_soon()
