"""Reads the positions of a pipeline's subscriptions."""

from magnetar.client import (
    LATEST,
    Client,
    ClusterUnavailable,
    SubscriptionDescription,
    SubscriptionNotFound,
    TopicNotFound,
)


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


async def confirmed_ends(client: Client, topic: str, subscription: str) -> dict[int, int]:
    """Returns an end offset for each shard. Every message that was confirmed before this call is below these offsets.

    A description of the subscription is not reliable enough, because it may come from a replaced owner or miss a recent
    split. This function uses the dry run of a seek instead, for which each owner confirms that it still owns its shard
    and that the layout is complete.

    Raises:
        RetriableError: An owner or the metadata store did not respond, or the subscription has to be created again.
    """
    try:
        cursors = await client.admin.subscriptions.seek(topic, subscription, LATEST, dry_run=True)
    except TopicNotFound:
        return {}
    except SubscriptionNotFound:
        raise ClusterUnavailable(f"the pipeline's subscription was deleted (topic=`{topic}`)") from None
    return {cursor.shard: cursor.floor for cursor in cursors}
