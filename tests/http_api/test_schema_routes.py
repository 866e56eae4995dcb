"""The REST API of the schema registry over real connections, with Confluent's status and error codes."""

import asyncio
import http.client
import json
from urllib.parse import quote

import httpx
import pytest
from prometheus_client import CollectorRegistry

from magnetar.http_api.schemas import SchemaRest
from magnetar.http_api.server import BODY_BYTES_MAX
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.node.telemetry import HttpServer
from magnetar.rpc import http_listener
from magnetar.rpc.http_listener import HttpLimits
from magnetar.schema_registry.store import SchemaStore
from testing.bookie_cluster import KEYSPACE
from testing.broker_fixtures import cluster  # noqa: F401
from testing.broker_world import PATIENCE_S, eventually
from testing.stale_reads import unseen

STRING = '"string"'


@pytest.fixture
def limits():
    return HttpLimits()


@pytest.fixture
async def port(cluster, limits, monkeypatch):  # noqa: F811
    monkeypatch.setattr(http_listener, "HttpLimits", lambda: limits)
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    broker = await cluster.start_broker()
    server = HttpServer(CollectorRegistry(), list, api=SchemaRest(lambda: broker))
    yield server.start("127.0.0.1:0")
    await server.stop()


@pytest.fixture
async def client(port):
    async with httpx.AsyncClient(
        base_url=f"http://127.0.0.1:{port}", trust_env=False, verify=False, timeout=PATIENCE_S
    ) as client:
        yield client


@pytest.fixture
def ask(client):
    async def ask(request, **body):
        """Returns the JSON of a successful response, or the error code."""
        response = await client.request(*request.split(), json=body or None)
        return response.json() if response.is_success else response.json()["error_code"]

    return ask


async def test_subjects_have_any_name_and_lists_have_pages(ask):
    names = ["https://shop.example/address.json", "order lines", "shop.Order$Line", "urn:shop:address", "x%2Fy"]
    for name in names:
        assert (await ask(f"POST /subjects/{quote(name, safe='')}/versions", schema=STRING))["id"] == 1
    assert await ask("GET /subjects/") == names
    assert await ask("GET /subjects?offset=1&limit=2") == names[1:3]
    assert [one["subject"] for one in await ask("GET /schemas?offset=3&limit=1")] == names[3:4]
    assert await ask("GET /schemas/ids/1/subjects?limit=1") == names[:1]
    for name in ("a%0Ab", ":.context:a"):
        assert await ask(f"POST /subjects/{name}/versions", schema=STRING) == 42208


async def test_a_pinned_reader_gets_no_schema_with_a_field_that_it_would_skip(ask):
    def order(*names):
        fields = [{"name": name, "type": "long", "aliases": [name.upper()]} for name in names]
        lines = {"type": "array", "items": ["Order", {"type": "record", "name": "Line", "fields": fields}]}
        return json.dumps({"type": "record", "name": "Order", "fields": [{"name": "lines", "type": lines}]})

    for id, names in enumerate(["az", "ab", "a", "aB", "abc"], 1):
        assert (await ask(f"POST /pinned/1/subjects/s{id}/versions", schema=order(*names)))["id"] == id
    for path in (*(f"schemas/ids/{id}" for id in (1, 2, 3, 4, 9)), "subjects/s1/versions/1"):
        assert await ask(f"GET /pinned/1-2/{path}") == await ask(f"GET /{path}")
    assert await ask("GET /pinned/1-2/schemas/ids/5") == await ask("GET /pinned/2/schemas/ids/1") == 409
    assert await ask("GET /pinned/x/schemas/ids/1") == await ask("GET /pinned/9/schemas/ids/1") == 40403


@pytest.mark.parametrize(
    ("type", "change"),
    [
        ({"type": "enum", "name": "E", "symbols": ["A"], "default": "A"}, {"symbols": ["A", "B"]}),
        ({"type": "bytes", "logicalType": "decimal", "precision": 9}, {"scale": 2}),
        ({"type": "long", "logicalType": "timestamp-millis"}, {"logicalType": "timestamp-micros"}),
    ],
)
async def test_a_pinned_reader_gets_no_schema_with_a_value_that_it_would_change(ask, type, change):
    for id, one in enumerate([type, type | change], 1):
        record = {"type": "record", "name": "Order", "fields": [{"name": "v", "type": ["null", one]}]}
        assert (await ask(f"POST /subjects/s{id}/versions", schema=json.dumps(record)))["id"] == id
    assert await ask("GET /pinned/1/schemas/ids/2") == 409
    assert (await ask("GET /pinned/1-2/schemas/ids/1") == 409) == ("logicalType" in type)


