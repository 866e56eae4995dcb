"""The node ids of brokers whose names keep changing."""

import pytest

from magnetar.kafka.network import node_ids
from magnetar.kafka.network.node_ids import node_number
from magnetar.metadata.cluster.backup import SMALL_IDS_SKIPPED
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.model.keyspace import COUNTER_KAFKA_NODE, Keyspace
from magnetar.metadata.store import Put
from testing.memory_store import MemoryStore


async def test_only_running_and_recent_brokers_keep_their_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_ids, "NODES_KEPT", 3)
    store, keys = MemoryStore(), Keyspace("test")
    await store.txn([], [Put(keys.broker("b1"), b"running")])
    assert [await node_number(store, keys, f"b{number}") for number in range(1, 10)] == list(range(1, 10))
    assert len((await store.range(keys.kafka_nodes_prefix())).items) == 4
    assert [await node_number(store, keys, name) for name in ("b1", "b7", "b6")] == [1, 7, 10]


async def test_stopped_brokers_keep_their_ids_when_a_new_one_starts_first_after_a_restore() -> None:
    store, keys = MemoryStore(), Keyspace("test")
    assert [await node_number(store, keys, name) for name in ("b1", "b2")] == [1, 2]
    await store.txn([], [Put(keys.counter(COUNTER_KAFKA_NODE), encode_counter(2 + SMALL_IDS_SKIPPED))])
    assert [await node_number(store, keys, name) for name in ("new", "b1", "b2")] == [3 + SMALL_IDS_SKIPPED, 1, 2]
