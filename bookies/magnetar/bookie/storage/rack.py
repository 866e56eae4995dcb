"""Prevents a bookie from changing its rack while ledgers with strict placement rely on that rack."""

from collections.abc import AsyncIterator

from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.bookie.storage.entry_store import EntryStore, GroupWrites
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import LedgerRecord
from magnetar.metadata.store import MetadataStore

_RACK = "rack"
"""The key under which the store records the rack that the bookie had at its last start."""


async def check_rack(
    entries: EntryStore, metadata: MetadataStore, keyspace: Keyspace, bookie_id: str, rack: str
) -> None:
    """Checks the bookie's rack and stores it. The ledger records are read only if the rack may have changed.

    Raises:
        BookieStartError: A ledger with strict placement lists the bookie in another rack.
        MetadataUnavailable: The metadata store is unavailable.
    """
    if entries.meta.get(_RACK, b"") == rack.encode():
        return
    if (await metadata.range(keyspace.index_prefix(bookie_id), limit=1)).items:
        async for ledger in _ledgers(ClusterRecords(metadata, keyspace)):
            recorded = dict(ledger.racks).get(bookie_id, rack)
            if recorded != rack and bookie_id in ledger.roles():
                raise BookieStartError(
                    f"ledgers with strict placement rely on bookie `{bookie_id}` being in rack `{recorded}`: start it "
                    f"in that rack and drain it before you change the rack, or use another id (rack=`{rack}`)"
                )
    await entries.commit(GroupWrites(meta={_RACK: rack.encode()}))


async def _ledgers(records: ClusterRecords) -> AsyncIterator[LedgerRecord]:
    """Yields all ledgers.

    The open ledgers are listed before the closed ones, so that a ledger that is closed meanwhile is not missed.
    """
    async for record in records.shards():
        if isinstance(record, LedgerRecord):
            yield record
    async for stored in records.closed_ledgers():
        yield stored.record
