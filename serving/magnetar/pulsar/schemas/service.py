"""Registers and checks the schemas of Pulsar's clients, which have a subject of their own for each topic.

1. A client without a schema is always admitted, and so is a client with one of the topic's versions.
2. Any other schema must satisfy the policy `pulsar_schemas`. That of a consumer only has to read the topic's versions.
3. A producer's schema is then registered under the next number. If another broker has taken that number, the checks
   are repeated, so each version is compatible with its actual predecessor.
"""

from dataclasses import dataclass, field
from functools import partial

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.schemas import subject_of
from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.schema_records import Compatibility
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.names import parse_name
from magnetar.pulsar.schemas import stored
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.policy import SCHEMA_RULE_DEFAULT

_MUST_BE_IDENTICAL = "it must be identical to one of them"


@dataclass(slots=True)
class _History:
    """A topic's versions, as compared with a client's schema.

    Attributes:
        match: The number of the version with that schema, or 0.
        last: The highest number, counting deleted versions.
        types: The type of each version that is not deleted, by its number.
    """

    match: int = 0
    last: int = 0
    types: dict[int, int] = field(default_factory=dict)


class Schemas:
    """The schemas of all topics. Methods raise Refusal, RpcError or MetadataUnavailable."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker

    def handlers(self, client: PulsarClient) -> Handlers:
        return {"get_schema": partial(self._get, client), "register_schema": partial(self._register, client)}

    async def for_producer(self, client: PulsarClient, record: TopicRecord, schema: pb.Schema | None) -> bytes:
        """Returns the version of a producer's schema, which is durable by then, or b"" if it has no schema."""
        if schema is None or not stored.is_typed(schema):
            return b""
        return stored.encode_version(await self.register(client.context("RegisterSchema"), record, schema))

    async def register(self, context: Context, record: TopicRecord, schema: pb.Schema) -> int:
        """Returns the schema's number in the registry, where it is durable by then."""
        topic = record.topic
        for _ in range(CAS_ATTEMPTS):
            history = await self._history(context, topic, schema)
            if history.match:
                return history.match
            await self._check(context, topic, schema, history, self._rule(record))
            if number := await self._broker.schemas.add(context, topic, stored.to_record(schema), history.last + 1):
                return number
        raise too_many_changes("subject", subject_of(topic))

    async def for_consumer(self, client: PulsarClient, record: TopicRecord, schema: pb.Schema | None) -> None:
        """Refuses a consumer whose schema cannot read the topic's messages. It registers nothing."""
        if schema is None or not stored.is_typed(schema):
            return
        context, rule = client.context("Subscribe"), self._rule(record)
        if rule.startswith(("forward", "full")):
            rule = "backward-transitive" if rule == "full-transitive" else "backward"
        history = await self._history(context, record.topic, schema)
        if not history.match:
            await self._check(context, record.topic, schema, history, rule)

    async def _get(self, client: PulsarClient, request: pb.GetSchema) -> None:
        topic, number = parse_name(request.topic).topic, stored.decode_version(request.version)
        found = await self._broker.schemas.version(client.context("GetSchema"), topic, number)
        if found is None:
            raise Refusal(f"the topic has no such schema (topic=`{topic}`)", ErrorCode.TOPIC_NOT_FOUND)
        schema, version = stored.from_record(found.schema), stored.encode_version(found.version)
        client.send("schema_found", pb.SchemaFound(request_id=request.request_id, schema=schema, version=version))

    async def _register(self, client: PulsarClient, request: pb.RegisterSchema) -> None:
        topic = parse_name(request.topic).topic
        client.check(Rule.PRODUCE, Resource(topic))
        record = await self._broker.topics.get(topic)
        await self._broker.topics.admit_pulsar(record, marks=False)
        version = await self.for_producer(client, record, request.schema)
        client.send("schema_registered", pb.SchemaRegistered(request_id=request.request_id, version=version))

    async def _history(self, context: Context, topic: str, schema: pb.Schema) -> _History:
        """Searches the topic's versions for a schema. A result without a match is never stale."""
        wanted = stored.identity(schema)
        for is_current in (False, True):
            history = _History()
            async for version in self._broker.schemas.versions(context, topic, is_current=is_current):
                history.last = version.version
                if not version.deleted:
                    known = stored.from_record(version.schema)
                    history.types[version.version] = known.type
                    if stored.identity(known) == wanted:
                        history.match = version.version
            if history.match:
                break
        return history

    async def _check(self, context: Context, topic: str, schema: pb.Schema, history: _History, rule: str) -> None:
        """Refuses a schema that is not among the topic's versions, unless the rule allows it."""
        record = stored.to_record(schema)
        compared = [] if rule == "none" else list(history.types)[0 if rule.endswith("transitive") else -1 :]
        if other := {history.types[number] for number in compared} - {schema.type}:
            problems = [f"the topic has the type {stored.TYPE_NAMES[min(other)]}, not {stored.TYPE_NAMES[schema.type]}"]
        elif compared and rule == "identical":
            problems = [_MUST_BE_IDENTICAL]
        else:
            mode = Compatibility[rule.upper().replace("-", "_")] if compared else Compatibility.NONE
            problems = await self._broker.schemas.problems(context, topic, record, mode)
            for number in [] if stored.has_avro_definition(schema) else compared:
                if not problems and (known := await self._broker.schemas.version(context, topic, number)):
                    problems = await self._differences(schema, stored.from_record(known.schema), mode)
        if problems:
            raise stored.unusable(
                f"the schema is incompatible with the topic's schemas: {'; '.join(problems)}; change the schema or the "
                f"policy pulsar_schemas (subject=`{subject_of(topic)}`)"
            )

    async def _differences(self, new: pb.Schema, old: pb.Schema, mode: Compatibility) -> list[str]:
        """Compares two schemas, or two halves of pairs, of which the registry has no Avro definition."""
        kind = stored.TYPE_NAMES.get(new.type)
        if stored.identity(new) == stored.identity(old):
            return []
        if new.type != old.type:
            return ["its type has changed"]
        if stored.has_avro_definition(new):
            return await self._broker.schemas.avro_problems(
                stored.to_record(new).text, stored.to_record(old).text, mode
            )
        if kind == "PROTOBUF_NATIVE":  # Protobuf's readers skip unknown fields, so Pulsar checks nothing else.
            return [] if stored.root_message(new) == stored.root_message(old) else ["its root message has changed"]
        if kind != "KEY_VALUE":
            return [_MUST_BE_IDENTICAL]
        if len({stored.properties_of(one).get("kv.encoding.type") for one in (new, old)}) > 1:
            return ["the encoding of its pairs has changed"]
        halves, earlier = stored.halves(new), stored.halves(old)
        return [
            f"{name}: {one}" for name in halves for one in await self._differences(halves[name], earlier[name], mode)
        ]

    def _rule(self, record: TopicRecord) -> str:
        return policy_of(record, self._broker.topics.policies.known).keeping.pulsar_schemas or SCHEMA_RULE_DEFAULT
