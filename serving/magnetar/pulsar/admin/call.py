"""What the handler of an HTTP route knows of its request."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, NamedTuple, TypeVar

import structlog
from google.protobuf.message import Message

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context, unavailable
from magnetar.pulsar.protocol.names import NO_PARTITION, Name, native_name, native_namespace, parse_name
from magnetar.pulsar.topics import Topics, partition_count
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import NON_DURABLE

M = TypeVar("M", bound=Message)
T = TypeVar("T")

BODY_BYTES_MAX = 64 << 10
NUMBER_MAX = (1 << 31) - 1

_KINDS = {bool: "true or false", int: "a whole number", str: "a string in quotes", dict: "an object", list: "a list"}

log = structlog.get_logger("magnetar.pulsar")


class HttpProblem(Exception):
    """A request is refused. Pulsar's tools expect status 412 for an invalid argument or an unmet condition."""

    def __init__(self, reason: str, status: HTTPStatus = HTTPStatus.PRECONDITION_FAILED) -> None:
        super().__init__(reason)
        self.status = status


def unsupported(reason: str) -> HttpProblem:
    return HttpProblem(reason, HTTPStatus.NOT_IMPLEMENTED)


class Binary(NamedTuple):
    """A response whose body is not text."""

    body: bytes
    headers: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class AdminRequest:
    """A request whose body has been read. `path` is not decoded, and `local` is the address that the client used."""

    method: str
    path: str
    query: Mapping[str, str]
    body: bytes
    local: str


@dataclass(frozen=True, slots=True)
class Call:
    """An authenticated request. `variables` has the decoded variables of its path."""

    broker: BrokerApi
    context: Context
    request: AdminRequest
    variables: Mapping[str, str]

    @property
    def topics(self) -> Topics:
        return Topics(self.broker)

    @property
    def namespace(self) -> str:
        return native_namespace(self.variables["tenant"], self.variables["namespace"])

    @property
    def tenant(self) -> str:
        return native_name("tenant", self.variables["tenant"])

    @property
    def subscription(self) -> str:
        suffix = "" if self.name.is_persistent else NON_DURABLE
        return native_name("subscription", self.variables["subscription"], suffix)

    @property
    def name(self) -> Name:
        parts = [self.variables[name] for name in ("tenant", "namespace", "topic")]
        if "/" in parts[0] + parts[1]:
            raise HttpProblem("a tenant or a namespace cannot have a slash in its name")
        return parse_name(f"{self.variables.get('domain', 'persistent')}://{'/'.join(parts)}")

    def whole_topic(self) -> str:
        """Returns the topic of a request that would affect all partitions even if it named only one."""
        if self.name.partition != NO_PARTITION:
            raise unsupported(f"this cannot be done to a single partition: name its topic (topic=`{self.name.topic}`)")
        return self.name.topic

    async def record(self) -> TopicRecord:
        """Returns the topic's current record. Unlike a producer or consumer, this does not fix the topic's shards."""
        self.context.check(Rule.DESCRIBE, Resource(self.name.topic))
        return await self.broker.topics.read_current(self.name.topic)

    async def shard_id(self) -> int:
        """Returns the shard of the named partition, or 0 if the request names a whole topic."""
        shards, number = partition_shards(await self.record()), self.name.partition
        if number >= len(shards):
            raise HttpProblem(f"the topic has no such partition (topic=`{self.name}`)", HTTPStatus.NOT_FOUND)
        return 0 if number == NO_PARTITION else shards[number]

    async def only_shard_id(self) -> int:
        """Returns the shard of a request that must name a partition if the topic has any."""
        record = await self.record()
        if self.name.partition == NO_PARTITION and partition_count(record):
            raise HttpProblem("the topic is partitioned: name one of its partitions", HTTPStatus.METHOD_NOT_ALLOWED)
        return await self.shard_id() or partition_shards(record)[0]

    async def ask_owner(self, shard_id: int, **wanted: Any) -> pb.DescribeShardResponse:
        """Describes a shard with its traffic. The caller checks permissions."""
        request = pb.DescribeShardRequest(topic=self.name.topic, shard_id=shard_id, traffic=True, **wanted)
        if (found := await self.broker.admin.describe_shard(request)) is None:
            raise unavailable(f"the owner of a partition does not respond: try again (topic=`{self.name.topic}`)")
        return found

    def warn(self, problem: str) -> None:
        """Logs why Pulsar would have refused the request, or would have done more."""
        log.warning("accepted a request to Pulsar's HTTP API", path=self.request.path[:800], problem=problem)

    async def native(self, request: Message, response: type[M]) -> M:
        """Calls the native admin service, which checks the caller's permission and writes the audit log."""
        return await self.broker.admin.call(self.context, request, response)

    def flag(self, name: str) -> bool:
        return self.request.query.get(name, "").lower() == "true"

    def path_number(self, name: str) -> int:
        if not re.fullmatch("[0-9]{1,15}", self.variables[name]):
            raise HttpProblem(f"the {name} must be a whole number of at most 15 digits")
        return int(self.variables[name])

    def body(self, kind: type[T], default: T | None = None, *, size_bytes_max: int = BODY_BYTES_MAX) -> T:
        """Returns the JSON value in the body, or the default if there is none."""
        if len(self.request.body) > size_bytes_max:
            raise HttpProblem(f"the body may have at most {size_bytes_max} bytes", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        try:
            value: Any = json.loads(self.request.body) if self.request.body else None
        except ValueError, RecursionError:
            raise HttpProblem(f"the body is not JSON: send {_KINDS[kind]}", HTTPStatus.BAD_REQUEST) from None
        value = default if value is None else value
        if type(value) is not kind:
            raise HttpProblem(f"the body must be {_KINDS[kind]}", HTTPStatus.BAD_REQUEST)
        return value


def unquoted(value: object) -> object:
    """Returns the number in a string, as Pulsar's JSON parser does, and any other value as it is."""
    return int(value) if isinstance(value, str) and re.fullmatch("-?[0-9]{1,19}", value) else value


def number_from(least: int, value: object, what: str) -> int:
    value = unquoted(value)
    if type(value) is not int or not least <= value <= NUMBER_MAX:
        raise HttpProblem(f"{what} must be a whole number from {least} to {NUMBER_MAX}")
    return value
