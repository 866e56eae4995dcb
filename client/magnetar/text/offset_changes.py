"""Describes what the reset of a Kafka consumer group's offset does.

Pure: this module does no I/O.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import OffsetChange


def skipped(change: OffsetChange) -> int:
    """Returns the number of stored offsets that the group has not read, and will not read."""
    return max(0, change.after - max(change.before or 0, change.start_offset))


def effect(change: OffsetChange) -> str:
    if change.before == change.after:
        return "no change"
    if count := skipped(change):
        return f"skips {count:,}"
    again = min(change.before or 0, change.end_offset) - change.after
    return f"reads {again:,} again" if again > 0 else f"reads {change.end_offset - change.after:,}"
