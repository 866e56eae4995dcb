"""Builds and stores the objects that restores and repairs write.

A shard's *archive* is its sequence of numbered objects in the object store. It has no gaps in its numbers or offsets.
Lost messages are therefore replaced by entries of the kind LOST, which cover their offsets and which readers skip.
"""

import asyncio
import random
from collections.abc import Iterator
from typing import NamedTuple

from magnetar.broker.tier.claims import claim
from magnetar.catalog.errors import operation_refused
from magnetar.managed_log.tier_access import TierAccess
from magnetar.tier.objects import OBJECT_BYTES_MAX, DamagedObject, ObjectBuilder, ObjectHead
from magnetar.tier.survey import READ_BLOCKS, ShardObjects, Span
from magnetar.v1.tier_pb2 import ArchiveHeader
from magnetar.wire import envelope
from magnetar.wire.entry import encode_lost

CLAIM_ATTEMPTS = 4
ENTRIES_PER_TURN = 256
"""The number of entries to process before other tasks may run."""


class Salvaged(NamedTuple):
    """A copy of an object. `damage` is empty if the original is intact."""

    builder: ObjectBuilder
    damage: str
    lost_messages: int


async def salvaged(shard: ShardObjects, head: ObjectHead) -> Salvaged:
    """Copies the intact blocks of an object, and marks the messages of the damaged blocks as lost.

    Raises StoreUnavailable.
    """
    builder, damage, lost = ObjectBuilder(head.header), "", 0
    block, step = 0, READ_BLOCKS
    while block < len(head.header.index):
        try:
            envelopes: Iterator[bytes | memoryview] = (
                e.envelope for e in await shard.blocks(head, block, block + step)
            )
        except DamagedObject as error:
            if step > 1:
                step = 1
                continue
            damage, lost = damage or str(error), lost + head.row(block + 1).offset - head.row(block).offset
            envelopes = _lost_block(head, block)
        for count, data in enumerate(envelopes, 1):
            builder.add(data)
            if count % ENTRIES_PER_TURN == 0:
                await asyncio.sleep(0)
        block += step
    # Keep the original sizes, because the shard's record and the headers of later objects depend on them.
    builder.header.payload_bytes, builder.header.last_time_us = head.header.payload_bytes, head.header.last_time_us
    return Salvaged(builder, damage, lost)


def _lost_block(head: ObjectHead, block: int) -> Iterator[bytes]:
    first, end = head.row(block), head.row(block + 1)
    for entry_id in range(first.entry_id, end.entry_id):
        payload = encode_lost(first.offset if entry_id == first.entry_id else end.offset, end.offset, first.time_us)
        yield envelope.encode(head.header.ledger_id, entry_id, -1, 0, payload)


def placeholders(span: Span, like: ArchiveHeader, time_us: int, byte_range: range) -> Iterator[ObjectBuilder]:
    """Yields objects that mark all offsets of the span as lost.

    The span's recorded size is divided among them. Raises RpcError.
    """
    count = span.next - span.first
    if not 0 < count <= span.messages:
        raise operation_refused(
            "the archive has objects that do not belong together: remove the wrong object from the store "
            f"(shard=`{like.shard_id}` number=`{span.first}`)"
        )
    for index in range(count):
        start, end = (span.start_offset + span.messages * part // count for part in (index, index + 1))
        before, after = (byte_range.start + len(byte_range) * part // count for part in (index, index + 1))
        builder = builder_like(like, span.first + index, before)
        builder.add(envelope.encode(0, 0, -1, 0, encode_lost(start, end, time_us)))
        builder.header.payload_bytes, builder.header.ends_segment = after - before, True
        yield builder


def builder_like(like: ArchiveHeader, number: int, bytes_before: int) -> ObjectBuilder:
    """Returns a builder for another object of the same shard."""
    header = ArchiveHeader(topic=like.topic, shard_id=like.shard_id, number=number, bytes_before=bytes_before)
    header.first_slot, header.last_slot, header.log_start = like.first_slot, like.last_slot, like.log_start
    return ObjectBuilder(header)


async def ensure_writable(tier: TierAccess, rng: random.Random) -> None:
    """Claims the store if this broker has no recent claim. Raises RpcError while tiering is paused."""
    await tier.confirm()
    for _ in range(CLAIM_ATTEMPTS):
        if not tier.may_write:
            await claim(tier, rng)
    if not tier.may_write:
        raise operation_refused("tiering is paused, so nothing can be written to the store: see `magnetar tier status`")


async def store_verified(tier: TierAccess, name: str, data: bytes) -> bool:
    """Creates an object unless it exists, and returns whether the store now has exactly this data."""
    async with tier.uploads.transfer(len(data)):
        await tier.create(name, data)
        return await tier.read(name, 0, OBJECT_BYTES_MAX) == data
