"""Brokers that use TLS among themselves, beside others that do not yet."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, connect
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.contexts import ClientContext
from magnetar.client._transport.credentials import credentials
from magnetar.client._transport.rpc import GrpcRpc
from magnetar.node import tls
from magnetar.node.certificates import KeyPair, new_authority
from magnetar.node.rpc import RpcError
from magnetar.node.tls import ServerCertificate
from magnetar.placement.broker_links import BrokerLinks
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.roles.schedule_client import OwnBrokerRpc
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import Cluster, eventually
from testing.certificate_files import write_certificate

HERE = "127.0.0.1:0"


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
def certificate(authority: KeyPair, tmp_path: Path) -> ServerCertificate:
    return ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())


async def start(
    cluster: Cluster, name: str, certificate: ServerCertificate, listen: str = "", tls_listen: str = ""
) -> Broker:
    ports = {"listen": listen, "tls_listen": tls_listen, "internal_listen": HERE}
    return await cluster.start_broker(name, encrypted=certificate, tls_dir="tls", **ports)


async def all_see(brokers: list[Broker]) -> None:
    await eventually(lambda: all(len(broker.view.brokers()) == len(brokers) for broker in brokers))


async def test_shards_move_between_brokers_with_and_without_tls(
    cluster: Cluster, certificate: ServerCertificate
) -> None:
    """As in a cluster whose servers get certificates one at a time. Clients use the plain ports, and notice nothing."""
    brokers = [
        await cluster.start_broker("broker0"),
        await start(cluster, "broker1", certificate, listen=HERE),
        await start(cluster, "broker2", certificate, listen=HERE),
    ]
    await all_see(brokers)
    async with connect(brokers[0].address, timeout=20) as client, client.producer("t") as producer:
        shard = (await producer.send(b"0")).shard
        for number, target in enumerate(["broker1", "broker2", "broker0", "broker2"]):
            for broker in {"broker0", "broker1", "broker2"} - {target}:
                await client.admin.brokers.drain(broker)
            new = brokers[int(target[-1])]
            await eventually(lambda new=new: new.served.get(shard) is not None)  # type: ignore[misc]
            assert (await producer.send(b"")).offset == number + 1
            await client.admin.brokers.undrain(target)
            for broker in ("broker0", "broker1", "broker2"):
                await client.admin.brokers.undrain(broker)
        notices = (await client.admin.cluster.health()).notices
        assert any("other servers reach broker broker0 in plain text" in notice for notice in notices)
    calls = [broker.ports.links for broker in brokers]
    assert calls[1].route(brokers[2].address) == brokers[2].ports.internal_address
    assert calls[1].route(brokers[0].address) == brokers[0].address
    assert calls[0].route(brokers[1].address) == brokers[1].address


@pytest.mark.slow
async def test_brokers_without_a_plain_port_serve_clients_and_publish_what_is_due(
    cluster: Cluster, certificate: ServerCertificate, tmp_path: Path
) -> None:
    brokers = [await start(cluster, name, certificate, tls_listen=HERE) for name in ("broker0", "broker1")]
    await all_see(brokers)
    ca = tmp_path / "tls/ca.crt"
    async with connect(brokers[0].tls_address, ca=ca, timeout=20) as client:
        await client.admin.topics.create("t", shards=4)
        async with client.producer("t") as producer:
            for number in range(8):
                later = timedelta(seconds=1) if number % 2 else None
                await producer.send(b"%d" % number, key=str(number), deliver_after=later)
        cluster.ahead_us += 2_000_000
        async with client.stream_consumer("t", subscription="s", start=EARLIEST) as consumer:
            received = {(await consumer.receive()).payload for _ in range(8)}
    assert len(received) == 8
    assert all(len(broker.served) for broker in brokers)


async def test_a_port_that_changes_meanwhile_is_no_fault_of_a_scheduled_message(
    cluster: Cluster, certificate: ServerCertificate
) -> None:
    """It connects in plain text, and finds TLS: later it may succeed."""
    broker = await start(cluster, "broker0", certificate)
    links = BrokerLinks(broker.view, broker.ports, None)
    links.here = broker.ports.internal_address
    rpc = OwnBrokerRpc(links)
    with pytest.raises(BrokerError, match="this port expects TLS") as refused:
        await rpc.call(links.here, "/magnetar.v1.BrokerService/Resolve", b"", 20)
    assert not refused.value.no_broker
    await rpc.close()


async def test_the_internal_port_is_for_certificates_alone(
    cluster: Cluster, certificate: ServerCertificate, tmp_path: Path
) -> None:
    broker = await start(cluster, "broker0", certificate)
    with pytest.raises(Exception, match="certificate"):
        async with connect(broker.address, ca=tmp_path / "tls/ca.crt", timeout=20) as client:
            await client.admin.topics.list()


async def test_health_names_the_bookie_whose_certificate_ends_soon(
    cluster: Cluster, authority: KeyPair, tmp_path: Path
) -> None:
    folder = write_certificate(tmp_path / "ending", authority, "127.0.0.1", days=0, role="bookie")
    await cluster.start_bookie("ending", certificate=ServerCertificate(folder, CollectorRegistry()))
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=20) as client:
        notices = (await client.admin.cluster.health()).notices
    assert any(notice.startswith("bookie ending: the certificate expires") for notice in notices), notices


async def test_the_authority_is_replaced_while_servers_run(
    cluster: Cluster, authority: KeyPair, tmp_path: Path
) -> None:
    """First both authorities count, then each server gets a new certificate, then only the new one counts."""
    newer = new_authority("newer", days=1)
    folders = [write_certificate(tmp_path / name, authority, "127.0.0.1") for name in ("broker0", "broker1")]
    certificates = [ServerCertificate(folder, CollectorRegistry()) for folder in folders]
    brokers = [await start(cluster, f"broker{n}", one, listen=HERE) for n, one in enumerate(certificates)]
    await all_see(brokers)

    async def reach_each_other() -> bool:
        """Each broker asks the other one for a report."""
        notices: list[str] = []
        for broker in brokers:
            async with connect(broker.address, timeout=20) as client:
                notices += (await client.admin.cluster.health()).notices
        return not any("did not report" in notice for notice in notices)

    async def replace(issuer: KeyPair, *trusted: KeyPair) -> None:
        for folder, certificate in zip(folders, certificates, strict=True):
            write_certificate(folder, issuer, "127.0.0.1")
            (folder / "ca.crt").write_bytes(b"".join(one.certificate for one in trusted))
            certificate.reload()
            assert await reach_each_other()

    await replace(authority, authority, newer)
    await replace(newer, authority, newer)
    await replace(newer, newer)
    write_certificate(folders[0], authority, "127.0.0.1")
    certificates[0].reload()
    assert not await reach_each_other()


async def test_a_broker_that_was_away_is_reached_by_tls_when_it_is_back(
    cluster: Cluster, certificate: ServerCertificate
) -> None:
    """Which port a broker has at an address is unknown while none is registered there."""
    one, other = await start(cluster, "broker0", certificate), await start(cluster, "broker1", certificate)
    address = other.ports.internal_address
    cluster.brokers.remove(other)
    await other.stop()
    await eventually(lambda: one.view.at(address) is None)
    peers = Peers(one.ports.links.connect, one.ports.links.route)

    async def ask() -> None:
        await peers.call(address, f"{ADMIN_SERVICE}ReportLoads", pb.ReportLoadsRequest(), pb.ReportLoadsResponse)

    with pytest.raises(RpcError):
        await ask()
    ports = {"listen": "", "internal_listen": address}
    await all_see([one, await cluster.start_broker("broker1", encrypted=certificate, tls_dir="tls", **ports)])
    async with asyncio.timeout(10):  # A channel waits a moment before it tries again.
        while True:
            try:
                await ask()
                break
            except RpcError:
                await asyncio.sleep(0.1)
    await peers.close()


async def test_a_connected_operator_is_refused_after_expiry_until_its_files_are_renewed(
    cluster: Cluster,
    certificate: ServerCertificate,
    authority: KeyPair,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broker = await start(cluster, "broker0", certificate)
    folder = write_certificate(tmp_path / "ann", authority, days=1, role="operator/ann")
    rpc = GrpcRpc(credentials(None, None, None, folder, ClientContext()))
    request = broker.ports.internal_address, ADMIN_SERVICE + "ListTopics", b"", 60
    try:
        await rpc.call(*request)
        monkeypatch.setattr(tls, "_now", lambda: datetime.now(UTC) + timedelta(days=2))
        (folder / "tls.key").write_text("half written")
        with pytest.raises(BrokerError, match="has expired"):
            await rpc.call(*request)
        write_certificate(folder, authority, role="operator/ann")
        await rpc.call(*request)
    finally:
        await rpc.close()
