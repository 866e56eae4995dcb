"""What the ledger layer raises; each kind says what to do. Pure.

LedgerError
├── NotEnoughBookies      nothing was created: add bookies, or try later
├── LedgerLost            read the shard's record: another broker owns the shard, or the ledger must be recovered
├── WriterClosed          add to another ledger
├── LedgerBusy            close it when nothing is in flight
├── RecoveryUndecided     recover again later
│   └── RecoverySuperseded   read the ledger's record first: its epoch was raised
└── ReadError
    ├── EntryUnavailable  read again later
    └── EntryMissing      all its bookies proved that they do not have it: it is lost
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum


class LostReason(Enum):
    FENCED = "fenced"
    """A recovery has begun: by another owner, or by a broker that believes to be the owner."""
    STALE_EPOCH = "stale epoch"
    """A bookie has seen a higher epoch of this ledger."""
    CLOSED_ELSEWHERE = "closed elsewhere"
    """Another broker changed the ledger's record."""
    NO_SPACE = "no space"
    """Its owner gave it up: entries waited for read-only bookies, and all before them can be deleted."""
    FAILED = "failed"
    """The owner of this writer failed while committing a change."""


class LedgerError(Exception):
    """The ledger layer cannot do what was requested."""


class NotEnoughBookies(LedgerError):
    """Fewer bookies accept new entries than an acknowledgement needs. Nothing was created."""

    def __init__(self, needed: int, available: int) -> None:
        super().__init__(f"not enough writable bookies, start more of them: needed=`{needed}` available=`{available}`")
        self.needed = needed
        self.available = available


class LedgerLost(LedgerError):
    """The writer lost its ledger. Confirmed entries stay; whether the others survive is unknown."""

    def __init__(self, ledger_id: int, reason: LostReason, last_confirmed: int, detail: str) -> None:
        super().__init__(
            f"the writer lost its ledger: ledger=`{ledger_id}` reason=`{reason.value}` "
            f"last_confirmed=`{last_confirmed}` detail=`{detail}`"
        )
        self.ledger_id = ledger_id
        self.reason = reason
        self.last_confirmed = last_confirmed


class WriterClosed(LedgerError):
    """The writer accepts no more entries: it was sealed, closed or abandoned."""


class LedgerBusy(LedgerError):
    """The ledger cannot be closed yet: entries or an ensemble change are in flight."""


class RecoveryUndecided(LedgerError):
    """Too few bookies answered to know where the ledger ends. It stays IN_RECOVERY, and can be recovered again.

    answers   the last answer of each bookie
    """

    def __init__(self, ledger_id: int, reason: str, responses: Mapping[str, str]) -> None:
        each = " ".join(f"{bookie}=`{response}`" for bookie, response in responses.items())
        super().__init__(f"recovery is undecided: ledger=`{ledger_id}` reason=`{reason}` {each}".rstrip())
        self.ledger_id = ledger_id
        self.reason = reason
        self.responses = dict(responses)


class RecoverySuperseded(RecoveryUndecided):
    """A bookie has seen a higher epoch: another broker recovers this ledger, or has done so."""


class ReadError(LedgerError):
    """An entry could not be read."""

    WHAT = "the entry cannot be read"

    def __init__(self, ledger_id: int, entry_id: int, responses: Mapping[str, str]) -> None:
        each = " ".join(f"{bookie}=`{response}`" for bookie, response in responses.items())
        super().__init__(f"{self.WHAT}: ledger=`{ledger_id}` entry=`{entry_id}` {each}".rstrip())
        self.ledger_id = ledger_id
        self.entry_id = entry_id
        self.responses = dict(responses)


class EntryUnavailable(ReadError):
    """No bookie returned the entry, and at least one does not know whether it has it."""

    WHAT = "the entry is unavailable now"


class EntryMissing(ReadError):
    """Every bookie of the entry's write set proved that it does not have it."""

    WHAT = "the entry is lost, none of its bookies has it"
