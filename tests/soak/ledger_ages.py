"""Decides whether closed ledgers are deleted when their retention has ended. Pure.

A topic with a retention time has as many closed ledgers as were closed within that time. Every takeover, hand-off and
drain closes ledgers, so their number follows the last few faults, and it never levels off. Each ledger's age is
therefore checked instead. A ledger's messages are older than the sample that first finds it closed.
"""

from collections.abc import Collection

LATE_S_MAX = 300.0
"""A trim may wait for a fault and the takeover that follows it. Messages get the same time to arrive."""


class LedgerAges:
    """Follows the closed ledgers of topics that have the same retention time, and segments of at most `segment_s`.

    Attributes:
        deleted: The number of ledgers that were seen closed, and are gone.
        oldest_s: The longest time for which a ledger was seen closed.
    """

    def __init__(self, retention_s: float, segment_s: float, late_s: float = LATE_S_MAX) -> None:
        self.retention_s = retention_s
        self.deleted = 0
        self.oldest_s = 0.0
        self._segment_s, self._late_s = segment_s, late_s
        self._closed_s: dict[int, float] = {}

    def problem(self, closed: Collection[int], first_time_s: float, began_s: float, ended_s: float) -> str | None:
        """Returns what should have been deleted, or None.

        Args:
            closed: The ids from a complete listing, which ran from `began_s` to `ended_s`.
            first_time_s: The time of the oldest message, or 0. It reveals old data that was copied to a new ledger.
        """
        self.deleted += len(self._closed_s.keys() - set(closed))
        self._closed_s = {ledger_id: self._closed_s.get(ledger_id, ended_s) for ledger_id in closed}
        self.oldest_s = max(self.oldest_s, began_s - min(self._closed_s.values(), default=began_s))
        limit_s = self.retention_s + self._late_s
        if late := sorted(i for i, closed_s in self._closed_s.items() if began_s - closed_s > limit_s):
            return f"{len(late)} ledgers have been closed for more than {limit_s:.0f} s, such as ledger {late[0]}"
        if first_time_s and began_s - first_time_s > limit_s + self._segment_s:
            return f"the oldest message is {began_s - first_time_s:.0f} s old"
        return None
