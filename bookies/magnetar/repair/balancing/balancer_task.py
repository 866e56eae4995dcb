"""Balances the bookies automatically, in the process of the elected auditor.

The balancer moves nothing itself. Each *round* is an ordinary rebalancing operation with a `trigger`. Every few
seconds, the balancer does the following:

1. Read the settings and the state of the cluster.
2. If balancing is off or must wait (see `balancer.py`), or a server has just started or stopped, cancel the round.
3. If no round is running and a check is due, read all ledgers and plan a round (see `rounds.py`).
4. Start the round, provided that this process is still elected, and that no other operation has started meanwhile.
5. Store the state and its reason if they have changed.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import structlog

from magnetar.ledger.placement.ensemble import unreachable
from magnetar.ledger.placement.promises import Promises, ReadPromises, no_promises
from magnetar.metadata import listing
from magnetar.metadata.model import balancing
from magnetar.metadata.model.balancing import BalancingSettings, BalancingState, BalancingStatus
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    COPY_BYTES_PER_S,
    NEW_COPY,
    CopyMove,
    CopyOperation,
    Goal,
    LedgerRecord,
    MoveState,
    OperationState,
)
from magnetar.metadata.store import Compare, MetadataStore, MetadataUnavailable, Put, unchanged
from magnetar.repair.balancing.balancer import Conditions
from magnetar.repair.balancing.expiry import History
from magnetar.repair.balancing.rounds import URGENT_ROOM_SHARE, Round, RoundInput, filling, plan_round
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance.computing import ComputationFailed, compute
from magnetar.repair.rebalance.operation_records import OperationRecords, of_kind
from magnetar.repair.rebalance.operation_txns import (
    StoredOperation,
    change_operation,
    create_operation,
    next_id,
    number,
)
from magnetar.repair.rebalance.requests import new_operation
from magnetar.runtime.supervisor import Supervisor

PASS_S = 2.0
PASS_IDLE_S = 15.0
"""While no round is running and the settings are unchanged, passes are this far apart, or half the delay."""
CHECK_S_MAX = 300.0
CHECK_PAUSE_FACTOR = 10
"""The pause after a check is at least this many times as long as the check took."""
ROUND_S = 1800
"""A round moves about as much as its rate allows in this time, so that its plan does not get far out of date."""
ROUND_BYTES_MIN = 8 << 30
STALLED_S = 300.0
PROMISES_S = 10.0
"""A round that adds copies notices a lowered policy after about this time. Its copies would never be removed."""
STALLED_LEDGERS_MAX = 1000

Lifetimes = Callable[[], Awaitable[Mapping[int, int]]]
"""Returns for how many microseconds each shard keeps its segments on bookies, if its policy limits that."""
OpenSegments = Callable[[], Awaitable[Sequence[LedgerRecord]]]
"""Returns the open segments as if they were closed."""

log = structlog.get_logger("magnetar.repair")


async def balance(
    store: MetadataStore,
    keyspace: Keyspace,
    metrics: RepairMetrics,
    lifetimes: Lifetimes,
    open_segments: OpenSegments,
    promises: ReadPromises,
    now_us: Callable[[], int],
    tasks: Supervisor,
    leader: Compare,
) -> None:
    """Runs the balancer until cancelled. `leader` is a condition that holds while this process is elected."""
    balancer = Balancer(store, keyspace, metrics, lifetimes, open_segments, now_us, leader, promises)
    try:
        while True:
            await asyncio.sleep(PASS_S)
            try:
                if await balancer.is_due(now_s := asyncio.get_running_loop().time()):
                    await balancer.step(now_s)
                    tasks.forget(balancer)
            except (MetadataUnavailable, DamagedRecord) as reason:
                log.info("automatic balancing interrupted: trying again", reason=str(reason))
            except Exception as error:
                tasks.report_bug(error, "balance the bookies", balancer)
    finally:
        tasks.forget(balancer)
        balancer.report(None)


class Balancer:
    """The balancer during one term of the auditor.

    Attributes:
        _changes: For each thing that is watched, its last value and when it got that value.
        _check_at: When the next regular check is due.
        _checked: The circumstances of the last check. Another check is due when they change.
        _measured: The state of the operator's last rebalance at the last check. A later one outdates the skew.
        _history: What is known about how fast shards are trimmed, or None before the first check.
        _filling: The bookies that were filling up when the running round was planned.
        _promised: The policies of the last plan, if it adds copies. They are read again at `_promises_at`.
        _abandoned: The last round that was to be cancelled. The attempt can fail, and its reason can pass before the
            next one.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        metrics: RepairMetrics,
        lifetimes: Lifetimes,
        open_segments: OpenSegments,
        now_us: Callable[[], int],
        leader: Compare,
        promises: ReadPromises = no_promises,
    ) -> None:
        self._read_promises = promises
        self._promised: Promises | None = None
        self._promises_at = 0.0
        self._store = store
        self._keyspace = keyspace
        self._records = OperationRecords(store, keyspace)
        self._metrics = metrics
        self._lifetimes = lifetimes
        self._open_segments = open_segments
        self._now_us = now_us
        self._leader = leader
        self._now_s = 0.0
        self._pass_at = 0.0
        self._settings_revision = 0
        self._status = BalancingStatus()
        self._changes: dict[str, tuple[object, float]] = {}
        self._check_at = 0.0
        self._checked: object = None
        self._measured: list[int] = []
        self._history: History | None = None
        self._continues = False
        self._filling: set[str] = set()
        self._abandoned = ""
        self._stalled: deque[int] = deque(maxlen=STALLED_LEDGERS_MAX)

    async def is_due(self, now_s: float) -> bool:
        if now_s >= self._pass_at:
            return True
        found = await self._store.get(self._keyspace.balancing())
        return found is not None and found.mod_revision != self._settings_revision

    async def step(self, now_s: float) -> None:
        """Runs one pass. `now_s` is a monotonic time. Raises MetadataUnavailable or DamagedRecord."""
        self._now_s, keys = now_s, self._keyspace
        found = await self._store.get(keys.balancing())
        if found is None:
            self.report(BalancingStatus(BalancingState.OFF))
            return
        self._settings_revision = found.mod_revision
        stored = await self._store.get(keys.balancing_status())
        before = self._status = BalancingStatus() if stored is None else balancing.decode_status(stored.value)
        seen = await self._read(balancing.decode_settings(found.value))
        await self._decide(seen)
        is_busy = seen.running_round is not None or self._status.state is BalancingState.MOVING
        self._pass_at = now_s if is_busy else now_s + min(PASS_IDLE_S, seen.settings.delay_s / 2)
        if self._status != before:
            await self._store.txn([self._leader], [self._put(self._status)])
        self.report(self._status)

    def report(self, status: BalancingStatus | None) -> None:
        for state in BalancingState:
            self._metrics.balancing_state.labels(state.name.lower()).set(status is not None and state is status.state)
        self._metrics.balancing_skew.set(float("nan") if status is None or status.skew is None else status.skew)

    async def _read(self, settings: BalancingSettings) -> Conditions:
        keys, under = self._keyspace, partial(listing.items, self._store)
        return Conditions(
            settings,
            await self._records.cluster(),
            await self._records.copy_operations(),
            {keys.parse_cookie(item.key): item.mod_revision async for item in under(keys.cookies_prefix())},
            [item.create_revision async for item in under(keys.brokers_prefix())],
            await self._store.get(keys.restored()) is not None,
        )

    async def _decide(self, seen: Conditions) -> None:
        running, unsettled = seen.running_round, self._unsettled(seen)
        waiting, is_outdated = seen.other_work() or unsettled, _last_by_operator(seen) != self._measured
        if is_outdated:
            self._status = replace(self._status, skew=None)
        if not seen.settings.enabled:
            self._become(BalancingState.OFF, "")
            await self._cancel(running)
        elif waiting:
            self._become(BalancingState.WAITING, waiting)
            await self._cancel(running)
            self._checked = None
            if (self._history is None or is_outdated) and len(seen.cluster.bookies) > 1 and not seen.other_work():
                await self._plan(seen)  # The first real check then knows how fast shards are trimmed.
        elif running is not None:
            await self._follow(running, seen)
        elif len(seen.cluster.bookies) < 2:
            self._rest(seen, "the cluster has only one bookie")
        else:
            bookies, left_out = seen.cluster.bookies, seen.left_out()
            circumstances = self._settings_revision, left_out, filling(bookies), filling(bookies, URGENT_ROOM_SHARE)
            if circumstances != self._checked or self._now_s >= self._check_at:
                self._checked = circumstances
                await self._check(seen)

    def _unchanged_s(self, name: str, value: object) -> float:
        """Returns for how long the value has been the same."""
        if name not in self._changes or self._changes[name][0] != value:
            self._changes[name] = value, self._now_s
        return self._now_s - self._changes[name][1]

    def _unsettled(self, seen: Conditions) -> str:
        """Returns what has changed within the delay, or "" if nothing has."""
        cluster, delay_s = seen.cluster, seen.settings.delay_s
        cut_off = unreachable(cluster.bookies.values()).keys()
        cordoned = {name for name, bookie in cluster.bookies.items() if bookie.cordoned}
        bookies_s = self._unchanged_s("bookies", (cluster.sessions, cluster.draining, cut_off, cordoned))
        operator_s = self._unchanged_s("operator", _last_by_operator(seen))
        brokers_s = self._unchanged_s("brokers", seen.brokers)
        if bookies_s < delay_s:
            return f"the bookies have changed in the last {delay_s:g} s"
        if operator_s < delay_s:
            return f"an operator's rebalance has ended in the last {delay_s:g} s"
        # A broker that keeps restarting must not let a disk fill up.
        if brokers_s < delay_s and not filling(cluster.bookies):
            return f"the brokers have changed in the last {delay_s:g} s"
        return ""

    def _become(self, state: BalancingState, reason: str) -> None:
        self._status = replace(self._status, state=state, reason=reason)

    def _rest(self, seen: Conditions, reason: str) -> None:
        """Records that nothing needs to move. The reason covers only the bookies that are up."""
        left_out = seen.left_out()
        self._become(BalancingState.WAITING if left_out else BalancingState.IDLE, left_out or reason)

    def _put(self, status: BalancingStatus) -> Put:
        return Put(self._keyspace.balancing_status(), balancing.encode_status(status))

    async def _cancel(self, running: StoredOperation[CopyOperation] | None) -> None:
        """Cancels the round unless an operator has paused it, and records that no operator has cancelled it."""
        if running is None or running.operation.state is not OperationState.RUNNING:
            return
        self._abandoned = running.operation.operation_id
        txn = change_operation(self._keyspace, running, replace(running.operation, state=OperationState.CANCELLED))
        status = replace(self._status, settled=number(running))
        if (await self._store.txn([*txn.compares, self._leader], [*txn.operations, self._put(status)])).succeeded:
            self._status = status
            log.info("balancing round cancelled", operation=running.operation.operation_id, reason=status.reason)

    async def _follow(self, running: StoredOperation[CopyOperation], seen: Conditions) -> None:
        operation, name = running.operation, running.operation.operation_id
        self._checked = None
        stalled_s = self._unchanged_s("round", (name, operation.moves_done, bool(operation.problems)))
        if operation.state is OperationState.PAUSED:
            self._become(BalancingState.HELD, f"{name} is paused: continue with `magnetar rebalance resume`")
        elif operation.problems and stalled_s >= STALLED_S:
            self._stalled += (t.task.ledger_id for t in seen.cluster.tasks if t.task.operation and t.task.problem)
            self._become(BalancingState.BLOCKED, f"{name} is stalled: {operation.problems[0]}")
            await self._cancel(running)
        elif not self._filling.issuperset(filling(seen.cluster.bookies)):
            self._become(BalancingState.WAITING, "a disk is filling up, which needs a new plan")
            await self._cancel(running)
        elif operation.state is OperationState.RUNNING and (name == self._abandoned or await self._demands_less()):
            self._become(BalancingState.WAITING, f"the plan of {name} is out of date")
            await self._cancel(running)
        elif operation.state is OperationState.RUNNING:
            self._become(BalancingState.MOVING, operation.trigger)

    async def _demands_less(self) -> bool:
        if self._promised is None or self._now_s < self._promises_at:
            return False
        clock = asyncio.get_running_loop().time
        started_s, promises = clock(), await self._read_promises()
        self._promises_at = self._now_s + max(PROMISES_S, CHECK_PAUSE_FACTOR * (clock() - started_s))
        return promises.demands_less(self._promised)

    async def _check(self, seen: Conditions) -> None:
        found = await self._plan(seen)
        if found is None:
            return
        self._continues = False
        if found.is_even and seen.operations:
            self._status = replace(self._status, settled=number(seen.operations[-1]))
        if not found.is_filling and (holding := seen.holding(self._status.settled, lacks_copies=found.lacks_copies)):
            left = "segments below the policy" if found.lacks_copies else "the bookies uneven"
            remedy = "continue with `magnetar rebalance auto --on`"
            self._become(BalancingState.HELD, f"an operator left {left} with {holding}: {remedy}")
        elif found.moves:
            self._checked = None
            await self._start(found, seen)
        elif found.is_filling or found.lacks_copies:
            self._become(BalancingState.BLOCKED, found.reason)
        else:
            self._rest(seen, found.reason)

    async def _plan(self, seen: Conditions) -> Round | None:
        """Reads all ledgers and plans a round. Returns None if planning failed."""
        settings, clock = seen.settings, asyncio.get_running_loop().time
        self._history, self._measured, started_s = self._history or {}, _last_by_operator(seen), clock()
        rate = settings.bytes_per_s or COPY_BYTES_PER_S
        max_bytes = max(ROUND_BYTES_MIN, rate * ROUND_S * (len(seen.cluster.bookies) // 2))
        try:
            given = RoundInput(
                self._now_us(),
                int(settings.delay_s * 1e6),
                max_bytes,
                await self._lifetimes(),
                self._history,
                await self._pinned(seen),
                set(self._stalled),
                self._continues,
                await self._has_new_bookie(seen),
            )
            snapshot = replace(await self._records.snapshot(), promises=await self._read_promises())
            snapshot = snapshot.with_open(await self._open_segments())
            found = await compute(partial(plan_round, given=given), snapshot, can_wait=True)
        except (ComputationFailed, DamagedRecord) as error:
            self._become(BalancingState.BLOCKED, str(error))
            return None
        finally:
            pause_s = max(min(settings.delay_s, CHECK_S_MAX), CHECK_PAUSE_FACTOR * (clock() - started_s))
            self._check_at = self._now_s + pause_s
        self._promised = snapshot.promises if found.lacks_copies else None
        self._history, self._status = found.history, replace(self._status, skew=round(found.skew, 3))
        return found

    async def _has_new_bookie(self, seen: Conditions) -> bool:
        oldest = (await self._store.range(self._keyspace.ledgers_prefix(), limit=1)).items
        done = (one.revision for one in seen.operations if one.operation.state is OperationState.DONE)
        return max(seen.cookies.values(), default=0) > max([0, *done, *(item.create_revision for item in oldest)])

    async def _pinned(self, seen: Conditions) -> set[int]:
        pinned: set[int] = set()
        for name in seen.pinning():
            moves = of_kind(await self._records.moves(name), CopyMove)
            pinned.update(move.ledger_id for move in moves if move.state is MoveState.DONE)
        return pinned

    async def _start(self, found: Round, seen: Conditions) -> None:
        # An operation that starts before this read is noticed below, and one that starts later takes the round's id.
        known = await self._records.operations()
        now = await self._read(seen.settings)
        if now.other_work() or (now.operations, now.cluster.sessions) != (seen.operations, seen.cluster.sessions):
            return
        name, moves = next_id(known), found.moves
        sources, targets = {move.source for move in moves}, {move.target for move in moves}
        pairs = len(targets) if NEW_COPY in sources else min(len(sources), len(targets))
        rate = pairs * (seen.settings.bytes_per_s or COPY_BYTES_PER_S)
        operation = new_operation(Goal.BYTES, seen.cluster.revision, moves, rate, name.encode())
        operation = replace(operation, operation_id=name, created_us=self._now_us(), trigger=found.reason)
        operation = replace(operation, adaptive=seen.settings.bytes_per_s is None)
        txn = create_operation(self._keyspace, operation, moves, known)
        compares = [*txn.compares, self._leader, unchanged(self._keyspace.balancing(), self._settings_revision)]
        self._filling = set(filling(seen.cluster.bookies))
        if (await self._store.txn(compares, txn.operations)).succeeded:
            self._continues = True
            self._become(BalancingState.MOVING, found.reason)
            kind = "filling" if found.is_filling else "copies" if found.lacks_copies else "uneven"
            self._metrics.balancing_rounds.labels(kind).inc()
            log.info("balancing round started", operation=name, reason=found.reason, bytes=operation.size_bytes)


def _last_by_operator(seen: Conditions) -> list[int]:
    """Returns the revision of the last operation that an operator has started, if there is one."""
    return [one.revision for one in seen.operations if not one.operation.trigger][-1:]
