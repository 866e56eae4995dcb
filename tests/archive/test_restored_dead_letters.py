"""A metadata restore can cut a dead letter topic at an earlier point than the topic in which the messages failed."""

import pytest
from archive.archived_cluster import ArchivedCluster, payloads

from magnetar.client import EARLIEST, DeadLetter

pytestmark = pytest.mark.slow

DEAD = "public/default/jobs.q.dead"


async def fail_and_redrive(cluster: ArchivedCluster, payload: bytes) -> None:
    client = cluster.client
    async with client.producer("jobs") as producer:
        await producer.send(payload)
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        while (message := await queue.receive()).payload != payload:
            await queue.ack(message)
        await queue.dead_letter(message, "bad")
    await client.admin.topics.redrive(DEAD)


async def test_a_dead_letter_with_a_reused_offset_is_republished(
    cluster: ArchivedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.shard.subscriptions.shard_subscriptions.RECONNECT_GRACE_S", 0.0)
    await cluster.create("jobs", evicts=False)
    await fail_and_redrive(cluster, b"old")
    await cluster.admin.topics.policy(DEAD, retention="1d")
    await cluster.back_up()
    [shard] = cluster.broker.served.of_topic(DEAD)
    shard.log._appender.end_segment()
    await fail_and_redrive(cluster, b"lost")
    await cluster.lose_metadata()
    await cluster.restore_metadata()
    await fail_and_redrive(cluster, b"new")
    assert payloads(await cluster.rows("jobs")).count(b"new") == 2
