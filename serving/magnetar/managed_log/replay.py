"""Decides when a log takes a snapshot of its producer table, to limit how much the shard's next owner replays.

The producer table holds the sequence numbers with which the shard detects duplicate batches.

The next owner rebuilds the table by reading every batch after the last snapshot, so frequent snapshots shorten a
failover. However, each snapshot is a separate entry that costs an fsync on each bookie and delays the messages behind
it. The log therefore takes one snapshot for every `bytes_max` bytes, but no sooner than `pause_s` after the previous
snapshot. Under heavy load `pause_s` is the effective limit, so a failover replays about `pause_s` seconds of the failed
broker's writes.

Pure: this module does no I/O.
"""

BATCH_BYTES = 2048
"""Replaying one batch takes about as long as reading this many bytes, because batches are parsed one by one."""

SNAPSHOTS_SHARE = 16
"""Limits the snapshots that are taken during one data ledger to 1/SNAPSHOTS_SHARE of the bytes that are appended."""


class ReplayLimit:
    """Tracks when the next snapshot of one log is due. Times are event loop times."""

    __slots__ = ("_batches", "_bytes_max", "_due_bytes", "_pause_s", "_stored_at_s")

    def __init__(self, bytes_max: int, pause_s: float) -> None:
        self._bytes_max = bytes_max
        self._pause_s = pause_s
        self._stored_at_s = float("-inf")
        self._begin()

    def _begin(self) -> None:
        self._batches = 0
        self._due_bytes = self._bytes_max

    def appended(self, batches: int, open_bytes: int, snapshot_bytes: int, now_s: float) -> bool:
        """Counts the appended batches and returns whether a snapshot is due.

        Args:
            open_bytes: The size of the open ledger.
            snapshot_bytes: The size of the last snapshot.
        """
        self._batches += batches
        to_replay = open_bytes + self._batches * BATCH_BYTES
        if to_replay < self._due_bytes or now_s < self._stored_at_s + self._pause_s:
            return False
        self._due_bytes = to_replay + max(self._bytes_max, SNAPSHOTS_SHARE * snapshot_bytes)
        self._stored_at_s = now_s
        return True

    def segment_ended(self, now_s: float) -> None:
        """Resets the count, because a snapshot is stored whenever a ledger ends."""
        self._begin()
        self._stored_at_s = now_s
