"""What a pipeline has processed of one shard, including the rows that it has missed and may still get.

Usually that is every row from `first` up to `next`. A loss leaves `missed` ranges below `next`. When the subscription
delivers them after all, `next` returns to the first of them, and the processed ranges after it become `done`.

Pure: this module does no I/O.
"""

import json
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import PIPELINE, POSITIONS, SEEN, PipelineState, generation_in

MISSED_MAX = 64
"""The pipeline can get back this many of a shard's most recent losses."""

Ranges = Sequence[Sequence[int]]
"""Half-open ranges of offsets, in ascending order."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The position in a shard.

    Attributes:
        time: The latest publish time of the processed rows, or 0 if it is not known.
        retired: The Unix time since which the topic no longer has the shard, or 0.
        lost: How many rows of the shard count as missing.
        skipped_to: The subscription's floor after the last loss. A lower floor means that it was moved back.
        closed: For each step with windows, the end of its last closed window at the first loss.
        sparse_to: Below this offset, a restored shard has the gaps of compaction, even if it is no longer compacted.
        is_deleted: Whether the pipeline has reported that the shard was deleted with its topic.
    """

    next: int
    first: int = 0
    time: int = 0
    retired: int = 0
    missed: Ranges = ()
    done: Ranges = ()
    lost: int = 0
    skipped_to: int = 0
    closed: Mapping[str, int] = field(default_factory=dict)
    sparse_to: int = 0
    is_deleted: bool = False

    @classmethod
    def decode(cls, row: StateRow) -> Progress:
        return cls(**{name: value for name, value in json.loads(row.value).items() if name in cls.__slots__})

    def encode(self) -> StateRow:
        values = {name: value for name, value in asdict(self).items() if value or name in ("first", "next", "time")}
        return StateRow(json.dumps(values).encode())

    @property
    def processed(self) -> Ranges:
        return [*_without((self.first, self.next), self.missed), *self.done]

    def at(self, following: int) -> Progress:
        """Returns the position after the rows up to this offset."""
        return replace(self, next=following, done=[one for one in self.done if one[1] > following])

    def after_loss(self, floor: int, rows: int, closed: Mapping[str, int]) -> Progress:
        """Returns the position after the subscription has passed rows that the pipeline needs."""
        missed = [*self.missed, *_without((self.next, floor), self.done)][-MISSED_MAX:]
        # The time is dropped, because the missed rows are newer, which would look like offsets that are used again.
        moved = replace(self.at(floor), time=0) if floor > self.next else self
        return replace(moved, missed=missed, lost=self.lost + rows, skipped_to=floor, closed=self.closed or closed)

    def moved_back(self, floor: int) -> Progress:
        """Returns the position for a subscription that delivers everything from this offset on again."""
        gone = [(first, min(end, floor)) for first, end in self.missed if first < floor]
        following = next((max(first, floor) for first, end in self.missed if end > floor), self.next)
        return replace(
            self,
            next=following,
            missed=gone,
            done=[one for one in self.processed if one[1] > following],
            lost=min(self.lost, sum(end - first for first, end in gone)),
            skipped_to=floor if gone else 0,
            closed=self.closed if gone else {},
        )


def merged(parts: Sequence[tuple[Progress, int]], floor: int) -> Progress:
    """Returns the position in a restored shard.

    Args:
        parts: The positions in its former shards, in order, each with the shift of its offsets.
        floor: The first offset that the subscription delivers.
    """
    (oldest, shift), done = parts[0], list[Sequence[int]]()
    for progress, added in parts:
        for first, end in progress.processed:
            is_joined = bool(done) and done[-1][1] == first + added
            done.append((done.pop()[0] if is_joined else first + added, end + added))
    # A pipeline that has not read the restored messages gets those that wait for its subscription.
    first = min(floor, oldest.first + shift) if shift else oldest.first
    end = max([first, *(progress.next + added for progress, added in parts), *(one[1] for one in done)])
    missed = _without((first, end), done)
    whole = Progress(end, first, oldest.time if len(parts) == 1 and not shift else 0, missed=missed)
    return replace(whole, lost=sum(progress.lost for progress, _ in parts), closed=oldest.closed).moved_back(floor)


def count_within(ranges: Sequence[range], offsets: range) -> int:
    """Returns how many of these offsets are in the ranges, which must be ascending."""
    count, at = 0, bisect_right(ranges, offsets.start, key=lambda one: one.stop)
    while at < len(ranges) and ranges[at].start < offsets.stop:
        count += len(range(max(ranges[at].start, offsets.start), min(ranges[at].stop, offsets.stop)))
        at += 1
    return count


def _without(whole: Sequence[int], others: Iterable[Sequence[int]]) -> Ranges:
    found, (first, end) = [], whole
    for low, high in [*others, (end, end)]:
        if first < min(low, end):
            found.append((first, min(low, end)))
        first = max(first, high)
    return found


@dataclass(frozen=True, slots=True)
class Seen:
    """What the last start has seen of a topic.

    Attributes:
        floors: The subscription's floor in each shard before a row was processed there, by shard id.
    """

    floors: Mapping[str, int]
    is_compacted: bool
    generation: int


def seen_of(state: PipelineState, topic: str) -> Seen | None:
    """Returns None before the first start with this topic, and after a reset."""
    row = state.rows(PIPELINE).get(SEEN + topic)
    seen = None if row is None else Seen(**json.loads(row.value))
    return seen if seen is not None and seen.generation == generation_in(state) else None


def note_seen(state: PipelineState, topic: str, floors: Mapping[int, int], *, is_compacted: bool) -> None:
    before, read = seen_of(state, topic), state.rows(POSITIONS + topic)
    kept = {id: floor for id, floor in (before.floors.items() if before else ()) if int(id) in floors}
    unread = {str(id): floor for id, floor in floors.items() if str(id) not in read}
    if (seen := Seen(kept | unread, is_compacted, generation_in(state))) != before:
        state.put(PIPELINE, SEEN + topic, StateRow(json.dumps(asdict(seen)).encode()))


def has_read(state: PipelineState, topic: str) -> bool:
    """Returns whether the pipeline has a position in a topic."""
    return bool(state.rows(POSITIONS + topic))


def topics_read(state: PipelineState) -> list[str]:
    return [space.removeprefix(POSITIONS) for space in state.spaces if space.startswith(POSITIONS)]


def position_in(state: PipelineState, topic: str, shard: int) -> Progress | None:
    row = state.rows(POSITIONS + topic).get(str(shard))
    return None if row is None else Progress.decode(row)


def positions_in(state: PipelineState, topic: str) -> dict[int, Progress]:
    return {int(id): Progress.decode(row) for id, row in state.rows(POSITIONS + topic).items()}


def put_position(state: PipelineState, topic: str, shard: int, progress: Progress | None) -> None:
    state.put(POSITIONS + topic, str(shard), None if progress is None else progress.encode())


def progress_in(state: PipelineState, topic: str) -> dict[int, Progress]:
    """Returns the position in each shard that the pipeline knows, even if it has processed no row there."""
    seen = seen_of(state, topic)
    found = {int(id): Progress(floor, floor) for id, floor in (seen.floors.items() if seen else ())}
    return found | positions_in(state, topic)


def keep_missed_rows_out(state: PipelineState, topic: str) -> None:
    """Makes the missed rows count as processed, because a rebuild has read them. A step would else count them twice."""
    for id, progress in progress_in(state, topic).items():
        if progress.missed:
            put_position(state, topic, id, replace(progress, missed=(), skipped_to=0))
