"""Reads the positions of a pipeline's subscriptions."""

from __future__ import annotations

from magnetar.client import Client, ClusterUnavailable
from magnetar.client._admin.results import SubscriptionDescription


async def describe_all_shards(client: Client, topic: str, subscription: str) -> SubscriptionDescription:
    """Describes a subscription, requiring a response for every shard.

    Raises:
        RetriableError: The owner of a shard did not respond. The shard would otherwise appear to have no messages and
            no consumers.
        TopicNotFound: The topic does not exist.
        SubscriptionNotFound: The subscription does not exist.
    """
    found = await client.admin.subscriptions.describe(topic, subscription)
    if found.uncounted_shards or not found.shards:
        raise ClusterUnavailable(
            f"the broker that owns a shard is not responding: try again (topic=`{topic}` "
            f"shards=`{found.uncounted_shards}`)"
        )
    return found
