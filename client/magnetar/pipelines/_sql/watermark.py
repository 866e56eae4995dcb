"""Decides when the windows of a step close, and which rows are late for them.

Each shard has a watermark: the newest event time among its rows, with each time capped at the row's publish time. A
device with a wrong date therefore cannot close a window. The windowed stream is the input that is divided into windows.
The query can join it with *surrounding* streams, whose rows it sees from shortly before to shortly after each window.

1. A window closes when all shards of the step's inputs have reached its limit, which is the window's end plus the
   allowed lateness.
2. A row is late for a window if the watermark of the row's own shard had reached the limit before that row. This
   depends only on the log, so the same rows are late in whatever order the shards are delivered.
3. The step does not wait for an idle shard, which has been read to its end and has had no new row for a while. It does
   wait for a shard that has a backlog or is unreachable, because that shard may hold rows of the window. A row that
   arrives after its window has closed is also late.
4. While all shards of the windowed stream are idle, its time advances from its newest watermark at the speed of the
   clock. The last window therefore closes too, and a paused import of old data does not jump to the present, even if
   other inputs have current rows. Before the windowed stream's first row, time advances from the first row of the
   surrounding streams, whose rows would otherwise be kept forever.
5. The step waits for a sealed shard (one that was split or merged) until it has been read to its end and its child
   shards are known. A child starts with its parent's watermark, or with the lowest watermark if it has several parents.
   Otherwise, a window could close after the parent's last row and before the child's first row.
6. No window closes before this machine's clock has reached its limit. This guards against a broker whose clock was
   briefly ahead. Publish times never decrease, so the publish times of that broker's shards stay at a point in the
   future. Without this rule, the windows up to that point could close, and all rows that arrive before that point is
   really reached would be late.
7. A row without a value in its time column gets the time of its message, which says nothing about the event times of
   the other rows. Such a row therefore neither advances the watermark nor keeps its shard from being idle. If its time
   is more than a day ahead of the watermark, as in an import of old rows, no window accepts it.
8. A run with `wait=False` ends before any shard has been silent long enough for rule 3. At the end of such a run, a
   shard therefore counts as idle if its last row was published long enough ago. An idle shard is assumed to have the
   newest watermark of its stream. Rule 4 does not apply. The next run may continue an import of old rows, and advancing
   the time would make those rows late.
9. Rule 2 does not apply to the results of earlier steps, which mix the rows of their shards. Windows behind such steps
   close only up to `settled_us` (see `_runtime/chains/catching_up.py`).

Example:
    marks = StepWatermarks(WindowSize(MINUTE, MINUTE), {"clicks": StreamTime()})
    marks.layout("clicks", {7: ()})  # The parents of each shard. Call again whenever they change.
    bounds = marks.rows("clicks", 7, first, last, times, published)
    marks.at_end("clicks", 7, now_s)  # Or behind(), or finished().
    marks.close(marks.reached(now_s))

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate
from operator import sub

from magnetar.pipelines._model.event_time import AHEAD_US_MAX, SECOND_US, StreamTime, WindowSize
from magnetar.pipelines._state.windows import NeededRow

NEVER = -(1 << 62)
"""A time that is earlier than every real time."""

WITHOUT_ROWS = NEVER + 1
"""The watermark of a shard that has a parent without rows. It is just above NEVER, so that it is stored.

The parent may be deleted before the next run. If nothing were stored, the shard would then inherit the watermark of its
other parent, and rows would be late that were not late before.
"""

IDLE_S_MIN = 10.0
"""Minimum time before a shard counts as idle.

