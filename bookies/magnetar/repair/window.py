"""Decides how many ledgers are copied at once, and how many tasks may wait for one target.

A large ledger keeps the disk busy by itself. A small one mostly waits for the metadata store, so many are copied at
once: their requests then share batches (see `metadata/backends/batching.py`), frames and commits.

Pure: this module does no I/O.
"""

from collections.abc import Collection
from typing import NamedTuple

from magnetar.metadata.model.records import CopyTask

COPIES_AT_ONCE = 2
"""This many copies of one urgency may run whatever their size."""
SMALL_COPIES_AT_ONCE = 192
LARGE_BYTES = 4 << 20
"""A larger ledger counts as this size, and so does one whose size is unknown."""
WINDOW_S = 0.25
"""The running copies need about this long together, so that no request times out behind them on a narrow link."""
WINDOW_BYTES_MIN = 1 << 20
COPY_COST = 100_000
"""Claiming and finishing a copy disturbs clients about as much as copying this many bytes."""
SMALL_BYTES = 1 << 20
SMALL_WEIGHT = 1 / 16


class Rates(NamedTuple):
    """The rates of copies in bytes per second: the controller's, the operator's, and the recent one."""

    adaptive: float
    ceiling: float
    measured: float


def has_room(running: Collection[int], size_bytes: int, rates: Rates) -> bool:
    """Returns whether a copy may start. `running` has the sizes of the running copies that are at least as urgent."""
    if len(running) < COPIES_AT_ONCE:
        return True
    if len(running) >= SMALL_COPIES_AT_ONCE:
        return False
    total = sum([size if 0 < size < LARGE_BYTES else LARGE_BYTES for size in (*running, size_bytes)])
    proven = max(WINDOW_BYTES_MIN, WINDOW_S * rates.measured)
    if total > min(COPIES_AT_ONCE * LARGE_BYTES, proven, WINDOW_S * rates.ceiling):
        return False
    return total + COPY_COST * len(running) <= WINDOW_S * rates.adaptive


def is_small(size_bytes: int) -> bool:
    return 0 < size_bytes <= SMALL_BYTES


def weight_of(task: CopyTask) -> float:
    """Returns how much a task counts towards the limits on tasks.

    A target finishes hundreds of small ledgers between two passes of the auditor, so it needs more of them in stock.
    """
    return SMALL_WEIGHT if task.target and is_small(task.size_bytes) else 1.0
