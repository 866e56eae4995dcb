"""Rebuilds the sequences of named producers and the idempotency keys that a deleted shard had at its end.

Unnamed producers and those of Kafka clients are left out. A Kafka client may begin at sequence 0 again in a topic that
has been away, and its messages would then be dropped as duplicates.

A producer that has connected to a later topic with the name may have started its sequences again. It therefore gets
only the state that its messages in that topic give it.
"""

import asyncio
from collections.abc import Container
from dataclasses import replace

from magnetar.broker.undo.entries import only_committed
from magnetar.broker.undo.survey import ShardPlan
from magnetar.ledger.client import ReadError
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.metadata.model.records import ShardState
from magnetar.shard.producers.dedup import KAFKA_ID_PREFIX, ProducerState, ProducerTable
from magnetar.shard.producers.snapshot import decode_states, encoded_chunks, restore_keys
from magnetar.shard.shard import replay_producers
from magnetar.wire.entry import EntryKind


async def restored_producers(plan: ShardPlan, reconnected: Container[bytes] = ()) -> list[bytes] | None:
    """Returns the chunks of the new shard's producer table, or None if something that they need cannot be read.

    An idempotency key keeps the former id of its message, which is the id that the application has received.

    Args:
        reconnected: The ids of the named producers that have connected to a later topic.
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
    named = [_shifted(one, plan.shift) for one in table.states() if one.named and one.producer_id not in reconnected]
    if plan.later:
        table = await _continued(table, named, plan)
        named = [one for one in table.states() if one.named]
    chunks = []
    for chunk in encoded_chunks(one for one in named if not one.producer_id.startswith(KAFKA_ID_PREFIX)):
        chunks.append(chunk)
        await asyncio.sleep(0)
    if table.keys is not None:
        chunks += table.keys.encoded()
    return chunks


async def _continued(former: ProducerTable, states: list[ProducerState], plan: ShardPlan) -> ProducerTable:
    """Returns a table with these states, to which the messages of the later topics are applied."""
    table = ProducerTable(plan.source.end_offset)
    table.keys = former.keys
    table.restore(states)
    for later in plan.later:
        for part in later.source.ranges:
            async for found in later.source.entries(part):
                payload = found.payload
                if payload[0] == EntryKind.TAGGED:
                    payload, _ = only_committed(payload, (await later.source.later_changes()).outcome)
                for entry in stored_entries(later.moved(payload)):
                    replay_producers(table, entry, plan.source.past.last)
    return table


def _shifted(state: ProducerState, shift: int) -> ProducerState:
    return replace(state, recent=tuple(one._replace(first_offset=one.first_offset + shift) for one in state.recent))
