"""Kafka clients that authenticate with tokens of the cluster, through TLS and without."""

import asyncio
from typing import Any

import pytest
from aiokafka.abc import AbstractTokenProvider
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.helpers import create_ssl_context
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from magnetar.kafka.handlers.sasl import SaslHandler
from magnetar.kafka.protocol.apis import RULES, ApiKey, KafkaConnection, KafkaRequest
from magnetar.kafka.protocol.sasl import offered
from magnetar.wire.kafka.tables import MESSAGES
from testing.secured_kafka import broker, ca, token, user

__all__ = ["broker", "ca", "token"]

PATIENCE_S = 10


async def topics(bootstrap: str, **settings: Any) -> set[str]:
    """What a client sees. It names a topic that it creates."""

    def listed() -> set[str]:
        admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0, **settings})
        admin.list_topics("app-1", timeout=PATIENCE_S)
        return set(admin.list_topics(timeout=PATIENCE_S).topics)

    return await asyncio.to_thread(listed)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
async def test_a_client_sees_the_topics_of_its_token(bootstrap, token, ca, mechanism):
    security = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(ca), "sasl.mechanism": mechanism}
    seen = await topics(bootstrap, **security, **{"sasl.username": user(token), "sasl.password": token})
    assert seen == {"app-1"}


async def test_another_library_proves_its_token_in_plain_text_and_through_tls(bootstrap, token, ca):
    for protocol, context in (("SASL_PLAINTEXT", None), ("SASL_SSL", create_ssl_context(cafile=str(ca)))):
        admin = AIOKafkaAdminClient(
            bootstrap_servers=bootstrap,
            security_protocol=protocol,
            ssl_context=context,
            sasl_mechanism="SCRAM-SHA-256",
            sasl_plain_username=user(token),
            sasl_plain_password=token,
        )
        await admin.start()
        try:
            assert (await admin.describe_topics(["secret"]))[0]["error_code"] == 29
        finally:
            await admin.close()


async def test_a_token_is_accepted_as_a_bearer_token(bootstrap, token):
    class Given(AbstractTokenProvider):
        async def token(self) -> str:
            return token

    admin = AIOKafkaAdminClient(
        bootstrap_servers=bootstrap,
        security_protocol="SASL_PLAINTEXT",
        sasl_mechanism="OAUTHBEARER",
        sasl_oauth_token_provider=Given(),
    )
    await admin.start()
    try:
        assert await admin.list_topics() == []
    finally:
        await admin.close()


async def test_only_mechanisms_that_do_not_send_the_token_are_offered_in_plain_text():
    assert set(offered(is_private=False)) == {"SCRAM-SHA-256", "SCRAM-SHA-512"}
    assert set(offered(is_private=True)) == {"PLAIN", "OAUTHBEARER", "SCRAM-SHA-256", "SCRAM-SHA-512"}


def test_every_api_needs_a_right() -> None:
    assert set(RULES) == set(ApiKey) == set(MESSAGES)


@pytest.mark.parametrize("password", ["", "wrong"])
async def test_strangers_learn_nothing(bootstrap, token, password):
    security = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
    settings = {**security, "sasl.username": user(token), "sasl.password": password} if password else {}

    def listed() -> None:
        AdminClient({"bootstrap.servers": bootstrap, "log_level": 0, **settings}).list_topics(timeout=1)

    with pytest.raises(KafkaException):
        await asyncio.to_thread(listed)


async def test_a_token_that_cannot_be_checked_yet_is_not_called_wrong(broker, token, cluster):
    """Kafka's clients give up at a wrong one. After a lost connection they try again."""
    reasons: list[str] = []
    connection = KafkaConnection("127.0.0.1:5000", disconnect=reasons.append)
    handlers = SaslHandler(broker.access).handlers()

    async def ask(key: ApiKey, **body: Any) -> Any:
        return await handlers[key](KafkaRequest(key, 1, "app", body, connection))

    await ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
    cluster.store.silent = True
    assert await ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=b"\0user\0mgt_0123_x") is None
    assert "metadata store" in reasons[0]
    cluster.store.silent = False
