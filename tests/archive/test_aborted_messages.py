"""An archive holds only committed messages, so none of its readers needs to know about transactions."""

import asyncio

import pytest
from archive.archived_cluster import ArchivedCluster, payloads

from testing.broker_world import eventually
from testing.open_transaction import OpenTransaction, publish_aborted


async def publish_mixed(cluster: ArchivedCluster) -> list[bytes]:
    async with cluster.client.producer("orders") as producer:
        await publish_aborted(cluster.client, producer, b"secret 1")
        async with cluster.client.transaction() as tx:
            tx.send(producer, b"committed")
        await producer.send(b"plain")
        await publish_aborted(cluster.client, producer, b"secret 2", b"secret 3")
    return [b"committed", b"plain"]


async def test_aborted_messages_are_not_uploaded(cluster: ArchivedCluster) -> None:
    await cluster.create()
    expected = await publish_mixed(cluster)
    await cluster.evict()
    assert not any(b"secret" in data for data in cluster.files().values())
    [shard] = cluster.broker.served.of_topic("public/default/orders")
    shard.log.transactions.aborted.clear()  # The next owner has no aborted offsets for evicted segments.
    assert payloads(await cluster.rows()) == payloads(cluster.archived_rows()) == expected
    assert (await cluster.admin.tier.verify("orders")).problems == ()


async def test_a_segment_is_uploaded_only_when_its_transactions_are_settled(cluster: ArchivedCluster) -> None:
    await cluster.create()
    async with cluster.client.producer("orders") as producer:
        waiting = await OpenTransaction.begin(cluster.client, lambda tx: tx.send(producer, b"secret"))
        await producer.send(b"plain")
        await cluster.admin.tier.offload("orders")
        [shard] = cluster.broker.served.of_topic("public/default/orders")
        await eventually(lambda: shard.log.record.segments[0].messages == 2)
        assert await shard.log.archive.offloader()._due_segment() is None
        await waiting.abort()
    await cluster.evict()
    assert payloads(cluster.archived_rows()) == [b"plain"]


@pytest.mark.slow
async def test_an_object_is_rebuilt_without_aborted_messages(cluster: ArchivedCluster) -> None:
    await cluster.create(evicts=False)
    expected = await publish_mixed(cluster)
    await cluster.admin.tier.offload("orders", wait=True)
    for path in cluster.objects():
        path.unlink()
    report = await cluster.admin.tier.verify("orders", accept_loss=True)
    assert (report.replaced_objects, report.lost_messages) == (1, 0)
    assert payloads(cluster.archived_rows()) == expected


@pytest.mark.slow
async def test_committed_messages_stay_after_a_restore_that_lacks_their_outcome(cluster: ArchivedCluster) -> None:
    await cluster.admin.topics.create("orders")
    async with cluster.client.producer("orders") as producer:
        await producer.send(b"plain")
        await cluster.back_up()
        async with cluster.client.transaction() as tx:
            tx.send(producer, b"committed")
    await cluster.lose_metadata()
    await cluster.restore_metadata()
    async with cluster.client.reader("orders") as reader, asyncio.timeout(20):
        assert [(await reader.receive()).payload for _ in range(2)] == [b"plain", b"committed"]
