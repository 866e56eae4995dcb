"""Chooses the messages that move to the end of a sparse schedule, without changing the order of any key.

The waiting messages with one key and due time form a *group*, which is published in offset order. A message that moved
alone would fall behind the rest of its group, so a group moves whole, in one outgoing list. Until the move has
ended, the shard takes no new message of the group, and is not split or merged.

Pure: this module does no I/O.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import compress, count

from pyroaring import BitMap64

from magnetar.managed_log.cursors.schedule_outbox import LIST_MESSAGES_MAX
from magnetar.shard.scheduling.scheduler import ScheduleCursor, ScheduledMessage

MOVED_BYTES_MAX = 8 << 20


class OrderGroups:
    """The groups of one shard's keyed messages below `end_offset`, in 20 bytes per message."""

    def __init__(self) -> None:
        self.end_offset = 0
        self._offsets, self._groups, self._sizes = array("Q"), array("Q"), array("I")

    def add(self, messages: Iterable[ScheduledMessage]) -> None:
        """Adds the next waiting messages, in offset order."""
        for message in messages:
            self.end_offset = message.offset + 1
            if message.key is not None:
                self._offsets.append(message.offset)
                self._groups.append(group_of(message))
                self._sizes.append(message.size_bytes)

    def movable(self, oldest: Sequence[ScheduledMessage], cursor: ScheduleCursor) -> BitMap64:
        """Returns the offsets of these messages and of their groups, up to the first group that does not fit."""
        finished = bisect_left(self._offsets, cursor.floor)
        del self._offsets[:finished], self._groups[:finished], self._sizes[:finished]
        sizes: dict[int, dict[int, int]] = {group_of(one): {} for one in oldest if one.key is not None}
        for at in compress(count(), map(sizes.__contains__, self._groups)):
            members = sizes[self._groups[at]]
            if len(members) <= LIST_MESSAGES_MAX and not cursor.is_acked(self._offsets[at]):
                members[self._offsets[at]] = self._sizes[at]
        chosen, size_bytes = BitMap64(), 0
        for one in oldest:
            members = {one.offset: one.size_bytes} if one.key is None else sizes.pop(group_of(one), {})
            size_bytes += sum(members.values())
            if len(chosen) + len(members) > LIST_MESSAGES_MAX or size_bytes > MOVED_BYTES_MAX:
                break
            chosen |= BitMap64(list(members))
        return chosen


def group_of(message: ScheduledMessage) -> int:
    """Returns a hash. A collision only makes two groups move together."""
    return zlib.crc32(message.key or b"") << 32 ^ message.due_us
