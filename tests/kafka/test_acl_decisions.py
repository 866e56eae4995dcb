"""What the stored ACLs allow. `clients/test_acl_differential.py` compares such decisions with Kafka's."""

from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from magnetar.client import EARLIEST, ClusterDefinitions, InvalidArgument, KafkaAcl, NotAuthorized, connect
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.access_codec import decode_acl, encode_acl
from magnetar.metadata.model.access_records import AclOperation, AclRecord, ResourceType
from magnetar.metadata.store import Put
from testing.broker_world import KEYSPACE, eventually
from testing.kafka_acls import (
    ALL,
    ALTER,
    ALTER_CONFIGS,
    CREATE,
    DELETE,
    DESCRIBE,
    DESCRIBE_CONFIGS,
    GROUP,
    ON_CLUSTER,
    PREFIXED,
    READ,
    TOPIC,
    TRANSACTION,
    WRITE,
    AclClient,
    acl,
    group_requests,
    selecting,
    topic_requests,
    transaction_requests,
)
from testing.kafka_offsets_view import VIEW, ViewReader
from testing.kafka_transactional_producer import RawProducer, retried
from testing.secured_kafka import broker, ca

__all__ = ["broker", "ca"]

OK = ErrorCode.NONE
NOT_THIS_GROUP = ErrorCode.GROUP_AUTHORIZATION_FAILED
DESCRIBING = {"METADATA", "LIST_OFFSETS", "OFFSET_FOR_LEADER_EPOCH"}


@pytest.fixture
async def tokens(native):
    access = native.admin.access
    found = {name: (await access.tokens.create(name, expires=timedelta(hours=1))).secret for name in ("root", "ann")}
    for topic in ("orders", "refunds"):
        await native.admin.topics.create(topic)
    await access.grant("token:root", "*/*/*", ["operate", "admin"])
    await access.mode("enforce")
    return found


@pytest.fixture
async def log_in(bootstrap, tokens):
    async def logged_in(name):
        client = await stack.enter_async_context(AclClient(bootstrap))
        await client.log_in(tokens[name])
        await client.ask(ApiKey.FIND_COORDINATOR, key="billing")
        return client

    async with AsyncExitStack() as stack:
        yield logged_in


@pytest.fixture
async def root(log_in):
    return await log_in("root")


@pytest.fixture
def allow(root):
    async def create(operation, kind, name, **more):
        assert await root.create(acl(operation=operation, resource_type=kind, resource_name=name, **more)) == [OK]

    return create


@pytest.fixture
def native_as(broker, ca, tokens):
    return lambda name: connect(broker.tls_address, ca=ca, token=tokens[name])


def test_a_stored_acl_keeps_its_bytes():
    record = AclRecord("token:a", "t/n", ResourceType.GROUP, "g", True, AclOperation.DESCRIBE)
    assert encode_acl(record) == b"\n\x07token:a\x12\x03t/n\x18\x03 \x08*\x01g0\x01"
    assert decode_acl(encode_acl(record)) == record


async def test_an_operation_on_topics_allows_only_its_own_requests(allow, log_in):
    for operation, expected in {
        CREATE: {"CREATE_TOPICS"},
        DESCRIBE: DESCRIBING,
        DELETE: DESCRIBING | {"DELETE_TOPICS", "DELETE_RECORDS"},
        ALTER: DESCRIBING | {"CREATE_PARTITIONS"},
        DESCRIBE_CONFIGS: {"DESCRIBE_CONFIGS"},
        ALTER_CONFIGS: {"DESCRIBE_CONFIGS", "ALTER_CONFIGS", "INCREMENTAL_ALTER_CONFIGS"},
    }.items():
        await allow(operation, TOPIC, f"t{operation}-", resource_pattern_type=PREFIXED)
        ann = await log_in("ann")
        assert await ann.allowed(topic_requests(f"t{operation}-a")) == expected
        assert await ann.allowed(topic_requests(f"t{operation}")) == set()
        assert await ann.create(acl(resource_name=f"t{operation}-a")) == [ErrorCode.CLUSTER_AUTHORIZATION_FAILED]


