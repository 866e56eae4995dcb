"""The state machine for reading confirmed entries. It decides which replica to query first and when to try the next.

1. All reads of a ledger try its replicas in the same order, so that one bookie's read-ahead serves them. Bookies that
   were recently slow on any ledger come last, so a hung bookie delays one read rather than one read per ledger.
   Among the other bookies, those in the broker's own rack come first.
2. The reader queries the next replica when a replica fails, or when none has responded for a while (a hedged read).
3. The first verified copy completes the read. The task that drives the state machine verifies the copies, and a copy
   that fails verification counts as UNKNOWN.
4. If no copy is found, the entry is missing only if all bookies that should store it reported that they never had it.
   An UNKNOWN response or a vacant replica slot makes the entry unavailable instead, because neither proves that the
   entry does not exist.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf

from magnetar.ledger.effects import AskEntries, Found, NotFound, ReadEffect, Wake
from magnetar.ledger.fragments import fragment_of
from magnetar.ledger.quorum import Quorum
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, EntryReply, ReadGroup, leading_entries
from magnetar.metadata.model.records import VACANT, LedgerRecord

SLOW_S = 5.0
"""How long a bookie counts as slow.

If the bookie has died, its session expires within this time and it is unregistered.
"""

LATE_SHARE = 0.5
"""A bookie also counts as slow if its response takes this share of the hedge delay.

A bookie with a slow disk could otherwise respond just in time to every read, and would never be avoided.
"""


@dataclass(frozen=True, slots=True)
class ReadLimits:
    """Limits for a read.

    Attributes:
        hedge_s: How long to wait for a response before also querying the next replica. The delay doubles each time.
        entries_max: The maximum number of entries per request.
    """

    hedge_s: float = 0.5
    entries_max: int = 1024


class SlowBookies:
    """The bookies that were too slow for a read in the last SLOW_S seconds. All ledgers of a client share this set."""

    __slots__ = ("_until",)

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def add(self, bookie: str, now: float) -> None:
        self._until[bookie] = now + SLOW_S

    def holds(self, bookie: str, now: float) -> bool:
        return self._until.get(bookie, now) > now


class ReplicaOrder:
    """The order in which a ledger's bookies are queried. A bookie that fails or is slow moves to the end.

    All reads of a ledger share one instance, so they prefer the same bookie. Different ledgers start at different
    replicas.
    """

    __slots__ = ("_demerits", "_rotation", "_slow", "near")

    def __init__(self, ledger_id: int, slow: SlowBookies) -> None:
        self.near: Collection[str] = ()
        """The bookies in the reader's own rack, which are preferred unless they have failed or were slow."""
        self._rotation = ledger_id
        self._slow = slow
        self._demerits: dict[str, int] = {}

    def order(self, bookies: Sequence[str], now: float) -> list[str]:
        """Returns the bookies in order of preference, omitting vacant slots."""
        rotation = self._rotation % len(bookies)
        filled = [bookie for bookie in (*bookies[rotation:], *bookies[:rotation]) if bookie != VACANT]
        return sorted(
            filled,
            key=lambda bookie: (self._slow.holds(bookie, now), self._demerits.get(bookie, 0), bookie not in self.near),
        )

    def demote(self, bookie: str) -> None:
        """Moves the bookie behind all other bookies, until they are demoted as well."""
        self._demerits[bookie] = 1 + max(self._demerits.values(), default=0)

    def mark_slow(self, bookie: str, now: float) -> None:
        """Demotes the bookie, and also makes it the last choice for other ledgers for SLOW_S seconds."""
        self.demote(bookie)
        self._slow.add(bookie, now)

    def avoid(self, bookie: str, now: float) -> None:
        """Makes the bookie the last choice for all ledgers for SLOW_S seconds, without demoting it."""
        self._slow.add(bookie, now)

    def describe(self) -> str:
        return " ".join(f"{bookie}:-{demerit}" for bookie, demerit in sorted(self._demerits.items())) or "no demerits"


