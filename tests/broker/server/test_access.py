"""Operators give rights and tokens; brokers apply them to every caller."""

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from magnetar.auth.authorizer import LOOKUPS_PER_S, AccessView
from magnetar.auth.static_tokens import new_token
from magnetar.broker.admin.access import LISTED_AFTER_END_US, AccessAdmin
from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, DeadLetter, NotAuthenticated, NotAuthorized, OperationRefused, connect
from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.metadata.model.access_codec import encode_token
from magnetar.metadata.store import Delete, Operation, Put
from magnetar.node.authorization import Rule
from magnetar.node.certificates import KeyPair, new_authority
from magnetar.node.rpc import RpcError
from magnetar.node.tls import ServerCertificate
from magnetar.rpc.channel import error_of
from magnetar.v1 import access_pb2 as pb
from magnetar.v1 import admin_pb2, common_pb2, rebalance_pb2, repair_pb2
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import Calls, Cluster
from testing.certificate_files import write_certificate
from testing.consume_world import QUEUE
from testing.faulty_store import Fault, deliver, lose_reply

HOUR_US = 3_600_000_000
Listed = Callable[..., Awaitable[list[str]]]
NOT_AUTHORIZED, UNAUTHENTICATED = common_pb2.ERROR_REASON_NOT_AUTHORIZED, common_pb2.ERROR_REASON_UNAUTHENTICATED


class Person:
    """Calls a broker through its port with TLS, with a token or without."""

    def __init__(self, channel: grpc.aio.Channel, token: str = "") -> None:
        self._channel = channel
        self._metadata = (("authorization", f"Bearer {token}"),) if token else ()

    def with_token(self, token: str) -> Person:
        return Person(self._channel, token)

    async def ask(self, method: str, **request: Any) -> Any:
        """The answer to `<method>Request`."""
        messages = next(one for one in (pb, admin_pb2, rebalance_pb2, repair_pb2) if hasattr(one, f"{method}Request"))
        service = "AccessService" if messages is pb else "AdminService"
        call = self._channel.unary_unary(f"/magnetar.v1.{service}/{method}")
        sent = getattr(messages, f"{method}Request")(**request).SerializeToString()
        return getattr(messages, f"{method}Response").FromString(await call(sent, metadata=self._metadata))

    async def grant(self, principal: str, topics: str, *actions: int, subscriptions: str = "", **more: Any) -> Any:
        grant = pb.Grant(principal=principal, topics=topics, actions=actions, subscriptions=subscriptions)
        return (await self.ask("ChangeGrant", grant=grant, **more)).grants

    async def token(self, name: str, life_us: int = HOUR_US) -> Any:
        return await self.ask("CreateToken", name=name, expires_us=time.time_ns() // 1000 + life_us)

    async def topics(self) -> list[str]:
        return list((await self.ask("ListTopics")).topics)

    async def create(self, topic: str) -> None:
        await self.ask("CreateTopic", topic=topic, shards=1)


async def refused(call: Awaitable[Any]) -> common_pb2.Error:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    error = error_of(caught.value)
    assert error is not None, caught.value
    return error


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
async def broker(cluster: Cluster, authority: KeyPair, tmp_path: Path) -> Broker:
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    return await cluster.start_broker(
        encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0", audit_file=str(tmp_path / "audit.log")
    )


@pytest.fixture
def audited(tmp_path: Path) -> Callable[[], list[dict[str, Any]]]:
    return lambda: [json.loads(line) for line in (tmp_path / "audit.log").read_text().splitlines()]


@pytest.fixture
def ca(authority: KeyPair, tmp_path: Path) -> Path:
    file = tmp_path / "ca.crt"
    file.write_bytes(authority.certificate)
    return file


@pytest.fixture
async def stranger(broker: Broker, authority: KeyPair) -> AsyncIterator[Person]:
    credentials = grpc.ssl_channel_credentials(authority.certificate)
    async with grpc.aio.secure_channel(broker.tls_address, credentials) as channel:
        yield Person(channel)


@pytest.fixture
async def operator(stranger: Person) -> Person:
    """Has made the cluster secure."""
    created = await stranger.token("root")
    await stranger.grant("token:root", "*/*/*", pb.ACTION_OPERATE, pb.ACTION_ADMIN)
    assert (await stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_ENFORCE)).mode == pb.ACCESS_MODE_ENFORCE
    return stranger.with_token(created.secret)


async def test_who_has_no_token_is_refused_and_learns_how_to_give_one(operator: Person, stranger: Person) -> None:
    error = await refused(stranger.create("a/b/c"))
    assert error.reason == NOT_AUTHORIZED
    assert "--token-file" in error.message
    assert await operator.topics() == []


