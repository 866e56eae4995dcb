"""Finds the clients and pipelines that the deletion of a topic affects."""

from contextlib import suppress
from typing import TYPE_CHECKING

from magnetar.text.format import number_of
from magnetar.wire.names import pipeline_of

if TYPE_CHECKING:
    from magnetar.client import Client

LOOKUP_S = 5.0
"""A deletion must also work while parts of the cluster do not respond."""
NAMED_MAX = 10


async def users_of(client: Client, topic: str) -> list[str]:
    """Returns a sentence about each kind of user that the caller may see. It never fails."""
    import asyncio

    from magnetar.client import MagnetarError

    found: list[str] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            for describe in (_clients, _pipelines):
                with suppress(MagnetarError):
                    found += await describe(client, topic)
    return found


async def _clients(client: Client, topic: str) -> list[str]:
    from magnetar.client._tooling.admin import connected_producers

    producers, names = await connected_producers(client.admin.topics, topic)
    users = [number_of(producers, "producer") + (f" ({_listed(names)})" if names else "")] if producers else []
    users += [
        f"{number_of(one.consumers, 'consumer')} of {one.subscription}"
        for one in await client.admin.subscriptions.list(topic)
        if one.consumers and not pipeline_of(one.subscription)
    ]
    return [f"connected clients, which may create the topic again: {_listed(users)}"] if users else []


async def _pipelines(client: Client, topic: str) -> list[str]:
    from magnetar.pipelines._tools.admin import pipelines_using

    users = [f"{name} ({use})" for name, use in await pipelines_using(client, topic)]
    return [f"pipelines that use the topic: {_listed(users)}"] if users else []


def _listed(names: list[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f", and {more} more" if more > 0 else "")
