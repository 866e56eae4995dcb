"""TLS, tokens and grants."""

import asyncio
from datetime import timedelta

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.node.authorization import Caller
from magnetar.node.rpc import RpcError
from magnetar.node.tls import ServerCertificate
from magnetar.pulsar.network.login import log_in
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import eventually
from testing.pulsar import Refused, address_of
from testing.secured_kafka import ca

__all__ = ["ca"]

HOUR = timedelta(hours=1)


@pytest.fixture
async def broker(cluster, ca, request):
    return await cluster.start_broker(
        pulsar_listen="127.0.0.1:0",
        pulsar_require_tls=getattr(request, "param", False),
        encrypted=ServerCertificate(ca.parent / "tls", CollectorRegistry()),
        tls_dir="tls",
        tls_listen="127.0.0.1:0",
    )


@pytest.fixture
async def access(broker, ca):
    """An operator's view of enforced access. `app` may produce to `app-*` and consume from `read-*`."""
    async with connect(f"127.0.0.1:{broker.port}") as client:
        await client.admin.topics.create("secret")
        operator = await client.admin.access.tokens.create("operator", expires=9 * HOUR)
        await client.admin.access.grant("token:operator", "*/*/*", ["operate"])
        await client.admin.access.grant("token:app", "app-*", ["produce"])
        await client.admin.access.grant("token:app", "read-*", ["consume"])
        await client.admin.access.mode("enforce")
    async with connect(broker.tls_address, token=operator.secret, ca=ca) as client:
        yield client.admin.access


@pytest.fixture
async def token(access):
    return await access.tokens.create("app", expires=HOUR)


def proof(token):
    return {"method": "token", "credential": token.secret.encode()}


async def test_a_token_allows_what_is_granted_until_it_is_revoked(broker, access, token, dial):
    raw = await dial(broker, **proof(token))
    await raw.producer("app-orders")
    await raw.publish(b"v")
    assert (await raw.ask("list_topics", namespace="public/default")).topics == [
        "persistent://public/default/app-orders"
    ]
    for kind, topic in ("count_partitions", "secret"), ("find_owner", "missing"), ("open_producer", "read-only"):
        with pytest.raises(Refused) as refused:
            await (await dial(broker, **proof(token))).ask(kind, topic=topic)
        assert refused.value.code == ErrorCode.NOT_AUTHORIZED
    await access.revoke("token:app", "app-*")
    assert (await raw.receive()).name == "close_producer"
    await access.tokens.revoke(token.id)
    with pytest.raises(EOFError):
        await raw.receive()


async def test_consumers_readers_and_initial_subscriptions_need_the_grant_to_consume(broker, access, token, dial):
    raw = await dial(broker, **proof(token))
    with pytest.raises(Refused, match="consume"):
        await raw.producer("app-orders", initial_subscription="s")
    await access.grant("token:app", "secret", ["consume"])
    for durable in (0, 1):
        await raw.ask("subscribe", topic="secret", subscription="s", consumer_id=durable, durable=bool(durable))
    await access.revoke("token:app", "secret")
    for durable in (False, True):
        await raw.receive("close_consumer")
        with pytest.raises(Refused) as refused:
            await raw.ask("subscribe", topic="secret", subscription="s", durable=durable)
        assert refused.value.code == ErrorCode.NOT_AUTHORIZED


async def test_a_client_that_may_only_consume_creates_no_topic(broker, token, dial):
    with pytest.raises(Refused, match="does not exist"):
        await (await dial(broker, **proof(token))).ask("subscribe", topic="read-new", subscription="s")


async def test_a_missing_wrong_or_exposed_token_is_refused(broker, token, dial):
    for fields in {}, {"method": "token", "credential": b"\xffwrong"}:
        with pytest.raises(Refused, match="token") as refused:
            await dial(broker, **fields)
        assert refused.value.code == ErrorCode.NOT_AUTHENTICATED
    with pytest.raises(RpcError, match="plain text"):
        await log_in(broker.api.authorizer, Caller(peer="192.0.2.1:1"), pb.Hello(protocol_version=19, **proof(token)))


async def test_a_connection_ends_with_its_token_and_cannot_change_its_principal(cluster, broker, access, token, dial):
    expiring, changing = await dial(broker, **proof(token)), await dial(broker, **proof(token))
    changing.tell("challenge_answer", proof=proof(await access.tokens.create("other", expires=HOUR)))
    with pytest.raises(EOFError):
        await changing.receive()
    cluster.ahead_us = 3_700_000_000
    await broker.access.check_streams()
    with pytest.raises(EOFError):
        await expiring.receive()


@pytest.mark.process
@pytest.mark.parametrize("broker", [True], indirect=True, ids=["requires TLS"])
async def test_pulsars_client_uses_tls_and_renews_its_token(cluster, broker, access, token, ca, dial):
    import pulsar

    with pytest.raises((EOFError, ConnectionError)):
        await dial(broker, **proof(token))
    client = pulsar.Client(
        f"pulsar+ssl://{address_of(broker)}",
        authentication=pulsar.AuthenticationToken(lambda: token.secret),
        tls_trust_certs_file_path=str(ca),
    )
    try:
        producer = await asyncio.to_thread(client.create_producer, "app-orders")
        [served] = broker.protocols[0]._connections
        token = await access.tokens.create("app", expires=5 * HOUR)
        cluster.ahead_us = 3_575_000_000
        served._tick()
        await eventually(lambda: broker.access.left_ms(served.caller) > 3_600_000)
        cluster.ahead_us = 3_700_000_000
        await broker.access.check_streams()
        await asyncio.to_thread(producer.send, bytes(1 << 20))
        assert not served.is_closed
    finally:
        await asyncio.to_thread(client.close)


async def test_a_grant_applies_to_the_escaped_name_and_a_password_may_be_a_token(broker, access, dial):
    secret = (await access.tokens.create("odd", expires=HOUR)).secret
    await access.grant("token:odd", "a%3Ab", ["produce"])
    await access.grant("token:odd", "a%3Ab", ["consume"], subscriptions="s%230")
    raw = await dial(broker, method="basic", credential=f"anyone:{secret}".encode())
    await raw.producer("a:b")
    await raw.ask("subscribe", topic="a:b", subscription="s#0", type="SHARED", durable=False)
    assert (await raw.ask("find_owner", topic="persistent://public/default/a.*")).url  # Java's pattern consumer
    for kind, fields in [
        ("open_producer", {"topic": "a%3Ab"}),
        ("open_producer", {"topic": "non-persistent://public/default/a:b"}),
        ("subscribe", {"topic": "a:b", "subscription": "s%230"}),
    ]:
        with pytest.raises(Refused) as refused:
            await raw.ask(kind, **fields)
        assert refused.value.code == ErrorCode.NOT_AUTHORIZED
    assert list((await raw.ask("watch_topics", namespace="public/default", pattern=".*")).topics) == [
        "persistent://public/default/a:b"
    ]
    for method in "basic", "tls":
        with pytest.raises(Refused):
            await dial(broker, method=method, credential=b"admin:123456")
