"""The client that plans, writes, recovers and reads ledgers.

This module never writes metadata. It takes and returns ledger records, and the broker that owns the shard commits those
records to the metadata store.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property
from random import Random

from prometheus_client import CollectorRegistry

from magnetar.ledger.add_queue import AddQueue
from magnetar.ledger.ensembles.current_task import CurrentEnsemblesTask
from magnetar.ledger.errors import (
    EntryMissing,
    EntryUnavailable,
    LedgerBusy,
    LedgerError,
    LedgerLost,
    LostReason,
    NotEnoughBookies,
    ReadError,
    RecoverySuperseded,
    RecoveryUndecided,
    WriterClosed,
)
from magnetar.ledger.fragments import Unreplicated
from magnetar.ledger.loss_task import Substitute, accept_loss
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.ledger.moved_entries import bring_moved_entries
from magnetar.ledger.pacing.traffic_reports import TrafficReports
from magnetar.ledger.placement.ensemble import (
    choose_ensemble,
    could_gain_rack,
    is_eligible,
    lacks_space,
    members_possible,
    racks_of,
)
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.priority import Priority
from magnetar.ledger.quorum import Quorum
from magnetar.ledger.reader import ReadLimits, SlowBookies
from magnetar.ledger.reader_task import Entry, ReaderTask
from magnetar.ledger.recovery import RecoveryLimits
from magnetar.ledger.recovery_task import RecoveredLedger, RecoveryTask
from magnetar.ledger.second_host import FailedUntil
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.writer import CommitOutcome, WriterLimits
from magnetar.ledger.writer_task import CommitChange, LedgerOwnership, WriterTask
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import (
    BookieState,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    PlacementPolicy,
    Replicas,
)

__all__ = [
    "CommitChange",
    "CommitOutcome",
    "Entry",
    "EntryMissing",
    "EntryUnavailable",
    "LedgerBusy",
    "LedgerClient",
    "LedgerError",
    "LedgerLost",
    "LedgerOwnership",
    "LedgerSettings",
    "LostReason",
    "NotEnoughBookies",
    "ReadError",
    "ReaderTask",
    "RecoveredLedger",
    "RecoverySuperseded",
    "RecoveryUndecided",
    "Unreplicated",
    "WriterClosed",
    "WriterTask",
]

TOKEN_BYTES = 16


@dataclass(frozen=True, slots=True)
class LedgerSettings:
    """The default quorums of new ledgers, how long to wait for bookies, and the rack to read from if possible."""

    ensemble_size: int = 3
    write_quorum: int = 3
    ack_quorum: int = 2
    add_timeout_s: float = 5.0
    hedge_s: float = 0.5
    recovery_give_up_s: float = 10.0
    rack: str = ""
    segment_bytes: int = 64 << 20


class LedgerClient:
    """The entry point to the ledger layer. An instance must be used from a single event loop."""

    def __init__(
        self,
        bookies: Bookies,
        *,
        now_us: Callable[[], int],
        rng: Random,
        settings: LedgerSettings | None = None,
        registry: CollectorRegistry | None = None,
    ) -> None:
        self.settings = settings or LedgerSettings()
        self._bookies = bookies
        self._now_us = now_us
        self._rng = rng
        self._metrics = LedgerMetrics.of(registry or CollectorRegistry())
        quorum = Quorum(self.settings.ensemble_size, self.settings.write_quorum, self.settings.ack_quorum)
        self._default = Replication(Replicas(quorum.ensemble_size, quorum.write_quorum, quorum.ack_quorum))
        self._writer_limits = WriterLimits(add_timeout_s=self.settings.add_timeout_s)
        self._recovery_limits = RecoveryLimits(give_up_s=self.settings.recovery_give_up_s)
        self._read_limits = ReadLimits(hedge_s=self.settings.hedge_s)
        self._slow = SlowBookies()
        self._failed: FailedUntil = {}
        self.priority = Priority(self._metrics.background_wait.inc)
        self.traffic = TrafficReports(bookies, now_us)
        self.ensembles = CurrentEnsemblesTask(bookies, rng, self.settings.segment_bytes, self._metrics.ensembles)

    @property
    def bookies(self) -> Bookies:
        return self._bookies

    @cached_property
    def _adds(self) -> AddQueue:
        """The queue of all writers. It is created with the first writer, because it needs a running event loop."""
        return AddQueue(self._bookies, self._metrics.add_frames, self.settings.add_timeout_s)

    def defer(self, write: Callable[[], None]) -> None:
        """Calls `write` soon, at a time when its entries can share their calls to bookies with other entries."""
        self._adds.defer(write)

    def lowest_id(self) -> int:
        """Returns the lowest ledger id that every bookie accepts.

        A bookie that has lost data rejects the ledgers whose ids were allocated before the loss, because it may have
        forgotten that they were fenced.
        """
        return max((bookie.ledger_floor for bookie in self._bookies.registered()), default=0)

    def bookie_states(self) -> list[tuple[str, BookieState, str, int, bool]]:
        """Returns the facts about the bookies on which the questions below depend, so that a change can be detected."""
        return [
            (one.bookie_id, one.state, one.rack, one.ledger_floor, one.cordoned) for one in self._bookies.registered()
        ]

    def has_lost_copies(self, ledger: LedgerRecord) -> bool:
        """Returns whether a member lost its data after the ledger was created.

        Such a member lacks entries of the ledger and rejects new entries.
        """
        return any(
            ledger.ledger_id < bookie.ledger_floor and bookie.bookie_id in ledger.bookies()
            for bookie in self._bookies.registered()
        )

    def could_gain_rack(self, ledger: LedgerRecord) -> bool:
        """Returns whether a new ledger would span more racks than a fragment of this ledger does."""
        return could_gain_rack(ledger, self._bookies.registered(), self.ensembles.core.conditions.silent)

    def replication(self, policy: PlacementPolicy | None) -> Replication:
        """Returns how new ledgers are replicated under a topic's effective policy, or without a policy."""
        return self._default if policy is None else Replication.of_policy(policy, self._default.replicas)

    def fills_all_replicas(self, policy: PlacementPolicy | None = None) -> bool:
        """Returns whether there are enough eligible bookies to give a new ledger a complete ensemble."""
        wanted = self.replication(policy)
        return self._members_possible(wanted) >= wanted.replicas.ensemble_size

    def can_plan(self, policy: PlacementPolicy | None) -> bool:
        """Returns whether enough bookies are eligible to create a ledger, possibly with vacant replica slots."""
        wanted = self.replication(policy)
        return self._members_possible(wanted) >= wanted.quorum.members_min

    def _members_possible(self, wanted: Replication) -> int:
        lowest = self.lowest_id()
        eligible = (bookie for bookie in self._bookies.registered() if is_eligible(bookie, lowest))
        return members_possible(eligible, wanted.rack_members_max)

    def lacks_space(self, policy: PlacementPolicy | None = None) -> bool:
        """Returns whether no message ledger can be created until read-only bookies have free space again."""
        wanted = self.replication(policy)
        return lacks_space(wanted.quorum, self._bookies.registered(), self.lowest_id(), wanted.rack_members_max)

    def plan(
        self,
        ledger_id: int,
        shard_id: int,
        purpose: LedgerPurpose,
        epoch: int,
        rack: str | None = None,
        *,
        policy: PlacementPolicy | None = None,
        without: Collection[str] = (),
    ) -> LedgerRecord:
        """Returns the record of a new OPEN ledger, without committing it.

        A *replica slot* is a position in the ensemble. Slots for which there is no eligible bookie are left vacant.
        The bookies in `without` are not eligible.

        Raises:
            NotEnoughBookies: Too few bookies are eligible to form an ack quorum.
        """
        wanted, registered = self.replication(policy), self._bookies.registered()
        ensemble = choose_ensemble(
            wanted.quorum,
            [one for one in registered if one.bookie_id not in without] if without else registered,
            ledger_id,
            self._rng,
            rack=rack,
            reserve=purpose is LedgerPurpose.CURSOR,
            rack_members_max=wanted.rack_members_max,
            preference=self.ensembles.preference(shard_id, is_cursor=purpose is LedgerPurpose.CURSOR),
        )
        record = LedgerRecord(
            ledger_id=ledger_id,
            shard_id=shard_id,
            purpose=purpose,
            state=LedgerState.OPEN,
            epoch=epoch,
            token=self._rng.randbytes(TOKEN_BYTES),
            write_quorum=wanted.replicas.write_quorum,
            ack_quorum=wanted.replicas.ack_quorum,
            fragments=(Fragment(0, ensemble),),
            created_us=self._now_us(),
            rack_members_max=wanted.rack_members_max,
        )
        self.ensembles.placed(record)
        return with_racks(record, racks_of(registered))

    def writer(
        self,
        record: LedgerRecord,
        *,
        commit: CommitChange,
        on_confirmed: Callable[[int], None],
        on_lost: Callable[[LedgerLost], None],
        on_roll_needed: Callable[[str], None] | None = None,
    ) -> WriterTask:
        """Creates the writer of a new ledger whose OPEN record has been committed. A ledger only ever has one writer.

        Args:
            record: The committed ledger record. The caller must ensure that nothing was written to the ledger yet.
            commit: Commits an ensemble change with a compare-and-set. It must not return until the outcome is known,
                however long that takes.
            on_confirmed: Called with the id of the last confirmed entry each time that id advances, in order.
            on_lost: Called at most once, when the ledger has been fenced or closed by another broker.
            on_roll_needed: Called at most once, when the log should continue in a new ledger.

        Raises:
            ValueError: The record is not OPEN.
        """
        return WriterTask(
            record,
            self._bookies,
            queue=self._adds,
            commit=commit,
            on_confirmed=on_confirmed,
            on_lost=on_lost,
            on_roll_needed=on_roll_needed,
            rng=self._rng,
            limits=self._writer_limits,
            metrics=self._metrics,
            ensembles=self.ensembles,
            failed=self._failed,
        )

    async def recover(self, record: LedgerRecord) -> RecoveredLedger:
        """Fences the ledger's writer and finds the ledger's last entry.

        The record must be IN_RECOVERY, and its epoch must already have been incremented.

        Returns:
            The result of the recovery, including the record to commit as CLOSED.

        Raises:
            RecoveryUndecided: The end of the ledger could not be determined. Retry later.
            ValueError: The record is not IN_RECOVERY.
        """
        await bring_moved_entries(record, self._bookies)
        recovery = RecoveryTask(
            record,
            self._bookies,
            rng=self._rng,
            limits=self._recovery_limits,
            writer_limits=self._writer_limits,
            failed=self._failed,
            metrics=self._metrics,
        )
        return await recovery.run()

    async def accept_loss(self, record: LedgerRecord, substitute: Substitute) -> RecoveredLedger:
        """Like `recover`, but for a ledger in which an operator has accepted the loss of entries.

        Raises RecoveryUndecided.
        """
        return await accept_loss(record, self._bookies, substitute)

    def reader(self, record: LedgerRecord, *, lac: Callable[[], int] | None = None) -> ReaderTask:
        """Returns a reader that reads up to the ledger's last entry if it is CLOSED, and otherwise up to `lac()`."""
        return ReaderTask(
            record,
            self._bookies,
            lac=lac,
            limits=self._read_limits,
            metrics=self._metrics,
            slow=self._slow,
            rack=self.settings.rack,
        )
