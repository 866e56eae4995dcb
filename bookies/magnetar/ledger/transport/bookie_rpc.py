"""The transport-independent interface for calls to a single bookie.

It is implemented by gRPC streams (`grpc_bookie.py`), by an in-process bookie (`magnetar.bookie.local`) and by the
simulator. All of them run the same handlers on the bookie's side. Calls never raise for bookie or network failures.
Every outcome, including a lost connection or a timeout, is returned as a value, because the replication protocol has to
count it.

Entries are sent as envelopes. An envelope is an entry with its header and checksum (see `magnetar.wire.envelope`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import repeat
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar, overload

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
    NO_ANSWER = 11
    """The connection was lost or the call timed out. The entries may or may not have been stored."""


class EntryOutcome(Enum):
    HAVE = 1
    PROVABLY_NOT = 2
    UNKNOWN = 3


class AddGroup(NamedTuple):
    """Entries of one ledger that a bookie checks, stores and acknowledges as a unit.

    A group holds at most 1 MiB of envelopes, or exactly one entry.

    Attributes:
        recovery: Whether recovery or repair is writing the entries.
        reserve: Whether the entries may use a read-only bookie's reserved space. See `magnetar.bookie.storage.disk`.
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
"""The response to almost every add."""
DELETED_HERE = "the ledger was deleted here"
"""The message in UNKNOWN responses for a ledger that the bookie deleted because it was no longer assigned to it."""


@dataclass(frozen=True, slots=True)
class ReadGroup:
    """A request for the entries first_entry..last_entry (inclusive).

    Attributes:
        fence: Whether the bookie first raises the ledger's epoch and fences the ledger.
        headers_only: Whether the bookie verifies the envelopes and returns only their headers, which is enough to
            compare copies.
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
    """The reply for one entry. `entry` (the envelope or its header) is set if and only if the outcome is HAVE."""

    outcome: EntryOutcome
    entry: bytes | None = None


class Copies(Sequence[EntryReply]):
    """Replies that are all HAVE. They equal a tuple of the same replies, but are created only on access."""

    __slots__ = ("entries",)

    def __init__(self, entries: Sequence[bytes]) -> None:
        self.entries = entries

    def __len__(self) -> int:
        return len(self.entries)

    def __iter__(self) -> Iterator[EntryReply]:
        return map(EntryReply, repeat(EntryOutcome.HAVE), self.entries)

    @overload
    def __getitem__(self, at: int) -> EntryReply: ...

    @overload
    def __getitem__(self, at: slice) -> Copies: ...

    def __getitem__(self, at: int | slice) -> EntryReply | Copies:
        return Copies(self.entries[at]) if isinstance(at, slice) else EntryReply(EntryOutcome.HAVE, self.entries[at])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Copies | tuple) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))


def leading_entries(responses: Sequence[EntryReply]) -> Sequence[bytes]:
    """Returns the entries of the replies before the first one that is not HAVE. They are not verified."""
    if isinstance(responses, Copies):
        return responses.entries
    entries: list[bytes] = []
    for response in responses:
        if response.outcome is not EntryOutcome.HAVE or response.entry is None:
            break
        entries.append(response.entry)
    return entries


@dataclass(frozen=True, slots=True)
class ReadResult:
    """The replies for a non-empty prefix of the requested entries, starting at first_entry.

    A lost connection or a timeout is reported as a single UNKNOWN. The reader is responsible for verifying the
    envelopes.
    """

    responses: Sequence[EntryReply]
    message: str = ""

    @property
    def entries(self) -> Sequence[bytes]:
        """The entries of all replies that are HAVE, including those after a gap."""
        if isinstance(self.responses, Copies):
            return self.responses.entries
        return [response.entry for response in self.responses if response.entry is not None]


class TimedWrites(NamedTuple):
    """The writes that a broker has timed since its previous report, and how many were much slower than usual."""

    writes: int
    slow: int


class Pace(NamedTuple):
    """How fast the most urgent background work of a bookie runs. `BookiePace` in `metadata.proto` has the details."""

    work: str = ""
    limit: str = ""
    bytes_per_s: int = 0
    copies_per_s: float = 0.0
    is_above_floor: bool = False
    unchecked: int = 0


SMALL_COMMIT_BYTES = 32 << 10
"""The duration of a commit up to this size is that of an fsync."""


class DiskLoad(NamedTuple):
    """The recent commits of a bookie. `DiskLoad` in `bookie.proto` has the details."""

    busy_share: float = 0.0
    bytes_per_s: int = 0
    commit_s: float = 0.0
    sync_s: float | None = None
    idle_s: float = inf


@dataclass(frozen=True, slots=True)
class LacQuery:
    ledger_id: int
    epoch: int
    token: bytes
    fence: bool = False
    session: int = 0
    """If not 0, the query is a heartbeat of the broker with this session, and reads no ledger."""
    suspect: int = 0
    """In a heartbeat, another broker's session about which the bookie is asked as a witness."""
    needs_revision: int = 0
    """If not 0, the query reads no ledger, and waits a moment for the bookie's copy of the metadata to reach it."""
    timed: TimedWrites | None = None
    """If set, the query reads no ledger, and is a report of the broker whose id is the token."""


