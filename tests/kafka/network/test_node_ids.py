"""The node ids of brokers whose names keep changing."""

from __future__ import annotations

import pytest

from magnetar.kafka.network import node_ids
from magnetar.kafka.network.node_ids import node_number
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Put
from testing.memory_store import MemoryStore


async def test_only_running_and_recent_brokers_keep_their_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_ids, "NODES_KEPT", 3)
    store, keys = MemoryStore(), Keyspace("test")
    await store.txn([], [Put(keys.broker("b1"), b"running")])
    assert [await node_number(store, keys, f"b{number}") for number in range(1, 10)] == list(range(1, 10))
    assert len((await store.range(keys.kafka_nodes_prefix())).items) == 4
    assert [await node_number(store, keys, name) for name in ("b1", "b7", "b6")] == [1, 7, 10]
