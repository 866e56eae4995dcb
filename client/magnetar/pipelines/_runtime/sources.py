"""The input topics of a pipeline instance: receives their messages and tracks their end offsets."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack

from magnetar.client import (
    Client,
    CursorDescription,
    MagnetarError,
    Message,
    MessageId,
    Position,
    RetriableError,
    Schema,
    StreamConsumer,
)
from magnetar.client._tooling.admin import aborted_ranges
from magnetar.client._tooling.consumers import (
    LOAD_POLL_S,
    TopicConsumer,
    core_of,
    has_caught_up,
    table_fetcher_of,
    table_reader,
)
from magnetar.client.message_id import received_id
from magnetar.client.positions import ReceivedShard
from magnetar.pipelines._runtime.end_offsets import KnownEnds, TopicShard
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.recovery.repairs import InputChanged
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._state.cursors import confirmed_ends, describe_all_shards

GROUP_ROWS_MAX = 10_000

COUNT_S = 2.0
"""Interval between measurements of the lag."""


class PipelineSources:
    """The consumers of the active pipeline instance.

    Args:
        subscription: The name of the pipeline's subscription on every topic.
        steps: Tracks how far each shard was processed, and is told which shards exist.
        stack: Closes the consumers.
        known: The shards that the topics had at the start, as far as that was checked.

    Attributes:
        floors: The floors of the subscriptions, as last fetched.
        paused: The topics whose subscriptions were paused at that time.
    """

    def __init__(
        self,
        client: Client,
        subscription: str,
        steps: StepsOfRun,
        waiting: OutageMonitor,
        stack: AsyncExitStack,
        known: Mapping[str, set[int]],
    ) -> None:
        self._client, self._subscription, self._steps = client, subscription, steps
        self._waiting, self._stack = waiting, stack
        self._known = dict(known)
        self.floors: dict[TopicShard, int] = {}
        self._fetched_ends: dict[TopicShard, int] = {}
        self.paused: set[str] = set()
        self._reported: set[str] = set()
        self._sources: dict[str, StreamConsumer] = {}
        """Consumers by topic. The tables of queries have a separate consumer because they are read first."""
        self.behind: int | None = None
        """The number of messages that the steps have not processed, as last counted."""
        self.looked_at = self._counted_at = time.monotonic()
        self._ends = KnownEnds(self.looked_at)
        self._shards: dict[str, dict[int, ReceivedShard]] = {}
        """The shards of each topic, as the steps know them."""
        self._floors: dict[TopicShard, int] = {}
        """The subscription delivers nothing below these offsets. A child shard starts at the end of its parents."""
        self._counting: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._counting.set_result(True)
        stack.callback(lambda: self._counting.cancel())

    async def open(self, topics: Sequence[str], start: Position) -> None:
        if topics:
            source = self._consumer(topics, start, Schema.any())
            with self._waiting.on(f"{', '.join(topics)} can be read"):
                self._sources |= dict.fromkeys(topics, await self._stack.enter_async_context(source))

    async def subscribe(self, topics: Sequence[str], start: Position) -> None:
        """Creates the subscriptions, so that the topics retain their rows until `open` is called."""
        if topics:
            with self._waiting.on(f"{', '.join(topics)} can be read"):
                async with self._consumer(topics, start, None):
                    pass

    def _consumer(self, topics: Sequence[str], start: Position, schema: Schema | None) -> StreamConsumer:
        consumer = self._client.stream_consumer(topics, subscription=self._subscription, start=start, schema=schema)
        core_of(consumer).is_local = True  # The pipeline's state has offsets, which mean nothing in another cluster.
        return consumer

    async def receive(self, *topic: str, timeout_s: float) -> list[Message]:
        """Receives messages from all topics that share a consumer with the given topic. Raises InputChanged."""
        if not topic:
            return []
        source = self._sources[topic[0]]
        found = await source.receive_batch(GROUP_ROWS_MAX, timeout=timeout_s)
        # Tables and streams have separate consumers. Update only this consumer's shards, because the last messages of
        # the other consumer may not have been processed yet.
        self._shards = self._shards | {one.topic: self._received(one) for one in core_of(source).by_topic}
        self._check_same_topics()
        self._steps.layout(self._shards)
        self._steps.partitioned.update(one.topic for one in core_of(source).by_topic if one.has_partitions)
        is_reached = self._is_reached()
        if found or is_reached:
            self._waiting.on_response()
        else:
            self._waiting.begin(f"{', '.join(self._sources)} can be read")
        return found

    def update_shards(self) -> None:
        """Records which shards exist and which were read to the end. Raises InputChanged.

        All received messages must be processed.
        """
        self.looked_at = time.monotonic()
        self._shards = {one.topic: self._received(one) for one in self._intakes}
        self._check_same_topics()
        self._steps.layout(self._shards)

    def _check_same_topics(self) -> None:
        """A consumer skips a deleted topic, and continues in a new topic with its name. The positions must follow."""
        present = {one.topic for one in self._intakes}
        for topic, shards in self._shards.items():
            related = {id for shard, one in shards.items() for id in (shard, *one.parents)}
            if related:
                if self._known.get(topic, related).isdisjoint(related):
                    raise InputChanged
                self._known[topic] = {*shards}
        if not present.issuperset(self._sources):
            raise InputChanged

    def _received(self, topic_consumer: TopicConsumer) -> dict[int, ReceivedShard]:
        return {
            shard: one._replace(at_end=one.at_end and not self._ends.has_more((topic_consumer.topic, shard)))
            for shard, one in topic_consumer.received().items()
        }

    @property
    def ends_known_at(self) -> float:
        """The monotonic time at which the shards that were read to the end were last known to have no more messages."""
        return self._ends.known_at

    def report_pauses(self, report: Callable[[str], None]) -> None:
        """Reports each pause once, because a run would otherwise seem to hang."""
        for topic in sorted(self.paused - self._reported):
            report(
                f"the subscription is paused, so no rows of {topic} arrive: end the pause with `magnetar subscriptions "
                f"resume {topic} {self._subscription}`"
            )
        self._reported = self.paused

    @property
    def _intakes(self) -> list[TopicConsumer]:
        return [topic_consumer for source in set(self._sources.values()) for topic_consumer in core_of(source).by_topic]

    def _is_reached(self) -> bool:
        """Returns whether all shards are open and the cluster responds to the periodic requests for end offsets."""
        now = time.monotonic()
        if self._counting.done():
            responses = self._counting.result()
            if now - self._counted_at >= COUNT_S:
                self._counted_at, self._counting = now, asyncio.create_task(self._count_behind())
        else:
            responses = now - self._counted_at < COUNT_S
        return responses and all(
            fetcher.is_open for topic_consumer in self._intakes for fetcher in topic_consumer.fetchers.values()
        )

    def ack(self, topic: str, id: MessageId) -> None:
        """Acknowledges a shard up to this message, which no later run needs to read again."""
        source = self._sources[topic]
        if (fetcher := core_of(source).fetcher_of(id.shard)) is not None and id.offset is not None:
            # The pipeline has processed this position, whichever delivery it came from.
            id = received_id(id.shard, id.offset, fetcher.cursor_version)
        source.ack_up_to(id)

    async def ends(self, topics: Sequence[str]) -> dict[tuple[str, int], int]:
        """Returns the end offset of each shard that has messages to process."""
        found = {(topic, cursor.shard): cursor.end_offset for topic, cursor in await self._cursors(topics)}
        self._fetched_ends |= found
        return found

    def take_fetched_ends(self) -> dict[TopicShard, int]:
        """Returns the end offsets that were fetched since the last call."""
        found, self._fetched_ends = self._fetched_ends, {}
        return found

    async def confirmed_ends(self, topics: Sequence[str]) -> dict[TopicShard, int]:
        """Returns end offsets that follow every message which was confirmed before this call."""
        with self._waiting.on(f"the end offsets of {', '.join(topics)} are confirmed"):
            return {
                (topic, shard): end
                for topic in topics
                for shard, end in (await confirmed_ends(self._client, topic, self._subscription)).items()
            }

    def unreached(self, ends: Mapping[TopicShard, int]) -> dict[TopicShard, int]:
        """Returns the end offsets below which messages may still arrive.

        Only offsets are compared. A consumer's own report that it is at the end of a shard is not used, because the
        consumer also reports that while messages are still in flight.
        """
        return {
            shard: end
            for shard, end in ends.items()
            if end > max(self._steps.next_in(*shard), self._floors.get(shard, 0))
        }

    async def still_expected(self, ends: Mapping[TopicShard, int]) -> dict[TopicShard, int]:
        """Like `unreached`, but first asks the cluster which messages were deleted or skipped."""
        if not (ends := self.unreached(ends)):
            return {}
        topics = sorted({topic for topic, _ in ends})
        existing = await self.confirmed_ends(topics)
        cursors = await self._cursors(sorted({topic for topic, _ in existing}))
        self._floors = {shard: floor for shard, floor in self._floors.items() if shard[0] not in topics}
        self._floors |= {(topic, cursor.shard): cursor.floor for topic, cursor in cursors}
        return self.unreached({shard: end for shard, end in ends.items() if shard in existing})

    async def trimmed(self, topics: Sequence[str]) -> list[str]:
        """Returns the topics whose first messages were deleted. Requires that no message has been processed yet."""
        # In a compacted topic, the floor also passes the messages that newer ones have superseded.
        topics = [topic for topic in topics if topic not in self._steps.compacted]
        found: list[str] = []
        for topic, cursor in await self._cursors(topics):
            if topic not in found and (passed := range(cursor.floor)):
                with self._waiting.on("the pipeline's subscriptions are checked"):
                    aborted = await aborted_ranges(
                        self._client, topic, self._subscription, cursor.shard, passed, only_first=True
                    )
                if aborted != [passed]:
                    found.append(topic)
        return found

    def has_several_partitions(self, topic: str) -> bool:
        consumers = core_of(self._sources[topic]).by_topic
        return any(one.topic == topic and one.has_partitions and len(one.open_shards) > 1 for one in consumers)

    async def check_last_values(self, topic: str, is_stopping: Callable[[], bool]) -> None:
        """Raises OperationRefused if a new table would get a row that a deleted message may have replaced."""
        shards = self._shards[topic]
        has_ancestors = any(parent in shards for shard in shards.values() for parent in shard.parents)
        if not has_ancestors and not self.has_several_partitions(topic):
            return
        view = self._client.table(topic)
        with self._waiting.on(f"the last values in {topic} are checked"):
            async with table_reader(view) as reader:
                fetcher = table_fetcher_of(reader)
                gaps = fetcher.gaps
                gaps.partitions.can_leave_out = False
                while not is_stopping() and (
                    gaps.affect_values or gaps.partitions.affect_values or not fetcher.has_begun
                ):
                    if await has_caught_up(view, reader):
                        gaps.check_all()
                        fetcher.report_assumption(topic)
                        return
                    gaps.note(await reader.receive_batch(GROUP_ROWS_MAX, timeout=LOAD_POLL_S))

    async def _cursors(self, topics: Sequence[str]) -> list[tuple[str, CursorDescription]]:
        with self._waiting.on("the end offsets of the topics are fetched"):
            return [
                (topic, cursor)
                for topic in topics
                for cursor in (await describe_all_shards(self._client, topic, self._subscription)).shards
            ]

    async def _count_behind(self) -> bool:
        """Measures the lag. Returns False if the cluster does not respond."""
        asked_at, behind, ends, floors = time.monotonic(), 0, {}, {}
        paused, limited = set(), set()
        for topic in self._sources:
            try:
                found = await describe_all_shards(self._client, topic, self._subscription)
            except RetriableError:
                return False
            except MagnetarError:  # Retrying would not help, for example because the topic was deleted.
                continue
            if found.paused is not None:
                paused.add(topic)
            elif found.rate is not None:
                limited.add(topic)
            for one in found.shards:
                floors[topic, one.shard], self._fetched_ends[topic, one.shard] = one.floor, one.end_offset
                place = max(one.floor, self._steps.next_in(topic, one.shard))
                if one.end_offset > place:
                    behind += one.end_offset - place
                    ends[topic, one.shard] = one.end_offset
        self._ends.on_response(asked_at, ends, paused | limited)
        self.behind, self.floors, self.paused = behind + self._steps.deferred_rows(), floors, paused
        return True
