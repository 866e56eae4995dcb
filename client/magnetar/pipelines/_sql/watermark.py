"""When the windows of a step close, and which rows are late for them. Pure.

Each shard has a watermark: the newest time among its rows, each counted at most up to its publish time. So a device
with a wrong date closes no window.

1. A window closes when all shards of the step's inputs have reached its limit: its end, and then how late rows may be.
2. A row is late for a window if the watermark of its own shard had reached the limit before it. That depends on the log
   alone. So the same rows are late in whatever order shards arrive.
3. A shard that was read to its end, and had no new row for a while, is not waited for. One with a backlog, or out of
   reach, is: it may hold rows of the window. A row that comes after its window has closed is late, too.
4. While no shard of the stream that is cut into windows is waited for, its time goes on from its newest watermark, as
   fast as the clock. So the last window closes too, and an import of old data that pauses does not jump to today: also
   if other inputs have rows of today. Before its first row, time goes on from the first one around the windows: else
   these would be kept without end.
5. A sealed shard counts until it was read to its end and the shards that continue it are known. These begin with its
   watermark, or with the lowest one if they continue several. Else a window could close between the two.
6. No window closes before its limit has come by this machine's clock. Publish times never fall: after a broker's clock
   was ahead for a moment, those of its shards stand still in the future. Without this rule the window of that time
   would close, and all rows until then would be late.

    marks = StepWatermarks(WindowSize(MINUTE, MINUTE), {"clicks": StreamTime()})
    marks.layout("clicks", {7: ()})                       # shard -> its parents; again whenever that changes
    bounds = marks.rows("clicks", 7, first, last, times, published)
    marks.at_end("clicks", 7, now_s)                      # or behind(), or finished()
    marks.close(marks.reached(now_s))
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate
from operator import sub
from typing import NamedTuple

from magnetar.pipelines._model.event_time import SECOND_US, StreamTime, WindowSize

NEVER = -(1 << 62)
"""Before all times."""

WITHOUT_ROWS = NEVER + 1
"""Watermark of a shard that continues one without rows, which may be deleted by the next start. Then the watermark of
another parent alone would decide, and rows would be late that were not before. So this one is stored."""

IDLE_S_MIN = 10.0
"""By then a broker that was replaced without noticing has lost its session. Until then it may report an end at which
the new owner has more rows."""


class NeededRow(NamedTuple):
    """From where a shard is read again after a restart. watermark: of the shard, before this row."""

    offset: int
    watermark: int


class ShardTime:
    """What a step knows about a shard.

    parents    the shards that it continues
    watermark  the newest time among its rows
    next       offset behind the last row
    end_since  when it was seen to have no more rows; None: it has a backlog, or is out of reach
    finished   it is sealed, and was read to its end
    _open      ends of open windows, ascending, each with the first row that only windows up to there have
    """

    def __init__(self, parents: Sequence[int]) -> None:
        self.parents = tuple(parents)
        self.watermark = NEVER
        self.next = 0
        self.end_since: float | None = None
        self.finished = False
        self._open: deque[tuple[int, NeededRow]] = deque()

    @property
    def needed(self) -> NeededRow:
        """The first row that an open window has; else the next one."""
        return self._open[0][1] if self._open else NeededRow(self.next, self.watermark)

    def hold(self, last_end: int, row: NeededRow) -> None:
        """Windows up to this end have rows from this one on. Earlier rows that are needed for as long cover it."""
        if not self._open or self._open[-1][0] < last_end:
            self._open.append((last_end, row))

    def close(self, end_us: int) -> None:
        """Windows up to this end have closed."""
        while self._open and self._open[0][0] <= end_us:
            self._open.popleft()

    def is_idle(self, now_s: float, late_us: int) -> bool:
        """It is not waited for."""
        if self.end_since is None or self.finished:
            return False
        return now_s - self.end_since >= max(IDLE_S_MIN, late_us / SECOND_US)


class StepWatermarks:
    """The watermarks of a step with windows. `closed_us`: the end of its last closed window; it never falls."""

    def __init__(self, size: WindowSize, inputs: Mapping[str, StreamTime], closed_us: int = NEVER) -> None:
        self.size = size
        self.inputs = inputs
        self.closed_us = closed_us
        self._begin_us = NEVER if size.closed_before(closed_us) == closed_us else closed_us
        """Windows had another length before. The first new one is shorter: an earlier one had the rows until then."""
        self._newest = NEVER
        """Watermark of the stream that is cut into windows."""
        self._around, self._around_since = NEVER, 0.0
        """The first time in a stream around them, and since when the one that is cut has been silent beside it."""
        self._shards: dict[str, dict[int, ShardTime]] = {stream: {} for stream in inputs}
        self.clock_us = -NEVER
        """The time by this machine's clock. Until it is set, it holds back no window."""

    # --- shards ---

    def layout(self, stream: str, parents: Mapping[int, Sequence[int]]) -> None:
        """The stream has these shards, sealed ones included; of each its parents, which may be deleted."""
        known = self._shards[stream]
        self._shards[stream] = {shard: known.get(shard) or ShardTime(above) for shard, above in parents.items()}
        self._begin_children(self._shards[stream])

    def resume(self, stream: str, shard: int, row: NeededRow) -> None:
        """After a restart the shard is read again from this row on."""
        known = self._shards[stream][shard]
        known.next, known.watermark = row
        if row.watermark > WITHOUT_ROWS:
            self._see(stream, row.watermark, row.watermark)

    def at_end(self, stream: str, shard: int, now_s: float) -> None:
        """All its rows came here. More may follow."""
        known = self._shards[stream][shard]
        if known.end_since is None:
            known.end_since = now_s

    def behind(self, stream: str, shard: int) -> None:
        """It has a backlog, or is out of reach."""
        self._shards[stream][shard].end_since = None

    def finished(self, stream: str, shard: int) -> None:
        """It is sealed, and all its rows came here. Those of the shards that continue it follow."""
        self._shards[stream][shard].finished = True
        self._begin_children(self._shards[stream])

    def _begin_children(self, shards: Mapping[int, ShardTime]) -> None:
        """Shards that begin have the lowest watermark of those that they continue. Parents come first."""
        waiting = {
            id: above
            for id, shard in shards.items()
            if shard.watermark == NEVER and (above := [parent for parent in shard.parents if parent in shards])
        }
        while ready := [
            id for id, above in waiting.items() if all(shards[one].finished and one not in waiting for one in above)
        ]:
            for id in ready:
                lowest = min(shards[parent].watermark for parent in waiting.pop(id))
                shards[id].watermark = max(WITHOUT_ROWS, lowest)

    def _counting(self, shards: Mapping[int, ShardTime]) -> list[ShardTime]:
        """The shards that may have rows to come, and whose ancestors have none.

        A finished shard counts until all that continue it have begun: one of them may also continue another shard,
        and begin later, with the watermark of this one.
        """
        continued = {parent for shard in shards.values() for parent in shard.parents}
        continued -= {parent for shard in shards.values() if not _begins(shard, shards) for parent in shard.parents}
        return [
            shard for id, shard in shards.items() if _begins(shard, shards) and not (shard.finished and id in continued)
        ]

    # --- rows ---

    def came(self, stream: str, last: Mapping[int, int]) -> None:
        """Rows up to these offsets, by shard. No start needs those that `rows` does not get: they fit no window."""
        for shard, offset in last.items():
            known = self._shards[stream][shard]
            known.next = max(known.next, offset + 1)

    def rows(
        self, stream: str, shard: int, first: int, last: int, times: Sequence[int], published: Sequence[int]
    ) -> list[int | None]:
        """Rows of a shard, in its order: offsets of the first and the last, the time and the publish time of each.

        Returns for each row: it belongs to those of its windows that end later than this. None: to none of them, since
        it is late for all.
        """
        known, time = self._shards[stream][shard], self.inputs[stream]
        needed = NeededRow(first, known.watermark)
        *before, known.watermark = accumulate(map(min, times, published), max, initial=known.watermark)
        known.next, known.end_since = max(known.next, last + 1), None
        self._see(stream, min(times[0], published[0]), known.watermark)
        if not time.versions:  # Those are in the state.
            known.hold(self.size.last_end(max(times) + time.around_us), needed)
        return self._bounds(time, times, before)

    def _see(self, stream: str, first: int, watermark: int) -> None:
        if self.inputs[stream].is_cut:
            self._newest = max(self._newest, watermark)
        elif self._around == NEVER and not self.inputs[stream].versions:
            self._around = first

    def _bounds(self, time: StreamTime, times: Sequence[int], before: Sequence[int]) -> list[int | None]:
        around, delay, closed = time.around_us, time.delay_us, self.closed_us
        first, begin = min(times), self._begin_us if time.is_cut else NEVER
        if time.versions or (
            max(map(sub, before, times)) <= time.late_us
            and first >= begin
            and closed < self.size.first_end(first - around)
        ):
            return [closed] * len(times)  # The usual case: no row is late.
        bounds = [max(watermark - delay, closed) for watermark in before]
        ends = [self.size.last_end(one + around) if one >= begin else NEVER for one in times]
        return [bound if bound < end else None for bound, end in zip(bounds, ends, strict=True)]

    def needed(self, stream: str) -> dict[int, NeededRow]:
        """From where each shard has to be read again after a restart."""
        return {id: shard.needed for id, shard in self._shards[stream].items()}

    def is_done(self, stream: str, shard: int) -> bool:
        """It is finished, and no open window has rows of it."""
        known = self._shards[stream][shard]
        return known.finished and known.needed.offset >= known.next

    @property
    def has_open_windows(self) -> bool:
        """Whether streams have rows in windows that have not closed."""
        streams = [shards for stream, shards in self._shards.items() if not self.inputs[stream].versions]
        return any(shard.needed.offset < shard.next for shards in streams for shard in shards.values())

    # --- windows ---

    @property
    def ahead_us(self) -> int:
        """How far the rows are ahead of this machine's clock."""
        return max(0, self._newest - self.clock_us)

    def reached(self, now_s: float) -> int:
        """Windows that end up to here can close. now_s: of a monotonic clock."""
        slowest = max(time.delay_us for time in self.inputs.values())
        waited = [self.clock_us - slowest]
        is_silent, idle_since = True, 0.0
        for stream, shards in self._shards.items():
            counting, time = self._counting(shards), self.inputs[stream]
            if not counting:
                return self.closed_us
            for shard in counting:
                is_idle = shard.is_idle(now_s, time.late_us)
                if not is_idle:
                    waited.append(shard.watermark - time.delay_us)
                if time.is_cut:
                    is_silent, idle_since = is_silent and is_idle, max(idle_since, shard.end_since or 0.0)
        if is_silent:
            newest = self._newest
            if newest == NEVER and self._around != NEVER:
                self._around_since = self._around_since or now_s
                newest, idle_since = self._around, self._around_since
            waited.append(newest + int((now_s - idle_since) * SECOND_US) - slowest)
        limit = min(waited)
        return max(self.closed_us, self.size.closed_before(limit))

    def close(self, end_us: int) -> None:
        """All windows up to this end have closed."""
        self.closed_us = max(self.closed_us, end_us)
        for shards in self._shards.values():
            for shard in shards.values():
                shard.close(end_us)


def _begins(shard: ShardTime, shards: Mapping[int, ShardTime]) -> bool:
    """All shards that it continues have finished."""
    return all(shards[parent].finished for parent in shard.parents if parent in shards)
