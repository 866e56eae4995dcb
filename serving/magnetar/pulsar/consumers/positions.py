"""Converts between message ids and offsets where that takes a look into the log."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.metadata.model.records import Anchor, AtOffset, TopicRecord
from magnetar.pulsar import ids
from magnetar.pulsar.consumers import acks
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import ones
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import only_subscription
from magnetar.wire.entry import EntryBatch
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import chunk_place

SEARCHED_ENTRIES_MAX = 100_000
"""How many entries without a message for the consumer the search for its last message passes."""


class LastBatch(NamedTuple):
    """The last batch with messages for a consumer. `bits` is the bit set of those messages.

    For a chunked message, it is the first chunk.
    """

    batch: EntryBatch
    bits: int


async def offset_at_id(shard: ServedShard, topic: TopicRecord, named: pb.MessageId) -> int:
    """Returns the first offset of the named entry, within the log. The client drops what it does not want of it."""
    record, offset = shard.log.record, ids.offset_of(max(named.entry, 0))
    if named.ledger == ids.LATEST_ID:
        return await shard.position(Anchor.LATEST)
    if named.ledger < 0:
        return shard.log.kept_from
    if named.entry >= 0 and not ids.is_whole(named.entry) and not ids.is_lone(named.entry):
        needs_size = ids.floor_after(named.entry) is None
        offset = acks.cumulative(pb.MessageId(entry=named.entry), await batch_sizes(shard, [offset] * needs_size))
    found = ids.offset_from_earlier(record, topic.lost_tails, named.ledger, offset)
    if found is None:
        raise Refusal(
            "the message id belongs to another topic or partition: use an id from this one, or a time "
            f"(topic=`{shard.topic}` id=`{named.ledger}:{named.entry}`)"
        )
    if found > shard.log.end_offset:
        await shard.check_end()  # A newer owner may have stored the message.
    return await shard.position(AtOffset(max(found, shard.log.kept_from)))


async def offset_in_batch(shard: ServedShard, first: int, named: pb.MessageId) -> int:
    """Returns the offset of the message that an id's bits name within its batch, which begins at `first`."""
    if not named.unacked_bits or named.entry != ids.whole_entry(first):
        return first
    return max(first, acks.cumulative(named, await batch_sizes(shard, [first])))


async def batch_sizes(shard: ServedShard, firsts: Iterable[int]) -> dict[int, int]:
    """Returns the sizes of the stored batches that begin at these offsets, as `acks.py` describes them."""
    wanted, sizes, read_to = set(firsts), {}, 0
    for first in sorted(wanted):
        if read_to <= first < shard.log.stable_offset:
            with suppress(OffsetTrimmed):
                entry = await shard.log.read_entry(first)
                found = [one for one in entry.batches if one.first_offset in wanted]
                sizes.update({one.first_offset: acks.size_of(one.batch, one.count) for one in found})
                read_to = entry.end_offset
    return sizes


async def last_batch(shard: ServedShard, subscription: str, floor: int) -> LastBatch | None:
    """Finds the last message that a subscription, or a reader if the name is "", can receive.

    Clients read until they have seen this message. They would wait forever for one that was aborted, compacted away or
    rejected by a filter. With a filter, the search ends at `floor`, because the rejected messages may be many.
    """
    await shard.check_end()
    log, end = shard.log, shard.log.stable_offset
    lowest = floor if subscription in shard.filtering.filters.by_subscription else min(floor, log.kept_from)
    later_chunks = 0
    for _ in range(SEARCHED_ENTRIES_MAX):
        if end <= lowest:
            return None
        try:
            entry = await log.read_entry(end - 1)
        except OffsetTrimmed:
            return None
        for batch in reversed(entry.batches):
            index, chunks = chunk_place(batch.batch)
            is_whole_message = not chunks or (index == 0 and later_chunks == chunks - 1)
            if is_whole_message and (bits := _receivable(shard, subscription, batch)):
                return LastBatch(batch, bits)
            later_chunks = later_chunks + 1 if index else 0
        end = entry.first_offset
        await asyncio.sleep(0)
    raise Refusal("the topic ends with too many messages that this consumer skips: try again", ErrorCode.NOT_READY)


def _receivable(shard: ServedShard, subscription: str, batch: EntryBatch) -> int:
    is_for_another = only_subscription(batch.batch, batch.count) not in ("", subscription)
    if is_for_another and (subscription or shard.log.keeping.compaction is not None):
        return 0
    first = batch.first_offset
    bits = int.from_bytes(batch.present, "little") or ones(batch.count)
    for start, end in shard.filtering.filters.rejected(subscription, LoadedBatch(first, batch.count, batch.batch)):
        bits &= ~(ones(end - start) << start - first)
    return bits
