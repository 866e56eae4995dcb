"""Archives and restores work in a cluster that has used the other features."""

from dataclasses import dataclass

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from archive.archived_cluster import ArchivedCluster, payloads

from magnetar.archive import list_topics
from magnetar.client import EARLIEST
from magnetar.metadata.cluster.backup_task import restore
from testing.gateway_world import gateway_for

pytestmark = pytest.mark.slow

PARTITION = TopicPartition("clicks", 0)


@dataclass
class Price:
    cents: int


def kafka(cluster: ArchivedCluster) -> dict[str, str]:
    return {"bootstrap_servers": f"127.0.0.1:{cluster.broker.protocols[0].port}"}


async def use_features(cluster: ArchivedCluster) -> None:
    client, admin = cluster.client, cluster.admin
    await cluster.create("clicks", partitions=1)
    async with AIOKafkaProducer(**kafka(cluster), transactional_id="t") as producer, producer.transaction():
        await producer.send("clicks", b"click")
        await producer.send_offsets_to_transaction({PARTITION: 1}, "group")
    await admin.topics.create("jobs")
    await admin.subscriptions.create("jobs", "workers", type="queue", start=EARLIEST)
    async with client.producer("jobs", name="named") as producer:
        await producer.send(b"named")
    await admin.topics.split("jobs")
    async with client.producer("jobs") as producer:
        await producer.send(b"later", deliver_after=3600)
        async with client.transaction() as transaction:
            transaction.send(producer, b"committed")
    await admin.access.grant("token:app", "public/default/jobs", "produce")
    await admin.rebalance.auto(enabled=True)
    await admin.topics.create("prices")
    await admin.topics.policy("prices", cleanup="compact")
    async with client.producer("prices", schema=Price) as producer:
        await producer.send(Price(3), key="tea")


async def test_a_cluster_with_internal_topics_is_restored_as_its_dry_run_says(archived: ArchivedCluster) -> None:
    await use_features(archived)
    before = {topic: await archived.rows(topic) for topic in ("clicks", "jobs", "prices", "jobs.later")}
    assert all(before.values())
    await archived.back_up()
    await archived.publish(12)
    await archived.evict()
    await archived.evict("clicks")
    async with archived.client.producer("newer") as producer:
        await producer.send(b"one")
    await archived.admin.tier.offload("newer", wait=True)
    await archived.lose_metadata()
    next(archived.tier.glob("*/cluster.json")).unlink()
    files, backup = archived.files(), archived.folder / "backup"

    rehearsed = await restore(archived.store, backup, now_us=archived.now_us(), dry_run=True)
    assert rehearsed.unknown_archives == ("public/default/newer",)
    assert not (await archived.store.range(archived.keyspace.root)).items
    assert await archived.restore_metadata() == rehearsed
    assert archived.files() == files

    assert {topic: await archived.rows(topic) for topic in before} == before
    assert await archived.admin.schemas.list()
    assert (await archived.admin.access.check("token:app", "produce", "jobs")).allowed
    assert (await archived.admin.rebalance.auto()).enabled
    async with AIOKafkaConsumer(**kafka(archived), group_id="group") as consumer:
        assert await consumer.committed(PARTITION) == 1
    await archived.admin.tier.resume(take_over=True)
    async with archived.client.producer("orders") as producer, archived.client.transaction() as transaction:
        transaction.send(producer, b"after")
    await archived.evict()
    assert payloads(await archived.rows()) == [*archived.sent, b"after"]


async def test_a_lease_of_a_lost_message_does_not_cover_the_message_at_its_offset(cluster: ArchivedCluster) -> None:
    await cluster.create("jobs", evicts=False)
    await cluster.admin.subscriptions.create("jobs", "work", type="queue", start=EARLIEST)
    async with gateway_for(cluster.broker.address, "jobs") as gateway:
        await gateway.publish("kept")
        await gateway.on_queue("ack", *await gateway.pull())
        await cluster.back_up()
        [shard] = cluster.broker.served
        shard.log._appender.end_segment()
        await gateway.publish("lost")
        [lost] = await gateway.pull()
    await cluster.lose_metadata()
    await cluster.restore_metadata()
    async with gateway_for(cluster.broker.address, "jobs") as gateway:
        assert await gateway.publish("new") == [lost["id"]]
        await gateway.on_queue("ack", lost)
        assert [message["payload"] for message in await gateway.pull(wait=30)] == ["new"]


async def test_the_empty_folder_of_a_deleted_topic_is_not_a_topic(archived: ArchivedCluster) -> None:
    (archived.objects()[0].parents[2] / f"{1:020}" / "about").mkdir(parents=True)
    assert len(list_topics(archived.tier)) == 1
    assert payloads(archived.archived_rows()) == archived.sent
