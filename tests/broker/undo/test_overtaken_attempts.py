"""Another request changes the metadata while a restore begins.

For example, a client that loses its connection repeats its restore at another broker, while the first attempt runs.
"""

import asyncio

import pytest
from broker.undo.test_restore_at import NS, with_backlog

from magnetar.broker.tier.hidden_topic import HiddenTopic
from magnetar.broker.undo.new_shard import NewShard
from magnetar.client import AlreadyExists, OperationRefused


@pytest.fixture
async def restores(cluster, monkeypatch):
    return Restores(cluster.admin.topics, await with_backlog(cluster), monkeypatch)


class Restores:
    def __init__(self, topics, at, monkeypatch):
        self._topics, self._at, self._monkeypatch = topics, at, monkeypatch

    async def whole(self):
        await self._topics.restore("t", self._at, as_topic="u")

    async def interrupted(self):
        async def failing(*_, **__):
            raise TimeoutError

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(NewShard, "append", failing)
            with pytest.raises(OperationRefused, match="run the command again"):
                await self.whole()

    async def overtaken_by(self, rival):
        """Runs the rival after this restore has read the topic's record, and before it writes the record."""
        store = HiddenTopic.try_store

        async def late(*arguments):
            self._monkeypatch.setattr(HiddenTopic, "try_store", store)
            await rival()
            return await store(*arguments)

        self._monkeypatch.setattr(HiddenTopic, "try_store", late)
        await self.whole()


async def test_it_continues_the_attempt_that_has_overtaken_it(cluster, restores):
    await restores.interrupted()
    await restores.overtaken_by(restores.interrupted)
    assert await cluster.numbers("u") == list(range(20))


async def test_it_says_that_the_topic_exists_if_the_other_attempt_has_finished(cluster, restores):
    await restores.interrupted()
    with pytest.raises(AlreadyExists):
        await restores.overtaken_by(restores.whole)
    assert await cluster.numbers("u") == list(range(20))


async def test_it_does_not_start_a_cancelled_restore_again(cluster, restores):
    await restores.interrupted()
    with pytest.raises(OperationRefused, match="was cancelled"):
        await restores.overtaken_by(lambda: cluster.admin.topics.cancel_restore("u"))
    assert await cluster.broker.topics.find(f"{NS}/u") is None


async def test_it_has_to_start_again_if_the_source_was_split_during_the_interruption(cluster, restores):
    await restores.interrupted()
    await cluster.admin.topics.split("t")
    await cluster.send("t", range(20, 30))
    await cluster.moment()
    with pytest.raises(OperationRefused, match=r"its source has new shards .*cancel-restore public/default/u"):
        await restores.whole()
    await cluster.admin.topics.cancel_restore("u")
    await restores.whole()
    assert sorted(await cluster.numbers("u")) == list(range(30))


async def test_it_counts_again_if_the_topic_limit_was_written_meanwhile(cluster, restores):
    """Each broker that creates a topic writes the limit's record."""
    await cluster.admin.limits.namespace(NS, topics=10)
    await restores.overtaken_by(lambda: cluster.admin.limits.namespace(NS, topics=11))
    assert await cluster.numbers("u") == list(range(20))


async def test_it_names_a_topic_limit_that_was_reached_meanwhile(cluster, restores):
    await cluster.admin.limits.namespace(NS, topics=10)
    with pytest.raises(OperationRefused, match="has reached its topic limit"):
        await restores.overtaken_by(lambda: cluster.admin.limits.namespace(NS, topics=1))
    assert await cluster.broker.topics.find(f"{NS}/u") is None


async def test_it_succeeds_under_a_topic_limit_while_other_topics_are_created(cluster, restores):
    await cluster.admin.limits.namespace(NS, topics=100)
    await asyncio.gather(restores.whole(), *(cluster.admin.topics.create(f"other{number}") for number in range(60)))
    assert await cluster.numbers("u") == list(range(20))
