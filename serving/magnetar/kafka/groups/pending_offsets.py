"""The offsets that transactions have written for consumer groups, until the outcomes of the transactions are stored.

1. Of several commits for a partition, the one that was written last wins, regardless of when its transaction ends. A
   commit outside a transaction therefore drops the partition's pending offsets, and a committed transaction drops the
   pending offsets that were written before its own offset.
2. A partition is *unstable* from the time that an offset is pending until the change that commits or drops the offset
   is durable. A consumer that started from the stored offset in between would process the transaction's input again.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from magnetar.kafka.groups.events import GroupOffset


class PendingKey(NamedTuple):
    tag: bytes
    group: str
    shard_id: int


class PendingOffsets:
    """The pending offsets of one shard's groups. Changes are applied here in the order in which they are written."""

    def __init__(self) -> None:
        self._by_tag: dict[bytes, dict[PendingKey, GroupOffset]] = {}
        self._tags: dict[tuple[str, int], set[bytes]] = {}
        """For each group and shard id, the transactions that have a pending offset."""
        self._unstable: dict[str, Counter[int]] = {}
        """For each group and shard id, the number of offsets that are pending or whose outcome is not durable yet."""
        self.latest_us = 0
        """The highest `time_us` of all offsets so far.

        Offsets are ordered by this time, so the next offset must get a higher time.
        """

    def __bool__(self) -> bool:
        return bool(self._unstable)

    @property
    def tags(self) -> Collection[bytes]:
        return self._by_tag.keys()

    def unstable(self, group: str) -> Collection[int]:
        """Returns the shard ids of the group's unstable partitions."""
        return self._unstable.get(group, ())

    def all_unstable(self) -> set[tuple[str, int]]:
        """Returns the group and the shard id of every unstable partition."""
        return {(group, shard_id) for group, shard_ids in self._unstable.items() for shard_id in shard_ids}

    def of_transaction(self, tag: bytes) -> dict[PendingKey, GroupOffset]:
        return dict(self._by_tag.get(tag, ()))

    def of_partitions(self, group: str, shard_ids: Iterable[int]) -> list[PendingKey]:
        if group not in self._unstable:
            return []
        return [PendingKey(tag, group, one) for one in shard_ids for tag in self._tags.get((group, one), ())]

    def older_than(self, key: PendingKey) -> list[PendingKey]:
        """Returns the pending offsets of the same partition that were written before this one."""
        time_us = self._by_tag[key.tag][key].time_us
        others = self.of_partitions(key.group, [key.shard_id])
        return [other for other in others if self._by_tag[other.tag][other].time_us < time_us]

    def add(self, key: PendingKey, offset: GroupOffset) -> None:
        offsets = self._by_tag.setdefault(key.tag, {})
        if key not in offsets:
            self._tags.setdefault((key.group, key.shard_id), set()).add(key.tag)
            self._unstable.setdefault(key.group, Counter())[key.shard_id] += 1
        offsets[key] = offset
        self.latest_us = max(self.latest_us, offset.time_us)

    def end(self, keys: Iterable[PendingKey]) -> None:
        """Records that a change that commits or drops these offsets is being written."""
        for key in keys:
            del self._by_tag[key.tag][key]
            if not self._by_tag[key.tag]:
                del self._by_tag[key.tag]
            self._tags[key.group, key.shard_id].remove(key.tag)
            if not self._tags[key.group, key.shard_id]:
                del self._tags[key.group, key.shard_id]

    def ended(self, keys: Iterable[PendingKey]) -> None:
        """Records that the change that was reported to `end` is durable."""
        for _, group, shard_id in keys:
            counts = self._unstable[group]
            counts[shard_id] -= 1
            if not counts[shard_id]:
                del counts[shard_id]
            if not counts:
                del self._unstable[group]
