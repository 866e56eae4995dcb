"""Clients with tokens meet a broker that knows some of them, and forgets one."""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, InvalidArgument, NotAuthenticated, NotAuthorized, StreamConsumer, connect
from magnetar.metadata.model.access_codec import encode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.store import Put
from magnetar.node.authorization import Authorizer, Caller, Resource, Rule
from magnetar.node.certificates import KeyPair, issue, new_authority
from magnetar.node.rpc import RpcError
from magnetar.node.tls import ServerCertificate
from magnetar.shard.subscriptions.stream_subscription import StreamSubscription
from magnetar.v1 import common_pb2
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import Cluster
from testing.certificate_files import write_certificate

QUICK_S = 2.0
PATIENCE_S = 20.0


class Tokens:
    """Accepts these tokens, and no call without one."""

    def __init__(self) -> None:
        self.valid = {"first"}
        self.authorizer = Authorizer("test", self.authenticate, self.authorize)

    async def authenticate(self, token: str, caller: Caller) -> Caller:
        if token not in self.valid:
            raise RpcError(common_pb2.ERROR_REASON_UNAUTHENTICATED, "the token is not valid")
        return replace(caller, principal=f"token:{token}")

    def authorize(self, caller: Caller, _rule: Rule, _resource: Resource | None) -> str | None:
        return None if caller.principal.startswith("token:") else "no right"

    def replace(self, *tokens: str) -> None:
        """What a broker does when a token ends."""
        self.valid = set(tokens)
        for stream in tuple(self.authorizer.streams):
            if stream.caller.principal.removeprefix("token:") not in tokens:
                stream.end("the token has ended")


async def receive_all(consumer: StreamConsumer) -> None:
    while True:
        await consumer.receive()


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
def ca(authority: KeyPair, tmp_path: Path) -> Path:
    file = tmp_path / "ca.crt"
    file.write_bytes(authority.certificate)
    return file


@pytest.fixture
def tokens() -> Tokens:
    return Tokens()


@pytest.fixture
async def broker(cluster: Cluster, authority: KeyPair, tmp_path: Path, tokens: Tokens) -> Broker:
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    return await cluster.start_broker(
        authorizer=tokens.authorizer, encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0"
    )


@pytest.fixture
async def client(broker: Broker, ca: Path, tmp_path: Path) -> AsyncIterator[Client]:
    """Reads its token from a file."""
    (tmp_path / "token").write_text("first")
    async with connect(broker.tls_address, ca=ca, token=tmp_path / "token", timeout=20) as client:
        yield client


async def test_a_new_token_in_the_file_keeps_streams_going(client: Client, tokens: Tokens, tmp_path: Path) -> None:
    async with (
        client.producer("t") as producer,
        client.stream_consumer("t", subscription="s", start=EARLIEST) as consumer,
    ):
        await producer.send(b"1")
        assert (await consumer.receive()).payload == b"1"
        (tmp_path / "token").write_text("second")
        tokens.replace("second")
        sent = [await producer.send(b"%d" % number) for number in range(2, 5)]
        assert [id.offset for id in sent] == [1, 2, 3]
        received: list[bytes] = []
        while b"4" not in received:
            received.append((await consumer.receive()).payload)
        assert received[-3:] == [b"2", b"3", b"4"]


async def test_without_a_new_token_producer_and_consumer_end_soon(client: Client, tokens: Tokens) -> None:
    async with client.stream_consumer("t", subscription="s") as consumer:
        producer = client.producer("t")
        async with producer:
            await producer.send(b"1")
            tokens.replace()
            begin = time.monotonic()
            with pytest.raises(NotAuthenticated, match="the token is not valid"):
                await producer.send(b"2")
            with pytest.raises(NotAuthenticated):
                await receive_all(consumer)
            assert time.monotonic() < begin + QUICK_S
    with pytest.raises(NotAuthenticated):
        await client.admin.topics.list()


async def test_a_function_gives_the_next_token_when_one_is_refused(broker: Broker, ca: Path, tokens: Tokens) -> None:
    given = iter(["ended", "first", "second"])
    async with connect(broker.tls_address, ca=ca, token=lambda: next(given)) as client:
        assert await client.admin.topics.list() == []
        tokens.replace("second")
        assert await client.admin.topics.list() == []


async def test_a_token_never_goes_to_a_plain_port(broker: Broker, ca: Path) -> None:
    async with connect(broker.address, ca=ca, token="first") as client:
        with pytest.raises(InvalidArgument, match="this port speaks plain text"):
            await client.admin.topics.list()


