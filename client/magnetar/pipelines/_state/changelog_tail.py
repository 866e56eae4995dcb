"""Reads the tail of a pipeline's changelog for commands.

A state can take gigabytes, so commands read only the summary that each commit carries.
"""

import asyncio
from collections import defaultdict
from typing import NamedTuple

from magnetar.client import LATEST, Client, MessageId, SubscriptionNotFound
from magnetar.pipelines._state.changelog import RUN, state_topic
from magnetar.pipelines._state.checkpoint import PIECE, CommitAssembly, CommitPart, StateUnreadable, decode_part
from magnetar.pipelines._state.cursors import describe_all_shards
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines._state.summary import StateSummary

MORE_MESSAGES = 8
"""The factor by which each step of the search for the newest commit reaches further back.

A search is needed because parts of an interrupted commit may follow the newest commit.
"""


class NewestCommit(NamedTuple):
    """The last complete commit.

    Attributes:
        start: The offset of the commit's first message.
        oldest: The offset of the oldest message that the state needs.
    """

    start: int
    shard: int
    oldest: int
    summary: StateSummary


async def newest_commit(client: Client, pipeline: str, end: MessageId | None = None) -> NewestCommit | None:
    """Returns the last complete commit (before the message `end`, if given), or None if there is none.

    Raises:
        TopicNotFound: The pipeline has no state topic.
        StateUnreadable: The commit cannot be read.
    """
    topic = state_topic(pipeline)
    try:
        [cursor] = (await describe_all_shards(client, topic, RUN)).shards
    except SubscriptionNotFound:  # The pipeline's first start was interrupted.
        return None
    end = end or MessageId(cursor.shard, cursor.end_offset)
    upper, count = end.offset or 0, 1
    while upper > cursor.floor:  # Messages below the ack floor may have been deleted.
        found = None
        start = max(cursor.floor, upper - count)
        async with client.reader(topic, start=MessageId(end.shard, start), stop=LATEST) as reader:
            async for message in reader:
                if (offset := message.id.offset or 0) >= upper:
                    break
                part = decode_part(message.payload, with_changes=False)
                if part.ends_commit:
                    found = _newest(topic, MessageId(end.shard, offset), part)
        if found is not None:
            return found
        upper, count = start, count * MORE_MESSAGES
    return None


def _newest(topic: str, last: MessageId, part: CommitPart) -> NewestCommit:
    if part.summary is None:
        raise StateUnreadable(
            f"an older version wrote the newest commit: run the pipeline once with this version (topic=`{topic}`)"
        )
    return NewestCommit((last.offset or 0) - part.part, last.shard, part.oldest, StateSummary.decode(part.summary))


async def read_columns(client: Client, pipeline: str) -> PipelineState:
    """Returns a partial state with only the names, positions and columns. It is empty if nothing was committed.

    Raises:
        TopicNotFound: The pipeline has no state topic.
        StateUnreadable: A commit cannot be read.
    """
    newest = await newest_commit(client, pipeline)
    if newest is None:
        return PipelineState()
    state = newest.summary.state()
    wanted = defaultdict(set)
    for space, key, offset in newest.summary.columns:
        wanted[newest.start if offset is None else offset].add((space, key))
    for offset, keys in wanted.items():
        assembly = CommitAssembly()
        start = MessageId(newest.shard, offset)
        async with client.reader(state_topic(pipeline), start=start, stop=LATEST) as reader:
            async for message in reader:
                # Decode in a thread and discard unwanted rows: a commit may be large, and other requests are waiting.
                part = await asyncio.to_thread(decode_part, message.payload)
                some = [change for change in part.changes if change[0] == PIECE or change[:2] in keys]
                changes = assembly.add(part._replace(changes=some))
                if changes is not None:
                    for space, key, row in changes:
                        if (space, key) in keys:
                            state.put(space, key, row)
                    break
    return state
