"""The scrub: reads every entry that a bookie should have, and creates copy tasks for missing or damaged entries.

1. An index in the metadata store lists the ledgers that this bookie should store. The scrub reads every entry of the
   closed ledgers, as the least urgent background work (see `ledger/pacing/pacer.py`). The bookie verifies what it
   reads and returns only the headers. A pass can take days, so it continues at a stored position after a restart.
2. If entries are missing, the scrub creates a task to copy that range from the other members. This bookie's replicator
   (`replicator.py`) then executes the task.
3. A bookie with an incomplete store, which has lost its directory or its last writes, does not know what it lacks. Its
   first pass starts immediately and from the beginning, counts as repair, and restores its copies. Open ledgers are
   checked repeatedly until their owners have closed them. Once every gap has a copy task, the bookie durably records
   that its gaps are known. Until then, its copies of older ledgers are not counted in `magnetar cluster health`.

A false alarm is harmless: the task finds that every entry is valid, and finishes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Protocol

import structlog

from magnetar.ledger.pacing.controller import FLOOR
from magnetar.ledger.pacing.pacer import Work
from magnetar.ledger.transport.bookie_rpc import BookieRpc, ReadGroup
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_copy
from magnetar.metadata.model.keyspace import Keyspace, UnknownKey
from magnetar.metadata.model.records import CopyReason, CopyTask, LedgerRecord
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.metadata.txns import copies
from magnetar.repair.copying import HeldEntries, first_group, runs_of
from magnetar.repair.groups import GROUP_MAX, in_groups
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.replicator import Replicator
from magnetar.runtime.supervisor import Supervisor

BYTES_PER_S = 4 << 20
"""The rate that clients cannot lower."""
SAVE_EVERY_S = 60.0
READ_BYTES = 1 << 20
FIRST_PASS_AFTER_S = 600.0
PASS_EVERY_S = 24 * 3600.0
RETRY_S = 30.0
TASKS_MAX = 64
"""The scrub pauses while this bookie has copy tasks of this weight (see `window.py`)."""
TASKS_CHECK_S = 0.1
CHECK_EVERY_S = 1.0
UNSETTLED_EVERY_S = 10.0
"""How often the first pass over an incomplete store checks open ledgers again."""

log = structlog.get_logger("magnetar.repair")


class ScrubResult(Enum):
    """The result of scrubbing one copy of a ledger.

    UNSETTLED means that the ledger must be checked again, either because it is open, or because another copy task
    prevents the creation of a new one.
    """

    WHOLE = "whole"
    HAS_TASK = "has a copy task for all that it lacks"
    UNSETTLED = "unsettled"


class StoredPosition(Protocol):
    """The id of the last ledger that the current pass has checked, or 0 between passes."""

    def load(self) -> int: ...

    async def save(self, ledger_id: int) -> None: ...


@dataclass(slots=True)
class _ScrubPass:
    """The state of a pass. A pass can take days, and resumes where it stopped after an interruption.

    Attributes:
        position: The index key of the last ledger that was checked.
        incomplete: The number of ledgers whose copies must be completed.
        unsettled: The ledgers to check again. There are about as many as there are open ledgers.
        stored: Where to store the position. None for a pass that is not one of the background passes.
    """

    position: str = ""
    incomplete: int = 0
    unsettled: list[int] = field(default_factory=list)
    stored: StoredPosition | None = None


class Scrubber:
    """Scrubs one bookie's entries. Start it after the bookie's replicator, whose settings also apply to the scrub.

    Args:
        unknown_below: Ledgers with lower ids may have missing entries that have no copy task. 0 if there are none.
        note_gaps: Called once all those missing entries have a copy task. It returns False if it must be called again.
    """

    def __init__(
        self,
        bookie_id: str,
        local: BookieRpc,
        replicator: Replicator,
        store: MetadataStore,
        keyspace: Keyspace,
        metrics: RepairMetrics,
        *,
        unknown_below: int,
        note_gaps: Callable[[], Awaitable[bool]],
        now_us: Callable[[], int],
        stored: StoredPosition | None = None,
    ) -> None:
        self._stored = stored
        self._bookie_id = bookie_id
        self._local = local
        self._replicator = replicator
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._metrics = metrics
        # Create the series now, because an alert on its increase would miss the increment that creates it.
        metrics.scrub_findings.labels(bookie_id)
        self._unknown_below = unknown_below
        self._note_gaps = note_gaps
        self._now_us = now_us
        self._pacer = replicator.pacer
        self._reading = asyncio.Lock()
        self.supervisor = Supervisor(log)
        self._root: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._root = asyncio.create_task(self._run(), name=f"scrub {self._bookie_id}")

    async def stop(self) -> None:
        if self._root is not None:
            self._root.cancel()
            await asyncio.gather(self._root, return_exceptions=True)

    async def _run(self) -> None:
        await asyncio.sleep(0 if self._unknown_below else FIRST_PASS_AFTER_S)
        current = None
        while True:
            try:
                current = current or self._next_pass()
                await self._finish(current)
                self.supervisor.forget(self)
                unsettled, current = current.unsettled, None
                self._metrics.last_scrub.labels(self._bookie_id).set(self._now_us() / 1e6)
                # A ledger that is waiting for an operator must not prevent the other ledgers from being checked.
                with suppress(TimeoutError):
                    async with asyncio.timeout(PASS_EVERY_S):
                        if self._unknown_below:
                            await self._wait_for_copy_tasks([one for one in unsettled if one < self._unknown_below])
                            self._unknown_below = 0
                        await asyncio.sleep(PASS_EVERY_S)
            except (MetadataUnavailable, DamagedRecord, UnknownKey) as reason:
                log.warning("scrub interrupted: it will resume shortly", bookie=self._bookie_id, reason=str(reason))
                await asyncio.sleep(RETRY_S)
            except Exception as error:
                self.supervisor.report_bug(error, "scrub", self, bookie=self._bookie_id)
                await asyncio.sleep(RETRY_S)

    def _next_pass(self) -> _ScrubPass:
        """An incomplete store may have lost what was checked before the restart, so its pass is never continued."""
        if self._stored is None or self._unknown_below:
            return _ScrubPass(stored=self._stored)
        try:
            checked = self._stored.load()
        except DamagedRecord:
            checked = 0
        return _ScrubPass(self._keyspace.index(self._bookie_id, checked) if checked else "", stored=self._stored)

    async def scrub(self) -> int:
        """Runs a full pass, independently of the background passes. Returns how many ledgers must be completed.

        Raises MetadataUnavailable or DamagedRecord.
        """
        whole = _ScrubPass()
        await self._finish(whole)
        return whole.incomplete

    async def _finish(self, current: _ScrubPass) -> None:
        """Checks the remaining ledgers. An incomplete store may lack all of them, so it checks many at once."""
        prefix, saved_at = self._keyspace.index_prefix(self._bookie_id), self._now()
        at_once = GROUP_MAX if self._unknown_below else 1
        if self._unknown_below:
            counts = [len(page.items) async for page in listing.pages(self._store, prefix, after=current.position)]
            self._pacer.unchecked = sum(counts)
        async for page in listing.pages(self._store, prefix, after=current.position):
            for start in range(0, len(page.items), at_once):
                items = page.items[start : start + at_once]
                ledger_ids = [self._keyspace.parse_index(item.key)[1] for item in items]
                await self._check_all(ledger_ids, current)
                current.position = items[-1].key
                if current.stored is not None and self._now() >= saved_at + SAVE_EVERY_S:
                    await current.stored.save(ledger_ids[-1])
                    saved_at = self._now()
        self._pacer.unchecked = 0
        if current.stored is not None:
            await current.stored.save(0)

    async def _check_all(self, ledger_ids: list[int], current: _ScrubPass) -> None:
        async def check(ledger_id: int) -> ScrubResult:
            result = await self._scrub_ledger(ledger_id)
            if self._pacer.unchecked:
                self._pacer.unchecked -= 1
                self._pacer.count(Work.REPAIR, 0, copies=result is not ScrubResult.HAS_TASK)
            return result

        for ledger_id, result in zip(ledger_ids, await in_groups(check, ledger_ids), strict=True):
            current.incomplete += result is ScrubResult.HAS_TASK
            if result is ScrubResult.UNSETTLED:
                current.unsettled.append(ledger_id)

    async def _wait_for_copy_tasks(self, unsettled: list[int]) -> None:
        """Waits until every gap in the older ledgers has a copy task and the bookie has recorded that fact."""
        while unsettled:
            await asyncio.sleep(UNSETTLED_EVERY_S)
            with suppress(MetadataUnavailable):
                unsettled = [one for one in unsettled if await self._scrub_ledger(one) is ScrubResult.UNSETTLED]
        while True:
            if await self._note_gaps():
                break
            await asyncio.sleep(CHECK_EVERY_S)
        log.info("every gap of the incomplete store has a copy task", bookie=self._bookie_id)

    async def _scrub_ledger(self, ledger_id: int) -> ScrubResult:
        ledger = await self._records.closed_ledger(ledger_id)
        if ledger is None:
            # Without a closed record, the ledger is either open or deleted. It is open if this bookie's index still
            # lists it.
            has_role = await self._store.get(self._keyspace.index(self._bookie_id, ledger_id)) is not None
            return ScrubResult.UNSETTLED if has_role else ScrubResult.WHOLE
        if self._bookie_id not in ledger.record.bookies():
            return ScrubResult.WHOLE
        task = CopyTask(ledger_id, self._bookie_id, self._bookie_id, CopyReason.SCRUB, created_us=self._now_us())
        async with self._reading:
            missing = await self._missing(ledger.record, task)
        if missing is None:
            return ScrubResult.WHOLE
        await self._wait_for_free_task()
        size_bytes = max(1, ledger.record.length)
        task = replace(
            task, first_entry=missing[0], last_entry=missing[1], created_us=self._now_us(), size_bytes=size_bytes
        )
        txn = copies.create_task(self._keyspace, ledger, task)
        if not (await self._store.txn(txn.compares, txn.operations)).succeeded:
            # The ledger has changed or already has a task. Check it again later unless that task covers the gap.
            return ScrubResult.HAS_TASK if await self._has_task(ledger_id, *missing) else ScrubResult.UNSETTLED
        self._metrics.scrub_findings.labels(self._bookie_id).inc()
        log.warning(
            "entries are missing or damaged: copying them from other bookies",
            bookie=self._bookie_id,
            ledger=ledger_id,
            entries=missing,
        )
        return ScrubResult.HAS_TASK

    async def _has_task(self, ledger_id: int, first_entry: int, last_entry: int) -> bool:
        """Returns whether a task exists that adds these entries to this bookie's copy."""
        found = await self._store.get(self._keyspace.copy(ledger_id, self._bookie_id))
        if found is None:
            return False
        task = decode_copy(found.value)
        return task.completes and task.first_entry <= first_entry and last_entry <= task.last_entry

    async def _missing(self, record: LedgerRecord, task: CopyTask) -> tuple[int, int] | None:
        """Returns the range from the first to the last missing or damaged entry, or None if all entries are valid."""
        span: tuple[int, int] | None = None
        for run in runs_of(record, task):
            following = run.first
            while following <= run.last:
                await self._wait_until_enabled()
                group = ReadGroup(
                    record.ledger_id,
                    record.epoch,
                    record.token,
                    following,
                    run.last,
                    max_bytes=READ_BYTES,
                    headers_only=True,
                )
                found = first_group(record.ledger_id, following, (await self._local.read(group)).responses)
                entries = len(found.headers) if isinstance(found, HeldEntries) else found.entries
                if isinstance(found, HeldEntries):
                    await self._pay(record, entries)
                else:
                    span = (following if span is None else span[0], following + entries - 1)
                following += entries
        return span

    async def _pay(self, record: LedgerRecord, entries: int) -> None:
        """Charges the entries that were read, and waits until more may be read."""
        size_bytes = record.length * entries // (record.last_entry + 1)
        self._metrics.scrubbed_bytes.labels(self._bookie_id).inc(size_bytes)
        self._pacer.count(Work.REPAIR if self._unknown_below else Work.SCRUB, size_bytes)
        if not self._unknown_below:
            await self._pacer.pay(Work.SCRUB, size_bytes * FLOOR / BYTES_PER_S)
            return
        if (ceiling := self._replicator.repair_throttle()) is not None:
            ceiling.spend(size_bytes, self._now())
        await self._pacer.pay(Work.REPAIR, size_bytes, ceiling=self._replicator.repair_throttle)

    async def _wait_until_enabled(self) -> None:
        while True:
            if self._replicator.settings.enabled:
                return
            await asyncio.sleep(CHECK_EVERY_S)

    async def _wait_for_free_task(self) -> None:
        while True:
            if self._replicator.backlog < TASKS_MAX:
                return
            await asyncio.sleep(TASKS_CHECK_S)

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()
