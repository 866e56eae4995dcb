"""The limit policies in the metadata store, and a broker's watched copy of them."""

from collections.abc import Callable, Mapping, Sequence
from urllib.parse import quote, unquote

from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata import listing
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.limits import NAMESPACE, PRINCIPAL, LimitPolicy, Scope, decode_limits, encode_limits
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.node.authorization import Caller, PortKind


def scopes_of(caller: Caller, topic: str) -> tuple[Scope, ...]:
    """Returns the scopes whose limits apply when the caller uses the topic.

    A caller that authenticates with a certificate is subject only to the namespace's limits.
    """
    namespace = Scope(NAMESPACE, topic.rpartition("/")[0])
    return (namespace,) if caller.port is PortKind.SERVERS else (namespace, Scope(PRINCIPAL, caller.principal))


def effective_limits(policies: Mapping[Scope, LimitPolicy], scope: Scope) -> LimitPolicy:
    """Returns the limits that the scope sets or inherits."""
    return {**policies.get(scope.parent, {}), **policies.get(scope, {})}


def key_part(name: str) -> str:
    """Encodes the name of a namespace or a principal for use in a metadata key."""
    return quote(name, safe=":@*")


class LimitRecords:
    """Reads and updates limit policies.

    Attributes:
        known: All policies, as last seen by a watch that calls `listed` and `changed`.
        on_change: Called when `known` has changed.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self.known: Mapping[Scope, LimitPolicy] = {}
        self.on_change: Callable[[], None] = lambda: None

    def key(self, scope: Scope) -> str:
        return self._keyspace.limits(scope.kind, key_part(scope.name))

    async def read(self, scope: Scope) -> LimitPolicy:
        """Returns the limits that the scope itself sets. Raises MetadataUnavailable."""
        found = await self._store.get(self.key(scope))
        return {} if found is None else decode_limits(found.value)

    async def all(self) -> dict[Scope, LimitPolicy]:
        """Returns all stored policies. Raises MetadataUnavailable."""
        return self._decoded([item async for item in listing.items(self._store, self._keyspace.limits_prefix())])

    async def change(self, scope: Scope, change: Callable[[LimitPolicy], LimitPolicy]) -> LimitPolicy:
        """Applies `change` to a policy and returns the durable result. Raises RpcError or MetadataUnavailable."""
        empty: LimitPolicy = {}
        updater = RecordUpdater(self._store, self._keyspace, scope.kind, decode_limits, encode_limits, empty)
        policy, _ = await updater.update(self.key(scope), scope.name, change)
        return policy

    def listed(self, found: Sequence[KeyValue]) -> None:
        self._adopt(self._decoded(found))

    def changed(self, changes: Sequence[Change]) -> None:
        known = dict(self.known)
        for change in changes:
            known.pop(self._scope(change.key), None)
            if change.current is not None:
                known |= self._decoded([change.current])
        self._adopt(known)

    def _adopt(self, known: Mapping[Scope, LimitPolicy]) -> None:
        if known != self.known:
            self.known = known
            self.on_change()

    def _decoded(self, found: Sequence[KeyValue]) -> dict[Scope, LimitPolicy]:
        return {self._scope(item.key): decode_limits(item.value) for item in found}

    def _scope(self, key: str) -> Scope:
        kind, name = self._keyspace.parse(key)[1]
        return Scope(str(kind), unquote(str(name)))
