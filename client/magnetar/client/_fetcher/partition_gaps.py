"""Keeps a value out of a table if another partition had a newer message for its key, which retention has deleted.

Brokers record the offsets of such values, and the table leaves them out. In two cases the brokers know less, and a key
whose last stored value is affected is *uncertain*:

1. There were too many such values, so their partition knows only an offset below which they are.
2. Another partition has deleted messages without comparing their keys. All older values are then uncertain, but only if
   some key of the topic is found in two partitions. A key does not count if it moved after the table was opened, or
   when partitions were added after the deletion. The empty key, which librdkafka sends to any partition, counts only
   if its own value is affected.

Pure: this module does no I/O.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from magnetar.client.errors import OperationRefused
from magnetar.client.message import Message

KEYS_MAX = 500_000
"""The number of uncertain keys, and of other keys, that are remembered."""
ADDING_US = 60_000_000
"""How long before the first message of an added partition other keys may have moved because of it."""


class OpenedPartition(NamedTuple):
    """What a partition's broker has reported. See the fields of the same names in SubscriptionOpened."""

    next_offset: int
    end_offset: int
    is_added: bool
    superseded: Sequence[int]
    uncertain_below: int
    uncompared_us: int


class PartitionGaps:
    """What one reader of a table knows about the deletions in the topic's partitions.

    Attributes:
        can_leave_out: False if the table gets its rows elsewhere, so that superseded values count as uncertain.
    """

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._shards: dict[int, OpenedPartition] = {}
        self._uncompared: list[tuple[int, int]] = []
        """The time and the shard of the two latest deletions of case 2. One of them is always in another partition."""
        self._certain: dict[str | bytes, tuple[int, int]] = {}
        self._uncertain: dict[str | bytes, tuple[int, int]] = {}
        self._ends: dict[int, int] = {}
        self._added_us: dict[int, int] = {}
        """The time of the first message of each added partition that has deleted none, or 0 until it is read."""
        self._moved_us = math.inf
        """The earliest known time at which a key was in two partitions."""
        self._has_too_many = self._has_spread_empty_key = False
        self.can_leave_out = True

    @property
    def affect_values(self) -> bool:
        return bool(self._shards or self._uncompared)

    @property
    def assumes_one_partition(self) -> bool:
        """Whether some values are accepted only because no key was found in two partitions."""
        return bool(self._uncertain or self._has_too_many) and not self._has_spread_key

    @property
    def _has_spread_key(self) -> bool:
        """Whether there is a sign that keys were in several partitions when the deleted messages were published."""
        if self._shards or (self._has_spread_empty_key and "" in self._uncertain):
            return True
        if self._moved_us == math.inf:
            return False
        deleted_us, added = self._uncompared[-1][0], self._added_us.copy().values()
        return self._moved_us <= deleted_us or not any(deleted_us < at <= self._moved_us + ADDING_US for at in added)

    def opened(self, shard_id: int, opened: OpenedPartition) -> None:
        self._ends[shard_id] = opened.end_offset
        if opened.is_added and not opened.next_offset:
            self._added_us[shard_id] = 0
        if max((opened.uncertain_below, *opened.superseded[-1:])) > opened.next_offset:
            self._shards[shard_id] = opened
        if opened.uncompared_us:
            others = (one for one in self._uncompared if one[1] != shard_id)
            self._uncompared = sorted([(opened.uncompared_us, shard_id), *others])[-2:]

    def note(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Notes the reader's next messages, and returns those that belong in the table."""
        return list(filter(self._note, messages)) if self.affect_values else messages

    def _note(self, message: Message) -> bool:
        if (key := message.key) is None:
            return True
        batch = message.batch
        stamp = batch._first_published_us, batch.shard
        is_uncertain = any(stamp < one and one[1] != batch.shard for one in self._uncompared)
        if (shard := self._shards.get(batch.shard)) is not None:
            offset = batch.offsets[message.index]
            is_superseded = bisect_right(shard.superseded, offset) % 2 == 1
            if is_superseded and self.can_leave_out:
                return False
            is_uncertain = is_uncertain or is_superseded or offset < shard.uncertain_below
        known = self._certain.get(key) or self._uncertain.get(key) or stamp
        if self._added_us.get(batch.shard) == 0:
            self._added_us[batch.shard] = stamp[0]
        if known[1] != batch.shard and batch.offsets[message.index] < self._ends.get(batch.shard, 0):
            if key:
                self._moved_us = min(self._moved_us, max(known, stamp)[0])
            else:
                self._has_spread_empty_key = True
        if known[1] == batch.shard or known < stamp:
            self._remember(key, max(known, stamp), is_uncertain=is_uncertain and not message.deleted)
        return True

    def _remember(self, key: str | bytes, stamp: tuple[int, int], *, is_uncertain: bool) -> None:
        keys, others = (self._uncertain, self._certain) if is_uncertain else (self._certain, self._uncertain)
        others.pop(key, None)
        if len(keys) < KEYS_MAX or key in keys:
            keys[key] = stamp
        elif is_uncertain:
            self._has_too_many = True

    def check_all(self) -> None:
        """Raises OperationRefused if any key is uncertain."""
        if self._has_spread_key and (self._uncertain or self._has_too_many):
            # A blocking view is updated by another thread.
            raise self._refusal(next(iter(self._uncertain.copy()), None))

    def check(self, key: str | bytes) -> None:
        """Raises OperationRefused if the key is uncertain."""
        if self._has_spread_key and (key in self._uncertain or (self._has_too_many and key not in self._certain)):
            raise self._refusal(key)

    def _refusal(self, key: str | bytes | None) -> OperationRefused:
        return OperationRefused(
            "retention may have deleted a key's last message, and kept an older value in another partition: publish or "
            "delete such keys again, or wait until the older values have expired "
            f"(topic=`{self._topic}` key=`{key!r}` keys=`{len(self._uncertain)}`)"
        )
