"""The settings of repair, and the copies that it still has to make."""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.admin.repair import RepairAdmin
from magnetar.managed_log.tier_access import TierAccess, TierSettings
from magnetar.metadata.model.codec import decode_repair, encode_copy, encode_loss
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyReason, CopyTask, Loss, RepairSettings
from magnetar.metadata.store import Put
from magnetar.node.rpc import RpcError
from magnetar.v1 import common_pb2, metadata_pb2
from magnetar.v1 import repair_pb2 as pb
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")


@pytest.fixture
async def store() -> AsyncIterator[MemoryStore]:
    async with MemoryStore() as store:
        yield store


async def configure(store: MemoryStore, **changes: Any) -> pb.ConfigureRepairResponse:
    request = pb.ConfigureRepairRequest(**changes)
    operator: Any = SimpleNamespace(check=lambda *_: None)
    admin = RepairAdmin(store, KEYS, TierAccess(store, KEYS, TierSettings(), CollectorRegistry()))
    return await admin.configure_repair(request, operator)


async def test_repair_is_shown_and_changed(store: MemoryStore) -> None:
    shown = await configure(store)
    default = RepairSettings()
    assert (shown.settings.enabled, shown.settings.bytes_per_s) == (True, default.bytes_per_s)
    assert (await configure(store, enabled=False, dry_run=True)).settings.enabled is False
    assert await store.get(KEYS.repair()) is None
    await configure(store, enabled=False)
    await configure(store, bytes_per_s=5, delay_s=0.0)
    found = await store.get(KEYS.repair())
    assert decode_repair(found.value) == RepairSettings(False, 0.0, 5)
    for wrong in ({"bytes_per_s": 0}, {"delay_s": -1.0}, {"delay_s": float("nan")}, {"delay_s": 1e9}):
        with pytest.raises(RpcError) as refused:
            await configure(store, **wrong)
        assert refused.value.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT


async def test_repair_shows_pending_copies_and_why_they_are_stalled(store: MemoryStore) -> None:
    tasks = [
        CopyTask(1, "a", "b", CopyReason.LOST),
        CopyTask(2, "a", "", CopyReason.LOST, problem="no bookie can accept this copy"),
        CopyTask(2, "", "b", CopyReason.UNREPLICATED),
    ]
    await store.txn([], [Put(KEYS.copy(task.ledger_id, task.replica_slot), encode_copy(task)) for task in tasks])
    await store.txn([], [Put(KEYS.loss("a"), encode_loss(Loss("a", 3, given_up=True)))])
    shown = await configure(store)
    assert {one.reason: (one.copies, one.stalled) for one in shown.copies} == {
        metadata_pb2.COPY_REASON_LOST: (2, 1),
        metadata_pb2.COPY_REASON_UNREPLICATED: (1, 0),
    }
    assert list(shown.problems) == ["ledger 2, the copy on a: no bookie can accept this copy"]
    assert dict(shown.stalled_bookies) == {"a": "ledger 2, the copy on a: no bookie can accept this copy"}
    assert [(one.bookie_id, one.since_us, one.given_up) for one in shown.lost] == [("a", 3, True)]
