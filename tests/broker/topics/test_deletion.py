"""The deletion of a topic, against others that delete it or use its name again."""

from random import Random
from typing import Any

import pytest

from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.catalog.companion_topics import Role
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import Delete
from magnetar.node.rpc import unavailable
from magnetar.wire.names import schedule_of
from testing.broker_world import KEYSPACE, TOPIC
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore


async def test_a_late_deletion_spares_the_schedule_of_a_new_topic_with_the_same_name() -> None:
    async with MemoryStore() as store:
        await raise_level(store, KEYSPACE, NEWEST_LEVEL)
        topics = TopicCatalog(store, KEYSPACE, IdBlocks(store, KEYSPACE), lambda: 1_000)

        async def with_schedule() -> TopicRecord:
            await topics.create(TOPIC, 1)
            return await topics.get_or_create(schedule_of(TOPIC), Role(TopicPurpose.SCHEDULE, TOPIC))

        class Served:
            used_again: TopicRecord | None = None

            async def delete(self, shard_id: int) -> None:
                await store.txn([], [Delete(KEYSPACE.shard(shard_id))])
                if self.used_again is None and await topics.find(schedule_of(TOPIC)) is None:
                    await topics.finish_deleting(TOPIC)  # Another broker does.
                    self.used_again = await with_schedule()
                    raise unavailable("the shard's owner keeps changing")

        await with_schedule()
        served: Any = Served()
        await TopicDeletions(topics, served, Random(0)).delete(TOPIC)
        found = await topics.find(schedule_of(TOPIC))
        assert found is not None
        assert found.record == served.used_again


async def test_the_schedule_is_deleted_also_if_a_read_shows_the_topic_before_its_deletion(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A new topic with this name would get the messages that wait there."""
    async with FaultyStore(MemoryStore()) as store:
        await raise_level(store, KEYSPACE, NEWEST_LEVEL)
        topics = TopicCatalog(store, KEYSPACE, IdBlocks(store, KEYSPACE), lambda: 1_000)
        await topics.create(TOPIC, 1)
        await topics.get_or_create(schedule_of(TOPIC), Role(TopicPurpose.SCHEDULE, TOPIC))
        past = [await store.get(KEYSPACE.topic(TOPIC))]
        mark = topics.mark_schedule

        async def mark_late(topic: str) -> TopicRecord | None:
            topics._missed_changes(())
            store.stale[KEYSPACE.topic(TOPIC)] = past
            return await mark(topic)

        class Served:
            async def delete(self, shard_id: int) -> None:
                await store.txn([], [Delete(KEYSPACE.shard(shard_id))])

        monkeypatch.setattr(topics, "mark_schedule", mark_late)
        served: Any = Served()
        await TopicDeletions(topics, served, Random(0)).delete(TOPIC)
        assert (await topics.find(TOPIC), await topics.find(schedule_of(TOPIC)), past) == (None, None, [])
