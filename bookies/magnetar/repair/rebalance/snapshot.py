"""The state of a cluster from which moves are planned and checked.

Pure: this module does no I/O.
"""

import pickle
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from magnetar.ledger.placement.domains import Hosts
from magnetar.ledger.placement.ensemble import hosts_of, unreachable
from magnetar.ledger.placement.promises import Promises
from magnetar.metadata.model.codec import decode_ledger
from magnetar.metadata.model.records import NEW_COPY, BookieRegistration, BookieState, CopyMove, LedgerRecord

WAITING_FOR_COPY = "it is waiting to be copied"


@dataclass(slots=True)
class EncodedLedgers:
    """Stored ledger records, which take little memory and are decoded during each iteration.

    Attributes:
        unclaimed: The ledgers whose copies in progress are ignored.
    """

    unclaimed: Collection[int] = ()
    pages: list[bytes] = field(default_factory=list)
    count: int = 0

    def extend(self, values: list[bytes]) -> None:
        self.pages.append(pickle.dumps(values))
        self.count += len(values)

    def __iter__(self) -> Iterator[LedgerRecord]:
        for page in self.pages:
            for record in map(decode_ledger, pickle.loads(page)):
                yield replace(record, copy=None) if record.ledger_id in self.unclaimed else record


@dataclass(frozen=True, slots=True)
class LedgerSnapshot:
    """The records of a cluster as of `revision`.

    Attributes:
        bookies: The bookies that have a session.
        sessions: The revision at which each of these sessions began.
        ledgers: Every CLOSED ledger. Each iteration may decode the records again.
        changed: The revision at which each ledger's record was last changed. Only needed to check given moves.
        draining: The bookies that an operator is draining.
        busy: The ledgers that a task or an operation is moving or completing, each with a description of that work.
        in_progress: The pending moves of busy ledgers whose target is known. Loads are computed as if these moves were
            done.
        open_bytes: What each bookie stores in open ledgers.
        open_segments: The open segments that make up those bytes, or most of them, as if they were closed.
        promises: The replicas that the policies demand. Only needed to add copies.
        unreachable: The bookies that some brokers cannot reach, each with those brokers.
    """

    revision: int
    bookies: Mapping[str, BookieRegistration]
    sessions: Mapping[str, int]
    ledgers: Iterable[LedgerRecord]
    changed: Mapping[int, int]
    draining: Collection[str] = ()
    busy: Mapping[int, str] = field(default_factory=dict)
    in_progress: Mapping[int, Sequence[CopyMove]] = field(default_factory=dict)
    open_bytes: Mapping[str, int] = field(default_factory=dict)
    open_segments: Sequence[LedgerRecord] = ()
    promises: Promises = field(default_factory=Promises)
    unreachable: Mapping[str, Sequence[str]] = field(init=False, compare=False)
    hosts: Hosts = field(init=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "unreachable", unreachable(self.bookies.values()))
        object.__setattr__(
            self, "hosts", hosts_of([one for name, one in self.bookies.items() if self.is_counted(name)])
        )

    def with_open(self, segments: Iterable[LedgerRecord]) -> LedgerSnapshot:
        """Returns the snapshot with exactly these open segments."""
        segments, held = list(segments), Counter[str]()
        for segment in segments:
            held.update(segment.bytes_held())
        return replace(self, open_segments=segments, open_bytes=held)

    def is_counted(self, bookie_id: str) -> bool:
        """Returns whether the bookie has a session and is not draining."""
        bookie = self.bookies.get(bookie_id)
        return bookie is not None and bookie.state is not BookieState.DRAINING and bookie_id not in self.draining

    def pending_moves(self, record: LedgerRecord) -> list[tuple[str, str, int]]:
        """Returns the source, target and size of the ledger's moves that are in progress."""
        moves = self.in_progress.get(record.ledger_id, ())
        held = {**record.bytes_held(), NEW_COPY: record.length} if moves else {}
        return [(move.source, move.target, held[move.source]) for move in moves if move.source in held]
