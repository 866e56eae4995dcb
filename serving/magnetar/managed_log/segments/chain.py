"""The chain of a shard's segments: finds a segment by offset or time, and decides when to roll and what to trim.

Rules:

1. The segments of a shard are contiguous and do not overlap. Every closed segment holds messages. Only the last segment
   may be open, and it may be empty.
2. The shard record lists the newest segments. Older segments are listed in *pages*, which are separate metadata records
   to which nothing is appended. A page is created whenever the shard record lists SEGMENTS_PER_PAGE closed segments
   before its last two. The last two segments stay in the shard record, and at least one of them is closed, so the end
   of the log can be determined without reading a page.
3. The chain begins at the record's `start_offset`, which is the first offset of the oldest segment. If there is no
   segment, this is also the end of the log. Segments that are only in the object store are not part of the chain, so
   the log may begin before the chain does.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from magnetar.metadata.model.records import Segment, ShardRecord, TimestampBounds

SEGMENTS_PER_PAGE = 256
TRIM_SEGMENTS_MAX = 16
"""The maximum number of segments that one transaction unlinks."""

PAGES_CACHED_MAX = 8
SEGMENT_BYTES_CEILING = 2 << 30
RETAINED_PARTS = 256
"""The segment size grows with the log, so that a long log has about this many segments."""

Pages = tuple[tuple[int, tuple[Segment, ...]], ...]


@dataclass(frozen=True, slots=True)
class PageNeeded:
    """Indicates that a lookup needs a page that is not loaded. Read the page, call `add_page` and repeat the lookup."""

    page: int


class Chain:
    """The segments that the shard record lists, together with the pages that have been loaded.

    Attributes:
        open_first_time_us: The publish time of the open segment's first entry, or 0 if it has no entry.
    """

    def __init__(self, record: ShardRecord) -> None:
        self._record = record
        self.log_start = record.log_start
        self._pages: OrderedDict[int, tuple[Segment, ...]] = OrderedDict()
        self._page_heads: dict[int, Segment] = {}
        self._page_bytes: dict[int, int] = {}
        self.open_first_time_us = 0

    def update(self, record: ShardRecord) -> None:
        """Adopts a changed record and forgets the pages that it no longer refers to, or that may have changed."""
        rewrites, self._record, self.log_start = self.rewrites, record, record.log_start
        kept = range(0) if rewrites != self.rewrites else range(record.first_page, record.first_page + record.pages)
        for page in [page for page in self._page_heads if page not in kept]:
            self.drop_page(page)

    def add_page(self, page: int, segments: tuple[Segment, ...]) -> None:
        """Caches a page, which may have been read before its oldest segments were trimmed."""
        if not (segments := untrimmed(segments, self.start_offset)):
            return
        self._page_heads[page] = segments[0]
        self._page_bytes[page] = sum(segment.bytes for segment in segments)
        self._pages[page] = segments
        self._pages.move_to_end(page)
        if len(self._pages) > PAGES_CACHED_MAX:
            self._pages.popitem(last=False)

    def drop_page(self, page: int) -> None:
        """Forgets a page that trimming has changed."""
        self._page_heads.pop(page, None)
        self._page_bytes.pop(page, None)
        self._pages.pop(page, None)

    @property
    def start_offset(self) -> int:
        return self._record.start_offset

    @property
    def rewrites(self) -> int:
        """The number of times that compaction or merging has replaced segments."""
        return self._record.compaction.rewrites + self._record.compaction.merges

    def segment_at(self, offset: int) -> Segment | PageNeeded | None:
        """Returns the segment that holds the offset, which must not be beyond the end. Returns None below the start."""
        return self._last_where(lambda segment: segment.first_offset <= offset)

    def listed_at(self, offset: int) -> Segment | None:
        """Like `segment_at`, but returns the oldest segment in the record if the offset is in a page.

        Returns None if the record lists no segment.
        """
        segments = self._record.segments
        at = bisect_right(segments, offset, key=lambda segment: segment.first_offset)
        return segments[max(0, at - 1)] if segments else None

    def segment_before(self, time_us: int) -> Segment | PageNeeded | None:
        """Returns the last segment that begins before the time.

        The first message published at or after that time is in this segment or directly follows it.
        """
        return self._last_where(lambda segment: 0 < self.first_time_us(segment) < time_us)

    def oldest(self) -> tuple[Segment, ...] | PageNeeded:
        """Returns the oldest segments: the segments of the first page or, if there are no pages, of the record."""
        record = self._record
        if record.pages == 0:
            return record.segments
        return self._pages.get(record.first_page) or PageNeeded(record.first_page)

    def sized_at(self, offset: int) -> Segment | PageNeeded | None:
        """Like `segment_at`, but first raises PageNeeded for every page whose size is unknown, so that `bytes_above`
        can use it.
        """
        pages = range(self._record.first_page, self._record.first_page + self._record.pages)
        unread = next((page for page in pages if page not in self._page_bytes), None)
        return self.segment_at(offset) if unread is None else PageNeeded(unread)

    def bytes_above(self, offset: int, open_bytes: int, end_offset: int) -> int:
        """Returns the approximate number of bytes at or above the offset.

        The sizes of pages that are not loaded are extrapolated from the newest segments.
        """
        segments = self._record.segments
        above = _bytes_above(segments, offset)
        if segments and segments[-1].messages == 0:
            first = segments[-1].first_offset
            above += open_bytes if offset <= first else _share(open_bytes, offset, first, end_offset)
        if segments and offset < segments[0].first_offset:
            above += self._paged_bytes_above(offset)
        return above

    def _paged_bytes_above(self, offset: int) -> int:
        record, segments = self._record, self._record.segments
        above, end = 0, segments[0].first_offset
        for page in reversed(range(record.first_page, record.first_page + record.pages)):
            head = self._page_heads.get(page)
            if head is None or end <= offset:
                break
            if offset <= head.first_offset:
                above += self._page_bytes[page]
            elif page in self._pages:
                above += _bytes_above(self._pages[page], offset)
            else:
                above += _share(self._page_bytes[page], offset, head.first_offset, end)
            end = head.first_offset
        unread = max(0, end - max(offset, record.start_offset))
        messages = sum(segment.messages for segment in segments) or 1
        return above + unread * sum(segment.bytes for segment in segments) // messages

    def first_time_us(self, segment: Segment) -> int:
        """Returns the publish time of the segment's first entry, or 0 if it has no entry."""
        if segment.messages == 0 and self._record.segments and segment is self._record.segments[-1]:
            return self.open_first_time_us
        return segment.first_time_us

    def _last_where(self, holds: Callable[[Segment], bool]) -> Segment | PageNeeded | None:
        """Returns the last segment that meets the condition, which must also hold for all earlier segments."""
        record = self._record
        if record.segments and holds(record.segments[0]):
            return _last_of(record.segments, holds)
        low, high = record.first_page, record.first_page + record.pages
        while low < high:
            middle = (low + high) // 2
            head = self._page_heads.get(middle)
            if head is None:
                return PageNeeded(middle)
            low, high = (middle + 1, high) if holds(head) else (low, middle)
        if low == record.first_page:
            return None
        page = self._pages.get(low - 1)
        return PageNeeded(low - 1) if page is None else _last_of(page, holds)


