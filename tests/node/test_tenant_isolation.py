"""Brokers isolate tenants by default only in clusters that were created with the setting."""

import pytest

from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.model.codec import encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Put
from magnetar.node.settings import BrokerSettings
from magnetar.roles.process import with_cluster_defaults
from testing.memory_store import MemoryStore


@pytest.mark.parametrize(
    ("is_new", "setting", "expected"),
    [(True, "", True), (False, "", False), (False, "true", True), (True, "false", False)],
)
async def test_the_default_depends_on_the_version_that_created_the_cluster(is_new, setting, expected):
    store, keyspace = MemoryStore(), Keyspace("test")
    if not is_new:
        await store.txn([], [Put(keyspace.instance(), encode_text("0" * 32))])
    await join_cluster(store, keyspace)
    settings = await with_cluster_defaults(BrokerSettings(id="b", isolate_tenants=setting), store, keyspace)
    assert settings.isolate_tenants is expected
    await store.close()
