"""The replicator, which makes the copies whose target is this bookie, as fast as clients permit.

Each task goes through these steps (see `metadata/txns/copies.py` for the rules):

1. Read the task and the ledger's record. If either does not exist, the copy is not needed.
2. Claim the copy by recording it in the ledger's record, unless the bookie is only filling gaps in its own replica. For
   a rebalancing move, first check that the ledger will not span fewer racks. The claim fails if the record has changed
   since that check, and no other copy can change a claimed ledger. A rebalancing therefore never reduces the number of
   racks, whatever has been repaired since the move was planned. A move that would reduce that number is abandoned. If a
   member of the ledger has no session, its rack is unknown, so the move waits until the member returns. The same
   goes for hosts.
3. Copy the entries (see `copying.py`).
4. Finish with one transaction that updates the fragments, releases the claim and deletes the task.

The claim is kept after an error. The copy is retried with a growing delay and resumes where it stopped. The task
records why it is stalled. Only the auditor can assign the task to another bookie.

A copy that may wait (see `urgency.py`) has two more conditions. It needs room on the disk (see `space.py`), which is
checked before the claim and after each chunk. And the brokers must reach this bookie (see `reachability.py`), which is
checked before the claim and before step 4. Without their word, the bookie reads the copy back through its advertised
address. If a condition fails, the copy gives up its claim, so that it cannot block a repair of the ledger. A copy
that cannot wait is made anyway, but does not reach step 4 while this bookie is unreachable. Its claim protects it.

The target does the copying, so one process limits the rate of all copies to its disk (see `ledger/pacing/`). It
copies many small ledgers at once, so that each step of all of them takes one call to the metadata store.
"""

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import structlog

from magnetar.ledger.pacing.controller import UNLIMITED as UNLIMITED_RATE
from magnetar.ledger.pacing.pacer import LIMITS, Pacer, Work, work_of
from magnetar.ledger.pacing.throttle import Throttle
from magnetar.ledger.placement import ensemble
from magnetar.ledger.placement.domains import Hosts, loses_rack, unknown_racks
from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import BookieRpc, Bookies, EntryOutcome, ReadGroup
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_copy, decode_operation, decode_repair
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import NEW_COPY, CopyReason, CopyTask, LedgerRecord, RepairSettings
from magnetar.metadata.store import Change, KeyValue, MetadataStore, MetadataUnavailable, TxnResult
from magnetar.metadata.txns import copies
from magnetar.metadata.txns.copies import CopyTxn, StoredLedger, StoredTask
from magnetar.metadata.watch_prefix import Follower
from magnetar.node.wording import number_of
from magnetar.repair.chunk_writer import ChunkWriter
from magnetar.repair.copy_queue import RETRY_FIRST_S, CopyQueue, Key
from magnetar.repair.copying import CopyStalled, runs_of
from magnetar.repair.copying_task import CopyingTask
from magnetar.repair.groups import SHARING_BOOKIES_MIN, SharedTxns
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.operation_rates import OperationRates
from magnetar.repair.reachability import Reachability, not_reached
from magnetar.repair.space import NO_SPACE, UNLIMITED, copy_bytes, headroom_bytes
from magnetar.repair.urgency import WANTING, may_wait
from magnetar.repair.window import COPY_COST, Rates, has_room, is_small, weight_of
from magnetar.runtime.supervisor import Supervisor

UNREPLICATED_DELAY_US = 10_000_000
MARK_BYTES = 16

log = structlog.get_logger("magnetar.repair")


class TaskChanged(Exception):
    """The task or the ledger has changed since it was read. Read both again."""


class MustWait(CopyStalled):
    """The copy would make the cluster less available."""


