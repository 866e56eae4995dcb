"""The handlers of a bookie's calls, for the gRPC service and for `LocalBookie`."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from itertools import count
from operator import attrgetter, lt
from typing import Any, TypeVar

import structlog

from magnetar.bookie.admission import Add, Fence, MalformedAdd, unknown_lac, unknown_read
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.heartbeats import BrokerHeartbeats
from magnetar.bookie.reads import Reads
from magnetar.bookie.storage.entry_store import ITEM_OVERHEAD_BYTES, EntryStore
from magnetar.ledger.pacing.pacer import Pacer
from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    EntryOutcome,
    LacQuery,
    LacResult,
    PendingResult,
    ReadGroup,
    ReadResult,
    TimedWrites,
)
from magnetar.ledger.transport.probe import NO_LEDGER, REACHED_BY, TEST_COMMIT
from magnetar.rpc.message_sizes import LARGEST_FRAME_BYTES
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.tasks import TaskSet
from magnetar.wire.envelope import DamagedEnvelope, Envelope, count_intact, peek, peek_intact, verify

GROUP_ENTRY_BYTES_MAX = LARGEST_FRAME_BYTES
TOKEN_BYTES_MAX = 64
ID_MAX = (1 << 63) - 1
"""The highest ledger or entry id. Ledger ids start at 1, because the store uses id 0 for its own counters."""
RUN_ENTRIES_MIN = 4
"""From this number of entries on, verifying them together is faster."""
COPY_WAIT_S = 0.5
CALLS_MAX = 4096
"""The maximum number of concurrent fencing reads and queries for the last add confirmed (LAC)."""

log = structlog.get_logger("magnetar.bookie")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LedgerFacts:
    ledger_id: int
    fenced: bool
    incomplete: bool
    epoch: int


class BookieHandlers:
    """Handles the calls to a bookie.

    Every returned future completes with a value. Adds to the same ledger are processed in the order of the calls.
    """

    def __init__(
        self,
        store: EntryStore,
        commits: GroupCommit,
        reads: Reads,
        is_incomplete: Callable[[int], bool],
        now_us: Callable[[], int] = wall_clock_us,
        priority: Priority | None = None,
    ) -> None:
        self._priority = priority or Priority()
        self.pacer = Pacer(self._priority)
        self._store = store
        self._commits = commits
        self._reads = reads
        self._is_incomplete = is_incomplete
        self._now_us = now_us
        self._calls = TaskSet()
        self._heartbeats = BrokerHeartbeats()
        self.on_reached: Callable[[str], None] = lambda _broker: None
        """Called whenever a broker confirms that it reaches this bookie."""
        self.wait_for_copy: Callable[[int, float], Awaitable[int]] | None = None
        """Waits for the copy of the metadata to reach a revision, with a timeout, and returns the copy's revision."""

    def add_all(self, groups: Sequence[AddGroup]) -> PendingResult[list[AddResult]]:
        """Queues the groups. Completes after the fsync that covers them, with one result (maybe an error) per group."""
        if groups and not groups[0].recovery:  # Repair marks its copies as recovery, and adds them one by one.
            self._priority.note_write()
        return self._commits.add([checked(group) for group in groups])

    def add(self, group: AddGroup) -> asyncio.Future[AddResult]:
        """Like `add_all`, but for a single group."""
        future: asyncio.Future[AddResult] = asyncio.get_running_loop().create_future()

        def complete(results: PendingResult[list[AddResult]]) -> None:
            if not future.done():
                future.set_result(results.result()[0])

        self.add_all([group]).add_done_callback(complete)
        return future

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        """Reads entries, fencing the ledger first if requested.

        The entries are read only after the fence is durable, so the old writer cannot add an entry after the bookie has
        reported it as absent.
        """
        if not _is_readable(group):
            return _completed_future(unknown_read("invalid ledger or entry id"))
        if group.fence:
            return self._call(self._fence_and_read(group), unknown_read)
        return self._reads.read(group)

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        if not 0 < query.ledger_id <= ID_MAX:
            return _completed_future(unknown_lac("invalid ledger id"))
        if query.needs_revision:
            return self._call(self._copied(query.needs_revision), unknown_lac)
        if query.timed is not None:
            return self._call(self._take_report(query.token, query.timed), unknown_lac)
        if query.session and query.ledger_id == NO_LEDGER:
            now_s = asyncio.get_running_loop().time()
            self._heartbeats.heard(query.session, now_s)
            silence_ms = self._heartbeats.silence_ms(query.suspect, now_s)
            return _completed_future(LacResult(EntryOutcome.PROVABLY_NOT, silence_ms=silence_ms))
        if query.ledger_id == NO_LEDGER and query.token.startswith(REACHED_BY):
            self.on_reached(query.token.removeprefix(REACHED_BY).decode(errors="replace"))
            return _completed_future(LacResult(EntryOutcome.PROVABLY_NOT))
        return self._call(self._read_lac(query), unknown_lac)

    @property
    def has_capacity(self) -> bool:
        """Whether `capacity` would return immediately."""
        return self._commits.has_capacity

    async def capacity(self) -> None:
        """Waits until the queue has capacity for adds. Call this before reading more from the network."""
        await self._commits.capacity()

    async def ledgers(self) -> list[LedgerFacts]:
        """Returns the ledgers that may have entries here, sorted by id. Raises StoreDamaged if one is unreadable."""
        marks = await self._store.marks(lambda mark: mark.stored)
        return [LedgerFacts(i, mark.fenced, self._is_incomplete(i), mark.epoch) for i, mark in marks]

    async def close(self) -> None:
        self.pacer.close()
        while self._calls:
            await asyncio.wait(self._calls)
        await self._reads.close()

    async def _take_report(self, broker: bytes, timed: TimedWrites) -> LacResult:
        pace = await self.pacer.exchange(broker.decode(errors="replace"), timed)
        return LacResult(EntryOutcome.PROVABLY_NOT, pace=pace)

    async def _copied(self, revision: int) -> LacResult:
        copied = 0 if self.wait_for_copy is None else await self.wait_for_copy(revision, COPY_WAIT_S)
        return LacResult(EntryOutcome.PROVABLY_NOT, copied_revision=copied)

    async def _fence(self, ledger_id: int, epoch: int, token: bytes) -> str:
        """Fences the ledger. Returns an empty string once the fence is durable, or the reason why it failed."""
        if not 0 < len(token) <= TOKEN_BYTES_MAX:
            return "the token is missing"
        return (await self._commits.control(Fence(ledger_id, epoch, token))).rejection

    async def _fence_and_read(self, group: ReadGroup) -> ReadResult:
        rejection = await self._fence(group.ledger_id, group.epoch, group.token)
        return unknown_read(rejection) if rejection else await self._reads.read(group)

    async def _read_lac(self, query: LacQuery) -> LacResult:
        if query.fence:
            rejection = await self._fence(query.ledger_id, query.epoch, query.token)
            if rejection:
                return unknown_lac(rejection)
        result = await self._reads.read_lac(query)
        if query.ledger_id != NO_LEDGER:
            return result
        load = self._commits.meter.load(asyncio.get_running_loop().time(), self._priority.idle_s)
        if query.token == TEST_COMMIT:
            self._commits.test_soon()
        return replace(result, time_us=self._now_us(), slow_commit_ms=self._commits.slow_commit_ms(), load=load)

    def _call(self, work: Coroutine[Any, Any, T], unknown: Callable[[str], T]) -> asyncio.Future[T]:
        if len(self._calls) >= CALLS_MAX:
            work.close()
            return _completed_future(unknown("too many requests are in flight"))
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.spawn(_fill(future, work, unknown))
        return future


