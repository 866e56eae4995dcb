"""Older clients log in: they use SaslHandshake 0, or repeat their SCRAM nonce."""

import asyncio

import pytest

from magnetar.kafka.protocol.apis import ApiKey
from testing.kafka_client import RawKafkaClient
from testing.scram import scram_exchange
from testing.secured_kafka import broker, ca, token, user

__all__ = ["broker", "ca", "token"]


@pytest.fixture(autouse=True)
async def topic(broker):
    await broker.topics.create("public/default/app-1", 1)


async def exchange(client, message):
    """Sends a SASL message without a request header, and returns the response."""
    client._writer.write(len(message).to_bytes(4, "big") + message)
    return await client._reader.readexactly(int.from_bytes(await client._reader.readexactly(4), "big"))


async def log_in_with_scram(client, token, nonce_prefix, header=b"n,,"):
    await client.ask(ApiKey.SASL_HANDSHAKE, version=0, mechanism="SCRAM-SHA-256")
    messages = scram_exchange(user(token), token.encode(), nonce_prefix, header)
    return await exchange(client, messages.send(await exchange(client, next(messages))))


async def described(client):
    return await client.ask(
        ApiKey.METADATA,
        version=10,
        topics=None,
        include_cluster_authorized_operations=True,
        include_topic_authorized_operations=True,
    )


@pytest.mark.parametrize("nonce_prefix", [b"", b"mine"])
async def test_a_client_logs_in_with_raw_scram_messages(bootstrap, token, nonce_prefix):
    async with RawKafkaClient(bootstrap) as client:
        versions = (await client.ask(ApiKey.API_VERSIONS, version=0))["api_keys"]
        assert {"api_key": 17, "min_version": 0, "max_version": 1} in versions
        assert (await log_in_with_scram(client, token, nonce_prefix)).startswith(b"v=")
        assert [topic["name"] for topic in (await described(client))["topics"]] == ["app-1"]


async def test_a_client_with_another_nonce_or_a_wrong_token_is_disconnected(bootstrap, token):
    for password, nonce_prefix in ((token, b"other"), (token + "x", b"")):
        async with RawKafkaClient(bootstrap) as client:
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await log_in_with_scram(client, password, nonce_prefix)


async def test_the_authorized_operations_are_those_of_the_token(bootstrap, token):
    async with RawKafkaClient(bootstrap) as client:
        await client.ask(ApiKey.SASL_HANDSHAKE, version=0, mechanism="PLAIN")
        assert await exchange(client, b"\0app\0" + token.encode()) == b""
        found = await described(client)
    # Kafka's codes: 3 to 8 are READ to DESCRIBE, 10 and 11 concern configs, and 12 is IDEMPOTENT_WRITE.
    assert found["topics"][0]["topic_authorized_operations"] == sum(1 << code for code in (3, 4, 5, 6, 7, 8, 10, 11))
    assert found["cluster_authorized_operations"] == sum(1 << code for code in (8, 10, 12))


async def test_an_authorization_id_must_be_the_user_name(bootstrap, token):
    async with RawKafkaClient(bootstrap) as client:
        assert (await log_in_with_scram(client, token, b"", f"n,a={user(token)},".encode())).startswith(b"v=")
    for header in (b"n,a=admin,", b"n,a=,", b"p=tls-unique,,"):
        async with RawKafkaClient(bootstrap) as client:
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await log_in_with_scram(client, token, b"", header)
