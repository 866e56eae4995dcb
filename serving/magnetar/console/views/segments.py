"""Builds the segment map, which shows where the segments of a topic are stored.

The map's size is bounded. With more than COLUMNS_MAX segments, a column stands for several consecutive segments of a
shard. Only the SHARDS_MAX largest shards are drawn, and bookies beyond BOOKIES_MAX share one row.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from heapq import nlargest
from typing import TYPE_CHECKING

from magnetar.console.widgets.page import (
    bookie_path,
    shard_path,
)
from magnetar.console.widgets.segment_map import Block, MapRow, SegmentMap, ShardSpan
from magnetar.text.format import human_bytes, number_of

if TYPE_CHECKING:
    from magnetar.client import BookieDescription, SegmentDescription, ShardDescription

COLUMNS_MAX = 64
COLUMNS_MIN = 12
"""The number of columns that the map's width is divided into at least. A map with fewer is not stretched."""
SHARDS_MAX = 32
BOOKIES_MAX = 24
SHARD_GAP = 0.5
"""The space between two shards, in columns."""
FILLED = 0.88
"""The share of a column's width that its blocks fill."""
VACANT = ""
"""The placeholder in a segment's list of bookies for a replica that no bookie has."""

EVICTED_COLUMNS = 3
"""The width of the block for the messages that are only in the archive, however many there are."""

KINDS = {"closed": "closed", "writing": "being written", "missing": "replica unavailable", "archived": "archived"}


@dataclass(frozen=True, slots=True)
class _Column:
    x: float
    width: float
    segments: Sequence[SegmentDescription]
    title: str
    replicas: Counter[str]


def shard_bytes(shard: ShardDescription) -> int:
    """Returns the size of the shard's segments on bookies, before replication."""
    return sum(segment.bytes for segment in shard.segments)


def total_bytes(shard: ShardDescription) -> int:
    """Returns the size of the shard's messages. A message that is both on bookies and archived counts once."""
    return shard_bytes(shard) + (shard.archive.evicted_bytes if shard.archive else 0)


