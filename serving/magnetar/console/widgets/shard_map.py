"""Draws the shards of a topic over time as boxes.

The key range runs from top to bottom, and each column is the period between two splits or merges. All columns have the
same width. Otherwise, hours without a change would leave no space for a minute with five changes.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import CutPart, PastCut, TopicDescription

WIDTH, HEIGHT = 1200, 240
BOXES_MAX = 200
TIMES_MAX = 8
GAP = 2
LABEL_HEIGHT_MIN = 14


@dataclass(frozen=True, slots=True)
class Box:
    """A shard in diagram coordinates. `kind` is `open`, `sealed` (read-only) or `gone` (deleted)."""

    shard: int
    kind: str
    x: float
    y: float
    width: float
    height: float

    @property
    def label(self) -> str:
        return str(self.shard) if self.height >= LABEL_HEIGHT_MIN and self.width >= 8 * len(str(self.shard)) + 4 else ""


@dataclass(frozen=True, slots=True)
class ShardMap:
    """The diagram of a topic's shards. `times` labels splits and merges with their x position and time."""

    boxes: Sequence[Box]
    times: Sequence[tuple[float, str]]
    summary: str


@dataclass(slots=True)
class _Life:
    slots: tuple[int, int]
    first: int = 0
    end: int | None = None


def shard_map(topic: TopicDescription) -> ShardMap | None:
    """Builds the diagram. Returns None if the topic was never split or merged, or has too many shards to draw."""
    if not topic.cuts:
        return None
    lives: dict[int, _Life] = {}

    def life(part: CutPart) -> _Life:
        return lives.setdefault(part.shard or 0, _Life(part.slots))

    for number, cut in enumerate(topic.cuts):
        for part in cut.parents:
            life(part).end = number + 1
        for part in cut.children:
            life(part).first = number + 1
    kinds = {one.shard: one.state.lower() for one in topic.shards}
    for shard in topic.shards:
        lives.setdefault(shard.shard, _Life(shard.slots))
    if len(lives) > BOXES_MAX:
        return None
    columns = len(topic.cuts) + 1
    boxes = [_box(shard, one, columns, kinds.get(shard, "gone")) for shard, one in lives.items()]
    open_ = sum(kind == "open" for kind in kinds.values())
    return ShardMap(boxes, _times(topic.cuts, columns), f"Shards over time, of which {open_} are open now")


def _box(shard: int, life: _Life, columns: int, kind: str) -> Box:
    end = columns if life.end is None else life.end
    x, right = (WIDTH * column / columns for column in (life.first, end))
    y, bottom = (HEIGHT * slot / 65536 for slot in (life.slots[0], life.slots[1] + 1))
    return Box(shard, kind, x + GAP / 2, y + GAP / 2, max(1.0, right - x - GAP), max(1.0, bottom - y - GAP))


def _times(cuts: Sequence[PastCut], columns: int) -> list[tuple[float, str]]:
    every = -(-len(cuts) // TIMES_MAX)
    form = "%H:%M" if cuts[0].time.date() == cuts[-1].time.date() else "%d %b %H:%M"
    return [
        (WIDTH * (number + 1) / columns, f"{cut.time:{form}}") for number, cut in enumerate(cuts) if number % every == 0
    ]
