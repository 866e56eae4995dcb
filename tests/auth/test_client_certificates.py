"""Clients of all protocols log in with certificates, which never make them anyone else."""

import asyncio
import socket
import ssl
import subprocess
from contextlib import suppress

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import EARLIEST, InvalidArgument, MagnetarError, NotAuthorized, connect
from magnetar.node.authorization import TokenProblem
from magnetar.node.certificates import new_authority
from magnetar.node.client_certificates import holder_of
from magnetar.node.settings import BrokerSettings
from magnetar.node.tls import ServerCertificate, TlsError
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.roles.certificates import create_authority
from testing.broker_fixtures import cluster
from testing.certificate_files import write_certificate
from testing.client_certificates import by_openssl, certified, issued
from testing.kafka_acls import group_requests, topic_requests, transaction_requests
from testing.pulsar import RawClient, Refused, address_of
from testing.shared_broker import ANY_PORT, shared

__all__ = ["certified", "cluster", "shared"]

pytestmark = pytest.mark.process

DAY_US = 86_400_000_000


def native(world, folder, address="", **options):
    return connect(address or world.broker.ports.certificate_address, ca=world.ca, certificate=folder, **options)


def trusting(world, folder):
    context = ssl.create_default_context(cafile=world.ca)
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    return context


async def raw_pulsar(world, folder, address="", **hello):
    client = await RawClient.open(address or world.pulsar_address, ssl=trusting(world, folder))
    world.callback(client.close)
    await client.hello(**{"method": "tls"} | hello)
    return client


async def until_closed(client):
    with suppress(EOFError, OSError):
        while True:
            await client.receive()


IS_CA = "basicConstraints=critical,CA:TRUE"


async def test_a_native_client_follows_redirects_and_is_locked_out_by_a_revocation(certified):
    other = await certified.add_broker("broker1", **certified.settings)
    await certified.admin.topics.create("app-1", shards=8)
    async with native(certified, certified.app) as client, client.producer("app-1") as producer:
        assert (await client.admin.access.whoami()).principal == "cert:app"
        await producer.send_many([b"v"] * 100, keys=[str(n) for n in range(100)])
        assert min(len(other.served), len(certified.broker.served)) > 0
        with pytest.raises(NotAuthorized):
            await client.admin.topics.describe("secret")
        async with client.queue_consumer("app-1", subscription="s", start=EARLIEST) as queue:
            await queue.receive(timeout=30)
            await certified.admin.access.revoke("cert:app")
            with pytest.raises(NotAuthorized):
                async for _ in queue:
                    pass
    serial = subprocess.check_output(["openssl", "x509", "-serial", "-noout", "-in", certified.app / "tls.crt"])  # noqa: ASYNC221
    assert certified.audited(principal="cert:app")[0]["certificate_serial"] == serial.decode().strip().partition("=")[2]


async def test_confluent_kafka_uses_a_certificate_or_a_token_on_the_same_port(certified):
    from confluent_kafka import Producer

    token, errors = await certified.token("other"), {}
    await certified.admin.access.grant("token:other", "secret", "produce")
    tls = {
        "bootstrap.servers": certified.kafka_address,
        "security.protocol": "SSL",
        "ssl.ca.location": str(certified.ca),
    }
    own = {"ssl.certificate.location": f"{certified.app}/tls.crt", "ssl.key.location": f"{certified.app}/tls.key"}
    sasl = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "-", "sasl.password": token}

    def allowed(settings):
        producer = Producer(tls | settings)
        for topic in ("app-1", "secret"):
            producer.produce(topic, b"v", on_delivery=lambda error, one: errors.update({one.topic(): error}))
        assert producer.flush(60) == 0
        return [topic for topic, error in errors.items() if error is None]

    found = [await asyncio.to_thread(allowed, settings) for settings in (own, sasl, own | sasl)]
    assert found == [["app-1"], ["secret"], ["secret"]]


