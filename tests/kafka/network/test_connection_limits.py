"""The Kafka port limits its connections, and health says when it rejects clients."""

import asyncio

from magnetar.broker_api.network.connection_limits import NOTICE_S, ConnectionLimits
from magnetar.client import connect
from magnetar.kafka.protocol.apis import ApiKey
from testing.broker_world import eventually
from testing.kafka_client import RawKafkaClient


def test_a_host_at_its_limit_leaves_the_rest_of_the_port_to_others():
    limits = ConnectionLimits(3, 2, "Kafka")
    assert [bool(limits.admit(host, 0)) for host in "aaabc"] == [False, False, True, False, True]
    assert "port is full" in limits.notices(NOTICE_S)[0]
    limits.release("a")
    assert (len(limits.notices(1)), limits.notices(NOTICE_S)) == (1, [])


async def test_health_names_a_host_that_has_reached_its_limit(cluster):
    broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", kafka_connections_per_host=1)
    async with RawKafkaClient(f"127.0.0.1:{broker.protocols[0].port}") as first, connect(broker.address) as native:
        await first.ask(ApiKey.API_VERSIONS, version=0)
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.protocols[0].port)
        assert await reader.read() == b""
        writer.close()
        assert "127.0.0.1 has reached its limit" in str((await native.admin.cluster.health()).notices)
    await eventually(lambda: not broker.protocols[0].listeners._limits._hosts)
