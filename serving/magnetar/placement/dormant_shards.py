"""Keeps open shards in which nothing happens out of the broker's periodic work.

A shard is *awake* or *dormant*. Periodic work visits only the shards that are awake, while requests, statistics and
metrics see all shards. Clients stay attached to a dormant shard and notice nothing.

1. A shard becomes dormant directly after a trim, if it has had no activity since a trim at least QUIET_S earlier, and
   nothing is in progress that needs rounds (`ServedShard.next_round_us`).
2. Any activity wakes it: a message, a delivery, a stored change of a cursor or of its record, or a client that leaves.
3. So does a change of its topic, of any policy or of the bookies.
4. It also wakes when time alone may give it something to do: its segment rolls over, retention ends, segments can be
   merged, or it has been unused for long enough to be closed. That is at least once a day.

Nothing is deleted in a dormant shard, so a missed reason to wake can only delay a deletion.
"""

import asyncio
import heapq
import math
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from magnetar.shard.shard import ServedShard

QUIET_S = 10.0


class _Dormant(NamedTuple):
    """`was_in_use` is whether clients were attached, and `rereads` is the value of that attribute at the time."""

    shard: ServedShard
    due_us: int
    was_in_use: bool
    rereads: int


class DormantShards:
    """Tracks which of a broker's open shards are dormant.

    Attributes:
        on_dormant: Callbacks for a shard that has become dormant.
        on_woken: Callbacks for a shard that is no longer dormant, or no longer open.
        rereads: How often the broker has reread the records of the topics of the shards that were awake.
    """

    def __init__(self, now_us: Callable[[], int]) -> None:
        self.on_dormant: list[Callable[[ServedShard], None]] = []
        self.on_woken: list[Callable[[ServedShard], None]] = []
        self.rereads = 0
        self._now_us = now_us
        self._awake: dict[ServedShard, tuple[int, float]] = {}
        """The activity count of each shard at its last trim, and the time of the first trim with that count."""
        self._dormant: dict[int, _Dormant] = {}
        self._alarms: list[tuple[int, int]] = []
        """A heap of due times and shard ids. It may have entries of shards that have been woken since."""
        self._trimmed: dict[ServedShard, int] = {}
        self._unread: dict[ServedShard, None] = {}

    def __len__(self) -> int:
        return len(self._dormant)

    def awake(self) -> list[ServedShard]:
        return list(self._awake)

    def opened(self, shard: ServedShard) -> None:
        self._awake[shard] = -1, math.inf

    def closed(self, shard: ServedShard) -> None:
        self.wake([shard])
        del self._awake[shard]
        self._trimmed.pop(shard, None)
        self._unread.pop(shard, None)

    def wake(self, shards: Iterable[ServedShard] | None = None) -> None:
        """Wakes these shards or all shards, and keeps them awake for QUIET_S."""
        for shard in [*self._awake, *(one.shard for one in self._dormant.values())] if shards is None else shards:
            shard.note_activity()

    def wake_due(self) -> None:
        now_us = self._now_us()
        while self._alarms and self._alarms[0][0] <= now_us:
            due_us, shard_id = heapq.heappop(self._alarms)
            if (one := self._dormant.get(shard_id)) is not None and one.due_us == due_us:
                one.shard.note_activity()

    def take_unread(self) -> list[ServedShard]:
        """Returns the shards that have missed a reread while they were dormant, and forgets them."""
        unread, self._unread = self._unread, {}
        return list(unread)

    def trimmed(self, shard: ServedShard, activity: int) -> None:
        """Records a complete trim, at whose start the shard had this activity count."""
        if shard in self._awake:
            self._trimmed[shard] = activity

    def settle(self, unused_s: float) -> Iterator[None]:
        """Applies rule 1 to the shards that were trimmed since the last call, and yields after each of them.

        Args:
            unused_s: The time after which an unused shard is closed.
        """
        now_s = asyncio.get_running_loop().time()
        while self._trimmed:
            shard, activity = self._trimmed.popitem()
            known, since_s = self._awake[shard]
            if activity != known or activity != shard.activity:
                self._awake[shard] = activity, now_s
            elif now_s - since_s >= QUIET_S:
                self._become_dormant(shard, shard.used_at + unused_s - now_s)
                yield

    def _become_dormant(self, shard: ServedShard, closes_in_s: float) -> None:
        now_us, due_us, in_use = self._now_us(), shard.next_round_us(), shard.in_use
        if not in_use:
            due_us = int(min(due_us, now_us + closes_in_s * 1e6))
        if due_us <= now_us:
            return
        shard.forget_producers()
        del self._awake[shard]
        self._dormant[shard.shard_id] = _Dormant(shard, due_us, in_use, self.rereads)
        shard.on_activity = self._woken
        heapq.heappush(self._alarms, (due_us, shard.shard_id))
        if len(self._alarms) > 2 * (len(self._dormant) + len(self._awake)):
            self._alarms = sorted((one.due_us, shard_id) for shard_id, one in self._dormant.items())
        for callback in self.on_dormant:
            callback(shard)

    def _woken(self, shard_id: int) -> None:
        shard, _, was_in_use, rereads = self._dormant.pop(shard_id)
        shard.on_activity = None
        self.opened(shard)
        if was_in_use:
            shard.used_at = asyncio.get_running_loop().time()
        if rereads != self.rereads:
            self._unread[shard] = None
        for callback in self.on_woken:
            callback(shard)
