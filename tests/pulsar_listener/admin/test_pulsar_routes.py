"""Pulsar's HTTP routes change and show the same things as the native admin API, with the same permissions."""

import asyncio
import ssl
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from datetime import timedelta

import httpx
import pytest
from prometheus_client import CollectorRegistry

from magnetar.http_api.callers import context_of
from magnetar.http_api.formats import HttpRequest
from magnetar.http_api.schemas import SchemaRest
from magnetar.node.rpc import RpcError
from magnetar.node.telemetry import HttpServer
from magnetar.node.tls import ServerCertificate
from magnetar.pulsar.admin.routes import ROUTES
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.geo_admin import until
from testing.pulsar import RawClient, Refused, address_of
from testing.secured_kafka import ca, token

__all__ = ["ca", "token"]

NAMESPACE = "/admin/v2/namespaces/public/default"
TOPICS = "/admin/v2/persistent/public/default"
ORDERS = f"{TOPICS}/orders"
BILLING = f"{ORDERS}/subscription/billing"
NAME = f"persistent://{TOPIC}"


@pytest.fixture
def certificate(ca):
    return ServerCertificate(ca.parent / "tls", CollectorRegistry())


@pytest.fixture
async def broker(cluster, certificate, registry, tmp_path):
    tls = {"encrypted": certificate, "tls_dir": "tls", "tls_listen": "127.0.0.1:0"}
    return await cluster.start_broker(
        pulsar_listen="127.0.0.1:0", registry=registry, audit_file=str(tmp_path / "audit"), **tls
    )


@asynccontextmanager
async def http_client(broker, certificate, ca):
    server = HttpServer(CollectorRegistry(), list, certificate.context, api=SchemaRest(lambda: broker))
    url, trust = f"https://127.0.0.1:{server.start('127.0.0.1:0')}", ssl.create_default_context(cafile=ca)
    try:
        async with httpx.AsyncClient(base_url=url, trust_env=False, verify=trust, timeout=PATIENCE_S) as client:
            yield client
    finally:
        await server.stop()


@pytest.fixture
async def http(broker, certificate, ca):
    async with http_client(broker, certificate, ca) as client:
        yield client


@pytest.fixture
def ask(http):
    async def ask(request, body=None):
        """Returns the JSON of a response with status 200, and otherwise the status."""
        response = await http.request(*request.split(), json=body)
        assert response.is_success or response.json()["reason"]
        return response.json() if response.status_code == 200 else response.status_code

    return ask


async def test_topics_are_created_listed_grown_and_deleted(ask, native):
    assert await ask(f"GET {ORDERS}/partitions") == 404
    assert await ask(f"GET {ORDERS}/partitions?checkAllowAutoCreation=true") == {"partitions": 0}
    assert [await ask(f"PUT {ORDERS}/partitions", count) for count in (0, "1", 1, 1)] == [412, 400, 204, 409]
    assert await ask(f"GET {ORDERS}/partitions") == {"partitions": 1}
    assert await ask(f"POST {ORDERS}/partitions", 2) == await ask(f"PUT {TOPICS}/plain") == 204
    assert len((await native.admin.topics.describe(TOPIC)).shards) == 2
    names = [f"{NAME}-partition-0", f"{NAME}-partition-1", "persistent://public/default/plain"]
    assert await ask(f"GET {TOPICS}") == await ask(f"GET {NAMESPACE}/topics") == names
    assert await ask(f"GET {TOPICS}/partitioned") == [NAME]
    assert await ask(f"POST {TOPICS}/plain/partitions", 2) == 409
    endings = ("-partition-0", "%2Fpartitions", "", "/partitions", "/partitions")
    assert [await ask(f"DELETE {ORDERS}{one}") for one in endings] == [501, 404, 409, 204, 404]
    assert await native.admin.topics.list() == ["public/default/plain"]


async def test_namespaces_exist_once_they_have_a_topic_or_a_policy(ask, broker, http):
    assert await ask("GET /admin/v2/clusters") == [broker.settings.cluster]
    assert (await http.get("/admin/v2/brokers/health")).text == "ok"
    assert await ask("PUT /admin/v2/tenants/shop", {}) == await ask("PUT /admin/v2/namespaces/shop/eu") == 204
    assert await ask("PUT /admin/v2/namespaces/shop/eu", {"message_ttl_in_seconds": 5}) == 409
    assert await ask("PUT /admin/v2/namespaces/shop/eu", {"replication_clusters": ["a", "b"]}) == 501
    await ask("PUT /admin/v2/persistent/shop/eu/orders")
    await ask("POST /admin/v2/namespaces/shop/us/messageTTL", 5)
    assert await ask("GET /admin/v2/tenants") == ["public", "shop"]
    assert await ask("GET /admin/v2/namespaces/shop") == ["shop/eu", "shop/us"]


