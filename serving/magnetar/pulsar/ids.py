"""Pulsar's message ids, which consist of a ledger id and an entry id, in terms of shards and offsets.

With their default settings, clients never acknowledge a batch of which they received only a part. A message is
therefore delivered in one of two forms:

| form | entry id | used for |
|---|---|---|
| whole | 8 * first offset + 2, with batch indices | all messages of one Send; this is also the id in its receipt |
| lone | 8 * offset + 6 | any other message, such as a native one or the remainder of a batch |

Entry ids rise in log order, and a late acknowledgement of a lone message cannot be mistaken for its batch. Clients do
arithmetic on entry ids, so the numbers next to an id mean "just before" and "just after" it.

Clients discard a message whose id is below one that they have acknowledged. The ledger id therefore rises whenever
offsets are used again: when a topic is recreated, the metadata is restored, or the loss of a log's tail is accepted.
Its upper 42 bits are the shard's creation time in milliseconds plus its restores, the next 15 bits come from the
shard's id, and the last 6 bits count the losses.

Pure: this module does no I/O.
"""

from collections.abc import Sequence

from magnetar.metadata.model.records import EPOCHS_SKIPPED, LostTail, ShardRecord
from magnetar.metadata.model.restored_ends import surviving_offset

NO_ID = -1
"""The ledger or entry id of no message. Two of them name the earliest message."""

LATEST_ID = (1 << 63) - 1

_WHOLE, _LONE = 2, 6
_LOSS_BITS, _SHARD_BITS = 6, 15
_TIME_SHIFT = _LOSS_BITS + _SHARD_BITS


def whole_entry(first_offset: int) -> int:
    return 8 * first_offset + _WHOLE


def lone_entry(offset: int) -> int:
    return 8 * offset + _LONE


def entry_before(offset: int) -> int:
    """Returns an entry id above those of all earlier messages, and below both ids of the message at this offset."""
    return 8 * offset - 1


def offset_of(entry: int) -> int:
    return entry >> 3


def is_whole(entry: int) -> bool:
    return entry & 7 == _WHOLE


def is_lone(entry: int) -> bool:
    return entry & 7 == _LONE


def floor_after(entry: int) -> int | None:
    """Returns the first offset after an entry, or None if that is the end of the batch at `offset_of(entry)`."""
    form = entry & 7
    return None if form in (_WHOLE, _WHOLE + 1) else (entry >> 3) + (form >= _LONE)


def ledger_id(shard: ShardRecord) -> int:
    """Returns the ledger id of all the shard's messages. It does not change while the shard is open."""
    return ledger_id_of(shard.shard_id, shard.created_us, shard.lost_ends)


def ledger_id_of(shard_id: int, created_us: int, lost_ends: int) -> int:
    restores, losses = divmod(lost_ends, EPOCHS_SKIPPED)
    own = shard_id % (1 << _SHARD_BITS)
    return (created_us // 1000 + restores << _TIME_SHIFT) + (own << _LOSS_BITS) + losses


def predates(ledger: int, shard: ShardRecord) -> bool:
    """Returns whether a ledger id is from before the shard was created."""
    return ledger >> _TIME_SHIFT < shard.created_us // 1000


def offset_from_earlier(shard: ShardRecord, tails: Sequence[LostTail], ledger: int, offset: int) -> int | None:
    """Lowers the offset of an id from before a restore or a loss, so that no message at a reused offset is skipped.

    Returns None if the shard never had this ledger id.
    """
    restores, losses = divmod(ledger_id(shard) - ledger, 1 << _TIME_SHIFT)
    if not (0 <= restores <= shard.lost_ends // EPOCHS_SKIPPED and losses <= shard.lost_ends % EPOCHS_SKIPPED):
        return None
    ends = [tail.offset for tail in tails if tail.shard_id == shard.shard_id][-losses:] if losses else []
    return surviving_offset(shard.restored_ends, min([offset, *ends]), restores)
