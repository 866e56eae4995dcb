"""The schema registry: its records, who may do what, and its answers to bad requests."""

import asyncio
import base64
import hashlib
import json
import threading
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from magnetar.auth.static_tokens import new_token
from magnetar.http_api.formats import HttpRequest, parse_schema
from magnetar.http_api.routes import _register
from magnetar.http_api.schemas import SchemaRest
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.access_codec import encode_grant, encode_mode, encode_token
from magnetar.metadata.model.access_records import AccessMode, Action, GrantRecord
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.schema_codec import encode_schema, encode_subject_version
from magnetar.metadata.model.schema_records import (
    Compatibility,
    RegistryMode,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectSettings,
    SubjectVersion,
)
from magnetar.metadata.store import MetadataUnavailable, Put
from magnetar.node.authorization import Caller, PortKind, Resource, Rule
from magnetar.node.rpc import Context, RpcError
from magnetar.node.telemetry import HttpServer
from magnetar.schema_registry.checker import CHECKS_MAX, REFERENCES_MAX
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.registry import Registered, SchemaRegistry
from magnetar.schema_registry.schema_text import SCHEMA_BYTES_MAX
from testing.bookie_cluster import KEYSPACE as CLUSTER
from testing.broker_world import Cluster
from testing.faulty_store import FaultyStore, deliver, lose_reply, lose_request
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("c1")
ANYONE = Context(Caller(), None)
BODY_BYTES = 100_000_000
PATIENCE_S = 30.0


def schema(*fields: str, type: str = "long") -> SchemaRecord:
    shown = [{"name": name, "type": type, "default": 0} for name in fields]
    return SchemaRecord(SchemaType.AVRO, json.dumps({"type": "record", "name": "Order", "fields": shown}))


@pytest.fixture
async def store() -> AsyncIterator[MemoryStore]:
    async with MemoryStore() as store:
        await raise_level(store, KEYSPACE, NEWEST_LEVEL)
        yield store


@pytest.fixture
def registry(store: MemoryStore) -> SchemaRegistry:
    return SchemaRegistry(store, KEYSPACE, "public/default")


async def configure(registry: SchemaRegistry, context: Context, subject: str, level: Compatibility | None) -> None:
    await registry.configuration.update(context, subject, SubjectSettings(level), ["compatibility"])


async def refused(work: object) -> RegistryCode:
    with pytest.raises(SchemaProblem) as problem:
        await work
    return problem.value.code


async def test_brokers_give_each_schema_one_id_and_each_subject_one_order(store: MemoryStore) -> None:
    """Eight brokers register the same three schemas at once, under two subjects."""
    brokers = [SchemaRegistry(store, KEYSPACE, "public/default") for _ in range(8)]
    schemas = [schema("a"), schema("a", "b"), schema("a", "b", "c")]
    found = await asyncio.gather(
        *(broker.register(ANYONE, subject, one) for broker in brokers for subject in "xy" for one in schemas)
    )
    assert {one.schema_id for one in found} == {1, 2, 3}
    assert len({(one.schema.text, one.schema_id) for one in found}) == 3
    for subject in "xy":
        assert {one.version for one in found if one.subject == subject} == {1, 2, 3}


async def test_an_id_can_be_read_after_its_subject_was_deleted(registry: SchemaRegistry) -> None:
    first = await registry.register(ANYONE, "orders-value", schema("a"))
    assert await registry.delete(ANYONE, "orders-value") == [1]
    assert await refused(registry.versions(ANYONE, "orders-value")) is RegistryCode.NO_SUBJECT
    assert await registry.schema(ANYONE, first.schema_id) == first.schema
    again = await registry.register(ANYONE, "orders-value", schema("a"))
    assert (again.schema_id, again.version) == (first.schema_id, 2)
    assert await refused(registry.delete(ANYONE, "orders-value", permanent=True)) is RegistryCode.SUBJECT_NOT_DELETED
    assert await registry.delete(ANYONE, "orders-value", 1, permanent=True) == [1]
    assert list(await registry.versions(ANYONE, "orders-value", with_deleted=True)) == [2]


async def test_a_deletion_is_reported_although_the_store_does_not_answer_in_time(store: MemoryStore) -> None:
    """The client would ask again, and learn that there is no such subject."""
    faulty = FaultyStore(store)
    registry = SchemaRegistry(faulty, KEYSPACE, "public/default")
    await registry.register(ANYONE, "orders-value", schema("a"))
    for fault in (lose_request, lose_reply, lose_reply):
        faulty.faults += [deliver, fault]  # Each deletion first asks for the store's revision.
    with pytest.raises(MetadataUnavailable):
        await registry.delete(ANYONE, "orders-value")
    for permanent in (False, True):
        assert await registry.delete(ANYONE, "orders-value", permanent=permanent) == [1]