async def test_references_and_deletion(ask):
    part = {"schemaType": "JSON", "schema": "{}"}
    assert (await ask("POST /compatibility/subjects/part/versions/latest", **part))["is_compatible"]
    assert await ask("POST /compatibility/subjects/part/versions/1", **part) == 40402
    await ask("POST /subjects/part/versions", **part)
    await ask("POST /subjects/whole/versions", **part, references=[{"name": "p", "subject": "part", "version": -1}])
    assert (await ask("GET /schemas/ids/2"))["references"] == [{"name": "p", "subject": "part", "version": 1}]
    await ask("PUT /config/whole", compatibility="FULL")
    for request, expected in (
        ("GET /subjects/part/versions/1/referencedby", [2]),
        ("DELETE /subjects/part", 42206),
        ("DELETE /subjects/part/versions/latest", 42206),
        ("DELETE /subjects/whole?permanent=true", 40405),
        ("DELETE /subjects/whole/versions/1?permanent=true", 40407),
        ("DELETE /subjects/whole/versions/1", 1),
        ("DELETE /subjects/whole/versions/1", 40406),
        ("DELETE /subjects/whole", 40404),
        ("GET /subjects?deletedOnly=true", ["whole"]),
        ("DELETE /subjects/whole?permanent=true", [1]),
        ("DELETE /subjects/whole", 40401),
        ("GET /config/whole", 40408),
        ("GET /subjects/part/versions/0", 42202),
        ("GET /subjects/part/versions/2", 40402),
        ("GET /schemas/ids/3", 40403),
        ("PATCH /subjects", 405),
        ("GET /nothing", 404),
    ):
        assert await ask(request) == expected, request


@pytest.mark.parametrize("symbols", [["PAID", "OPEN"], ["OPEN", "PAID"]])
async def test_an_id_is_not_served_with_a_reference_that_has_another_meaning(ask, symbols):
    state = {"type": "enum", "name": "State", "symbols": ["PAID", "OPEN"]}
    await ask("POST /subjects/part/versions", schema=json.dumps(state))
    references = [{"name": "State", "subject": "part", "version": 1}]
    await ask("POST /subjects/whole/versions", schema='{"type": "array", "items": "State"}', references=references)
    before = await ask("GET /schemas/ids/2")
    for path in ("whole", "whole?permanent=true", "part", "part?permanent=true"):
        assert await ask(f"DELETE /subjects/{path}") == [1]
    await ask("POST /subjects/part/versions", schema=json.dumps(state | {"symbols": symbols}))
    for path in ("ids/2", f"guids/{before['guid']}"):
        assert await ask(f"GET /schemas/{path}") == (before if symbols == state["symbols"] else 40403)


async def test_a_configuration_keeps_what_a_request_omits(ask):
    async def id_of(text, query=""):
        return (await ask(f"POST /subjects/notes/versions{query}", schemaType="JSON", schema=text))["id"]

    assert await id_of('{"type": "string", "title": "N"}') == 1
    assert await id_of('{"title": "N", "type": "string"}', "?normalize=true") == 1
    await ask("PUT /config", compatibility="FULL")
    assert await ask("PUT /config", normalize=True) == {"normalize": True}
    assert await ask("PUT /config", compatibility=None) == 42203
    assert await ask("PUT /config", alias="other") == 42205
    assert await ask("GET /config") == {"compatibilityLevel": "FULL", "normalize": True}
    assert await id_of('{"title": "N", "type": "string"}') == 1
    assert (await ask("DELETE /config"))["compatibilityLevel"] == "FULL"
    assert await id_of('{"title": "N", "type": "string"}') == 2


async def test_metadata_is_stored_and_inherited(ask):
    metadata = {"properties": {"owner": "shop"}}
    first = await ask("POST /subjects/a/versions", schema='"int"', metadata=metadata)
    assert await ask("POST /subjects/a/versions", schema='"int"') == first
    assert (await ask(f"GET /schemas/guids/{first['guid']}"))["metadata"] == metadata
    assert await ask(f"GET /schemas/guids/00000000{first['guid'][8:]}") == 40403
    await ask("POST /subjects/a/versions", schema='"long"')
    assert (await ask("GET /subjects/a/metadata?key=owner&value=shop"))["version"] == 2
    assert await ask("GET /subjects/a/metadata?key=owner&value=other") == 40403


async def test_the_mode_decides_which_changes_are_accepted(ask):
    guid = "12345678-1234-1234-1234-123456789abc"
    await ask("POST /subjects/a/versions", schema=STRING)
    assert await ask("POST /subjects/b/versions", schema='"int"', id=70) == 42205
    assert await ask("PUT /mode", mode="IMPORT") == 42205
    assert await ask("PUT /mode", mode="OTHER") == 42204
    assert await ask("PUT /mode/b", mode="IMPORT") == {"mode": "IMPORT"}
    assert await ask("POST /subjects/b/versions", schema='"int"') == 42205
    imported = await ask("POST /subjects/b/versions", schema='"int"', id=70, version=3, guid=guid)
    assert imported == {"id": 70, "version": 3, "guid": guid}
    assert await ask(f"GET /schemas/guids/{guid}/ids") == [{"context": ".", "id": 70}]
    assert await ask("DELETE /mode/b") == {"mode": "IMPORT"}
    assert await ask("POST /subjects/b/versions", schema='"long"', version=9) == 42201
    assert (await ask("POST /subjects/b/versions", schema='"long"'))["id"] == 71
    await ask("PUT /mode", mode="READONLY")
    assert await ask("POST /subjects/c/versions", schema=STRING) == await ask("DELETE /subjects/a") == 42205
    assert await ask("PUT /config/a", compatibility="NONE") == 42205
    assert (await ask("POST /subjects/a/versions", schema=STRING))["id"] == 1


