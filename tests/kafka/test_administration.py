"""Changes through each of a broker's ports are stored and audited, even if the metadata store misbehaves."""

import asyncio
import json

import httpx
import pytest

from magnetar.client import MagnetarError
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from testing.broker_world import KEYSPACE, PATIENCE_S, eventually
from testing.faulty_store import deliver, hang_after, lose_reply
from testing.kafka_client import GROUP
from testing.stale_reads import unseen

ORDERS = "public/default/orders"


@pytest.fixture
async def broker(cluster, tmp_path):
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    return await cluster.start_broker(kafka_listen="127.0.0.1:0", audit_file=str(tmp_path / "audit.log"))


@pytest.fixture
def audited(tmp_path):
    return lambda: [json.loads(line) for line in (tmp_path / "audit.log").read_text().splitlines()]


def inject(cluster, prefix, fault):
    cluster.store.fault_of = lambda writes: fault if any(one.key.startswith(prefix) for one in writes) else deliver


async def configure(client, settings):
    configs = [{"name": name, "value": value} for name, value in settings.items()]
    resource = {"resource_type": 2, "resource_name": "orders", "configs": configs}
    response = await client.ask(ApiKey.ALTER_CONFIGS, resources=[resource], validate_only=False)
    return response["responses"][0]["error_code"]


async def test_a_stored_change_is_audited_although_its_call_is_cancelled(cluster, native, audited):
    with pytest.raises(MagnetarError):
        await native.admin.topics.delete("missing")
    inject(cluster, KEYSPACE.grants_prefix(), hang_after)
    granting = asyncio.create_task(native.admin.access.grant("token:app", ORDERS, "admin"))
    await cluster.store.hanging.wait()
    granting.cancel()
    await eventually(audited)
    [entry] = audited()
    assert (entry["method"], entry["error"]) == ("ChangeGrant", "the request was cancelled or timed out")


async def test_a_stored_change_of_a_kafka_client_is_audited_although_it_fails(cluster, client, audited):
    inject(cluster, KEYSPACE.topic(ORDERS), lose_reply)
    assert await configure(client, {"retention.ms": "1000"})
    assert [(entry["method"], entry["error"]) for entry in audited()] == [("AlterConfigs", "the reply was lost")]


async def test_deletions_of_kafka_clients_are_audited_by_name(client, audited):
    await client.join()
    await client.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": client.member_id}])
    offsets = [{"name": "orders", "partitions": [{"partition_index": 0, "committed_offset": 0, "offset": 0}]}]
    await client.ask(
        ApiKey.OFFSET_COMMIT, group_id=GROUP, member_id="", generation_id_or_member_epoch=-1, topics=offsets
    )
    await client.ask(ApiKey.OFFSET_DELETE, group_id=GROUP, topics=offsets)
    await client.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP, "missing"])
    [topic] = (await client.ask(ApiKey.METADATA, topics=None, include_topic_authorized_operations=False))["topics"]
    await client.ask(ApiKey.DELETE_RECORDS, topics=offsets, timeout_ms=0)
    await client.ask(ApiKey.DELETE_TOPICS, topics=[{"name": None, "topic_id": topic["topic_id"]}], timeout_ms=0)
    assert [(one["method"], one["request"].get("group_id") or one["request"]["name"]) for one in audited()] == [
        ("OffsetDelete", GROUP),
        ("DeleteGroups", GROUP),
        ("DeleteRecords", "orders"),
        ("DeleteTopics", "orders"),
    ]


async def test_changes_in_the_registry_are_audited_whatever_their_query_and_outcome(cluster, schema_registry, audited):
    async with httpx.AsyncClient(base_url=schema_registry, trust_env=False, verify=False, timeout=PATIENCE_S) as http:
        await http.put("/config?dry_run=1", json={"compatibility": "NONE"})
        await http.put("/mode?passed_on=" + "x" * 4_000, json={"mode": "READWRITE"})
        inject(cluster, KEYSPACE.subject_versions_prefix(), lose_reply)
        assert (await http.post("/subjects/a/versions", json={"schema": '"int"'})).status_code == 503
    assert [entry["request"] for entry in audited()] == [
        {"path": "config", "compatibility": "NONE"},
        {"path": "mode", "mode": "READWRITE"},
        {"subject": "a", "version": 1, "schema_id": 1},
    ]


async def test_an_acl_is_deleted_after_a_stale_listing(cluster, client, native):
    anything = dict.fromkeys(("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), 1)
    anything |= dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
    async with unseen(cluster, KEYSPACE.grants_prefix(), native.admin.access.grant("token:app", ORDERS, "produce")):
        await client.ask(ApiKey.DELETE_ACLS, filters=[anything])
    assert not (await native.admin.access.check("token:app", "produce", ORDERS)).allowed


async def test_compaction_is_reset_by_a_broker_that_has_not_seen_it_yet(broker, client, monkeypatch):
    before = await broker.topics.get(ORDERS)
    assert not await configure(client, {"cleanup.policy": "compact"})
    monkeypatch.setattr(broker.topics, "get", lambda _: asyncio.sleep(0, before))
    assert not await configure(client, {})
    assert not (await broker.topics.read(ORDERS)).record.policy.keeping.compacts
