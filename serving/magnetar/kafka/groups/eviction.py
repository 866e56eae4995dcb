"""Who has to leave when there is no room for all: those that take the most. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")


def crowded_out(size: int, others: Mapping[T, int], capacity: int) -> list[T] | None:
    """Which of the others leave, so that one of this size fits; None if it takes as much as those that remain.

    So one that takes no more than an equal part of the room always fits.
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
