"""Writes the results of a pipeline to one database or data lake.

1. Each result has a sequence number, and the sink stores the number of its last result. A result is committed to the
   pipeline's state with its number before it is written, so a number identifies the same row for all instances.
2. The sink writes only if its stored number is the one that the writer expects, so an instance that was replaced cannot
   write the same results again.
3. After an error, it is unknown whether the rows were stored. If they were, the next write raises Conflict.
4. A result that the target rejects becomes a dead letter. The commit that adds the dead letter also replaces the result
   by an empty placeholder. Only after that commit does the target's stored number move past the result.
5. The first result with a value for an existing NOT NULL column starts a new write. Earlier writes omit that column.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime

import pyarrow as pa

from magnetar.client._tooling.values import REASON, REASON_CHARACTERS_MAX, TIME
from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import NULL, type_name
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.first_results import first_numbers
from magnetar.pipelines._state.outbox import PLACEHOLDER, confirm, last_number, set_last_number
from magnetar.pipelines._state.result_columns import ResultColumns, to_table
from magnetar.pipelines._state.sink_tables import TableWatch
from magnetar.pipelines._state.store import PIPELINE, RESET_FROM, RESULTS, PipelineState
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import Conflict, RowsRejected, Sink, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.column_types import marked_as_retyped
from magnetar.pipelines.sinks.contents import Contents, TableMissing, observer

WRITE_BYTES_MAX = 128 << 20
"""Maximum bytes of results in one write.

If this much is pending, a write starts even if the sink's minimum time between writes has not passed.
"""

PENDING_BYTES_MAX = 256 << 20
"""Maximum bytes of results pending for one target. Above this limit, the pipeline stops reading rows."""

RETRY_S = 1.0
PAUSES_MAX = 32
"""The backoff after a failure starts at RETRY_S and doubles up to this multiple.

