"""Compaction moves old messages to new ledgers, which an earlier metadata backup does not know."""

import pytest
from archive.archived_cluster import ArchivedCluster, payloads

from magnetar.client import OperationRefused

pytestmark = pytest.mark.slow


async def test_a_backup_from_before_a_round_gets_a_warning_and_has_all_keys(cluster: ArchivedCluster) -> None:
    await cluster.admin.topics.create("orders")
    await cluster.admin.topics.policy("orders", cleanup="compact")
    await cluster.publish(3)
    await cluster.admin.topics.compact("orders", wait=True)
    await cluster.publish(1)
    await cluster.back_up()
    await cluster.admin.topics.compact("orders", wait=True)
    await cluster.lose_metadata()

    assert (await cluster.restore_metadata()).compacted == ("public/default/orders",)
    assert payloads(await cluster.rows()) == cluster.sent[-10:]
    await cluster.admin.topics.compact("orders", wait=True)
    assert payloads(await cluster.rows()) == cluster.sent[-5:]


async def test_a_topic_with_archived_messages_cannot_be_compacted(cluster: ArchivedCluster) -> None:
    await cluster.admin.tier.set(cluster.tier.as_uri())
    await cluster.create()
    await cluster.publish(2)
    await cluster.admin.tier.offload("orders", wait=True)
    with pytest.raises(OperationRefused, match="archived messages cannot be compacted"):
        await cluster.admin.topics.policy("orders", cleanup="compact")
