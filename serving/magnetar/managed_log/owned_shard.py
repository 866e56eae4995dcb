"""A shard that this broker owns: serializes its metadata changes, manages its ledgers, and ends the ownership.

All components of a log share one OwnedShard. Each change is built from the current record just before it is committed,
so components never overwrite each other's changes. Any component that finds that this broker no longer owns the shard
calls `release`. Only the first call has an effect.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn, Protocol, TypeVar

import structlog
from pyroaring import BitMap64

from magnetar.ledger.client import LedgerClient, RecoveredLedger
from magnetar.ledger.errors import LedgerLost, NotEnoughBookies, RecoverySuperseded, RecoveryUndecided
from magnetar.ledger.fragments import Unreplicated, copies_to_make
from magnetar.ledger.loss_task import Substitute
from magnetar.ledger.writer import CommitOutcome
from magnetar.ledger.writer_task import WriterTask
from magnetar.managed_log.errors import LogReleased, Released
from magnetar.managed_log.metrics import CompactionMetrics, MergeMetrics
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.compaction import CompactionRules
from magnetar.managed_log.segments.key_map import KeyMap
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.settings import LogSettings
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.cluster.shards import OwnershipLost, SessionEnded, ShardChange, ShardMetadata
from magnetar.metadata.model.keyspace import COUNTER_LEDGER
from magnetar.metadata.model.records import (
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    PlacementPolicy,
    ShardRecord,
)
from magnetar.metadata.store import MetadataUnavailable
from magnetar.metadata.txns.shards import ShardTxn
from magnetar.runtime.shielding import shield
from magnetar.runtime.supervisor import Supervisor
from magnetar.runtime.tasks import is_cancelled
from magnetar.tier.names import TopicFolder

log = structlog.get_logger(__name__)

T = TypeVar("T")

PlacementSource = Callable[[], PlacementPolicy]
"""Returns the current placement policy of the shard's topic."""
Build = Callable[[ShardRecord], ShardChange | None]
Link = Callable[[LedgerRecord, ShardRecord], ShardChange | None]


@dataclass(frozen=True, slots=True)
class TierParts:
    """What logs need for tiered storage. `prepare` does step 1 of `offloading_task.py`, or raises UploadBlocked."""

    access: TierAccess
    prepare: Callable[[ShardRecord], Awaitable[TopicFolder]]


LogRead = Callable[[int], Awaitable[Sequence[StoredEntry]]]
"""Reads the committed messages of a log from an offset on."""


class PartitionSearch(Protocol):
    """Finds the older values of a log's keys in other partitions. See `broker/compaction/other_partitions.py`."""

    @property
    def has_backlog(self) -> bool: ...
    def may_exist(self, record: ShardRecord) -> bool: ...
    async def needed_tombstones(self, record: ShardRecord, read: LogRead, end: int) -> BitMap64: ...
    async def supersede(self, record: ShardRecord, read: LogRead, offsets: range, size_bytes: int | None) -> bool: ...


class OlderValueSearch(Protocol):
    """Finds the older values of a log's keys outside that log. See `broker/compaction/older_values.py`."""

    @property
    def partitions(self) -> PartitionSearch: ...
    async def trim_ancestors(self, record: ShardRecord, spare_bytes: int) -> bool: ...
    async def before_unlinked_removal(self, record: ShardRecord, offset: int) -> None: ...
    async def former_peer(self, record: ShardRecord) -> bytes: ...


