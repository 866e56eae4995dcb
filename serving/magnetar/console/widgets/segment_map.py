"""The data model of the segment map, a grid with a row for each bookie and a column for each segment.

Positions and sizes are percentages of a row, so the map fits any screen. `views/segments.py` builds it.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Block:
    """The replicas that a row has of a column's segments. `height` is their share of the column's segments."""

    kind: str
    x: float
    width: float
    height: int
    title: str


@dataclass(frozen=True, slots=True)
class MapRow:
    """A place where segments are stored. `group` is the heading, such as a rack, that adjacent rows share."""

    group: str
    label: str
    href: str
    blocks: Sequence[Block]
    total: str


@dataclass(frozen=True, slots=True)
class ShardSpan:
    """The columns that belong to one shard."""

    shard: int
    href: str
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class SegmentMap:
    """The whole map. `legend` has the kind and the description of each kind of block that occurs."""

    shards: Sequence[ShardSpan]
    rows: Sequence[MapRow]
    legend: Sequence[tuple[str, str]]
    note: str