@dataclass(frozen=True, slots=True)
class LacResult:
    """The response to a query for a ledger's last add confirmed (LAC).

    Attributes:
        outcome: HAVE if `lac` and `last_entry` are valid, PROVABLY_NOT if the bookie has no entries of the ledger, and
            UNKNOWN if the bookie cannot tell.
        lac: The highest LAC in any stored envelope, or -1 if there is none.
        last_entry: The highest stored entry id, or -1 if there is none.
        time_us: The bookie's wall clock if the query was a probe (see `probe.NO_LEDGER`), and otherwise 0.
        silence_ms: The time since the last heartbeat of the query's suspect, or 0 if the bookie knows of none.
        slow_commit_ms: For a probe, how long the bookie's commits take if its disk is slow or hangs, and otherwise 0.
        copied_revision: For a query with `needs_revision`, the revision of the bookie's copy, or 0 if it has none.
        pace: The response to a query with `timed`, unless the bookie is older.
        load: The response to a probe, unless the bookie is older.
    """

    outcome: EntryOutcome
    lac: int = -1
    last_entry: int = -1
    fenced: bool = False
    epoch: int = 0
    message: str = ""
    time_us: int = 0
    silence_ms: int = 0
    slow_commit_ms: int = 0
    copied_revision: int = 0
    pace: Pace | None = None
    load: DiskLoad | None = None


class PendingResult(Protocol[T_co]):
    """The pending response to an add, as a future or a cheaper equivalent. Awaiting it returns the result."""

    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...

    def done(self) -> bool: ...

    def result(self) -> T_co: ...

    def __await__(self) -> Generator[Any, None, T_co]: ...


class BookieRpc(Protocol):
    """A connection to one bookie. Every call completes within the connection's timeout, and never raises.

    The bookie processes adds to the same ledger over the same connection in the order in which they were called.
    """

    @property
    def bookie_id(self) -> str: ...

    def add(self, group: AddGroup) -> PendingResult[AddResult]: ...

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]: ...

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]: ...


class BatchingBookieRpc(ABC):
    """The base class of the connections for which one call with many adds is cheaper than many calls."""

    @abstractmethod
    def add_all(self, groups: Sequence[AddGroup], frame_bytes: int) -> PendingResult[Sequence[AddResult]]:
        """Like `BookieRpc.add` for each of the groups. The results are in the same order.

        Args:
            groups: One group, or as many as fit in a frame.
            frame_bytes: The total size of the groups, according to `bookie_wire.frame_bytes_of`.
        """


class TableTarget(ABC):
    """The base class of the connections to a bookie in the same process, which accepts copied entries as tables."""

    @property
    @abstractmethod
    def table_bytes(self) -> int:
        """The most that a table may hold, or 0 if the bookie accepts none at present."""

    @abstractmethod
    async def add_table(self, group: AddGroup) -> bool:
        """Durably adds consecutive entries after the ledger's last one. If it returns False, use `BookieRpc.add`."""


class Bookies(Protocol):
    """Lists the registered bookies, from which ensembles are chosen, and provides a connection to each."""

    def registered(self) -> Sequence[BookieRegistration]:
        """Returns the bookies that have a session, regardless of their state."""
        ...

    def rpc(self, bookie_id: str) -> BookieRpc:
        """Returns the connection to a bookie.

        This method never fails. Calls to an unregistered bookie complete with NO_ANSWER or UNKNOWN.
        """
        ...

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Subscribes to changes of registered() that could affect which bookies writers choose or replace.

        Returns a function that cancels the subscription.
        """
        ...