async def test_a_token_allows_what_its_name_was_granted(operator: Person) -> None:
    ann = operator.with_token((await operator.token("ann")).secret)
    assert "magnetar access grant token:ann admin TOPIC" in (await refused(ann.create("a/b/c"))).message
    await operator.grant("token:ann", "a/*/*", pb.ACTION_ADMIN)
    await ann.create("a/b/c")
    assert (await refused(ann.create("b/b/c"))).reason == NOT_AUTHORIZED
    await operator.create("b/b/c")
    assert await ann.topics() == ["a/b/c"]
    assert await operator.topics() == ["a/b/c", "b/b/c"]


@pytest.mark.slow
async def test_a_list_of_few_topics_does_not_read_all_others(operator: Person, cluster: Cluster) -> None:
    """Else each client could keep the metadata store busy."""
    await operator.create("a/b/first")
    stored = await cluster.store.get(KEYSPACE.topic("a/b/first"))
    assert stored is not None
    others = [f"a/{tenth}/{number}" for tenth in range(25) for number in range(100)]
    for start in range(0, len(others), 100):
        puts = [Put(KEYSPACE.topic(topic), stored.value) for topic in others[start : start + 100]]
        await cluster.store.txn([], puts)
    await operator.create("b/b/last")
    reads = cluster.store.ranges
    ann = operator.with_token((await operator.token("ann")).secret)
    for topics, reads_max in (("b/b/last", 1), ("*/b/last", 10)):
        await operator.grant("token:ann", topics, pb.ACTION_CONSUME)
        reads.clear()
        response = await ann.ask("ListTopics", limit=1)
        assert (list(response.topics), response.more) == (["b/b/last"], False)
        assert sum(prefix.startswith(KEYSPACE.topics_prefix()) for prefix, _ in reads) <= reads_max


async def test_a_wrong_or_revoked_token_is_refused(operator: Person) -> None:
    created = await operator.token("ann")
    await operator.grant("token:ann", "a/*/*", pb.ACTION_ADMIN)
    for wrong in (created.secret[:-1], "mgt_0123_x", "nonsense"):
        assert (await refused(operator.with_token(wrong).topics())).reason == UNAUTHENTICATED
    ann = operator.with_token(created.secret)
    assert await ann.topics() == []
    await operator.ask("RevokeToken", token_id=created.token.token_id)
    assert "revoked" in (await refused(ann.topics())).message


async def test_an_expired_token_counts_for_as_long_as_clocks_may_differ(operator: Person, cluster: Cluster) -> None:
    created = await operator.token("root", HOUR_US)
    late = operator.with_token(created.secret)
    cluster.ahead_us = HOUR_US + 20_000_000
    assert await late.topics() == []
    cluster.ahead_us = HOUR_US + 40_000_000
    assert "expired" in (await refused(late.topics())).message


async def test_the_administrator_of_a_tenant_grants_inside_it_alone(operator: Person) -> None:
    ann = operator.with_token((await operator.token("ann")).secret)
    await operator.grant("token:ann", "a/*/*", pb.ACTION_ADMIN)
    [given] = await ann.grant("token:bob", "a/b/in-*", pb.ACTION_CONSUME, subscriptions="bob-*")
    assert given.granted_by == "token:ann"
    for principal, topics, action in (
        ("token:bob", "b/b/c", pb.ACTION_CONSUME),
        ("token:bob", "*/b/c", pb.ACTION_CONSUME),
        ("token:ann", "*/*/*", pb.ACTION_OPERATE),
        ("anonymous", "a/b/c", pb.ACTION_CONSUME),
    ):
        assert (await refused(ann.grant(principal, topics, action))).reason == NOT_AUTHORIZED
    assert (await refused(ann.token("eve"))).reason == NOT_AUTHORIZED
    assert (await refused(ann.ask("ConfigureAccess", mode=pb.ACCESS_MODE_OFF))).reason == NOT_AUTHORIZED


async def test_who_may_view_sees_the_cluster_and_changes_nothing(operator: Person) -> None:
    await operator.grant("token:eve", "*/*/*", pb.ACTION_VIEW)
    eve = operator.with_token((await operator.token("eve")).secret)
    await operator.create("a/b/c")
    for seen in ("ClusterHealth", "DescribeTraffic", "ListBrokers", "ListBookies", "ListRebalances", "ConfigureRepair"):
        await eve.ask(seen)
    assert await eve.topics() == ["a/b/c"]
    for call in (
        eve.ask("ConfigureRepair", enabled=False),
        eve.ask("ConfigureRepair", forget_unknown=True),
        eve.ask("DrainBroker", broker_id="broker0"),
        eve.ask("PeekSubscription", topic="a/b/c", subscription="s"),
        eve.grant("token:eve", "*/*/*", pb.ACTION_OPERATE),
    ):
        assert (await refused(call)).reason == NOT_AUTHORIZED
    found = await eve.ask("WhoAmI")
    assert (found.principal, [list(grant.actions) for grant in found.grants]) == ("token:eve", [[pb.ACTION_VIEW]])
    await operator.grant("token:eve", "*/*/*", pb.ACTION_VIEW, revoke=True)
    assert "magnetar access grant token:eve view '*/*/*'" in (await refused(eve.ask("ListBrokers"))).message


