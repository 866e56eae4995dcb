"""Chooses what to evict when capacity runs out, starting with the largest items.

Pure: this module does no I/O.
"""

from collections.abc import Mapping


def crowded_out[T](size: int, others: Mapping[T, int], capacity: int) -> list[T] | None:
    """Returns which of `others` must be evicted so that a new item of this size fits.

    Returns None if the new item does not fit and is at least as large as each remaining item. Only items that are
    larger than the new item are evicted. An item therefore always fits if it takes no more than an equal share of the
    capacity.
    """
    leaving, total = [], size + sum(others.values())
    if total <= capacity:
        return []
    for other, other_size in sorted(others.items(), key=lambda one: one[1], reverse=True):
        if other_size <= size:
            return None
        leaving.append(other)
        total -= other_size
        if total <= capacity:
            return leaving
    return None