async def test_pulsars_client_logs_in_with_a_certificate(certified):
    import pulsar

    def round_trip():
        client = pulsar.Client(
            f"pulsar+ssl://{certified.pulsar_address}",
            authentication=pulsar.AuthenticationTLS(f"{certified.app}/tls.crt", f"{certified.app}/tls.key"),
            tls_trust_certs_file_path=str(certified.ca),
            logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
        )
        try:
            consumer = client.subscribe("app-1", "s")
            client.create_producer("app-1").send(b"hello")
            with pytest.raises(pulsar.AuthorizationError):
                client.create_producer("secret")
            return consumer.receive(30_000).data()
        finally:
            client.close()

    assert await asyncio.to_thread(round_trip) == b"hello"


@pytest.mark.parametrize("name", ["root", "token:root", "operator:ann", "broker"])
async def test_a_certificate_that_claims_another_identity_gains_nothing(certified, tmp_path, name):
    other = await certified.add_broker("broker1", internal_listen=ANY_PORT, **certified.settings)
    uri = "spiffe://test/" + ("broker" if name == "broker" else "operator/ann")
    folder = by_openssl(tmp_path / "own", f"/CN={name}", f"subjectAltName=URI:{uri}", issuer=tmp_path / "clients")
    async with native(certified, folder) as client:
        identity = await client.admin.access.whoami()
        assert (identity.principal, identity.grants) == (f"cert:{name}", ())
        with pytest.raises(NotAuthorized, match="cannot operate"):
            await client.admin.access.tokens.list()
    with pytest.raises(Refused):
        await (await raw_pulsar(certified, folder)).producer("secret")
    with pytest.raises(MagnetarError, match="does not accept the client's certificate"):
        async with native(certified, folder, other.ports.internal_address) as client:
            await client.admin.access.whoami()


async def test_the_clusters_own_certificates_are_no_login_and_no_certificate_can_operate(certified, tmp_path):
    operator = write_certificate(tmp_path / "operator", certified.authority, role="operator/app")
    with pytest.raises(MagnetarError, match="does not accept the client's certificate"):
        async with native(certified, operator) as client:
            await client.admin.access.whoami()
    with pytest.raises((EOFError, OSError)):
        await raw_pulsar(certified, operator)
    with pytest.raises(InvalidArgument, match="cannot operate"):
        await certified.admin.access.grant("cert:app", "*/*/*", "operate")


async def test_without_the_setting_a_certificate_is_no_login(shared, tmp_path):
    create_authority(tmp_path / "clients", "clients", 1)
    await shared.admin.access.grant("cert:app", "app-*", "produce")
    with pytest.raises(Refused, match="requires a token"):
        await raw_pulsar(shared, issued(tmp_path / "clients", "app"))


async def test_clients_with_certificates_are_not_relayed(certified):
    other = await certified.add_broker("broker1", pulsar_relay_listen=ANY_PORT, **certified.settings)
    relay = f"127.0.0.1:{other.protocols[1].relay_port}"
    with pytest.raises(Refused, match="cannot be relayed") as refused:
        await raw_pulsar(certified, certified.app, relay, proxy_target=certified.pulsar_address)
    assert refused.value.code == ErrorCode.NOT_AUTHENTICATED
    await raw_pulsar(certified, certified.app, relay, proxy_target=address_of(other))
    async with native(certified, certified.app, other.ports.certificate_address) as client:
        assert not await client.admin.access._brokers().bootstrap_for(certified.broker.ports.certificate_address)
    async with connect(other.tls_address, ca=certified.ca, token=await certified.token("root")) as client:
        assert await client.admin.access._brokers().bootstrap_for(certified.broker.tls_address)


