"""Who may use and see a transactional.id while access control is enforced."""

from datetime import timedelta
from functools import partial

import pytest

from magnetar.client import connect
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_transactional_producer import NAME, RawProducer
from testing.secured_kafka import broker, ca

__all__ = ["broker", "ca"]

OK = ErrorCode.NONE
FOREIGN = ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
GRANTS = {"own": ("orders", "produce"), "other": ("orders", "produce"), "operator": ("*/*/*", "operate")}


@pytest.fixture
async def producers(broker, connected, started) -> dict[str, RawProducer]:
    """A producer for each token. The id was first used by `anonymous`, before access control was enforced."""
    await started()
    found = {}
    async with connect(f"127.0.0.1:{broker.port}") as client:
        for name, grant in GRANTS.items():
            await client.admin.access.grant(f"token:{name}", *grant)
            token = await client.admin.access.tokens.create(name, expires=timedelta(hours=1))
            found[name] = RawProducer(await connected(), version=2)
            await found[name].client.ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
            await found[name].client.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=b"\0user\0" + token.secret.encode())
        await client.admin.access.mode("enforce")
    return found


async def test_an_id_belongs_to_the_first_principal_with_a_token(producers):
    own, other = producers["own"], producers["other"]
    assert await own.init() is await own.send("a") is OK
    thief = own.copy(other.client)
    requests = (other.init, thief.add, partial(thief.send, "b"), partial(thief.end, commit=False))
    assert {await request() for request in requests} == {FOREIGN}
    assert await own.end(commit=True) is OK


async def test_each_topic_and_group_of_a_transaction_needs_its_permission(producers):
    own = producers["own"]
    assert await own.init() is OK
    assert await own.add(topic="secret") is ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert await own.add_group() is await own.send_offset(1) is ErrorCode.GROUP_AUTHORIZATION_FAILED


async def test_only_its_principal_and_operators_see_an_id(producers):
    assert await producers["own"].init() is OK
    for name, producer in producers.items():
        listed = await producer.client.ask(ApiKey.LIST_TRANSACTIONS, state_filters=[], producer_id_filters=[])
        described = await producer.client.ask(ApiKey.DESCRIBE_TRANSACTIONS, transactional_ids=[NAME])
        seen = len(listed["transaction_states"]), described["transaction_states"][0]["error_code"]
        assert seen == ((0, FOREIGN) if name == "other" else (1, OK))


async def test_an_operator_fences_a_producer_without_taking_its_id(producers):
    own = producers["own"]
    assert await own.init() is await producers["operator"].init() is OK
    assert await own.add() is ErrorCode.PRODUCER_FENCED
    assert await RawProducer(own.client).init() is OK
