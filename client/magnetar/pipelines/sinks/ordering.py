"""Divides the changes of one write into steps, for a table whose rows depend on each other.

For a plain table it is enough to apply the net effect: all deletions, and then the last row of each key. A trigger or a
cascading foreign key would do something else for the net effect than for the changes in their order. A constraint can
reject one and accept the other. A sink therefore chooses the orders that are right for its table, and uses the first
one that the constraints accept.

Pure: this module does no I/O.
"""

from collections.abc import Hashable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

import pyarrow as pa


class Order(Enum):
    """How changes are combined into statements. A database checks foreign keys at the end of each statement."""

    NET_EFFECT = auto()
    RUNS = auto()
    """In order, with one statement for consecutive rows or consecutive deletions whose keys differ."""
    ONE_BY_ONE = auto()


class Step(NamedTuple):
    """A range of `History.rows` to store, or of `History.deleted` to delete."""

    deletes: bool
    start: int
    end: int


class History(NamedTuple):
    """All changes of a write, including those that later changes override.

    Attributes:
        deleted: The key columns of the deletions.
        missing: For each column whose default some of the rows need, which rows these are.
        identities: For each change, a value that is equal for equal keys.
        is_deletion: For each change, whether it is a deletion.
    """

    rows: pa.Table
    deleted: pa.Table
    missing: Mapping[str, pa.Array]
    identities: Sequence[Hashable]
    is_deletion: Sequence[bool]

    def steps(self, order: Order) -> list[Step]:
        steps, seen, counts = list[Step](), set[Hashable](), [0, 0]
        for identity, deletes in zip(self.identities, self.is_deletion, strict=True):
            start = counts[deletes]
            counts[deletes] += 1
            if order is Order.RUNS and steps and steps[-1].deletes == deletes and identity not in seen:
                start = steps.pop().start
            else:
                seen.clear()
            seen.add(identity)
            steps.append(Step(deletes, start, counts[deletes]))
        return steps
