"""The transport in a cluster that has been upgraded, but whose feature level has not been raised."""

import asyncio

import pytest
from celery_transport.test_connections import consuming, send
from kombu import Connection

from magnetar.integrations.celery import Refused
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Put
from testing.broker_fixtures import cluster  # noqa: F401
from testing.broker_world import KEYSPACE
from testing.gateway_world import gateway_for


async def test_a_consumer_is_refused_until_the_cluster_can_release_messages(cluster):  # noqa: F811
    def use(url):
        with Connection(url) as connection:
            send(connection, "job")
            with pytest.raises(Refused, match="cluster level --raise"), consuming(connection):
                pass

    await cluster.store.txn([], [Put(KEYSPACE.level(), encode_counter(9))])
    async with gateway_for(f"127.0.0.1:{(await cluster.start_broker()).port}", "jobs") as gateway:
        await asyncio.to_thread(use, gateway.addresses.http.replace("http", "magnetar"))
