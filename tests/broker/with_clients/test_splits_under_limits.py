"""No split leaves a shard without a place under a queue's concurrency limit."""

import pytest

from magnetar.client import EARLIEST, LATEST, OperationRefused, connect
from testing.broker_world import PATIENCE_S


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def refused(change, *arguments, match, **options):
    for dry_run in (True, False):
        with pytest.raises(OperationRefused, match=match):
            await change(*arguments, dry_run=dry_run, **options)


async def test_a_split_counts_the_parent_and_sealed_shards_only_with_a_backlog(client):
    topics, subscriptions = client.admin.topics, client.admin.subscriptions
    await topics.create("t")
    for name in ("q", "other"):
        await subscriptions.create("t", name, start=EARLIEST)
    await subscriptions.limit("t", "q", concurrency=2)
    async with client.producer("t") as producer:
        await producer.send(b"1")
    await refused(topics.split, "t", match="limit public/default/t q --concurrency 3`, or wait")
    await subscriptions.limit("t", "q", concurrency=3)
    await topics.split("t")
    await refused(topics.split, "t", match="among 4 shards")
    await subscriptions.seek("t", "q", LATEST)
    await topics.split("t")
    await refused(topics.split, "t", match="--concurrency 4` \\(")
    async with client.producer("t") as producer:
        await producer.send_many([b"1"] * 30, keys=list(map(str, range(30))))
    shards = [one.shard for one in (await topics.describe("t")).shards if one.state == "OPEN"]
    await refused(topics.merge, "t", shards, match="after the merge.* among 4 shards")
    await subscriptions.seek("t", "q", LATEST)
    await topics.merge("t", shards)


async def test_partitions_are_added_only_up_to_the_concurrency(client):
    topics = client.admin.topics
    await topics.create("t", partitions=2)
    await client.admin.subscriptions.create("t", "q")
    await client.admin.subscriptions.limit("t", "q", concurrency=3)
    await refused(topics.add_partitions, "t", total=4, match="--concurrency 4")
    await topics.add_partitions("t", total=3)
    assert len((await topics.describe("t")).shards) == 3
