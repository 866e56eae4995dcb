"""Which settings the brokers of a grown cluster take over from its standalone server."""

import pytest

from magnetar.metadata.cluster.instance import NOT_MOVED_YET, STANDALONE_CLUSTER, join_cluster, reason_to_wait
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.node.settings import BrokerSettings
from magnetar.node.settings_loading import SettingsError
from magnetar.roles.standalone_settings import OF_THE_SERVER, store_settings, with_standalone_settings
from testing.memory_store import MemoryStore

KEYS = Keyspace(STANDALONE_CLUSTER)


async def test_a_broker_takes_the_values_of_the_last_start_unless_it_has_its_own():
    own = BrokerSettings(id="broker1", kafka_partitions=1, segment_s=60)
    of_machine = {"kafka_listen": "127.0.0.1:1", "write_quorum": "1", "id": "other", "removed_since": "1"}
    async with MemoryStore() as store:
        await store_settings(store, KEYS, {"kafka_partitions": "4", "kafka_auto_create": "false", **of_machine})
        assert await with_standalone_settings(own, store, KEYS) == own.model_copy(update={"kafka_auto_create": False})
        await store_settings(store, KEYS, {})
        assert await with_standalone_settings(own, store, KEYS) == own
        await store_settings(store, KEYS, {"kafka_partitions": "many"})
        with pytest.raises(SettingsError, match="the former standalone server"):
            await with_standalone_settings(BrokerSettings(id="broker1"), store, KEYS)


def test_only_existing_settings_are_left_behind():
    assert BrokerSettings.model_fields.keys() >= OF_THE_SERVER


async def test_only_a_standalone_cluster_is_awaited_and_only_until_it_exists():
    async with MemoryStore() as store:
        assert await reason_to_wait(store, KEYS) == NOT_MOVED_YET
        assert await reason_to_wait(store, KEYS, new_cluster=True) == ""
        assert await reason_to_wait(store, Keyspace("shop")) == ""
        await join_cluster(store, KEYS)
        assert await reason_to_wait(store, KEYS) == ""