async def test_chunked_bodies_are_read_up_to_the_limit(client):
    async def post(*chunks):
        async def body():
            for chunk in chunks:
                yield chunk

        headers = {"content-type": "application/json"}
        return (await client.post("/subjects/a/versions", content=body(), headers=headers)).status_code

    assert await post(b'{"schema": ', json.dumps(STRING).encode(), b"}") == 200
    assert await post(b" " * BODY_BYTES_MAX, b"{}") == 413


async def test_a_loopback_port_rejects_foreign_host_names(client):
    for host, status in (("other.example:80", 421), ("localhost.example", 421), ("localhost:1", 200), ("[::1]:1", 200)):
        assert (await client.get("/subjects", headers={"host": host})).status_code == status


async def test_probes_respond_while_the_event_loop_is_blocked(port):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    connection.request("GET", "/livez")
    assert connection.getresponse().status == 200
    connection.close()


async def is_closed(reader):
    async with asyncio.timeout(PATIENCE_S):
        try:
            return await reader.read() == b""
        except ConnectionError:
            return True


@pytest.mark.parametrize(
    "sent", [b"GET /subj", b"POST /subjects/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{"]
)
@pytest.mark.parametrize("limits", [HttpLimits(request_s=0.05)])
async def test_an_unfinished_request_is_closed(port, sent):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(sent)
    assert await is_closed(reader)
    writer.close()


@pytest.mark.parametrize("limits", [HttpLimits(request_s=2 * PATIENCE_S, connections_per_host=2)])
async def test_idle_connections_of_one_host_make_way(port, ask):
    idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
    assert await ask("GET /subjects") == []
    assert await is_closed(idle[0][0])
    for _, writer in idle:
        writer.close()


async def test_a_stale_read_hides_no_version_and_no_deletion(cluster, ask):  # noqa: F811
    prefix = KEYSPACE.subject_versions_prefix()
    await ask("POST /subjects/a/versions", schema='"int"')
    async with unseen(cluster, prefix, ask("POST /subjects/a/versions", schema='"long"')):
        assert await ask("DELETE /subjects/a") == [1, 2]
    await ask("POST /subjects/b/versions", schema=STRING)
    async with unseen(cluster, prefix, ask("DELETE /subjects/b")):
        assert await ask("POST /subjects/b/versions", schema=STRING) == 50301


async def test_a_schema_that_another_broker_deleted_is_registered_again_after_a_stale_read(cluster, ask):  # noqa: F811
    await ask("POST /subjects/a/versions", schema=STRING)
    other = SchemaStore(cluster.store, KEYSPACE)
    [(subject, versions)] = [one async for one in other.subjects(with_deleted=False)]
    deletion = other.delete(await other.begin(), subject, versions, permanent=False)
    async with unseen(cluster, KEYSPACE.subject_versions_prefix(), deletion):
        await ask("POST /subjects/a/versions", schema=STRING)
    assert await ask("GET /subjects/a/versions") == [2]


async def test_serializers_find_known_schemas_while_the_metadata_store_is_down(cluster, ask):  # noqa: F811
    [broker] = cluster.brokers
    await ask("POST /subjects/a/versions", schema=STRING)
    await eventually(lambda: all(copy.records for copy in broker.topics.last_known._copies[1:]))
    cluster.store.silent = True
    broker.ownership._session_lost()
    for known in ("POST /subjects/a/versions", "POST /subjects/a"):
        assert (await ask(known, schema=STRING))["id"] == 1
    for known in ("GET /schemas/ids/1", "GET /subjects/a/versions/latest"):
        assert (await ask(known))["schema"] == STRING
    for unknown in ("GET /schemas/ids/2", "GET /subjects/b/versions/1", "GET /subjects", "DELETE /subjects/a"):
        assert await ask(unknown) // 100 == 503
    assert await ask("POST /subjects/b/versions", schema=STRING) == 50301


async def test_a_broker_that_is_unfit_to_own_shards_serves_schemas(cluster, ask):  # noqa: F811
    [broker] = cluster.brokers
    broker.ownership._set_unfit("it could not reach bookies")
    assert broker.problems()
    await ask("POST /subjects/a/versions", schema=STRING)
    assert await ask("GET /subjects") == ["a"]
