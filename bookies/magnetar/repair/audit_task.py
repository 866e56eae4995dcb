"""The elected auditor, which creates, updates and removes copy tasks when bookies are lost, return or are drained.

The auditor is one of the bookies. A *copy task* tells a target bookie to fetch one replica of a ledger. The target
first writes a *claim* into the ledger's record, which keeps other copies of that ledger from starting.

A pass runs after each change to the relevant records, and every few seconds:

1. Read the bookies' sessions and cookies, the drain requests, the records of lost bookies, the repair settings and the
   tasks. If a listing is incomplete, abort the pass, so that nothing is concluded from partial data.
2. Store which bookies are lost and since when. The wait for a lost bookie then survives a change of auditor, and
   brokers learn which bookies the auditor has stopped waiting for.
3. Update the tasks as decided by `audit.py`. A claim that is no longer valid is removed in the same transaction.
4. For each bookie whose copies must be moved, read its ledgers from the bookie's ledger index in the metadata store.
   Create a task for each closed ledger that has none, up to the limit. Open ledgers are left for their owners to close.

Steps 3 and 4 handle many ledgers at once, so that their requests share batches, and handle repair before drains.
If some ledgers of the lost bookies have fewer copies left than others, step 4 begins with those.

A sweep over the records of all closed ledgers finds what the index and the watched changes do not reveal: vacant
replica slots without a task, unknown bookies, and claims without a task. The sweep also counts the ledgers that span
fewer racks or hosts than possible. Only a rebalancing moves those ledgers (see `rebalance/planner.py`).

Two auditors may both believe that they are elected. Every transaction is therefore conditional on the auditor still
being elected, and on the records on which the decision was based. These conditions make the auditor correct; the
election only avoids duplicate work.
"""

import asyncio
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

import structlog

from magnetar.ledger.placement.ensemble import hosts_of, lacks_racks
from magnetar.ledger.placement.promises import Promises, ReadPromises, Shortfall, no_promises
from magnetar.ledger.quorum import ENSEMBLE_SIZE_MAX
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.election import Election
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_bookie,
    decode_drain,
    decode_loss,
    decode_operation,
    encode_loss,
)
from magnetar.metadata.model.keyspace import Keyspace, UnknownKey
from magnetar.metadata.model.records import (
    NO_ENTRY,
    VACANT,
    BookieRegistration,
    CopyReason,
    CopyTask,
    LedgerRecord,
    Loss,
)
from magnetar.metadata.store import (
    Compare,
    Delete,
    KeyValue,
    MetadataStore,
    MetadataUnavailable,
    Put,
    absent,
    exists,
    unchanged,
)
from magnetar.metadata.txns import copies
from magnetar.metadata.txns.copies import CopyTxn, StoredLedger, StoredTask
from magnetar.metadata.watch_prefix import Follower
from magnetar.repair import audit
from magnetar.repair.audit import AuditSnapshot, Load
from magnetar.repair.copy_queue import URGENCY
from magnetar.repair.groups import GROUP_MAX, in_groups
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.urgency import WANTING, copies_left, endangering
from magnetar.repair.window import is_small, weight_of
from magnetar.runtime.supervisor import Supervisor

ELECTION = "auditor"
PASS_S = 5.0
GROUP_S = 0.5
"""Changes arrive in bursts, so a pass starts this long after the first change. A drain starts at once."""
PAUSE_GROWTH = 1.5
"""No watch reports that an open ledger was closed. While a bookie is emptied, the pause between two passes therefore
starts at GROUP_S after each change, and grows by this factor."""
SWEEP_S = 300.0
INDEX_KEYS_PER_PASS = 4_000
"""The number of index keys per bookie that a pass reads to find ledgers without a task. The next pass resumes there."""
POSTPONED_PER_PASS = 256
"""A pass stops reading a bookie's index after it has postponed this many ledgers (see `_must_postpone`).

The next pass resumes at that position.
"""
RETRY_S = 1.0
WEAKEST_MAX = 1_000_000
"""This many ledgers with the same number of copies left are repaired before those that have more."""
START_US = 10_000_000
"""How long a bookie must be missing before a warning is logged.

A starting bookie briefly has a cookie but no session.
"""
LOST = "bookie is lost: waiting for it to return"
GIVEN_UP = "stopped waiting for a lost bookie: re-replicating its ledgers"