async def test_at_expiry_connections_end_and_a_renewed_native_client_continues(certified, cluster, tmp_path):
    pulsar = await raw_pulsar(certified, certified.app)
    async with native(certified, certified.app) as client, client.producer("app-1") as producer:
        await producer.send(b"before")
        cluster.ahead_us += 2 * DAY_US
        await until_closed(pulsar)
        issued(tmp_path / "clients", "app", days=5)
        await producer.send(b"after")
    expired = [one for one in certified.audited(principal="cert:app") if "has expired" in one["reason"]]
    assert {one["method"] for one in expired} >= {"Pulsar", "Produce"}


async def test_the_cluster_check_finds_an_unreachable_port_for_certificates(certified):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        wrong = f"127.0.0.1:{closed.getsockname()[1]}"
        await certified.add_broker("broker1", **certified.settings, certificate_advertised_address=wrong)
        ports = {port.address: port for port in (await certified.admin.cluster.check_ports()).ports}
    assert ports[certified.broker.ports.certificate_address].reached_from == ("this client",)
    assert list(ports[wrong].failures) == ["this client"]


async def test_removing_a_ca_ends_its_connections_and_others_may_use_an_intermediate_ca(certified, tmp_path):
    root = by_openssl(tmp_path / "root", "/CN=company", IS_CA)
    team = by_openssl(tmp_path / "team", "/CN=team", IS_CA, issuer=root)
    new, file = by_openssl(tmp_path / "new", "/O=shop/CN=app", issuer=team), tmp_path / "clients/ca.crt"
    (new / "tls.crt").write_text((new / "ca.crt").read_text() + (team / "ca.crt").read_text())
    pulsar = await raw_pulsar(certified, certified.app)
    async with native(certified, certified.app, timeout=3) as old, old.producer("app-1") as producer:
        await producer.send(b"before")
        for trusted in (root, team):
            file.write_text((trusted / "ca.crt").read_text())
            certified.certificate.reload()
            await (await raw_pulsar(certified, new)).producer("app-1")
            async with native(certified, new) as client:
                assert (await client.admin.access.whoami()).principal == "cert:app"
        await until_closed(pulsar)
        with pytest.raises(MagnetarError):
            await producer.send(b"after")


def test_the_ca_for_clients_must_be_independent_of_the_clusters(tmp_path):
    root = by_openssl(tmp_path / "root", "/CN=company", IS_CA)
    own, sibling = (by_openssl(tmp_path / name, f"/CN={name}", IS_CA, issuer=root) for name in ("own", "sibling"))
    below = by_openssl(tmp_path / "below", "/CN=below", IS_CA, issuer=own)
    server = by_openssl(tmp_path / "server", "/CN=broker", "subjectAltName=DNS:localhost", issuer=own)
    (server / "tls.key").chmod(0o600)
    (server / "ca.crt").write_text((own / "ca.crt").read_text())
    for related in (own, below, root):
        with pytest.raises(TlsError, match="independent"):
            ServerCertificate(server, CollectorRegistry()).trust_clients(related / "ca.crt")
    certificate = ServerCertificate(server, CollectorRegistry())
    certificate.trust_clients(sibling / "ca.crt")
    for text, problem in (((own / "ca.crt").read_text(), "independent"), ("", "PEM")):
        (sibling / "ca.crt").write_text(text)
        certificate.reload()
        assert problem in certificate.notices()[-1]


def test_a_certificate_must_name_one_client(tmp_path):
    def principal(folder, *arguments):
        return holder_of((by_openssl(tmp_path / folder, *arguments) / "tls.crt").read_bytes()).principal

    assert principal("a", "/O=shop", "subjectAltName=URI:spiffe://shop/billing,DNS:a") == "cert:spiffe://shop/billing"
    assert principal("b", "/O=shop", "subjectAltName=DNS:billing.example") == "cert:billing.example"
    assert principal("c", "/DC=corp/CN=Users/CN=Ann") == "cert:Ann"
    with pytest.raises(TokenProblem, match="does not name one client"):
        principal("d", "/O=shop")