def retention(minutes, size):
    return {"retentionTimeInMinutes": minutes, "retentionSizeInMB": size}


async def test_policies_are_the_native_ones(ask, native):
    for method, name, value, field, expected in [
        ("POST", "retention", retention(90, -1), "retention", timedelta(minutes=90)),
        ("POST", "retention", retention(0, 0), "retention", timedelta(0)),
        ("POST", "retention", retention(-1, -1), "retention", timedelta(36_500)),
        ("POST", "retention", retention(-1, 3), "retention_bytes", 3 << 20),
        ("POST", "messageTTL", 7, "ttl", timedelta(seconds=7)),
        ("POST", "deduplication", True, "pulsar_deduplication", "on"),
        ("POST", "deduplication", False, "pulsar_deduplication", "off"),
        ("PUT", "schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE", "pulsar_schemas", "none"),
    ]:
        assert await ask(f"{method} {NAMESPACE}/{name}", value) == 204
        assert await ask(f"GET {NAMESPACE}/{name}") == value
        assert getattr(await native.admin.namespaces.policy("public/default"), field) == expected
    assert await ask(f"POST {NAMESPACE}/retention", retention(0, 5)) == 412
    for name in ("retention", "messageTTL", "deduplication"):
        await ask(f"DELETE {NAMESPACE}/{name}")
    await ask(f"PUT {NAMESPACE}/schemaCompatibilityStrategy", "UNDEFINED")
    assert set((await native.admin.namespaces.policy("public/default")).sources.values()) == {"default"}


async def test_a_request_for_one_partition_leaves_the_backlog_of_the_others(ask, raw):
    async def backlogs():
        stats = await ask(f"GET {ORDERS}/partitioned-stats")
        return [one["subscriptions"]["billing"]["msgBacklog"] for one in (stats, *stats["partitions"].values())]

    await ask(f"POST {NAMESPACE}/retention", retention(-1, -1))
    await ask(f"PUT {ORDERS}/partitions", 2)
    for number in range(2):
        await raw.producer(f"{NAME}-partition-{number}", number)
        await raw.publish([b"x"] * (number + 1), producer_id=number)
    assert [await ask(f"PUT {BILLING}", {"ledgerId": one, "entryId": one}) for one in (5, -1, -1)] == [501, 204, 409]
    assert await backlogs() == [3, 1, 2]
    assert await ask(f"POST {ORDERS}-partition-1/subscription/billing/skip_all") == 204
    assert await ask(f"DELETE {ORDERS}-partition-1/subscription/billing") == 501
    assert await backlogs() == [1, 1, 0]
    for ending, body, total in (
        ("resetcursor/1", None, 3),
        ("skip_all", None, 0),
        ("resetcursor", {"ledgerId": -1}, 3),
    ):
        assert await ask(f"POST {BILLING}/{ending}", body) == 204
        assert (await backlogs())[0] == total
    assert await ask(f"GET {ORDERS}/subscriptions") == ["billing"]
    assert [await ask(f"DELETE {BILLING}") for _ in range(2)] == [204, 404]


async def test_a_subscription_appears_only_in_the_partitions_that_it_covers(ask, raw):
    await ask(f"PUT {ORDERS}/partitions", 2)
    await raw.ask("subscribe", topic=f"{NAME}-partition-1", subscription="billing")
    assert await ask(f"POST {BILLING}/skip_all") == 204
    for ending, names in (("", ["billing"]), ("-partition-0", []), ("-partition-1", ["billing"])):
        assert await ask(f"GET {ORDERS}{ending}/subscriptions") == names
        assert list((await ask(f"GET {ORDERS}{ending}/stats"))["subscriptions"]) == names