async def test_a_late_deletion_spares_the_next_version(registry: SchemaRegistry) -> None:
    """Two administrators delete a subject for good, and a producer registers a schema in between."""
    await registry.register(ANYONE, "orders-value", schema("a"))
    await registry.delete(ANYONE, "orders-value")
    read = registry._store.versions

    async def slowly(subject: str) -> object:
        found, registry._store.versions = await read(subject), read
        await registry.delete(ANYONE, subject, permanent=True)
        await registry.register(ANYONE, subject, schema("b"))
        return found

    registry._store.versions = slowly
    await registry.delete(ANYONE, "orders-value", permanent=True)
    assert list(await registry.versions(ANYONE, "orders-value")) == [1]


async def test_a_check_keeps_its_place_when_its_client_has_given_up(registry: SchemaRegistry) -> None:
    begun, may_end, running, most = threading.Semaphore(0), threading.Event(), 0, 0

    def work() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        begun.release()
        assert may_end.wait(PATIENCE_S)
        running -= 1

    checks = [asyncio.create_task(registry._checker._in_thread(work)) for _ in range(CHECKS_MAX)]
    for _ in checks:
        assert await asyncio.to_thread(begun.acquire, timeout=PATIENCE_S)
    for check in checks:
        check.cancel()
    await asyncio.gather(*checks, return_exceptions=True)
    late = asyncio.create_task(registry._checker._in_thread(work))
    await asyncio.sleep(0)
    assert registry._checker._slots.locked()
    may_end.set()
    await late
    assert most == CHECKS_MAX


async def test_the_compatibility_of_a_subject_comes_before_that_of_the_cluster(registry: SchemaRegistry) -> None:
    await registry.register(ANYONE, "orders-value", schema("a"))
    changed = schema("a", type="string")
    assert await refused(registry.register(ANYONE, "orders-value", changed)) is RegistryCode.INCOMPATIBLE
    await configure(registry, ANYONE, "", Compatibility.NONE)
    await configure(registry, ANYONE, "orders-value", Compatibility.FULL)
    assert await refused(registry.register(ANYONE, "orders-value", changed)) is RegistryCode.INCOMPATIBLE
    await configure(registry, ANYONE, "orders-value", None)
    assert (await registry.register(ANYONE, "orders-value", changed)).version == 2


async def test_a_reference_keeps_its_meaning(registry: SchemaRegistry) -> None:
    """A referenced version can be deleted only after its users, and its number may then get another schema."""
    part = SchemaRecord(SchemaType.JSON, '{"type": "string"}')
    whole = SchemaRecord(SchemaType.JSON, '{"$ref": "part"}', (SchemaReference("part", "part", 1),))
    assert await refused(registry.register(ANYONE, "whole", whole)) is RegistryCode.INVALID_SCHEMA
    await registry.register(ANYONE, "part", part)
    first = await registry.register(ANYONE, "whole", whole)
    for permanent in (False, True):
        assert await refused(registry.delete(ANYONE, "part", permanent=permanent)) is RegistryCode.REFERENCED
        await registry.delete(ANYONE, "whole", permanent=permanent)
        await registry.delete(ANYONE, "part", permanent=permanent)
    await registry.register(ANYONE, "part", SchemaRecord(SchemaType.JSON, '{"type": "integer"}'))
    assert (await registry._checker.text(first.schema_id)).named == (("part", '{"type":"string"}'),)
    assert (await registry.register(ANYONE, "whole", whole)).schema_id != first.schema_id


async def test_a_version_names_the_schemas_that_refer_to_it(registry: SchemaRegistry) -> None:
    part = SchemaRecord(SchemaType.JSON, '{"type": "string"}')
    whole = SchemaRecord(SchemaType.JSON, '{"$ref": "part"}', (SchemaReference("part", "part", 1),))
    await registry.register(ANYONE, "part", part)
    found = await registry.register(ANYONE, "whole", whole)
    assert await registry.referenced_by(ANYONE, "part", 0) == [found.schema_id]
    assert await registry.referenced_by(ANYONE, "whole", 1) == []
    await registry.delete(ANYONE, "whole")
    assert await registry.referenced_by(ANYONE, "part", 1) == []
    assert await refused(registry.referenced_by(ANYONE, "part", 2)) is RegistryCode.NO_VERSION


