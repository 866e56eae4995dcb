"""Decides when a log may pass its next entry to its ledger's writer, so that queues form in the broker.

A bookie stores adds in their order of arrival, and an add's timeout runs while it waits there. Only a short queue
(`backlog.py`) is therefore allowed at a bookie. The logs that write to the same set of bookies wait together for
room, and take turns (`fair_queue.py`).

1. An entry may go while enough of its bookies have room to confirm it, including those that it needs for a second
   host. Any room is enough for one entry.
2. A bookie that the ack quorum does not need may fall behind by LAG_FACTOR times its bound. Then the logs wait for it,
   unless it is silent or less than half as fast as the others. Such a bookie fails, and its writers replace it.
3. If the ack quorum needs a silent bookie, entries go one at a time regardless. Each writer must send something to
   notice the failure.
4. A small entry that would be first in its bookie set does not wait for room, up to EXPRESS_BYTES between two turns.
5. Writers that do not ask, such as those of cursors, never wait. Their adds count against the room.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from sys import maxsize
from weakref import WeakValueDictionary

from magnetar.ledger.pacing.backlog import FLOOR_BYTES, Backlog
from magnetar.ledger.pacing.fair_queue import FairQueue

TURN_BYTES = 128 << 10
"""What a log may write in one turn, unless its next batch is larger."""
EXPRESS_BYTES = 64 << 10
LAG_FACTOR = 3
STALLED_S = 1.0
"""A bookie set does not wait for a lagging bookie that has stored nothing for this long."""


class Flow:
    """The place of one ledger's writer in its bookie set. `resume` is called when its turn has come."""

    __slots__ = ("__weakref__", "bookie_set", "resume", "turn_bytes")

    def __init__(self, bookie_set: BookieSet, resume: Callable[[], None]) -> None:
        self.bookie_set = bookie_set
        self.resume = resume
        self.turn_bytes = 0


class BookieSet:
    """The logs that write to the same bookies, of which `spares` are not needed to confirm an entry.

    The bookies of `required` are never among those spares.
    """

    def __init__(
        self, backlogs: Sequence[Backlog], spares: int, timeout_s: float, required: Sequence[Backlog] = ()
    ) -> None:
        self._required = required
        self.backlogs = backlogs
        self.spares = spares
        self.waiting: FairQueue[Flow] = FairQueue()
        self.express_bytes = 0
        self._timeout_s = timeout_s

    @property
    def bound_bytes(self) -> int:
        """What an ack quorum of the bookies may have in flight."""
        if not self.backlogs:
            return FLOOR_BYTES
        bound_bytes = sorted([one.bound_bytes for one in self.backlogs])[self.spares]
        return min(bound_bytes, *(one.bound_bytes for one in self._required)) if self._required else bound_bytes

    def room_bytes(self, now: float) -> int:
        """Follows rules 1 to 3. There is no room if the result is not positive."""
        working = [one for one in self.backlogs if not one.is_silent(self._timeout_s, now)]
        spares = self.spares - (len(self.backlogs) - len(working))
        working.sort(key=lambda one: one.room_bytes)
        if spares < 0 or not working:
            return min(1, working[0].room_bytes) if working else 1
        needed = working[spares]
        for one in working[:spares]:
            is_behind = one.sent_bytes > LAG_FACTOR * one.bound_bytes
            if is_behind and one.silence_s(now) < STALLED_S and 2 * one.bytes_per_s >= needed.bytes_per_s:
                return 0
        return min([needed.room_bytes, *(one.room_bytes for one in self._required if one in working)])


