"""What the cores order from the shells that drive them: frozen values, carried out in order. Pure.

Writer:     Send, Confirmed, Commit, Lost, RollNeeded, Wake, Report
Recovery:   AskLac, AskEntries, Send, Recovered, Undecided, Wake, Report
Reads:      AskEntries, Found, NotFound, Wake
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from magnetar.ledger.errors import LostReason
from magnetar.ledger.transport.bookie_rpc import AddGroup, LacQuery, ReadGroup
from magnetar.metadata.model.records import LedgerRecord


class ReportKind(Enum):
    CONFLICT = "a bookie has different bytes under the same ids"
    WRONG_TOKEN = "a bookie has another token for the ledger"
    DAMAGED_ENTRY = "a bookie sent a damaged entry"
    MEMBER_FAILED = "a member of the ensemble failed"
    MEMBER_BACK = "a failed member answers again"
    ENSEMBLE_CHANGED = "the ensemble was changed"


class Send(NamedTuple):
    """Send the group to the bookie; its answer is an event with this sequence."""

    sequence: int
    bookie: str
    group: AddGroup


@dataclass(frozen=True, slots=True)
class AskLac:
    sequence: int
    bookie: str
    query: LacQuery


@dataclass(frozen=True, slots=True)
class AskEntries:
    sequence: int
    bookie: str
    group: ReadGroup


class Confirmed(NamedTuple):
    """All entries up to this one, included, are confirmed."""

    last_entry: int


@dataclass(frozen=True, slots=True)
class Commit:
    """Compare-and-set the record. Its outcome is an event, however long it takes."""

    old: LedgerRecord
    new: LedgerRecord


@dataclass(frozen=True, slots=True)
class Lost:
    """The writer lost its ledger. Nothing follows."""

    reason: LostReason
    detail: str


@dataclass(frozen=True, slots=True)
class RollNeeded:
    """The ensemble should change, and the ledger has no room for another fragment: continue in another ledger."""

    reason: str


@dataclass(frozen=True, slots=True)
class Recovered:
    """The record to commit as CLOSED, and the envelope of its last entry, None if it is empty. Nothing follows."""

    record: LedgerRecord
    last_envelope: bytes | None


@dataclass(frozen=True, slots=True)
class Undecided:
    """Recovery cannot continue now. Nothing follows. `superseded`: a higher epoch was seen.

    answers   the last answer of each bookie
    """

    reason: str
    responses: Mapping[str, str]
    superseded: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """A prefix of the requested entries, at least one, from this bookie. Nothing follows."""

    bookie: str
    entries: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class NotFound:
    """No bookie returned the first entry. `proven`: every member of its write set denied it. Nothing follows."""

    proven: bool
    responses: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Wake:
    """Call tick() at this time or earlier."""

    at: float


@dataclass(frozen=True, slots=True)
class Report:
    """For the log and the metrics. CONFLICT, WRONG_TOKEN and DAMAGED_ENTRY must never happen."""

    kind: ReportKind
    bookie: str
    detail: str


WriterEffect = Send | Confirmed | Commit | Lost | RollNeeded | Wake | Report
RecoveryEffect = AskLac | AskEntries | Send | Recovered | Undecided | Wake | Report
ReadEffect = AskEntries | Found | NotFound | Wake
