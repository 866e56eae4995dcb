"""Effects: immutable commands that the ledger state machines return and their tasks execute in order.

- The writer emits Send, Broadcast, Confirmed, Commit, Lost, RollNeeded, Wake and Report.
- A recovery emits AskLac, AskEntries, Send, Recovered, Undecided, Wake and Report.
- A read emits AskEntries, Found, NotFound and Wake.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from magnetar.ledger.errors import LostReason
from magnetar.ledger.transport.bookie_rpc import AddGroup, LacQuery, ReadGroup
from magnetar.metadata.model.records import LedgerRecord


class ReportKind(Enum):
    CONFLICT = "a bookie has different bytes for the same ledger and entry id"
    WRONG_TOKEN = "a bookie has a different token for the ledger"
    DAMAGED_ENTRY = "a bookie sent a damaged entry"
    MEMBER_FAILED = "a member of the ensemble failed"
    MEMBER_BACK = "a failed member of the ensemble is responding again"
    ENSEMBLE_CHANGED = "the ensemble was changed"
    ONE_HOST = "one host confirms entries alone, because the bookies on other hosts have failed"


class Send(NamedTuple):
    """Tells the task to send a group of entries to the bookie, and to pass the response back with this sequence
    number.
    """

    sequence: int
    bookie: str
    group: AddGroup


class Broadcast(NamedTuple):
    """Stands for one Send to each of the bookies, with consecutive sequence numbers that start at `sequence`."""

    sequence: int
    bookies: tuple[str, ...]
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
    """Reports that all entries up to and including `last_entry` are confirmed."""

    last_entry: int


@dataclass(frozen=True, slots=True)
class Commit:
    """Tells the task to compare-and-set the ledger record and to pass the outcome back, however long that takes."""

    old: LedgerRecord
    new: LedgerRecord


@dataclass(frozen=True, slots=True)
class Lost:
    """Reports that the writer has lost its ledger and can no longer write to it. This is the final effect."""

    reason: LostReason
    detail: str


@dataclass(frozen=True, slots=True)
class RollNeeded:
    """Reports that the log must continue in a new ledger.

    The ensemble needs to change, but the ledger already has the maximum number of fragments.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class Awaits:
    """Reports which bookies now set the pace, although the others could form an ack quorum."""

    bookies: frozenset[str]


@dataclass(frozen=True, slots=True)
class Recovered:
    """Reports a successful recovery. This is the final effect.

    Attributes:
        record: The record to commit as CLOSED.
        last_envelope: The envelope of the ledger's last entry, or None if the ledger is empty.
    """

    record: LedgerRecord
    last_envelope: bytes | None


@dataclass(frozen=True, slots=True)
class Undecided:
    """Reports that the recovery cannot continue for now. This is the final effect.

    Attributes:
        responses: The last response of each bookie.
        superseded: Whether a bookie has seen a higher epoch.
    """

    reason: str
    responses: Mapping[str, str]
    superseded: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """Carries a non-empty prefix of the requested entries and the bookie that sent it. This is the final effect."""

    bookie: str
    entries: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class NotFound:
    """Reports that no bookie returned the first requested entry. This is the final effect.

    Attributes:
        proven: Whether every member of the entry's write set denied having the entry.
    """

    proven: bool
    responses: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Wake:
    """Tells the task to call tick() no later than the given time."""

    at: float


@dataclass(frozen=True, slots=True)
class Report:
    """An event to log and count in the metrics. CONFLICT, WRONG_TOKEN and DAMAGED_ENTRY must never happen."""

    kind: ReportKind
    bookie: str
    detail: str


WriterEffect = Send | Broadcast | Confirmed | Commit | Lost | RollNeeded | Awaits | Wake | Report
RecoveryEffect = AskLac | AskEntries | Send | Recovered | Undecided | Wake | Report
ReadEffect = AskEntries | Found | NotFound | Wake
