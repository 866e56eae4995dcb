"""Lets only the primary change the subjects of a namespace that is replicated to another cluster."""

from magnetar.catalog.geo_records import namespace_of
from magnetar.metadata.model.geo_codec import decode_namespace, decode_peer
from magnetar.metadata.model.geo_records import GeoPhase
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, MetadataStore, unchanged
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.subjects import checked_subject


class ChangeAtStandby(SchemaProblem):
    """A subject cannot change in this cluster. `primary` has the addresses of the primary's brokers."""

    def __init__(self, message: str, primary: str) -> None:
        super().__init__(RegistryCode.NOT_PERMITTED, message)
        self.primary = primary


class ReplicatedSubjects:
    """`namespace` is the namespace that Kafka clients use."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace, namespace: str) -> None:
        self._store = store
        self._keyspace = keyspace
        self._namespace = namespace

    async def check_changeable(self, subject: str, *, deletes: bool = False) -> Compare:
        """Returns a transaction condition that holds while this cluster may change the subject.

        A standby may delete versions until it has merged its subjects with the primary's. That is how an operator
        resolves a subject that both clusters have changed.

        Raises SchemaProblem or MetadataUnavailable.
        """
        key = self._keyspace.geo_namespace(namespace_of(checked_subject(subject, self._namespace)[1]))
        found = await self._store.get(key)
        condition = unchanged(key, 0 if found is None else found.mod_revision)
        record = None if found is None else decode_namespace(found.value)
        if record is None or not record.is_enabled or (record.is_primary and record.phase is GeoPhase.ACTIVE):
            return condition
        stored_peer = await self._store.get(self._keyspace.geo_peer(record.peer))
        peer = None if stored_peer is None else decode_peer(stored_peer.value)
        if peer is not None and peer.without_schemas:
            return condition
        if record.is_primary:
            raise SchemaProblem(
                RegistryCode.NOT_READY,
                f"the namespace is switching to another primary: try again (subject=`{subject}`)",
            )
        if deletes and record.subjects_term != record.term:
            return condition
        raise ChangeAtStandby(
            f"the subjects of a replicated namespace change only at its primary: make the change at {record.peer} "
            f"(subject=`{subject}`)",
            "" if peer is None else peer.address,
        )
