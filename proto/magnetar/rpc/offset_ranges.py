"""The text form of ranges of offsets, such as `8:20,9:5-12`, in which a range includes its last offset."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.v1.admin_pb2 import OffsetRange

SCOPE_RANGES_MAX = 256
"""More ranges would not fit into a link."""


def ranges_text(ranges: Sequence[OffsetRange]) -> str:
    return ",".join(_text(one.shard_id, one.first_offset, one.end_offset) for one in ranges)


def parsed_ranges(text: str) -> list[tuple[int, int, int]]:
    """Returns the shard, the first offset and the end offset of each range. Raises ValueError."""
    found = []
    for part in text.split(","):
        shard, _, offsets = part.partition(":")
        first, _, last = offsets.partition("-")
        found.append((int(shard), int(first), int(last or first) + 1))
    return found


def scope_text(ranges: Sequence[OffsetRange]) -> str:
    """Like `ranges_text`, but joins the ranges of each shard if there are too many. It is "" if there still are."""
    if len(ranges) <= SCOPE_RANGES_MAX:
        return ranges_text(ranges)
    spans: dict[int, tuple[int, int]] = {}
    for one in ranges:
        first, end = spans.get(one.shard_id, (one.first_offset, one.end_offset))
        spans[one.shard_id] = min(first, one.first_offset), max(end, one.end_offset)
    return ",".join(_text(shard, *span) for shard, span in spans.items()) if len(spans) <= SCOPE_RANGES_MAX else ""


def _text(shard: int, first: int, end: int) -> str:
    return f"{shard}:{first}" if end == first + 1 else f"{shard}:{first}-{end - 1}"
