"""Kafka's client quotas are a view of the byte rate limits of principals."""

import math
from collections.abc import AsyncIterator

import pytest

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import RawKafkaClient

EXACT, DEFAULT, ANY = range(3)
PRODUCE, CONSUME = "producer_byte_rate", "consumer_byte_rate"


class QuotaClient(RawKafkaClient):
    async def alter(self, entity: dict, *changes: tuple[str, float | None], validate_only: bool = False) -> int:
        entry = {
            "entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity.items()],
            "ops": [{"key": key, "value": value or 0, "remove": value is None} for key, value in changes],
        }
        response = await self.ask(ApiKey.ALTER_CLIENT_QUOTAS, entries=[entry], validate_only=validate_only)
        assert response["entries"][0]["entity"] == entry["entity"]
        return response["entries"][0]["error_code"]

    async def quotas(self, *components: tuple[str, int, str | None], strict: bool = False) -> dict:
        asked = [{"entity_type": kind, "match_type": how, "match": name} for kind, how, name in components]
        response = await self.ask(ApiKey.DESCRIBE_CLIENT_QUOTAS, components=asked, strict=strict)
        return {
            entry["entity"][0]["entity_name"]: {value["key"]: value["value"] for value in entry["values"]}
            for entry in response["entries"]
        }


@pytest.fixture
async def client(bootstrap) -> AsyncIterator[QuotaClient]:
    async with QuotaClient(bootstrap) as client:
        yield client


async def test_quotas_and_limits_are_the_same_values(client, native):
    limits = native.admin.limits
    await limits.principal("token:ann", connections=5, publish_bytes=0)
    await limits.namespace("public/default", publish_bytes=7)
    assert await client.alter({"user": "ann"}, (CONSUME, 2_000)) == ErrorCode.NONE
    assert await client.alter({"user": None}, (PRODUCE, 1_000)) == ErrorCode.NONE
    assert await client.alter({"user": "bob"}, (PRODUCE, 1), validate_only=True) == ErrorCode.NONE
    ann, default = {"ann": {PRODUCE: 2.0**63, CONSUME: 2_000}}, {None: {PRODUCE: 1_000}}
    assert await client.quotas() == await client.quotas(("user", ANY, None), strict=True) == ann | default
    assert await client.quotas(("user", EXACT, "ann")) == ann
    assert await client.quotas(("user", DEFAULT, None)) == default
    assert await client.quotas(("client-id", ANY, None)) == await client.quotas(strict=True) == {}
    assert await client.alter({"user": "ann"}, (PRODUCE, None)) == ErrorCode.NONE
    found = await limits.principal("token:ann")
    assert (found.publish_bytes, found.delivery_bytes, found.connections) == (1_000, 2_000, 5)
    assert await client.alter({"user": "ann"}, (PRODUCE, 2.0**63)) == ErrorCode.NONE
    assert not (await limits.principal("token:ann")).publish_bytes


async def test_what_limits_cannot_express_is_refused_and_changes_nothing(broker, client):
    valid = (CONSUME, 1_000)
    for entity in ({"client-id": "a"}, {"ip": "192.0.2.1"}, {"user": "ann", "client-id": "a"}, {}, {"user": "*"}):
        assert await client.alter(entity, valid) == ErrorCode.INVALID_REQUEST
    invalid = [(PRODUCE, value) for value in (0, -1, 0.5, 1.5, 1e30, math.inf, math.nan)]
    for change in (*invalid, ("request_percentage", 50), valid):
        assert await client.alter({"user": "ann"}, valid, change) == ErrorCode.INVALID_REQUEST
    assert await broker.topics.limits.all() == {}