async def test_view_is_enough_to_export_everything_but_the_grants(
    operator: Person, ann: str, broker: Broker, ca: Path
) -> None:
    await operator.grant("token:eve", "*/*/*", pb.ACTION_VIEW)
    await operator.grant("token:ann", "a/b/*", pb.ACTION_ADMIN)
    file = {"namespaces": {"a/b": {"ttl": "1d"}}, "topics": {"a/b/c": {"retention": "2d", "subscriptions": ["s"]}}}
    async with (
        connect(broker.tls_address, ca=ca, token=ann) as owner,
        connect(broker.tls_address, ca=ca, token=(await operator.token("eve")).secret) as viewer,
    ):
        await owner.admin.definitions.apply(file)
        expected = (await owner.admin.definitions.export("a/b", grants=False)).to_dict()
        assert (expected["namespaces"], expected["topics"]["a/b/c"]["retention"]) == (file["namespaces"], "2d")
        assert (await viewer.admin.definitions.export(grants=False)).to_dict() == {"cluster": {}, **expected}
        with pytest.raises(NotAuthorized, match="--no-grants"):
            await viewer.admin.definitions.export()
        with pytest.raises(NotAuthorized):
            await viewer.admin.topics.policy("a/b/c", ttl="1h")


async def test_grants_add_up_and_are_taken_away_again(operator: Person) -> None:
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME)
    await operator.grant("token:bob", "a/b/c", pb.ACTION_PRODUCE)
    await operator.grant("token:bob", "a/b/d", pb.ACTION_ADMIN, dry_run=True)
    [grant] = await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, revoke=True)
    assert list(grant.actions) == [pb.ACTION_PRODUCE]
    assert await operator.grant("token:bob", "", revoke=True) == []


@pytest.fixture
def listed(operator: Person) -> Listed:
    async def ask(**filters: Any) -> list[str]:
        found = await operator.ask("ListGrants", **filters)
        return [f"{grant.principal} {grant.topics}" for grant in found.grants]

    return ask


async def test_grants_are_found_by_principal_topic_and_giver(operator: Person, listed: Listed) -> None:
    await operator.grant("token:bob", "a/b/*", pb.ACTION_CONSUME)
    await operator.grant("user:x/y", "a/c/d", pb.ACTION_CONSUME)
    assert await listed(topic="a/b/c") == ["token:bob a/b/*", "token:root */*/*"]
    assert await listed(principal="user:x/y") == ["user:x/y a/c/d"]
    assert await listed(granted_by="token:root") == ["token:bob a/b/*", "user:x/y a/c/d"]
    first = await operator.ask("ListGrants", limit=1)
    assert first.more
    assert await listed(after=first.last) == ["token:root */*/*", "user:x/y a/c/d"]


async def test_what_a_principal_may_do_is_known_before_it_is_enforced(stranger: Person) -> None:
    await stranger.grant("token:bob", "a/b/*", pb.ACTION_CONSUME, subscriptions="bob-*")

    async def check(action: int, **more: str) -> bool:
        found = await stranger.ask("CheckAccess", principal="token:bob", action=action, topic="a/b/c", **more)
        return bool(found.allowed)

    assert await check(pb.ACTION_CONSUME, subscription="bob-1")
    assert not await check(pb.ACTION_CONSUME, subscription="ann")
    assert not await check(pb.ACTION_PRODUCE)


async def test_tokens_are_listed_without_what_proves_them(operator: Person) -> None:
    await operator.token("ann")
    found = await operator.ask("ListTokens")
    assert [(token.name, token.created_by) for token in found.tokens] == [("ann", "token:root"), ("root", "anonymous")]
    assert not any(token.digest or token.HasField("scram_sha_256") for token in found.tokens)


async def test_tokens_that_ended_long_ago_are_forgotten_when_a_new_one_is_created(
    stranger: Person, cluster: Cluster
) -> None:
    await stranger.token("old")
    cluster.ahead_us = LISTED_AFTER_END_US
    await stranger.token("newer", LISTED_AFTER_END_US + HOUR_US)
    cluster.ahead_us += 2 * HOUR_US
    await stranger.token("newest", LISTED_AFTER_END_US + 3 * HOUR_US)
    assert [token.name for token in (await stranger.ask("ListTokens")).tokens] == ["newer", "newest"]
    assert len((await cluster.store.range(KEYSPACE.tokens_prefix())).items) == 2


async def test_a_token_in_plain_text_is_refused(
    operator: Person, connect: Callable[[Broker], Calls], broker: Broker
) -> None:
    plain = Person(connect(broker).channel).with_token((await operator.token("root")).secret)
    assert "revoke it" in (await refused(plain.topics())).message


