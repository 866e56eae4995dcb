"""Compacts topics on request."""

import asyncio
from dataclasses import dataclass

from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import OperationRefused
from magnetar.v1 import compaction_pb2 as pb

POLL_FIRST_S = 0.05
POLL_S_MAX = 2.0
STALLED_S = 30.0
"""How long `compact` waits while brokers report a problem and make no progress."""


@dataclass(frozen=True, slots=True)
class CompactionProgress:
    """The result of `topics.compact`.

    Attributes:
        dirty_bytes: The approximate size of the messages that are not compacted yet.
        done: Whether all messages that the topic had at the start of the call are compacted, apart from an active
            segment that needs `force`.
        problem: What prevents further compaction, or an empty string.
    """

    topic: str
    dirty_bytes: int
    done: bool
    problem: str = ""


class CompactionCalls(AdminCalls):
    """Base class of the admin API for topics."""

    async def compact(
        self, topic: str, *, wait: bool = False, requested: bool = False, dry_run: bool = False, force: bool = False
    ) -> CompactionProgress:
        """Compacts the current messages of a compacted topic now, regardless of its compaction ratio.

        The compaction lag still applies, and messages stay until all subscriptions have acknowledged them.

        Args:
            topic: The topic name.
            wait: Whether to return only when the messages are compacted. If false, a shard that moves to another broker
                forgets the request.
            requested: Whether to enable compaction if a Kafka client set `cleanup.policy=compact` while the cluster ran
                a release that kept all messages.
            dry_run: If true, only the progress is reported.
            force: Whether to compact the active segment of a Quix Streams changelog too. The job loses state unless
                it was stopped cleanly.

        Raises:
            TopicNotFound: The topic does not exist.
            OperationRefused: The topic is not compacted, or a problem has prevented progress for 30 seconds.
        """
        request = pb.CompactTopicRequest(topic=full_topic(topic), requested=requested, dry_run=dry_run, force=force)
        last = await self._call("CompactTopic", request, pb.CompactTopicResponse)
        pause_s, stalled_s = POLL_FIRST_S, 0.0
        while wait and not dry_run and last.end_offsets:
            if stalled_s >= STALLED_S:
                raise OperationRefused(f"compaction is not finished: {last.problem} (topic=`{last.topic}`)")
            await asyncio.sleep(pause_s)
            request = pb.CompactTopicRequest(topic=last.topic, end_offsets=last.end_offsets, force=force)
            before, last = last, await self._call("CompactTopic", request, pb.CompactTopicResponse)
            stalled_s = stalled_s + pause_s if last.problem and last.dirty_bytes >= before.dirty_bytes else 0.0
            pause_s = min(1.5 * pause_s, POLL_S_MAX)
        return CompactionProgress(last.topic, last.dirty_bytes, not last.end_offsets, last.problem)
