"""The form in which the log returns and caches what it has read: consecutive entries, as columns.

A span has a *row* for each batch, and one for each range of offsets without a batch, whose messages were compacted
away, aborted or lost. Readers that must be fast work on ranges of rows. All others iterate over the span, which creates
a `StoredEntry` for each entry on demand.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, count, groupby
from operator import attrgetter, itemgetter
from typing import NamedTuple, overload

from magnetar.managed_log.segments.gaps import CompactedEntry, TaggedEntry, gaps_in, stored_entries
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.wire import envelope
from magnetar.wire.entry import EntryBatch, EntryKind, MalformedEntry, split_entries

SMALL_BYTES_MAX = 32 << 10
SMALL_MESSAGES_MAX = 16
"""The limits of a batch that shares a slice with others. For a larger one, an object of its own costs little."""
SLICE_BYTES_MAX = 256 << 10
SLICE_ROWS_MAX = 512


class Note(NamedTuple):
    """What a row has besides its offsets, its time and its batch. Nearly all rows share one of two notes."""

    begins_entry: bool
    kind: type[StoredEntry] = StoredEntry
    selection: bytes = b""
    present: bytes = b""
    tag: bytes = b""


_FIRST, _FURTHER = Note(True), Note(False)
_BEGINS_ENTRY = attrgetter("begins_entry")
_KIND = attrgetter("kind")
_ENTRY_KIND = itemgetter(slice(envelope.HEADER_SIZE, envelope.HEADER_SIZE + 1))
_MESSAGES = bytes([EntryKind.MESSAGES])


class Span(Sequence[StoredEntry]):
    """Consecutive entries of a log. A span is never changed, so the cache and all readers can share it.

    Attributes:
        bounds: Row i covers the offsets from `bounds[i]` up to `bounds[i + 1]`.
        batches: The batch of each row, or empty bytes if it has none.
        times: The publish time of each row in microseconds.
    """

    __slots__ = ("_totals", "batches", "bounds", "notes", "size_bytes", "times")

    def __init__(self, bounds: list[int], batches: list[bytes | memoryview], times: list[int], notes: list[Note]):
        self.bounds = bounds
        self.batches = batches
        self.times = times
        self.notes = notes
        self.size_bytes = sum(map(len, batches))
        self._totals: list[int] | None = None

    @classmethod
    def parse(cls, envelopes: Iterable[bytes]) -> Span:
        """Returns the span of consecutive, verified ledger entries. Raises MalformedEntry."""
        parts = []
        for kind, some in groupby(envelopes, _ENTRY_KIND):
            if kind != _MESSAGES:
                parts.append(cls.of(chain.from_iterable(map(stored_entries, envelope.payloads(some)))))
                continue
            bounds, batches, times, first_rows, selections = split_entries(some, envelope.HEADER_SIZE)
            notes = [_FURTHER] * len(batches)
            for row in first_rows:
                notes[row] = _FIRST
            for row, selection in selections.items():
                notes[row] = notes[row]._replace(selection=selection)
            parts.append(cls(bounds, batches, times, notes))
        return EMPTY.followed_by(parts)

    @classmethod
    def of(cls, entries: Iterable[StoredEntry]) -> Span:
        """Returns the span of these entries. Raises MalformedEntry unless they are consecutive."""
        span = cls([], [], [], [])
        for entry in entries:
            span._append(entry)
        return span if span.batches else EMPTY

    def _append(self, entry: StoredEntry) -> None:
        bounds, kind, time_us, begins = self.bounds, type(entry), entry.publish_time_us, True
        if not bounds:
            bounds.append(entry.first_offset)
        elif bounds[-1] != entry.first_offset:
            raise _not_consecutive(bounds[-1], entry.first_offset)
        for at, (first_offset, messages, batch, selection, present) in enumerate(entry.batches):
            if bounds[-1] < first_offset:
                self._append_row(first_offset, b"", time_us, Note(begins, kind))
                begins = False
            if kind is StoredEntry and not selection and not present:
                note = _FIRST if begins else _FURTHER
            else:
                note = Note(begins, kind, selection, present, entry.tags[at] if isinstance(entry, TaggedEntry) else b"")
            self._append_row(first_offset + messages, batch, time_us, note)
            begins = False
        if bounds[-1] < entry.end_offset:
            self._append_row(entry.end_offset, b"", time_us, Note(begins, kind))

    def _append_row(self, end_offset: int, batch: bytes | memoryview, time_us: int, note: Note) -> None:
        self.bounds.append(end_offset)
        self.batches.append(batch)
        self.times.append(time_us)
        self.notes.append(note)
        self.size_bytes += len(batch)

    def followed_by(self, others: Iterable[Span]) -> Span:
        """Returns one span with the entries of all. Raises MalformedEntry unless they are consecutive."""
        spans = [span for span in (self, *others) if span.batches]
        if len(spans) < 2:
            return spans[0] if spans else EMPTY
        joined = Span([spans[0].first_offset], [], [], [])
        for span in spans:
            if (end_offset := joined.bounds.pop()) != span.bounds[0]:
                raise _not_consecutive(end_offset, span.bounds[0])
            joined.bounds += span.bounds
            joined.batches += span.batches
            joined.times += span.times
            joined.notes += span.notes
            joined.size_bytes += span.size_bytes
        return joined

    # --- as columns ---

    @property
    def first_offset(self) -> int:
        return self.bounds[0]

    @property
    def end_offset(self) -> int:
        return self.bounds[-1]

    @property
    def totals(self) -> list[int]:
        """The size of all batches before each row, followed by the size of all."""
        if self._totals is None:
            self._totals = list(accumulate(map(len, self.batches), initial=0))
        return self._totals

    @property
    def begins_with_loss(self) -> bool:
        """Whether the first row stands for messages that no bookie has."""
        return not self.batches[0] and self.notes[0].kind is not CompactedEntry

    def gaps(self) -> list[tuple[int, int]]:
        """Returns the ascending, half-open ranges of the offsets whose messages were compacted away or aborted."""
        return gaps_in(self) if CompactedEntry in map(_KIND, self.notes) else []

    def row_at(self, offset: int) -> int:
        """Returns the first row that ends after the offset, or the number of rows if none does."""
        return bisect_right(self.bounds, offset, 1) - 1

    def batch(self, row: int) -> EntryBatch:
        first_offset, note = self.bounds[row], self.notes[row]
        messages = self.bounds[row + 1] - first_offset
        return EntryBatch(first_offset, messages, self.batches[row], note.selection, note.present)

    def part(self, offset: int, max_bytes: float = float("inf")) -> Span:
        """Returns the entries from the one that holds the offset, until `max_bytes` is reached, and at least one."""
        notes, start, rows = self.notes, self.row_at(offset), len(self.notes)
        if start == rows:
            return EMPTY
        if rows == 1 or (not start and self.size_bytes < max_bytes):
            return self
        while not notes[start].begins_entry:
            start -= 1
        stop = bisect_left(self.totals, self.totals[start] + max_bytes, start + 1, rows)
        while stop < rows and not notes[stop].begins_entry:
            stop += 1
        if stop - start == rows:
            return self
        return Span(self.bounds[start : stop + 1], self.batches[start:stop], self.times[start:stop], notes[start:stop])

    def slices(self, start: int = 0) -> list[range]:
        """Divides the rows from `start` on into ranges that have either several small, whole batches, or one row."""
        bounds, rows = self.bounds, len(self.batches)
        if rows - start == 1:
            return [range(start, rows)]
        alone = [
            row
            for row, batch, note in zip(count(start), self.batches[start:], self.notes[start:])
            if not 0 < len(batch) <= SMALL_BYTES_MAX
            or bounds[row + 1] - bounds[row] > SMALL_MESSAGES_MAX
            or (note is not _FIRST and note is not _FURTHER and (note.selection or note.present))
        ]
        found, totals = [], self.totals
        for row in (*alone, rows):
            while start < row:
                fitting = bisect_right(totals, totals[start] + SLICE_BYTES_MAX, start + 2) - 1
                found.append(range(start, start := min(row, start + SLICE_ROWS_MAX, fitting)))
            if row < rows:
                found.append(range(row, start := row + 1))
        return found

    # --- as entries ---

    def __bool__(self) -> bool:
        return bool(self.batches)

    def __len__(self) -> int:
        return sum(map(_BEGINS_ENTRY, self.notes))

    def __iter__(self) -> Iterator[StoredEntry]:
        notes, start = self.notes, 0
        for stop in range(1, len(notes) + 1):
            if stop == len(notes) or notes[stop].begins_entry:
                yield self._entry(start, stop)
                start = stop

    @overload
    def __getitem__(self, at: int) -> StoredEntry: ...

    @overload
    def __getitem__(self, at: slice) -> list[StoredEntry]: ...

    def __getitem__(self, at: int | slice) -> StoredEntry | list[StoredEntry]:
        if self.batches and at in (0, -1):
            return next(iter(self.part(self.end_offset - 1) if at else self))
        return list(self)[at]

    def __repr__(self) -> str:
        return f"Span({self.first_offset}..{self.end_offset}, {len(self.batches)} rows)"

    def _entry(self, start: int, stop: int) -> StoredEntry:
        rows = [row for row in range(start, stop) if self.batches[row]]
        fields = self.bounds[start], self.bounds[stop], self.times[start], list(map(self.batch, rows))
        if (kind := self.notes[start].kind) is TaggedEntry:
            return TaggedEntry(*fields, [self.notes[row].tag for row in rows])
        return kind(*fields)


EMPTY = Span([0], [], [], [])


def _not_consecutive(end_offset: int, first_offset: int) -> MalformedEntry:
    return MalformedEntry(f"an entry does not follow the one before (end=`{end_offset}` next=`{first_offset}`)")
