"""Measures a broker's ledgers, probes the bookies, and carries out the moves of `current.py`."""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Protocol

import structlog

from magnetar.ledger.ensembles.current import MOVES_MAX, CurrentEnsembles, OpenLedger
from magnetar.ledger.ensembles.metrics import EnsembleMetrics
from magnetar.ledger.placement.ensemble import Preference, Randomness
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, LacQuery, LacResult
from magnetar.ledger.transport.probe import NO_LEDGER, TEST_COMMIT
from magnetar.metadata.model.records import BookieRegistration, LedgerPurpose, LedgerRecord

ROUND_S = 1.0
ALL_ROUNDS = 3
IDLE_ROUNDS = 15
"""The bookies in use are probed in every round. All are probed every ALL_ROUNDS, or this rarely by an idle broker."""
CORDON_ROUNDS = 2
"""While a bookie is cordoned, idle ledgers are reviewed at most this often."""
NEW_WEIGHT = 0.4
"""The weight of the last round in a ledger's rate."""
RATE_MIN = 1.0

Key = tuple[int, bool]
"""A shard, and whether its cursor ledger is meant."""

log = structlog.get_logger("magnetar.ledger")


class Writer(Protocol):
    @property
    def record(self) -> LedgerRecord: ...
    @property
    def needs_roll(self) -> bool: ...
    @property
    def length(self) -> int: ...
    def ask_to_roll(self, reason: str) -> None: ...


def key_of(record: LedgerRecord) -> Key:
    return record.shard_id, record.purpose is LedgerPurpose.CURSOR