@pytest.fixture
async def internal_port(authority: KeyPair) -> AsyncIterator[str]:
    """Takes only clients with certificates of the cluster."""
    server = grpc.aio.server()
    pair = issue(authority, "spiffe://test/broker", ["127.0.0.1"], 1)
    credentials = grpc.ssl_server_credentials(
        [(pair.key, pair.certificate)], authority.certificate, require_client_auth=True
    )
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(0)


async def test_the_port_for_servers_says_that_it_wants_a_certificate(internal_port: str, ca: Path) -> None:
    begin = time.monotonic()
    async with connect(internal_port, ca=ca) as client:
        with pytest.raises(InvalidArgument, match="this port is for servers and operators"):
            await client.admin.topics.list()
    assert time.monotonic() < begin + QUICK_S


async def test_a_certificate_of_another_cluster_is_named(internal_port: str, ca: Path, tmp_path: Path) -> None:
    other = write_certificate(tmp_path / "other", new_authority("other", days=1), "127.0.0.1")
    async with connect(internal_port, ca=ca, certificate=other) as client:
        with pytest.raises(InvalidArgument, match="the server does not accept the client's certificate"):
            await client.admin.topics.list()


async def test_an_operator_makes_the_first_token_with_a_certificate(
    cluster: Cluster, authority: KeyPair, tmp_path: Path
) -> None:
    """In a cluster that enforces access, and has no grant yet."""
    await cluster.store.txn([], [Put(KEYSPACE.access_mode(), encode_mode(AccessMode.ENFORCE))])
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    ports = {"listen": "", "tls_listen": "127.0.0.1:0", "internal_listen": "127.0.0.1:0"}
    broker = await cluster.start_broker(encrypted=certificate, tls_dir="tls", **ports)
    operator = write_certificate(tmp_path / "ann", authority, role="operator/ann")
    async with connect(broker.ports.internal_address, certificate=operator, timeout=20) as client:
        created = await client.admin.access.tokens.create("bob", expires=timedelta(days=1))
        [grant] = await client.admin.access.grant("token:bob", "a/*/*", "admin")
        assert (created.created_by, grant.granted_by) == ("operator:ann", "operator:ann")
        assert (await client.admin.access.check("token:bob", "produce", "a/x/t")).grant == grant
        assert created.secret not in repr(created)
    async with connect(broker.tls_address, ca=operator / "ca.crt", token=created.secret, timeout=20) as client:
        assert (await client.admin.topics.create("a/x/t")).topic == "a/x/t"


@pytest.fixture
async def ann(cluster: Cluster, authority: KeyPair, tmp_path: Path) -> AsyncIterator[tuple[Client, Client]]:
    """An operator, and a client who may use the topics of tenant a."""
    await cluster.store.txn([], [Put(KEYSPACE.access_mode(), encode_mode(AccessMode.ENFORCE))])
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    ports = {"listen": "", "tls_listen": "127.0.0.1:0", "internal_listen": "127.0.0.1:0"}
    broker = await cluster.start_broker(encrypted=certificate, tls_dir="tls", **ports)
    folder = write_certificate(tmp_path / "ann", authority, role="operator/ann")
    async with connect(broker.ports.internal_address, certificate=folder, timeout=20) as operator:
        token = (await operator.admin.access.tokens.create("ann", expires=timedelta(days=1))).secret
        for topic in ("a/x/t", "a/x/u"):
            await operator.admin.access.grant("token:ann", topic, ("produce", "consume"))
        async with connect(broker.tls_address, ca=folder / "ca.crt", token=token, timeout=20) as client:
            yield operator, client


async def test_a_tenant_applies_its_own_definitions_and_is_not_locked_out(ann: tuple[Client, Client]) -> None:
    operator, client = ann
    await operator.admin.access.grant("token:ann", "a/*/*", "admin")
    await operator.admin.definitions.apply({"namespaces": {"b/secret": {"ttl": "1d"}}})
    file = {"namespaces": {"a/empty": {"ttl": "1d"}}, "topics": {"a/x/t": {"shards": 1, "retention": "1d"}}}
    plan = await client.admin.definitions.apply(file, prune_grants="*")
    assert [change.action for change in plan.changes] == ["update", "create", "revoke", "revoke"]
    assert "stays because it is your own permission" in plan.notices[0]
    own = {"principal": "token:ann", "actions": ["admin"], "topics": "a/*/*"}
    assert (await client.admin.definitions.export("a")).to_dict() == {**file, "grants": [own]}
    assert (await client.admin.definitions.export("b")).to_dict() == {}
    with pytest.raises(NotAuthorized, match="export one tenant or namespace"):
        await client.admin.definitions.export()
    with pytest.raises(NotAuthorized, match='b/x/t": token:ann does not have permission'):
        await client.admin.definitions.apply({"topics": {"a/x/new": {}, "b/x/t": {}}})
    assert await operator.admin.topics.list() == ["a/x/t"]


