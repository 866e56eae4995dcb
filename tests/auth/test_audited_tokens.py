"""The audit log identifies rejected tokens, and never has their secrets."""

import asyncio

import grpc
import pytest

from magnetar.client import NotAuthenticated, NotAuthorized
from magnetar.client._transport.rpc import BROKER_SERVICE
from testing.broker_fixtures import cluster
from testing.kafka_acls import AclClient
from testing.pulsar import Refused
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]


def scram_login(shared, token):
    from confluent_kafka import Producer

    errors = []
    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "_".join(token.split("_")[:2]), "sasl.password": token}
    port = {"bootstrap.servers": shared.kafka_address, "security.protocol": "SASL_PLAINTEXT", "log_level": 0}
    producer = Producer(port | login | {"error_cb": errors.append})
    while not any(error.name() == "_AUTHENTICATION" for error in errors):
        producer.poll(0.05)


@pytest.mark.process
@pytest.mark.parametrize("end", ["expiry", "revocation"])
async def test_a_token_that_has_ended_is_audited_by_its_id_in_every_protocol(shared, cluster, end):
    token, other = await shared.token("app"), await shared.token("app")
    token_id, secret = token.split("_", 2)[1:]
    await shared.admin.access.grant("token:app", "app-*", "produce")
    connected = await shared.pulsar(token)
    if end == "expiry":
        cluster.ahead_us += 2 * 3600 * 10**6
    else:
        await shared.admin.access.tokens.revoke(token_id)
    with pytest.raises(EOFError):
        await connected.receive()
    assert [one["principal"] for one in shared.audited(token_id=token_id, decision="refused")] == ["token:app"]
    with pytest.raises(NotAuthenticated):
        await (await shared.native(token)).admin.topics.list()
    with pytest.raises(Refused):
        await shared.pulsar(token)
    await asyncio.to_thread(scram_login, shared, token)
    logins = shared.audited(token_id=token_id, principal="anonymous")
    assert {one["method"] for one in logins} >= {"ListTopics", "Pulsar", "Kafka"}
    for text in (other, f"mgt_{secret.replace('_', '').replace('-', '')}_x"):
        async with AclClient(shared.kafka_address) as kafka:
            await kafka.log_in(text)
    assert {one.get("token_id") for one in shared.audited(principal="anonymous")} <= {
        token_id,
        other.split("_")[1],
        None,
    }
    assert secret not in (shared.folder / "audit.log").read_text()


async def test_a_stream_that_is_refused_unread_has_a_target(shared):
    login = (("authorization", f"Bearer {await shared.token('app')}"),)
    credentials = grpc.ssl_channel_credentials(shared.ca.read_bytes())
    async with grpc.aio.secure_channel(shared.broker.tls_address, credentials) as channel:
        call = channel.stream_stream(BROKER_SERVICE + "Consume")(iter([b""]), metadata=login, timeout=20)
        assert b"token:app does not have permission" in await call.read()
    assert {one["target"] for one in shared.audited(principal="token:app")} == {"*/*/*"}


async def test_a_producer_that_tries_to_consume_is_recorded_with_the_subscription(shared):
    await shared.admin.access.grant("token:app", "app-1", "produce")
    with pytest.raises(NotAuthorized):
        async with (await shared.native(await shared.token("app"))).queue_consumer("app-1", subscription="s"):
            pass
    assert {one["target"] for one in shared.audited(principal="token:app")} == {"public/default/app-1 s"}
