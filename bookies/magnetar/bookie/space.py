"""Decides how much garbage a bookie tolerates, and how fast it removes the rest.

Garbage is what deleted entries still occupy. Removing it means rewriting the live entries of the same files, so the
less garbage a bookie tolerates, the more it writes.

| Situation | Garbage that may stay, relative to the live data | Time spent rewriting |
|---|---|---|
| usually | GARBAGE_SHARE_MAX | what clients leave, but at least a quarter |
| the garbage has reached GARBAGE_SHARE_URGENT | GARBAGE_SHARE_MAX | all |
| a rebalance or drain has moved ledgers away | GARBAGE_SHARE_MIN | what clients leave, but at least a quarter |
| the disk is filling up | GARBAGE_SHARE_MIN | all |

Pure: this module does no I/O.
"""

from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import RewriteGoal, StoreUsage

GARBAGE_SHARE_MAX = 0.15
GARBAGE_SHARE_URGENT = 0.20
GARBAGE_SHARE_MIN = 0.03
"""Below this fraction, rewriting costs far more than it frees."""
DISK_PRESSURE_AT = 0.80
PAUSE_FACTOR = 3.0
PURGE_BEGINS_AT = 0.75
"""Garbage is due at this fraction of `purge_deleted_s`, which leaves the rest of that period for the work."""
RESERVED_BYTES = 4 << 20
"""The free space that a rewrite never plans to use."""


def rewrite_goal(
    usage: StoreUsage, disk: DiskUsage, due_us: int, *, after_moves: bool = False, pause_factor: float = PAUSE_FACTOR
) -> RewriteGoal:
    """Returns the goal for the next steps. A step uses half of the free space at most, because adds continue.

    Args:
        due_us: The result of `due_until_us`.
        pause_factor: The pauses that clients need. They do not apply when space is urgently needed.
    """
    is_filling = disk.used_share >= DISK_PRESSURE_AT
    is_behind = usage.garbage_bytes > GARBAGE_SHARE_URGENT * (usage.stored_bytes - usage.garbage_bytes)
    return RewriteGoal(
        garbage_share=GARBAGE_SHARE_MIN if is_filling or after_moves else GARBAGE_SHARE_MAX,
        room_bytes=max(0, disk.free_bytes - RESERVED_BYTES) // 2,
        deleted_until_us=due_us,
        pause_factor=0.0 if is_filling or is_behind else pause_factor,
    )


def due_until_us(now_us: int, purge_deleted_s: float) -> int:
    """Returns the time up to which all deleted entries must now be removed."""
    return now_us - int(PURGE_BEGINS_AT * purge_deleted_s * 1_000_000)
