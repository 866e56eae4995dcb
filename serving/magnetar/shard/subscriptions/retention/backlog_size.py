"""Tracks how many bytes a subscription has not acknowledged in a shard.

The size of a message is its share of the log entry that stores it. A backlog is a list of spans of offsets. The size of
a span is exact if the span was appended or read while the backlog was tracked. When some of its messages are
acknowledged, the size becomes an estimate, because those messages may have been the largest or the smallest. The
backlog quota drops messages only on the basis of exact sizes. Aborted messages count as acknowledged.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, pairwise
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.cursors.transactions import TransactionTable
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.wire.batch import BatchBody, MalformedBatch, parse_header
from magnetar.wire.entry import BATCH_OVERHEAD, HEADER_SIZE, EntryBatch

SPANS_MAX = 512
"""The maximum number of spans in a list. Beyond it, the oldest spans are merged."""

UNKNOWN_BYTES = 1 << 63


class Span(NamedTuple):
    """The unacknowledged messages with begin <= offset < end.

    Attributes:
        messages: The number of these messages.
        size_bytes: Their size, which is an estimate unless `is_exact` is true.
        size_bytes_max: An upper bound for their size.
    """

    begin: int
    end: int
    messages: int
    size_bytes: int
    size_bytes_max: int
    is_exact: bool = False


def exact_span(begin: int, end: int, size_bytes: int) -> Span:
    """Returns a span of a known size in which no message is acknowledged."""
    return Span(begin, end, end - begin, size_bytes, size_bytes, True)


def entry_span(entry: StoredEntry) -> Span:
    """Returns the span of a whole entry. Like the size of a segment, its size includes the entry's framing."""
    size_bytes = entry.size + HEADER_SIZE + BATCH_OVERHEAD * len(entry.batches)
    return exact_span(entry.first_offset, entry.end_offset, size_bytes)


def batch_spans(entry: StoredEntry) -> list[Span]:
    """Divides the span of a newly appended entry among its batches."""
    spans = [exact_span(one.first_offset, one.end_offset, _stored_bytes(one)) for one in entry.batches]
    return [exact_span(one.begin, one.end, one.size_bytes + HEADER_SIZE) for one in spans[:1]] + spans[1:]


def _stored_bytes(batch: EntryBatch) -> int:
    return len(batch.batch) + len(batch.selection) + BATCH_OVERHEAD


