"""Derives Kafka's leader epochs, with which clients detect that a partition has lost its last messages (KIP-320).

A partition's epoch rises only at a restore or an accepted loss, because a change of owner loses nothing. A loss adds 1.
A restore moves to a multiple of EPOCHS_PER_SKIP that grows with the age of the backup, so it passes the epochs of the
losses and restores that the backup does not know. Batches are stored without an epoch, and get it on delivery.

Pure: this module does no I/O.
"""

from dataclasses import replace
from typing import NamedTuple

from magnetar.metadata.model.records import EPOCHS_SKIPPED, LostTail, ShardRecord, TopicRecord
from magnetar.metadata.model.restored_ends import with_lost_tail

NO_EPOCH = -1
EPOCHS_PER_SKIP = 64
"""Kafka's 31 bits last until the ages of all restored backups add up to 63 years."""
EPOCH_MAX = (1 << 31) - 1


class LeaderEpochs(NamedTuple):
    """A partition's current epoch, and in `starts` each known epoch above 0 with the offset at which it began.

    `starts` is ordered by epoch. The offsets have no order, because a loss can reach back beyond an earlier one.
    """

    current: int
    starts: tuple[tuple[int, int], ...] = ()

    def at(self, offset: int) -> int:
        """Returns the epoch of the message at this offset."""
        for epoch, start in reversed(self.starts):
            if start <= offset:
                return epoch
        return min(self.current, 0)

    def surviving(self, epoch: int, offset: int) -> int:
        """Lowers a position that a client reached in this epoch to the first offset that has been reused since."""
        return min([offset, *(start for later, start in self.starts if later > epoch)])


NO_EPOCHS = LeaderEpochs(NO_EPOCH)
NEVER_TRUNCATED = LeaderEpochs(0)


def raised_epochs(topic: TopicRecord) -> dict[int, int]:
    """Returns the current epochs by shard id. Shards whose epoch is 0 may be left out."""
    restored = _of_restore(topic.restore_skips)
    epochs = {shard.shard_id: restored for shard in topic.shards} if restored else {}
    return epochs | {tail.shard_id: max(tail.leader_epoch, restored) for tail in topic.lost_tails}


def with_loss(topic: TopicRecord, lost: LostTail) -> TopicRecord:
    """Adds an accepted loss, which begins the partition's next epoch."""
    epoch = min(raised_epochs(topic).get(lost.shard_id, 0) + 1, EPOCH_MAX)
    return replace(topic, lost_tails=with_lost_tail(topic.lost_tails, replace(lost, leader_epoch=epoch)))


def leader_epochs(topic: TopicRecord, shard: ShardRecord) -> LeaderEpochs:
    """Returns the epochs of a shard that its owner has recovered.

    An owner from before a loss stays in the earlier epoch, because it may still deliver the lost messages from memory.
    """
    own = (tail for tail in topic.lost_tails if tail.shard_id == shard.shard_id and tail.epoch <= shard.epoch)
    starts = [(tail.leader_epoch, tail.offset) for tail in own]
    skips = topic.restore_skips
    current = max([_of_restore(skips), *(epoch for epoch, _ in starts)])
    # A partition that was added after a restore may have the number of one that the restore removed.
    if (skips_at_creation := skips - shard.lost_ends // EPOCHS_SKIPPED) > 0:
        starts.append((_of_restore(skips_at_creation), 0))
    for end in reversed(shard.restored_ends):
        if end.offset is not None:
            starts.append((_of_restore(skips), end.offset))
        skips -= end.skips
    return LeaderEpochs(current, tuple(sorted(starts)))


def _of_restore(skips: int) -> int:
    return min(skips * EPOCHS_PER_SKIP, EPOCH_MAX)