@pytest.mark.parametrize(("subject", "reason"), [("/CN=new", "cert:new"), ("/O=shop", "does not name one client")])
async def test_a_certificate_that_allows_nothing_is_denied_in_each_protocol(certified, tmp_path, subject, reason):
    from confluent_kafka import Producer

    folder, errors = by_openssl(tmp_path / "own", subject, issuer=tmp_path / "clients"), []
    tls = {"security.protocol": "SSL", "ssl.ca.location": str(certified.ca)}
    own = {"ssl.certificate.location": f"{folder}/tls.crt", "ssl.key.location": f"{folder}/tls.key"}
    producer = Producer({"bootstrap.servers": certified.kafka_address} | tls | own)
    producer.produce("app-1", b"v", on_delivery=lambda error, _: errors.append(error.name()))
    await asyncio.to_thread(producer.flush, 30)
    assert errors == ["TOPIC_AUTHORIZATION_FAILED"]
    with pytest.raises(Refused, match=reason) as refused:
        await (await raw_pulsar(certified, folder)).producer("app-1")
    assert refused.value.code == ErrorCode.NOT_AUTHORIZED
    for method in ("Kafka", "Pulsar"):
        assert any(reason in entry["reason"] for entry in certified.audited(method=method))


async def test_a_token_without_a_grant_is_denied_each_kafka_request(shared):
    kafka = await shared.kafka(await shared.token("new"))
    assert await kafka.allowed(topic_requests("t") | group_requests("g", "t")) == set()
    assert await kafka.allowed(transaction_requests("x", "g", "t")) == set()


@pytest.mark.parametrize("key", [["ed25519"], ["ec", "-pkeyopt", "ec_paramgen_curve:P-521"]])
async def test_the_client_names_a_type_of_key_that_grpc_does_not_accept(certified, tmp_path, key):
    folder = by_openssl(tmp_path / "own", "/CN=app", issuer=tmp_path / "clients", key=key)
    await (await raw_pulsar(certified, folder)).producer("app-1")
    with pytest.raises(MagnetarError, match="does not accept this type of key"):
        async with native(certified, folder) as client:
            await client.admin.access.whoami()


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"client_ca_file": "ca.crt"}, "set tls_dir"),
        ({"certificate_listen": ANY_PORT, "tls_dir": "tls"}, "set client_ca_file"),
        (
            {"certificate_listen": "0.0.0.0:1", "tls_dir": "tls", "client_ca_file": "c"},
            "certificate_advertised_address",
        ),
        ({"jwt_groups_claim": "groups"}, "set jwt_issuer"),
    ],
)
def test_incomplete_settings_are_refused(settings, remedy):
    with pytest.raises(ValueError, match=remedy):
        BrokerSettings(id="b", **settings)


async def test_a_kafka_listener_with_its_own_certificate_accepts_certificates_too(certified, tmp_path):
    from confluent_kafka.admin import AdminClient

    public = write_certificate(tmp_path / "public", new_authority("public", days=1), "127.0.0.1")
    listener = {"kafka_listeners": f"outside://{ANY_PORT}", "kafka_tls_listeners": f"outside={public}"}
    other = await certified.add_broker("broker1", client_ca_file=certified.settings["client_ca_file"], **listener)
    await certified.admin.topics.create("app-1", partitions=1)
    tls = {"security.protocol": "SSL", "ssl.ca.location": f"{public}/ca.crt"}
    own = {"ssl.certificate.location": f"{certified.app}/tls.crt", "ssl.key.location": f"{certified.app}/tls.key"}
    admin = AdminClient({"bootstrap.servers": other.protocols[0].listeners.addresses["outside"]} | tls | own)
    assert list((await asyncio.to_thread(admin.list_topics, timeout=30)).topics) == ["app-1"]
    assert any("broker1: clients with a certificate" in one for one in (await certified.admin.cluster.health()).notices)