Frequent retries would waste space, because some data lakes keep the files of failed writes.
"""

REPORT_S = 60.0
"""Minimum interval between reports about an unavailable target."""

SINK = "dead-letter.sink"
"""The property of a dead letter that names the sink that rejected it. Its payload is the result, not the input row."""


def dead_letter_topic(pipeline: Pipeline, target: str) -> str | None:
    """Returns the topic for the results that a sink rejects, or None if such a result stops the run.

    A stored result does not say which step produced it, so every step that writes to the sink must allow dead letters.
    A query with windows always allows them.
    """
    steps = [step for step in pipeline.steps if step.target == target]
    allowed = [step.errors == "dead-letter" or (isinstance(step, SqlStep) and step.every_us) for step in steps]
    return pipeline.dead_letters_of(steps[0].topics[0]) if steps and all(allowed) else None


class SinkWriter:
    """Writes to one sink for the active instance. Everything except the write itself runs between groups of rows.

    Args:
        watch: Notices that the table has lost its results.
        is_ending: Returns whether the pipeline is stopping, in which case an unavailable target is not waited for.
        dead_letters: The topic for results that the target rejects. Without one, such a result stops the run.

    Attributes:
        has: The number of the last result that the target has stored.
        is_unavailable: Whether the last attempt to reach the target failed.
        is_held: Whether no write may start, because a rebuild is about to replace the pending results.
        task: The write in progress.
        rejected: The reason for each result that the target rejected, by number. No write starts until
            `take_dead_letters` was called.
        _rows_max: Limits the size of writes while the writer searches for a row that violates a constraint.
        _counted: The last result number whose size is included in `pending_bytes`.
        _existing: The lowercase names of the columns that the table had when the writer was opened.
        _is_missing: Whether the table does not exist, and no write has started.
        _removed: The result columns that the table lacked then, and that have not been written since.
        _omitted: Those of them that the source has dropped too. They are left out while they have only NULL.
    """

    def __init__(
        self,
        sink: Sink,
        writer: str,
        state: PipelineState,
        columns: ResultColumns,
        report: Callable[[str], None],
        watch: TableWatch,
        is_ending: Callable[[], bool],
        dead_letters: str | None = None,
    ) -> None:
        self.sink, self.dead_letters = sink, dead_letters
        self.rejected: dict[int, str] = {}
        self._rows_max: int | None = None
        self.has = 0
        self.is_unavailable = self.is_held = False
        self.pending_bytes = 0
        self._watch, self._is_ending = watch, is_ending
        self._found = Contents.ROWS
        """What the last attempt to write found in the table."""
        self._writer, self._state, self._columns, self._report = writer, state, columns, report
        self._counted = 0
        self._existing: set[str] = set()
        self._documents: list[str] = []
        self._retyped: list[str] = []
        self._removed: set[str] = set()
        self._omitted: set[str] = set()
        self._is_missing = False
        self.task: asyncio.Task[int] | None = None
        self._wrote_at = time.monotonic()
        self._reported_at = -REPORT_S
        self._pauses = 1

    @property
    def pending(self) -> int:
        """The number of results that the target may not have stored yet."""
        return len(self._rows)

    @property
    def _rows(self) -> Mapping[str, StateRow]:
        return self._state.rows(RESULTS + self.sink.name)

    @property
    def is_filled(self) -> bool:
        """Whether the table existed when the writer was opened, and has received results."""
        return bool(self._existing and self.has)

    @property
    def is_full(self) -> bool:
        return self.pending_bytes > PENDING_BYTES_MAX

    async def open(self, when_unavailable: Callable[[], Awaitable[None]]) -> None:
        """Reads the target's columns and last result number, from which numbering continues. Waits for the target.

        Raises:
            SinkRejected: The target cannot be read, and retrying will not help.
            NeedsRebuild: The table is lost.
        """
        name = self.sink.name
        newest = last_number(self._state, name)
        known = min(map(int, self._rows), default=newest + 1) - 1
        self.has = self._counted = known
        has = await self._read(self.sink.last, when_unavailable)
        if has is None:
            return
        if read_columns := getattr(self.sink, "columns", None):
            if (columns := await self._read(read_columns, when_unavailable)) is None:
                return
            if not columns and not self._rows and (self.is_held or RESET_FROM in self._state.rows(PIPELINE)):
                self._columns.forget(name)
            self._columns.use_table(name, columns)
            self._is_missing = not columns and not has
            self._existing = {column.name.lower() for column in columns}
            self._removed = {one for one in self._columns.types(name) if one.lower() not in self._existing}
        # The table can have a higher result number than the state, if the pipeline wrote to it under another name, such
        # as another path. Continue from the table's number.
        if has > newest:
            set_last_number(self._state, name, has)
        self._watch.expect(max(has, known))
        contents = await self._contents(has, when_unavailable) if max(has, known) else Contents.ROWS
        if not self.is_held:
            self._watch.found(contents)
        if not self.is_held or contents is Contents.ROWS:  # A rebuild cannot correct the rows of a restored table.
            self._watch.check_gap(has, known, contents)
        if has:
            self._columns.fix(name)
        self._note(has)

    async def _contents(self, has: int, when_unavailable: Callable[[], Awaitable[None]] | None = None) -> Contents:
        if (read_contents := getattr(self.sink, "_contents", None)) is None:
            return Contents.ROWS if has else Contents.MISSING
        return await self._read(read_contents, when_unavailable) or Contents.ROWS

    def note_arrivals(self) -> None:
        """Records the outcome of a finished write. Raises SinkRejected."""
        if self.task is not None and self.task.done():
            task, self.task = self.task, None
            self._note(task.result())

    def take_dead_letters(self) -> list[StepResult]:
        """Replaces the rejected results by placeholders, and returns their dead letters.

        The caller must commit the dead letters before it starts the next write.
        """
        if self.task is not None or not self.rejected:
            return []
        letters, now = [], datetime.fromtimestamp(time.time(), UTC).isoformat()
        for number, reason in sorted(self.rejected.items()):
            if (row := self._rows.get(str(number))) is not None:
                shown = reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
                properties = {SINK: self.sink.name, REASON: shown, TIME: now}
                letters.append(StepResult(row.value, row.message_key, row.event_time_us, properties))
                self.pending_bytes -= row.size_bytes - PLACEHOLDER.size_bytes
                self._state.put(RESULTS + self.sink.name, str(number), PLACEHOLDER)
        self.rejected = {}
        self._wrote_at -= self.sink.pause_s  # Write the remaining results without another pause.
        return letters

    def start(self, *, at_once: bool = False) -> bool:
        """Starts a write if one is due and none is in progress. All results must be committed."""
        if self.is_held:
            return False
        newest = last_number(self._state, self.sink.name)
        rows = self._rows
        for number in range(self._counted + 1, newest + 1):
            self.pending_bytes += rows[str(number)].size_bytes
        self._counted = max(self._counted, newest)
        pause_s = 0 if at_once or self.pending_bytes >= WRITE_BYTES_MAX else self.sink.pause_s
        if self._is_missing and not rows:
            return self._start_creating()
        if self.task is not None or self.rejected or not rows or time.monotonic() - self._wrote_at < pause_s:
            return False
        self._wrote_at, self._is_missing = time.monotonic(), False
        self._columns.fix(self.sink.name)
        types, firsts = dict(self._columns.types(self.sink.name)), first_numbers(self._state, self.sink.name)
        self._documents = self._columns.documents(self.sink.name)
        self._retyped = self._columns.retyped(self.sink.name)
        self._omitted = self._removed & self._columns.dropped.get(self.sink.name, set())
        results = self._next_rows()
        self._watch.expect(max(self.has, results[0][0] - 1))
        self.task = asyncio.create_task(self._write(results, types, firsts))
        return True

    def _start_creating(self) -> bool:
        """Starts to create the copy of a mirrored table that has no rows, once the types of all columns are known."""
        types = dict(self._columns.types(self.sink.name))
        is_known = self.sink.name in self._columns.dropped and types and type_name(NULL) not in types.values()
        if not is_known or not getattr(self.sink, "creates_empty", False):
            return False

        async def create() -> int:
            try:
                await asyncio.to_thread(self.sink.write, self._writer, 0, 0, self._table(types, []))
            except (Conflict, SinkRejected, SinkUnavailable) as error:
                self._report(f"the empty table was not created, which the first result will try again: {error}")
            return self.has

        self._is_missing, self._documents = False, self._columns.documents(self.sink.name)
        self.task = asyncio.create_task(create())
        return True

    async def close(self) -> None:
        """Cancels the write in progress. The write may still succeed, so the next instance asks the target."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.wait([self.task])
            if not self.task.cancelled():
                self.task.exception()  # Otherwise asyncio logs the exception as never retrieved.

    def _note(self, has: int) -> None:
        self._watch.stored(has)
        rows = self._rows
        arrived = [number for number in map(int, rows) if number <= has]
        self.pending_bytes -= sum(rows[str(number)].size_bytes for number in arrived if number <= self._counted)
        confirm(self._state, self.sink.name, arrived)
        self.has, self._counted = has, max(self._counted, has)

    def _next_rows(self) -> list[tuple[int, StateRow]]:
        found, size = [], 0
        for number, row in sorted((int(number), row) for number, row in self._rows.items()):
            found.append((number, row))
            size += row.size_bytes
            if size >= WRITE_BYTES_MAX:
                break
        return found

    async def _write(self, results: list[tuple[int, StateRow]], types: dict[str, str], firsts: dict[str, float]) -> int:
        """Writes the results and returns the target's last result number afterwards. Raises SinkRejected.

        Args:
            firsts: The number of the first result that has each column.
        """
        last, has = results[-1][0], self.has
        while has < last:
            start = max(has + 1, results[0][0])
            later = {name: first for name, first in firsts.items() if first > start and name.lower() in self._existing}
            end = min(later.values(), default=last + 1)
            some = [(number, row) for number, row in results if start <= number < end][: self._rows_max]
            written = {name: type for name, type in types.items() if name not in later} or types
            try:
                await self._write_watched(written, has, some)
                self._pauses, self.is_unavailable, has = 1, False, some[-1][0]
                self._rows_max = None if self._rows_max is None or has == last else 2 * len(some)
            except RowsRejected as error:
                self.is_unavailable = False
                if self._note_rejected(error, some):
                    break
            except Conflict:
                found = await self._read(self.sink.last)
                if found is None:
                    break
                if found == has:  # The conflict was with another writer of the same table.
                    await asyncio.sleep(random.uniform(0, RETRY_S))
                elif found < has:
                    self._watch.check_gap(found, has, await self._contents(found))
                has = found
            except SinkUnavailable as error:
                self.is_unavailable = True
                if not await self._wait(error):
                    break
        return has

    async def _write_watched(self, types: dict[str, str], has: int, results: list[tuple[int, StateRow]]) -> None:
        """Makes one attempt to write. Raises NeedsRebuild if the table is lost, or the errors of `_write_once`."""
        self._found = Contents.ROWS
        observer.set(self._observe)  # This affects only the task of this write, whose context the thread inherits.
        try:
            await asyncio.to_thread(self._write_once, types, has, results)
        finally:
            self._watch.found(self._found)
        self._watch.written([row for _, row in results])

    def _observe(self, contents: Contents) -> None:
        self._found = contents
        if self._watch.is_lost(contents):
            raise TableMissing(self.sink.name)

    def _note_rejected(self, error: RowsRejected, results: list[tuple[int, StateRow]]) -> bool:
        """Records which results the target rejected. If that is unknown, halves the next write and returns False."""
        numbers = [number for number, row in results if row != PLACEHOLDER]
        if error.reasons:
            self.rejected = {numbers[index]: reason for index, reason in error.reasons.items()}
        elif len(numbers) == 1:
            self.rejected = {numbers[0]: str(error)}
        else:
            self._rows_max = len(results) // 2
        return bool(self.rejected)

    def _write_once(self, types: dict[str, str], has: int, results: list[tuple[int, StateRow]]) -> None:
        """Makes one attempt to write. Raises RowsRejected only if a smaller write or a dead letter may help."""
        pending = [row for _, row in results if row != PLACEHOLDER]
        deleted = [not row.value for row in pending]
        try:
            rows = self._table(types, [row.value or row.message_key or b"" for row in pending])
            if any(deleted):
                self.sink.write(self._writer, has, results[-1][0], rows, deleted=deleted)
            else:
                self.sink.write(self._writer, has, results[-1][0], rows)
        except SinkRejected as error:  # A restart would fail in the same way, so suggest a remedy.
            is_about_rows = isinstance(error, RowsRejected) and bool(pending)
            # DuckDB rejects some valid changes within one transaction, such as deleting a row and then its parent.
            may_divide = isinstance(error, RowsRejected) and not error.reasons and len(pending) > 1
            if may_divide or (is_about_rows and self.dead_letters is not None):
                raise
            skip = 'set errors="dead-letter" on the steps that write to it, ' if is_about_rows else ""
            skip += "correct the rows of a table at their source and pass --rebuild STEP, " * (
                is_about_rows and bool(self.sink.key)
            )
            raise SinkRejected(
                f"{error}; change the table, {skip}or delete all pending results with --drop '{self.sink.name}'"
            ) from None

    def _table(self, types: dict[str, str], rows: list[bytes]) -> pa.Table:
        try:
            table = to_table(types, rows, marks=hasattr(self.sink, "columns"), documents=self._documents)
        except ValueError as error:
            raise SinkRejected(f"{self.sink.name}: {error}") from None
        omitted = self._omitted & self._removed & types.keys()
        table = table.drop_columns([name for name in omitted if table[name].null_count == len(table)])
        self._removed -= {*table.column_names}
        return marked_as_retyped(table, self._retyped)

    async def _read[T](
        self, read: Callable[[str], T], when_unavailable: Callable[[], Awaitable[None]] | None = None
    ) -> T | None:
        """Calls a method that reads the target. Returns None if the pipeline stops while the target is unavailable."""
        while True:
            try:
                found = await asyncio.to_thread(read, self._writer)
                self.is_unavailable = False
                return found
            except Conflict:
                await asyncio.sleep(random.uniform(0, RETRY_S))
            except SinkUnavailable as error:
                self.is_unavailable = True
                if when_unavailable is not None:
                    await when_unavailable()
                if not await self._wait(error):
                    return None

    async def _wait(self, error: SinkUnavailable) -> bool:
        """Backs off before a retry. Returns False without waiting if the pipeline is stopping."""
        if self._is_ending():
            return False
        if time.monotonic() - self._reported_at >= REPORT_S:
            self._reported_at = time.monotonic()
            self._report(f"waiting for {error}")
        for _ in range(self._pauses):
            if not self._is_ending():
                await asyncio.sleep(RETRY_S)
        self._pauses = min(2 * self._pauses, PAUSES_MAX)
        return True