def untrimmed(page: Sequence[Segment], start_offset: int) -> tuple[Segment, ...]:
    """Returns a page without the segments that were trimmed since it was read.

    Returns nothing if a trim has shortened one of its segments, because the page must then be read again.
    """
    left = tuple(segment for segment in page if segment.end_offset > start_offset)
    return left if left and left[0].first_offset >= start_offset else ()


def _last_of(segments: Sequence[Segment], holds: Callable[[Segment], bool]) -> Segment:
    return segments[bisect_left(segments, True, key=lambda segment: not holds(segment)) - 1]


def _bytes_above(segments: Sequence[Segment], offset: int) -> int:
    """Returns the bytes of the closed segments above the offset."""
    above = sum(segment.bytes for segment in segments if segment.first_offset >= offset)
    for segment in segments:
        if segment.first_offset < offset < segment.end_offset:
            above += _share(segment.bytes, offset, segment.first_offset, segment.end_offset)
    return above


def _share(size: int, offset: int, first: int, end: int) -> int:
    return size * (end - offset) // max(1, end - first)


# --- changes of the record ---


def link_segment(record: ShardRecord, segment: Segment) -> tuple[ShardRecord, Pages]:
    """Appends the segment to the chain. Returns the new record and the pages to write with it."""
    segments = (*record.segments, segment)
    if len(segments) < SEGMENTS_PER_PAGE + 2:
        return replace(record, segments=segments), ()
    page = record.first_page + record.pages
    paged = replace(record, segments=segments[SEGMENTS_PER_PAGE:], pages=record.pages + 1)
    return paged, ((page, segments[:SEGMENTS_PER_PAGE]),)


