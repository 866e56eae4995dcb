"""Kafka's tools manage the passwords of SCRAM users, who get the permissions of the principal `token:NAME`."""

import asyncio
import hashlib
from datetime import timedelta

import pytest
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion
from structlog.testing import capture_logs

from magnetar.client import NotAuthenticated, OperationRefused, connect
from magnetar.kafka.handlers import scram_users
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import PATIENCE_S
from testing.kafka_client import RawKafkaClient
from testing.scram import scram_exchange
from testing.secured_kafka import broker, ca, token

__all__ = ["broker", "ca", "token"]

SHA_256, SHA_512 = 1, 2
NONE, UNACCEPTABLE = ErrorCode.NONE, ErrorCode.UNACCEPTABLE_CREDENTIAL


def password(name: str = "ann", text: bytes = b"secret", mechanism: int = SHA_256, **changes) -> dict:
    salted = hashlib.pbkdf2_hmac("sha512" if mechanism == SHA_512 else "sha256", text, b"s\0lt", 4096)
    fields = {"name": name, "mechanism": mechanism, "iterations": 4096, "salt": b"s\0lt", "salted_password": salted}
    return fields | changes


def deletion(name: str = "ann", mechanism: int = SHA_256) -> dict:
    return {"name": name, "mechanism": mechanism}


class UserClient(RawKafkaClient):
    async def alter(self, *changes: dict) -> list[int]:
        response = await self.ask(
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
            deletions=[change for change in changes if "salt" not in change],
            upsertions=[change for change in changes if "salt" in change],
        )
        return [result["error_code"] for result in response["results"]]

    async def mechanisms(self, *names: str) -> dict[str, list[int] | int]:
        """Returns the mechanisms or the error code of each user."""
        response = await self.ask(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=[{"name": name} for name in names])
        return {
            result["user"]: result["error_code"] or [info["mechanism"] for info in result["credential_infos"]]
            for result in response["results"]
        }

    async def log_in(self, name: str, text: bytes, meanwhile=None) -> dict:
        """Returns the last response. `meanwhile` is awaited before the client sends its proof."""
        await self.ask(ApiKey.SASL_HANDSHAKE, mechanism="SCRAM-SHA-256")
        exchange = scram_exchange(name, text)
        response = await self.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=next(exchange))
        if response["error_code"]:
            return response
        if meanwhile:
            await meanwhile
        return await self.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=exchange.send(bytes(response["auth_bytes"])))


@pytest.fixture
async def client(bootstrap):
    async with UserClient(bootstrap) as client:
        yield client


async def logs_in(bootstrap: str, name: str, text: bytes, meanwhile=None) -> bool:
    async with UserClient(bootstrap) as client:
        return (await client.log_in(name, text, meanwhile))["error_code"] == NONE


async def enforce(native) -> str:
    """Enforces access control, and returns an operator's token."""
    created = await native.admin.access.tokens.create("operator", expires=timedelta(hours=1))
    await native.admin.access.grant("token:operator", "*/*/*", ["operate"])
    await native.admin.access.mode("enforce")
    return created.secret


@pytest.mark.parametrize("mechanism", [ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512])
async def test_librdkafka_creates_a_user_who_then_sees_the_granted_topics(bootstrap, native, mechanism):
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    upsertion = UserScramCredentialUpsertion("ann", ScramCredentialInfo(mechanism, 8192), b"secret")
    await asyncio.wrap_future(admin.alter_user_scram_credentials([upsertion])["ann"])
    [info] = (await asyncio.wrap_future(admin.describe_user_scram_credentials()))["ann"].scram_credential_infos
    assert (info.mechanism, info.iterations) == (mechanism, 8192)
    for topic in ("hers", "other"):
        await native.admin.topics.create(topic)
    await native.admin.access.grant("token:ann", "hers", ["consume"])
    await enforce(native)
    login = {"sasl.mechanism": mechanism.name.replace("_", "-"), "sasl.username": "ann", "sasl.password": "secret"}
    ann = AdminClient({"bootstrap.servers": bootstrap, "security.protocol": "SASL_PLAINTEXT", **login})
    assert set((await asyncio.to_thread(ann.list_topics, timeout=PATIENCE_S)).topics) == {"hers"}


