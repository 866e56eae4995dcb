"""Requests that have no meaning for Magnetar get an error, and the connection stays open."""

from typing import Any

from magnetar.kafka.handlers.inapplicable import UNADVERTISED, InapplicableRequests
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.wire.kafka.fields import Field
from magnetar.wire.kafka.tables import MESSAGES
from testing.broker_world import TOPIC
from testing.kafka_client import RawKafkaClient


def filled(fields: tuple[Field, ...]) -> dict[str, Any]:
    """Returns a message with one element in each array."""
    message = {}
    for field in fields:
        kind = field.type.removeprefix("[]")
        value = filled(field.fields) if kind == "struct" else {"string": "a", "bytes": b"a"}.get(kind, 0)
        message[field.name] = [value] if field.type.startswith("[]") else value
    return message


def error_codes(value: Any) -> set[int]:
    if isinstance(value, list):
        return set().union(*map(error_codes, value))
    if not isinstance(value, dict):
        return set()
    return {code for name, code in value.items() if name.endswith("error_code")} | error_codes(list(value.values()))


async def test_every_version_of_every_request_gets_an_error(broker, bootstrap):
    keys = InapplicableRequests(None).handlers().keys() - {ApiKey.LIST_PARTITION_REASSIGNMENTS}
    async with RawKafkaClient(bootstrap) as client:
        for key in sorted(keys):
            for version in range(MESSAGES[key].lowest, MESSAGES[key].highest + 1):
                response = await client.ask(key, version=version, **filled(MESSAGES[key].request))
                assert error_codes(response) - {ErrorCode.NONE}, (key, version)
        advertised = {api["api_key"] for api in (await client.ask(ApiKey.API_VERSIONS, version=0))["api_keys"]}
    assert keys - advertised == UNADVERTISED.keys()


async def test_no_partition_needs_an_election_or_is_being_reassigned(broker, bootstrap):
    await broker.topics.create(TOPIC, 1)
    async with RawKafkaClient(bootstrap) as client:
        asked = [{"topic": "orders", "partitions": [0, 1]}]
        response = await client.ask(ApiKey.ELECT_LEADERS, election_type=0, topic_partitions=asked)
        codes = [one["error_code"] for one in response["replica_election_results"][0]["partition_result"]]
        assert codes == [ErrorCode.ELECTION_NOT_NEEDED, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]
        moving = await client.ask(ApiKey.LIST_PARTITION_REASSIGNMENTS, timeout_ms=1_000, topics=None)
        assert (moving["error_code"], moving["topics"]) == (ErrorCode.NONE, [])
