"""Finds out whether a topic still has the rows that a pipeline has processed."""

from collections.abc import Mapping, Sequence
from enum import Enum

from magnetar.client import Client, NotAuthorized, ShardDescription, TopicNotFound
from magnetar.client._tooling.admin import is_compacted
from magnetar.pipelines._state.progress import positions_in
from magnetar.pipelines._state.store import FORGOTTEN_SHARDS, PIPELINE, PipelineState, generation_in


class Loss(Enum):
    """What has happened to some of the processed rows of a topic."""

    COMPACTED = "compacted"
    """Later rows of their keys have replaced them. The topic still has what a table or a keyed copy needs."""
    DELETED = "deleted"


def processed_offsets(state: PipelineState, topic: str) -> dict[int, range]:
    """Returns the processed offsets of each shard. They start at 0 if the first offset was not recorded."""
    return {shard: range(one.first, one.next) for shard, one in positions_in(state, topic).items()}


async def find_loss(client: Client, state: PipelineState, topic: str) -> Loss | None:
    """Returns None if the topic has all processed rows. `state` needs only the rows of a summary."""
    if not (processed := processed_offsets(state, topic)):
        return None
    try:
        shards = {one.shard: one for one in (await client.admin.topics.describe(topic)).shards}
    except TopicNotFound:
        return Loss.DELETED
    firsts = {id: max(offsets.start, _origin(shards, id)) for id, offsets in processed.items() if id in shards}
    forgotten = state.rows(PIPELINE).get(FORGOTTEN_SHARDS + topic)
    if (
        len(firsts) < len(processed)
        or (forgotten is not None and forgotten.value.endswith(b".%d" % generation_in(state)))
        or any(shards[id].start_offset > first for id, first in firsts.items())
    ):
        return Loss.COMPACTED if await _is_only_compacted(client, topic) else Loss.DELETED
    return Loss.COMPACTED if any((shards[id].compacted_to or 0) > first for id, first in firsts.items()) else None


async def has_lost_beginning(client: Client, topic: str, described: Sequence[ShardDescription]) -> bool:
    """Returns whether a topic has deleted its first messages, other than by compaction. Raises NotAuthorized."""
    shards = {one.shard: one for one in described}
    is_trimmed = any(one.start_offset > _origin(shards, one.shard) for one in described)
    return is_trimmed and not await _is_only_compacted(client, topic)


async def _is_only_compacted(client: Client, topic: str) -> bool:
    """Raises NotAuthorized if the topic is compacted and the client may not read whether retention applies too."""
    try:
        return (await client.admin.topics.policy(topic)).cleanup == "compact"
    except NotAuthorized:
        if await is_compacted(client, topic):
            raise
        return False
    except TopicNotFound:
        return False


def _origin(shards: Mapping[int, ShardDescription], id: int) -> int:
    """Returns the offset of the first message that a shard has ever had, or a lower one if its parents are gone."""
    return max((shards[parent].end_offset for parent in shards[id].parents if parent in shards), default=0)
