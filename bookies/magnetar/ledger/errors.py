"""The exceptions of the ledger layer, and how the caller should react to each.

LedgerError
├── NotEnoughBookies      Nothing was created. Add bookies or retry later.
├── LedgerLost            Read the shard's record. Another broker owns the shard, or the ledger needs recovery.
├── WriterClosed          Add the entry to another ledger.
├── LedgerBusy            Close the ledger once nothing is in flight.
├── RecoveryUndecided     Retry the recovery later.
│   └── RecoverySuperseded   Read the ledger's record first, because its epoch has been incremented.
└── ReadError
    ├── EntryUnavailable  Retry the read later.
    └── EntryMissing      The entry is lost. All of its bookies proved that they do not have it.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from enum import Enum


class LostReason(Enum):
    FENCED = "fenced"
    """Another owner, or a broker that believes it is the owner, has started to recover the ledger."""
    STALE_EPOCH = "stale epoch"
    """A bookie has seen a higher epoch of this ledger."""
    CLOSED_ELSEWHERE = "closed elsewhere"
    """Another broker changed the ledger's record."""
    NO_SPACE = "no space"
    """The owner gave up the ledger to free disk space.

    New entries were blocked because bookies are read-only. The ledger's stored entries are no longer needed, and
    deleting them would free space, but a ledger can be deleted only once it is closed.
    """
    FAILED = "failed"
    """The broker's callback failed while it was committing an ensemble change."""


class LedgerError(Exception):
    """The ledger layer cannot do what was requested."""


class NotEnoughBookies(LedgerError):
    """Fewer bookies accept new entries than an acknowledgement needs. Nothing was created."""

    def __init__(self, needed: int, available: int, rack_members_max: int = 0) -> None:
        remedy = "start more bookies"
        if rack_members_max:
            remedy += f" in other racks, because strict placement uses at most {rack_members_max} per named rack"
        super().__init__(f"not enough writable bookies: {remedy} (needed=`{needed}` available=`{available}`)")
        self.needed = needed
        self.available = available


class LedgerLost(LedgerError):
    """The writer lost its ledger. Confirmed entries are kept; unconfirmed entries may or may not survive."""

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
    """Too few bookies responded to determine where the ledger ends.

    The ledger stays IN_RECOVERY, and the recovery can be retried.

    Attributes:
        responses: The last response of each bookie.
    """

    def __init__(self, ledger_id: int, reason: str, responses: Mapping[str, str]) -> None:
        each = " ".join(f"{bookie}=`{response}`" for bookie, response in responses.items())
        super().__init__(
            f"recovery could not find the ledger's end: ledger=`{ledger_id}` reason=`{reason}` {each}".rstrip()
        )
        self.ledger_id = ledger_id
        self.reason = reason
        self.responses = dict(responses)


class RecoverySuperseded(RecoveryUndecided):
    """A bookie has seen a higher epoch: another broker is recovering this ledger or has already recovered it."""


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
    """No bookie returned the entry, and at least one bookie could not say whether it has the entry."""

    WHAT = "the entry is temporarily unavailable"


class EntryMissing(ReadError):
    """Every bookie of the entry's write set has confirmed that it does not have the entry."""

    WHAT = "the entry is lost because none of its bookies has it"
