"""Reads or creates a cluster's instance id, and prevents a misspelled name from creating a new cluster.

The instance id distinguishes clusters that have the same name.
"""

import uuid

from magnetar.metadata.cluster.feature_level import check_level, establish_base_level
from magnetar.metadata.model.access_codec import encode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.balancing import BalancingSettings, encode_settings
from magnetar.metadata.model.codec import decode_text, encode_counter, encode_text
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX, Keyspace, cluster_of
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.undo import UndoSettings, encode_undo
from magnetar.metadata.store import MetadataError, MetadataStore, Put, absent

STANDALONE_CLUSTER = "standalone"
"""The name of a standalone server's cluster, which it keeps when it grows."""
UNFINISHED_RESTORE = (
    "a restore of this cluster's metadata has not finished: start all bookies; if it was interrupted, run `magnetar "
    "cluster restore` again, with --accept-loss if the bookies or their copies of the metadata are lost"
)
NOT_MOVED_YET = (
    "the standalone server's metadata has not been moved to this store yet: stop that server and run `magnetar cluster "
    "restore --from-bookies DATA_DIR --metadata URL`, or create an empty cluster with --set new_cluster=true"
)


class ForeignStore(MetadataError):
    """The store belongs to another cluster."""


async def reason_to_wait(store: MetadataStore, keyspace: Keyspace, *, new_cluster: bool = False) -> str:
    """Returns why the cluster is yet to arrive in the store, or "" if it is there or may be created.

    Raises MetadataUnavailable.
    """
    if await store.get(keyspace.instance()) is not None:
        return ""
    if await store.get(keyspace.restored()) is not None:
        return UNFINISHED_RESTORE
    return NOT_MOVED_YET if keyspace.cluster == STANDALONE_CLUSTER and not new_cluster else ""


async def join_cluster(
    store: MetadataStore,
    keyspace: Keyspace,
    *,
    new_cluster: bool = False,
    is_secure: bool = False,
    may_create: bool = True,
) -> str:
    """Returns the cluster's instance id. A missing cluster is created, or gives "" if `may_create` is false.

    An older cluster is raised to the base level. Raises ForeignStore, ClusterTooOld, ClusterTooNew or
    MetadataUnavailable.

    Args:
        new_cluster: Whether to create the cluster even if the store holds another cluster.
        is_secure: Whether the calling server has a TLS port for other servers. If such a server creates the cluster,
            access control is enforced from the start.
    """
    if await store.get(keyspace.instance()) is None and not new_cluster:
        others = (await store.range(CLUSTERS_PREFIX, limit=1)).items
        held = cluster_of(others[0].key) if others else keyspace.cluster
        if held != keyspace.cluster:
            raise ForeignStore(
                f"the metadata store belongs to another cluster: join that one with --set cluster={held}, "
                f"or create this one beside it with --set new_cluster=true (cluster=`{keyspace.cluster}`)"
            )
    if not may_create and await store.get(keyspace.instance()) is None:
        return ""
    instance = await cluster_instance(store, keyspace, is_secure=is_secure)
    await establish_base_level(store, keyspace)
    return instance


async def cluster_instance(store: MetadataStore, keyspace: Keyspace, *, is_secure: bool = False) -> str:
    """Returns the cluster's instance id. The first caller creates it, along with the cluster's initial settings.

    Raises ClusterTooNew or MetadataError.
    """
    key = keyspace.instance()
    found = await store.get(key)
    if found is None:
        if await store.get(keyspace.restored()) is not None:
            raise MetadataError(f"{UNFINISHED_RESTORE} (cluster=`{keyspace.cluster}`)")
        level = Put(keyspace.level(), encode_counter(NEWEST_LEVEL))
        mode = [Put(keyspace.access_mode(), encode_mode(AccessMode.ENFORCE))] if is_secure else []
        created = Put(key, encode_text(uuid.uuid4().hex))
        isolation = Put(keyspace.tenant_isolation(), b"")
        balancing = Put(keyspace.balancing(), encode_settings(BalancingSettings(enabled=True)))
        undo = Put(keyspace.undo(), encode_undo(UndoSettings()))
        await store.txn([absent(key), absent(keyspace.restored())], [created, level, isolation, balancing, undo, *mode])
        found = await store.get(key)
    if found is None:
        raise MetadataError(f"the metadata store did not keep the cluster's instance id: check the store: key=`{key}`")
    await check_level(store, keyspace)
    return decode_text(found.value)


async def read_instance(store: MetadataStore, keyspace: Keyspace) -> str:
    """Returns the cluster's instance id, or "" if the cluster does not exist yet. Raises MetadataUnavailable."""
    found = await store.get(keyspace.instance())
    return "" if found is None else decode_text(found.value)


async def isolates_tenants_by_default(store: MetadataStore, keyspace: Keyspace) -> bool:
    """Returns whether the cluster was created by a version that isolates tenants. Raises MetadataUnavailable."""
    return await store.get(keyspace.tenant_isolation()) is not None
