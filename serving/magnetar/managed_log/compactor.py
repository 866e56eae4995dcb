"""Starts the rounds of compaction in one log when they are due. `compaction_round.py` describes a round.

A round is due if enough of the log is dirty (not yet compacted), if a dirty message has reached the maximum lag, if
tombstones have expired, or if an operator has requested it. A round is also due if retention cannot delete messages
until they are compacted, and when all messages of a sealed shard can be compacted. A broker runs one round at a time.
In a topic with partitions, only an operator's request extends a round into the active segment (`active_segment.py`).

A sealed shard also removes the keys that the rounds of its descendants send. Such a removal is called a *drop*. A drop
and the shard's own round never read or rewrite the segments at the same time.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from magnetar.managed_log.active_segment import ActiveSegment
from magnetar.managed_log.appender import Appender
from magnetar.managed_log.compaction_round import FAILURES, WRITE_S, Removable, Removal, Rewrite, Round, drop_unfinished
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.errors import CompactionBlocked, CompactionWaits
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.chain import Chain
from magnetar.managed_log.segments.compaction import CompactionRules, exceeds_ratio, expired_below, purgeable_below
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, KeyMap
from magnetar.managed_log.segments.retention import LOOK_AGAIN_LEAST_US
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.model.records import ShardState
from magnetar.runtime.shielding import shield
from magnetar.wire.names import is_hidden, retains_messages

FAILURES_REPORTED = 3
PAUSES_MAX = 30
"""After rounds that failed or had to wait, the pause doubles up to this multiple of the usual interval."""
REQUESTED_RETRY_S = 1.0
EMPTY_BYTES_MAX = 64 << 10
"""A sealed shard of up to this size might contain only entries without messages, so a round reads it to find out."""

log = structlog.get_logger("magnetar.compaction")


class Compactor:
    """Compacts one log.

    Attributes:
        is_due: Whether a round is running, or is waiting for the round of another shard.
    """

    def __init__(
        self,
        shard: OwnedShard,
        chain: Chain,
        appender: Appender,
        cursors: CursorLedger,
        reads: SegmentReads,
        trimmer: Trimmer,
    ) -> None:
        assert shard.compaction is not None
        self._shard = shard
        self._parts = shard.compaction
        self._chain = chain
        self._appender = appender
        self._cursors = cursors
        self._reads = reads
        self._trimmer = trimmer
        self._active = ActiveSegment(appender, reads, self._bytes_above)
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._began_s = -math.inf
        self._failures = 0
        self._unfinished = 0
        """The number of rounds in a row that failed or had to wait."""
        self._problem = ""
        self._dirty_since = -1, 0
        """The first dirty offset and its publish time, as last read."""
        self.is_due = False
        self._requested_to = 0
        self._rewriting = shard.rewriting
        self._has_read_sealed = False
        self._ancestor_bytes = 0
        """The size of the shard's ancestors after the last round. Each round reads them too."""
        self._changed = asyncio.Event()
        shard.on_changed.append(lambda _: self._changed.set())

    # --- facts ---

    @property
    def is_busy(self) -> bool:
        """Whether a round or a drop is running or waiting."""
        return self.is_due or self._rewriting.locked()

    @property
    def _is_sealed(self) -> bool:
        return self._shard.record.state is ShardState.SEALED

    @property
    def _compacted_to(self) -> int:
        record = self._shard.record
        return max(record.compaction.compacted_to, record.start_offset)

    def _bytes_above(self, offset: int) -> int:
        return self._chain.bytes_above(offset, self._appender.open_bytes, self._appender.end_offset)

    @property
    def _eligible_end(self) -> int:
        """The end of the log, or the start of the active segment if that has to be left alone."""
        rules = self._trimmer.rules.compaction
        if rules is None or rules.active is None or self._is_sealed:
            return self._appender.end_offset
        return max(self._active.first_offset, self._requested_to)

    @property
    def _acknowledged_end(self) -> int:
        """The end of the eligible messages that no subscription needs."""
        floor = self._trimmer.floor
        return self._eligible_end if floor is None else min(floor, self._eligible_end)

    @property
    def dirty_bytes(self) -> int:
        """The approximate size of the messages that are not compacted yet."""
        return self._bytes_above(self._compacted_to)

    @property
    def overdue_s(self) -> float:
        """How long ago the oldest dirty message reached the maximum lag, or 0."""
        rules, since_us = self._trimmer.rules.compaction, self._dirty_since_us()
        if rules is None or not since_us:
            return 0.0
        return max(0, self._trimmer.time_us() - since_us - rules.max_lag_us) / 1e6

    def _dirty_since_us(self) -> int:
        """Returns the publish time of the oldest dirty message or an estimate of it, or 0 if none is eligible."""
        offset = self._compacted_to
        if offset >= self._eligible_end:
            return 0
        return self._dirty_since[1] if self._dirty_since[0] == offset else self._reads.published_about_us(offset)

    def has_reached(self, offset: int) -> bool:
        """Returns whether the log is compacted up to the offset, and has no expired tombstones below it."""
        state, rules = self._shard.record.compaction, self._trimmer.rules.compaction
        if state.is_emptied:
            return True
        has_expired = rules is not None and self._expired_below(rules) > 0
        return self._compacted_to >= offset and (not has_expired or state.purged_to >= offset)

    @property
    def is_failing(self) -> bool:
        """Whether several rounds in a row have failed, or no round can start."""
        return self._failures >= FAILURES_REPORTED or bool(self._blocker())

    @property
    def problem(self) -> str:
        """What keeps the dirty messages from being compacted, or ""."""
        rules, offset = self._trimmer.rules.compaction, self._compacted_to
        if problem := self._blocker() or self._problem:
            return problem
        if self.is_due or rules is None:
            return ""
        if self._eligible_end <= offset < self._appender.end_offset:
            return "the remaining messages are in the active segment"
        if offset == self._trimmer.stable_offset < self._appender.end_offset:
            return "the remaining messages wait for an open transaction"
        if unacknowledged := self._unacknowledged():
            return unacknowledged
        if not rules.lag_us and self._trimmer.stable_offset < self._appender.end_offset:
            return "the newest messages wait for an open transaction"
        return (
            "the remaining messages are younger than the compaction lag"
            if rules.lag_us and offset < self._appender.end_offset
            else ""
        )

    def _unacknowledged(self) -> str:
        """Names the slowest subscription, unless only an open transaction keeps it from acknowledging more."""
        cursors = [cursor for cursor in self._cursors.table.cursors.values() if retains_messages(cursor.name)]
        slowest = min(cursors, key=lambda cursor: (cursor.floor, cursor.name), default=None)
        if slowest is None or slowest.floor >= self._trimmer.stable_offset:
            return ""
        if is_hidden(slowest.name):
            return "the remaining messages wait for geo-replication"
        return f"subscription {slowest.name} has not acknowledged the remaining messages"

    def _blocker(self) -> str:
        record = self._shard.record
        if record.archive:
            return "the shard has archived messages, which cannot be compacted"
        return "" if self._trimmer.time_us() else "the broker does not trust its clock"

    def look_again_us(self, rules: CompactionRules) -> int | None:
        """Returns when a closed log should be reopened for a round, or None if no round will become due."""
        now_us, floor = self._shard.now_us(), self._trimmer.floor
        state, end = self._shard.record.compaction, self._appender.end_offset
        marks = [mark for mark in state.marks if purgeable_below(mark.offset, state, rules, end)]
        times_us = [mark.time_us + rules.tombstone_retention_us for mark in marks]
        if self._may_have_rolled(rules):
            times_us.append(now_us)
        elif rules.active and self._compacted_to < end and (ends_us := self._active.ends_us(rules.active)):
            times_us.append(ends_us)
        if (since_us := self._dirty_since_us()) and (floor is None or floor > self._compacted_to):
            times_us.append(since_us + rules.max_lag_us)
            if self._wants_round(rules, self._acknowledged_end):
                times_us.append(self._appender.last_time_us + rules.lag_us)
        if not times_us or self._shard.record.archive:
            return None
        return min(times_us) if min(times_us) > now_us else now_us + LOOK_AGAIN_LEAST_US

    # --- rounds ---

    def request(self, offset: int) -> None:
        """Compacts up to the offset regardless of the ratio, and shortens the pause that follows a failed round."""
        self._requested_to = max(self._requested_to, offset)
        if self._loop.time() >= self._began_s + REQUESTED_RETRY_S:
            self._began_s = -math.inf
        self.tick()

    async def find_active_segment(self) -> int:
        """Returns the first offset of the active segment, or 0 if there is none. Raises OffsetTrimmed or ReadFailed."""
        active = ActiveSegment(self._appender, self._reads, self._bytes_above)  # A round may be using `_active`.
        if (rules := self._trimmer.rules.compaction) is not None and rules.active is not None:
            first = max(self._active.first_offset, self._compacted_to)
            await active.advance(rules.active, first, self._trimmer.time_us())
        return active.first_offset

    def tick(self) -> None:
        """Starts a round in the background if one may be due. Call this every few seconds."""
        rules = self._trimmer.rules.compaction
        if rules is None or self._task is not None or not self._trimmer.may_trim or self._blocker():
            return
        if self._shard.record.compaction.is_emptied:
            return
        is_requested = not self.has_reached(self._requested_to) and not self._unfinished
        if self._is_pausing() and not is_requested:
            return
        wants_round = self._wants_round(rules, self._acknowledged_end)
        if wants_round or self._wants_cleanup(rules) or self._may_have_rolled(rules):
            self._task = self._shard.spawn(partial(self._run, self._compact_if_due))

    def _is_pausing(self) -> bool:
        interval_s: float = self._shard.settings.compaction_interval_s * min(2**self._unfinished, PAUSES_MAX)
        return self._loop.time() < self._began_s + interval_s

    def _may_have_rolled(self, rules: CompactionRules) -> bool:
        if rules.active is None or self._compacted_to >= self._appender.end_offset:
            return False
        return self._active.may_have_ended(rules.active, self._shard.now_us())

    def _exceeds_ratio(self, rules: CompactionRules, horizon: int) -> bool:
        dirty_bytes = self.dirty_bytes
        clean_bytes = self._bytes_above(self._chain.start_offset) - dirty_bytes + self._ancestor_bytes
        limit = 0 if rules.active else self._shard.settings.compaction_dirty_bytes
        return exceeds_ratio(dirty_bytes - self._bytes_above(horizon), clean_bytes, rules, limit)

    def _wants_round(self, rules: CompactionRules, horizon: int) -> bool:
        """Returns whether the dirty messages below the horizon are due."""
        if horizon <= self._compacted_to:
            return False
        if self._trimmer.awaits_compaction or (self._is_sealed and horizon >= self._appender.end_offset):
            return True
        return self._requested_to > self._compacted_to or self.overdue_s > 0 or self._exceeds_ratio(rules, horizon)

    def _wants_cleanup(self, rules: CompactionRules) -> bool:
        """Returns whether a round is due for the messages that are already compacted.

        That is the case if tombstones have expired. A small sealed shard is also read once, because it may have lost
        its last message before it was sealed. Only a round in a sealed shard finds that the shard can be retired.
        """
        if self._removable_tombstones(rules):
            return True
        floor, end = self._trimmer.floor, self._appender.end_offset
        is_done = self._compacted_to >= end and (floor is None or floor >= end)
        if not self._is_sealed or self._has_read_sealed or not is_done:
            return False
        return 0 < self._bytes_above(self._chain.start_offset) <= EMPTY_BYTES_MAX

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        self._began_s = self._loop.time()
        try:
            await work()
            self._failures, self._unfinished, self._problem = 0, 0, ""
        except FAILURES as error:
            self._unfinished = min(self._unfinished + 1, PAUSES_MAX)
            if isinstance(error, CompactionWaits):
                self._failures, self._problem = 0, str(error)
            else:
                self._failures, self._problem = self._failures + 1, self._report(error)
        finally:
            self._task, self.is_due = None, False

    def _report(self, error: Exception) -> str:
        """Logs and counts a failure, and returns its description. Raises LogReleased."""
        self._shard.check_served()
        problem = str(error) or "bookies did not respond"
        self._parts.metrics.failures.inc()
        log.warning("compaction failed", shard=self._shard.shard_id, problem=problem)
        return problem

    async def _compact_if_due(self) -> None:
        rules = self._trimmer.rules.compaction
        if rules is None:
            return
        horizon = await self._find_horizon(rules)
        wants_round = self._wants_round(rules, horizon)
        if not wants_round and not self._wants_cleanup(rules):
            return
        self.is_due = True
        async with self._parts.turn:
            # The cached policy may be stale, and a round must not remove messages long after compaction was turned off.
            if await self._parts.read_rules(self._shard.record.topic) != rules:
                raise CompactionBlocked("the topic's policy has changed")
            await self._compact(rules, await self._prepare(await self._find_horizon(rules)) if wants_round else 0)

    async def _compact(self, rules: CompactionRules, horizon: int) -> None:
        shard, is_sealed = self._shard, self._is_sealed
        keys = KeyMap(shard.record.compaction.compacted_to, os.urandom(DIGEST_BYTES))
        purged_to = self._removable_tombstones(rules)
        one = Round(shard, self._reads, self._trimmer, rules, keys, purged_to)
        if purged_to:
            await self._trimmer.before_tombstone_removal(purged_to)
            if rules.active is not None:
                partitions = self._parts.older.partitions
                keys.spared = await partitions.needed_tombstones(shard.record, self._trimmer.read, purged_to)
        try:
            async with self._rewriting:
                await one.map_keys(horizon)
            # The lock is released meanwhile, so that a descendant's drop does not wait for other brokers.
            if shard.record.parents and len(keys):
                self._ancestor_bytes = await self._parts.drop_in_ancestors(shard.record, keys)
            await self._rewrite(one)
        finally:
            await one.free_keys()
        await one.finish(shard.now_us)
        self._has_read_sealed = is_sealed

    async def _rewrite(self, one: Rewrite) -> None:
        async with self._rewriting:
            try:
                await one.rewrite_all()
            except FAILURES:
                await drop_unfinished(self._shard)
                raise

    def _removable_tombstones(self, rules: CompactionRules) -> int:
        """Returns the offset below which tombstones can be removed now, or 0."""
        if (floor := self._trimmer.floor) is not None and floor < self._compacted_to:
            return 0
        return self._expired_below(rules)

    def _expired_below(self, rules: CompactionRules) -> int:
        state = self._shard.record.compaction
        expired = expired_below(state, rules, self._trimmer.time_us())
        return purgeable_below(expired, state, rules, self._appender.end_offset)

    async def _find_horizon(self, rules: CompactionRules) -> int:
        """Returns the end of the last batch that the active segment, subscriptions and the lag allow to compact."""
        if rules.active is not None:
            await self._active.advance(rules.active, self._compacted_to, self._trimmer.time_us())
        end, offset = self._appender.end_offset, self._compacted_to
        horizon = min(self._acknowledged_end, self._trimmer.stable_offset)
        if rules.lag_us and horizon > offset:
            horizon = min(horizon, await self._reads.offset_at(self._trimmer.time_us() - rules.lag_us))
        if offset < horizon < end:
            entry = (await self._reads.read(horizon, max_bytes=1))[0]
            horizon = max(entry.first_offset, *(b.first_offset for b in entry.batches if b.first_offset <= horizon), 0)
        if offset < end and self._dirty_since[0] != offset:
            self._dirty_since = offset, (await self._reads.read(offset, max_bytes=1))[0].publish_time_us
        return horizon

    async def _prepare(self, horizon: int) -> int:
        """Closes the segments below the horizon and stores the producer table. Returns the horizon that is safe."""
        if horizon > self._closed_end():
            self._appender.end_segment()
            async with asyncio.timeout(WRITE_S):
                while horizon > self._closed_end():
                    self._changed.clear()
                    await self._changed.wait()
        # Rewriting a segment removes the transaction tags from all its batches, even those above the horizon. The
        # stored snapshot must therefore cover the whole segment.
        has_tags = self._trimmer.transactions.covered_offset > 0 and self._closed_end() > self._cursors.covered_offset
        if has_tags or horizon > self._trimmer.covered_offset():
            self._cursors.check_changeable()
            async with asyncio.timeout(WRITE_S):
                await shield(self._cursors.store_snapshot())
        return min(horizon, self._trimmer.covered_offset())

    def _closed_end(self) -> int:
        record = self._shard.record
        return record.segments[-1].end_offset if record.segments else record.start_offset

    # --- removals ---

    def tick_removal(self, removable: Removable) -> None:
        """Starts a removal in the background if one is due. Call this every few seconds."""
        if self._task is not None or not self._trimmer.may_trim or self._is_pausing():
            return
        if self._wants_removal(removable):
            self.is_due = True
            self._task = self._shard.spawn(partial(self._run, partial(self._remove, removable)))

    def removal_problem(self, removable: Removable) -> str:
        """Returns why a removal that is due keeps failing, or ""."""
        problem = self._problem if self._failures >= FAILURES_REPORTED else ""
        return problem if problem and self._wants_removal(removable) else ""

    def _wants_removal(self, removable: Removable) -> bool:
        floor = self._chain.start_offset if self._trimmer.is_pinned() else self._trimmer.floor
        return floor is not None and removable.is_due(floor, self._trimmer.stable_offset, self._bytes_above(floor))

    async def _remove(self, removable: Removable) -> None:
        async with self._parts.turn:
            horizon = await self._prepare(self._trimmer.stable_offset)
            self._cursors.check_changeable()
            removable.choose(self._chain.start_offset, horizon)
            # The next owner would need the chosen messages if their acknowledgements were not durable.
            async with asyncio.timeout(WRITE_S):
                await shield(self._cursors.pending_write())
            one = Removal(self._shard, self._reads, self._trimmer, removable, horizon)
            await self._rewrite(one)
            await one.finish()

    # --- drops ---

    def check_drop(self) -> None:
        """Raises CompactionBlocked or CompactionWaits if a descendant's keys cannot be removed from this shard now."""
        if not self._is_sealed or not self._trimmer.may_trim:
            raise CompactionWaits("the shard is changing its owner")
        if blocker := self._blocker():
            raise CompactionBlocked(blocker)
        if self._trimmer.stable_offset < self._appender.end_offset:
            raise CompactionWaits("the shard has messages of an open transaction")
        if unacknowledged := self._unacknowledged():
            raise CompactionWaits(unacknowledged)

    def drop(self, keys: KeyMap) -> asyncio.Future[str]:
        """Starts to remove all messages of the map's keys from this sealed shard, and then empties the map.

        The result of the future is "" if the messages are gone, and otherwise the problem.
        """
        rules, outcome = self._trimmer.rules.compaction, self._loop.create_future()
        assert rules is not None
        assert self._is_sealed
        keys.end_offset = self._appender.end_offset

        async def run() -> None:
            one, problem = Round(self._shard, self._reads, self._trimmer, rules, keys), ""
            try:
                await self._rewrite(one)
            except FAILURES as error:
                problem = self._report(error)
            await one.free_keys()
            outcome.set_result(problem)

        def ended(_: object) -> None:
            if not outcome.done():
                outcome.set_result("the shard is changing its owner")

        self._shard.spawn(run).add_done_callback(ended)
        return outcome
