"""Finds the keys of a table whose last stored value may not be their last value.

Retention treats the shards of a topic that is not compacted separately. A shard that was created by a split or merge
can therefore lose its first messages, which leaves a *gap*, while an ancestor keeps older ones. A key is *uncertain* if
its last stored message is a value that precedes a gap in its slot. The key still exists, because a tombstone outlives
the ancestors, but the gap may have had a newer value.

A shard begins at the highest end of its parents, so it has a gap if its first stored offset is higher than that. A
merged shard records where it began, because one parent may be deleted. If it has no such record, a gap is assumed.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import NamedTuple

from magnetar.client._fetcher.partition_gaps import PartitionGaps
from magnetar.client.errors import OperationRefused
from magnetar.client.message import Message
from magnetar.wire.slots import slot_of

UNCERTAIN_KEYS_MAX = 2_000_000
"""A table fails as a whole if more keys are uncertain while it is loaded."""


class StoredShard(NamedTuple):
    """What a shard stored when it was opened."""

    slots: range
    parents: Sequence[int]
    offsets: range
    compacted_to: int = 0
    merged_at: int = 0

    def precedes_start_of(self, other: StoredShard) -> bool:
        """Returns whether this shard has messages that can have the keys of those before the other's first offset."""
        shares_slots = self.slots.start < other.slots.stop and other.slots.start < self.slots.stop
        return shares_slots and bool(self.offsets) and self.offsets.stop < other.offsets.start


class RetentionGaps:
    """The gaps that one reader of a table passes.

    Attributes:
        uncertain: The uncertain keys among the messages that were noted.
        partitions: The gaps of a topic with partitions, which `note` and the checks include.
    """

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._unchecked: dict[int, StoredShard] = {}
        self._ends: dict[int, int] = {}
        self._slots: dict[int, list[range]] = {}
        """For each shard, the slots in which a gap follows its messages."""
        self.uncertain: set[str | bytes] = set()
        self.partitions = PartitionGaps(topic)

    @property
    def affect_values(self) -> bool:
        return bool(self._slots)

    def opened(self, shard_id: int, shard: StoredShard) -> None:
        self._unchecked[shard_id] = shard

    def sealed(self, shard_id: int, end_offset: int) -> None:
        self._ends[shard_id] = end_offset

    def deleted(self, shard_id: int) -> None:
        self._unchecked.pop(shard_id, None)
        self._ends.pop(shard_id, None)

    def begin(self) -> None:
        """Finds the gaps before the first message is read."""
        shards = dict(self._unchecked)
        was_compacted = any(one.compacted_to for one in shards.values())
        # The compaction of a descendant can empty a shard, and removes the same keys from all of its ancestors.
        self._unchecked = {shard_id: one for shard_id, one in shards.items() if one.offsets or not was_compacted}
        for trimmed in (*self.take_trimmed(), *filter(self._starts_late, self._unchecked.values())):
            for shard_id, shard in shards.items():
                if shard.precedes_start_of(trimmed):
                    self._slots.setdefault(shard_id, []).append(trimmed.slots)

    def take_trimmed(self) -> list[StoredShard]:
        """Returns, only once, the shards that are now known to have a gap."""
        known = [shard_id for shard_id, one in self._unchecked.items() if self._ends.keys() >= set(one.parents)]
        shards = [self._unchecked.pop(shard_id) for shard_id in known]
        return [one for one in shards if self._starts_late(one)]

    def _starts_late(self, shard: StoredShard) -> bool:
        ends = [self._ends[parent] for parent in shard.parents if parent in self._ends]
        return bool(ends) and shard.offsets.start > max(shard.compacted_to, shard.merged_at, *ends)

    def note(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Notes the reader's next messages, and returns those that belong in the table.

        Raises OperationRefused if too many keys are uncertain.
        """
        for message in messages if self._slots else ():
            if (key := message.key) is None:
                continue
            gaps = () if message.deleted else self._slots.get(message.batch.shard, ())
            if any(slot_of(key.encode() if isinstance(key, str) else key) in slots for slots in gaps):
                self.uncertain.add(key)
            else:
                self.uncertain.discard(key)
        if len(self.uncertain) > UNCERTAIN_KEYS_MAX:
            self.check_all()
        return self.partitions.note(messages)

    def check_all(self) -> None:
        """Raises OperationRefused if any key is uncertain."""
        self.partitions.check_all()
        for key in self.uncertain.copy():  # A blocking view is updated by another thread.
            self.check(key)

    def check(self, key: str | bytes) -> None:
        """Raises OperationRefused if the key is uncertain."""
        self.partitions.check(key)
        if key in self.uncertain:
            raise OperationRefused(
                "retention may have deleted a key's last value, and kept an older one from before a split or merge: "
                "publish or delete such keys again, or accept the stored values with `magnetar topics policy "
                f"{self._topic} --cleanup compact` (key=`{key!r}` keys=`{len(self.uncertain)}`)"
            )
