"""Helpers for the tasks that drive the ledger state machines: a timer, safe access to responses, and logging."""

import asyncio
from collections.abc import Callable

import structlog

from magnetar.ledger.effects import Report, ReportKind
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.ledger.transport.bookie_rpc import (
    AddResult,
    AddStatus,
    EntryOutcome,
    EntryReply,
    LacResult,
    PendingResult,
    ReadResult,
)

NO_ADD_RESPONSE = AddResult(AddStatus.NO_ANSWER, "the call was cancelled")
NO_READ_RESPONSE = ReadResult((EntryReply(EntryOutcome.UNKNOWN),), "the call was cancelled")
NO_LAC_RESPONSE = LacResult(EntryOutcome.UNKNOWN, message="the call was cancelled")

_VIOLATIONS = frozenset({ReportKind.CONFLICT, ReportKind.WRONG_TOKEN, ReportKind.DAMAGED_ENTRY})
_NEWS = frozenset({ReportKind.ENSEMBLE_CHANGED, ReportKind.MEMBER_BACK})

log = structlog.get_logger("magnetar.ledger")


def response_of[T](response: PendingResult[T], instead: T) -> T:
    """Returns the response, or `instead` if the process is stopping or the transport has a bug."""
    try:
        return response.result()
    except asyncio.CancelledError:
        return instead
    except Exception as error:
        log.error("a call to a bookie raised an exception", error=repr(error))
        return instead


def log_report(report: Report, metrics: LedgerMetrics) -> None:
    """Logs and counts the report. Events that must never happen are logged as errors."""
    metrics.count(report)
    level = log.error if report.kind in _VIOLATIONS else log.info if report.kind in _NEWS else log.warning
    level(report.kind.value, bookie=report.bookie, detail=report.detail)


def do_nothing(*_: object) -> None:
    """Replaces a callback that is no longer needed."""


class Alarm:
    """A timer that fires once, at the earliest of the times it has been set to."""

    __slots__ = ("_at", "_call", "_loop", "_ring")

    def __init__(self, loop: asyncio.AbstractEventLoop, ring: Callable[[], None]) -> None:
        self._loop = loop
        self._ring = ring
        self._at = 0.0
        self._call: asyncio.TimerHandle | None = None

    def set(self, at: float) -> None:
        if self._call is not None:
            if self._at <= at:
                return
            self._call.cancel()
        self._at = at
        self._call = self._loop.call_at(at, self._fire)

    def close(self) -> None:
        """Cancels the timer and drops the callback, which forms a reference cycle with the timer's owner."""
        self._ring = do_nothing
        if self._call is not None:
            self._call.cancel()
            self._call = None

    def _fire(self) -> None:
        self._call = None
        self._ring()