class CurrentEnsemblesTask:
    """The placement of one broker. Until `run` is called, every ledger draws its own bookies.

    Attributes:
        written: The bytes that each shard has added since the last round.
    """

    def __init__(self, bookies: Bookies, rng: Randomness, segment_bytes: int, metrics: EnsembleMetrics) -> None:
        self.core = CurrentEnsembles(rng, segment_bytes)
        self.written = Counter[Key]()
        self._bookies = bookies
        self._metrics = metrics
        self._writers: dict[Key, Writer] = {}
        self._rates: dict[Key, float] = {}
        self._last_lengths: dict[Key, int] = {}
        self._noted = Counter[Key]()
        """The part of `written` that the core knows about."""
        self._probing: set[str] = set()
        self._opened: dict[Key, None] = {}
        """The ledgers that were opened since the last round. They may have been planned before a cordon."""
        self._idle_reviewed_for: object = None
        """The state of the bookies in which no idle ledger was left that could leave a cordoned bookie."""

    def opened(self, writer: Writer) -> None:
        self._note_writes(key := key_of(writer.record))
        self._writers[key] = writer
        self._opened[key] = None

    def ended(self, writer: Writer) -> None:
        if self._writers.get(key := key_of(writer.record)) is writer:
            self._note_writes(key)
            del self._writers[key]
            self._opened.pop(key, None)
            if key in self._rates:
                self._last_lengths[key] = writer.length

    def _note_writes(self, key: Key) -> None:
        """Passes on what the open ledger has written. In a burst, many segments end between two rounds."""
        if (size_bytes := self.written[key] - self._noted[key]) and (writer := self._writers.get(key)) is not None:
            self._noted[key] += size_bytes
            members = writer.record.fragments[-1].bookies
            self.core.wrote(members, size_bytes * writer.record.write_quorum / len(members))

    def placed(self, record: LedgerRecord) -> None:
        """Takes note of a planned ledger. It will probably become as large as the shard's previous one."""
        if record.purpose is LedgerPurpose.DATA:
            length = self._last_lengths.pop(key := key_of(record), 0)
            length = self._writers[key].length if key in self._writers else length
            members = record.fragments[0].bookies
            self.core.placed(record.shard_id, members, length * record.write_quorum / len(members))

    def preference(self, shard_id: int = 0, *, is_cursor: bool = False) -> Preference:
        self.core.follow(self._bookies.registered())
        return self.core.preference(shard_id, is_cursor=is_cursor)

    async def run(self) -> None:
        """Reviews the placement until cancelled."""
        loop = asyncio.get_running_loop()
        unsubscribe = self._bookies.on_change(self._probe_unknown)
        try:
            self._probe_unknown()
            began = loop.time()
            for number in count(1):
                await asyncio.sleep(ROUND_S)
                self._measure(loop.time() - began)
                began = loop.time()
                self._round(number, began)
        finally:
            unsubscribe()

    def _measure(self, elapsed_s: float) -> None:
        rates = {key: rate * (1 - NEW_WEIGHT) for key, rate in self._rates.items() if rate >= RATE_MIN}
        for key, size_bytes in self.written.items():
            self._note_writes(key)
            rate = size_bytes / elapsed_s
            rates[key] = rates[key] + NEW_WEIGHT * rate if key in rates else rate
        self._rates = rates
        self._last_lengths = {key: length for key, length in self._last_lengths.items() if key in rates}
        self.written.clear()
        self._noted.clear()

    def _round(self, number: int, now: float) -> None:
        core, registered = self.core, self._bookies.registered()
        conditions, needed_tests, was_slow = core.conditions, core.conditions.needs_tests, core.conditions.slow
        core.follow(registered)
        moves = core.review(list(self._open_ledgers(self._keys_to_review(number, registered))), now)
        if len(moves) == MOVES_MAX:
            self._idle_reviewed_for = None
        for ledger, reason in moves:
            self._writers[ledger.shard_id, ledger.is_cursor].ask_to_roll(reason.value)
            self._metrics.moves.labels(reason.value).inc()
        for name in sorted(conditions.slow ^ was_slow):
            log.warning(
                "avoiding a slow bookie" if name in conditions.slow else "a bookie is no longer slow", bookie=name
            )
        self._metrics.bookies_in_use.set(len(core.own))
        self._metrics.slow_bookies.set(len(conditions.slow))
        is_due = number % (ALL_ROUNDS if self._rates else IDLE_ROUNDS) == 0 or conditions.needs_tests > needed_tests
        for name in (bookie.bookie_id for bookie in registered):
            if is_due or name in core.own or name in conditions.silent or conditions.is_suspected(name):
                self._probe(name)

    def _keys_to_review(self, number: int, registered: Sequence[BookieRegistration]) -> Collection[Key]:
        """Returns the recently written ledgers, and the idle ones that may now be able to leave a cordoned bookie."""
        opened, self._opened = self._opened, {}
        if not any(bookie.cordoned for bookie in registered):
            self._idle_reviewed_for = None
            return self._rates
        silent, slow = frozenset(self.core.conditions.silent), frozenset(self.core.conditions.slow)
        state = {(one.bookie_id, one.state, one.rack, one.cordoned) for one in registered}, silent, slow
        if state == self._idle_reviewed_for:
            return {**self._rates, **opened}
        self._idle_reviewed_for = None if number % CORDON_ROUNDS else state
        return self._rates if number % CORDON_ROUNDS else self._writers

    def _open_ledgers(self, keys: Collection[Key]) -> Iterator[OpenLedger]:
        for key in keys:
            if (writer := self._writers.get(key)) is not None:
                members, replication = writer.record.fragments[-1].bookies, Replication.of_ledger(writer.record)
                yield OpenLedger(*key, members, replication, self._rates.get(key, 0.0), writer.needs_roll)

    def _probe_unknown(self) -> None:
        known = self.core.conditions.loads()
        for bookie in self._bookies.registered():
            if bookie.bookie_id not in known:
                self._probe(bookie.bookie_id)

    def _probe(self, name: str) -> None:
        if name not in self._probing:
            self._probing.add(name)
            query = LacQuery(NO_LEDGER, 0, TEST_COMMIT if self.core.conditions.needs_tests and self._rates else b"-")
            began = asyncio.get_running_loop().time()
            self._bookies.rpc(name).read_lac(query).add_done_callback(partial(self._probed, name, began))

    def _probed(self, name: str, began: float, future: asyncio.Future[LacResult]) -> None:
        self._probing.discard(name)
        if future.cancelled():
            return
        result, registered = future.result(), self._bookies.registered()
        self.core.follow(registered)
        if all(bookie.bookie_id != name for bookie in registered):
            return  # The bookie has left, and no later probe would correct this result.
        if result.outcome is EntryOutcome.UNKNOWN or result.load is None:
            self.core.conditions.silent.add(name)
        else:
            self.core.conditions.responded(name, result.load, future.get_loop().time() - began)