Key = tuple[int, str]

log = structlog.get_logger("magnetar.repair")


class AuditTask:
    """A candidate for the auditor role. Call `start` in every process that may become the auditor.

    Args:
        duties: Coroutine functions that run alongside the audit while this process is elected. Each receives a
            transaction condition that holds for the duration of the term.
        last_seen: The last registration of each bookie. The caller keeps it up to date, also between terms.
        promises: Reads the replicas that the policies demand.
    """

    def __init__(
        self,
        candidate: str,
        store: MetadataStore,
        keyspace: Keyspace,
        metrics: RepairMetrics,
        *,
        now_us: Callable[[], int],
        duties: Sequence[Callable[[Compare], Coroutine[Any, Any, None]]] = (),
        rng: random.Random | None = None,
        last_seen: Mapping[str, BookieRegistration] | None = None,
        promises: ReadPromises = no_promises,
    ) -> None:
        self._promises = promises
        self._last_seen = {} if last_seen is None else last_seen
        self._endangering: tuple[object, frozenset[str]] = None, frozenset()
        """The circumstances and the result of the last search for bookies whose maintenance cannot be honoured."""
        self._duties = duties
        self._candidate = candidate
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._metrics = metrics
        self._now_us = now_us
        self._rng = rng or random.Random()
        self._election = Election(store, keyspace, ELECTION, candidate, rng=self._rng)
        self._term_holds = absent(keyspace.election(ELECTION))
        self._changed = asyncio.Event()
        self._drains_changed = asyncio.Event()
        self._pause_s = PASS_S
        self._is_emptying = False
        self.supervisor = Supervisor(log)
        self._root: asyncio.Task[None] | None = None
        self._swept_at = 0.0
        self._index_position: dict[str, str] = {}
        self._ensemble_size_min = ENSEMBLE_SIZE_MAX
        """The smallest ensemble among the ledgers that the sweeps have seen."""
        self._write_quorums: set[int] = set()
        """The write quorums of the ledgers that the sweeps have seen."""
        self._weakest: tuple[object, deque[int]] = None, deque()
        """The lost bookies of the last search for the ledgers with the fewest copies, and those that await a task."""
        self._blocked = 0
        """The number of tasks for which no target is possible."""
        self._postponed = 0
        """The number of ledgers of the current bookie that this pass has postponed."""
        self._missed: dict[str, tuple[int, str]] = {}
        """For each lost bookie, when this auditor first found it missing and the last message logged about it."""

    def start(self) -> None:
        self._root = self.supervisor.keep_running(self._run, "audit", candidate=self._candidate)

    async def stop(self) -> None:
        if self._root is not None:
            self._root.cancel()
            await asyncio.gather(self._root, return_exceptions=True)
        try:
            await self._election.resign()
        except MetadataUnavailable as reason:
            log.info("the auditor could not resign: its leadership expires with its lease", reason=str(reason))

    async def _run(self) -> None:
        while True:
            await self._election.campaign()
            log.info("auditor elected", candidate=self._candidate)
            self._swept_at = 0.0
            self._index_position.clear()
            self._missed.clear()
            lost = asyncio.create_task(self._election.wait_lost())
            leading = asyncio.create_task(self._lead())
            term_holds = self._election.still_leader()
            duties = self.supervisor.group()
            for duty in self._duties:
                duties.keep_running(partial(duty, term_holds), "rebalance bookies")
            try:
                await asyncio.wait((lost, leading), return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in (lost, leading, duties):
                    task.cancel()
                await asyncio.gather(lost, leading, *duties, return_exceptions=True)
            if not self._election.leader:
                self.supervisor.forget(self)
            log.info("auditor lost its leadership", candidate=self._candidate)

    async def _lead(self) -> None:
        """Runs audit passes for one term as the leader."""
        self._term_holds = self._election.still_leader()
        followers = self._followers()
        try:
            for follower in followers:
                await follower.start()
            while self._election.leader:
                self._changed.clear()
                self._drains_changed.clear()
                await self._wait_for_changes(await self._pass())
                self.supervisor.forget(self)
        except MetadataUnavailable as reason:
            log.info("auditor is waiting for the metadata store", reason=str(reason))
            await asyncio.sleep(RETRY_S)
        except Exception as error:
            self.supervisor.report_bug(error, "audit", self, candidate=self._candidate)
            await asyncio.sleep(RETRY_S)
        finally:
            # The end of the term can cancel this task while it waits, so cancel all followers before waiting for one.
            for follower in followers:
                follower.cancel()
            for follower in followers:
                await follower.close()

    def _followers(self) -> list[Follower]:
        keys = self._keyspace
        prefixes = (keys.bookies_prefix(), keys.cookies_prefix(), keys.bookie_drains_prefix(), keys.copies_prefix())
        callbacks = {prefix: partial(self._on_change, prefix) for prefix in (*prefixes, keys.repair())}
        return [Follower(self._store, prefix, call, call, list_keys=False) for prefix, call in callbacks.items()]

    def _on_change(self, prefix: str, _changes: object) -> None:
        self._changed.set()
        if prefix == self._keyspace.bookie_drains_prefix():
            self._drains_changed.set()

    async def _wait_for_changes(self, due_us: int | None) -> None:
        pause_s = min(self._pause_s, PASS_S) if self._is_emptying else PASS_S
        if due_us is not None:
            pause_s = min(pause_s, (due_us - self._now_us()) / 1e6)
        try:
            async with asyncio.timeout(max(GROUP_S, pause_s)):
                await self._changed.wait()
        except TimeoutError:
            self._pause_s = min(PASS_S, self._pause_s * PAUSE_GROWTH)
            return
        self._pause_s = GROUP_S
        with suppress(TimeoutError):
            async with asyncio.timeout(GROUP_S):
                await self._drains_changed.wait()

    async def _pass(self) -> int | None:
        """Runs one pass, logging metadata errors. Returns when the auditor will next give up on a bookie."""
        try:
            return await self.audit()
        except (DamagedRecord, UnknownKey, MetadataUnavailable) as reason:
            log.warning(
                "audit interrupted: trying again",
                candidate=self._candidate,
                reason=str(reason) or type(reason).__name__,
            )
            return None

    async def audit(self) -> int | None:
        """Runs one pass. Returns when the auditor will next give up on a bookie.

        If DamagedRecord, UnknownKey or MetadataUnavailable is raised, the pass makes no further decisions.
        """
        cluster, losses = await self._read_cluster()
        cluster = replace(cluster, endangering=await self._find_endangering(cluster), last_seen=self._last_seen)
        judged = audit.find_losses(cluster)
        await self._write_losses(judged, losses)
        self._log_losses(judged)
        cluster = replace(cluster, losses=judged)
        tasks = await self._tasks()
        load = audit.load_of(stored.task for stored in tasks.values())
        self._blocked = 0
        await self._decide_all(cluster, tasks, load)
        emptied = audit.emptied(cluster)
        self._is_emptying = bool(emptied)
        await self._repair_weakest(cluster, tasks, load)
        for bookie, reason in sorted(emptied.items(), key=lambda item: (URGENCY.index(item[1]), item[0])):
            await self._empty(cluster, bookie, reason, tasks, load)
        loop_time = asyncio.get_running_loop().time()
        if not self._swept_at or loop_time - self._swept_at >= SWEEP_S:
            await self._sweep(cluster, tasks, load)
            self._swept_at = loop_time
        await self._report(cluster, tasks)
        return audit.next_due_us(cluster)

    # --- reading ---

    async def _read_cluster(self) -> tuple[AuditSnapshot, dict[str, tuple[Loss, int]]]:
        keys = self._keyspace
        bookies = {
            keys.parse_bookie(item.key): decode_bookie(item.value) for item in await self._all(keys.bookies_prefix())
        }
        known = frozenset([keys.parse_cookie(item.key) for item in await self._all(keys.cookies_prefix())])
        drains = [decode_drain(item.value) for item in await self._all(keys.bookie_drains_prefix())]
        losses = {
            keys.parse_loss(item.key): (decode_loss(item.value), item.mod_revision)
            for item in await self._all(keys.losses_prefix())
        }
        settings = await self._records.repair()
        holding = [bookie for bookie in sorted(known - bookies.keys()) if await self._holds(bookie)]
        cluster = AuditSnapshot(
            bookies,
            known,
            frozenset(holding),
            frozenset(drain.bookie_id for drain in drains),
            {bookie: loss for bookie, (loss, _) in losses.items()},
            settings,
            self._now_us(),
            frozenset([drain.bookie_id for drain in drains if await self._is_unfinished(drain.operation)]),
        )
        return cluster, losses

    async def _find_endangering(self, cluster: AuditSnapshot) -> frozenset[str]:
        """Reads all ledgers if a bookie in maintenance and another one are missing, and again after each sweep."""
        if len(cluster.holding) < 2 or cluster.holding.isdisjoint(cluster.settings.in_maintenance(cluster.now_us)):
            return frozenset()
        if self._endangering[0] != (circumstances := (cluster.holding, self._swept_at)):
            found: set[str] = set()
            async for ledger in self._records.closed_ledgers():
                found |= endangering(ledger.record, cluster.holding)
            self._endangering = circumstances, frozenset(found)
        return self._endangering[1]

    async def _is_unfinished(self, operation_id: str) -> bool:
        found = await self._store.get(self._keyspace.operation(operation_id)) if operation_id else None
        return found is not None and not decode_operation(found.value).ended_us

    async def _holds(self, bookie: str) -> bool:
        return bool((await self._store.range(self._keyspace.index_prefix(bookie), limit=1)).items)

    async def _tasks(self) -> dict[Key, StoredTask]:
        return {
            (stored.task.ledger_id, stored.task.replica_slot): stored for stored in await self._records.copy_tasks()
        }

    async def _all(self, prefix: str) -> list[KeyValue]:
        return [item async for item in self._records.under(prefix)]

    # --- changing ---

    async def _write_losses(self, judged: dict[str, Loss], stored: dict[str, tuple[Loss, int]]) -> None:
        keys = self._keyspace
        for bookie in sorted(judged.keys() | stored.keys()):
            loss, (before, revision) = judged.get(bookie), stored.get(bookie, (None, 0))
            if loss == before:
                continue
            key = keys.loss(bookie)
            operation = Delete(key) if loss is None else Put(key, encode_loss(loss))
            await self._send(CopyTxn([unchanged(key, revision)], [operation]))

    def _log_losses(self, losses: Mapping[str, Loss]) -> None:
        """Logs each bookie that has been missing for longer than a startup takes, and later logs its return."""
        now_us = self._now_us()
        for bookie, loss in sorted(losses.items()):
            news = GIVEN_UP if loss.given_up else LOST
            missed_us, logged = self._missed.setdefault(bookie, (now_us, ""))
            if news != logged and now_us - missed_us >= START_US:
                self._missed[bookie] = missed_us, news
                log.warning(news, bookie=bookie)
        for bookie in sorted(self._missed.keys() - losses.keys()):
            if self._missed.pop(bookie)[1]:
                log.warning("bookie is back, or was removed", bookie=bookie)

    async def _decide_all(self, cluster: AuditSnapshot, tasks: dict[Key, StoredTask], load: Load) -> None:
        """The tasks of one ledger are decided one after the other, because each decision depends on the others."""
        undecided: dict[int, list[StoredTask]] = {}
        for stored in sorted(tasks.values(), key=lambda one: URGENCY.index(one.task.reason)):
            if audit.needs_decision(cluster, stored.task):
                undecided.setdefault(stored.task.ledger_id, []).append(stored)

        async def decide(of_ledger: list[StoredTask]) -> None:
            for stored in of_ledger:
                await self._decide(cluster, stored, tasks, load)

        await in_groups(decide, list(undecided.values()))

    async def _decide(
        self, cluster: AuditSnapshot, stored: StoredTask, tasks: dict[Key, StoredTask], load: Load
    ) -> None:
        task = stored.task
        ledger = await self._records.closed_ledger(task.ledger_id)
        if ledger is None:
            await self._send(copies.drop_orphan(self._keyspace, stored))
            tasks.pop((task.ledger_id, task.replica_slot), None)
            return
        new_task = audit.decide(
            cluster, task, ledger.record, load, self._rng, _others(tasks, ledger.record, task.replica_slot)
        )
        if new_task is not None and audit.is_blocked(new_task):
            # Postponing deletes the task, and a later pass creates it again. A task that records a range of missing
            # entries is never postponed, because that range would be lost.
            if new_task.last_entry == NO_ENTRY and self._must_postpone(ledger.record, new_task):
                new_task = None
            else:
                self._blocked += 1
        if new_task == task:
            return
        if new_task is not None and (new_task.target, new_task.replica_slot) == (task.target, task.replica_slot):
            txn = copies.change_task(self._keyspace, stored, new_task)  # The task's claim stays valid.
        else:
            txn = copies.give_up(self._keyspace, ledger, stored, new_task)
        if await self._send(txn):
            tasks.pop((task.ledger_id, task.replica_slot))
            if new_task is not None:
                tasks[task.ledger_id, task.replica_slot] = StoredTask(new_task, 0)
            log.info(
                "copy task changed",
                ledger=task.ledger_id,
                replica_slot=task.replica_slot or "vacant",
                before=task,
                after=new_task,
            )

    async def _repair_weakest(self, cluster: AuditSnapshot, tasks: dict[Key, StoredTask], load: Load) -> None:
        """Creates the tasks of the ledgers that have fewer copies left than others, before those get any."""
        lost = sorted(name for name, loss in cluster.losses.items() if loss.given_up and name in cluster.holding)
        if self._weakest[0] != lost:
            self._weakest = lost, deque(await self._find_weakest(lost))
        waiting = self._weakest[1]
        while waiting and cluster.settings.enabled and audit.capacity_for(one.task for one in tasks.values()) > 0:
            group = list(islice(waiting, GROUP_MAX))
            for bookie in lost:
                create = partial(self._create_for, cluster, bookie, CopyReason.LOST, tasks, load)
                if None in await in_groups(create, [one for one in group if (one, bookie) not in tasks]):
                    return
            for _ in group:
                waiting.popleft()

    async def _find_weakest(self, lost: Collection[str]) -> list[int]:
        """Reads all ledgers, unless those of the lost bookies must all have the same number of copies left."""
        if not lost or (len(lost) == 1 and len(self._write_quorums) == 1):
            return []
        found: dict[int, list[int]] = {}
        async for ledger in self._records.closed_ledgers():
            # Nothing can be copied from a ledger without any copy.
            if not ledger.record.bookies().isdisjoint(lost) and (copies := copies_left(ledger.record, lost)):
                alike = found.setdefault(copies, [])
                if len(alike) < WEAKEST_MAX:
                    alike.append(ledger.record.ledger_id)
        return [ledger_id for copies in sorted(found)[:-1] for ledger_id in found[copies]]

    async def _empty(
        self, cluster: AuditSnapshot, bookie: str, reason: CopyReason, tasks: dict[Key, StoredTask], load: Load
    ) -> None:
        """Creates tasks for the ledgers of a bookie whose copies must be moved, up to the limit."""
        if not cluster.settings.enabled:
            return
        prefix = self._keyspace.index_prefix(bookie)
        capacity = audit.capacity_for(stored.task for stored in tasks.values())
        if capacity <= 0 and self._blocked >= audit.BLOCKED_TASKS_MAX:
            return  # Keep the position, so that the next pass does not read the postponed ledgers again.
        keys_read = self._postponed = 0
        position = self._index_position.pop(bookie, "")
        follows_postponed = bool(position) and self._blocked >= audit.BLOCKED_TASKS_MAX
        create = partial(self._create_for, cluster, bookie, reason, tasks, load)
        async for page in listing.pages(self._store, prefix, after=position):
            ledger_ids = [self._keyspace.parse_index(item.key)[1] for item in page.items]
            left = [ledger_id for ledger_id in ledger_ids if (ledger_id, bookie) not in tasks]
            while left and capacity > 0:
                size = min(GROUP_MAX, math.ceil(capacity), POSTPONED_PER_PASS - self._postponed)
                group, left = left[:size], left[size:]
                weights = await in_groups(create, group)
                capacity -= sum(filter(None, weights))
                is_full = capacity <= 0 and (self._postponed or follows_postponed)
                if is_full or self._postponed >= POSTPONED_PER_PASS or set(weights) == {None}:
                    self._index_position[bookie] = self._keyspace.index(bookie, group[-1])
                    return
            if capacity <= 0:
                return
            keys_read += len(page.items)
            if keys_read >= INDEX_KEYS_PER_PASS:
                self._index_position[bookie] = page.items[-1].key
                return

    async def _create_for(
        self,
        cluster: AuditSnapshot,
        bookie: str,
        reason: CopyReason,
        tasks: dict[Key, StoredTask],
        load: Load,
        ledger_id: int,
    ) -> float | None:
        """Creates the task that moves a ledger off the bookie, and returns its weight, or 0 if none was created.

        Returns None if the ledger is small and its targets are busy. A task that waits for a target would cost more
        than the copy, so a later pass creates it.
        """
        ledger = await self._records.closed_ledger(ledger_id)
        if ledger is None or not copies.is_named(ledger.record, bookie):
            return 0.0
        record = ledger.record
        task = audit.new_task(cluster, record, bookie, reason, load, self._rng, _others(tasks, record, bookie))
        if not task.target and not task.problem and is_small(max(1, record.length)):
            self._postponed += 1
            return None
        return weight_of(task) * await self._create(cluster, ledger, task, tasks)

    async def _create(
        self, cluster: AuditSnapshot, ledger: StoredLedger, task: CopyTask, tasks: dict[Key, StoredTask]
    ) -> bool:
        if self._must_postpone(ledger.record, task):
            self._postponed += 1
            return False
        txn = copies.create_task(self._keyspace, ledger, task)
        txn.compares += self._because(cluster, task.replica_slot, task.reason)
        self._blocked += audit.is_blocked(task)  # The other ledgers of the group are decided before the response.
        if await self._send(txn):
            tasks[task.ledger_id, task.replica_slot] = StoredTask(task, 0)
            return True
        self._blocked -= audit.is_blocked(task)
        return False

    def _must_postpone(self, record: LedgerRecord, task: CopyTask) -> bool:
        """Returns whether to postpone a task that has no possible target, to leave room for tasks that have one.

        A ledger with strict placement or a large ensemble may have no possible target while other ledgers have one. If
        such ledgers used up TASKS_MAX, the other ledgers would not be repaired. The same goes for a copy that may wait,
        which has fewer possible targets than an urgent one.
        """
        needs_more = record.rack_members_max > 0 or record.ensemble_size > self._ensemble_size_min
        needs_more |= task.reason is CopyReason.DRAINING or task.problem in (audit.NO_ROOM, audit.NO_ROUTE)
        return needs_more and audit.is_blocked(task) and self._blocked >= audit.BLOCKED_TASKS_MAX

    def _because(self, cluster: AuditSnapshot, replica_slot: str, reason: CopyReason) -> list[Compare]:
        """Returns conditions that ensure that the reason for the copy still holds when the transaction is applied."""
        if replica_slot == VACANT:
            return []
        keys = self._keyspace
        if reason is CopyReason.DRAINING:
            return [exists(keys.bookie_drain(replica_slot))]
        compares = [absent(keys.bookie(replica_slot))]
        return [*compares, absent(keys.cookie(replica_slot))] if audit.is_unknown(cluster, replica_slot) else compares

    async def _send(self, txn: CopyTxn) -> bool:
        """Runs the transaction. Returns False if a record changed since it was read; the next pass then decides again.

        Raises MetadataUnavailable.
        """
        result = await self._store.txn([*txn.compares, self._term_holds], txn.operations)
        if not result.succeeded:
            self._changed.set()
        return result.succeeded

    # --- all records ---

    async def _sweep(self, cluster: AuditSnapshot, tasks: dict[Key, StoredTask], load: Load) -> None:
        capacity = audit.capacity_for(stored.task for stored in tasks.values())
        racks = cluster.racks
        hosts = hosts_of([cluster.bookies[name] for name in racks])
        lacking_racks = sharing_hosts = 0
        promises, shortfall = await self._promises_if_readable(), Shortfall()
        async for ledger in self._records.closed_ledgers():
            self._ensemble_size_min = min(self._ensemble_size_min, ledger.record.ensemble_size)
            self._write_quorums.add(ledger.record.write_quorum)
            if promises is not None:
                shortfall.count(promises, ledger.record)
            lacking_racks += lacks_racks(ledger.record, racks)
            sharing_hosts += hosts.could_spread(ledger.record)
            capacity -= await self._sweep_ledger(cluster, ledger, tasks, load, capacity)
        for label, ledgers in (("one", shortfall.single), ("several", shortfall.ledgers - shortfall.single)):
            self._metrics.below_policy.labels(label).set(math.nan if promises is None else ledgers)
        self._metrics.lacking_racks.set(lacking_racks)
        self._metrics.lacking_hosts.set(sharing_hosts)
        await in_groups(self._drop_if_orphaned, [stored for stored in tasks.values() if stored.revision])

    async def _drop_if_orphaned(self, stored: StoredTask) -> None:
        if await self._records.closed_ledger(stored.task.ledger_id) is None:
            await self._send(copies.drop_orphan(self._keyspace, stored))

    async def _promises_if_readable(self) -> Promises | None:
        """Only a metric needs the policies, so the damaged record of a topic must not stop the repairs of a sweep."""
        try:
            return await self._promises()
        except DamagedRecord as reason:
            log.warning("ledgers cannot be compared with their policies", reason=str(reason))
            return None

    async def _sweep_ledger(
        self,
        cluster: AuditSnapshot,
        ledger: StoredLedger,
        tasks: dict[Key, StoredTask],
        load: Load,
        capacity: float,
    ) -> int:
        """Creates the tasks that one ledger needs, and returns how many were created."""
        record = ledger.record
        if record.copy is not None and (record.ledger_id, record.copy.replaces) not in tasks:
            await self._drop_stray_claim(ledger)
            return 0
        if not cluster.settings.enabled:
            return 0
        made = 0
        for replica_slot, reason in audit.slots_in_need(cluster, record).items():
            if (record.ledger_id, replica_slot) not in tasks and made < capacity:
                task = audit.new_task(
                    cluster, record, replica_slot, reason, load, self._rng, _others(tasks, record, replica_slot)
                )
                made += await self._create(cluster, ledger, task, tasks)
        return made

    async def _drop_stray_claim(self, ledger: StoredLedger) -> None:
        """Removes a claim whose task does not exist.

        The transactions in `metadata/txns/copies.py` always remove a task and its claim together, so this only repairs
        records that something else has modified.
        """
        assert ledger.record.copy is not None
        txn = copies.drop_stray_claim(self._keyspace, ledger)
        if await self._send(txn):
            log.error("removed a claim that had no task", ledger=ledger.record.ledger_id, claim=ledger.record.copy)

    async def _report(self, cluster: AuditSnapshot, tasks: dict[Key, StoredTask]) -> None:
        metrics = self._metrics
        counts = Counter(stored.task.reason for stored in tasks.values())
        for reason in CopyReason:
            metrics.tasks.labels(reason.name.lower()).set(counts[reason])
        metrics.unassigned.set(sum(not stored.task.target for stored in tasks.values()))
        metrics.lost_bookies.set(len(cluster.missing))
        metrics.in_maintenance.set(len(cluster.known & cluster.settings.in_maintenance(cluster.now_us).keys()))
        metrics.under_replicated.set(await self._under_replicated(cluster, tasks))
        metrics.last_audit.set(self._now_us() / 1e6)

    async def _under_replicated(self, cluster: AuditSnapshot, tasks: dict[Key, StoredTask]) -> int:
        """Returns the number of ledgers that list a bookie without a session, or that lack or may lack entries.

        At most INDEX_KEYS_PER_PASS ledgers are counted per bookie.
        """
        found = {ledger_id for (ledger_id, _), stored in tasks.items() if stored.task.reason in WANTING}
        unsure = {name: bookie for name, bookie in cluster.bookies.items() if bookie.has_unknown_gaps(0)}
        for bookie in sorted(cluster.holding | unsure.keys()):
            keys_read = 0
            async for page in listing.pages(self._store, self._keyspace.index_prefix(bookie)):
                ledgers = [self._keyspace.parse_index(item.key)[1] for item in page.items]
                found.update(one for one in ledgers if bookie not in unsure or unsure[bookie].has_unknown_gaps(one))
                keys_read += len(page.items)
                if keys_read >= INDEX_KEYS_PER_PASS:
                    break
        return len(found)


def _others(tasks: Mapping[Key, StoredTask], record: LedgerRecord, replica_slot: str) -> list[CopyTask]:
    """Returns the ledger's tasks for other replica slots."""
    keys = [(record.ledger_id, slot) for slot in sorted({VACANT, *record.bookies()} - {replica_slot})]
    return [tasks[key].task for key in keys if key in tasks]
