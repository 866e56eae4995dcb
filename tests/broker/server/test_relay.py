"""The relay gives a caller nothing that a direct connection would not give it, and holds little memory."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.server import relay
from magnetar.client import ClusterUnavailable, NotAuthenticated, OperationRefused, connect
from magnetar.native.handshake import CLIENT_FEATURE
from magnetar.node.authorization import Caller, PortKind
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.rpc.addressing import PROBE_METHOD, identity_of, target_metadata, target_of
from magnetar.rpc.channel import CHANNEL_OPTIONS, ChannelTls, open_channel
from magnetar.v1 import broker_pb2, common_pb2
from testing.broker_world import eventually, refusal
from testing.certificate_files import write_certificate
from testing.hidden_brokers import network as network

HERE = "127.0.0.1:0"
PRODUCE, RESOLVE = "/magnetar.v1.BrokerService/Produce", "/magnetar.v1.BrokerService/Resolve"
AUTHORITY = new_authority("test", days=1)
HELLO = broker_pb2.ProduceRequest(
    hello=common_pb2.Hello(protocol_min=2, protocol_max=2, features=[CLIENT_FEATURE])
).SerializeToString()


def to(address, token=""):
    named = target_metadata(common_pb2.CallTarget(address=address, may_relay=True))
    return (*named, ("authorization", f"Bearer {token}")) if token else named


@pytest.fixture
async def site(cluster, tmp_path):
    """Two brokers with all three ports. `owner` has the topic t, on which `token` may produce."""
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", AUTHORITY, "127.0.0.1"), CollectorRegistry())
    ports = {"encrypted": certificate, "tls_dir": "tls", "tls_listen": HERE, "internal_listen": HERE}
    ports["metadata"] = "etcds://127.0.0.1:1"  # Unused, but access is not enforced beside a plaintext store.
    site = SimpleNamespace(ca=tmp_path / "tls/ca.crt", certificate=certificate)
    site.operator = write_certificate(tmp_path / "ann", AUTHORITY, role="operator/ann")
    site.owner = await cluster.start_broker("owner", **ports)
    async with AsyncExitStack() as site.stack:
        enter = site.stack.enter_async_context
        client = await enter(connect(site.owner.ports.internal_address, certificate=site.operator))
        async with client.producer("t") as producer:
            site.shard = (await producer.send(b"")).shard
        site.admin = client.admin
        site.token = await client.admin.access.tokens.create("shop", expires=timedelta(1))
        await client.admin.access.grant("token:shop", "t", "produce")
        site.entry = await cluster.start_broker("entry", **ports)
        site.hops = site.entry.ports.targets.relay._hops
        site.plain = await enter(open_channel(site.entry.address, (*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0))))
        site.tls = await enter(open_channel(site.entry.tls_address, tls=ChannelTls(AUTHORITY.certificate)))
        site.connect = lambda: connect(site.entry.tls_address, ca=site.ca, token=site.token.secret)
        yield site


async def enforce(site):
    await site.admin.access.mode("enforce")
    await eventually(lambda: site.entry.access.is_enforced)


async def stand_in(site, handler, credentials=None):
    """Starts a gRPC server, and makes the relay take it for the owner. Returns its address."""
    server = grpc.aio.server(options=[("grpc.http2.bdp_probe", 0)])
    methods = {"Produce": grpc.stream_stream_rpc_method_handler(handler)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("magnetar.v1.BrokerService", methods)])
    port = server.add_secure_port(HERE, credentials) if credentials else server.add_insecure_port(HERE)
    await server.start()
    site.stack.push_async_callback(server.stop, 0)
    address, known = f"127.0.0.1:{port}", site.entry.view._brokers
    known["owner"] = replace(known["owner"], **{"tls_address" if credentials else "address": address})
    return address


async def test_the_caller_is_authenticated_before_the_relay_connects(site):
    await enforce(site)
    idle = await site.admin.access.tokens.create("idle", expires=timedelta(1))
    denied, invalid = common_pb2.ERROR_REASON_NOT_AUTHORIZED, common_pb2.ERROR_REASON_UNAUTHENTICATED
    for channel, metadata, reason in (
        (site.tls, to(site.owner.tls_address), denied),
        (site.tls, to(site.owner.tls_address, idle.secret), denied),
        (site.tls, to(site.owner.tls_address, "made-up"), invalid),
        (site.tls, to("127.0.0.1:1"), denied),  # A stranger does not learn which addresses are registered.
        (site.plain, to(site.owner.address, site.token.secret), invalid),
    ):
        for method in (PROBE_METHOD, RESOLVE):
            call = channel.unary_unary(method)(b"", metadata=metadata)
            assert (await refusal(call)).reason == reason
            assert identity_of(await call.trailing_metadata()) is None
        frame = await channel.stream_stream(PRODUCE)(metadata=metadata).read()
        assert broker_pb2.ProduceResponse.FromString(frame).error.reason == reason
    assert not site.hops


async def test_only_the_same_kind_of_client_port_of_a_registered_broker_is_reached(cluster, site, network):
    owner = site.owner
    hidden = await cluster.start_broker("x", encrypted=site.certificate, tls_dir="tls", listen="", internal_listen=HERE)
    await eventually(lambda: site.entry.view.at(hidden.address) is not None)
    for channel, other_kind in (site.plain, owner.tls_address), (site.tls, owner.address):
        for address in other_kind, owner.ports.internal_address, hidden.address, network.dropping:
            error = await refusal(channel.unary_unary(PROBE_METHOD)(b"", metadata=to(address)))
            assert "no running broker has this address" in error.message
    assert not site.hops


async def test_calls_of_operators_and_brokers_are_not_relayed(site):
    for method in "AdminService/TakeShard", "AdminService/ListTopics", "TransactionService/SettleTransaction":
        error = await refusal(site.plain.unary_unary(f"/magnetar.v1.{method}")(b"", metadata=to(site.owner.address)))
        assert "this call is not relayed" in error.message


async def test_a_caller_with_a_certificate_is_told_to_use_a_token(site, network):
    network.hide(site.owner.ports.internal_address)
    async with connect(site.entry.ports.internal_address, certificate=site.operator, timeout=2) as client:
        assert not await client._parts.brokers.bootstrap_for(site.entry.tls_address)
        with pytest.raises(ClusterUnavailable, match="use a token"):
            async with client.producer("t") as producer:
                await producer.send(b"")
    assert not site.hops


async def test_another_host_does_not_reach_a_loopback_port(site):
    def problem(peer):
        return site.entry.ports.targets.relay._refusal(PRODUCE, Caller(peer=peer), site.owner.address)

    assert "loopback" in problem("ipv4:192.0.2.1:5000")
    assert "loopback" in problem("ipv6:%5B2001:db8::1%5D:5000")
    assert problem("ipv4:127.0.0.1:5000") == problem("ipv6:%5B::1%5D:5000") == ""


async def test_the_hop_has_only_the_callers_token_and_allows_no_further_hop(site):
    async def record(_requests, context):
        seen.append(dict(context.invocation_metadata()))

    for channel, credentials in (site.plain, None), (site.tls, site.certificate.credentials()):
        seen, address = [], await stand_in(site, record, credentials)
        await channel.stream_stream(PRODUCE)(metadata=(*to(address, site.token.secret), ("extra", "x"))).read()
        [metadata] = seen
        cluster_id = site.entry.ports.targets.cluster_id
        assert target_of(metadata.items()) == common_pb2.CallTarget(address=address, cluster_ids=[cluster_id])
        assert metadata.get("authorization") == (credentials and f"Bearer {site.token.secret}")
        assert "extra" not in metadata


async def test_the_hop_verifies_the_owner_and_presents_no_certificate(site, tmp_path):
    async def accept(_requests, context):
        await context.write(b"")

    def made_by(authority, host):
        folder = write_certificate(tmp_path / "other", authority, host)
        return ServerCertificate(folder, CollectorRegistry()).credentials()

    for credentials in (
        site.certificate.credentials(for_servers=True),
        made_by(new_authority("test", days=1), "127.0.0.1"),
        made_by(AUTHORITY, "other.test"),
    ):
        call = site.tls.stream_stream(PRODUCE)(metadata=to(await stand_in(site, accept, credentials)))
        assert "the relay has no connection" in (await refusal(call.read())).message


async def test_the_owner_checks_the_callers_own_grants(site):
    await enforce(site)
    call = site.tls.stream_stream(PRODUCE)(metadata=to(site.owner.tls_address, site.token.secret))
    await call.write(HELLO)
    assert broker_pb2.ProduceResponse.FromString(await call.read()).hello.node_id == "owner"
    assert ("token:shop", PortKind.CLIENTS) in {
        (s.caller.principal, s.caller.port) for s in site.owner.authorizer.streams
    }
    opening = broker_pb2.OpenProducer(
        handle=1, topic="public/default/other", shard_id=site.shard, producer_id=b"p" * 16
    )
    await call.write(broker_pb2.ProduceRequest(open=opening).SerializeToString())
    [refused] = broker_pb2.ProduceResponse.FromString(await call.read()).errors
    assert refused.error.reason == common_pb2.ERROR_REASON_NOT_AUTHORIZED
    call.cancel()


async def test_connection_limits_and_revocations_apply_to_relayed_clients(site, network):
    await enforce(site)
    await site.admin.limits.principal("token:shop", connections=1)
    network.hide(site.owner.tls_address)
    async with site.connect() as first, site.connect() as second, first.producer("t") as producer:
        await producer.send(b"")
        with pytest.raises(OperationRefused, match="connection limit"):
            async with second.producer("t") as another:
                await another.send(b"")
        await site.admin.access.tokens.revoke(site.token.id)
        await eventually(lambda: not any(one.calls for one in site.hops.values()))
        with pytest.raises(NotAuthenticated):
            await producer.send(b"")


async def test_frames_pass_unchanged_and_a_reader_that_stops_holds_up_the_writer(site):
    async def echo(requests, context):
        async for frame in requests:
            await context.write(frame)

    async def write():
        for number in range(100):
            await call.write(bytes([number]) * 500_000)
            written.append(number)
        await call.done_writing()

    call, written = site.plain.stream_stream(PRODUCE)(metadata=to(await stand_in(site, echo))), []
    writer, before = asyncio.create_task(write()), -1
    while before < len(written) or not written:
        before = len(written)
        await asyncio.sleep(0.3)
    assert len(written) < 60
    for number in range(100):
        assert await call.read() == bytes([number]) * 500_000
    assert await call.read() is grpc.aio.EOF
    await writer


@pytest.mark.parametrize("limit", ["CALLS_MAX", "HOPS_MAX"])
async def test_the_relay_is_limited_and_frees_what_callers_leave(site, monkeypatch, limit):
    monkeypatch.setattr(relay, limit, 1)
    monkeypatch.setattr(relay, "IDLE_S", 0)
    call = site.plain.stream_stream(PRODUCE)(metadata=to(site.owner.address))
    await call.write(HELLO)
    await call.read()
    probe = site.tls.unary_unary(PROBE_METHOD)
    assert "too many clients" in (await refusal(probe(b"", metadata=to(site.owner.tls_address)))).message
    call.cancel()
    await eventually(lambda: not site.hops)
    await probe(b"", metadata=to(site.owner.tls_address))


async def test_an_idle_hop_makes_room_for_another_caller(site, monkeypatch):
    """An ingress may open a connection for each call."""
    monkeypatch.setattr(relay, "HOPS_MAX", 2)
    monkeypatch.setattr(relay, "IDLE_S", 60)
    for _ in range(4):
        async with open_channel(site.entry.address) as channel:
            await channel.unary_unary(PROBE_METHOD)(b"", metadata=to(site.owner.address))
    assert len(site.hops) == 2