@pytest.fixture
async def ann(operator: Person) -> str:
    """Her token. She may use what begins with `a/`."""
    await operator.grant("token:ann", "a/*/*", pb.ACTION_PRODUCE, pb.ACTION_CONSUME)
    return (await operator.token("ann")).secret


async def test_who_loses_a_right_loses_what_is_open_and_keeps_the_rest(
    operator: Person, ann: str, broker: Broker, ca: Path
) -> None:
    await operator.grant("token:ann", "b/b/c", pb.ACTION_PRODUCE, pb.ACTION_CONSUME)
    async with (
        connect(broker.tls_address, ca=ca, token=ann) as client,
        client.producer("a/b/c") as kept,
        client.producer("b/b/c") as lost,
    ):
        await kept.send(b"1")
        await lost.send(b"1")
        async with (
            client.queue_consumer("b/b/c", subscription="s", start=EARLIEST) as consumer,
            client.queue_consumer("a/b/c", subscription="s", start=EARLIEST) as other,
        ):
            assert (await consumer.receive()).payload == b"1"
            await operator.grant("token:ann", "b/b/c", revoke=True)
            with pytest.raises(NotAuthorized):
                await consumer.receive()
            assert (await other.receive()).payload == b"1"
        with pytest.raises(NotAuthorized):
            await lost.send(b"2")
        await kept.send(b"2")


async def test_no_one_locks_himself_out(stranger: Person) -> None:
    for _ in range(2):
        assert (
            "no one could administer"
            in (await refused(stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_ENFORCE))).message
        )
        await stranger.grant("token:root", "*/*/*", pb.ACTION_OPERATE)  # There is no such token yet.
    planned = await stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_ENFORCE, dry_run=True)
    assert len(planned.obstacles) == 1
    await stranger.token("root")
    await stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_ENFORCE)


async def test_a_token_is_revoked_as_soon_as_another_broker_has_created_the_next_one(
    operator: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    [root] = (await operator.ask("ListTokens")).tokens
    await operator.token("root")
    seen = AccessView.known_tokens
    monkeypatch.setattr(AccessView, "known_tokens", lambda view: [t for t in seen(view) if t.token_id == root.token_id])
    await operator.ask("RevokeToken", token_id=f"mgt_{root.token_id}")  # As Kafka clients have it for a user name.


async def test_the_last_operator_stays_while_access_is_enforced(operator: Person) -> None:
    [root] = (await operator.ask("ListTokens")).tokens
    revocations = (
        lambda: operator.grant("token:root", "", revoke=True),
        lambda: operator.grant("token:root", "*/*/*", pb.ACTION_OPERATE, revoke=True),
        lambda: operator.ask("RevokeToken", token_id=root.token_id),
    )
    for revoke in revocations:
        assert "no one could administer" in (await refused(revoke())).message
    await operator.grant("token:root", "*/*/*", pb.ACTION_ADMIN, revoke=True)
    other = operator.with_token((await operator.token("root")).secret)
    await revocations[2]()
    await other.token("eve")
    await other.grant("token:eve", "*/*/*", pb.ACTION_OPERATE)
    assert await other.grant("token:root", "", revoke=True) == []


@pytest.mark.parametrize("revoked", ["grant", "token"])
async def test_of_two_operators_who_revoke_each_other_at_once_one_stays(
    operator: Person, revoked: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    [root] = (await operator.ask("ListTokens")).tokens
    created = await operator.token("eve")
    await operator.grant("token:eve", "*/*/*", pb.ACTION_OPERATE)
    eve, check = operator.with_token(created.secret), AccessAdmin._check_operated

    async def overtaken(*arguments):
        checked = await check(*arguments)
        monkeypatch.setattr(AccessAdmin, "_check_operated", check)
        await eve.ask("RevokeToken", token_id=root.token_id)
        return checked

    def revoke_eve(by: Person):
        if revoked == "grant":
            return by.grant("token:eve", "", revoke=True)
        return by.ask("RevokeToken", token_id=created.token.token_id)

    monkeypatch.setattr(AccessAdmin, "_check_operated", overtaken)
    assert "try again" in (await refused(revoke_eve(operator))).message
    assert "no one could administer" in (await refused(revoke_eve(eve))).message


async def test_who_publishes_without_a_token_creates_no_topic(operator: Person, broker: Broker, ca: Path) -> None:
    async with connect(broker.tls_address, ca=ca) as client:
        with pytest.raises(NotAuthorized, match="--token-file"):
            async with client.producer("a/b/c") as producer:
                await producer.send(b"1")
    assert await operator.topics() == []


async def test_answers_do_not_show_whether_a_foreign_topic_exists(
    operator: Person, ann: str, broker: Broker, ca: Path
) -> None:
    await operator.create("b/b/there")
    responses = set()
    async with connect(broker.tls_address, ca=ca, token=ann) as client:
        for name in ("there", "gone"):
            with pytest.raises(NotAuthorized) as refusal:
                async with client.queue_consumer(f"b/b/{name}", subscription="s") as consumer:
                    await consumer.receive()
            responses.add(str(refusal.value).replace(name, "NAME"))
    assert len(responses) == 1


async def test_a_subscription_outside_the_grant_cannot_be_touched(operator: Person, broker: Broker, ca: Path) -> None:
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, subscriptions="bob-*")
    await operator.grant("token:ann", "a/b/c", pb.ACTION_ADMIN)
    bob, ann = [(await operator.token(name)).secret for name in ("bob", "ann")]
    async with (
        connect(broker.tls_address, ca=ca, token=ann) as owner,
        connect(broker.tls_address, ca=ca, token=bob) as client,
        owner.producer("a/b/c") as producer,
        owner.queue_consumer("a/b/c", subscription="other", start=EARLIEST) as consumer,
    ):
        await producer.send(b"1")
        assert (await consumer.receive()).payload == b"1"
        subscriptions = client.admin.subscriptions
        await subscriptions.create("a/b/c", "bob-1")
        for touch in (
            client.queue_consumer("a/b/c", subscription="other").__aenter__(),
            subscriptions.create("a/b/c", "other"),
            subscriptions.seek("a/b/c", "other", EARLIEST),
            subscriptions.delete("a/b/c", "other"),
        ):
            with pytest.raises(NotAuthorized):
                await touch
        await producer.send(b"2")
        assert (await consumer.receive()).payload == b"2", "its consumer notices nothing"


async def test_health_names_ports_in_plain_text_while_access_is_enforced(operator: Person) -> None:
    found = (await operator.ask("ClusterHealth")).notices
    assert [notice for notice in found if "clients can still connect in plain text" in notice]


@pytest.mark.parametrize("is_revoked", [True, False])
async def test_a_stream_ends_with_its_token(
    operator: Person, ann: str, broker: Broker, ca: Path, cluster: Cluster, is_revoked: bool
) -> None:
    async with connect(broker.tls_address, ca=ca, token=ann) as client:
        async with client.producer("a/b/c") as producer:
            await producer.send(b"1")
        async with client.queue_consumer("a/b/c", subscription="s", start=EARLIEST) as consumer:
            await consumer.receive()
            if is_revoked:
                await operator.ask("RevokeToken", token_id=ann.split("_")[1])
            else:
                cluster.ahead_us = HOUR_US + 40_000_000
            with pytest.raises(NotAuthenticated):
                await consumer.receive()


async def test_what_would_be_refused_is_observed_before_it_is(
    stranger: Person, broker: Broker, audited: Callable[[], list[dict[str, Any]]]
) -> None:
    await stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_OBSERVE)
    await stranger.create("a/b/c")
    assert await stranger.with_token("nonsense").topics() == ["a/b/c"]
    found = [(line["method"], line["target"]) for line in audited() if line["decision"] == "observed"]
    assert found == [("CreateTopic", "a/b/c"), ("ListTopics", ""), ("ListTopics", "*/*/*")]


