"""A broker has several Kafka listeners, and a client stays with the one to which it has connected."""

import asyncio
import ssl

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.node.certificates import new_authority
from magnetar.node.open_ports import open_ports
from magnetar.node.rpc import ListenError
from magnetar.node.settings import BrokerSettings
from magnetar.node.settings_loading import SettingsError, make_settings
from magnetar.node.tls import ServerCertificate
from magnetar.roles.workers import worker_assignments
from testing.certificate_files import write_certificate

TWO = {"kafka_listen": "127.0.0.1:0", "kafka_listeners": "HOST://127.0.0.1:0"}
API_VERSIONS_REQUEST = bytes.fromhex("0000000a 0012 0000 00000001 0000")


def port_of(broker, listener):
    return broker.protocols[0].listeners.ports[listener].number


async def responds(port, authority=None):
    context = authority and ssl.create_default_context(cadata=authority.certificate.decode())
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    except ssl.SSLCertVerificationError:
        return False
    try:
        writer.write(API_VERSIONS_REQUEST)
        return bool(await reader.read(1))
    except ConnectionResetError:
        return False
    finally:
        writer.close()


async def test_a_listener_requires_tls_and_shows_its_own_certificate(cluster, tmp_path):
    private, public = new_authority("test", days=1), new_authority("public", days=1)
    broker = await cluster.start_broker(
        kafka_listen="127.0.0.1:0",
        kafka_listeners="office://127.0.0.1:0, outside://127.0.0.1:0",
        kafka_tls_listeners=f"office,outside={write_certificate(tmp_path / 'public', public, '127.0.0.1')}",
        encrypted=ServerCertificate(write_certificate(tmp_path / "tls", private, "127.0.0.1"), CollectorRegistry()),
        tls_dir="tls",
    )
    accepted = {
        name: [await responds(port_of(broker, name), trusted) for trusted in (None, private, public)]
        for name in ("", "office", "outside")
    }
    assert accepted == {"": [True, True, False], "office": [False, True, False], "outside": [False, False, True]}


async def test_a_certificate_must_name_the_advertised_host(cluster, tmp_path):
    folder = write_certificate(tmp_path / "public", new_authority("public", days=1), "other.test")
    with pytest.raises(ListenError, match=r"does not name the host.*kafka_advertised_listeners"):
        await cluster.start_broker(**TWO, kafka_tls_listeners=f"host={folder}")


@pytest.mark.slow
async def test_brokers_and_coordinators_have_the_addresses_of_the_clients_listener(cluster):
    from confluent_kafka.admin import AdminClient

    def ports_seen(port):
        admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{port}"})
        nodes = [*admin.list_topics(timeout=20).brokers.values(), *admin.describe_cluster().result(20).nodes]
        nodes.append(admin.describe_consumer_groups(["billing"])["billing"].result(20).coordinator)
        return {node.port for node in nodes}

    brokers = [await cluster.start_broker(f"broker{n}", **TWO) for n in range(2)]
    for listener in ("", "host"):
        expected = [port_of(broker, listener) for broker in brokers]
        assert await asyncio.to_thread(ports_seen, expected[1]) == set(expected)


async def test_health_names_a_broker_that_lacks_a_listener(cluster):
    await cluster.start_broker(**TWO)
    other = await cluster.start_broker("other", kafka_listen="127.0.0.1:0")
    async with connect(other.address) as client:
        health = await client.admin.cluster.health()
    (found,) = (line for line in (*health.problems, *health.notices) if "kafka_listeners" in line)
    assert found.startswith("broker other: clients of the Kafka listener host")


async def test_the_limit_for_a_host_covers_all_listeners(cluster):
    broker = await cluster.start_broker(**TWO, kafka_connections_per_host=1)
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(broker, ""))
    writer.write(API_VERSIONS_REQUEST)
    assert await reader.read(1)
    assert not await responds(port_of(broker, "host"))
    writer.close()


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("kafka_listeners=0.0.0.0:19092", "must be NAME://HOST:PORT"),
        ("kafka_listeners=host://:19092", "must be host:port"),
        ("kafka_listeners=a://h:1,A://h:2", "listener a twice"),
        ("kafka_listeners=SSL://h:1", "add ssl to kafka_tls_listeners"),
        ("kafka_listen=", "set kafka_listen"),
        ("kafka_advertised_listeners=hots://h:1", "hots has no port"),
        ("kafka_advertised_listeners=host://0.0.0.0:1", "not every interface"),
        ("kafka_tls_listeners=hots", "hots has no port"),
        ("kafka_tls_listeners=host", "needs a certificate"),
    ],
)
def test_a_mistake_in_the_settings_is_explained(assignment, message):
    with pytest.raises(SettingsError, match=message):
        make_settings(BrokerSettings, "broker", {"id": "b", **TWO}, "test", [assignment])


def test_workers_and_the_check_of_open_ports_know_the_listeners():
    settings = BrokerSettings(
        id="b", kafka_listen="127.0.0.1:0", kafka_listeners="a://0.0.0.0:100", kafka_advertised_listeners="a://h:200"
    )
    assert worker_assignments(settings, 2)[-2:] == [
        "kafka_listeners=a://0.0.0.0:102",
        "kafka_advertised_listeners=a://h:202",
    ]
    assert open_ports(settings, is_enforced=False) == ["0.0.0.0:100"]
