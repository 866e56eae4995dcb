"""Lists a subscription's unacknowledged messages in a shard, with the delivery state of each.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from itertools import takewhile
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.shard.dispatch.offset_set import CHUNK, indices, ones

Holders = Callable[[int], Iterable[tuple[str, int]]]
"""Given a start offset, returns each consumer that holds any of the next CHUNK messages, with a bit set of them."""


class DeliveryState(Enum):
    """The state of an unacknowledged message."""

    WAITING = "waiting"
    PENDING = "pending"
    DELAYED = "delayed"


class Located(NamedTuple):
    """An unacknowledged message.

    `consumer` is the name of the consumer that holds it, or empty if no named consumer does.
    """

    offset: int
    state: DeliveryState
    consumer: str = ""


def located(
    cursor: Cursor, delayed: BitMap64, holders: Holders, first: int, end: int, wanted: DeliveryState | None = None
) -> Iterator[list[Located]]:
    """Yields the unacknowledged messages with first <= offset < end, in ascending order.

    The messages are yielded in small groups, so that the caller can let other tasks run in between. If `wanted` is
    given, only messages in that state are included. A leased message counts as pending.
    """
    offset = cursor.next_unacked(max(first, cursor.floor))
    while offset < end:
        start = offset - offset % CHUNK
        count = min(CHUNK, end - start)
        selection = cursor.unacked_selection(start, count)
        unacked = 0 if selection is None else int.from_bytes(selection, "little") if selection else ones(count)
        unacked = unacked >> (offset - start) << (offset - start)
        hidden = _bits(delayed, start, count)
        leased = hidden and hidden & _bits(cursor.returned.leases.offsets, start, count)
        yield _in_chunk(unacked, hidden ^ leased, [*holders(start), ("", leased)], start, wanted)
        offset = cursor.next_unacked(start + count)


def _in_chunk(
    unacked: int, delayed: int, holders: Iterable[tuple[str, int]], start: int, wanted: DeliveryState | None
) -> list[Located]:
    delayed &= unacked
    found: list[Located] = []
    held = 0
    for consumer, bits in holders:
        bits &= unacked & ~delayed
        held |= bits
        if bits and wanted in (None, DeliveryState.PENDING):
            found += [Located(start + index, DeliveryState.PENDING, consumer) for index in indices(bits)]
    if wanted in (None, DeliveryState.DELAYED):
        found += [Located(start + index, DeliveryState.DELAYED) for index in indices(delayed)]
    if wanted in (None, DeliveryState.WAITING):
        waiting = unacked & ~delayed & ~held
        found += [Located(start + index, DeliveryState.WAITING) for index in indices(waiting)]
    return sorted(found, key=lambda one: one.offset)


def _bits(offsets: BitMap64, start: int, count: int) -> int:
    among = offsets.range_cardinality(start, start + count)
    if among in (0, count):
        return ones(among)
    found = takewhile(lambda offset: offset < start + count, offsets.iter_equal_or_larger(start))
    return sum(1 << offset - start for offset in found)


def end_of(cursor: Cursor, count: int, end: int) -> int:
    """Returns the offset that follows the first `count` unacknowledged messages, or `end` if there are fewer."""
    low, high = cursor.floor, end
    while low < high:
        middle = (low + high) // 2
        if cursor.backlog(middle) < count:
            low = middle + 1
        else:
            high = middle
    return low


def divide_by_backlog(count: int, backlogs: Mapping[int, int]) -> dict[int, int]:
    """Divides `count` messages among the shards in proportion to their backlogs."""
    whole = sum(backlogs.values())
    if count >= whole:
        return dict(backlogs)
    found = {shard: count * backlog // whole for shard, backlog in backlogs.items()}
    by_rest = sorted(backlogs, key=lambda shard: -(count * backlogs[shard] % whole))
    for shard in by_rest[: count - sum(found.values())]:
        found[shard] += 1
    return found