def _completed_future[T](result: T) -> asyncio.Future[T]:
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    future.set_result(result)
    return future


def _is_readable(group: ReadGroup) -> bool:
    return 0 < group.ledger_id <= ID_MAX and 0 <= group.first_entry <= group.last_entry <= ID_MAX


async def _fill[T](future: asyncio.Future[T], work: Coroutine[Any, Any, T], unknown: Callable[[str], T]) -> None:
    """Runs `work` as the body of a task, and completes the future even if `work` fails."""
    try:
        result = await work
    except Exception as error:
        log.exception("a call failed")
        result = unknown(f"the call failed: error=`{error}`")
    if not future.done():
        future.set_result(result)


def checked(group: AddGroup) -> Add | MalformedAdd:
    """Converts the group to a queue item. A malformed group becomes a MalformedAdd."""
    try:
        return check_add(group)
    except DamagedEnvelope as damage:
        return MalformedAdd(AddResult(AddStatus.MALFORMED, str(damage)))


def check_add(group: AddGroup) -> Add:
    """Verifies the group's envelopes and returns it as an Add.

    Raises DamagedEnvelope for invalid data, which could never be read back if it were stored.
    """
    size_bytes = sum(map(len, group.entries))
    if not 0 < group.ledger_id <= ID_MAX:
        raise DamagedEnvelope(f"invalid ledger id: ledger=`{group.ledger_id}`")
    if not group.entries or size_bytes > GROUP_ENTRY_BYTES_MAX:
        raise DamagedEnvelope(f"a group must contain at least one entry and fit into a frame: bytes=`{size_bytes}`")
    if not 0 < len(group.token) <= TOKEN_BYTES_MAX:
        raise DamagedEnvelope(f"the ledger's token is missing or too long: bytes=`{len(group.token)}`")
    envelopes = _run_of(group) or _verified_one_by_one(group)
    return Add(group.ledger_id, group, envelopes, size_bytes + ITEM_OVERHEAD_BYTES * len(envelopes))


def _run_of(group: AddGroup) -> list[Envelope] | None:
    """Returns the headers if the group is a long run of valid, consecutive entries, as the chunks of a copy are."""
    entries = group.entries
    if len(entries) < RUN_ENTRIES_MIN:
        return None
    first = peek(entries[0]).entry_id
    if first + len(entries) - 1 > ID_MAX or count_intact(entries, group.ledger_id, first) < len(entries):
        return None
    envelopes = peek_intact(entries)
    lacs = list(map(attrgetter("lac"), envelopes))
    return envelopes if min(lacs) >= -1 and all(map(lt, lacs, count(first))) else None


def _verified_one_by_one(group: AddGroup) -> list[Envelope]:
    envelopes: list[Envelope] = []
    previous = -1
    for data in group.entries:
        envelope = verify(data, group.ledger_id)
        _, entry_id, lac, _ = envelope
        if not previous < entry_id <= ID_MAX:
            raise DamagedEnvelope(f"entries are not in ascending order: entry=`{entry_id}`")
        if not -1 <= lac < entry_id:
            raise DamagedEnvelope(
                f"the last add confirmed (LAC) must be lower than the entry id: entry=`{entry_id}` lac=`{lac}`"
            )
        previous = entry_id
        envelopes.append(envelope)
    return envelopes