class Replicator:
    """Watches the copy tasks and executes the tasks whose target is this bookie.

    Call `start` after the bookie has registered, and `stop` before the bookie stops.

    Args:
        room: Returns how many bytes drains and rebalances may still copy to this bookie.
        priority: Makes copies give way to this bookie's live traffic.
        reachability: Knows which brokers reach this bookie. None if brokers send no probes.
        pacer: Decides how fast the copies run.
    """

    def __init__(
        self,
        bookie_id: str,
        target: BookieRpc,
        bookies: Bookies,
        store: MetadataStore,
        keyspace: Keyspace,
        metrics: RepairMetrics,
        *,
        now_us: Callable[[], int],
        rng: random.Random | None = None,
        room: Callable[[], int] = lambda: UNLIMITED,
        priority: Priority | None = None,
        reachability: Reachability | None = None,
        pacer: Pacer | None = None,
    ) -> None:
        self.pacer = pacer or Pacer(priority)
        self._reachability = reachability
        self._room = room
        self._expected: dict[Key, int] = {}
        """The bytes that each running copy has yet to store."""
        self._bookie_id = bookie_id
        self._target = target
        self._bookies = bookies
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._metrics = metrics
        self._now_us = now_us
        self._rng = rng or random.Random()
        self.settings = RepairSettings()
        self._tasks: dict[Key, CopyTask] = {}
        self.backlog = 0.0
        """The total weight of the tasks whose target is this bookie (see `window.py`)."""
        self._own_tasks = 0
        self._queue = CopyQueue()
        """The copies that this bookie has to make."""
        self._running: dict[Key, asyncio.Task[None]] = {}
        self._sizes: dict[Key, tuple[Work, int]] = {}
        """The kind of each running copy, and the size of its ledger."""
        self._changed = asyncio.Event()
        self._is_following = False
        self._writer = ChunkWriter(priority or Priority())
        self._throttle = Throttle(UNLIMITED_RATE, 0.0)
        self._operation_rates = OperationRates()
        self._shared = SharedTxns(store)
        self.supervisor = Supervisor(log)
        self._root: asyncio.Task[None] | None = None
        self._followers = (
            Follower(store, keyspace.copies_prefix(), self._tasks_listed, self._tasks_changed, parse=self._task),
            Follower(store, keyspace.repair(), self._settings_listed, self._settings_changed),
            Follower(store, keyspace.operations_prefix(), self._operations_listed, self._operations_changed),
        )

    def start(self) -> None:
        self._export_pace()
        self._root = self.supervisor.keep_running(self._run, "copy ledgers", bookie=self._bookie_id)

    async def stop(self) -> None:
        """Stops the replicator. Interrupted copies resume when this bookie is restarted."""
        tasks = [task for task in (self._root, *self._running.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for follower in self._followers:
            await follower.close()

    def tasks(self) -> Sequence[CopyTask]:
        """Returns the tasks whose target is this bookie, whether or not they have started."""
        return [self._tasks[key] for key in self._queue]

    def is_refilling(self, floor: int) -> bool:
        """Returns whether this bookie may still have to complete its copy of a ledger with an id below `floor`."""
        return not self._is_following or any(task.completes and task.ledger_id < floor for task in self.tasks())

    def rollout_problems(self) -> list[str]:
        """Returns the reasons why no other bookie should be stopped yet: this bookie is still fetching missing copies.

        Copies that cannot be made at present do not count, because a lasting fault would then block every upgrade.
        """
        if not self._is_following:
            return ["the bookie does not know yet which copies it lacks"]
        lacking = sum(task.reason in WANTING and not task.problem for task in self.tasks())
        if not lacking or not self.settings.enabled:
            return []
        return [f"the bookie is still copying {number_of(lacking, 'ledger')}: wait, or see `magnetar cluster repair`"]

    def repair_throttle(self) -> Throttle | None:
        """Returns the throttle for the operator's limit on repair and drains, or None if there is no such limit."""
        return None if self.settings.bytes_per_s is None else self._throttle

    def _export_pace(self) -> None:
        metrics, name, pace = self._metrics, self._bookie_id, self.pacer.pace
        metrics.rate.labels(name).set_function(lambda: pace().bytes_per_s)
        for limit in LIMITS:
            metrics.limited.labels(name, limit).set_function(partial(lambda one: pace().limit == one, limit))
        metrics.remaining.labels(name).set_function(self._remaining_s)

    def _remaining_s(self) -> float:
        pace = self.pacer.pace()
        left = self._own_tasks + pace.unchecked
        return left / pace.copies_per_s if pace.copies_per_s else math.nan if left else 0.0

    # --- changes in the metadata store ---

    def _task(self, item: KeyValue) -> tuple[Key, CopyTask]:
        return self._keyspace.parse_copy(item.key), decode_copy(item.value)

    def _tasks_listed(self, found: Sequence[tuple[Key, CopyTask]]) -> None:
        for task in self._tasks.values():
            self._tally(task, -1)
        self._tasks.clear()
        self._queue = CopyQueue()
        for key, task in found:
            self._remember(key, task)
        self._changed.set()

    def _tasks_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            task = None if change.current is None else decode_copy(change.current.value)
            self._remember(self._keyspace.parse_copy(change.key), task)
        self._changed.set()

    def _remember(self, key: Key, task: CopyTask | None) -> None:
        before = self._tasks.pop(key, None)
        if before is not None:
            self._tally(before, -1)
        if task is not None:
            self._tally(task, 1)
            self._tasks[key] = task
            if before is not None and replace(before, problem="") == replace(task, problem=""):
                return  # Only the task's `problem` has changed.
        # Other copies of the ledger may have been waiting for this copy to finish.
        self._queue.resume(key[0])
        if task is None or task.target != self._bookie_id:
            self._queue.remove(key)
        else:
            self._queue.put(key, task.reason)
            self._delay(key, task)

    def _tally(self, task: CopyTask, change: int) -> None:
        self._operation_rates.count(task, change)
        if task.target == self._bookie_id:
            self._own_tasks += change
            self.backlog += change * weight_of(task)

    def _settings_listed(self, items: Sequence[KeyValue]) -> None:
        self._set(decode_repair(items[0].value) if items else RepairSettings())

    def _settings_changed(self, changes: Sequence[Change]) -> None:
        current = changes[-1].current
        self._set(RepairSettings() if current is None else decode_repair(current.value))

    def _operations_listed(self, items: Sequence[KeyValue]) -> None:
        self._operation_rates.forget_all()
        for item in items:
            self._operation_rates.keep(decode_operation(item.value))

    def _operations_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.current is None:
                self._operation_rates.forget(self._keyspace.parse_operation(change.key))
            else:
                self._operation_rates.keep(decode_operation(change.current.value))

    def _set(self, settings: RepairSettings) -> None:
        self.settings = settings
        self._throttle.set_rate(settings.bytes_per_s or UNLIMITED_RATE, self._now())
        self._changed.set()

    # --- which task is next ---

    async def _run(self) -> None:
        await self._follow()
        self._is_following = True
        while True:
            self._changed.clear()
            while (key := self._next()) is not None:
                task = self._tasks[key]
                work = asyncio.create_task(self._work(key, task), name=f"copy of ledger {key[0]}")
                self._running[key], self._sizes[key] = work, (work_of(task.reason), task.size_bytes)
                work.add_done_callback(lambda _, key=key: self._ended(key))  # type: ignore[misc]
            try:
                async with asyncio.timeout(self._until_next_pause_ends()):
                    await self._changed.wait()
            except TimeoutError:
                continue

    async def _follow(self) -> None:
        for follower in self._followers:
            await follower.close()  # It may still run from before a failure.
            while True:
                try:
                    await follower.start()
                    break
                except (MetadataUnavailable, DamagedRecord) as reason:
                    log.warning(
                        "replicator is waiting for the metadata store", bookie=self._bookie_id, reason=str(reason)
                    )
                    await asyncio.sleep(RETRY_FIRST_S)

    def _ended(self, key: Key) -> None:
        self._running.pop(key, None)
        self._sizes.pop(key, None)
        self._expected.pop(key, None)
        self._changed.set()

    def _next(self) -> Key | None:
        """Returns the most urgent task that can start.

        A ledger that already has a running copy is skipped, because a second copy could not claim it. Less
        urgent copies do not hold a task back, because a throttle may keep them running for a long time.
        """
        busy = {ledger_id for ledger_id, _ in self._running}
        key = self._queue.next(self._now(), busy)
        if key is None or not self.settings.enabled:
            return None
        task = self._tasks[key]
        work = work_of(task.reason)
        running = [size_bytes for other, size_bytes in self._sizes.values() if other <= work]
        return key if has_room(running, task.size_bytes, self._rates(task)) else None

    def _delay(self, key: Key, task: CopyTask) -> None:
        """Delays a copy that was created when its ledger was closed.

        After a takeover, many ledgers are closed at once, and slow members often still catch up by themselves.
        """
        delay_us = task.created_us + UNREPLICATED_DELAY_US - self._now_us()
        if task.reason is CopyReason.UNREPLICATED and delay_us > 0:
            self._queue.pause(key, self._now() + min(delay_us, UNREPLICATED_DELAY_US) / 1e6)

    def _until_next_pause_ends(self) -> float | None:
        """Returns the seconds until the next pause ends, or None if no copy is paused or none may start."""
        end = self._queue.next_end() if self.settings.enabled else None
        return None if end is None else max(0.01, end - self._now())

    # --- one task ---

    async def _work(self, key: Key, task: CopyTask) -> None:
        """Runs one copy as the body of an asyncio task.

        The copy task may have been changed or removed since it was scheduled.
        """
        try:
            with self.pacer.doing(work_of(task.reason)):
                await self._do(key)
            if self._tasks.get(key) is task:
                self._retry_later(key)  # The watch will deliver the change. Until then, the copy must not start again.
        except CopyStalled as stalled:
            self._retry_later(key)
            self._count(task, "stalled")
            await self._store_problem(key, str(stalled))
        except (MetadataUnavailable, TaskChanged, DamagedRecord) as reason:
            log.info("copy interrupted: trying again", bookie=self._bookie_id, ledger=key[0], reason=str(reason))
            self._retry_later(key)
        except Exception:
            log.exception("copy failed", bookie=self._bookie_id, ledger=key[0], replica_slot=key[1])
            self._retry_later(key)
            self._count(task, "failed")

    def _retry_later(self, key: Key) -> None:
        self._queue.retry_later(key, self._now(), 0.5 + self._rng.random() / 2)

    async def _do(self, key: Key) -> None:
        task = await self._read_task(key)
        if task is None or task.task.target != self._bookie_id:
            return
        ledger = await self._records.closed_ledger(key[0])
        if ledger is None:
            await self._send(copies.drop_orphan(self._keyspace, task))
            self._count(task.task, "trimmed")
            return
        if not copies.is_named(ledger.record, task.task.replica_slot):
            await self._send(copies.give_up(self._keyspace, ledger, task, None))
            return
        if not task.task.completes:
            ledger = self._with_own_rack(ledger)
            if not copies.fragments_to_fill(ledger.record, task.task.replica_slot, self._bookie_id):
                await self._send(copies.give_up(self._keyspace, ledger, task, replace(task.task, target="")))
                return
            is_move = task.task.reason is CopyReason.REBALANCE and task.task.replica_slot != NEW_COPY
            if is_move and self._loses_rack(ledger.record, task.task):
                await self._send(copies.give_up(self._keyspace, ledger, task, None))
                self._count(task.task, "would lose a rack")
                return
            if is_move and self._crowds_host(ledger.record, task.task):
                await self._send(copies.give_up(self._keyspace, ledger, task, None))
                self._count(task.task, "would share a host")
                return
        try:
            self._reserve_room(key, ledger.record, task.task)
            if not task.task.completes:
                if (problem := self._unconfirmed(task.task)) and self._may_wait(ledger.record, task.task):
                    raise MustWait(problem)
                ledger = await self._claim(ledger, task)
            began_s = self._now()
            await self._copy(ledger, task.task)
            if self._shares_txns(task.task):
                self._shared.copied(self._now() - began_s)
            await self._check_reachable(ledger.record, task.task)
        except MustWait:
            if copies.is_claim_of(ledger.record, task.task):
                await self._send(copies.give_up(self._keyspace, ledger, task, task.task))
            raise
        await self._finish(key, ledger, task)

    def _may_wait(self, record: LedgerRecord, task: CopyTask) -> bool:
        bookies = {bookie.bookie_id: bookie for bookie in self._bookies.registered()}
        others = (self._tasks.get((record.ledger_id, name)) for name in record.bookies() - {task.replica_slot})
        return may_wait(task, record, bookies, filter(None, others))

    def _room_for(self, task: CopyTask) -> int:
        own = (bookie for bookie in self._bookies.registered() if bookie.bookie_id == self._bookie_id)
        return self._room() - (sum(map(headroom_bytes, own)) if task.reason in WANTING else 0)

    def _reserve_room(self, key: Key, record: LedgerRecord, task: CopyTask) -> None:
        """Counts the copy as pending. Raises MustWait if it may wait and does not fit beside the running copies."""
        size_bytes = copy_bytes(record, task.replica_slot)
        # A copy that is resumed has already stored an unknown part.
        needed = 0 if copies.is_claim_of(record, task) else size_bytes
        if self._room_for(task) < max(1, needed) + sum(self._expected.values()) and self._may_wait(record, task):
            raise MustWait(NO_SPACE)
        self._expected[key] = size_bytes

    def _unconfirmed(self, task: CopyTask) -> str:
        """Returns why a broker that reaches other bookies may not reach this one, or "" if none is in doubt."""
        if self._reachability is None:
            return ""
        running = {bookie.bookie_id for bookie in self._bookies.registered()} - {task.target}
        is_optional = task.reason is CopyReason.REBALANCE or (
            task.reason is CopyReason.LOST and task.replica_slot in running
        )
        if is_optional and not self._reachability.has_brokers:
            return f"no broker is running to confirm that {self._bookie_id} is reachable: start one"
        others = [bookie for bookie in self._bookies.registered() if bookie.bookie_id != self._bookie_id]
        brokers = [name for name in self._reachability.unconfirmed() if any(name not in b.unreached_by for b in others)]
        return f"{not_reached(self._bookie_id, brokers)}: check its address and the firewall" if brokers else ""

    async def _unreadable(self, record: LedgerRecord, task: CopyTask) -> str:
        """Without the brokers' word, reads the copy back through the advertised address. Returns why that failed.

        The brokers' word is better in both ways: a firewall does not block a host from itself, and NAT often does.
        """
        run = next(runs_of(record, task), None)
        if run is None or (self._reachability is not None and self._reachability.has_brokers):
            return ""
        group = ReadGroup(record.ledger_id, record.epoch, record.token, run.last, run.last, headers_only=True)
        result = await self._bookies.rpc(self._bookie_id).read(group)
        if result.responses and result.responses[0].outcome is EntryOutcome.HAVE:
            return ""
        return (
            f"the copy cannot be read through the advertised address of {self._bookie_id}: check that address and the "
            f"firewall (error=`{result.message}`)"
        )

    async def _check_reachable(self, record: LedgerRecord, task: CopyTask) -> None:
        """Raises CopyStalled unless the finished copy may replace the old one."""
        if task.completes or (task.reason is CopyReason.REBALANCE and not task.operation):
            return  # The second kind replaces a bookie that lacks the ledger (see `displaced_copies.py`).
        if problem := await self._unreadable(record, task) or self._unconfirmed(task):
            raise MustWait(problem) if self._may_wait(record, task) else CopyStalled(problem)

    def _crowds_host(self, record: LedgerRecord, task: CopyTask) -> bool:
        """Returns whether an operation's move would put more copies on one host. Raises CopyStalled if unknown."""
        hosts = Hosts(self._bookies.registered())
        if not task.operation or not hosts.matter:
            return False
        if away := sorted({task.target, *record.bookies()} - hosts.places.keys()):
            raise CopyStalled(
                f"the copy is waiting for {', '.join(away)} to return or be repaired: until then, the hosts of the "
                "copies are unknown"
            )
        return hosts.crowds(record, task.replica_slot, task.target)

    def _with_own_rack(self, ledger: StoredLedger) -> StoredLedger:
        """Adds the current racks to a ledger with strict placement, so that the claim checks and stores them."""
        racks = ensemble.racks_of(self._bookies.registered())
        if ledger.record.rack_members_max and self._bookie_id not in racks:
            raise CopyStalled(f"the copy is waiting for {self._bookie_id} to register its rack")
        return replace(ledger, record=with_racks(ledger.record, racks, self._bookie_id))

    def _loses_rack(self, record: LedgerRecord, task: CopyTask) -> bool:
        """Returns whether the move would make the ledger span fewer racks.

        Raises CopyStalled if this cannot be determined, because the rack of a bookie without a session is unknown.
        """
        racks = ensemble.racks_of(self._bookies.registered())
        if task.target not in racks or (away := unknown_racks(record, task.replica_slot, task.target, racks)):
            names = ", ".join(sorted(away)) if task.target in racks else task.target
            raise CopyStalled(
                f"the copy is waiting for {names} to return or be repaired: until then, the racks of the copies are "
                "unknown"
            )
        return loses_rack(record, task.replica_slot, task.target, racks)

    async def _copy(self, ledger: StoredLedger, task: CopyTask) -> None:
        key = (task.ledger_id, task.replica_slot)
        total_bytes, share_left = max(1, self._expected[key]), 1.0

        async def pace(entries: int, size_bytes: int) -> None:
            nonlocal share_left
            share = min(share_left, size_bytes / total_bytes)
            share_left -= share
            self._metrics.copied_entries.labels(self._bookie_id, task.reason.name.lower()).inc(entries)
            self._metrics.copied_bytes.labels(self._bookie_id, task.reason.name.lower()).inc(size_bytes)
            self._expected[key] = max(0, self._expected.get(key, 0) - size_bytes)
            await self._pay(self._tasks.get(key, task), size_bytes, share)
            current = self._tasks.get(key, task)
            if self._expected[key] and self._room_for(current) <= 0 and self._may_wait(ledger.record, current):
                raise MustWait(NO_SPACE)

        def rate() -> float:
            rates = self._rates(self._tasks.get(key, task))
            return min(rates.adaptive, rates.ceiling)

        def is_needed() -> bool:
            current = self._tasks.get(key)
            return current is not None and current.target == self._bookie_id

        await CopyingTask(ledger.record, task, self._target, self._bookies, self._writer, rate, pace, is_needed).run()
        if share_left > 0:
            await self._pay(task, 0, share_left)

    async def _pay(self, task: CopyTask, size_bytes: int, share: float) -> None:
        """Charges the bytes, which are this share of the task's copy, and waits until more may be copied."""
        work = work_of(task.reason)
        if (ceiling := self._ceiling_of(task)) is not None:
            ceiling.spend(size_bytes, self._now())
        self.pacer.count(work, size_bytes, share)
        floor = self._operation_rates.floor(task.operation)
        await self.pacer.pay(work, size_bytes + share * COPY_COST, floor, partial(self._ceiling_of, task))

    def _rates(self, task: CopyTask) -> Rates:
        adaptive = self.pacer.rate(work_of(task.reason), self._operation_rates.floor(task.operation))
        ceiling = self._ceiling_of(task)
        return Rates(adaptive, UNLIMITED_RATE if ceiling is None else ceiling.bytes_per_s, self.pacer.measured_rate())

    def _ceiling_of(self, task: CopyTask) -> Throttle | None:
        """Returns the throttle for the limit of the task's operation, or of repair if it belongs to no operation."""
        operation = self._tasks.get((task.ledger_id, task.replica_slot), task).operation
        if operation in self._operation_rates:
            return self._operation_rates.throttle(operation, self._now())
        return self.repair_throttle()

    async def _claim(self, ledger: StoredLedger, task: StoredTask) -> StoredLedger:
        """Claims the copy and returns the ledger with the claim.

        Raises:
            CopyStalled: Another copy of the ledger is in progress.
            TaskChanged: The claim was not stored.
        """
        if not copies.can_claim(ledger.record, task.task):
            assert ledger.record.copy is not None
            raise CopyStalled(f"another copy of this ledger is in progress (target=`{ledger.record.copy.target}`)")
        mark, now_us = self._rng.randbytes(MARK_BYTES), self._now_us()
        txn = copies.claim(self._keyspace, ledger, task, mark, now_us)
        try:
            result = await self._txn(txn, task.task)
            if not result.succeeded:
                raise TaskChanged("the copy task or its ledger changed before this bookie could claim the task")
            return StoredLedger(copies.claimed(ledger.record, task.task, mark, now_us), result.revision)
        except MetadataUnavailable:
            log.info(
                "the outcome of a copy claim is unknown: reading the record again",
                bookie=self._bookie_id,
                ledger=ledger.record.ledger_id,
            )
        found = await self._records.closed_ledger(ledger.record.ledger_id)
        if found is None or found.record.copy is None or found.record.copy.mark != mark:
            raise TaskChanged("this bookie's claim of the copy task was not stored")
        return found

    async def _finish(self, key: Key, ledger: StoredLedger, task: StoredTask) -> None:
        """Commits the finished copy. Raises TaskChanged, without any effect, if the ledger or the task has changed."""
        try:
            await self._send(copies.finish(self._keyspace, ledger, task), task.task)
        except TaskChanged:
            current = await self._read_task(key)
            if current is None or replace(current.task, problem="") != replace(task.task, problem=""):
                raise
            # Only the task's `problem` has changed, and this bookie writes that field itself.
            await self._send(copies.finish(self._keyspace, ledger, current))
        self._count(task.task, "done")
        log.info(
            "ledger copied",
            bookie=self._bookie_id,
            ledger=task.task.ledger_id,
            replica_slot=task.task.replica_slot or "vacant",
            reason=task.task.reason.name,
        )

    async def _store_problem(self, key: Key, problem: str) -> None:
        """Records in the task why it is stalled, unless the same reason is already stored."""
        try:
            task = await self._read_task(key)
            if task is not None and task.task.target == self._bookie_id and task.task.problem != problem:
                changed = replace(task.task, problem=problem)
                await self._send(copies.change_task(self._keyspace, task, changed))
                log.warning("copy stalled", bookie=self._bookie_id, ledger=key[0], replica_slot=key[1], problem=problem)
        except MetadataUnavailable, TaskChanged, DamagedRecord:
            return

    # --- the store ---

    def _shares_txns(self, task: CopyTask) -> bool:
        """Returns whether the copy's transactions wait for those of other copies. A repair never waits."""
        is_large_cluster = len(self._bookies.registered()) >= SHARING_BOOKIES_MIN
        return is_large_cluster and is_small(task.size_bytes) and task.reason not in WANTING

    async def _txn(self, txn: CopyTxn, task: CopyTask | None) -> TxnResult:
        if task is not None and self._shares_txns(task):
            return await self._shared.send(txn)  # The keys differ, because a ledger has one running copy.
        return await self._store.txn(txn.compares, txn.operations)

    async def _send(self, txn: CopyTxn, task: CopyTask | None = None) -> None:
        """Runs the transaction. After either exception, the caller must read the records again.

        Raises:
            TaskChanged: A condition of the transaction failed.
            MetadataUnavailable: The outcome is unknown.
        """
        if not (await self._txn(txn, task)).succeeded:
            raise TaskChanged("the copy task or its ledger was changed concurrently")

    async def _read_task(self, key: Key) -> StoredTask | None:
        found = await self._store.get(self._keyspace.copy(*key))
        return None if found is None else StoredTask(decode_copy(found.value), found.mod_revision)

    def _count(self, task: CopyTask, outcome: str) -> None:
        self._metrics.copies.labels(self._bookie_id, task.reason.name.lower(), outcome).inc()

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()