async def test_a_schema_is_read_once_however_many_ways_lead_to_it(registry: SchemaRegistry) -> None:
    """Here there are 2 ** 40."""
    await registry.register(ANYONE, "s0", SchemaRecord(SchemaType.JSON, '{"type": "string"}'))
    for level in range(1, 41):
        references = tuple(SchemaReference(name, f"s{level - 1}", 1) for name in (f"a{level}", f"b{level}"))
        text = json.dumps({"anyOf": [{"$ref": f"a{level}"}, {"$ref": f"b{level}"}]})
        last = await registry.register(ANYONE, f"s{level}", SchemaRecord(SchemaType.JSON, text, references))
    assert len((await registry._checker.text(last.schema_id)).named) == 80


async def test_rights_are_those_on_the_topic_that_a_subject_names(registry: SchemaRegistry) -> None:
    """A producer may register and check, an administrator also delete and configure."""

    def caller(*rules: Rule) -> Context:
        def authorize(_caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
            topic = "" if resource is None else resource.topic
            return None if rule in rules and topic in ("", "public/default/orders", "acme/shop/orders") else "no right"

        return Context(Caller(), authorize)

    reader, producer = caller(Rule.DESCRIBE), caller(Rule.DESCRIBE, Rule.PRODUCE)
    admin = caller(Rule.DESCRIBE, Rule.PRODUCE, Rule.SCHEMAS)
    for subject in ("orders-value", "orders-key", "acme/shop/orders-value", "public/default/orders"):
        found = await registry.register(producer, subject, schema("a"))
        assert found.subject == subject.removeprefix("public/default/")
        await configure(registry, producer, subject, Compatibility.BACKWARD)
        for refused_call in (
            registry.register(reader, subject, schema("a")),
            registry.delete(producer, subject),
            configure(registry, producer, subject, Compatibility.NONE),
            registry.register(admin, f"x{subject}", schema("a")),
        ):
            with pytest.raises(RpcError, match="no right"):
                await refused_call
        assert (await registry.schema(reader, found.schema_id)).type is SchemaType.AVRO
        assert await registry.delete(admin, subject) == [1]
    await registry.register(ANYONE, "invoices-value", schema("a"))
    assert [subject async for subject, _ in registry.subjects(reader)] == []
    assert [subject async for subject, _ in registry.subjects(ANYONE)] == ["invoices-value"]


async def test_a_reference_does_not_show_whether_a_foreign_subject_exists(registry: SchemaRegistry) -> None:
    await registry.register(ANYONE, "b/x/there", schema("a"))
    producer = Context(Caller(), lambda _caller, _rule, resource: None if "a/" in str(resource) else "no right")
    responses = set()
    for subject in ("b/x/there", "b/x/gone"):
        record = replace(schema("b"), references=(SchemaReference("Order", subject, 1),))
        with pytest.raises(RpcError) as refused:
            await registry.register(producer, "a/x/own", record)
        responses.add(refused.value.message)
    assert responses == {"no right"}


async def test_too_many_references_are_refused_before_any_is_read(registry: SchemaRegistry) -> None:
    record = replace(schema("b"), references=(SchemaReference("Order", "gone", 1),) * (REFERENCES_MAX + 1))
    with pytest.raises(SchemaProblem, match="at most"):
        await registry.register(ANYONE, "own", record)


async def test_a_version_is_not_deleted_while_another_broker_starts_to_reference_it(store, registry) -> None:
    await registry.register(ANYONE, "part", SchemaRecord(SchemaType.JSON, "{}"))
    whole = SchemaRecord(SchemaType.JSON, '{"$ref": "part"}', (SchemaReference("part", "part", 1),))
    delete = registry._store.delete

    async def late(*arguments: object, permanent: bool) -> bool:
        await SchemaRegistry(store, KEYSPACE, "public/default").register(ANYONE, "whole", whole)
        return await delete(*arguments, permanent=permanent)

    registry._store.delete = late
    assert await refused(registry.delete(ANYONE, "part")) is RegistryCode.REFERENCED


async def store_as_released(store: MemoryStore, schema_id: int, subject: str, record: SchemaRecord) -> None:
    """Stores a schema as commit 9061e203 did: without a descriptor, and indexed by its text."""
    digest = hashlib.sha256(json.dumps([record.type.value, record.text, []]).encode()).hexdigest()
    writes = [
        Put(KEYSPACE.schema(schema_id), encode_schema(record)),
        Put(KEYSPACE.schema_hash(digest), encode_counter(schema_id)),
        Put(KEYSPACE.schema_next(), encode_counter(schema_id + 1)),
        Put(KEYSPACE.subject_version(subject, 1), encode_subject_version(SubjectVersion(schema_id))),
    ]
    await store.txn([], writes)


async def test_schemas_of_the_last_release_keep_their_ids(store, registry) -> None:
    avro = SchemaRecord(SchemaType.AVRO, '{"type":"array","items":"long"}')
    proto = SchemaRecord(SchemaType.PROTOBUF, "option (own) = 1; message A { int32 a = 1; }")
    await store_as_released(store, 1, "a", avro)
    await store_as_released(store, 2, "p", proto)
    reordered = replace(avro, text='{"items": {"type": "long"}, "type": "array"}')
    assert (await registry.lookup(ANYONE, "a", reordered)).schema_id == 1
    assert (await registry.register(ANYONE, "a", reordered)).schema_id == 1
    assert (await registry.register(ANYONE, "other", avro)).schema_id == 1
    assert (await registry.register(ANYONE, "p", replace(proto, text=f"// Note.\n{proto.text}"))).schema_id == 2


async def test_an_import_never_changes_the_meaning_of_an_id_or_a_version(registry: SchemaRegistry) -> None:
    async def imported(subject: str, version: int, schema_id: int, record: SchemaRecord, **options: bool) -> bool:
        return (await registry.import_version(ANYONE, Registered(subject, version, schema_id, record), **options))[1]

    await registry.register(ANYONE, "old", schema("old"))
    assert await imported("x", 5, 900, schema("a"), dry_run=True)
    assert await imported("x", 5, 900, schema("a"))
    assert not await imported("x", 5, 900, schema("a"))
    assert await imported("x", 2, 40, schema("a", type="string"))
    assert await imported("y", 1, 41, schema("a"))
    for conflict in (("z", 1, 1), ("z", 1, 900), ("x", 5, 901)):
        for dry_run in (True, False):
            assert await refused(imported(*conflict, schema("b"), dry_run=dry_run)) is RegistryCode.NOT_PERMITTED
    assert (await registry.register(ANYONE, "y", schema("a"))).schema_id == 41
    new = await registry.register(ANYONE, "x", schema("a", "b"))
    assert (new.version, new.schema_id) == (6, 901)


async def test_only_operators_import(registry: SchemaRegistry) -> None:
    admin = Context(Caller(), lambda _caller, rule, _resource: "no right" if rule is Rule.OPERATE else None)
    with pytest.raises(RpcError, match="no right"):
        await registry.import_version(admin, Registered("x", 1, 5, schema("a")))
    with pytest.raises(RpcError, match="no right"):
        await registry.configuration.set_mode(admin, "x", RegistryMode.IMPORT)


async def test_an_isolated_tenant_reads_only_its_own_schemas_by_id(store, registry) -> None:
    part = SchemaRecord(SchemaType.JSON, "{}")
    await registry.register(ANYONE, "b/x/part", part)
    await registry.register(ANYONE, "b/x/secret", schema("secret"))
    await registry.register(ANYONE, "a/x/deleted", schema("a"))
    await registry.delete(ANYONE, "a/x/deleted")
    await registry.register(ANYONE, "a/y/own", replace(part, references=(SchemaReference("p", "b/x/part", 1),)))
    isolated = SchemaRegistry(store, KEYSPACE, "public/default", lambda _caller: ["a"])
    assert (await isolated.schemas(ANYONE, range(9))).keys() == {1, 3, 4}
    assert await refused(isolated.schema(ANYONE, 2)) is await refused(isolated.schema(ANYONE, 9))


# --- by HTTP ---


def ask(url: str, method: str, body: bytes | None = None) -> tuple[int, object]:
    request = urllib.request.Request(url, method=method, data=body)
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.parametrize(
    "reference",
    [b'{"name": "a", "subject": "part", "version": 1e999}', b'{"name": "\\ud800", "subject": "part", "version": 1}'],
)
def test_a_reference_that_cannot_be_stored_is_refused(reference: bytes) -> None:
    with pytest.raises(SchemaProblem, match="each of `references`"):
        parse_schema({"schema": '"string"', "references": [json.loads(reference)]})


async def test_a_schema_that_is_too_large_is_refused(registry: SchemaRegistry) -> None:
    await registry.register(ANYONE, "part", schema("a"))
    large = replace(schema("b"), references=(SchemaReference("x" * SCHEMA_BYTES_MAX, "part", 1),))
    decimal = {"type": "fixed", "name": "F", "size": 10**400, "logicalType": "decimal", "precision": 4}
    huge = SchemaRecord(SchemaType.AVRO, json.dumps(decimal))
    assert await refused(registry.register(ANYONE, "own", large)) is RegistryCode.TOO_LARGE
    assert await refused(registry.register(ANYONE, "own", huge)) is RegistryCode.INVALID_SCHEMA


async def test_the_compatibility_of_the_cluster_needs_a_right(registry: SchemaRegistry) -> None:
    with pytest.raises(RpcError, match="no right"):
        await registry.configuration.effective(Context(Caller(), lambda *_: "no right"), "")


async def test_a_form_of_another_web_site_registers_nothing() -> None:
    """Browsers send text and forms to any address, without asking it before."""
    http = HttpServer(CollectorRegistry(), list, api=SchemaRest(lambda: None))
    url = f"http://127.0.0.1:{http.start('127.0.0.1:0')}/subjects/a/versions"

    def status(kind: str) -> int:
        request = urllib.request.Request(url, method="POST", data=b"{}", headers={"Content-Type": kind})
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(request, timeout=30)
        with refused.value as response:
            return response.code

    simple = (
        "text/plain",
        "text/plain; x=application/json",
        "application/x-www-form-urlencoded",
        "multipart/form-data",
        "",
    )
    assert {await asyncio.to_thread(status, kind) for kind in simple} == {415}
    known = ("application/json; charset=utf-8", "application/vnd.schemaregistry.v1+json", "application/octet-stream")
    assert {await asyncio.to_thread(status, kind) for kind in known} == {503}
    await http.stop()


async def test_requests_before_the_broker_has_started_are_answered() -> None:
    http = HttpServer(CollectorRegistry(), list, api=SchemaRest(lambda: None))
    url = f"http://127.0.0.1:{http.start('127.0.0.1:0')}"
    assert await asyncio.to_thread(ask, f"{url}/subjects", "GET") == (
        503,
        {"error_code": 50301, "message": "the broker is starting: try again"},
    )
    status, response = await asyncio.to_thread(ask, f"{url}/subjects/a/versions", "POST", bytes(BODY_BYTES))
    assert status == 413
    assert "at most" in response["message"]
    await http.stop()


async def test_serialisers_send_their_token_as_a_password(cluster: Cluster) -> None:
    secret, token = new_token("app", (1 << 62), "", 0)
    grant = GrantRecord("token:app", "public/default/orders", frozenset({Action.PRODUCE}))
    await raise_level(cluster.store, CLUSTER, NEWEST_LEVEL)
    await cluster.store.txn(
        [],
        [
            Put(CLUSTER.token(token.token_id), encode_token(token)),
            Put(CLUSTER.grant("token:app", grant.topics, "*"), encode_grant(grant)),
            Put(CLUSTER.access_mode(), encode_mode(AccessMode.ENFORCE)),
        ],
    )
    broker = await cluster.start_broker()
    rest = SchemaRest(lambda: broker)

    async def code(authorization: str, subject: str = "orders-value", *, is_encrypted: bool = True) -> int:
        path, body = f"subjects/{subject}/versions", b'{"schema": "\\"string\\""}'
        request = HttpRequest(
            "POST", path, {"subject": subject}, {}, {}, body, authorization, "127.0.0.1:1", is_encrypted
        )
        status, response = await rest.respond(_register, request)
        return json.loads(response).get("error_code", status)

    basic = f"Basic {base64.b64encode(f'token:{secret}'.encode()).decode()}"
    assert await code(basic) == await code(f"Bearer {secret}") == 200
    assert await code(basic, "invoices-value") == await code("") == await code(basic, is_encrypted=False) == 40301
    assert await code("Bearer mgt_wrong_one") == 40101
    foreign = await broker.schemas.register(ANYONE, "acme/shop/orders-value", schema("a"))
    app = Context(Caller("token:app", port=PortKind.CLIENTS), broker.access.authorize)
    assert (await broker.schemas.schemas(app, [1, foreign.schema_id])).keys() == {1, foreign.schema_id}
    broker.schemas.isolate_tenants(broker.access)
    assert (await broker.schemas.schemas(app, [1, foreign.schema_id])).keys() == {1}