class BookieSets:
    """The bookie sets of one process. `timeout_s` is the timeout of an add.

    Attributes:
        crowded: The bookie sets in which logs may be waiting. Call `take_turns` regularly while there are any.
    """

    def __init__(self, timeout_s: float) -> None:
        self.backlogs: defaultdict[str, Backlog] = defaultdict(Backlog)
        self.crowded: dict[BookieSet, None] = {}
        self._timeout_s = timeout_s
        self._bookie_sets: WeakValueDictionary[tuple[int, tuple[str, ...], frozenset[str]], BookieSet] = (
            WeakValueDictionary()
        )
        self._unsent: dict[BookieSet, None] = {}
        self._serving: Flow | None = None

    def bookie_set(self, bookies: Sequence[str], spares: int, required: frozenset[str] = frozenset()) -> BookieSet:
        key = spares, tuple(sorted(bookies)), required
        if (bookie_set := self._bookie_sets.get(key)) is None:
            backlogs = [self.backlogs[name] for name in sorted(bookies)]
            bookie_set = self._bookie_sets[key] = BookieSet(
                backlogs, spares, self._timeout_s, [self.backlogs[name] for name in sorted(required)]
            )
        return bookie_set

    def prompt_room(self, flow: Flow) -> int:
        """Returns the bytes that the flow may write, if all its bookies have room and nobody waits. Otherwise 0."""
        bookie_set, room_bytes = flow.bookie_set, maxsize
        if bookie_set in self.crowded:
            return 0
        for one in bookie_set.backlogs:
            if (own_bytes := one.bound_bytes - one.sent_bytes - one.unsent_bytes) < room_bytes:
                room_bytes = own_bytes
        return 0 if room_bytes <= 0 else room_bytes if room_bytes > TURN_BYTES else TURN_BYTES

    def room(self, flow: Flow, first_bytes: int, queued_bytes: int, is_idle: bool, now: float) -> int:
        """Returns the bytes that the flow may write in one entry, or 0 if it must wait until `resume` is called.

        Args:
            first_bytes: The size of its next batch, which it may write whatever the result is, unless that is 0.
            queued_bytes: The size of all its waiting batches.
            is_idle: Whether it has no entry in flight.
        """
        bookie_set, size_bytes = flow.bookie_set, max(first_bytes, min(queued_bytes, TURN_BYTES))
        if flow is self._serving:
            self._serving = None
            return flow.turn_bytes
        if flow in bookie_set.waiting:
            return 0
        if bookie_set not in self.crowded and (room_bytes := bookie_set.room_bytes(now)) > 0:
            return max(room_bytes, TURN_BYTES)
        is_small = is_idle and bookie_set.express_bytes + size_bytes <= EXPRESS_BYTES
        if is_small and bookie_set.waiting.would_lead(flow, size_bytes, now):
            bookie_set.express_bytes += size_bytes
            bookie_set.waiting.charge(flow, size_bytes, now)
            return size_bytes
        flow.turn_bytes = size_bytes
        bookie_set.waiting.add(flow, flow, size_bytes, now)
        self.crowded[bookie_set] = None
        return 0

    def accepted(self, bookie_set: BookieSet, size_bytes: int) -> None:
        """Counts an entry against the room until `flushed` is called."""
        self._unsent[bookie_set] = None
        for one in bookie_set.backlogs:
            one.unsent_bytes += size_bytes

    def flushed(self) -> None:
        """Records that the accepted entries are being sent, which makes them count as calls."""
        for bookie_set in self._unsent:
            for one in bookie_set.backlogs:
                one.unsent_bytes = 0
        self._unsent.clear()

    def take_turns(self, now: float) -> None:
        """Resumes waiting logs while there is room. Bookie sets alternate, because they may share a bookie."""
        while bookie_set := next((one for one in self.crowded if self._may_advance(one, now)), None):
            del self.crowded[bookie_set]
            if (flow := next(iter(bookie_set.waiting), None)) is None:
                continue
            bookie_set.waiting.serve(flow, now)
            bookie_set.express_bytes, self.crowded[bookie_set], self._serving = 0, None, flow
            try:
                flow.resume()
            finally:
                self._serving = None

    def _may_advance(self, bookie_set: BookieSet, now: float) -> bool:
        return not bookie_set.waiting or bookie_set.room_bytes(now) > 0
