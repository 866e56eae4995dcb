"""Decides whether a transaction may hold messages of a subscription, in order to acknowledge them when it commits.

To *hold* a message is to reserve it, so that no other transaction can acknowledge it. A message is acknowledged by at
most one committed transaction, unless a seek causes it to be delivered again. A transaction that cannot hold its
messages has a *conflict*, and its client aborts it.

Pure: this module does no I/O.
"""

from collections.abc import Sequence

from magnetar.managed_log.cursors.cursor import AckBeyondEnd, Cursor, InvalidAck, joined
from magnetar.managed_log.cursors.redeliveries import Range
from magnetar.shard.dispatch.flow import SUBSCRIPTION_UNACKED_MAX

RANGES_MAX = 16_384
"""The maximum number of ranges that one transaction holds in a subscription's shard."""

HOLDS_MAX = 10_000

ACKNOWLEDGED = "a message is already acknowledged"
HELD = "another transaction is acknowledging a message"


def held_ranges(cursor: Cursor) -> list[Range]:
    """Returns the ascending ranges that all transactions hold."""
    return joined(one for ranges in cursor.holds.values() for one in ranges)


def check_ranges(ranges: Sequence[Range], stable_offset: int) -> None:
    """Raises InvalidAck unless this broker may have delivered all offsets in the ranges."""
    for start, end in ranges:
        if start >= end:
            raise InvalidAck(f"a range of offsets must end after it starts (start=`{start}` end=`{end}`)")
        if end > stable_offset:
            raise AckBeyondEnd(f"the offset has not been delivered (acked=`{end}` stable_offset=`{stable_offset}`)")


def why_too_many(cursor: Cursor, tag: bytes, ranges: Sequence[Range]) -> str:
    """Returns which limit the hold would exceed, or ""."""
    if len(cursor.holds.get(tag, ())) + len(ranges) > RANGES_MAX:
        return f"a transaction can acknowledge at most {RANGES_MAX} ranges of messages in a shard: split it"
    return ""


def queue_conflict(cursor: Cursor, tag: bytes, ranges: Sequence[Range]) -> str:
    """Returns why the transaction cannot hold these ascending ranges of a queue, or "" if it can."""
    if any(start < cursor.floor or cursor.acked.range_cardinality(start, end) for start, end in ranges):
        return ACKNOWLEDGED
    others = [one for holder, held in cursor.holds.items() if holder != tag for one in held]
    messages = _messages(others) + _messages(ranges)
    if _messages(joined([*others, *ranges])) < messages:
        return HELD
    if len(cursor.holds) >= HOLDS_MAX or messages + _messages(cursor.holds.get(tag, ())) > SUBSCRIPTION_UNACKED_MAX:
        return "transactions hold too many messages of the subscription"
    return ""


def stream_conflict(cursor: Cursor, ranges: Sequence[Range], consumed_to: int) -> str:
    """Returns why a transaction cannot hold these ascending ranges of a stream, or "" if it can.

    The range may include offsets without a message, which the broker acknowledges by itself. The cursor therefore does
    not show whether a consumer has acknowledged a message of the range.

    Args:
        consumed_to: The offset below which consumers may have acknowledged messages.
    """
    if ranges[0][0] < consumed_to:
        return ACKNOWLEDGED
    if cursor.holds:
        return HELD
    return "an earlier message is not acknowledged" if cursor.floor < ranges[0][0] or len(ranges) > 1 else ""


def _messages(ranges: Sequence[Range]) -> int:
    return sum(end - start for start, end in ranges)
