"""Reports the connections and ports that are still unencrypted in a cluster that uses TLS, with remedies."""

from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from typing import Protocol, runtime_checkable

from magnetar.metadata import listing
from magnetar.metadata.cluster.barrier import backend_of
from magnetar.metadata.model.access_records import PortRisk
from magnetar.metadata.model.codec import decode_bookie, decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration, BrokerRegistration
from magnetar.metadata.store import MetadataError, MetadataStore

NAMED_MAX = 20
"""Maximum number of servers named in one notice."""


async def read_plain_links(store: MetadataStore, keyspace: Keyspace) -> list[str]:
    """Returns the result of `plain_links` for all registered servers. Raises MetadataUnavailable."""
    brokers = [decode_broker(item.value) async for item in listing.items(store, keyspace.brokers_prefix())]
    bookies = [decode_bookie(item.value) async for item in listing.items(store, keyspace.bookies_prefix())]
    return plain_links(brokers, bookies)


def plain_links(brokers: Collection[BrokerRegistration], bookies: Collection[BookieRegistration]) -> list[str]:
    """Returns at most one notice per remedy. Returns none if everything is encrypted or the cluster is one process."""
    servers: dict[str, BrokerRegistration | BookieRegistration] = {
        f"broker {broker.broker_id}": broker for broker in brokers
    }
    servers |= {f"bookie {bookie.bookie_id}": bookie for bookie in bookies if bookie.address}
    if len(servers) == len(brokers) == 1:
        return []
    without_port = sorted(name for name, server in servers.items() if not server.internal_address)
    plain_metadata = sorted(name for name, server in servers.items() if server.plain_metadata)
    found = []
    if without_port:
        found.append(
            f"other servers reach {_named(without_port)} in plain text: set tls_dir and internal_listen on these "
            "servers"
        )
    if plain_metadata:
        found.append(
            f"{_named(plain_metadata)}: the connection to the metadata store is plain text: use an etcds:// address "
            "in the setting `metadata` of these servers"
        )
    return found


@runtime_checkable
class RemoteStore(Protocol):
    """A metadata store that listens on ports of its own."""

    async def advertised_urls(self) -> list[str]: ...

    async def is_open_metadata_server(self) -> bool: ...


async def plain_metadata_ports(store: MetadataStore) -> list[str]:
    """Returns at most one notice, naming the plaintext ports that the metadata store advertises."""
    store = backend_of(store)
    try:
        urls = await store.advertised_urls() if isinstance(store, RemoteStore) else []
    except MetadataError as error:
        return [f"could not check whether the metadata store has a plain-text port (cause=`{error}`)"]
    plain = ", ".join(url for url in urls if url.startswith("http://"))
    remedy = "remove listen from the metadata server's settings, or the http:// client URL from etcd's"
    return (
        [f"the metadata store has a plain-text port at {plain}, which exposes all metadata: {remedy}"] if plain else []
    )


async def open_servers(
    store: MetadataStore, keyspace: Keyspace, *, is_enforced: bool, gateways: Sequence[str] = ()
) -> str:
    """Names the running servers that have an open port (`node/open_ports.py`), or returns "". Raises MetadataError."""
    risks = {PortRisk.OPEN} if is_enforced else {PortRisk.OPEN, PortRisk.OPEN_UNLESS_ENFORCED}
    brokers = [decode_broker(item.value) async for item in listing.items(store, keyspace.brokers_prefix())]
    bookies = [decode_bookie(item.value) async for item in listing.items(store, keyspace.bookies_prefix())]
    found = [f"broker {one.broker_id}" for one in brokers if one.port_risk in risks]
    found += [f"bookie {one.bookie_id}" for one in bookies if one.port_risk in risks]
    if isinstance(backend := backend_of(store), RemoteStore) and await backend.is_open_metadata_server():
        found.insert(0, "the metadata server")
    return _named([*found, *gateways])


def plain_ports(brokers: Iterable[BrokerRegistration], bookies: Iterable[BookieRegistration]) -> list[str]:
    """Returns at most one notice, naming the servers that have a TLS port and still have a plaintext port."""
    servers: list[tuple[str, BrokerRegistration | BookieRegistration]]
    servers = [(f"broker {broker.broker_id}", broker) for broker in brokers]
    servers += [(f"bookie {bookie.bookie_id}", bookie) for bookie in bookies]
    found = sorted(name for name, one in servers if one.internal_address not in ("", one.address))
    remedy = "remove the setting `listen` from these servers when all clients use TLS"
    return [f"plain-text ports are still open on {_named(found)}: {remedy}"] if found else []


def _named(servers: Sequence[str]) -> str:
    more = f" and {len(servers) - NAMED_MAX} more" if len(servers) > NAMED_MAX else ""
    groups = [list(group) for _, group in groupby(servers[:NAMED_MAX], lambda server: server.partition(" ")[0])]
    return ", ".join(map(_with_one_role, groups)) + more


def _with_one_role(servers: Sequence[str]) -> str:
    """Formats "bookie a" and "bookie b" as "bookies a, b"."""
    if len(servers) == 1:
        return servers[0]
    return f"{servers[0].partition(' ')[0]}s " + ", ".join(server.partition(" ")[2] for server in servers)