def segment_map(
    topic: str, shards: Sequence[ShardDescription], bookies: Sequence[BookieDescription] = ()
) -> SegmentMap | None:
    """Builds the map, or returns None if the shards store nothing.

    `bookies` provides the racks, states and links. It is empty for a user who may not view the cluster.
    """
    stored = [shard for shard in shards if shard.segments or shard.archive]
    if not stored:
        return None
    drawn = sorted(nlargest(SHARDS_MAX, stored, key=total_bytes), key=lambda shard: shard.shard)
    per_column = max(1, -(-sum(len(shard.segments) for shard in drawn) // COLUMNS_MAX))
    counts = [-(-len(shard.segments) // per_column) + _evicted_columns(shard) for shard in drawn]
    width = 100 / max(COLUMNS_MIN, sum(counts) + SHARD_GAP * (len(drawn) - 1))
    x, spans, columns, archived = 0.0, [], [], []
    for shard, count in zip(drawn, counts, strict=True):
        span = round((count - 1 + FILLED) * width, 2)
        spans.append(ShardSpan(shard.shard, shard_path(topic, shard.shard), round(x, 2), span))
        if _evicted_columns(shard):
            archived.append(_evicted_block(x, width, shard))
            x += EVICTED_COLUMNS * width
        for start in range(0, len(shard.segments), per_column):
            columns.append(_column(x, width, shard, shard.segments[start : start + per_column]))
            archived += _archived_blocks(columns[-1], shard)
            x += width
        x += SHARD_GAP * width
    rows = _bookie_rows(columns, {one.id: one for one in bookies})
    if archives := [shard.archive for shard in drawn if shard.archive]:
        rows.append(MapRow("object store", "archive", "", archived, human_bytes(sum(one.bytes for one in archives))))
    note = _note(per_column, len(stored))
    if any(map(_evicted_columns, drawn)):
        note += " A wide block stands for all older segments, which are only in the archive."
    kinds = {block.kind for row in rows for block in row.blocks}
    legend = [(kind, text) for kind, text in KINDS.items() if kind in kinds]
    return SegmentMap(spans, rows, legend, note)


def _column(x: float, width: float, shard: ShardDescription, segments: Sequence[SegmentDescription]) -> _Column:
    name = f"segment {segments[0].ledger}" if len(segments) == 1 else f"{len(segments):,} segments"
    size = human_bytes(sum(one.bytes for one in segments))
    title = f"Shard {shard.shard}, {name}: {size} from offset {segments[0].first_offset:,}"
    replicas = Counter(bookie for one in segments for bookie in one.ensemble)
    return _Column(round(x, 2), round(FILLED * width, 2), segments, title, replicas)


def _local_start(shard: ShardDescription) -> int:
    return shard.segments[0].first_offset if shard.segments else shard.end_offset


def _evicted_columns(shard: ShardDescription) -> int:
    return EVICTED_COLUMNS if shard.archive and shard.archive.start_offset < _local_start(shard) else 0


def _evicted_block(x: float, width: float, shard: ShardDescription) -> Block:
    assert shard.archive is not None
    size, start = human_bytes(shard.archive.evicted_bytes), shard.archive.start_offset
    title = f"Shard {shard.shard}, only in the archive: {size} from offset {start:,}"
    return Block("archived", round(x, 2), round((EVICTED_COLUMNS - 1 + FILLED) * width, 2), 100, title)


def _archived_blocks(column: _Column, shard: ShardDescription) -> list[Block]:
    """Returns a block for the column's segments that are completely uploaded, if there are any."""
    end = shard.archive.end_offset if shard.archive else 0
    held = sum(one.first_offset < one.first_offset + one.messages <= end for one in column.segments)
    return [_block("archived", column, held)] if held else []


def _bookie_rows(columns: Sequence[_Column], known: Mapping[str, BookieDescription]) -> list[MapRow]:
    """Returns the rows by rack. Bookies without a replica are included while there is space, to show imbalance."""
    replicas = Counter(dict.fromkeys(known, 0))
    for column in columns:
        replicas.update(column.replicas)
    vacant = replicas.pop(VACANT, 0)
    lost = {id for id, one in known.items() if one.state == "LOST" and replicas[id]}
    ranked = sorted(replicas, key=lambda id: (id not in lost, -replicas[id], id))
    racks = {id: f"rack {one.rack}" for id, one in known.items() if one.rack}
    rows = [
        _row(
            racks.get(id, "rack unknown" if racks else ""),
            id,
            bookie_path(id) if id in known else "",
            columns,
            {id},
            is_missing=id in lost,
        )
        for id in sorted(ranked[:BOOKIES_MAX], key=lambda id: (id not in racks, racks.get(id, ""), len(id), id))
    ]
    if others := {id for id in ranked[BOOKIES_MAX:] if replicas[id]}:
        rows.append(_row("other", number_of(len(others), "bookie"), "", columns, others))
    if vacant:
        rows.append(_row("other", "no bookie", "", columns, {VACANT}, is_missing=True))
    return rows


def _row(
    group: str, label: str, href: str, columns: Sequence[_Column], bookies: Set[str], *, is_missing: bool = False
) -> MapRow:
    blocks, total = [], 0
    for column in columns:
        if held := sum(column.replicas[bookie] for bookie in bookies):
            last = column.segments[-1]
            is_open = last.state != "CLOSED" and not bookies.isdisjoint(last.ensemble)
            blocks.append(_block("missing" if is_missing else "writing" if is_open else "closed", column, held))
            total += held
    return MapRow(group, label, href, blocks, number_of(total, "replica"))


def _block(kind: str, column: _Column, held: int) -> Block:
    """Returns a block whose minimum height keeps a single replica among thousands visible."""
    return Block(kind, column.x, column.width, max(10, min(100, 100 * held // len(column.segments))), column.title)


def _note(per_column: int, shards: int) -> str:
    note = "Each shard's log is divided into segments, drawn from oldest to newest. "
    if per_column == 1:
        note += "A column is one segment, and its blocks show which bookies (storage nodes) have a replica."
    else:
        note += f"A column is up to {per_column:,} segments. A block's height shows how many of them the bookie stores."
    return note + (f" Only the {SHARDS_MAX} largest of {shards:,} shards are drawn." if shards > SHARDS_MAX else "")
