"""Topics with partitions, over the administration API."""

from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import AlreadyExists, Client, InvalidArgument, OperationRefused, connect
from magnetar.node.rpc import RpcError
from testing.broker_world import PATIENCE_S


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def test_a_topic_with_partitions_is_created_described_and_never_cut(client: Client) -> None:
    topics = client.admin.topics
    planned = await topics.create("orders", partitions=4, dry_run=True)
    assert (len(planned.shards), planned.partitions) == (4, (0, 0, 0, 0))
    created = await topics.create("orders", partitions=4)
    shards = [shard.shard for shard in created.shards]
    assert created.partitions == tuple(shards[place] for place in (0, 2, 1, 3))
    assert (await topics.describe("orders")).partitions == created.partitions
    assert (await topics.policy("orders")).retention.days == 7
    await client.admin.namespaces.policy("public/default", retention=timedelta(days=30))
    assert (await topics.policy("orders")).retention.days == 30
    with pytest.raises(OperationRefused, match="never split or merge"):
        await topics.policy("orders", auto="on", dry_run=True)
    with pytest.raises(OperationRefused, match="never split or merge"):
        await topics.split("orders", shards[0])
    with pytest.raises(OperationRefused, match="never split or merge"):
        await topics.merge("orders", shards[:2])
    with pytest.raises(AlreadyExists):
        await topics.create("orders", partitions=4)


async def test_shards_and_partitions_exclude_each_other(client: Client) -> None:
    with pytest.raises(InvalidArgument, match="shards or partitions"):
        await client.admin.topics.create("orders", shards=2, partitions=2)
    with pytest.raises(InvalidArgument, match="1 to 1024 partitions"):
        await client.admin.topics.create("orders", partitions=1_025)


async def test_the_first_use_by_a_kafka_client_gives_a_topic_partitions(broker: Broker, client: Client) -> None:
    """Or a split comes first, and then there are none until its parent is gone."""
    topics = client.admin.topics
    used, cut = [(await topics.create(name, shards=2)).topic for name in ("used", "cut")]
    assert (await broker.topics.with_partitions(used)).partitions == 2
    with pytest.raises(OperationRefused, match="never split or merge"):
        await topics.split(used)
    assert len((await topics.describe(used)).partitions) == 2
    await topics.split(cut)
    with pytest.raises(RpcError, match="SEALED"):
        await broker.topics.with_partitions(cut)