async def test_the_first_group_acl_restricts_its_principal_until_everything_is_revoked(allow, log_in, root, native_as):
    await allow(ALL, TOPIC, "orders")
    ann = await log_in("ann")
    assert await ann.commit(1) == OK
    await allow(READ, GROUP, "other")
    assert await ann.commit(2) == NOT_THIS_GROUP
    assert await ann.allowed(transaction_requests("any", "other", "orders")) == set()
    async with native_as("ann") as client:
        with pytest.raises(NotAuthorized, match="its group ACLs limit it"):
            await client.admin.subscriptions.reset_offsets("orders", "billing", EARLIEST)
    await allow(READ, GROUP, "bill", resource_pattern_type=PREFIXED)
    assert (await ann.commit(3), await ann.commit(3, "refunds")) == (OK, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
    assert await root.delete(resource_type_filter=GROUP) == [("bill", OK), ("other", OK)]
    assert await ann.allowed(group_requests("billing", "orders")) == set()
    await allow(DELETE, TOPIC, "refunds")
    async with native_as("root") as client:
        await client.admin.access.grant("token:ann", "orders", "consume", subscriptions="billing")
        assert await ann.commit(4) == OK
        await client.admin.access.revoke("token:ann")
    assert await root.names(principal_filter="User:ann") == []
    await allow(READ, TOPIC, "orders")
    assert await ann.commit(5) == OK


async def test_a_damaged_acl_does_not_lift_the_restriction(cluster, broker, allow, log_in):
    await allow(READ, TOPIC, "orders")
    await cluster.store.txn([], [Put(KEYSPACE.acl("token:ann", "1"), b"\xff")])
    await eventually(broker.access.known_acls)
    assert await (await log_in("ann")).commit(1) == NOT_THIS_GROUP


async def test_an_acl_lets_a_principal_take_over_a_transactional_id_until_it_is_deleted(allow, log_in, root):
    await allow(WRITE, TOPIC, "orders")
    assert await retried(RawProducer(root).init) is OK
    producer, refused = RawProducer(await log_in("ann"), 2), ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert await retried(producer.init) is refused
    await allow(WRITE, TRANSACTION, producer.name)
    assert (await retried(producer.init), await retried(lambda: producer.send("1"))) == (OK, OK)
    await root.delete(resource_type_filter=TRANSACTION)
    assert (await producer.send("2"), await producer.end(commit=True)) == (refused, refused)


async def test_a_monitor_sees_only_the_commits_that_it_may_describe(allow, log_in, root):
    await root.enter()
    assert (await root.commit(1), await root.commit(2, "refunds")) == (OK, OK)
    await allow(DESCRIBE, TOPIC, "refunds")
    ann = await log_in("ann")
    assert await ann.allowed(topic_requests(VIEW)) == set()
    await allow(READ, TOPIC, VIEW)
    with capture_logs() as logged:
        assert await ViewReader(ann).read() == await ViewReader(ann).read() == []
    assert [one["principal"] for one in logged if "does not get the commits" in one["event"]] == ["token:ann"]
    await allow(DESCRIBE, GROUP, "*")
    assert await ViewReader(ann).read() == [("billing", "refunds", 0, 2)]
    assert await ann.committed("refunds") == 2
    assert [one["group_id"] for one in (await ann.ask(ApiKey.LIST_GROUPS, version=3))["groups"]] == ["billing"]
    allowed = await ann.allowed(group_requests("billing", "refunds"))
    assert allowed == {"OFFSET_FETCH", "DESCRIBE_GROUPS", "CONSUMER_GROUP_DESCRIBE"}


async def test_acls_are_exported_applied_and_pruned_without_widening_access(
    allow, log_in, root, native_as, monkeypatch
):
    monkeypatch.setattr("magnetar.client._admin.access.PAGE_SIZE", 2)
    await allow(READ, TOPIC, "orders")
    await allow(READ, GROUP, "bill", resource_pattern_type=PREFIXED)
    await allow(DELETE, TOPIC, "refunds")
    await allow(WRITE, TRANSACTION, 'a "b"\n*')
    await root.create(acl(operation=CREATE, **ON_CLUSTER))
    ann, names = await log_in("ann"), await root.names()
    async with native_as("root") as client:
        access, definitions = client.admin.access, client.admin.definitions

        async def copy():
            exported = ClusterDefinitions.parse((await definitions.export()).to_toml())
            await access.revoke("token:ann")
            assert await access.kafka_acls.list() == []
            await definitions.apply(exported)
            assert (await definitions.plan(exported, prune_grants="*")).changes == ()
            return exported.to_dict()

        assert [one.operation for one in await access.kafka_acls.list(topic="refunds")] == ["create", "delete"]
        only_grants = {"grants": (await copy())["grants"]}
        assert (await root.names(), await ann.commit(1)) == (names, OK)
        for scope, count in ((None, 0), ("shop", 0), ("public", 3), ("*", 1), ("*", 0)):
            assert len((await definitions.apply(only_grants, prune_grants=scope)).changes) == count
        await copy()
        assert await access.kafka_acls.list() == [KafkaAcl("token:ann", "none", "group", "")]
        assert await ann.commit(2) == NOT_THIS_GROUP


async def test_native_clients_manage_only_the_acls_that_kafkas_tools_could(allow, native_as):
    await allow(READ, GROUP, "billing", principal="User:bob")
    group, marker = KafkaAcl("token:bob", "read", "group", "billing"), KafkaAcl("token:bob", "none", "group", "")
    async with native_as("root") as root, native_as("ann") as ann:
        acls = ann.admin.access.kafka_acls
        await root.admin.access.grant("token:ann", "shop/eu/*", "admin")
        assert await acls.list() == []
        for one in (group, marker, replace(group, namespace="shop/eu"), replace(marker, namespace="shop/eu")):
            with pytest.raises(NotAuthorized):
                await acls.create(one)
        with pytest.raises(NotAuthorized):
            await acls.delete(group)
        await root.admin.access.grant("token:ann", "*", "admin")
        await acls.delete(group)
        await acls.delete(replace(group, principal="token:eve"))
        assert await acls.list() == [marker]
        with pytest.raises(InvalidArgument, match="access to all groups"):
            await acls.delete(marker)
        for changes in ({"resource": "topic"}, {"operation": "none"}, {"name": ""}, {"principal": "bob"}):
            with pytest.raises(InvalidArgument):
                await acls.create(replace(group, **changes))
        await acls.create(KafkaAcl("token:ann", "delete", "topic", "*"))
        await ann.admin.access.revoke("token:ann")
        assert await root.admin.access.kafka_acls.list("token:ann") == []


async def test_many_filters_share_one_reading_and_report_each_acl_once(allow, root, broker, monkeypatch):
    for name in "abc":
        await allow(DESCRIBE, TOPIC, name)
    readings, read = [], broker.access_admin.acls.manageable
    monkeypatch.setattr(broker.access_admin.acls, "manageable", lambda *a, **k: readings.append(1) or read(*a, **k))
    filters = [
        selecting(resource_name_filter="a"),
        selecting(principal_filter="User:ann"),
        selecting(operation=DESCRIBE),
    ]
    results = (await root.ask(ApiKey.DELETE_ACLS, filters=filters))["filter_results"]
    assert [sorted(one["resource_name"] for one in result["matching_acls"]) for result in results] == [
        ["a"],
        ["b", "c"],
        [],
    ]
    assert len(readings) == 1
