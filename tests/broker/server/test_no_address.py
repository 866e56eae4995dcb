"""A broker that listens on every interface names no address: each client stays at the one by which it came."""

import pytest

from magnetar.broker.server import listeners as ports_module
from magnetar.client import EARLIEST, connect
from testing.broker_world import Cluster


async def test_clients_stay_at_the_address_by_which_they_came(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test itself listens on 127.0.0.1 alone.
    monkeypatch.setattr(ports_module, "is_every_interface", lambda host: True)
    broker = await cluster.start_broker()
    for host in ("127.0.0.1", "localhost"):
        async with connect(f"{host}:{broker.port}", timeout=10.0) as client:
            assert [one.address for one in await client.admin.brokers.list()] == [""]
            async with client.producer(host) as producer:
                sent = await producer.send_many([b"a", b"b"])
            async with client.stream_consumer(host, subscription="s", start=EARLIEST) as consumer:
                assert [(await consumer.receive()).id for _ in sent] == list(sent)
