"""Clients with TLS meet a cluster of several brokers; clients and servers that do not fit together say why."""

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, InvalidArgument, connect
from magnetar.node.certificates import KeyPair, new_authority
from magnetar.node.telemetry import HttpServer
from magnetar.node.tls import ServerCertificate
from testing.broker_world import Cluster, eventually
from testing.certificate_files import write_certificate

QUICK_S = 2.0
"""A permanent error comes within this time."""


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
def ca(authority: KeyPair, tmp_path: Path) -> Path:
    file = tmp_path / "ca.crt"
    file.write_bytes(authority.certificate)
    return file


@pytest.fixture
def certificate(authority: KeyPair, tmp_path: Path) -> ServerCertificate:
    return ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())


@pytest.fixture
async def brokers(cluster: Cluster, certificate: ServerCertificate) -> list[Broker]:
    brokers = [
        await cluster.start_broker(f"broker{number}", encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0")
        for number in range(2)
    ]
    await eventually(lambda: all(len(broker.view.brokers()) == 2 for broker in brokers))
    return brokers


async def problem(client: Client) -> str:
    """Of a call that cannot succeed, and does not use up the client's 30 s."""
    begin = time.monotonic()
    async with client:
        with pytest.raises(InvalidArgument) as refused:
            await client.admin.topics.list()
    assert time.monotonic() < begin + QUICK_S
    return str(refused.value)


async def test_redirects_lead_from_one_encrypted_port_to_another(brokers: list[Broker], ca: Path) -> None:
    """To a plain port no client with TLS could connect."""
    async with connect(brokers[0].tls_address, ca=ca, timeout=20) as client:
        topic = await client.admin.topics.create("t", shards=4)
        async with client.producer("t") as producer:
            sent = await producer.send_many([b"%d" % number for number in range(40)], keys=[str(n) for n in range(40)])
        assert {id.shard for id in sent} == {shard.shard for shard in topic.shards}
        async with client.stream_consumer("t", subscription="s", start=EARLIEST) as consumer:
            received = {(await consumer.receive()).payload for _ in sent}
        assert len(received) == 40
    assert all(len(broker.served) for broker in brokers)


async def test_a_shard_that_moves_takes_its_encrypted_clients_along(brokers: list[Broker], ca: Path) -> None:
    async with connect(brokers[0].tls_address, ca=ca, timeout=20) as client, client.producer("t") as producer:
        first = await producer.send(b"1")
        old, new = sorted(brokers, key=lambda broker: broker.served.get(first.shard) is None)
        await client.admin.brokers.drain(old.settings.id)
        await eventually(lambda: new.served.get(first.shard) is not None)
        assert (await producer.send(b"2")).offset == first.offset + 1


async def test_the_authorities_of_the_system_count_without_a_file(
    brokers: list[Broker], ca: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    async with connect(brokers[0].tls_address, tls=True) as client:
        assert await client.admin.topics.list() == []


async def test_a_plain_client_is_told_that_the_port_expects_tls(brokers: list[Broker]) -> None:
    assert "this port expects TLS: name the ca.crt" in await problem(connect(brokers[0].tls_address))


async def test_a_client_with_tls_is_told_that_the_port_is_plain(brokers: list[Broker], ca: Path) -> None:
    assert "this port speaks plain text" in await problem(connect(brokers[0].address, ca=ca))


async def test_the_port_for_metrics_is_no_port_for_clients_also_with_tls(
    certificate: ServerCertificate, ca: Path
) -> None:
    http = HttpServer(CollectorRegistry(), list, certificate.context)
    port = http.start("127.0.0.1:0")
    assert "speaks another protocol instead of gRPC" in await problem(connect(f"127.0.0.1:{port}", ca=ca))
    await http.stop()


async def test_the_certificate_of_another_authority_is_refused(brokers: list[Broker], tmp_path: Path) -> None:
    other = tmp_path / "other.crt"
    other.write_bytes(new_authority("other", days=1).certificate)
    assert "not from an authority that this client trusts" in await problem(connect(brokers[0].tls_address, ca=other))


async def test_a_certificate_for_another_host_is_refused_with_both_names(brokers: list[Broker], ca: Path) -> None:
    port = brokers[0].tls_address.rpartition(":")[2]
    message = await problem(connect(f"localhost:{port}", ca=ca))
    assert "for other hosts" in message
    assert f"address=`localhost:{port}` names=`127.0.0.1`" in message


async def test_new_connections_get_a_new_certificate_and_open_ones_go_on(
    brokers: list[Broker], certificate: ServerCertificate, authority: KeyPair, tmp_path: Path, ca: Path
) -> None:
    async with connect(brokers[0].tls_address, ca=ca) as client, client.producer("t") as producer:
        await producer.send(b"1")
        write_certificate(tmp_path / "tls", authority, "other.example")
        certificate.reload()
        await producer.send(b"2")
        assert "names=`other.example`" in await problem(connect(brokers[0].tls_address, ca=ca))


async def test_health_names_the_broker_whose_certificate_ends_soon(
    brokers: list[Broker], ca: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(brokers[0].tls_address, ca=ca) as client:
        assert not [notice for notice in (await client.admin.cluster.health()).notices if "certificate" in notice]
        monkeypatch.setattr("magnetar.node.tls._now", lambda: datetime.now(UTC) + timedelta(days=340))
        notices = (await client.admin.cluster.health()).notices
    assert [notice.partition(" expires")[0] for notice in notices if "certificate" in notice] == [
        "brokers broker0, broker1: the certificate",
    ]


@pytest.mark.parametrize(
    ("content", "words"),
    [(None, "cannot read the CA's certificate: no such file"), (b"", "not a certificate in PEM format"),
     (b"-----BEGIN PRIVATE KEY-----\n", "not a certificate in PEM format")],
)  # fmt: skip
def test_a_file_that_is_no_certificate_is_refused_before_anything_is_tried(
    tmp_path: Path, content: bytes | None, words: str
) -> None:
    file = tmp_path / "ca.crt"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(InvalidArgument, match=words):
        connect("localhost", ca=file)
