"""Decides what one round of a link sends, and to which shards of the peer. `link_task.py` explains the rounds.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.partitions import partition_shards
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import ShardRecord, TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.rpc.message_sizes import ORDINARY_BATCH_BYTES
from magnetar.shard.geo.pieces import CannotSend, Ends, Outgoing, outgoing

ROUND_BYTES_MAX = 4 << 20
ROUND_BATCHES_MAX = 4_000
"""The limits of one round. A round always has at least one batch, however large that is."""

_FIELD_BYTES = 5
"""The bytes that a request needs for each piece, in addition to the piece."""


class Target(NamedTuple):
    """A shard of the peer."""

    shard_id: int
    first_slot: int
    last_slot: int


@dataclass(slots=True)
class Round:
    """The messages from the link's position up to `end_offset`.

    Attributes:
        batches: The batches that the peer needs.
        size_bytes: The size of the batches that were examined, including those that came from the peer.
        last_time_us: The publish time of the last entry that was examined.
    """

    end_offset: int
    bytes_max: int
    batches: list[Outgoing] = field(default_factory=list)
    size_bytes: int = 0
    last_time_us: int = 0
    is_full: bool = False

    def add(self, entries: Sequence[StoredEntry], ends: Ends, next_unacked: Callable[[int], int]) -> None:
        """Adds batches until the round is full. The entries must continue the round.

        A batch is left out only if all its messages are acknowledged, which means that an operator has skipped them.
        The round ends before a batch that cannot be sent. Raises CannotSend if the round would then be empty.
        """
        for entry in entries:
            self.last_time_us = entry.publish_time_us
            for batch in entry.batches:
                if batch.end_offset <= self.end_offset:
                    continue
                is_over = self.size_bytes + len(batch.batch) > self.bytes_max or len(self.batches) >= ROUND_BATCHES_MAX
                if self.size_bytes and is_over:
                    self.is_full = True
                    return
                if next_unacked(batch.first_offset) < batch.end_offset:
                    try:
                        self.batches += list(outgoing(entry, batch, ends))
                    except CannotSend:
                        if not self.batches:
                            raise
                        self.is_full = True
                        return
                self.size_bytes += len(batch.batch)
                self.end_offset = batch.end_offset
            self.end_offset = max(self.end_offset, entry.end_offset)

    def end_before(self, refused: CannotSend) -> bool:
        """Removes the batch that cannot be sent, and all later ones. Returns whether anything is left to send."""
        self.batches = [one for one in self.batches if one.stored.first_offset < refused.first_offset]
        self.end_offset = refused.first_offset
        return bool(self.batches)


def targets_of(shard: ShardRecord, topic: TopicRecord, shards: Sequence[Target], partitions: int) -> list[Target]:
    """Returns the shards of the peer that together take all messages of this shard. Raises RpcError.

    Args:
        shards: The open shards of the peer's topic, in the order of its partitions if it has any.
        partitions: The number of partitions of the peer's topic.
    """
    if bool(topic.partitions) != bool(partitions):
        raise geo_conflict(
            "the topic has partitions in only one of the clusters: recreate the standby's copy with "
            f"`magnetar geo reseed {topic.topic}`"
        )
    if topic.partitions:
        return [_same_partition(shard, topic, shards)]
    found = [one for one in shards if one.first_slot <= shard.last_slot and shard.first_slot <= one.last_slot]
    found.sort(key=lambda one: one.first_slot)
    is_covered = bool(found) and found[0].first_slot <= shard.first_slot and shard.last_slot <= found[-1].last_slot
    if not is_covered or any(one.last_slot + 1 != following.first_slot for one, following in pairwise(found)):
        raise unavailable(f"the peer's shards do not cover all keys: check its version (topic=`{topic.topic}`)")
    return found


def _same_partition(shard: ShardRecord, topic: TopicRecord, partitions: Sequence[Target]) -> Target:
    own = partition_shards(topic)
    if shard.shard_id not in own[: len(partitions)]:
        raise unavailable(f"the peer has not added the partition yet (topic=`{topic.topic}` shard=`{shard.shard_id}`)")
    target = partitions[own.index(shard.shard_id)]
    if (target.first_slot, target.last_slot) != (shard.first_slot, shard.last_slot):
        raise geo_conflict(
            "the partitions of the two clusters divide the keys differently: recreate the standby's copy with "
            f"`magnetar geo reseed {topic.topic}`"
        )
    return target


def one_request(pieces: Sequence[bytes]) -> Sequence[bytes]:
    """Returns the first pieces, as many as fit into a request. Dividing a batch can make it larger."""
    size_bytes = 0
    for count, piece in enumerate(pieces):
        size_bytes += len(piece) + _FIELD_BYTES
        if count and size_bytes > ORDINARY_BATCH_BYTES:
            return pieces[:count]
    return pieces
