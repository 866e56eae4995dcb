"""Grants and ACLs for the groups that a JWT names."""

import random
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry

from magnetar.auth.permissions import Permissions
from magnetar.client import InvalidArgument, NotAuthenticated, NotAuthorized
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.metadata.model.access_records import AclOperation, AclRecord, Action, GrantRecord, ResourceType
from magnetar.node.authorization import Resource, Rule, TokenProblem
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings
from magnetar.node.tokens import JwtRules, claims_of
from magnetar.roles.identity_provider import identity_provider
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_fixtures import cluster
from testing.kafka_acls import acl, topic_requests
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]

KEY, ISSUER = ec.generate_private_key(ec.SECP256R1()), "https://id.example"


def signed(**claims):
    return jwt.encode(
        {"iss": ISSUER, "aud": "test", "sub": "ann", "exp": time.time() + 600} | claims, jwt.Key.load(KEY, "ES256")
    )


@pytest.fixture
async def sso(shared, tmp_path):
    """`group:shop` administers the topics `shop-*`."""
    (tmp_path / "keys").write_text(f'{{"keys": [{jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key())}]}}')
    provider = {"jwt_issuer": ISSUER, "jwt_audience": "test", "jwt_keys": str(tmp_path / "keys")}
    settings, parts = BrokerSettings(id="b", jwt_groups_claim="groups", **provider), Stack()
    shared.broker.access.identity_provider = await identity_provider(settings, CollectorRegistry(), parts)
    await shared.admin.access.grant("group:shop", "shop-*", "admin")
    yield shared
    await parts.close()


@pytest.mark.parametrize(
    ("claim", "claims", "groups"),
    [
        ("groups", {"groups": ["b", "/a team", "b", "", "\n"]}, ("group:/a team", "group:b")),
        ("groups", {"groups": "one"}, ("group:one",)),
        ("groups", {"_claim_names": {"groups": "src1"}}, ()),
        ("realm_access.roles", {"realm_access": {"roles": ["a"]}}, ("group:a",)),
        ("https://shop.example/groups", {"https://shop.example/groups": ["a"]}, ("group:a",)),
        ("", {"groups": ["a"], "": ["a"]}, ()),
    ],
)
def test_the_claims_of_common_providers_are_read(claim, claims, groups):
    assert claims_of(signed(**claims), JwtRules(ISSUER, "test", 1000, claim), time.time()).groups == groups


@pytest.mark.parametrize("value", [{"a": 1}, [1], True, ["a"] * 1001])
def test_a_claim_that_is_no_list_of_names_makes_the_token_invalid(value):
    with pytest.raises(TokenProblem, match="jwt_groups_claim"):
        claims_of(signed(groups=value), JwtRules(ISSUER, "test", 1000, "groups"), time.time())


def test_joining_a_group_never_narrows_access():
    rng, names = random.Random(1), ("a", "b")

    def records(principal):
        actions = (frozenset({rng.choice((Action.CONSUME, Action.ADMIN))}) for _ in range(rng.randint(0, 2)))
        grants = [GrantRecord(principal, f"t/n/{rng.choice(names)}", one, rng.choice("**ab")) for one in actions]
        kind = rng.choice((ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID))
        return grants, [AclRecord(principal, "t/n", kind, rng.choice(names), False, AclOperation.ALL)] * rng.randint(
            0, 1
        )

    operations = AclOperation.NONE, AclOperation.READ, AclOperation.DESCRIBE
    resources = [Resource(f"t/n/{topic}", name, "", one) for topic in names for name in names for one in operations]
    resources += [Resource(transactional_id=name, operation=AclOperation.WRITE) for name in names]
    for _ in range(300):
        own, group, rule = records("user:ann"), records("group:g"), {"requires_group_acls": rng.random() < 0.5}
        alone = Permissions("user:ann", *own, **rule)
        member = Permissions("user:ann", own[0] + group[0], own[1] + group[1], **rule)
        for resource in resources:
            assert member.allowance(Rule.CONSUME, resource) or not alone.allowance(Rule.CONSUME, resource)


