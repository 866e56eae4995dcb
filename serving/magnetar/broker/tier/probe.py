"""Tests an object store before the cluster starts to use it."""

from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import ShardRecord
from magnetar.tier.descriptions import description_numbers
from magnetar.tier.names import TopicFolder
from magnetar.tier.store import ObjectMissing, ObjectStore, StoreUnavailable
from magnetar.tier.survey import ShardObjects

PROBE_DATA = b"a test of this store"


async def probe_store(store: ObjectStore, folder: str, own_name: str) -> None:
    """Tests the store with every kind of request.

    To test that all brokers see the same store, one broker must already have created the object `shared` in the folder.
    Raises StoreError.
    """
    shared, own = f"{folder}/shared", f"{folder}/{own_name}"
    try:
        if await store.read(shared, 2, 4) != PROBE_DATA[2:6]:
            raise StoreUnavailable("the object store returns wrong data when a byte range is read")
    except ObjectMissing:
        raise StoreUnavailable("the brokers do not see each other's objects, so the store is not shared") from None
    if await store.create(shared, PROBE_DATA):
        raise StoreUnavailable("the store overwrites objects instead of honouring If-None-Match")
    await store.create(own, PROBE_DATA)
    listed = {found.name async for found in store.list(f"{folder}/")}
    await store.delete(own)
    if not {shared, own} <= listed:
        raise StoreUnavailable("the object store's listing omits objects that were just created")


async def check_complete(store: ObjectStore, store_id: str, records: ClusterRecords) -> None:
    """Checks that a store has all objects that are listed in the shards' records. Raises StoreError."""
    async for record in records.shards():
        if not isinstance(record, ShardRecord) or not (archive := record.archive):
            continue
        folder = TopicFolder(store_id, record.topic, archive.topic_created_us)
        shard = await ShardObjects.listed(store, folder, record.shard_id)
        if missing := set(range(archive.first, archive.next)).difference(shard.numbers):
            raise ObjectMissing(shard.name(min(missing)))
        if not await description_numbers(store, folder):
            raise ObjectMissing(folder.descriptions_prefix)
