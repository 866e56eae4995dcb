"""Limits how many shards a broker opens at a time, and decides which shard is next.

After a takeover, the consumers of thousands of shards reconnect at once, although few of those shards have anything to
deliver. A shard that only such a consumer has asked for therefore *may wait*: it is opened after the others, and only
while few openings are in progress. It moves to the front queue as soon as another caller, such as a producer, needs it.

The limit adapts to the speed of the cluster. If openings only compete for the CPU, more of them finish no sooner, and
their requests to bookies time out and are repeated. Each slow opening therefore lowers the limit by one, and each quick
opening raises it again.
"""

import asyncio
from collections import OrderedDict

SLOW_S = 2.0
"""An opening makes about ten requests in turn, so below this time each of them is far from its timeout."""

LIMIT_MIN = 48
"""Fewer openings would make smaller batches, so each opening would cost a busy cluster more."""

Turn = asyncio.Future[None]
"""Completes when the shard may be opened."""


class OpeningQueue:
    """Grants turns to at most `total_max` shards at a time.

    A shard that may wait gets its turn only while less than half of the current limit is used.
    """

    def __init__(self, total_max: int) -> None:
        self._total_max = total_max
        self._total_min = min(total_max, LIMIT_MIN)
        self._limit = max(self._total_min, total_max // 2)
        self._front: OrderedDict[int, Turn] = OrderedDict()
        self._back: OrderedDict[int, Turn] = OrderedDict()
        self._granted: dict[Turn, float] = {}
        """When each current turn began."""

    def join(self, shard_id: int, *, may_wait: bool) -> Turn:
        """Queues a shard that is not queued yet. Call `leave` when its opening has ended, however it ends."""
        turn: Turn = asyncio.get_running_loop().create_future()
        (self._back if may_wait else self._front)[shard_id] = turn
        self._grant()
        return turn

    def hurry(self, shard_id: int) -> None:
        """Moves the shard to the front queue, if it is in the other queue."""
        if (turn := self._back.pop(shard_id, None)) is not None:
            self._front[shard_id] = turn
            self._grant()

    def leave(self, shard_id: int, turn: Turn) -> None:
        if (began_s := self._granted.pop(turn, None)) is not None:
            is_slow = turn.get_loop().time() - began_s > SLOW_S
            if is_slow or self._front or self._back:  # A quick opening on an idle broker says nothing about capacity.
                self._limit = min(max(self._limit + (-1 if is_slow else 1), self._total_min), self._total_max)
        for queue in (self._front, self._back):
            if queue.get(shard_id) is turn:
                del queue[shard_id]
        self._grant()

    def _grant(self) -> None:
        for queue, limit in ((self._front, self._limit), (self._back, (self._limit + 1) // 2)):
            while queue and len(self._granted) < limit:
                _, turn = queue.popitem(last=False)
                if not turn.done():
                    self._granted[turn] = turn.get_loop().time()
                    turn.set_result(None)