@dataclass(frozen=True, slots=True)
class SegmentEnd:
    """The end of the last segment, once its ledger takes no more entries."""

    ledger_id: int
    end_offset: int
    size_bytes: int
    first_time_us: int
    timestamps: TimestampBounds | None = None

    def close(self, record: ShardRecord) -> ShardRecord:
        """Returns the record with the segment closed, or unlinked if the segment has no messages."""
        last = record.segments[-1]
        assert last.ledger_id == self.ledger_id, "only the last segment is open"
        messages = self.end_offset - last.first_offset
        if messages == 0:
            return replace(record, segments=record.segments[:-1])
        closed = replace(
            last, messages=messages, bytes=self.size_bytes, first_time_us=self.first_time_us, timestamps=self.timestamps
        )
        return replace(record, segments=(*record.segments[:-1], closed))

    def move_on(self, record: ShardRecord) -> tuple[ShardRecord, Pages]:
        """Like `close`, but also makes the next ledger, if there is one, the last segment."""
        closed = self.close(record)
        if closed.next_ledger == 0:
            return closed, ()
        return link_segment(replace(closed, next_ledger=0), Segment(closed.next_ledger, self.end_offset))

    def has_messages(self, record: ShardRecord) -> bool:
        """Returns whether the segment, which is still open in this record, has messages and so stays linked."""
        return self.end_offset > record.segments[-1].first_offset


@dataclass(frozen=True, slots=True)
class Trimmed:
    """The record without its oldest segments, the pages to write and to delete with it, and the removed segments."""

    record: ShardRecord
    put_pages: Pages
    delete_pages: tuple[int, ...]
    segments: tuple[Segment, ...]


def drop_oldest(record: ShardRecord, oldest: tuple[Segment, ...], count: int) -> Trimmed:
    """Unlinks the first `count` (at least one) of the `oldest` segments, as returned by `Chain.oldest()`."""
    gone, left = oldest[:count], oldest[count:]
    start = gone[-1].end_offset
    if record.pages == 0:
        return Trimmed(replace(record, segments=left, start_offset=start), (), (), gone)
    if left:
        return Trimmed(replace(record, start_offset=start), ((record.first_page, left),), (), gone)
    later = replace(record, start_offset=start, first_page=record.first_page + 1, pages=record.pages - 1)
    return Trimmed(later, (), (record.first_page,), gone)


def trimmable_below(oldest: Sequence[Segment], boundary: int) -> int:
    """Returns how many of the oldest segments are closed and lie entirely below `boundary`."""
    count = 0
    while (
        count < min(len(oldest), TRIM_SEGMENTS_MAX)
        and oldest[count].messages > 0
        and oldest[count].end_offset <= boundary
    ):
        count += 1
    return count


def boundary_before(oldest: Sequence[Segment], keep_from_us: int, next_time_us: int) -> int:
    """Returns the first offset of the first segment that may hold a message published at or after `keep_from_us`.

    `next_time_us` is an upper bound on the time of the last write to `oldest`, or 0 if it is not known.
    """
    boundary = oldest[0].first_offset if oldest else 0
    for position, segment in enumerate(oldest):
        after = oldest[position + 1].first_time_us if position + 1 < len(oldest) else 0
        until_us = after or next_time_us
        if segment.messages == 0 or until_us == 0 or until_us >= keep_from_us:
            break
        boundary = segment.end_offset
    return boundary


# --- rolling ---


class RollStep(Enum):
    STAY = "stay"
    LINK_AHEAD = "link ahead"
    """Create the next ledger, and continue appending to the current ledger."""
    SWITCH = "switch"
    """Switch to the next ledger, which is already linked."""
    CLOSE = "close"
    """Close the current ledger without opening another."""


@dataclass(frozen=True, slots=True)
class RollRules:
    segment_bytes: int
    segment_us: int
    link_ahead: float


class OpenSegment(NamedTuple):
    """The state of the ledger that is being appended to.

    Attributes:
        exhausted: Whether the ledger has changed its bookies so often that it has to end.
        asked: Whether trimming or the draining of a bookie has requested that the ledger end.
        waiting: Whether messages are queued or in flight.
    """

    size_bytes: int
    opened_us: int
    next_linked: bool
    exhausted: bool
    asked: bool
    waiting: bool


def roll_step(rules: RollRules, segment: OpenSegment, now_us: int) -> RollStep:
    """Returns the next step for the open segment. An empty segment ends only on request, never because of its age."""
    full = segment.size_bytes >= rules.segment_bytes or segment.exhausted
    old = now_us - segment.opened_us >= rules.segment_us
    if full or segment.asked or (old and segment.size_bytes > 0):
        if segment.next_linked:
            return RollStep.SWITCH
        return RollStep.LINK_AHEAD if full or segment.waiting else RollStep.CLOSE
    if segment.size_bytes >= rules.segment_bytes * rules.link_ahead and not segment.next_linked:
        return RollStep.LINK_AHEAD
    return RollStep.STAY


def segment_bytes_for(retained_bytes: int, floor_bytes: int) -> int:
    """Returns the segment size that divides a log of this size into about RETAINED_PARTS segments, within limits."""
    return max(floor_bytes, min(retained_bytes // RETAINED_PARTS, SEGMENT_BYTES_CEILING))
