"""The boundary to a bookie: the calls of one storage node, over any transport.

Implementations: gRPC streams (`grpc_bookie.py`), a bookie in the same process (`magnetar.bookie.local`), the simulator.
All of them run the same handlers at the far end. Calls never raise for failures of a bookie or a network: every
outcome, a lost connection and a timeout included, is a value, because the protocol must count it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from magnetar.metadata.model.records import BookieRegistration

if TYPE_CHECKING:
    import asyncio


T_co = TypeVar("T_co", covariant=True)


class AddStatus(Enum):
    OK = 1
    """Stored and fsynced."""
    FENCED = 2
    STALE_EPOCH = 3
    READ_ONLY = 4
    REFUSED = 5
    BUSY = 6
    CONFLICT = 7
    WRONG_TOKEN = 8
    MALFORMED = 9
    IO_ERROR = 10
    NO_RESPONSE = 11
    """The connection was lost or the call timed out: the entries may be stored."""


class EntryOutcome(Enum):
    HAVE = 1
    PROVABLY_NOT = 2
    UNKNOWN = 3


class AddGroup(NamedTuple):
    """Entries of one ledger, judged, stored and answered as one. At most 1 MiB of envelopes, or exactly one entry.

    recovery   written by recovery or repair
    reserve    they may use the space that a read-only bookie keeps: see `magnetar.bookie.storage.disk`
    """

    ledger_id: int
    epoch: int
    token: bytes
    entries: tuple[bytes, ...]
    recovery: bool = False
    reserve: bool = False


class AddResult(NamedTuple):
    status: AddStatus
    message: str = ""


STORED = AddResult(AddStatus.OK)
"""The answer to almost every add."""
DELETED_HERE = "the ledger was deleted here"
"""The message of UNKNOWN answers about a ledger that the metadata did not assign to the bookie any longer."""


@dataclass(frozen=True, slots=True)
class ReadGroup:
    """Entries first_entry..last_entry (inclusive). With `fence`, raises the ledger's epoch and fences it first.

    headers_only   the bookie verifies the envelopes and returns their headers only: enough to compare copies
    """

    ledger_id: int
    epoch: int
    token: bytes
    first_entry: int
    last_entry: int
    fence: bool = False
    max_bytes: int = 1 << 20
    headers_only: bool = False


@dataclass(frozen=True, slots=True)
class EntryReply:
    """`entry`, the envelope or its header as requested, is set exactly if the outcome is HAVE."""

    outcome: EntryOutcome
    entry: bytes | None = None


@dataclass(frozen=True, slots=True)
class ReadResult:
    """Answers for first_entry, first_entry + 1, ...: a prefix of the requested entries, at least one.

    A lost connection or timeout is one UNKNOWN. The envelopes are not verified: the reader does that.
    """

    responses: tuple[EntryReply, ...]
    message: str = ""


@dataclass(frozen=True, slots=True)
class LacQuery:
    ledger_id: int
    epoch: int
    token: bytes
    fence: bool = False


@dataclass(frozen=True, slots=True)
class LacResult:
    """HAVE: `lac` and `last_entry` are valid. PROVABLY_NOT: the ledger has no entries here. UNKNOWN: neither is known.

    `lac` is the highest LAC in any stored envelope, `last_entry` the highest stored id; -1 = none.
    """

    outcome: EntryOutcome
    lac: int = -1
    last_entry: int = -1
    fenced: bool = False
    epoch: int = 0
    message: str = ""


class PendingResult(Protocol[T_co]):
    """The coming answer to an add: a future, or something cheaper. Awaiting it returns the result."""

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...

    def done(self) -> bool: ...

    def result(self) -> T_co: ...

    def __await__(self) -> Generator[Any, None, T_co]: ...


class BookieRpc(Protocol):
    """One bookie. Every call is answered, within the connection's timeout, and never with an exception.

    Adds to one ledger over one connection are judged in the order of their calls.
    """

    @property
    def bookie_id(self) -> str: ...

    def add(self, group: AddGroup) -> PendingResult[AddResult]: ...

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]: ...

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]: ...


class Bookies(Protocol):
    """The registered bookies, which are a hint for placement, and a connection to each."""

    def registered(self) -> Sequence[BookieRegistration]:
        """Those with a session, in any state."""
        ...

    def rpc(self, bookie_id: str) -> BookieRpc:
        """Never fails; calls of an unregistered bookie complete with NO_RESPONSE or UNKNOWN."""
        ...

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Calls back after each change of registered() by which writers choose or judge bookies differently. Returns a
        function that ends the subscription."""
        ...
