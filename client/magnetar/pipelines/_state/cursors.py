"""How far the subscriptions of a pipeline are."""

from __future__ import annotations

from magnetar.client import Client, ClusterUnavailable
from magnetar.client._admin.results import SubscriptionDescription


async def describe_all_shards(client: Client, topic: str, subscription: str) -> SubscriptionDescription:
    """Raises RetriableError if the owner of a shard does not answer: else its messages and consumers would seem to be
    none. Raises TopicNotFound, SubscriptionNotFound."""
    found = await client.admin.subscriptions.describe(topic, subscription)
    if found.uncounted_shards or not found.shards:
        raise ClusterUnavailable(
            f"the owner of a shard does not answer: try again: topic=`{topic}` shards=`{found.uncounted_shards}`"
        )
    return found