async def test_a_consumer_group_without_a_grant_is_observed(
    stranger: Person, broker: Broker, audited: Callable[[], list[dict[str, Any]]]
) -> None:
    """A Kafka client joins it without naming a topic."""
    await stranger.ask("ConfigureAccess", mode=pb.ACCESS_MODE_OBSERVE)
    assert KafkaConnection(authorizer=broker.authorizer).why_refused(Rule.CONSUME, subscription="group") is None
    assert [line["target"] for line in audited() if line["decision"] == "observed"] == ["group"]


async def test_changes_and_refusals_are_audited_without_secrets(
    operator: Person, stranger: Person, audited: Callable[[], list[dict[str, Any]]]
) -> None:
    created = await operator.token("ann")
    await operator.create("a/b/c")
    for _ in range(3):
        await refused(stranger.create("a/b/d"))
    lines = audited()
    assert {"principal": "token:root", "method": "CreateTopic", "decision": "allowed"}.items() <= lines[-2].items()
    assert lines[-2]["request"] == {"topic": "a/b/c", "shards": 1}
    assert (lines[-1]["principal"], lines[-1]["decision"]) == ("anonymous", "refused")
    assert created.secret.split("_", 2)[2] not in str(lines)


async def test_a_token_that_cannot_be_looked_up_is_to_be_tried_again(operator: Person, cluster: Cluster) -> None:
    """It may be a new one, and the store is away."""
    cluster.store.silent = True
    error = await refused(operator.with_token("mgt_0123456789abcdef_x").topics())
    assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    assert "metadata store" in error.message


