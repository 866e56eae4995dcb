"""Clients of `pulsar_relay_listen` keep their service URL, and the broker relays their connections to the owners."""

import asyncio
import socket
import ssl
from datetime import timedelta

import pytest
import uvloop
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.pulsar.network import login, relay
from magnetar.pulsar.network.splice import End
from magnetar.pulsar.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.certificate_files import write_certificate
from testing.pulsar import RawClient, Refused, address_of
from testing.secured_kafka import ca

__all__ = ["ca"]

PORTS = {"pulsar_listen": "127.0.0.1:0", "pulsar_relay_listen": "127.0.0.1:0"}
DISCONNECTED = (EOFError, ConnectionError)


def with_certificate(folder):
    ports = {"tls_listen": "127.0.0.1:0", "internal_listen": "127.0.0.1:0", "metadata": "etcds://127.0.0.1:1"}
    return {"encrypted": ServerCertificate(folder, CollectorRegistry()), "tls_dir": "tls", **ports}


@pytest.fixture
async def owner(cluster, ca):
    return await cluster.start_broker("owner", **PORTS, **with_certificate(ca.parent / "tls"))


@pytest.fixture
async def broker(cluster, owner, ca, registry):
    return await cluster.start_broker(**PORTS, **with_certificate(ca.parent / "tls"), registry=registry)


@pytest.fixture
async def relayed(broker, ca):
    """`await relayed(target, **hello)` returns a `RawClient` that has logged in at the relay port."""
    clients = []

    async def connected(target, tls=False, **hello):
        context = ssl.create_default_context(cafile=ca) if tls else None
        clients.append(client := await RawClient.open(f"127.0.0.1:{broker.protocols[0].relay_port}", ssl=context))
        await client.hello(proxy_target=target, **hello)
        return client

    yield connected
    for client in clients:
        client.close()


@pytest.fixture
async def access(broker, owner, ca):
    async with connect(broker.address) as client:
        operator = await client.admin.access.tokens.create("operator", expires=timedelta(hours=9))
        await client.admin.access.grant("token:operator", "*/*/*", ["operate"])
        await client.admin.access.grant("token:app", "app-*", ["produce", "consume"])
        await client.admin.access.mode("enforce")
    await eventually(lambda: owner.access.is_enforced)
    async with connect(broker.tls_address, token=operator.secret, ca=ca) as client:
        yield client.admin.access


async def new_token(access):
    token = await access.tokens.create("app", expires=timedelta(hours=1))
    return token, {"method": "token", "credential": token.secret.encode()}


def streams(registry):
    return registry.get_sample_value("magnetar_broker_relayed_streams", {"protocol": "pulsar"})


def callers(broker):
    return [connection.caller for connection in broker.protocols[0]._connections]


async def known(cluster, broker, name, **settings):
    """Starts another broker, and waits until `broker` knows it."""
    other = await cluster.start_broker(name, **PORTS, **settings)
    lookup = broker.api.lookup
    await eventually(lambda: name in [one.owner.broker_id for one in lookup.brokers()])
    return other


async def test_only_clients_of_the_relay_port_keep_their_service_url(broker, owner, raw, relayed, dial, registry):
    assert not (await raw.ask("find_owner", topic="orders")).keeps_service_url
    with pytest.raises(Refused, match="pulsar_relay_listen"):
        await dial(broker, proxy_target=address_of(owner))
    for target, count in ("", 0), (address_of(broker), 0), (f"pulsar://{address_of(owner)}", 1):
        client = await relayed(target)
        assert (await client.ask("find_owner", topic="orders")).keeps_service_url
        assert streams(registry) == len(callers(owner)) == count
    client.close()
    await eventually(lambda: not streams(registry) and not callers(owner))


async def test_only_the_pulsar_ports_of_brokers_are_dialled(owner, relayed):
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.setblocking(False)
        for port in other.getsockname()[1], owner.port, owner.protocols[0].relay_port:
            with pytest.raises(DISCONNECTED):
                await relayed(f"127.0.0.1:{port}")
        with pytest.raises(BlockingIOError):
            other.accept()
    with pytest.raises(Refused, match="proxy is not supported"):
        await relayed(address_of(owner), proxied_principal="token:operator")


async def test_another_broker_at_the_owners_address_neither_serves_nor_relays(cluster, broker, owner, relayed):
    taken = f"127.0.0.1:{owner.protocols[0].relay_port}"
    await known(cluster, broker, "moved", pulsar_advertised_address=taken)
    with pytest.raises(DISCONNECTED):
        await relayed(taken)
    with pytest.raises(DISCONNECTED):
        await relayed("", relayed_to={"cluster_id": "another", "broker_id": broker.settings.id})


