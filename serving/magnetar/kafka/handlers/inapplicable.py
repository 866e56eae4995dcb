"""Responds to requests that have no meaning for Magnetar, such as those that move replicas.

Without a response, a client could report only that its connection was closed. The APIs in UNADVERTISED are left out of
ApiVersions, because clients change their behaviour when they see them, or report their absence clearly. Their handlers
serve the clients that send a request without checking ApiVersions.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial

from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.records import TopicRecord

_NO_DELEGATION = {"error_code": ErrorCode.DELEGATION_TOKEN_AUTH_DISABLED, "expiry_timestamp_ms": -1}
_UNSUPPORTED = {"error_code": ErrorCode.UNSUPPORTED_VERSION}
_NO_CONTROLLERS = _UNSUPPORTED | {"error_message": "the cluster has no Kafka controllers: use `magnetar cluster`"}
_NO_SHARE_GROUPS = _UNSUPPORTED | {
    "error_message": "share groups are not supported: use a consumer group, or a queue of the native client",
    "member_epoch": -1,
    "heartbeat_interval_ms": 0,
}


def _move_to_log_dirs(body: Message) -> Message:
    results = [
        {"topic_name": topic["name"], "partitions": _failed(topic["partitions"], ErrorCode.LOG_DIR_NOT_FOUND)}
        for log_dir in body["dirs"]
        for topic in log_dir["topics"]
    ]
    return {"results": results}


def _create_delegation_token(_body: Message) -> Message:
    texts = ("principal_type", "principal_name", "token_requester_principal_type", "token_requester_principal_name")
    times = {"issue_timestamp_ms": -1, "max_timestamp_ms": -1}
    return _NO_DELEGATION | times | dict.fromkeys(texts, "") | {"token_id": "", "hmac": b""}


def _failed(numbers: list[int], code: ErrorCode) -> list[Message]:
    return [{"partition_index": number, "error_code": code} for number in numbers]


_ADVERTISED: Mapping[int, Callable[[Message], Message]] = {
    ApiKey.LIST_PARTITION_REASSIGNMENTS: lambda _: {"topics": []},
    ApiKey.ALTER_REPLICA_LOG_DIRS: _move_to_log_dirs,
    ApiKey.CREATE_DELEGATION_TOKEN: _create_delegation_token,
    ApiKey.RENEW_DELEGATION_TOKEN: lambda _: _NO_DELEGATION,
    ApiKey.EXPIRE_DELEGATION_TOKEN: lambda _: _NO_DELEGATION,
    ApiKey.DESCRIBE_DELEGATION_TOKEN: lambda _: _NO_DELEGATION | {"tokens": []},
    # If this were not advertised, librdkafka would look for another coordinator forever, without reporting an error.
    ApiKey.SHARE_GROUP_HEARTBEAT: lambda _: _NO_SHARE_GROUPS,
}
UNADVERTISED: Mapping[int, Callable[[Message], Message]] = {
    ApiKey.DESCRIBE_QUORUM: lambda _: _NO_CONTROLLERS | {"topics": [], "nodes": []},
    ApiKey.UPDATE_FEATURES: lambda _: _NO_CONTROLLERS | {"results": []},
    ApiKey.UNREGISTER_BROKER: lambda _: _NO_CONTROLLERS,
}


class InapplicableRequests:
    """The handlers for the APIs that change nothing."""

    def __init__(self, visible_topics: Callable[[KafkaRequest], AsyncIterator[TopicRecord]]) -> None:
        self._visible_topics = visible_topics

    def handlers(self) -> Handlers:
        found: Handlers = {key: partial(_respond, build) for key, build in {**_ADVERTISED, **UNADVERTISED}.items()}
        return found | {ApiKey.ELECT_LEADERS: self._elect_leaders}

    async def _elect_leaders(self, request: KafkaRequest) -> Response:
        """Reports that no election is needed, because the first replica of a partition is its leader."""
        asked = request.body["topic_partitions"]
        counts = {
            record.topic.rpartition("/")[2]: len(partition_shards(record))
            async for record in self._visible_topics(request)
        }

        def result(topic: str, number: int) -> Message:
            exists = 0 <= number < counts.get(topic, 0)
            code = ErrorCode.ELECTION_NOT_NEEDED if exists else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            return {"partition_id": number, "error_code": code}

        results = [
            {"topic": one["topic"], "partition_result": [result(one["topic"], number) for number in one["partitions"]]}
            for one in asked or ()
        ]
        return {"replica_election_results": results}


async def _respond(build: Callable[[Message], Message], request: KafkaRequest) -> Response:
    return build(request.body)
