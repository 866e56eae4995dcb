"""The records of tenants, namespaces and the cluster's policy in the metadata store, changed by compare-and-set."""

from collections.abc import Mapping, Sequence

from magnetar.catalog.updates import RecordChange, RecordUpdater
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_policy, encode_policy
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Policy
from magnetar.metadata.store import Change, KeyValue, MetadataStore


class PolicyRecords:
    """Reads and updates namespace and cluster policies. Every call reads the metadata store.

    A namespace is written as `tenant/namespace`, and "" stands for the cluster.

    Attributes:
        known: All policies by namespace, as last seen by a watch that calls `listed` and `changed`.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._updater = RecordUpdater(store, keyspace, "policy", decode_policy, encode_policy, Policy())
        self.known: Mapping[str, Policy] = {}

    async def read(self, namespace: str) -> Policy:
        """Returns the namespace's policy, or an empty policy if there is none. Raises MetadataUnavailable."""
        found = await self._store.get(self._keyspace.policy(namespace))
        return Policy() if found is None else decode_policy(found.value)

    async def over(self, topic: str) -> dict[str, Policy]:
        """Returns the policies of the topic's namespace and of the cluster, by namespace.

        Raises MetadataUnavailable.
        """
        return {namespace: await self.read(namespace) for namespace in (topic.rpartition("/")[0], "")}

    async def all(self) -> dict[str, Policy]:
        """Returns all stored policies by namespace. Raises MetadataUnavailable."""
        prefix = self._keyspace.policies_prefix()
        return self._decoded([item async for item in listing.items(self._store, prefix)])

    def listed(self, found: Sequence[KeyValue]) -> None:
        self.known = self._decoded(found)

    def changed(self, changes: Sequence[Change]) -> None:
        """Applies changes from the watch in order. Several changes may concern the same policy."""
        known = dict(self.known)
        for change in changes:
            known.pop(self._name(change.key), None)
            if change.current is not None:
                known |= self._decoded([change.current])
        self.known = known

    def _decoded(self, found: Sequence[KeyValue]) -> dict[str, Policy]:
        return {self._name(item.key): decode_policy(item.value) for item in found}

    def _name(self, key: str) -> str:
        return "/".join(str(part) for part in self._keyspace.parse(key)[1])

    async def change(self, namespace: str, change: RecordChange[Policy]) -> None:
        """Updates a policy by applying `change` to it. The update is durable on return.

        Raises RpcError, MetadataUnavailable, or any exception raised by `change`.
        """
        await self._updater.update(self._keyspace.policy(namespace), namespace or "cluster", change)


class DeclaredNames:
    """The tenants and namespaces that were created through Pulsar's admin API. Topics need no such record.

    A name is `tenant/namespace`, or `tenant/*` for a tenant. Methods raise MetadataUnavailable or RpcError.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store, self._keyspace = store, keyspace
        self._updater = RecordUpdater(store, keyspace, "namespace", bytes.decode, str.encode, None)

    async def all(self, tenant: str = "") -> dict[str, str]:
        """Returns the settings by name, for one tenant or for all."""
        prefix = self._keyspace.declared_prefix()
        found = listing.items(self._store, self._keyspace.declared_prefix(tenant))
        return {item.key.removeprefix(prefix): item.value.decode() async for item in found}

    async def set(self, name: str, settings: str | None) -> None:
        """Stores the settings, or deletes the record if they are None. The change is durable on return."""
        await self._updater.update(self._keyspace.declared(name), name, lambda _: settings)