async def test_the_hop_verifies_the_owners_certificate(cluster, broker, relayed, tmp_path):
    folder = write_certificate(tmp_path / "foreign", new_authority("foreign", days=1), "127.0.0.1")
    foreign = await known(cluster, broker, "foreign", **with_certificate(folder))
    await relayed(address_of(foreign))
    with pytest.raises(DISCONNECTED):
        await relayed(address_of(foreign), tls=True)


async def test_the_hop_is_encrypted_only_if_the_client_is(cluster, broker, relayed, ca):
    strict = await known(cluster, broker, "strict", **with_certificate(ca.parent / "tls"), pulsar_require_tls=True)
    await relayed(address_of(strict), tls=True)
    with pytest.raises(DISCONNECTED):
        await relayed(address_of(strict))


async def test_the_relay_authenticates_and_the_owner_applies_the_token(owner, relayed, access, registry):
    for hello in {}, {"method": "token", "credential": b"wrong"}:
        with pytest.raises(Refused):
            await relayed(address_of(owner), tls=True, **hello)
    assert not registry.get_sample_value("magnetar_broker_relayed_bytes_total", {"protocol": "pulsar"})
    token, proof = await new_token(access)
    client = await relayed(address_of(owner), tls=True, **proof)
    assert [caller.principal for caller in callers(owner)] == ["token:app"]
    with pytest.raises(Refused) as refused:
        await client.producer("secret")
    assert refused.value.code == ErrorCode.NOT_AUTHORIZED
    await access.tokens.revoke(token.id)
    with pytest.raises(DISCONNECTED):
        await client.receive()


async def test_a_token_from_loopback_does_not_leave_the_host_in_plain_text(owner, relayed, access, monkeypatch):
    _, proof = await new_token(access)
    await relayed(address_of(owner), **proof)
    monkeypatch.setattr(relay, "is_loopback", lambda _host: False)
    with pytest.raises(Refused, match="not relayed in plain text"):
        await relayed(address_of(owner), **proof)


async def test_a_remote_client_does_not_gain_the_trust_in_loopback(owner, relayed, native, monkeypatch):
    _, proof = await new_token(native.admin.access)
    at_relay_and_owner = iter([False, True])
    monkeypatch.setattr(login, "is_loopback", lambda _host: next(at_relay_and_owner))
    await relayed(address_of(owner), **proof)
    assert [caller.principal for caller in callers(owner)] == ["anonymous"]


@pytest.mark.slow
async def test_pulsars_client_uses_tls_and_a_token_and_outlives_an_owner(cluster, broker, owner, access, ca, registry):
    import pulsar

    token, _ = await new_token(access)
    topics = {broker.api.lookup.owner_by_name(f"public/default/app-{n}"): f"app-{n}" for n in range(50)}
    client = pulsar.Client(
        f"pulsar+ssl://127.0.0.1:{broker.protocols[0].relay_port}",
        authentication=pulsar.AuthenticationToken(token.secret),
        tls_trust_certs_file_path=str(ca),
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
    )

    def opened():
        return [(client.create_producer(topic), client.subscribe(topic, "s")) for topic in topics.values()]

    def round_trip(value):
        for producer, consumer in pairs:
            producer.send(value)
            while consumer.receive(30_000).data() != value:
                pass

    try:
        pairs = await asyncio.to_thread(opened)
        await asyncio.to_thread(round_trip, bytes(range(256)) * 4000)
        assert streams(registry) == len(callers(owner)) == 1
        await owner.stop()
        await asyncio.to_thread(round_trip, b"after")
        assert not streams(registry)
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("stalls", [False, True])
def test_a_side_that_does_not_read_stops_the_other(ca, tls, stalls):
    async def pair():
        loop, (near, far) = asyncio.get_running_loop(), socket.socketpair()
        server = ServerCertificate(ca.parent / "tls", CollectorRegistry()).context() if tls else None
        client = {"ssl": ssl.create_default_context(cafile=ca), "server_hostname": "127.0.0.1"} if tls else {}
        (transport, _), (reader, writer) = await asyncio.gather(
            loop.connect_accepted_socket(asyncio.Protocol, near, ssl=server),
            asyncio.open_connection(sock=far, **client),
        )
        return transport, reader, writer

    async def main():
        (left, _, writer), (right, reader, idle) = await pair(), await pair()
        passed, lost, data = [], asyncio.Event(), bytes(range(251)) * 100_000
        End(left, passed.append).join(End(right, passed.append, lost.set, 0.3 if stalls else None))
        writer.write(data)
        await (lost.wait() if stalls else asyncio.sleep(0.3))
        assert sum(passed) < 4 << 20
        if not stalls:
            assert await reader.readexactly(len(data)) == data
            writer.write(b"last")
            writer.close()
            assert await reader.read() == b"last"
        for transport in left, right, writer.transport, idle.transport:
            transport.abort()

    uvloop.run(asyncio.wait_for(main(), 30))