async def test_deleting_needs_force_while_there_are_clients_and_removes_the_schemas(ask, raw):
    await raw.producer(NAME, schema=pb.Schema(type=15, name="", definition=b'\0\0\0\0\0\0\0\x0e{"type":"int"}'))
    assert await ask(f"DELETE {ORDERS}") == 412
    await raw.ask("subscribe", topic=NAME, subscription="billing", type="SHARED", consumer_name="ann")
    described = (await ask(f"GET {ORDERS}/stats"))["subscriptions"]["billing"]
    assert (described["type"], [one["consumerName"] for one in described["consumers"]]) == ("Shared", ["ann"])
    path = f"GET /admin/v2/schemas/{TOPIC}/schema"
    schema = {"version": 0, "type": "KEY_VALUE", "data": '{"key":"","value":{"type":"int"}}', "properties": {}}
    assert [await ask(path + end) for end in ("", "/0", "/1", "s")] == [
        schema,
        schema,
        404,
        {"getSchemaResponses": [schema]},
    ]
    assert await ask(f"DELETE {BILLING}") == await ask(f"DELETE {ORDERS}") == 412
    assert await ask(f"DELETE {ORDERS}?force=true") == 204
    assert await ask(path) == 404


async def test_only_a_topic_whose_policy_gives_up_its_history_is_compacted(ask, native):
    async def is_done():
        return (await ask(f"GET {ORDERS}/compaction"))["status"] == "SUCCESS"

    async def first():
        async with native.reader(TOPIC) as reader:
            return (await reader.receive()).payload

    async with native.producer(TOPIC) as producer:
        await producer.send_many([b"old", b"new"], ["key", "key"])
    assert (await ask(f"PUT {ORDERS}/compaction"), await first()) == (412, b"old")
    await native.admin.topics.policy(TOPIC, cleanup="compact")
    assert await ask(f"PUT {ORDERS}/compaction") == 204
    await until(is_done)
    assert await first() == b"new"


