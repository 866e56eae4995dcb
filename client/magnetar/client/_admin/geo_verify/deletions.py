"""Decides whether retention can explain that a copy lacks a message.

A shard deletes its oldest messages first, and stores the messages of an origin and a slot in the order of their
positions. A message that follows one that the shard still has was therefore not deleted from that shard.
"""

import math
from collections import defaultdict
from collections.abc import Iterable

from magnetar.v1 import geo_inspection_pb2 as pb


class Deletions:
    """What one cluster may have deleted of a topic whose own messages have the origin `origin`."""

    def __init__(self, origin: bytes) -> None:
        self._origin = origin
        self._shards: dict[int, pb.ShardCopy] = {}
        self._lineages: dict[int, set[int]] = {}
        """Each shard with its ancestors."""
        self._starts: dict[int, int] = {}
        """The shards that have lost messages or a parent, each with the offset from which it was read without a gap."""
        self._firsts: defaultdict[int, dict[tuple[bytes, int, int], int]] = defaultdict(dict)
        """For each of these shards, the first position of each origin and range of slots in it and its descendants."""

    def add_shard(self, shard: pb.ShardCopy) -> None:
        """Notes a shard before it is read, and after its parents."""
        is_new = shard.shard_id not in self._shards
        self._shards[shard.shard_id] = shard
        parents = [self._shards[one] for one in shard.parents if one in self._shards]
        self._lineages[shard.shard_id] = {shard.shard_id}.union(*(self._lineages[one.shard_id] for one in parents))
        first_offset = max((one.end_offset for one in parents), default=0)
        if is_new and (len(parents) < len(shard.parents) or shard.start_offset > first_offset):
            self.deleted_below(shard.shard_id, shard.start_offset)

    def deleted_below(self, shard_id: int, offset: int) -> None:
        self._starts[shard_id] = offset
        self._firsts.pop(shard_id, None)

    def add_batches(self, shard_id: int, batches: Iterable[pb.BatchDigests]) -> None:
        affected = self._lineages[shard_id] & self._starts.keys()
        for batch in batches:
            for one in affected:
                self._firsts[one].setdefault((batch.origin, batch.first_slot, batch.last_slot), batch.positions[0])

    def explains(self, partition: int, origin: bytes, slot: int, position: int) -> bool:
        shards = (one for one in self._starts if holds(self._shards[one], partition, slot))
        return any(position < self._first_kept(one, origin, slot) for one in shards)

    def _first_kept(self, shard_id: int, origin: bytes, slot: int) -> float:
        if origin == self._origin:
            return self._starts[shard_id]
        firsts = self._firsts[shard_id].items()
        return min((at for (of, first, last), at in firsts if of == origin and first <= slot <= last), default=math.inf)


def holds(shard: pb.ShardCopy, partition: int, slot: int) -> bool:
    return shard.partition == partition and shard.first_slot <= slot <= shard.last_slot
