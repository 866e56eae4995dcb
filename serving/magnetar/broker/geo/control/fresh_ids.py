"""Keeps a cluster that takes over from issuing the ids of messages that it lacks.

An id consists of a shard and an offset, and a restored shard reuses the offsets of the messages that it has lost. An id
that an application has stored would then name a new message: `cancel` would cancel it, and a consumer would skip it as
a repetition. Shard ids are never reused, so each open shard is replaced by splitting it and merging the two parts.

A schedule topic with plain ids (see `shard/geo/identity.py`) is treated alike. The peer may have a shard with the same
id, and `cancel` cannot notice that an id is ambiguous while the peer's message is unsent.
"""

import asyncio
from contextlib import suppress

from magnetar.broker.geo.control.calls import shown
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.catalog.layout import open_shards
from magnetar.catalog.shard_history import PLAIN_IDS_END
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2

REPLACE_S = 10.0
"""How long a failover may be delayed. Schedule topics go first."""

MARK_BYTES = 16


async def ensure_fresh_ids(parts: ControlParts, namespace: str, *, dry_run: bool) -> list[str]:
    """Replaces the open shards that could repeat an id. Returns a warning if some topics keep theirs."""
    found = parts.topics.beginning_with(f"{namespace}/")
    left = {one.topic: one async for one, _ in found if one.geo.is_linked and not one.is_hidden and _unsafe(one)}

    async def replace_all(topic: TopicRecord) -> None:
        with suppress(RpcError):
            for shard_id in () if dry_run else _unsafe(topic):
                await _replace(parts, topic.topic, shard_id)
            del left[topic.topic]

    elastic = [one for one in left.values() if not one.partitions]
    with suppress(TimeoutError):
        async with asyncio.timeout(REPLACE_S):
            await bounded_map(replace_all, sorted(elastic, key=lambda one: one.purpose is not TopicPurpose.SCHEDULE))
    if not left:
        return []
    return [
        "new messages can get the ids of messages that this cluster lacks: discard the ids that applications have "
        f"stored for {shown(list(left))}"
    ]


def _unsafe(topic: TopicRecord) -> list[int]:
    """Returns the open shards whose next offsets may be part of ids that were issued already."""
    if topic.geo.is_diverged:
        return list(open_shards(topic))
    if topic.purpose is TopicPurpose.SCHEDULE:
        return [shard_id for shard_id in open_shards(topic) if shard_id < PLAIN_IDS_END]
    return []


async def _replace(parts: ControlParts, topic: str, shard_id: int) -> None:
    split = admin_pb2.SplitShardRequest(topic=topic, shard_id=shard_id, mark=parts.rng.randbytes(MARK_BYTES))
    children = [child.shard_id for child in (await parts.reshard(split)).children]
    merge = admin_pb2.MergeShardsRequest(topic=topic, shard_ids=children, mark=parts.rng.randbytes(MARK_BYTES))
    with suppress(RpcError):  # The parts have new ids too.
        await parts.reshard(merge)