def divided(spans: Sequence[Span], offset: int) -> tuple[list[Span], list[Span]]:
    """Returns the parts of the spans below the offset, and the other parts."""

    def part(span: Span, begin: int, end: int) -> Span:
        if (begin, end) == span[:2]:
            return span
        return Span(begin, end, end - begin, span.size_bytes * (end - begin) // span.messages, span.size_bytes_max)

    return (
        [part(span, span.begin, min(span.end, offset)) for span in spans if span.begin < offset],
        [part(span, max(span.begin, offset), span.end) for span in spans if span.end > offset],
    )


def append_span(spans: list[Span], span: Span, span_bytes: int) -> None:
    """Appends a span, or merges it into the last one if both are exact and together have at most `span_bytes`."""
    if spans and span.is_exact and spans[-1].is_exact and spans[-1].size_bytes + span.size_bytes <= span_bytes:
        spans[-1] = _merged(spans[-1], span)
    elif span.messages:
        spans.append(span)
        if len(spans) > SPANS_MAX:
            oldest = SPANS_MAX // 4 * 2
            spans[:oldest] = map(_merged, spans[:oldest:2], spans[1:oldest:2])


def _merged(first: Span, second: Span) -> Span:
    return Span(
        first.begin,
        second.end,
        first.messages + second.messages,
        first.size_bytes + second.size_bytes,
        first.size_bytes_max + second.size_bytes_max,
        first.is_exact and second.is_exact,
    )


class BacklogSize:
    """The backlog of one cursor, tracked since the cursor's creation or its last seek.

    Args:
        span_bytes: The size up to which neighbouring spans are merged.
        end: The stable offset of the log.
        estimated_bytes: The estimated size of the log between the cursor's floor and `end`.

    Attributes:
        spans: The spans that have unacknowledged messages, oldest first, as of the last `update`.
    """

    def __init__(
        self, cursor: Cursor, transactions: TransactionTable, span_bytes: int, end: int, estimated_bytes: int
    ) -> None:
        self.cursor = cursor
        self._transactions = transactions
        self._positions = cursor.positions
        self._span_bytes = span_bytes
        self.spans: list[Span] = []
        self.update([Span(cursor.floor, end, max(0, end - cursor.floor), estimated_bytes, UNKNOWN_BYTES)])

    def describes(self, cursor: Cursor | None) -> bool:
        """Returns whether the spans are valid for the cursor. A seek invalidates them: it undoes acknowledgements."""
        return cursor is self.cursor and cursor.positions == self._positions

    @property
    def size_bytes(self) -> int:
        """The best estimate of the backlog's size, without the messages that open transactions acknowledge."""
        if not self.cursor.holds:
            return sum(span.size_bytes for span in self.spans)
        held = BitMap64()
        for begin, end in chain.from_iterable(self.cursor.holds.values()):
            held.add_range(max(begin, self.cursor.floor), end)
        held = held - self.cursor.acked - self._transactions.aborted
        return sum(
            span.size_bytes * (span.messages - held.range_cardinality(span.begin, span.end)) // span.messages
            for span in self.spans
        )

    def unacked(self, begin: int, end: int) -> int:
        """Returns the current number of unacknowledged messages with begin <= offset < end."""
        begin = max(begin, self.cursor.floor)
        if begin >= end:
            return 0
        if self._transactions.aborted.range_cardinality(begin, end):
            return len(self.offsets(begin, end))
        return end - begin - self.cursor.acked.range_cardinality(begin, end)

    def offsets(self, begin: int, end: int) -> BitMap64:
        """Returns the offsets of the messages that `unacked` counts."""
        return BitMap64(range(max(begin, self.cursor.floor), end)) - self.cursor.acked - self._transactions.aborted

    def first_in(self, span: Span) -> int:
        """Returns the offset of the first unacknowledged message of a span. Call `update` first."""
        offset = self.cursor.next_unacked(span.begin)
        return self.offsets(offset, span.end).min() if self._transactions.is_aborted(offset) else offset

    def update(self, appended: Iterable[Span] = ()) -> None:
        """Applies new acknowledgements, and adds the spans that were appended to the log since the last call."""
        if self.spans and self.unacked(0, self.spans[-1].end) != sum(span.messages for span in self.spans):
            appended, self.spans = [*self.spans, *appended], []
        for span in appended:
            if messages := self.unacked(span.begin, span.end):
                if messages != span.messages:
                    estimate = span.size_bytes * messages // span.messages
                    span = Span(span.begin, span.end, messages, estimate, span.size_bytes_max)
                append_span(self.spans, span, self._span_bytes)

    def split(self, span: Span, first: Sequence[Span], rest_bytes: int) -> None:
        """Replaces the start of a span with newly measured spans. Does nothing if the span no longer exists.

        Args:
            first: Spans that cover all unacknowledged messages of `span` up to some offset.
            rest_bytes: The estimated size of the log from that offset to the end of `span`.
        """
        self.update()
        place = next((place for place, one in enumerate(self.spans) if one[:2] == span[:2]), None)
        if place is None:
            return
        span, begin = self.spans[place], first[-1].end
        rest = Span(begin, span.end, span.end - begin, min(rest_bytes, span.size_bytes_max), span.size_bytes_max)
        if span.is_exact and all(one.is_exact for one in first):
            size_bytes = span.size_bytes - sum(one.size_bytes for one in first)
            rest = Span(begin, span.end, self.unacked(begin, span.end), size_bytes, size_bytes, True)
        following, self.spans = self.spans[place + 1 :], self.spans[:place]
        self.update([*first, rest, *following])

    def overflowing(self, quota_bytes: int) -> Span | None:
        """Returns the newest span that, together with all later spans, certainly exceeds the quota, or None."""
        for span in reversed(self.spans):
            if span.is_exact:
                quota_bytes -= span.size_bytes
                if quota_bytes < 0:
                    return span
        return None

    def droppable_below(self, quota_bytes: int) -> int:
        """Returns an offset below which messages may be dropped, because keeping any of them would exceed the quota."""
        span = self.overflowing(quota_bytes)
        return 0 if span is None else self.first_in(span) + 1

    def to_measure(self, quota_bytes: int, *, drops_oldest: bool) -> Span | None:
        """Returns the span to read next, or None if the backlog is known precisely enough to enforce the quota."""
        overflowing = self.overflowing(quota_bytes)
        newer = [span for span in self.spans if overflowing is None or span.begin > overflowing.begin]
        estimated = [span for span in newer if not span.is_exact]
        if sum(span.size_bytes_max for span in estimated) > self._span_bytes:
            return estimated[-1]
        if drops_oldest and overflowing and overflowing.messages > 1 and overflowing.size_bytes > self._span_bytes:
            return overflowing
        return None


def message_spans(entry: StoredEntry, offsets: Iterable[int], span_bytes: int) -> list[Span]:
    """Decodes an entry and returns the spans of its messages at these ascending offsets."""
    sizes = [size for batch in entry.batches for size in _message_sizes(batch)]
    first = entry.end_offset - len(sizes)  # The messages before this offset were lost, or removed by compaction.
    spans: list[Span] = []
    for offset in offsets:
        size_bytes = (sizes[offset - first] if offset >= first else 0) + HEADER_SIZE * (offset == entry.first_offset)
        append_span(spans, exact_span(offset, offset + 1, size_bytes), span_bytes)
    return spans


def _message_sizes(batch: EntryBatch) -> list[int]:
    """Divides the stored size of a batch among its messages, in proportion to their uncompressed sizes."""
    try:
        body = BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection)
        columns = [column for column in (body.payloads, body.keys, body.encoded_properties) if column]
        weights = [1 + sum(len(value or b"") for value in message) for message in zip(*columns, strict=True)]
    except MalformedBatch:
        weights = [1] * batch.count
    size_bytes, total = _stored_bytes(batch), sum(weights)
    ends = (size_bytes * weight // total for weight in accumulate(weights, initial=0))
    return [end - begin for begin, end in pairwise(ends)]
