"""Decides which of a shard's objects are deleted from the object store by the periodic *sweep*. No other code deletes
archived messages.

An object is deleted in two steps. One sweep creates a marker that *gives the object up*, that is, declares that it is
no longer needed. A later sweep deletes the object if that marker is old enough and the shard's record still does not
need the object. Between the two steps, readers of the bucket can finish, an operator can undo a mistake, and a copy of
the cluster is noticed (`claims.py`) before it has deleted anything.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

DESCRIPTIONS_KEPT = 2


class Marker(NamedTuple):
    """A marker that gives up all of a shard's objects below a number. For a deleted shard, that number is infinite."""

    below: float
    created_us: int
    name: str


class SweepPlan(NamedTuple):
    """The changes in a shard's folder, in the order in which they are made.

    Attributes:
        contradicted: The markers to delete because they give up objects that the record still has.
        marks: Whether to create a marker for the objects that the record no longer keeps.
        objects: The objects to delete, lowest first, so that the remaining objects have no gap.
        finished: The markers to delete because the objects that they gave up have been deleted.
    """

    contradicted: Sequence[Marker]
    marks: bool = False
    objects: Sequence[int] = ()
    finished: Sequence[Marker] = ()


def plan_sweep(
    objects: Sequence[int], markers: Sequence[Marker], first: float, old_us: int, *, is_restored: bool
) -> SweepPlan:
    """Plans the sweep of one shard.

    Args:
        objects: The numbers in a listing that was made before the shard's record was read.
        first: The first object that the record keeps, or infinity if the shard has no record.
        old_us: Markers that were created up to this time, by the store's clock, are old enough for their objects to be
            deleted.
        is_restored: Whether the metadata may be older than the store, and so may lack shards.
    """
    contradicted = [marker for marker in markers if marker.below > first]
    if is_restored:
        return SweepPlan(contradicted)
    valid = sorted(marker for marker in markers if marker.below <= first)
    marked = max((marker.below for marker in valid), default=0)
    expired = max((marker.below for marker in valid if marker.created_us <= old_us), default=0)
    return SweepPlan(
        contradicted,
        marks=marked < first and (first == inf or any(marked <= number < first for number in objects)),
        objects=sorted(number for number in objects if number < expired),
        # A shard that exists keeps its last marker, which tells readers that the missing objects were trimmed.
        finished=[marker for marker in valid if marker.below < expired or expired == inf],
    )


def outdated_descriptions(created_us: Sequence[int], old_us: int, *, is_needed: bool) -> int:
    """Returns how many of a topic's descriptions to delete, oldest first, given their creation times."""
    old = sum(time_us <= old_us for time_us in created_us)
    return old if old == len(created_us) and not is_needed else max(0, old - DESCRIPTIONS_KEPT)