class ReaderCore:
    """The state machine for one read of the entries first..last.

    The read finishes with a non-empty prefix of the entries, or with the reason why none was found. The prefix never
    extends past the end of a fragment or, in a striped ledger, past the run of entries that one bookie stores.
    """

    def __init__(
        self,
        record: LedgerRecord,
        first: int,
        last: int,
        max_bytes: int,
        order: ReplicaOrder,
        limits: ReadLimits | None = None,
    ) -> None:
        assert 0 <= first <= last, "the range of entries to read is empty"
        self.record = record
        self.first = first
        self.max_bytes = max_bytes
        self.limits = limits or ReadLimits()
        self.done = False
        self._quorum = Quorum.of(record)
        fragment, end = fragment_of(record, first)
        if end is not None and end < first:
            raise ValueError(
                f"the entry is beyond the ledger's end: ledger=`{record.ledger_id}` entry=`{first}` end=`{end}`"
            )
        self.last = min(last, first + self.limits.entries_max - 1, last if end is None else end)
        self._bookies = fragment.bookies
        self._order = order
        # Use ensemble order rather than each entry's round-robin order. If every member stores every entry, the order
        # must be the same for all entries, so that all reads go to the same bookie.
        self._write_set = [fragment.bookies[replica] for replica in sorted(self._quorum.write_set(first))]
        self._waiting = [bookie for bookie in self._write_set if bookie != VACANT]
        self._asked: dict[int, str] = {}
        self._silent: set[str] = set()
        self._responses = dict.fromkeys(self._waiting, "not asked")
        self._denied: set[str] = set()
        self._hedge_at = inf
        self._late_at = inf
        self._hedge_s = self.limits.hedge_s

    def begin(self, now: float) -> list[ReadEffect]:
        self._waiting = self._order.order(self._write_set, now)
        return self._ask_next(now)

    def on_response(self, sequence: int, responses: Sequence[EntryReply], message: str, now: float) -> list[ReadEffect]:
        """Handles a bookie's response. The caller has verified the copies and marked the damaged ones as UNKNOWN."""
        bookie = self._asked.pop(sequence, None)
        if bookie is None or self.done:
            return []
        if entries := leading_entries(responses):
            return self._found(bookie, tuple(entries), now)
        outcome = responses[0].outcome if responses else EntryOutcome.UNKNOWN
        self._responses[bookie] = f"{outcome.name} {message}".rstrip()
        if outcome is EntryOutcome.PROVABLY_NOT:
            self._denied.add(bookie)
        self._order.demote(bookie)
        if self._waiting:
            return self._ask_next(now)
        return [] if self._asked else self._not_found()

    def tick(self, now: float) -> list[ReadEffect]:
        """Handles the timer that a Wake effect requested."""
        if self.done or not self._waiting:
            return []
        if now < self._hedge_at:
            return [Wake(self._hedge_at)]
        self._silent.update(self._asked.values())
        return self._ask_next(now)

    def _ask_next(self, now: float) -> list[ReadEffect]:
        if not self._waiting:
            return [] if self._asked else self._not_found()
        bookie = self._waiting.pop(0)
        sequence = len(self._responses) - len(self._waiting)
        self._asked[sequence] = bookie
        self._late_at = now + LATE_SHARE * self.limits.hedge_s
        self._responses[bookie] = "no response"
        effects: list[ReadEffect] = [AskEntries(sequence, bookie, self._group(bookie))]
        if self._waiting:
            self._hedge_at = now + self._hedge_s
            self._hedge_s *= 2
            effects.append(Wake(self._hedge_at))
        return effects

    def _group(self, bookie: str) -> ReadGroup:
        record = self.record
        last = self._last_held(self._bookies.index(bookie))
        return ReadGroup(record.ledger_id, record.epoch, record.token, self.first, last, max_bytes=self.max_bytes)

    def _last_held(self, replica: int) -> int:
        """Returns the last entry of the consecutive run, starting at `first`, that the replica stores."""
        if not self._quorum.striped:
            return self.last
        last = self.first
        while last < self.last and self._quorum.write_mask(last + 1) >> replica & 1:
            last += 1
        return last

    def _found(self, bookie: str, entries: tuple[bytes, ...], now: float) -> list[ReadEffect]:
        self.done = True
        for silent in sorted(self._silent - {bookie}):
            self._order.mark_slow(silent, now)
        if now >= self._late_at and not self._silent:
            self._order.avoid(bookie, now)
        return [Found(bookie, entries)]

    def _not_found(self) -> list[ReadEffect]:
        self.done = True
        proven = len(self._denied) == self._quorum.write_quorum
        return [NotFound(proven, dict(self._responses))]

    def describe(self) -> str:
        responses = " ".join(f"{bookie}=`{response}`" for bookie, response in self._responses.items())
        return f"read of ledger {self.record.ledger_id} entries {self.first}..{self.last} done={self.done} {responses}"

    def check(self) -> None:
        """Asserts every invariant."""
        asked = set(self._asked.values())
        assert not asked & set(self._waiting)
        assert self._denied <= set(self._responses)
        assert self.done or self._asked or self._waiting, "the read is unfinished but has no request in flight"
        assert asked | set(self._waiting) <= {bookie for bookie in self._write_set if bookie != VACANT}
