"""Prepares a cluster in one process for the console's storage pages."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from prometheus_client import CollectorRegistry

from magnetar.client import Client
from magnetar.roles.bookie import repair_workers
from testing.broker_world import Cluster


async def fill(client: Client, topic: str, messages: int, size_bytes: int) -> None:
    """Publishes messages that cannot be compressed, one at a time, so that a segment can end after each."""
    async with client.producer(topic) as producer:
        for number in range(messages):
            await producer.send(os.urandom(size_bytes), key=f"gate-{number}")


@asynccontextmanager
async def repairing(cluster: Cluster) -> AsyncIterator[None]:
    """Runs the repair workers of all bookies, which carry out rebalance operations."""
    async with AsyncExitStack() as stack:
        directory = cluster.new_directory()
        await directory.start()
        stack.push_async_callback(directory.stop)
        for bookie in cluster.bookies.values():
            workers = repair_workers(bookie, directory, cluster.store, cluster.keyspace, CollectorRegistry())
            workers.start()
            stack.push_async_callback(workers.stop)
        yield
