"""Ends a broker's session in the metadata store before its lease expires, and reports why sessions have ended."""

from collections.abc import Sequence
from dataclasses import replace

import structlog
from prometheus_client import Counter

from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_broker, encode_broker, encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Owner
from magnetar.metadata.store import (
    COMPARES_MAX,
    Compare,
    Delete,
    LeaseExpired,
    MetadataStore,
    Put,
    created_at,
    unchanged,
)
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.detection.detector import Reason

log = structlog.get_logger("magnetar.detection")


class Sessions:
    """Ends and checks sessions. Every method may raise MetadataError.

    Args:
        elections: The names of the elections in which brokers are candidates.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace, elections: Sequence[str]) -> None:
        self._store = store
        self._keyspace = keyspace
        self._elections = elections

    async def end(self, session: Owner, reason: Reason, living: Sequence[Owner]) -> bool:
        """Ends exactly this session, unless its broker is stopping. Returns whether this call ended it.

        The reason is first written into the registration, from which the watches of all brokers learn it.

        Args:
            living: The sessions that must still be alive, starting with the caller's own. Two brokers therefore cannot
                end each other's sessions. Only as many are checked as fit in a transaction.
        """
        key = self._keyspace.broker(session.broker_id)
        found = await self._store.get(key)
        if found is None or found.create_revision != session.session:
            return False
        record = decode_broker(found.value)
        if record.leaving and not record.unfit:
            return False
        alive = [self._is_alive(one) for one in living[: COMPARES_MAX - 1]]
        mark = Put(key, encode_broker(replace(record, end_reason=reason.value)), found.lease_id)
        try:
            marked = await self._store.txn([*alive, unchanged(key, found.mod_revision)], [mark])
        except LeaseExpired:
            return False
        return marked.succeeded and (await self._store.txn([*alive, self._is_alive(session)], [Delete(key)])).succeeded

    async def end_duties(self, broker_id: str) -> None:
        """Starts new elections for the duties of this broker, which have leases of their own."""
        for key in map(self._keyspace.election, self._elections):
            found = await self._store.get(key)
            if found is not None and found.value == encode_text(broker_id):
                await self._store.txn([unchanged(key, found.mod_revision)], [Delete(key)])

    async def has_ended(self, session: Owner) -> bool:
        found = await self._store.get(self._keyspace.broker(session.broker_id))
        if found is not None and found.create_revision == session.session:
            return False
        return not (await compare_with_present(self._store, self._keyspace, self._is_alive(session))).succeeded

    def _is_alive(self, session: Owner) -> Compare:
        return created_at(self._keyspace.broker(session.broker_id), session.session)


def reason_of(ended: LiveBroker) -> str:
    """Returns why a session ended, given its last registration."""
    return ended.end_reason or (Reason.STOPPED if ended.is_stopping else Reason.LEASE_EXPIRED).value


def report_takeovers(broker_id: str, view: ClusterView, takeovers: Counter) -> None:
    """Logs and counts the takeovers from now on."""
    for known in Reason:
        takeovers.labels(known.value)

    def report(ended: LiveBroker) -> None:
        reason, shards = reason_of(ended), len(view.owned_by(ended.owner))
        # A failure counts even without shards, because the watch of the owners may already show the new owners.
        if ended.owner.broker_id != broker_id and (shards or not ended.leaving):
            takeovers.labels(reason).inc()
            write = log.info if reason == Reason.STOPPED else log.warning
            write("taking over from a broker", broker=ended.owner.broker_id, reason=reason, shards=shards)

    view.on_session_end(report)