A broker that has lost a shard without noticing may report an outdated end offset, which makes the shard look idle.
Within this time, such a broker notices that its registration has expired.
"""


class ShardTime:
    """What a step knows about a shard.

    Attributes:
        parents: The parent shards.
        watermark: The newest time among the shard's rows.
        next: The offset after the last row.
        end_since: When the shard was seen to have no more rows, or None if it has a backlog or is unreachable.
        finished: Whether the shard is sealed and has been read to its end.
        published_us: The publish time of the last row that this run has read.
        follows: The watermark that windows assume for the shard if it is idle at the end of a run.
        _open: The ends of open windows in ascending order, each with the first row that is needed only by windows up to
            that end.
    """

    def __init__(self, parents: Sequence[int]) -> None:
        self.parents = tuple(parents)
        self.watermark = NEVER
        self.next = 0
        self.end_since: float | None = None
        self.finished = False
        self.published_us = self.follows = NEVER
        self._open: deque[tuple[int, NeededRow]] = deque()

    @property
    def needed(self) -> NeededRow:
        """The first row that an open window contains, or the next row if there is none."""
        return self._open[0][1] if self._open else NeededRow(self.next, self.watermark)

    def hold(self, last_end: int, row: NeededRow) -> None:
        """Records that windows up to `last_end` need this row, unless an earlier row is held at least as long."""
        if not self._open or self._open[-1][0] < last_end:
            self._open.append((last_end, row))

    def close(self, end_us: int) -> None:
        """Releases the rows held for windows up to this end, which have closed."""
        while self._open and self._open[0][0] <= end_us:
            self._open.popleft()

    def is_idle(self, now_s: float, late_us: int) -> bool:
        """Returns whether the shard is idle, in which case windows do not wait for it."""
        if self.end_since is None or self.finished:
            return False
        return now_s - self.end_since >= max(IDLE_S_MIN, late_us / SECOND_US)


class StepWatermarks:
    """The watermarks of a windowed step. `closed_us` is the end of its last closed window and never decreases."""

    def __init__(self, size: WindowSize, inputs: Mapping[str, StreamTime], closed_us: int = NEVER) -> None:
        self.size = size
        self.inputs = inputs
        self.closed_us = closed_us
        self._begin_us = NEVER if size.closed_before(closed_us) == closed_us else closed_us
        """The time before which rows do not count, or NEVER.

        This is set if the window length has changed since the last run. The first new window is shortened, because a
        window of the old length has already covered the earlier rows.
        """
        self._newest = NEVER
        """The watermark of the windowed stream."""
        self._around, self._around_since = NEVER, 0.0
        """The first time of a row that does not advance `_newest`, and since when the windowed stream has been idle.

        Rule 4 uses them while the windowed stream has had no row.
        """
        self._first_published_us = -NEVER
        """The oldest publish time that this run has read. A shard without rows has been idle since then."""
        self._shards: dict[str, dict[int, ShardTime]] = {stream: {} for stream in inputs}
        self.clock_us = -NEVER
        """The time on this machine's clock. Until it is set, it delays no window."""
        self.settled_us = -NEVER

    # --- shards ---

    def layout(self, stream: str, parents: Mapping[int, Sequence[int]]) -> None:
        """Sets the shards of a stream, including sealed shards, each with its parents, which may have been deleted."""
        known = self._shards[stream]
        self._shards[stream] = {shard: known.get(shard) or ShardTime(above) for shard, above in parents.items()}
        self._begin_children(self._shards[stream])

    def resume(self, stream: str, shard: int, row: NeededRow) -> None:
        """Resumes a shard after a restart. The shard is read again starting at this row."""
        known = self._shards[stream][shard]
        known.next, known.watermark = row
        if row.watermark > WITHOUT_ROWS:
            self._see(stream, row.watermark, row.watermark)

    def at_end(self, stream: str, shard: int, now_s: float) -> None:
        """Records that all current rows of a shard have been received. More may follow."""
        known = self._shards[stream][shard]
        if known.end_since is None:
            known.end_since = now_s

    def behind(self, stream: str, shard: int) -> None:
        """Records that a shard has a backlog or is unreachable."""
        self._shards[stream][shard].end_since = None

    def finished(self, stream: str, shard: int) -> None:
        """Records that a shard is sealed and fully received. The rows of its children follow."""
        self._shards[stream][shard].finished = True
        self._begin_children(self._shards[stream])

    def input_ended(self, stream: str, shard: int) -> None:
        """Records that the run ends, and that a shard had no more rows at the time `clock_us`."""
        known = self._shards[stream][shard]
        since_us = self._first_published_us if known.published_us == NEVER else known.published_us
        is_idle = self.clock_us - since_us >= max(IDLE_S_MIN * SECOND_US, self.inputs[stream].late_us)
        if is_idle and known.end_since is not None:
            known.follows = max(one.watermark for one in self._shards[stream].values())

    def _begin_children(self, shards: Mapping[int, ShardTime]) -> None:
        """Gives each shard that starts the lowest watermark of its parents. Parents are handled before children."""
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
        """Returns the shards that may still deliver rows and whose ancestors have finished.

        A finished shard counts until all its children have started. A child with a second parent starts only when that
        parent has finished too, and may then inherit this shard's watermark.
        """
        continued = {parent for shard in shards.values() for parent in shard.parents}
        continued -= {parent for shard in shards.values() if not _begins(shard, shards) for parent in shard.parents}
        return [
            shard for id, shard in shards.items() if _begins(shard, shards) and not (shard.finished and id in continued)
        ]

    # --- rows ---

    def mark_received(self, stream: str, last: Mapping[int, int]) -> None:
        """Records that rows were received up to these offsets, by shard.

        Rows that are not passed to `rows` fit no window, so no later run needs them.
        """
        for shard, offset in last.items():
            known = self._shards[stream][shard]
            known.next = max(known.next, offset + 1)

    def pass_over(self, stream: str, shard: int, offsets: range) -> bool:
        """Continues after offsets that have no rows, if the next offset is among them. Returns whether it is."""
        known = self._shards[stream].get(shard)
        if known is None or known.next not in offsets:
            return False
        known.next = offsets.stop
        return True

    def rows(
        self, stream: str, shard: int, first: int, last: int, times: Sequence[int], published: Sequence[int]
    ) -> list[int | None]:
        """Advances a shard's watermark with its next rows, in order.

        Args:
            first: The offset of the first row.
            last: The offset of the last row.
            times: The event time of each row.
            published: The publish time of each row, or NEVER for a row without a value in its time column.

        Returns:
            A bound for each row: the row counts only in those of its windows that end after the bound. The bound is
            None if no window accepts the row.
        """
        known, time = self._shards[stream][shard], self.inputs[stream]
        needed = NeededRow(first, known.watermark)
        *before, known.watermark = accumulate(map(min, times, published), max, initial=known.watermark)
        known.next = max(known.next, last + 1)
        bounds = self._bounds(time, times, before)
        if (timed := next((at for at, one in enumerate(published) if one != NEVER), None)) is not None:
            known.end_since, known.published_us = None, max(published)
            self._first_published_us = min(self._first_published_us, published[timed])
            self._see(stream, min(times[timed], published[timed]), known.watermark)
        if time.versions:  # Table versions are kept in the state, so no row has to be read again after a restart.
            return bounds
        if NEVER in published:
            self._around = times[0] if self._around == NEVER else self._around
            for at, watermark in enumerate(before):
                if published[at] == NEVER and WITHOUT_ROWS < watermark < times[at] - AHEAD_US_MAX:
                    bounds[at] = None
            times = [one for one, bound in zip(times, bounds, strict=True) if bound is not None]
        if times and not time.is_stored:
            known.hold(self.size.last_end(max(times) + time.around_us), needed)
        return bounds

    def _see(self, stream: str, first: int, watermark: int) -> None:
        if self.inputs[stream].is_windowed:
            self._newest = max(self._newest, watermark)
        elif self._around == NEVER and not self.inputs[stream].versions:
            self._around = first

    def _bounds(self, time: StreamTime, times: Sequence[int], before: Sequence[int]) -> list[int | None]:
        around, delay, closed = time.around_us, time.delay_us, self.closed_us
        first, begin = min(times), self._begin_us if time.is_windowed else NEVER
        if time.versions or (
            max(map(sub, before, times)) <= time.late_us
            and first >= begin
            and closed < self.size.first_end(first - around)
        ):
            return [closed] * len(times)  # The usual case: no row is late.
        bounds = [closed if time.is_mixed else max(watermark - delay, closed) for watermark in before]
        ends = [self.size.last_end(one + around) if one >= begin else NEVER for one in times]
        return [bound if bound < end else None for bound, end in zip(bounds, ends, strict=True)]

    def needed(self, stream: str) -> dict[int, NeededRow]:
        """Returns the row from which each shard must be read again after a restart."""
        return {id: shard.needed for id, shard in self._shards[stream].items()}

    def holds_rows(self, stream: str, shard: int) -> bool:
        """Returns whether an open window contains rows of the shard."""
        known = self._shards[stream][shard]
        return known.needed.offset < known.next

    def is_done(self, stream: str, shard: int) -> bool:
        """Returns whether the shard is finished and no open window contains its rows."""
        return self._shards[stream][shard].finished and not self.holds_rows(stream, shard)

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
        """Returns the time up to which windows can close. `now_s` is from a monotonic clock."""
        return max(self.closed_us, min(self.due(now_s), self.settled_us))

    def has_idle_shard(self, now_s: float) -> bool:
        shards = ((stream, shard) for stream, some in self._shards.items() for shard in self._counting(some))
        return any(shard.is_idle(now_s, self.inputs[stream].late_us) for stream, shard in shards)

    def due(self, now_s: float) -> int:
        """Like `reached`, but without waiting for earlier steps."""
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
                    waited.append(max(shard.watermark, shard.follows) - time.delay_us)
                if time.is_windowed:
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
        """Records that all windows up to this end have closed."""
        self.closed_us = max(self.closed_us, end_us)
        for shards in self._shards.values():
            for shard in shards.values():
                shard.close(end_us)


def _begins(shard: ShardTime, shards: Mapping[int, ShardTime]) -> bool:
    """Returns whether all parents of the shard have finished."""
    return all(shards[parent].finished for parent in shard.parents if parent in shards)