@dataclass(frozen=True, slots=True)
class CompactionParts:
    """What logs need for compaction.

    Attributes:
        read_rules: Reads a topic's current rules from the metadata store. Returns None if the topic is not compacted.
        drop_in_ancestors: Removes the keys of a map from all ancestors of a shard, and returns their remaining bytes.
            Raises CompactionBlocked or MetadataError.
        turn: Held during a round, so that the broker keeps only one map of keys in memory.
    """

    read_rules: Callable[[str], Awaitable[CompactionRules | None]]
    drop_in_ancestors: Callable[[ShardRecord, KeyMap], Awaitable[int]]
    older: OlderValueSearch
    metrics: CompactionMetrics
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(frozen=True, slots=True)
class MergeParts:
    """What logs need to merge their segments. `turn` is held during a merge and the pause that follows it."""

    is_enabled: bool
    metrics: MergeMetrics
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(frozen=True, slots=True, kw_only=True)
class LogParts:
    """The dependencies that all logs of a broker share.

    `newest_rules` returns a topic's retention rules as the broker last saw them, or None. It has no default, because a
    log without it would delete messages that a new policy keeps. Nor has `trusts_clock`, which permits deleting
    messages by their age. `remembers_finished` tells whether the feature level allows storing which messages are
    finished. The default retention keeps them only then, because new subscriptions would otherwise receive them again.
    """

    ledgers: LedgerClient
    ids: IdBlocks
    cache: ReadCache
    settings: LogSettings
    now_us: Callable[[], int]
    newest_rules: Callable[[str], RetentionRules | None]
    trusts_clock: Callable[[], bool]
    tier: TierParts | None = None
    compaction: CompactionParts | None = None
    tasks: Supervisor = field(default_factory=lambda: Supervisor(log))
    merging: MergeParts | None = None
    remembers_finished: Callable[[], bool] = lambda: False


class Retry:
    """Exponential backoff from `retry_first_s` up to `retry_last_s`."""

    def __init__(self, settings: LogSettings) -> None:
        self._next_s = settings.retry_first_s
        self._last_s = settings.retry_last_s

    async def wait(self) -> None:
        delay_s, self._next_s = self._next_s, min(self._next_s * 2, self._last_s)
        await asyncio.sleep(delay_s)


