"""The peers and replicated namespaces in the metadata store, and a broker's watched copy of them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata import listing
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.geo_codec import decode_namespace, decode_peer, encode_namespace
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, Compare, KeyValue, MetadataStore, unchanged


def namespace_of(topic: str) -> str:
    return topic.rpartition("/")[0]


@dataclass(frozen=True, slots=True)
class StoredNamespace:
    record: GeoNamespace
    mod_revision: int


class GeoRecords:
    """Reads and changes the records of geo-replication.

    The copies in `peers` and `namespaces` come from a watch, so they may be outdated. A decision that must hold for the
    present uses `read_current`, or compares the record's revision in its transaction.

    Attributes:
        peers: The peers by name.
        namespaces: The records by namespace, including those of disabled namespaces.
        on_namespace: Callbacks that are called with a namespace whose record in `namespaces` has changed.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._instance = ""
        self.peers: dict[str, GeoPeer] = {}
        self.namespaces: dict[str, StoredNamespace] = {}
        self.on_namespace: list[Callable[[str], None]] = []

    async def instance(self) -> str:
        """Returns the instance id of this cluster. Raises MetadataError."""
        self._instance = self._instance or await cluster_instance(self._store, self._keyspace)
        return self._instance

    def of_topic(self, topic: str) -> GeoNamespace | None:
        """Returns the known record of the topic's namespace, or None if the namespace is not replicated."""
        stored = self.namespaces.get(namespace_of(topic)) if self.namespaces else None
        return stored.record if stored is not None and stored.record.is_enabled else None

    async def read_peer(self, name: str) -> GeoPeer | None:
        """Raises MetadataUnavailable."""
        found = await self._store.get(self._keyspace.geo_peer(name))
        return None if found is None else decode_peer(found.value)

    async def read_peers(self) -> list[GeoPeer]:
        """Returns all peers in name order. Raises MetadataUnavailable."""
        return [decode_peer(item.value) async for item in listing.items(self._store, self._keyspace.geo_peers_prefix())]

    async def read_all(self, at_least: int = 0) -> list[StoredNamespace]:
        """Returns the records of all namespaces as of the revision `at_least` or later. Raises MetadataUnavailable."""
        found = listing.items(self._store, self._keyspace.geo_namespaces_prefix(), at_least=at_least)
        return [StoredNamespace(decode_namespace(item.value), item.mod_revision) async for item in found]

    async def read(self, namespace: str) -> StoredNamespace | None:
        """Reads a namespace's record, and updates the known copy. Raises MetadataUnavailable."""
        found = await self._store.get(self._keyspace.geo_namespace(namespace))
        if found is not None:
            self._adopt(found)
        return self.namespaces.get(namespace)

    async def read_current(self, namespace: str) -> StoredNamespace | None:
        """Like `read`, but the result is never stale. Raises RpcError or MetadataUnavailable."""
        for _ in range(CAS_ATTEMPTS):
            stored = await self.read(namespace)
            is_current = await compare_with_present(self._store, self._keyspace, self.is_unchanged(namespace, stored))
            if is_current.succeeded:
                return stored
        raise too_many_changes("namespace", namespace)

    async def confirm_standby(self, topic: str) -> None:
        """Reads the record of the topic's namespace again if the known copy says that this cluster is the standby.

        Call this before refusing a new client. Clients do not retry after NOT_PRIMARY, and they may connect right after
        a switch or failover, before the watch has reported it. Raises RpcError or MetadataUnavailable.
        """
        if (record := self.of_topic(topic)) is not None and not record.is_primary:
            await self.read_current(record.namespace)

    def is_unchanged(self, namespace: str, stored: StoredNamespace | None) -> Compare:
        """Returns a transaction condition that holds only while the namespace has this record, or still has none."""
        return unchanged(self._keyspace.geo_namespace(namespace), 0 if stored is None else stored.mod_revision)

    async def change(self, namespace: str, change: Callable[[GeoNamespace | None], GeoNamespace]) -> StoredNamespace:
        """Applies `change` to a namespace's record and returns the durable result.

        Raises RpcError, MetadataUnavailable, or any exception that `change` raises.
        """
        updater = RecordUpdater(self._store, self._keyspace, "namespace", decode_namespace, encode_namespace, None)
        record, revision = await updater.update(self._keyspace.geo_namespace(namespace), namespace, change)
        assert record is not None
        stored = StoredNamespace(record, revision)
        self._keep(stored)
        return stored

    # --- the watch ---

    def listed(self, found: Sequence[KeyValue]) -> None:
        self.peers = {}
        for item in sorted(found, key=lambda item: not self._is_peer(item.key)):
            self._adopt(item)

    def changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.current is not None:
                self._adopt(change.current)
            elif self._is_peer(change.key):
                self.peers.pop(change.key.rpartition("/")[2], None)

    def _is_peer(self, key: str) -> bool:
        return key.startswith(self._keyspace.geo_peers_prefix())

    def _adopt(self, item: KeyValue) -> None:
        if self._is_peer(item.key):
            peer = decode_peer(item.value)
            self.peers[peer.name] = peer
        elif item.key.startswith(self._keyspace.geo_namespaces_prefix()):
            self._keep(StoredNamespace(decode_namespace(item.value), item.mod_revision))

    def _keep(self, stored: StoredNamespace) -> None:
        """Replaces the known copy unless it is at least as new. The record of a namespace is never deleted."""
        namespace = stored.record.namespace
        known = self.namespaces.get(namespace)
        if known is None or known.mod_revision < stored.mod_revision:
            self.namespaces[namespace] = stored
            for callback in list(self.on_namespace):
                callback(namespace)
