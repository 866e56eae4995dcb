"""Tracks where a log ended after each restore of the metadata, because new messages reuse the offsets beyond that end.

An offset that is stored outside its shard, such as that of a Kafka group, can survive the messages below it. It is
therefore stored with the topic's `restore_skips`, which shows how many restores have happened since.

An accepted loss reuses offsets too, but in one shard and while brokers are running. Its end is stored in the topic's
record, which all brokers watch, and an offset is stored with the epoch of its shard's last loss.

Pure: this module does no I/O.
"""

from magnetar.metadata.model.records import EPOCHS_SKIPPED, LostTail, RestoredEnd, ShardRecord

RESTORED_ENDS_MAX = 16
LOST_TAILS_MAX = 4
"""The limit for one shard."""

RestoredEnds = tuple[RestoredEnd, ...]


def with_restore(ends: RestoredEnds, skips: int) -> RestoredEnds:
    """Adds a restore. At the limit, the two oldest are merged, which can repeat messages but skips none."""
    if len(ends) >= RESTORED_ENDS_MAX:
        known = [end.offset for end in ends[:2] if end.offset is not None]
        ends = RestoredEnd(ends[0].skips + ends[1].skips, min(known, default=None)), *ends[2:]
    return *ends, RestoredEnd(skips, None)


def with_recovery(ends: RestoredEnds, end_offset: int) -> RestoredEnds:
    """Fills in the end for the restores since the last recovery of the log."""
    return tuple(RestoredEnd(end.skips, end_offset) if end.offset is None else end for end in ends)


def surviving_offset(ends: RestoredEnds, offset: int, skips_since: int) -> int | None:
    """Lowers an offset to the ends of the restores since it was stored. Returns None if one of them is unknown."""
    for end in reversed(ends):
        if skips_since <= 0:
            break
        if end.offset is None:
            return None
        offset, skips_since = min(offset, end.offset), skips_since - end.skips
    return offset


def unrecorded_skips(record: ShardRecord) -> int:
    """Returns the skips of the restores that an older version made, which added no item."""
    return max(record.lost_ends // EPOCHS_SKIPPED - sum(end.skips for end in record.restored_ends), 0)


def with_lost_tail(tails: tuple[LostTail, ...], lost: LostTail) -> tuple[LostTail, ...]:
    """Adds a loss. At the limit, the shard's two oldest are merged, which can repeat messages but skips none."""
    own = [tail for tail in tails if tail.shard_id == lost.shard_id]
    if len(own) >= LOST_TAILS_MAX:
        own[:2] = [LostTail(lost.shard_id, own[1].epoch, min(own[0].offset, own[1].offset), own[1].leader_epoch)]
    return *(tail for tail in tails if tail.shard_id != lost.shard_id), *own, lost


def last_loss_epoch(tails: tuple[LostTail, ...], shard_id: int) -> int:
    return max((tail.epoch for tail in tails if tail.shard_id == shard_id), default=0)


def before_lost_tails(tails: tuple[LostTail, ...], shard_id: int, offset: int, loss_epoch: int) -> int:
    """Lowers an offset to the ends of the losses since it was stored."""
    return min([offset, *(tail.offset for tail in tails if tail.shard_id == shard_id and tail.epoch > loss_epoch)])