async def test_many_wrong_tokens_keep_out_no_other_client_behind_their_address(
    operator: Person, cluster: Cluster, broker: Broker, ca: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not even one whose token was created a moment ago, at another broker: this one has to look it up."""
    await operator.grant("token:new", "a/*/*", pb.ACTION_ADMIN)
    await broker.access._follower.close()
    secret, token = new_token("new", time.time_ns() // 1000 + HOUR_US, "", 0)
    await cluster.store.txn([], [Put(KEYSPACE.token(token.token_id), encode_token(token))])

    access, count = broker.access, broker.access._count_lookup
    access._lookups, access._lookups_since_s = 0, math.inf  # The second in which they all come does not end.
    wrong = [operator.with_token(f"mgt_{number}_x") for number in range(3 * LOOKUPS_PER_S)]
    reasons = [(await refused(one.topics())).reason for one in wrong]
    assert reasons == [UNAUTHENTICATED] * LOOKUPS_PER_S + [common_pb2.ERROR_REASON_UNAVAILABLE] * 2 * LOOKUPS_PER_S
    assert await operator.topics() == []

    def count_until_refused() -> None:
        try:
            count()
        except RpcError:
            access._lookups_since_s = -math.inf  # Another second begins before the client tries again.
            raise

    monkeypatch.setattr(access, "_count_lookup", count_until_refused)
    async with connect(broker.tls_address, ca=ca, token=secret, timeout=20) as client:
        assert (await client.admin.topics.create("a/b/c")).topic == "a/b/c"
    assert access._lookups == 1


async def test_a_token_that_a_broker_learns_of_late_keeps_its_streams(
    operator: Person, cluster: Cluster, broker: Broker, ca: Path
) -> None:
    """Another broker has created it a moment ago: this one looks it up, and its watch is behind."""
    await operator.grant("token:ann", "a/*/*", pb.ACTION_PRODUCE)
    await broker.access._follower.close()
    secret, token = new_token("ann", time.time_ns() // 1000 + HOUR_US, "", 0)
    await cluster.store.txn([], [Put(KEYSPACE.token(token.token_id), encode_token(token))])
    async with connect(broker.tls_address, ca=ca, token=secret) as client, client.producer("a/b/c") as producer:
        await producer.send(b"1")
        [stream] = [one for one in broker.access.authorizer.streams if one.caller.method == "Produce"]
        broker.access._end_unproven([stream])
        await producer.send(b"2")
        assert stream in broker.access.authorizer.streams


async def test_who_administers_all_topics_takes_no_right_from_operators(operator: Person, listed: Listed) -> None:
    ann = operator.with_token((await operator.token("ann")).secret)
    await operator.grant("token:ann", "*/*/*", pb.ACTION_ADMIN)
    await operator.grant("token:bob", "*/*/*", pb.ACTION_OPERATE)
    for topics in ("*/*/*", ""):
        error = await refused(ann.grant("token:bob", topics, revoke=True))
        assert error.reason == NOT_AUTHORIZED
    assert await listed(principal="token:bob") == ["token:bob */*/*"]


async def test_revoking_what_was_not_granted_is_refused(operator: Person, listed: Listed) -> None:
    """Else it would look as if access had ended."""
    await operator.grant("token:bob", "a/b/*", pb.ACTION_CONSUME)
    for wrong in (
        operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, revoke=True),
        operator.grant("token:bob", "a/b/*", pb.ACTION_PRODUCE, revoke=True),
        operator.grant("token:bob", "a/b/*", pb.ACTION_CONSUME, subscriptions="s", revoke=True),
    ):
        assert "there is no such grant" in (await refused(wrong)).message
    assert await listed(principal="token:bob") == ["token:bob a/b/*"]


async def test_a_worker_needs_only_produce_for_its_dead_letter_topic(
    operator: Person, broker: Broker, ca: Path
) -> None:
    """The worker creates the subscription that keeps dead letters, and no other one."""
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME)
    await operator.grant("token:bob", "a/b/failed", pb.ACTION_PRODUCE)
    await operator.create("a/b/c")
    async with connect(broker.tls_address, ca=ca, token=(await operator.token("bob")).secret) as client:
        letters = DeadLetter(after=2, topic="a/b/failed")
        async with client.queue_consumer("a/b/c", subscription="s", dead_letter=letters):
            found = await client.admin.subscriptions.list("a/b/failed")
            assert [one.subscription for one in found] == ["redrive"]
        for topic, subscription in (("a/b/failed", "other"), ("a/b/c2", "redrive")):
            with pytest.raises(NotAuthorized):
                await client.admin.subscriptions.create(topic, subscription)


async def test_a_topic_gets_dead_letters_only_by_those_who_may_change_it(
    operator: Person, broker: Broker, ca: Path
) -> None:
    """It would keep messages by other rules, and patterns would not match it."""
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME)
    await operator.grant("token:bob", "a/b/orders", pb.ACTION_PRODUCE)
    await operator.create("a/b/c")
    await operator.create("a/b/orders")
    letters = DeadLetter(after=2, topic="a/b/orders")
    async with connect(broker.tls_address, ca=ca, token=(await operator.token("bob")).secret) as client:
        with pytest.raises(OperationRefused, match="has the `admin` permission on it"):
            async with client.queue_consumer("a/b/c", subscription="s", dead_letter=letters):
                pass
        await operator.grant("token:bob", "a/b/orders", pb.ACTION_ADMIN)
        async with client.queue_consumer("a/b/c", subscription="s", dead_letter=letters):
            pass


async def test_narrow_grants_are_enough_for_what_they_name(operator: Person, broker: Broker, ca: Path) -> None:
    """Also for what a client does beside it: scheduled messages, patterns, lists of topics, another start."""
    await operator.grant("token:out", "a/b/c", pb.ACTION_PRODUCE)
    await operator.grant("token:in", "a/b/*", pb.ACTION_CONSUME, subscriptions="in-*")
    secrets = [(await operator.token(name)).secret for name in ("out", "in")]
    async with (
        connect(broker.tls_address, ca=ca, token=secrets[0], timeout=10) as sender,
        connect(broker.tls_address, ca=ca, token=secrets[1], timeout=10) as receiver,
    ):
        async with sender.producer("a/b/c", name="named") as producer:
            await producer.send(b"1")
            await producer.send(b"2", deliver_after=timedelta(days=1))
        with pytest.raises(NotAuthorized, match="operate"):
            await sender.admin.cluster.raise_level()
        for topics in ("a/b/c", "a/b/*", ["a/b/c", "a/b/*"]):
            async with receiver.queue_consumer(topics, subscription="in-queue", start=EARLIEST) as queue:
                message = await queue.receive()
                await queue.nack(message)
        async with receiver.stream_consumer("a/b/c", subscription="in-stream", start=EARLIEST) as stream:
            await stream.ack(await stream.receive())
            await stream.seek(EARLIEST)
            assert (await stream.receive()).payload == b"1"
        async with receiver.reader("a/b/c", start=EARLIEST) as reader:
            assert (await reader.receive()).payload == b"1"
        with pytest.raises(NotAuthorized):
            async with sender.reader("a/b/c", start=EARLIEST) as reader:
                await reader.receive()
        with pytest.raises(NotAuthorized):
            async with receiver.producer("a/b/c") as producer:
                await producer.send(b"3")


async def test_a_pattern_loses_and_regains_topics_with_their_grants(operator: Person, broker: Broker, ca: Path) -> None:
    for topic in ("a/b/c", "a/b/d"):
        await operator.grant("token:bob", topic, pb.ACTION_PRODUCE, pb.ACTION_CONSUME)
    bob = (await operator.token("bob")).secret
    async with (
        connect(broker.tls_address, ca=ca, token=bob, timeout=10) as client,
        client.producer("a/b/c") as one,
        client.producer("a/b/d") as other,
    ):
        await one.send(b"1")
        await other.send(b"2")
        async with client.queue_consumer("a/b/*", subscription="s", start=EARLIEST) as consumer, asyncio.timeout(20):
            for _ in range(2):
                await consumer.ack(await consumer.receive())
            await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, revoke=True)
            await one.send(b"3")
            await other.send(b"4")
            message = await consumer.receive()
            assert message.payload == b"4"
            await consumer.ack(message)
            await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME)
            assert (await consumer.receive()).payload == b"3"


async def test_a_message_is_located_for_those_who_may_read_it(operator: Person, broker: Broker, ca: Path) -> None:
    """Others cannot even learn that the shard exists."""
    created = await operator.token("ann")
    await operator.grant("token:ann", "a/*/*", pb.ACTION_ADMIN)
    async with connect(broker.tls_address, ca=ca, token=created.secret) as client, client.producer("a/b/c") as producer:
        id = await producer.send(b"1")
        for name in ("billing", "mailer"):
            await client.admin.subscriptions.create("a/b/c", name, start=EARLIEST)
    bob = operator.with_token((await operator.token("bob")).secret)
    await operator.grant("token:bob", "b/b/*", pb.ACTION_CONSUME)
    hidden = await refused(bob.ask("LocateMessage", shard_id=id.shard, offset=id.offset))
    missing = await refused(bob.ask("LocateMessage", shard_id=id.shard + 99, offset=0))
    assert hidden.reason == missing.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    assert hidden.message.partition("`")[0] == missing.message.partition("`")[0]
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, subscriptions="mail*")
    found = await bob.ask("LocateMessage", shard_id=id.shard, offset=id.offset)
    assert (found.topic, [place.subscription for place in found.places]) == ("a/b/c", ["mailer"])


async def test_why_a_topic_delivers_nothing_is_explained_for_own_subscriptions(operator: Person) -> None:
    """As for a subscription that is named: the causes name its consumers and what they hold."""
    ann, bob = [operator.with_token((await operator.token(name)).secret) for name in ("ann", "bob")]
    await operator.grant("token:ann", "a/b/c", pb.ACTION_ADMIN)
    await operator.grant("token:bob", "a/b/c", pb.ACTION_CONSUME, subscriptions="mail*")
    await ann.create("a/b/c")
    for name in ("billing", "mailer"):
        await ann.ask("CreateSubscription", topic="a/b/c", subscription=name)

    async def causes(person: Person) -> dict[str, str]:
        found = (await person.ask("ExplainSubscription", topic="a/b/c")).causes
        return {cause.subscription: cause.code for cause in found}

    assert (await refused(bob.ask("ExplainSubscription", topic="a/b/c", subscription="billing"))).reason == (
        NOT_AUTHORIZED
    )
    why = (await causes(ann))["mailer"]
    assert await causes(ann) == {"billing": why, "mailer": why}
    assert await causes(bob) == {"billing": "no-right", "mailer": why}


async def test_what_is_revoked_is_reported_so_although_the_store_does_not_answer_in_time(
    operator: Person, cluster: Cluster
) -> None:
    """The client tries again, and an operator who takes a stolen token back would read that there is none."""
    token = (await operator.token("ann")).token
    await operator.grant("token:ann", "a/b/c", pb.ACTION_PRODUCE)

    def fault_of(operations: Sequence[Operation]) -> Fault:
        deleted = [one.key for one in operations if isinstance(one, Delete)]
        return lose_reply if any(key.startswith(KEYSPACE.access_prefix()) for key in deleted) else deliver

    cluster.store.fault_of = fault_of
    await operator.ask("RevokeToken", token_id=token.token_id)
    assert await operator.grant("token:ann", "a/b/c", pb.ACTION_PRODUCE, revoke=True) == []
    assert await cluster.store.get(KEYSPACE.token(token.token_id)) is None


async def test_produce_is_enough_to_cancel_and_to_publish_periodically(
    operator: Person, broker: Broker, ca: Path
) -> None:
    await operator.create("a/b/c")
    await operator.grant("token:ann", "a/b/c", pb.ACTION_PRODUCE)
    async with connect(broker.tls_address, ca=ca, token=(await operator.token("ann")).secret) as client:
        async with client.producer("a/b/c") as producer:
            id = await producer.send(b"later", deliver_after=3600)
            assert [await producer.cancel(id), await producer.cancel(id)] == [True, False]
        async with client.periodic("a/b/c", name="report", cron="0 0 1 1 *") as report:
            assert await report._publish(report.next_time)
        with pytest.raises(NotAuthorized):
            await client.periodic("a/b/other", name="report", cron="0 0 1 1 *").__aenter__()


async def test_a_producer_may_cancel_its_own_scheduled_message_and_skip_nothing_else(
    operator: Person, broker: Broker, ca: Path
) -> None:
    await operator.create("a/b/c")
    await operator.ask("CreateSubscription", topic="a/b/c", subscription="schedule", type=QUEUE)
    # This broker has no port for servers, so it publishes due messages anonymously.
    await operator.grant("anonymous", "a/b/c", pb.ACTION_PRODUCE)
    sent, tokens = {}, {}
    for name in ("ann", "bob"):
        await operator.grant(f"token:{name}", "a/b/c", pb.ACTION_PRODUCE)
        tokens[name] = (await operator.token(name)).secret
        async with connect(broker.tls_address, ca=ca, token=tokens[name]) as client, client.producer("a/b/c") as one:
            sent[name] = await one.send(b"later", key=name, deliver_after=3600)
            await one.send(name.encode(), key=name, deliver_after=0.05)
            ordinary = await one.send(b"now", deliver_after=0)
    later = {"topic": "a/b/c.later", "subscription": "schedule"}
    own = {**later, "shard_id": sent["ann"].shard, "offset": sent["ann"].offset}
    everything = [admin_pb2.OffsetRange(shard_id=sent["bob"].shard, end_offset=9)]
    for request in (
        {**own, "offset": sent["bob"].offset},
        {**own, "ranges": everything},
        {**own, "passed_on": True},
        {**later, "ranges": everything},
        {**later, "count": 1},
        {**later, "before_us": 1 << 60},
        {**later, "topic": "a/b/c", "shard_id": ordinary.shard, "offset": ordinary.offset},
    ):
        assert (
            await refused(operator.with_token(tokens["ann"]).ask("SkipMessages", **request))
        ).reason == NOT_AUTHORIZED
    async with connect(broker.tls_address, ca=ca, token=tokens["ann"]) as client:
        assert [await client.admin.subscriptions.skip(**later, id=str(sent["ann"])) for _ in range(2)] == [1, 0]
        assert await client.admin.subscriptions.skip(**later, id=ordinary) == 0
        await operator.grant("token:ann", "a/b/c", pb.ACTION_CONSUME)
        assert await client.admin.subscriptions.skip(**later, id=sent["bob"]) == 1
        async with client.reader("a/b/c", start=EARLIEST) as reader:
            assert sorted([(await reader.receive(20)).payload for _ in range(4)]) == [b"ann", b"bob", b"now", b"now"]
