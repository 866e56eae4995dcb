"""Limits in a cluster that enforces access control."""

from datetime import timedelta

import pytest

from magnetar.client import EARLIEST, NotAuthorized, OperationRefused, connect
from testing.secured_kafka import broker, ca

__all__ = ["broker", "ca"]
pytestmark = pytest.mark.slow


@pytest.fixture
async def client_of(broker, ca):
    secrets = {}
    async with connect(f"127.0.0.1:{broker.port}") as client:
        access = client.admin.access
        for name, actions in {"limited": ["admin", "view"], "free": ["admin"], "operator": ["operate"]}.items():
            secrets[name] = (await access.tokens.create(name, expires=timedelta(hours=1))).secret
            await access.grant(f"token:{name}", "*/*/*", actions)
        await access.mode("enforce")
    return lambda name: connect(broker.tls_address, ca=ca, token=secrets[name])


async def test_only_an_operator_changes_limits_and_they_bind_one_principal_everywhere(client_of) -> None:
    async with client_of("operator") as operator, client_of("limited") as limited, client_of("free") as free:
        await operator.admin.limits.principal("token:limited", topics=1)
        assert (await limited.admin.limits.principal("token:limited")).topics == 1
        with pytest.raises(NotAuthorized):
            await limited.admin.limits.principal("token:limited", unset="topics")
        with pytest.raises(NotAuthorized):
            await limited.admin.limits.namespace("a/b", topics=0)
        await limited.admin.topics.create("a/b/first", shards=64)
        with pytest.raises(OperationRefused, match="token:limited"):
            await limited.admin.topics.create("c/d/second")
        await free.admin.topics.create("c/d/second")


async def test_a_throttled_consumer_does_not_hold_up_another_principal_in_its_queue(client_of) -> None:
    async with client_of("operator") as operator, client_of("limited") as limited, client_of("free") as free:
        await operator.admin.limits.principal("token:limited", delivery_bytes=1)
        async with free.producer("tasks", compression="none") as producer:
            await producer.send_many([bytes(1000)] * 200)
        async with (
            limited.queue_consumer("tasks", subscription="s", start=EARLIEST),
            free.queue_consumer("tasks", subscription="s") as consumer,
        ):
            for _ in range(200):
                consumer.ack(await consumer.receive(timeout=20))
