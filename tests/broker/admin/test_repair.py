"""The settings of repair, and the copies that it still has to make."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.admin.repair import RepairAdmin
from magnetar.ledger.transport.bookie_rpc import Pace
from magnetar.managed_log.tier_access import TierAccess, TierSettings
from magnetar.metadata.model.codec import decode_repair, encode_copy, encode_drain, encode_loss
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyReason, CopyTask, Drain, Loss, RepairSettings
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


async def configure(
    store: MemoryStore, paces: dict[str, Pace] | None = None, **changes: Any
) -> pb.ConfigureRepairResponse:
    request = pb.ConfigureRepairRequest(**changes)
    operator: Any = SimpleNamespace(check=lambda *_: None)
    admin = RepairAdmin(store, KEYS, TierAccess(store, KEYS, TierSettings(), CollectorRegistry()), paces)
    return await admin.configure_repair(request, operator)


async def test_repair_is_shown_and_changed(store: MemoryStore) -> None:
    shown = await configure(store)
    assert (shown.settings.enabled, shown.settings.adaptive, shown.settings.bytes_per_s) == (True, True, 10_000_000)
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


async def test_a_rate_that_an_earlier_release_stored_is_a_limit_until_it_is_lifted(store: MemoryStore) -> None:
    async def limit() -> int | None:
        return decode_repair((await store.get(KEYS.repair())).value).bytes_per_s

    await configure(store, delay_s=5.0)
    assert await limit() is None
    older = metadata_pb2.RepairSettings(enabled=True, delay_s=5.0, bytes_per_s=10_000_000)
    await store.txn([], [Put(KEYS.repair(), older.SerializeToString())])
    assert not (await configure(store, delay_s=6.0)).settings.adaptive
    assert await limit() == 10_000_000
    assert (await configure(store, bytes_per_s=10_000_000, adaptive=True)).settings.adaptive
    assert await limit() is None


async def test_the_time_left_includes_the_ledgers_that_have_no_task_yet(store: MemoryStore) -> None:
    tasks = CopyTask(1, "a", "d", CopyReason.DRAINING), CopyTask(99, "", "e", CopyReason.UNREPLICATED)
    await store.txn([], [Put(KEYS.copy(task.ledger_id, task.replica_slot), encode_copy(task)) for task in tasks])
    await store.txn([], [Put(KEYS.index("a", ledger_id), b"") for ledger_id in range(1, 31)])
    await store.txn([], [Put(KEYS.bookie_drain("a"), encode_drain(Drain("a")))])
    assert not (await configure(store)).HasField("eta_s")
    paces = {"b": Pace(), "d": Pace("drain", "clients", 7, 3.0), "e": Pace("repair", "capacity", 8, 1.0, unchecked=9)}
    shown = await configure(store, paces)
    assert (dict(shown.draining), shown.eta_s) == ({"a": 30}, (30 + 1 + 9) / 4)
    assert {name: pace.limit for name, pace in shown.paces.items()} == {"d": "clients", "e": "capacity"}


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
