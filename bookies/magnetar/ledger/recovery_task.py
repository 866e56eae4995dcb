"""Performs the I/O for a recovery: queries bookies, passes their responses to `RecoveryCore` and returns the result."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from magnetar.ledger.driver import (
    NO_ADD_RESPONSE,
    NO_LAC_RESPONSE,
    NO_READ_RESPONSE,
    Alarm,
    log,
    log_report,
    response_of,
)
from magnetar.ledger.effects import AskEntries, AskLac, Recovered, RecoveryEffect, Report, Send, Undecided, Wake
from magnetar.ledger.errors import RecoverySuperseded, RecoveryUndecided
from magnetar.ledger.fragments import Unreplicated
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.ledger.placement.ensemble import Randomness
from magnetar.ledger.recovery import RecoveryCore, RecoveryLimits
from magnetar.ledger.second_host import FailedUntil
from magnetar.ledger.transport.bookie_rpc import AddResult, Bookies, LacResult, PendingResult, ReadResult
from magnetar.ledger.writer import WriterLimits
from magnetar.metadata.model.records import LedgerRecord
from magnetar.wire import envelope


@dataclass(frozen=True, slots=True)
class RecoveredLedger:
    """The result of a recovery.

    Attributes:
        record: The record to commit as CLOSED. If another broker closed the ledger first, that broker's record takes
            precedence.
        last_payload: The payload of the last entry, or None if the ledger is empty.
        unreplicated: The entries that members may lack.
    """

    record: LedgerRecord
    last_payload: bytes | None
    unreplicated: tuple[Unreplicated, ...] = ()


class RecoveryTask:
    """Recovers one ledger. Call `run` only once."""

    def __init__(
        self,
        record: LedgerRecord,
        bookies: Bookies,
        *,
        rng: Randomness,
        limits: RecoveryLimits,
        writer_limits: WriterLimits,
        failed: FailedUntil,
        metrics: LedgerMetrics,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._core = RecoveryCore(record, bookies.registered(), rng, limits, writer_limits, failed)
        self._bookies = bookies
        self._metrics = metrics
        self._outcome: asyncio.Future[RecoveredLedger] = self._loop.create_future()
        self._alarm = Alarm(self._loop, self._tick)

    async def run(self) -> RecoveredLedger:
        """Runs the recovery. On return, every entry of the ledger is on an ack quorum. Raises RecoveryUndecided."""
        forget_bookies = self._bookies.on_change(self._bookies_changed)
        try:
            self._drive(self._core.begin(self._loop.time()))
            recovered = await self._outcome
        except RecoveryUndecided as undecided:
            self._metrics.recoveries.labels("undecided").inc()
            recovery = self._core.describe().splitlines()
            log.warning("recovery is undecided", ledger=undecided.ledger_id, reason=undecided.reason, recovery=recovery)
            raise
        finally:
            forget_bookies()
            self._alarm.close()
        self._metrics.recoveries.labels("recovered").inc()
        return recovered

    def _tick(self) -> None:
        self._drive(self._core.tick(self._loop.time()))

    def _bookies_changed(self) -> None:
        self._drive(self._core.bookies_changed(self._bookies.registered(), self._loop.time()))

    def _on_lac_response(self, sequence: int, future: asyncio.Future[LacResult]) -> None:
        self._drive(self._core.on_lac_response(sequence, response_of(future, NO_LAC_RESPONSE), self._loop.time()))

    def _on_read_response(self, sequence: int, future: asyncio.Future[ReadResult]) -> None:
        self._drive(self._core.on_read_response(sequence, response_of(future, NO_READ_RESPONSE), self._loop.time()))

    def _on_add_response(self, sequence: int, future: PendingResult[AddResult]) -> None:
        self._drive(self._core.on_add_response(sequence, response_of(future, NO_ADD_RESPONSE), self._loop.time()))

    def _drive(self, effects: Sequence[RecoveryEffect]) -> None:
        if self._outcome.done():
            return
        for effect in effects:
            match effect:
                case AskLac(sequence, bookie, query):
                    lac = self._bookies.rpc(bookie).read_lac(query)
                    lac.add_done_callback(partial(self._on_lac_response, sequence))
                case AskEntries(sequence, bookie, group):
                    read = self._bookies.rpc(bookie).read(group)
                    read.add_done_callback(partial(self._on_read_response, sequence))
                case Send(sequence, bookie, added):
                    add = self._bookies.rpc(bookie).add(added)
                    add.add_done_callback(partial(self._on_add_response, sequence))
                case Wake(at):
                    self._alarm.set(at)
                case Report():
                    log_report(effect, self._metrics)
                case Recovered(record, data):
                    payload = None if data is None else bytes(envelope.payload(data))
                    missed = tuple(self._core.unreplicated())
                    self._outcome.set_result(RecoveredLedger(record, payload, missed))
                case Undecided(reason, responses, superseded):
                    kind = RecoverySuperseded if superseded else RecoveryUndecided
                    self._outcome.set_exception(kind(self._core.record.ledger_id, reason, responses))