async def test_only_the_current_password_of_the_mechanism_is_accepted(bootstrap, client):
    assert await client.alter(password(), password("bob", mechanism=SHA_512)) == [NONE, NONE]
    assert not await logs_in(bootstrap, "ann", b"wrong")
    assert not await logs_in(bootstrap, "bob", b"secret")
    assert not await logs_in(bootstrap, "ann", b"secret", meanwhile=client.alter(password(text=b"new")))
    assert not await logs_in(bootstrap, "ann", b"secret")
    assert await logs_in(bootstrap, "ann", b"new")
    assert not await logs_in(bootstrap, "ann", b"new", meanwhile=client.alter(deletion()))
    assert not await logs_in(bootstrap, "ann", b"new")


async def test_a_session_with_a_password_does_not_expire(client):
    """Java clients convert the lifetime to nanoseconds, which would overflow for a time in the far future."""
    await client.alter(password())
    response = await client.log_in("ann", b"secret")
    assert (response["error_code"], response["session_lifetime_ms"]) == (NONE, 0)


async def test_each_mechanism_is_changed_separately_and_tokens_are_not_listed(client, native):
    await native.admin.access.tokens.create("bob", expires=timedelta(hours=1))
    assert await client.alter(password(), password(mechanism=SHA_512)) == [NONE]
    assert await client.mechanisms() == {"ann": [SHA_256, SHA_512]}
    assert await client.alter(deletion(), deletion("bob")) == [NONE, ErrorCode.RESOURCE_NOT_FOUND]
    assert await client.mechanisms("ann", "bob") == {"ann": [SHA_512], "bob": ErrorCode.RESOURCE_NOT_FOUND}


async def test_an_invalid_change_fails_all_changes_of_its_user_and_no_others(client):
    valid = password(mechanism=SHA_512)
    for changes, code in (
        ([valid, password(iterations=4095)], UNACCEPTABLE),
        ([valid, password(iterations=16_385)], UNACCEPTABLE),
        ([valid, password(salt=b"")], UNACCEPTABLE),
        ([valid, password(salt=bytes(1025))], UNACCEPTABLE),
        ([valid, password(salted_password=bytes(64))], UNACCEPTABLE),
        ([valid, password(mechanism=0)], ErrorCode.UNSUPPORTED_SASL_MECHANISM),
        ([valid, deletion(mechanism=SHA_512)], ErrorCode.DUPLICATE_RESOURCE),
        ([valid, deletion()], ErrorCode.RESOURCE_NOT_FOUND),
        *(([password(name)], UNACCEPTABLE) for name in ("", "a/b", "ANONYMOUS", "mgt_a", "4f0c2ab19d3e")),
    ):
        assert await client.alter(*changes, password("bob")) == [code, NONE], changes
        assert await client.mechanisms() == {"bob": [SHA_256]}


async def test_a_password_that_others_could_have_read_is_not_stored(client, monkeypatch):
    monkeypatch.setattr(scram_users, "is_private", lambda _: False)
    assert await client.alter(password()) == [ErrorCode.POLICY_VIOLATION]
    assert await client.mechanisms() == {}


async def test_the_audit_log_records_a_change_without_the_credentials(client, native):
    await native.admin.access.mode("observe")
    with capture_logs() as logged:
        await client.alter(password())
    changes = [entry["request"] for entry in logged if entry.get("decision") == "allowed"]
    assert changes == [{"name": "ann", "mechanism": SHA_256, "deleted": False}]


async def test_an_administrator_of_topics_cannot_take_over_another_principal(token, client):
    await client.ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
    await client.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=b"\0app\0" + token.encode())
    assert await client.alter(password("operator")) == [ErrorCode.CLUSTER_AUTHORIZATION_FAILED]
    described = await client.ask(ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=None)
    assert described["error_code"] == ErrorCode.CLUSTER_AUTHORIZATION_FAILED


async def test_a_password_is_revoked_like_a_token_but_cannot_be_used_as_one(broker, bootstrap, ca, client, native):
    await client.alter(password("operator"))
    [stored] = await native.admin.access.tokens.list()
    secret, address = await enforce(native), broker.tls_address
    assert not await logs_in(bootstrap, f"mgt_{stored.id}", b"secret")
    with pytest.raises(NotAuthenticated):
        async with connect(address, ca=ca, token=f"mgt_{stored.id}_secret") as stranger:
            await stranger.admin.access.tokens.list()
    assert (await client.log_in("operator", b"secret"))["error_code"] == NONE
    async with connect(address, ca=ca, token=secret) as operator:
        with pytest.raises(OperationRefused, match="no one could administer"):
            await operator.admin.access.tokens.revoke(secret.split("_")[1])
        await operator.admin.access.tokens.revoke(stored.id)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await client.mechanisms()
