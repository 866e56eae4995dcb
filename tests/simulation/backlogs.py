"""Finds the messages that a subscription has not consumed, for the checks at the end of a run."""

import asyncio

from magnetar.client._admin.results import SubscriptionDescription
from magnetar.client.client import Client

AGAIN_S = 0.2


async def counted(client: Client, topic: str, subscription: str) -> SubscriptionDescription:
    """In all shards. A session can end after the last fault, and a shard without an owner would seem to be empty."""
    while (described := await client.admin.subscriptions.describe(topic, subscription)).uncounted_shards:  # noqa: ASYNC110
        await asyncio.sleep(AGAIN_S)
    return described