async def test_a_refused_geo_verify_suggests_the_permission_that_it_needs(ann: tuple[Client, Client]) -> None:
    _, client = ann
    with pytest.raises(NotAuthorized, match="grant token:ann admin "):
        await client.admin.geo.verify("shop/eu")


async def test_a_consumer_ends_soon_after_its_grant_and_others_go_on(ann: tuple[Client, Client]) -> None:
    operator, client = ann
    async with (
        client.producer("a/x/t") as first,
        client.producer("a/x/u") as second,
        client.queue_consumer("a/x/u", subscription="s", start=EARLIEST) as other,
    ):
        consumer = await client.queue_consumer("a/x/t", subscription="s", start=EARLIEST).__aenter__()
        await first.send(b"1")
        assert (await consumer.receive()).payload == b"1"
        begin = time.monotonic()
        await operator.admin.access.revoke("token:ann", "a/x/t", "consume")
        with pytest.raises(NotAuthorized, match="token:ann does not have permission"):
            await consumer.receive()
        assert time.monotonic() < begin + QUICK_S
        await first.send(b"2")
        await second.send(b"3")
        assert (await other.receive()).payload == b"3"
    assert (await operator.admin.subscriptions.describe("a/x/t", "s")).backlog_messages == 2


async def test_a_consumer_that_stands_by_ends_with_its_grant_too(ann: tuple[Client, Client]) -> None:
    operator, client = ann
    async with client.producer("a/x/t") as producer:
        await producer.send(b"1")
    first, second = (client.stream_consumer("a/x/t", subscription="s", start=EARLIEST) for _ in range(2))
    async with first, second:
        assert (await first.receive()).payload == b"1"
        receiving = asyncio.create_task(second.receive())
        while len((await operator.admin.subscriptions.describe("a/x/t", "s")).consumers) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await operator.admin.access.revoke("token:ann", "a/x/t", "consume")
        for waiting in (first.receive(), receiving):
            async with asyncio.timeout(PATIENCE_S):
                with pytest.raises(NotAuthorized):
                    await waiting


async def test_a_consumer_that_waits_for_its_turn_learns_at_once_that_its_grant_has_ended(
    ann: tuple[Client, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """At a new owner of a shard it lets the one that was active come first."""
    waits = asyncio.Event()

    async def wait_to_attach(*_: object, **_more: object) -> None:
        waits.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(StreamSubscription, "wait_to_attach", wait_to_attach)
    operator, client = ann
    async with client.producer("a/x/t") as producer:
        await producer.send(b"1")
    opening = asyncio.create_task(client.stream_consumer("a/x/t", subscription="s").__aenter__())
    await waits.wait()
    await operator.admin.access.revoke("token:ann", "a/x/t", "consume")
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(NotAuthorized):
            await opening


async def test_the_certificate_of_a_bookie_gives_a_client_no_right(
    ann: tuple[Client, Client], cluster: Cluster, authority: KeyPair, tmp_path: Path
) -> None:
    """The port for clients does not look at it; the one for servers lets a bookie do what bookies need."""
    operator, _ = ann
    [broker] = cluster.brokers
    folder = write_certificate(tmp_path / "bookie", authority, "127.0.0.1", role="bookie")
    async with connect(broker.tls_address, certificate=folder, timeout=20) as client:
        for call in (client.admin.topics.create("a/x/new"), client.admin.brokers.drain("broker0")):
            with pytest.raises(NotAuthorized, match="this request needs a token"):
                await call
        await operator.admin.access.grant("anonymous", "a/x/new", "admin")
        assert (await client.admin.topics.create("a/x/new")).topic == "a/x/new"
    async with connect(broker.ports.internal_address, certificate=folder, timeout=20) as client:
        with pytest.raises(NotAuthorized, match="a certificate for bookie does not allow this call"):
            await client.admin.brokers.drain("broker0")
    assert [one.state for one in await operator.admin.brokers.list()] == ["SERVING"]