class OwnedShard:
    """Gives the components of a log shared access to the shard's metadata, ledger writers and tasks."""

    def __init__(
        self,
        metadata: ShardMetadata,
        parts: LogParts,
        on_released: Callable[[Released], None],
        placement: PlacementSource | None = None,
    ) -> None:
        self._placement = placement
        self.metadata = metadata
        self.shard_id = metadata.record.shard_id
        self.client = parts.ledgers
        self.settings = parts.settings
        self.now_us = parts.now_us
        self.newest_rules = parts.newest_rules
        self.tier = parts.tier
        self.supervisor = parts.tasks
        self.compaction = parts.compaction
        self.merging = parts.merging
        self.rewriting = asyncio.Lock()
        """Held while closed segments are replaced, because the record can link only one unfinished ledger."""
        self.trusts_clock = parts.trusts_clock
        self.remembers_finished = parts.remembers_finished
        self.released: Released | None = None
        self.closed_cursor: LedgerRecord | None = None
        """The CLOSED record of the cursor ledger, as the takeover found it or closed it."""
        self.on_changed: list[Callable[[ShardRecord], None]] = []
        self.on_ensemble: list[Callable[[LedgerRecord], None]] = []
        self.on_lost: list[Callable[[Released], None]] = []
        self._ids = parts.ids
        self._on_released = on_released
        self._ended: Released | None = None
        self._silent = False
        self._missing_bookies = ""
        self._silence_watchers: dict[Callable[[], None], None] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._writers: list[WriterTask] = []
        """A writer that has ended stays until its ledger is closed, because that transaction needs `unreplicated`."""
        self._recovered: dict[int, tuple[Unreplicated, ...]] = {}

    @property
    def record(self) -> ShardRecord:
        return self.metadata.record

    @property
    def ledgers(self) -> Mapping[int, LedgerRecord]:
        """The ledgers that are not CLOSED."""
        return self.metadata.ledgers

    @property
    def placement(self) -> PlacementPolicy | None:
        """The policy for new ledgers. With None, the broker's settings apply."""
        return None if self._placement is None else self._placement()

    @property
    def is_busy(self) -> bool:
        """Whether a metadata change or a component's task is in progress."""
        return bool(self._tasks)

    @property
    def is_silent(self) -> bool:
        """Whether the metadata store failed to respond to the last change."""
        return self._silent

    @property
    def blocker(self) -> str:
        """The reason why no ledger can be created, or "" if nothing prevents it."""
        return "the metadata store is not responding" if self._silent else self._missing_bookies

    @property
    def linked_ledgers(self) -> Mapping[int, LedgerRecord]:
        """The ledgers that the record links, except for closed segments."""
        closed = self.closed_cursor
        return self.ledgers if closed is None else {closed.ledger_id: closed, **self.ledgers}

    def linked(self, ledger_id: int) -> tuple[LedgerRecord, ...]:
        """Returns the linked data or cursor ledger as a tuple for `delete_ledgers`. The tuple is empty for id 0."""
        return (self.linked_ledgers[ledger_id],) if ledger_id else ()

    # --- changing the records ---

    async def change(self, build: Build, on_silence: Callable[[], None] | None = None) -> bool:
        """Commits the change that `build` derives from the current record. Returns False if `build` returns None.

        The change completes even if the caller is cancelled, because the outcome of an interrupted change would be
        unknown. `on_silence` is called when the metadata store does not respond, including while this change is still
        queued. Raises LogReleased if this broker loses ownership of the shard before or during the call.
        """
        with self._watching_silence(on_silence):
            change = self._track(self._change(build))
            try:
                return await shield(change)
            except asyncio.CancelledError:
                if change.cancelled() and not is_cancelled():
                    self.check_served()
                raise

    async def change_last(self, build: Build, released: Released) -> None:
        """Commits this owner's last change. Changes that are queued behind it are rejected.

        Raises the same errors as `change`. Raises SessionEnded, and changes nothing, if the owner's session in the new
        record has expired.
        """

        def last(record: ShardRecord) -> ShardChange | None:
            self._ended = released
            return build(record)

        try:
            await self.change(last)
        except SessionEnded:
            self._ended = None
            raise

    async def _change(self, build: Build) -> bool:
        changed = False

        def compute() -> ShardChange | None:
            nonlocal changed
            self.check_served()
            if self._ended is not None:
                raise LogReleased(self.shard_id, self._ended)
            change = build(self.record)
            changed = change is not None
            return None if change is None else self.with_copies(change)

        try:
            await self.metadata.update(compute, on_unknown=self._store_is_silent)
        except OwnershipLost as lost:
            self._claimed_by(lost.owner)
        if changed:
            self._has_changed()
        return changed

    def _has_changed(self) -> None:
        for ledger_id in [ledger_id for ledger_id in self._recovered if ledger_id not in self.ledgers]:
            del self._recovered[ledger_id]
        self._writers = [one for one in self._writers if one.ledger_id in self.ledgers or not one.has_ended]
        self._store_responded()
        for listener in self.on_changed:
            listener(self.record)

    async def changed_by_reshard(self, part: ShardTxn, revision: int) -> None:
        """Applies the change that a committed split or merge made to the shard's records. Raises LogReleased."""
        try:
            await self.metadata.adopt_part(part, revision, on_unknown=self._store_is_silent)
        except OwnershipLost as lost:
            self._claimed_by(lost.owner)
        self._has_changed()

    def with_copies(self, change: ShardChange) -> ShardChange:
        """Adds re-replication tasks for the under-replicated entries of the ledgers that the change closes.

        The tasks are written in the same transaction, so a crash cannot lose them.
        """
        closed = [ledger for ledger in change.put_ledgers if ledger.state is LedgerState.CLOSED]
        copies = [
            task for ledger in closed for task in copies_to_make(ledger, self._missed(ledger.ledger_id), self.now_us())
        ]
        return replace(change, put_copies=tuple(copies))

    def ledgers_on_one_host(self) -> set[int]:
        """Returns the open ledgers with entries that only one host has, although their second host could take them."""
        return {writer.ledger_id for writer in self._writers if writer.second_host_lacks_entries}

    def _missed(self, ledger_id: int) -> Sequence[Unreplicated]:
        """Returns the ledger's under-replicated entries, as found by its recovery or reported by its writer."""
        if ledger_id in self._recovered:
            return self._recovered[ledger_id]
        return [gap for writer in self._writers if writer.ledger_id == ledger_id for gap in writer.unreplicated]

    def _claimed_by(self, owner: Owner | None) -> NoReturn:
        released = Released(owner, "another broker claimed the shard")
        self.release(released)
        raise LogReleased(self.shard_id, released)

    def _store_is_silent(self) -> None:
        self._silent = True
        for writer in list(self._writers):
            writer.hold_changes(True)
        for watcher in list(self._silence_watchers):
            watcher()

    def _store_responded(self) -> None:
        if self._silent:
            self._silent = False
            for writer in list(self._writers):
                writer.hold_changes(False)

    @contextmanager
    def _watching_silence(self, watcher: Callable[[], None] | None) -> Iterator[None]:
        if watcher is None:
            yield
            return
        if self._silent:
            watcher()
        self._silence_watchers[watcher] = None
        try:
            yield
        finally:
            self._silence_watchers.pop(watcher, None)

    # --- ledgers ---

    async def create_ledger(
        self,
        purpose: LedgerPurpose,
        link: Link,
        is_needed: Callable[[], bool] = lambda: True,
        placement: PlacementPolicy | None = None,
    ) -> LedgerRecord | None:
        """Creates a ledger and links it in one transaction; waits while there are not enough bookies.

        Returns None once `is_needed` returns False, or if `link` returns None. `placement` replaces the shard's own.
        """
        ledger_id = await self._new_ledger_id()
        retry = Retry(self.settings)
        while is_needed():
            self.check_served()
            try:
                policy = placement or self.placement
                planned = self.client.plan(ledger_id, self.shard_id, purpose, self.record.epoch, policy=policy)
            except NotEnoughBookies as error:
                self._missing_bookies = str(error)
                log.warning(
                    "the log is waiting for bookies", shard=self.shard_id, purpose=purpose.name, problem=str(error)
                )
                await retry.wait()
                # Use a new id. A bookie that restarted with an empty disk during the wait rejects the ledgers whose ids
                # were allocated before it restarted.
                ledger_id = await self._new_ledger_id()
            else:
                self._missing_bookies = ""
                return planned if await self.change(partial(link, planned)) else None
        return None

    async def _new_ledger_id(self) -> int:
        return await self._ids.next_id(COUNTER_LEDGER, at_least=self.client.lowest_id())

    def writer(
        self,
        ledger: LedgerRecord,
        on_confirmed: Callable[[int], None],
        on_lost: Callable[[LedgerLost], None],
        on_roll_needed: Callable[[str], None] | None = None,
    ) -> WriterTask:
        """Creates the writer for a linked ledger. The writer is abandoned when the ownership ends."""
        handle = self.client.writer(
            ledger,
            commit=self._commit_ensemble,
            on_confirmed=on_confirmed,
            on_lost=on_lost,
            on_roll_needed=on_roll_needed,
        )
        self._writers.append(handle)
        return handle

    async def _commit_ensemble(self, old: LedgerRecord, new: LedgerRecord) -> CommitOutcome:
        def build(record: ShardRecord) -> ShardChange | None:
            return ShardChange(record, put_ledgers=(new,)) if self.ledgers.get(old.ledger_id) == old else None

        try:
            committed = await self.change(build)
        except LogReleased:
            return CommitOutcome.LOST
        if not committed:
            return CommitOutcome.LOST
        for listener in self.on_ensemble:
            listener(new)
        return CommitOutcome.COMMITTED

    async def begin_recovery(self, ledger_id: int, on_silence: Callable[[], None] | None = None) -> LedgerRecord | None:
        """Marks a ledger of this shard IN_RECOVERY, so that the current owner can recover it.

        Returns the ledger's record, or None if the ledger is not open. Bookies reject requests from epochs below the
        ledger's epoch. That epoch is raised only as far as the epoch that the shard's next owner would get. A broker
        that claims the shard in the meantime is therefore not fenced out, and can recover the ledger too.
        """

        def build(record: ShardRecord) -> ShardChange | None:
            ledger = self.ledgers.get(ledger_id)
            if ledger is None:
                return None
            raised = ledger.with_state(LedgerState.IN_RECOVERY, max(ledger.epoch, record.epoch + 1))
            return ShardChange(record, put_ledgers=(raised,))

        await self.change(build, on_silence)
        return self.ledgers.get(ledger_id)

    async def recover(
        self, ledger: LedgerRecord, attempts: int | None = None, substitute: Substitute | None = None
    ) -> RecoveredLedger:
        """Recovers a ledger that is IN_RECOVERY. If `attempts` is None, retries until the ledger's end is determined.

        Passing `substitute` means that an operator accepts the loss of entries, in which case `ledger/loss_task.py`
        recovers a ledger whose end cannot be determined. Raises RecoveryUndecided after the last attempt.
        """
        retry = Retry(self.settings)
        made = 0
        while True:
            try:
                recovered = await self._recover_once(ledger, substitute)
                self._recovered[ledger.ledger_id] = recovered.unreplicated
                return recovered
            except RecoveryUndecided as error:
                if isinstance(error, RecoverySuperseded):
                    # This broker may still own the shard even if the metadata store does not respond.
                    with suppress(MetadataUnavailable):
                        await self.check_owned()
                made += 1
                if made == attempts:
                    raise
                log.warning(
                    "recovery could not determine the end of the ledger",
                    shard=self.shard_id,
                    ledger=ledger.ledger_id,
                    problem=str(error),
                )
            await retry.wait()
            self.check_served()

    async def _recover_once(self, ledger: LedgerRecord, substitute: Substitute | None) -> RecoveredLedger:
        try:
            return await self.client.recover(ledger)
        except RecoveryUndecided as error:
            if isinstance(error, RecoverySuperseded) or substitute is None:
                raise
        return await self.client.accept_loss(ledger, substitute)

    async def check_owned(self) -> None:
        """Reads the shard's owner from the metadata store, and raises LogReleased if it is another broker.

        MetadataUnavailable says nothing about who owns the shard.
        """
        self.check_served()
        try:
            await self.metadata.verify()
        except OwnershipLost as lost:
            if self._ended is not None:  # The shard was not taken away: this broker gave it up with its last change.
                raise LogReleased(self.shard_id, self._ended) from None
            self._claimed_by(lost.owner)

    # --- the end of ownership ---

    def check_served(self) -> None:
        if self.released is not None:
            raise LogReleased(self.shard_id, self.released)

    def release(self, released: Released) -> None:
        """Handles the loss of the shard: stops all activity and calls `on_released`. Later calls do nothing."""
        if self.released is None:
            self.abandon(released)
            self._on_released(released)

    def abandon(self, released: Released) -> None:
        """Stops all activity, leaving the outcome of any change in progress unknown. Later calls do nothing."""
        if self.released is None:
            self._end(released)
            self._cancel_tasks()

    async def quiesce(self, released: Released) -> None:
        """Stops all activity but lets the change in progress finish, so that the caller can keep using `metadata`."""
        if self.released is None:
            self._end(released)
            self.metadata.confirms_nothing = True
            await self.metadata.update(lambda: None)
            self._cancel_tasks()

    def _end(self, released: Released) -> None:
        self.released = released
        for writer in list(self._writers):
            writer.abandon()
        for stop in self.on_lost:
            stop(released)

    def _cancel_tasks(self) -> None:
        current = asyncio.current_task()
        for task in self._tasks:
            if task is not current:
                task.cancel()

    def fail(self, error: Exception) -> None:
        """Releases the shard after an unexpected error in a component, so that it is taken over and recovered."""
        log.error("log failed", shard=self.shard_id, exc_info=error)
        self.release(Released(None, f"log failed: {error}"))

    def spawn(self, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Runs a component's work in a tracked task."""
        return self._track(self._run(work))

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except LogReleased:
            return
        except Exception as error:
            self.fail(error)

    def _track(self, work: Coroutine[None, None, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # Also retrieved here, because a cancelled caller does not await the task.
