"""Notices an input topic that was deleted, and then restored or created again under its name.

Such a topic has only new shards, in which the pipeline has no position. A restored topic also has the pipeline's
subscription of an earlier time, so it delivers processed rows again. Its messages keep their offsets and publish times,
so the last processed message of each former shard identifies the new shard, which takes over the position. If that
message is gone, so are the earlier ones, and no row can be repeated.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress

from magnetar.client import LATEST, Client, InvalidArgument, NotAuthorized, ShardDescription, TopicNotFound
from magnetar.pipelines._state.store import POSITIONS, SOURCE_KEYS, PipelineState
from magnetar.pipelines.pipeline import Pipeline


async def follow_replaced_topics(
    client: Client, pipeline: Pipeline, state: PipelineState, report: Callable[[str], None]
) -> None:
    """Moves the positions to the shards of restored topics, and reports the mirrored topics that were created again.

    Raises:
        InvalidArgument: A query with windows reads a restored topic. Its state refers to the former shards.
    """
    for topic in pipeline.topics:
        positions, shards = dict(state.rows(POSITIONS + topic).items()), list[ShardDescription]()
        with suppress(NotAuthorized, TopicNotFound):
            shards += (await client.admin.topics.describe(topic)).shards if positions else ()
        if not shards or any(str(id) in positions for one in shards for id in (one.shard, *one.parents)):
            continue
        ends = {id: json.loads(row.value) for id, row in positions.items()}
        found = await _restored_shards(
            client, topic, shards, {id: (one["next"] - 1, one.get("time", 0)) for id, one in ends.items()}
        )
        if found and any(one.topic == topic for step in pipeline.queries if step.every_us for one in step.streams):
            raise InvalidArgument(
                "a topic was restored, and windows cannot continue in it: start again with empty state, for example "
                f"with `magnetar pipelines reset {pipeline.name} --from earliest --accept-loss` (topic=`{topic}`)"
            )
        for former, shard in found.items():
            state.put(POSITIONS + topic, former, None)
            state.put(POSITIONS + topic, str(shard), positions[former])
        if not found and topic in state.rows(SOURCE_KEYS):
            report(
                f"{topic} was deleted and created again, so the results keep any row whose deletion the pipeline has "
                f"not read: to remove such rows, run `magnetar pipelines delete {pipeline.name}`, drop the pipeline's "
                "targets, and start it again"
            )


async def _restored_shards(
    client: Client, topic: str, shards: Sequence[ShardDescription], lasts: dict[str, tuple[int, int]]
) -> dict[str, int]:
    """Returns the new id of each former shard, given the offset and publish time of its last processed message."""
    found, ends = dict[str, int](), {one.shard: one.end_offset for one in shards}
    newest_us = max(time_us for _, time_us in lasts.values())
    for shard in sorted(shards, key=lambda one: one.shard):
        for former in sorted(lasts.keys() - found.keys(), key=int):  # A restore keeps the order of the ids.
            offset, time_us = lasts[former]
            if not shard.start_offset <= offset < shard.end_offset:
                continue
            stored_us = await _publish_time(client, topic, ends, shard.shard, offset)
            if stored_us == time_us:
                found[former] = shard.shard
                break
            if stored_us > newest_us and await _publish_time(client, topic, ends, shard.shard, 0) > newest_us:
                break  # The shard has only rows that are newer than all processed ones.
    return found


async def _publish_time(client: Client, topic: str, ends: dict[int, int], shard: int, offset: int) -> int:
    """Returns the publish time of a shard's first message from an offset on, or -1 if there is none."""
    async with client.reader(topic, start=ends | {shard: offset}, stop=LATEST, create=False) as reader:
        while messages := await reader.receive_batch():
            for message in (one for one in messages if one.batch.shard == shard):
                return message.batch.publish_time_us
    return -1
