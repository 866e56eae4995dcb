"""Counts a queue's backlog by slot, to show which keys fill it.

Nothing is counted until a caller asks. The owner of each shard then reads the backlog, within limits of size and time:

1. It divides the backlog into stretches and reads them in turn, so that a partial count covers old and new messages.
2. It counts the slots in the batch headers. They are the slots by which a dispatcher tells keys apart.
3. It decodes one message of each of the largest slots, whose key names the slot.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import compress, pairwise

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.managed_log.errors import LogError, OffsetTrimmed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.span import Span
from magnetar.shard.dispatch.slot_assignment import slots_in
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.batch import BatchBody, MalformedBatch
from magnetar.wire.selection import to_mask

READ_BYTES_MAX = 64 << 20
"""How much one request reads in all shards together. Each shard may exceed its part by one read."""
READ_BYTES = 1 << 20
SHARDS_MAX = 16
SLOTS_MAX = 10
KEY_BYTES_MAX = 256
STEP_S = 1.0
"""How long a shard may count, and then how long it may take to read the keys."""
STRETCHES_MAX = 16
STRETCH_MESSAGES_MIN = 5_000


def read_limits(cursors: Iterable[pb.CursorDescription]) -> dict[int, int]:
    """Returns how many bytes to read in each of the shards with the largest backlogs."""
    waiting = sorted((one for one in cursors if one.backlog_messages), key=lambda one: -one.backlog_messages)
    chosen = waiting[:SHARDS_MAX]
    return {one.shard_id: READ_BYTES_MAX // len(chosen) for one in chosen}


def merged(parts: Iterable[pb.BacklogByKey | None], *, has_all_shards: bool, share_slots: bool) -> pb.BacklogByKey:
    """Combines the counts of shards. A part is None if its shard has counted nothing.

    Args:
        share_slots: Whether a slot can have a backlog in several of the shards, as it can after a split or a merge.
    """
    found = pb.BacklogByKey(is_complete=has_all_shards)
    slots: dict[int, pb.SlotBacklog] = {}
    for part in parts:
        # A slot that one shard has left out may be listed by another, with only a part of its messages.
        if part is None or not part.is_complete or (share_slots and len(part.slots) == SLOTS_MAX):
            found.is_complete = False
        if part is not None:
            found.counted_messages += part.counted_messages
            for one in part.slots:
                if (known := slots.setdefault(one.slot, one)) is not one:
                    known.messages += one.messages
    found.slots.extend(sorted(slots.values(), key=lambda one: -one.messages)[:SLOTS_MAX])
    return found


async def count_by_key(shard: ServedShard, subscription: str, bytes_max: int) -> pb.BacklogByKey:
    """Counts the subscription's unacknowledged messages in one shard. A failed read makes the count partial."""
    if (cursor := shard.log.cursors.get(subscription)) is None:
        return pb.BacklogByKey()
    tally = _Tally(cursor, shard.first_slot, shard.last_slot - shard.first_slot + 1)
    found = pb.BacklogByKey()
    with suppress(TimeoutError, LogError):
        async with asyncio.timeout(STEP_S):
            found.is_complete = await _count(shard.log, tally, min(bytes_max, READ_BYTES_MAX))
    found.counted_messages = tally.messages.total()
    largest = tally.messages.most_common(SLOTS_MAX)
    with suppress(TimeoutError):
        async with asyncio.timeout(STEP_S):
            for slot, messages in largest:
                with suppress(LogError, MalformedBatch):
                    found.slots.append(_named(slot, messages, await _key_at(shard.log, tally.examples[slot])))
    found.is_complete = found.is_complete and len(found.slots) == len(largest)
    return found


class _Tally:
    """The number of unacknowledged messages in each slot, and the offset of one of them."""

    def __init__(self, cursor: Cursor, first_slot: int, width: int) -> None:
        self.cursor = cursor
        self.messages = Counter[int]()
        self.examples: dict[int, int] = {}
        self._range = first_slot, width

    def add(self, span: Span, start: int, end: int) -> None:
        """Counts the messages of the span from `start` up to `end`."""
        for rows, first, mask in self._unacknowledged(span, start, end):
            skipped, slots = max(0, start - first), slots_in(span.batches[rows.start : rows.stop], *self._range)
            mask = mask[skipped : end - first]
            chosen = list(compress(slots[skipped:], mask))
            self.messages.update(chosen)
            self.examples.update(zip(chosen, compress(range(first + skipped, end), mask), strict=True))

    def _unacknowledged(self, span: Span, start: int, end: int) -> Iterator[tuple[range, int, bytes]]:
        """Yields groups of rows with their first offset, and a byte for each message that is 1 if it counts."""
        for rows in span.slices(span.row_at(start)):
            first, count = span.bounds[rows.start], span.bounds[rows.stop] - span.bounds[rows.start]
            if first >= end:
                return
            if span.batches[rows.start] and (unacked := self.cursor.unacked_selection(first, count)) is not None:
                mask = to_mask(unacked, count)
                if present := span.batch(rows.start).present:  # A compacted batch is in a group of its own.
                    mask = bytes(map(min, mask, to_mask(present, count)))
                yield rows, first, mask


async def _count(log: ManagedLog, tally: _Tally, bytes_max: int) -> bool:
    """Returns whether all messages were counted. Those behind an open transaction cannot be read."""
    is_all_stable = log.stable_offset >= log.end_offset
    stretches = _stretches(max(tally.cursor.floor, log.start_offset), log.stable_offset)
    while stretches and bytes_max > 0:
        start, end = stretches.popleft()
        if (start := tally.cursor.next_unacked(max(start, log.start_offset))) >= end:
            continue
        if not (span := await log.read(start, max_bytes=min(bytes_max, READ_BYTES), tail=True)):
            return False
        tally.add(span, start, end)
        bytes_max -= span.size_bytes
        if span.end_offset < end:
            stretches.append((span.end_offset, end))
        await asyncio.sleep(0)  # A read from the cache lets no other task run.
    return is_all_stable and not stretches


def _stretches(start: int, end: int) -> deque[tuple[int, int]]:
    count = max(1, min(STRETCHES_MAX, (end - start) // STRETCH_MESSAGES_MIN))
    return deque(pairwise(start + (end - start) * number // count for number in range(count + 1)))


async def _key_at(log: ManagedLog, offset: int) -> bytes | None:
    """Raises OffsetTrimmed if the message has been deleted or compacted away since it was counted."""
    span = await log.read(offset, max_bytes=1, tail=True)
    await asyncio.sleep(0)
    if not span or not (data := span.batches[row := span.row_at(offset)]):
        raise OffsetTrimmed(offset, offset + 1)
    keys = BatchBody(data).keys
    return keys[offset - span.bounds[row]] if keys else None


def _named(slot: int, messages: int, key: bytes | None) -> pb.SlotBacklog:
    if key is None or len(key) <= KEY_BYTES_MAX:
        return pb.SlotBacklog(slot=slot, messages=messages, key=key)
    # A text is cut between two characters, so that it stays a text.
    starts = (at for at in range(KEY_BYTES_MAX, KEY_BYTES_MAX - 4, -1) if key[at] & 0xC0 != 0x80)
    return pb.SlotBacklog(slot=slot, messages=messages, key=key[: next(starts, KEY_BYTES_MAX)], is_key_cut=True)
