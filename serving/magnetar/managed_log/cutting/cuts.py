"""Divides a merged segment, so that a trim can drop its oldest messages as punctually as before the merge.

A trim moves the start of the log to a *cut*, which is the beginning of an entry. The segment then describes only the
rest of its ledger, and the dropped bytes stay on the bookies until the whole segment is deleted. A part spans at least
`segment_s`, so a merged log needs no more trims than one that was not merged.

Pure: this module does no I/O.
"""

from dataclasses import replace
from typing import NamedTuple

from magnetar.metadata.model.records import Segment


class Cut(NamedTuple):
    """The first offset and the publish time of an entry, and the size of the ledger from that entry on."""

    offset: int
    time_us: int
    rest_bytes: int


def earliest_cut(segment: Segment, segment_us: int) -> Cut:
    """Returns a bound for the segment's first cut. If a trim cannot reach the bound, the ledger need not be read."""
    return Cut(segment.first_offset + 1, segment.first_time_us + segment_us, segment.bytes)


def divided(segment: Segment, cut: Cut) -> tuple[Segment, Segment]:
    """Returns the parts of the segment before and from the cut."""
    count = cut.offset - segment.first_offset
    head = replace(segment, messages=count, bytes=max(0, segment.bytes - cut.rest_bytes))
    rest = replace(
        segment,
        first_offset=cut.offset,
        first_time_us=cut.time_us,
        messages=segment.messages - count,
        bytes=cut.rest_bytes,
        trimmed=segment.trimmed + count,
    )
    return head, rest