async def test_the_audit_log_and_the_check_name_the_group_that_allowed_a_call(sso):
    await sso.admin.access.grant("user:ann", "own", "admin")
    token = signed(groups=["other", "shop"])
    client, kafka = await sso.native(token), await sso.kafka(token)
    for topic in ("shop-1", "own"):
        await client.admin.topics.create(topic)
    assert await kafka.create(*(acl(resource_name=name, principal="User:group:x") for name in ("shop-1", "own"))) == [
        0,
        0,
    ]
    new = [
        {"name": name, "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
        for name in ("shop-2", "no")
    ]
    await kafka.ask(ApiKey.CREATE_TOPICS, version=4, topics=new, timeout_ms=10_000)
    allowed = [one.get("allowed_by") for one in sso.audited(principal="user:ann", decision="allowed")]
    assert allowed == ["group:shop", None, "group:shop", None, "group:shop"]
    assert not (await sso.admin.access.check("user:ann", "admin", "shop-1")).allowed
    decision = await sso.admin.access.check("user:ann", "admin", "shop-1", member_of=["other", "shop"])
    identity = await client.admin.access.whoami()
    assert decision == await client.admin.access.check("user:ann", "admin", "shop-1")
    assert (decision.grant, identity.groups) == (identity.grants[1], ("group:other", "group:shop"))
    assert decision.grant.principal == "group:shop"
    assert await client.admin.topics.list() == [f"public/default/{name}" for name in ("own", "shop-1", "shop-2")]


async def test_the_audit_log_names_the_group_that_allowed_a_pulsar_client_to_unsubscribe(sso):
    pulsar = await sso.pulsar(signed(groups=["shop"]))
    await pulsar.ask("subscribe", topic="shop-1", subscription="s", consumer_id=0)
    await pulsar.ask("unsubscribe", consumer_id=0)
    assert [one.get("allowed_by") for one in sso.audited(method="Unsubscribe")] == ["group:shop"]


async def test_a_user_who_has_left_the_group_loses_its_rights_with_the_next_token(sso, tmp_path):
    await sso.admin.access.grant("user:ann", "own", "produce")
    before, after, file = signed(groups=["shop"]), signed(groups=[]), tmp_path / "token"
    file.write_text(before)
    client, kafka, pulsar = await sso.native(file), await sso.kafka(before), await sso.pulsar(before)
    await client.admin.topics.create("shop-1")
    await pulsar.producer("shop-1")
    assert "FETCH" in await kafka.allowed(topic_requests("shop-2"))
    file.write_text(after)
    with pytest.raises(NotAuthorized):
        await client.admin.topics.create("shop-3")
    pulsar.tell("challenge_answer", proof=pb.Reauthentication.Proof(method="token", credential=after.encode()))
    await pulsar.receive("close_producer")
    await sso.admin.access.grant("token:plain", "own", "produce")
    for token in (after, before, await sso.token("plain")):
        await kafka.log_in(token)
        assert ("FETCH" in await kafka.allowed(topic_requests("shop-2"))) is (token == before)


async def test_revoking_a_groups_grant_ends_the_consumers_of_its_members(sso):
    client = await sso.native(signed(groups=["shop"]))
    async with client.queue_consumer("shop-1", subscription="s") as queue:
        await sso.admin.access.revoke("group:shop")
        with pytest.raises(NotAuthorized):
            await queue.receive(timeout=30)
    with pytest.raises(InvalidArgument, match="cannot have limits"):
        await sso.admin.limits.principal("group:shop", connections=1)


async def test_an_expired_jwt_is_audited_with_its_id_and_subject(sso):
    with pytest.raises(NotAuthenticated):
        await (await sso.native(signed(exp=1, jti="j-1"))).admin.topics.list()
    assert "ann" in sso.audited(token_id="j-1")[0]["reason"]
