"""Which servers are not encrypted yet, and who says so."""

from prometheus_client import CollectorRegistry

from magnetar.broker.health.plaintext import NAMED_MAX, plain_links, plain_metadata_ports, plain_ports
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.model.records import BookieRegistration, BrokerRegistration
from magnetar.metadata.server.server import MetadataServer


def broker(name: str, internal: str = "", plain_metadata: bool = True) -> BrokerRegistration:
    return BrokerRegistration(name, f"{name}:7650", "1", internal_address=internal, plain_metadata=plain_metadata)


def test_each_server_is_named_until_all_of_its_connections_are_encrypted() -> None:
    bookies = [BookieRegistration("k1", "k1:7660", internal_address="k1:7960", plain_metadata=True)]
    assert plain_links([broker("b1"), broker("b2", "b2:7850", False)], bookies) == [
        "other servers reach broker b1 in plain text: set tls_dir and internal_listen on these servers",
        "bookie k1, broker b1: the connection to the metadata store is plain text: use an etcds:// address in the "
        "setting `metadata` of these servers",
    ]
    assert plain_links([broker("b2", "b2:7850", False)], []) == []


def test_plain_ports_are_named_of_servers_that_have_others() -> None:
    only_tls = BookieRegistration("k1", "k1:7960", internal_address="k1:7960")
    [line] = plain_ports([broker("b1"), broker("b2", "b2:7850")], [only_tls])
    assert line.startswith("plain-text ports are still open on broker b2: remove the setting `listen`")
    assert plain_ports([broker("b1")], [only_tls]) == []
    [line] = plain_ports([broker("b1", "b1:7850"), broker("b2", "b2:7850")], [])
    assert line.startswith("plain-text ports are still open on brokers b1, b2: ")


def test_a_cluster_in_one_process_has_no_connections_between_servers() -> None:
    assert plain_links([broker("broker0")], [BookieRegistration("bookie0", "")]) == []


def test_the_line_is_bounded() -> None:
    [line, _] = plain_links([broker(f"b{number}") for number in range(10, 13 + NAMED_MAX)], [])
    assert "and 3 more in plain text" in line


async def test_the_plain_port_of_a_metadata_server_is_named(tmp_path) -> None:
    async with await MetadataServer.open(tmp_path, "127.0.0.1:0", CollectorRegistry()) as server:
        async with await EtcdMetadata.open(f"etcd://{server.address}") as store:
            [notice] = await plain_metadata_ports(store)
        assert f"plain-text port at http://{server.address}," in notice
