"""Plans, writes, recovers and reads ledgers.

Nothing here writes metadata: records are arguments and results, and the shard's owner commits them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from prometheus_client import CollectorRegistry

from magnetar.ledger.ensemble import choose_ensemble, is_eligible, lacks_space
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
from magnetar.ledger.quorum import Quorum
from magnetar.ledger.reader import ReadLimits, SlowBookies
from magnetar.ledger.reader_task import Entry, ReaderTask
from magnetar.ledger.recovery import RecoveryLimits
from magnetar.ledger.recovery_task import RecoveredLedger, RecoveryTask
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.writer import CommitOutcome, WriterLimits
from magnetar.ledger.writer_task import CommitChange, LedgerOwnership, WriterTask
from magnetar.metadata.model.records import Fragment, LedgerPurpose, LedgerRecord, LedgerState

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
    """How new ledgers are replicated, and how long to wait for bookies."""

    ensemble_size: int = 3
    write_quorum: int = 3
    ack_quorum: int = 2
    add_timeout_s: float = 5.0
    hedge_s: float = 0.5
    recovery_give_up_s: float = 10.0


class LedgerClient:
    """Used on one event loop."""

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
        self._quorum = Quorum(self.settings.ensemble_size, self.settings.write_quorum, self.settings.ack_quorum)
        self._writer_limits = WriterLimits(add_timeout_s=self.settings.add_timeout_s)
        self._recovery_limits = RecoveryLimits(give_up_s=self.settings.recovery_give_up_s)
        self._read_limits = ReadLimits(hedge_s=self.settings.hedge_s)
        self._slow = SlowBookies()

    def lowest_id(self) -> int:
        """The lowest id of a ledger that every bookie accepts: one with an incomplete store refuses older ledgers."""
        return max((bookie.ledger_floor for bookie in self._bookies.registered()), default=0)

    def has_lost_copies(self, ledger: LedgerRecord) -> bool:
        """A member lost its store after the ledger was created: it lacks entries, and refuses new ones."""
        return any(
            ledger.ledger_id < bookie.ledger_floor and bookie.bookie_id in ledger.bookies()
            for bookie in self._bookies.registered()
        )

    def fills_all_replicas(self) -> bool:
        """A new ledger would have no vacant replica slot."""
        lowest = self.lowest_id()
        eligible = sum(is_eligible(bookie, lowest) for bookie in self._bookies.registered())
        return eligible >= self.settings.ensemble_size

    def lacks_space(self) -> bool:
        """No ledger for messages can be created before read-only bookies have space again."""
        return lacks_space(self._quorum, self._bookies.registered(), self.lowest_id())

    def plan(
        self, ledger_id: int, shard_id: int, purpose: LedgerPurpose, epoch: int, rack: str | None = None
    ) -> LedgerRecord:
        """The record of a new, OPEN ledger; replica slots without an eligible bookie are vacant. Commits nothing.

        Raises NotEnoughBookies if fewer bookies could store its entries than an acknowledgement needs.
        """
        ensemble = choose_ensemble(
            self._quorum,
            self._bookies.registered(),
            ledger_id,
            self._rng,
            rack=rack,
            reserve=purpose is LedgerPurpose.CURSOR,
        )
        return LedgerRecord(
            ledger_id=ledger_id,
            shard_id=shard_id,
            purpose=purpose,
            state=LedgerState.OPEN,
            epoch=epoch,
            token=self._rng.randbytes(TOKEN_BYTES),
            write_quorum=self._quorum.write_quorum,
            ack_quorum=self._quorum.ack_quorum,
            fragments=(Fragment(0, ensemble),),
            created_us=self._now_us(),
        )

    def writer(
        self,
        record: LedgerRecord,
        *,
        commit: CommitChange,
        on_confirmed: Callable[[int], None],
        on_lost: Callable[[LedgerLost], None],
        on_roll_needed: Callable[[str], None] | None = None,
    ) -> WriterTask:
        """The writer of a new ledger whose OPEN record is committed. A ledger has one writer in its life.

        commit          compare-and-sets an ensemble change; returns when the outcome is known, however long that takes
        on_confirmed    gets the last confirmed entry, once per advance, in order
        on_lost         is called at most once: the ledger was fenced, or closed by another broker
        on_roll_needed  is called at most once: the log should continue in another ledger
        Raises ValueError unless the record is OPEN and empty.
        """
        return WriterTask(
            record,
            self._bookies,
            commit=commit,
            on_confirmed=on_confirmed,
            on_lost=on_lost,
            on_roll_needed=on_roll_needed,
            rng=self._rng,
            limits=self._writer_limits,
            metrics=self._metrics,
        )

    async def recover(self, record: LedgerRecord) -> RecoveredLedger:
        """Finds the end of a ledger whose record is IN_RECOVERY, with a raised epoch; fences its writer.

        Returns the record to commit as CLOSED. Raises RecoveryUndecided: try again later; ValueError in another state.
        """
        await bring_moved_entries(record, self._bookies)
        recovery = RecoveryTask(
            record,
            self._bookies,
            rng=self._rng,
            limits=self._recovery_limits,
            writer_limits=self._writer_limits,
            metrics=self._metrics,
        )
        return await recovery.run()

    async def accept_loss(self, record: LedgerRecord, substitute: Substitute) -> RecoveredLedger:
        """As `recover`, for a ledger of which an operator gives entries up. Raises RecoveryUndecided."""
        return await accept_loss(record, self._bookies, substitute)

    def reader(self, record: LedgerRecord, *, lac: Callable[[], int] | None = None) -> ReaderTask:
        """Reads the ledger up to its end if it is CLOSED, else up to `lac()`."""
        return ReaderTask(
            record, self._bookies, lac=lac, limits=self._read_limits, metrics=self._metrics, slow=self._slow
        )
