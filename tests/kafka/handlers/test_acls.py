"""Kafka's ACLs are stored as given, and never let a client grant more than it could with the native API."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from itertools import product

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from magnetar.client import KafkaAcl, OperationRefused
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.principals import principal_of, user_of
from magnetar.metadata.model.access_records import Action
from testing.kafka_acls import (
    ALL,
    ALTER,
    ANY,
    CLUSTER,
    CREATE,
    DELETE,
    DENY,
    DESCRIBE,
    GROUP,
    IDEMPOTENT_WRITE,
    LITERAL,
    MATCH,
    ON_CLUSTER,
    PREFIXED,
    READ,
    TRANSACTION,
    WRITE,
    AclClient,
    acl,
    selecting,
)
from testing.secured_kafka import broker, ca, user

__all__ = ["broker", "ca"]

REFUSED = ErrorCode.CLUSTER_AUTHORIZATION_FAILED


@pytest.fixture
async def observed(native) -> None:
    await native.admin.access.mode("observe")


@pytest.fixture
async def client(bootstrap, observed) -> AsyncIterator[AclClient]:
    async with AclClient(bootstrap) as client:
        yield client


@pytest.fixture
async def tokens(native, observed) -> dict[str, str]:
    """Enforces access control. `tenant` administers the topics `app-*`, and `reader` may only consume."""
    access, found = native.admin.access, {}
    for name, topics, action in (
        ("root", "*/*/*", "operate"),
        ("tenant", "app-*", "admin"),
        ("reader", "*", "consume"),
    ):
        found[name] = (await access.tokens.create(name, expires=timedelta(hours=1))).secret
        await access.grant(f"token:{name}", topics, action)
    await access.mode("enforce")
    return found


def granted(broker, principal: str = "token:ann") -> set[tuple[str, str]]:
    return {(grant.topics, action.value) for grant in broker.access.grants_of(principal) for action in grant.actions}


async def test_no_acl_is_accepted_while_access_control_is_off(broker, client, native):
    await native.admin.access.mode("off")
    assert await client.create(acl(), acl(resource_type=GROUP)) == [ErrorCode.SECURITY_DISABLED] * 2
    with pytest.raises(OperationRefused, match="access mode observe"):
        await native.admin.access.kafka_acls.create(KafkaAcl("token:ann", "read", "group", "g"))
    assert await client.names() == []


@pytest.mark.parametrize("mode", ["off", "observe"])
async def test_unless_observed_the_wrong_secret_of_a_known_user_never_logs_in(bootstrap, native, mode):
    await native.admin.access.mode(mode)
    token = (await native.admin.access.tokens.create("ann", expires=timedelta(hours=1))).secret

    async def logs_in(name, password):
        async with AclClient(bootstrap) as client:
            await client.ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
            response = await client.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=f"\0{name}\0{password}".encode())
        return response["error_code"] != ErrorCode.SASL_AUTHENTICATION_FAILED

    for login in (("ann", token), ("unknown", "dummy")):
        assert await logs_in(*login)
    for login in (("ann", "wrong"), (user(token), "wrong"), ("unknown", f"{token}x")):
        assert await logs_in(*login) == (mode == "observe")


@pytest.mark.slow
async def test_a_real_client_lists_and_deletes_exactly_what_it_has_created(broker, bootstrap, observed):
    admin, literal = AdminClient({"bootstrap.servers": bootstrap}), ResourcePatternType.LITERAL
    bindings = [
        AclBinding(kind, name, pattern, "User:ann", "*", operation, AclPermissionType.ALLOW)
        for kind, name, pattern, operation in (
            (ResourceType.TOPIC, "orders", literal, AclOperation.WRITE),
            (ResourceType.TOPIC, "orders", ResourcePatternType.PREFIXED, AclOperation.ALL),
            (ResourceType.TOPIC, "*", literal, AclOperation.READ),
            (ResourceType.TOPIC, "orders", literal, AclOperation.DESCRIBE),
            (ResourceType.TOPIC, "new", ResourcePatternType.PREFIXED, AclOperation.CREATE),
            (ResourceType.GROUP, "a/b é*", literal, AclOperation.READ),
            (ResourceType.GROUP, "a/b é", ResourcePatternType.PREFIXED, AclOperation.READ),
            (ResourceType.TRANSACTIONAL_ID, "*", literal, AclOperation.ALL),
            (ResourceType.BROKER, "kafka-cluster", literal, AclOperation.IDEMPOTENT_WRITE),
            (ResourceType.BROKER, "kafka-cluster", literal, AclOperation.DESCRIBE),
        )
    ]
    for future in admin.create_acls(bindings).values():
        await asyncio.to_thread(future.result, 20)
    assert granted(broker) == {
        ("public/default/orders", "produce"),
        ("public/default/orders*", "admin"),
        ("public/default/*", "consume"),
        ("*/*/*", "view"),
    }
    everything = AclBindingFilter(
        ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
    )
    assert sorted(await asyncio.to_thread(admin.describe_acls(everything).result, 20)) == sorted(bindings)
    assert sorted(await asyncio.to_thread(admin.delete_acls([everything])[everything].result, 20)) == sorted(bindings)
    assert granted(broker) == set()
    assert await asyncio.to_thread(admin.describe_acls(everything).result, 20) == []
    denial = AclBinding(ResourceType.TOPIC, "a", literal, "User:ann", "*", AclOperation.READ, AclPermissionType.DENY)
    with pytest.raises(KafkaException, match="grants can only allow"):
        await asyncio.to_thread(admin.create_acls([denial])[denial].result, 20)


async def test_what_cannot_be_enforced_is_refused_and_grants_nothing(broker, client):
    unsupported = [
        acl(permission_type=DENY),
        acl(host="192.0.2.1"),
        *(acl(operation=operation) for operation in (0, ANY, 99)),
        *(acl(resource_type=kind) for kind in (ANY, CLUSTER, 6, 7)),
        *(acl(resource_type=GROUP, resource_name=name) for name in ("", "g" * 1001)),
        *(acl(resource_name=name) for name in ("", "app-*", "other/namespace/topic")),
        *(acl(resource_name=name, resource_pattern_type=PREFIXED) for name in ("", "*")),
        *(acl(resource_pattern_type=pattern) for pattern in (ANY, MATCH)),
        *(acl(principal=name) for name in ("ann", "Group:ann", "User:*", "User:", "User:CN=ann", "User:token:ann")),
        acl(**ON_CLUSTER, operation=ALTER),
        acl(resource_type=CLUSTER, operation=ALL),
    ]
    assert await client.create(*unsupported) == [ErrorCode.INVALID_REQUEST] * len(unsupported)
    assert broker.access.known_grants() == broker.access.known_acls() == []


@pytest.mark.parametrize("version", [0, 3])
async def test_an_acl_takes_effect_and_its_deletion_too(broker, bootstrap, client, tokens, version):
    await client.log_in(tokens["tenant"])
    creation = acl(principal="User:reader", operation=WRITE)
    await client.ask(ApiKey.CREATE_ACLS, version=version, creations=[creation])
    assert ("public/default/app-orders", "produce") in granted(broker, "token:reader")
    await client.ask(ApiKey.DELETE_ACLS, version=version, filters=[selecting(principal_filter="User:reader")])
    assert granted(broker, "token:reader") == {("public/default/*", "consume")}


async def test_an_administrator_of_topics_manages_only_the_grants_on_them(broker, client, tokens):
    await client.log_in(tokens["tenant"])
    before = broker.access.known_grants()
    beyond = [
        acl(resource_name="secret"),
        acl(resource_name="secret", principal="User:reader", operation=DESCRIBE),
        acl(resource_name="*"),
        acl(resource_name="app", resource_pattern_type=PREFIXED),
        acl(principal="User:ANONYMOUS"),
        *(acl(**ON_CLUSTER, operation=operation) for operation in (ALL, DESCRIBE, CREATE)),
        acl(principal="User:ANONYMOUS", operation=DELETE),
        acl(resource_name="app", resource_pattern_type=PREFIXED, operation=DELETE),
        *(acl(resource_type=kind, operation=ALL) for kind in (GROUP, TRANSACTION)),
    ]
    assert await client.create(*beyond) == [REFUSED] * len(beyond)
    assert await client.create(acl(**ON_CLUSTER, operation=IDEMPOTENT_WRITE)) == [ErrorCode.NONE]
    assert (broker.access.known_grants(), broker.access.known_acls()) == (before, [])
    assert await client.create(acl(resource_name="app-in", resource_pattern_type=PREFIXED)) == [ErrorCode.NONE]
    assert await client.names() == ["app-", "app-in"]
    assert (
        await client.delete(principal_filter="User:root") == await client.delete(principal_filter="User:reader") == []
    )


async def test_a_consumer_can_neither_see_nor_change_acls_and_quotas(broker, client, tokens):
    await client.log_in(tokens["reader"])
    assert await client.create(acl(principal="User:reader", operation=ALL)) == [REFUSED]
    assert (await client.ask(ApiKey.DESCRIBE_ACLS, **selecting()))["error_code"] == REFUSED
    (result,) = (await client.ask(ApiKey.DELETE_ACLS, filters=[selecting()]))["filter_results"]
    assert (result["error_code"], result["matching_acls"]) == (REFUSED, [])
    assert (await client.ask(ApiKey.DESCRIBE_CLIENT_QUOTAS, components=[], strict=False))["error_code"] == REFUSED


@pytest.mark.parametrize(("name", "code"), [("tenant", REFUSED), ("root", ErrorCode.NONE)])
async def test_only_operators_change_quotas(broker, client, tokens, name, code):
    await client.log_in(tokens[name])
    operation = {"key": "producer_byte_rate", "value": 1e6, "remove": False}
    entry = {"entity": [{"entity_type": "user", "entity_name": "tenant"}], "ops": [operation]}
    (result,) = (await client.ask(ApiKey.ALTER_CLIENT_QUOTAS, entries=[entry], validate_only=False))["entries"]
    assert (result["error_code"], bool(await broker.topics.limits.all())) == (code, code == ErrorCode.NONE)


async def test_the_last_operator_cannot_be_removed(broker, client, tokens):
    await client.log_in(tokens["root"])
    assert await client.delete(resource_type_filter=CLUSTER) == [("kafka-cluster", ErrorCode.POLICY_VIOLATION)]
    assert Action.OPERATE in broker.access.grants_of("token:root")[0].actions


async def test_grants_that_reach_beyond_the_namespace_are_listed_but_not_deleted(broker, client, native):
    access = native.admin.access
    for topics in ("public/*/wide", "acme/prod/foreign", "narrow"):
        await access.grant("token:ann", topics, "consume")
    await access.grant("token:ann", "narrow", ["consume", "produce"], subscriptions="billing")
    assert await client.names(operation=READ) == ["narrow", "wide"]
    assert await client.delete(operation=READ) == [("narrow", ErrorCode.NONE), ("wide", ErrorCode.POLICY_VIOLATION)]
    assert granted(broker) == {
        ("public/*/wide", "consume"),
        ("acme/prod/foreign", "consume"),
        ("public/default/narrow", "produce"),
    }


async def test_filters_select_by_name_and_pattern_type(client):
    patterns = [("*", LITERAL), ("ab", LITERAL), ("a", PREFIXED), ("ab", PREFIXED), ("b", PREFIXED)]
    await client.create(*(acl(resource_name=name, resource_pattern_type=pattern) for name, pattern in patterns))
    expected = {
        (None, ANY): ["*", "a", "ab", "ab", "b"],
        (None, MATCH): ["*", "a", "ab", "ab", "b"],
        (None, LITERAL): ["*", "ab"],
        (None, PREFIXED): ["a", "ab", "b"],
        ("ab", ANY): ["ab", "ab"],
        ("ab", MATCH): ["*", "a", "ab", "ab"],
        ("ab", LITERAL): ["ab"],
        ("ab", PREFIXED): ["ab"],
    }
    for name, pattern in product((None, "ab"), (ANY, MATCH, LITERAL, PREFIXED)):
        assert await client.names(resource_name_filter=name, pattern_type_filter=pattern) == expected[name, pattern]
    for other in ({"host_filter": "192.0.2.1"}, {"permission_type": DENY}, {"operation": ALL}, {"operation": 0}):
        assert await client.names(**other) == []


@pytest.mark.parametrize(
    ("principal", "user"),
    [
        ("token:ann", "ann"),
        ("user:ann", "user:ann"),
        ("anonymous", "ANONYMOUS"),
        ("token:anonymous", "anonymous"),
        ("token:ANONYMOUS", "token:ANONYMOUS"),
        ("token:user:ann", "token:user:ann"),
    ],
)
def test_each_principal_has_its_own_user_name(principal, user):
    assert (user_of(principal), principal_of(user)) == (user, principal)
