"""Decides from the bookies' disks up to which publish time the default retention yields finished messages.

1. Only the fullest disk counts. Data that is kept for undo counts as free space, because the bookie gives it up by
   itself. So does garbage, because yielding more does not remove it sooner.
2. A *horizon* is a publish time before which messages are yielded. It advances in steps while the disk is fuller than
   the horizon's threshold. A step covers a part of the time back to the oldest message that can go, and that part grows
   with the excess. The next step waits until the bookies can have reported the effect.
3. At a horizon's limit, all messages go without waiting. A busy queue then needs no more space than its backlog.
4. One horizon spares the messages that a Kafka group has not passed. The other one, which begins later, does not.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable

from magnetar.metadata.model.records import BookieRegistration

PASSED_FROM, PASSED_LIMIT = 0.50, 0.60
"""The fills between which finished messages go that all Kafka groups have passed."""
FORCED_FROM, FORCED_LIMIT = 0.80, 0.85
"""The fills between which the other finished messages go."""

STEP_PAUSE_US = 30_000_000
STEP_SHARE_MIN = 0.02
ALL_US = 1 << 62
"""A horizon that is later than every message, whatever the clocks say."""


def fullest(bookies: Iterable[BookieRegistration]) -> float:
    """Returns the fill of the fullest disk, from 0 to 1."""
    disks = defaultdict[str, list[BookieRegistration]](list)
    for bookie in bookies:
        if bookie.disk_total_bytes:
            disks[bookie.disk_id or bookie.bookie_id].append(bookie)
    return max(map(_fill, disks.values()), default=0.0)


def _fill(sharing: list[BookieRegistration]) -> float:
    """Other programs' files make the disk smaller instead of fuller, or a half-full laptop would keep no history."""
    total, free = sharing[0].disk_total_bytes, min(one.disk_free_bytes for one in sharing)
    reserve = min(sharing[0].disk_reserve_bytes, total // 10)
    stored = sum(total - free if one.disk_stored_bytes is None else one.disk_stored_bytes for one in sharing)
    stored = min(stored, total - free)
    live = max(0, stored - sum(one.disk_kept_bytes + (one.disk_garbage_bytes or 0) for one in sharing))
    usable = stored + free - reserve
    return min(1.0, live / usable * (1 - reserve / total)) if usable > 0 else 1.0


class Horizon:
    """One horizon (rules 2 and 3). `before_us` is 0 while the disks have room."""

    def __init__(self, threshold: float, limit: float) -> None:
        self._threshold, self._limit = threshold, limit
        self._stepped_us = 0
        self.before_us = 0

    def advance(self, fill: float, oldest_us: int, now_us: int) -> None:
        """Follows the fill. `oldest_us` is the publish time of the oldest message that this horizon can yield."""
        if fill < self._threshold:
            self.before_us = 0
        elif fill >= self._limit:
            self.before_us, self._stepped_us = ALL_US, now_us
        elif abs(now_us - self._stepped_us) >= STEP_PAUSE_US:
            share = max(STEP_SHARE_MIN, (fill - self._threshold) / (self._limit - self._threshold))
            # Only whole segments go, so the steps have to add up until they pass the end of the oldest one.
            start_us = oldest_us if self.before_us == ALL_US else max(oldest_us, self.before_us)
            self.before_us, self._stepped_us = start_us + int(share * (now_us - start_us)), now_us
        elif self.before_us == ALL_US:
            self.before_us = self._stepped_us