async def test_unloading_moves_the_topic_and_a_lookup_follows(ask, raw, cluster, broker):
    async def names_other():
        return (await ask(f"GET /lookup/v2/topic/persistent/{TOPIC}"))["brokerUrl"] == f"pulsar://{address_of(other)}"

    await raw.producer(NAME)
    await raw.ask("subscribe", topic=NAME, subscription="reader", durable=False)
    assert await ask(f"PUT {ORDERS}/unload") == 204  # There is no other broker yet.
    assert {(await raw.receive()).name for _ in range(2)} == {"close_producer", "close_consumer"}
    await raw.producer(NAME)
    other = await cluster.start_broker("other", pulsar_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    assert not await names_other()
    assert await ask(f"PUT {ORDERS}/unload") == 204
    await raw.receive("close_producer")
    await until(names_other)


async def test_a_fixture_creates_reads_and_removes_a_tenant_and_a_namespace(ask, native):
    tenant, space = "/admin/v2/tenants/a:b", "/admin/v2/namespaces/a:b/c=d"
    assert "bundles" in await ask(f"GET {NAMESPACE}")
    assert await ask(f"GET {tenant}") == await ask(f"GET {space}") == await ask(f"DELETE {space}") == 404
    assert await ask(f"PUT {tenant}", {"allowedClusters": ["x"]}) == 204
    assert (await ask(f"GET {tenant}"))["allowedClusters"] == ["x"]
    assert (await ask("GET /admin/v2/tenants"), await ask("GET /admin/v2/namespaces/a:b")) == (["a:b", "public"], [])
    policies = {"retention_policies": retention(60, -1), "deduplicationEnabled": True}
    assert await ask(f"PUT {space}", policies) == await ask(f"PUT {space}2") == 204
    assert await ask("GET /admin/v2/namespaces/a:b") == ["a:b/c=d", "a:b/c=d2"]
    assert policies.items() <= (await ask(f"GET {space}")).items()
    await ask("PUT /admin/v2/persistent/a:b/c=d/e+f")
    assert await ask(f"GET {space}/topics") == ["persistent://a:b/c=d/e f"]
    assert await ask(f"DELETE {space}") == await ask(f"DELETE {tenant}") == 409
    assert (
        await ask(f"DELETE {space}?force=true") == await ask(f"DELETE {space}2") == await ask(f"DELETE {tenant}") == 204
    )
    assert (await ask("GET /admin/v2/tenants"), await native.admin.topics.list()) == (["public"], [])
    assert set((await native.admin.namespaces.policy("a%3Ab/c%3Dd")).sources.values()) == {"default"}


async def test_a_topic_has_its_own_policies_and_one_that_is_not_honoured_is_refused(ask, native):
    await ask(f"PUT {ORDERS}")
    await ask(f"POST {NAMESPACE}/messageTTL", 9)
    assert [await ask(f"GET {ORDERS}/messageTTL{end}") for end in ("", "?applied=true")] == [204, 9]
    quota = {"limitSize": 1 << 30, "policy": "consumer_backlog_eviction"}
    for path, body in ("messageTTL?messageTTL=7", None), ("deduplicationEnabled", True), ("backlogQuota", quota):
        assert await ask(f"POST {ORDERS}/{path}", body) == 204
    assert await ask(f"POST {ORDERS}/backlogQuota", quota | {"limitSize": str(1 << 30)}) == 204
    policy = await native.admin.topics.policy(TOPIC)
    assert (policy.ttl.seconds, policy.pulsar_deduplication, policy.quota_bytes) == (7, "on", 1 << 30)
    assert quota.items() <= (await ask(f"GET {ORDERS}/backlogQuotaMap"))["destination_storage"].items()
    for path, body in [
        (f"{ORDERS}/backlogQuota", quota | {"policy": "producer_exception"}),
        (f"{ORDERS}/backlogQuota?backlogQuotaType=message_age", quota),
        (f"{NAMESPACE}/autoTopicCreation", {"allowAutoTopicCreation": False}),
        (f"{NAMESPACE}/schemaValidationEnforced", True),
    ]:
        assert await ask(f"POST {path}", body) == 501
    assert await ask(f"DELETE {ORDERS}/messageTTL") == await ask(f"GET {ORDERS}/messageTTL") == 204


async def test_an_uploaded_schema_is_the_one_that_producers_get(ask, raw):
    path = f"/admin/v2/schemas/{TOPIC}/schema"
    assert await ask(f"POST {path}", {"type": "STRING", "schema": ""}) == {"version": {"version": 0}}
    assert await ask(f"POST {path}", {"type": "INT32"}) == 409
    assert (await raw.producer(NAME, schema=pb.Schema(type=1, name="s", definition=b""))).schema_version == bytes(8)
    await ask(f"DELETE {path}")
    assert await ask(f"GET {path}") == 404


async def test_messages_are_peeked_at_and_skipped_in_one_partition(ask, http, raw):
    await ask(f"PUT {ORDERS}/partitions", 2)
    await ask(f"PUT {BILLING}")
    second = f"{ORDERS}-partition-1"
    assert (await ask(f"GET {second}/lastMessageId"))["entryId"] == -1
    for number in range(2):
        await raw.producer(f"{NAME}-partition-{number}", number)
        sent = await raw.publish([b"a", {"value": b"b", "key": "é".encode()}, b"c"], producer_id=number)
    last = {"ledgerId": sent.ledger, "entryId": sent.entry, "partitionIndex": 1, "batchIndex": 2, "batchSize": 3}
    assert await ask(f"GET {second}/lastMessageId") == last
    assert await ask(f"POST {BILLING}/skip/1") == await ask(f"GET {BILLING}/position/1") == 405
    assert await ask(f"POST {second}/subscription/billing/skip/1") == 204
    found = await http.get(f"{second}/subscription/billing/position/1")
    assert (found.content, found.headers["X-Pulsar-partition-key"]) == (b"b", "w6k=")
    assert (b"X-Pulsar-PROPERTY", b"{}") in found.headers.raw
    assert await ask(f"GET {second}/subscription/billing/position/3") == 404
    assert (await http.get(f"{ORDERS}-partition-0/subscription/billing/position/1")).content == b"a"


async def test_stats_have_the_figures_of_monitors_also_for_a_caller_that_may_only_view(ask, http, raw, native):
    await raw.producer(
        NAME, name="shop", labels=[{"name": b"team", "value": b"sales"}, {"name": b"x", "value": bytes(2000)}]
    )
    await raw.ask(
        "subscribe",
        topic=NAME,
        subscription="a#0",
        type="SHARED",
        consumer_name="ann",
        labels=[{"name": b"a", "value": b"b"}],
    )
    raw.tell("permits", count=9)
    await raw.publish(b"later", deliver_at_ms=1 << 45)
    await raw.publish([b"x", b"y"])
    await raw.receive("delivery")
    monitor = await native.admin.access.tokens.create("monitor", expires=timedelta(hours=1))
    await native.admin.access.grant("token:monitor", "*/*/*", ["view"])
    await native.admin.access.grant("token:operator", "*/*/*", ["operate"])
    await native.admin.access.grant("anonymous", "orders", ["produce", "consume"])
    await native.admin.access.tokens.create("operator", expires=timedelta(hours=1))
    stats = await ask(f"GET {ORDERS}/stats")
    assert [(one["producerName"], one["metadata"]) for one in stats["publishers"]] == [("shop", {"team": "sales"})]
    assert stats["subscriptions"]["a#0"]["consumers"][0]["metadata"] == {"a": "b"}
    await native.admin.access.mode("enforce")
    http.headers["authorization"] = f"Bearer {monitor.secret}"
    stats = await ask(f"GET {ORDERS}/stats")
    found = stats["subscriptions"]["a#0"]
    expected = {"msgBacklog": 3, "msgBacklogNoDelayed": 2, "msgDelayed": 1, "msgOutCounter": 2, "durable": True}
    assert expected.items() <= found.items()
    assert stats["msgInCounter"] == 3
    assert min(stats["msgRateIn"], stats["bytesInCounter"], found["msgRateOut"], found["lastConsumedTimestamp"]) > 0
    assert stats["publishers"] == [{"producerName": ""}]
    assert not any(one["consumerName"] or one["metadata"] for one in found["consumers"])
    assert (await ask(f"GET {TOPICS}"), await ask(f"GET {ORDERS}/partitions")) == ([NAME], {"partitions": 0})


async def test_a_message_is_found_by_its_id_and_counted_in_the_internal_stats(ask, http, raw):
    await raw.producer(NAME)
    await ask(f"PUT {BILLING}")
    single, batch = await raw.publish(b"first"), await raw.publish([b"second", b"third"])
    path = f"{ORDERS}/ledger/{single.ledger}/entry"
    found = [await http.get(f"{path}/{entry}") for entry in (single.entry, batch.entry + 12, batch.entry)]
    assert [one.content for one in found[:2]] == [b"first", b"third"]
    assert [one.headers.get("X-Pulsar-num-batch-message") for one in found] == [None, None, "2"]
    for absent in (f"{path}/0", f"{path}/{batch.entry + 8}", f"{path}/{'9' * 19}", f"{ORDERS}/ledger/1/entry/2"):
        assert await ask(f"GET {absent}") == 404
    await ask(f"POST {BILLING}/skip_all")
    stats = await ask(f"GET {ORDERS}/internalStats")
    assert stats["entriesAddedCounter"] == 3
    assert stats["cursors"]["billing"]["markDeletePosition"] == stats["lastConfirmedEntry"]


async def test_the_permissions_on_a_namespace_are_grants(ask, native):
    path = f"{NAMESPACE}/permissions"
    for role, actions in (("ann", ["produce"]), ("user:b@c", ["consume", "produce"]), ("ann", ["consume"])):
        assert await ask(f"POST {path}/{role}", actions) == 204
    assert (await ask(f"POST {path}/ann", ["functions"]), await ask(f"POST {path}/a.*", ["consume"])) == (501, 412)
    assert await ask(f"GET {path}") == {"ann": ["consume"], "user:b@c": ["consume", "produce"]}
    assert await ask(f"DELETE {path}/user:b@c") == 204
    [left] = await native.admin.access.list()
    assert (left.principal, left.topics, left.actions) == ("token:ann", "public/default/*", ("consume",))


def requests(topic):
    """Yields a valid request for each route."""
    bodies = {"retention": retention(1, 1), "messageTTL": 1, "deduplication": True, "partitions": 2}
    bodies |= {"schemaCompatibilityStrategy": "FULL", "resetcursor": {"ledgerId": -1}, "schema": {"type": "STRING"}}
    bodies |= {"deduplicationEnabled": True, "backlogQuota": {"limitSize": 9, "policy": "producer_request_hold"}}
    for template, handlers in ROUTES.items():
        names = {"domain": "persistent", "tenant": "public", "namespace": "default", "subscription": "s"}
        names |= {"cluster": "test", "role": "ann"}
        path = template.format(**names, topic=topic, time=1, version=0, position=1, count=1, age=1, ledger=1, entry=2)
        for method in handlers:
            yield f"{method} {path}", bodies.get(path.rpartition("/")[2])


async def test_no_input_causes_an_internal_error(ask, http, registry):
    for topic in ("orders", "orders-partition-7", "%00%ff"):
        for request, _ in requests(topic):
            for body in (b"[" * 5000, b"9" * 30, b'{"ledgerId": [], "partitions": {}}', b'"\\ud800"'):
                response = await http.request(
                    *request.split(), content=body, headers={"content-type": "application/json"}
                )
                assert response.status_code != 500, (request, body[:40])
    labels = {"method": "POST", "status": "501"}
    before = registry.get_sample_value("magnetar_broker_pulsar_admin_requests_total", labels) or 0
    assert await ask("GET /admin/v3/functions") == await ask(f"POST {ORDERS}/terminate") == 501
    assert (await http.post(f"{BILLING}/skip_all", headers={"origin": "null"})).status_code == 403
    assert registry.get_sample_value("magnetar_broker_pulsar_admin_requests_total", labels) == before + 1


async def test_every_route_needs_a_permission_and_changes_are_audited(ask, http, token, tmp_path):
    for request, body in requests("secret"):
        assert await ask(request, body) == 403, request
    http.headers["authorization"] = "Bearer wrong"
    assert await ask(f"GET {TOPICS}") == 401
    http.headers["authorization"] = f"Bearer {token}"
    for request, body in requests("secret"):
        if "secret" in request or not request.startswith("GET") or request.endswith((NAMESPACE, "tenants/public")):
            assert await ask(request, body) == 403, request
    assert await ask(f"PUT {TOPICS}/app-1") == 204
    assert await ask(f"GET {TOPICS}") == ["persistent://public/default/app-1"]
    assert await ask(f"DELETE {TOPICS}/app-1") == 204

    def is_audited(method):
        lines = (tmp_path / "audit").read_text().splitlines()
        return any(all(word in line for word in (method, "token:app", "app-1")) for line in lines)

    await eventually(lambda: is_audited("CreateTopic") and is_audited("DeleteTopic"))


async def test_schemas_need_a_permission_on_their_topic(broker, token, ca):
    raw = await RawClient.open(address_of(broker), ssl=ssl.create_default_context(cafile=ca))
    with closing(raw):
        await raw.hello(method="token", credential=token.encode())
        for kind in ("get_schema", "register_schema"):
            with pytest.raises(Refused) as refused:
                await raw.ask(kind, topic="secret")
            assert refused.value.code == ErrorCode.NOT_AUTHORIZED


@pytest.mark.process
async def test_the_python_client_looks_topics_up_over_https_with_a_token(http, token, ca):
    import pulsar

    def run():
        login, schema = pulsar.AuthenticationToken(token), pulsar.schema.StringSchema()
        with closing(pulsar.Client(str(http.base_url), login, tls_trust_certs_file_path=str(ca))) as client:
            consumer = client.subscribe("app-1", "billing", schema=schema)
            client.create_producer("app-1", schema=schema).send("hello")
            return consumer.receive(20_000).value()

    assert await asyncio.to_thread(run) == "hello"


async def test_a_broker_without_the_listener_has_no_routes(cluster, certificate, ca):
    async with http_client(await cluster.start_broker(), certificate, ca) as http:
        assert (await http.put(ORDERS)).status_code == 404


async def test_with_access_control_only_this_machine_may_use_plain_http(ask, http, token, broker):
    plain = f"http://127.0.0.1:{http.base_url.port}"
    assert await ask(f"PUT {plain}{TOPICS}/app-1") == 403
    http.headers["authorization"] = f"Bearer {token}"
    assert await ask(f"PUT {plain}{TOPICS}/app-1") == 204
    assert await ask(f"PUT {plain}{TOPICS}/other") == 403
    assert (await http.get(f"{plain}/subjects")).status_code == 403
    local = HttpRequest("GET", "admin", {}, {}, {}, b"", f"Bearer {token}", "::1:5000", is_encrypted=False)
    assert (await context_of(broker, local, "requests", trusts_loopback=True)).caller.principal == "token:app"
    for peer in "192.0.2.1:5000", "2001:db8::1:5000", "":
        with pytest.raises(RpcError, match="use https"):
            await context_of(broker, replace(local, peer=peer), "requests", trusts_loopback=True)
