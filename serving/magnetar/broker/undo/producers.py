"""Rebuilds the sequences of named producers and the idempotency keys that a deleted shard had at its end.

Unnamed producers and those of Kafka clients are left out. A Kafka client may begin at sequence 0 again in a topic that
has been away, and its messages would then be dropped as duplicates.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from magnetar.broker.undo.survey import ShardPlan
from magnetar.ledger.client import ReadError
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.metadata.model.records import ShardState
from magnetar.shard.producers.dedup import KAFKA_ID_PREFIX, ProducerState, ProducerTable
from magnetar.shard.producers.snapshot import decode_states, encoded_chunks, restore_keys
from magnetar.shard.shard import replay_producers


async def restored_producers(plan: ShardPlan) -> list[bytes] | None:
    """Returns the chunks of the new shard's producer table, or None if something that they need cannot be read.

    An idempotency key keeps the former id of its message, which is the id that the application has received.
    """
    shard, last = plan.source, plan.source.past.last
    try:
        state = await shard.last_state()
    except ReadError:
        return None
    if state.covered_offset > shard.end_offset:
        return None
    is_sealed = last.state is ShardState.SEALED
    table = ProducerTable(shard.end_offset if is_sealed else max(state.covered_offset, last.start_offset))
    for chunk in state.producers:
        table.keys = restore_keys(table.keys, chunk, shard.shard_id, table.covered_offset)
        table.restore(() if is_sealed else decode_states([chunk]))
        await asyncio.sleep(0)
    for part in [part for part in shard.ranges if part.end > table.covered_offset]:
        async for found in shard.entries(part):
            if found.missing:
                return None
            for entry in stored_entries(found.payload):
                if entry.end_offset > table.covered_offset:
                    replay_producers(table, entry, last)
    named = (one for one in table.states() if one.named and not one.producer_id.startswith(KAFKA_ID_PREFIX))
    chunks = []
    for chunk in encoded_chunks(_shifted(one, plan.shift) for one in named):
        chunks.append(chunk)
        await asyncio.sleep(0)
    if table.keys is not None:
        table.keys.stores_checksums = True  # Undo needs the same feature level.
        chunks += table.keys.encoded()
    return chunks


def _shifted(state: ProducerState, shift: int) -> ProducerState:
    return replace(state, recent=tuple(one._replace(first_offset=one.first_offset + shift) for one in state.recent))
