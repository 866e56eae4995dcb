"""A disk that fills up: when the bookie is read-only, which adds it still accepts, and when it is writable again."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie import bookie as bookie_module
from magnetar.bookie.group_commit import GROUP_BYTES_MAX
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.disk import DiskState, DiskUsage, gauge_of
from magnetar.ledger.transport.bookie_rpc import AddStatus
from magnetar.metadata.model.codec import decode_bookie
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieState
from magnetar.metadata.store import MetadataError, MetadataStore

W, R = BookieState.WRITABLE, BookieState.READ_ONLY


def test_read_only_begins_at_its_limit_and_ends_below_the_lower_one() -> None:
    disk = DiskState(read_only_at=0.95, writable_at=0.90)
    seen = []
    for used in (10, 94, 95, 94, 90, 89, 94, 99, 91, 50):
        disk.update(DiskUsage(100 - used, 100))
        seen.append((used, disk.state, disk.full))
    assert seen == [
        (10, W, False),
        (94, W, False),
        (95, R, False),
        (94, R, False),
        (90, R, False),
        (89, W, False),
        (94, W, False),
        (99, R, True),
        (91, R, False),
        (50, W, False),
    ]


def test_a_small_disk_keeps_room_for_what_the_store_still_has_to_write() -> None:
    disk = DiskState(read_only_at=0.95, writable_at=0.90, unit_bytes=10)
    seen = []
    for free in (90, 40, 39, 19, 9, 49, 50):
        disk.update(DiskUsage(free, 100))
        seen.append((free, disk.state, disk.low, disk.full))
    assert seen == [
        (90, W, False, False),
        (40, W, False, False),
        (39, R, False, False),
        (19, R, True, False),
        (9, R, True, True),
        (49, R, False, False),
        (50, W, False, False),
    ]


def test_a_disk_without_size_is_full() -> None:
    assert DiskUsage(0, 0).used_share == 1.0


def test_the_gauge_measures_the_disk_of_its_directory(tmp_path: Path) -> None:
    usage = gauge_of(tmp_path)()
    assert 0 < usage.free_bytes < usage.total_bytes
    assert 0 < usage.used_share < 1


async def registered_state(metadata: MetadataStore) -> BookieState:
    found = await metadata.get(Keyspace("test").bookie("bookie0"))
    assert found is not None
    return decode_bookie(found.value).state


async def test_a_read_only_bookie_stores_cursors_longer_than_copies_and_both_longer_than_messages(
    bookies: Any, disk: Any, metadata: MetadataStore, writer: Any
) -> None:
    bookie = await bookies.start(gauge=disk)
    local = bookie.local()
    assert (await local.add(writer(7).add(0))).status is AddStatus.OK
    disk.used_share = 0.96
    await bookie.check_disk()
    assert await registered_state(metadata) is R
    assert bookie.problems()
    assert (await local.add(writer(7).add(1))).status is AddStatus.READ_ONLY
    assert (await local.add(writer(7).add(1, recovery=True))).status is AddStatus.OK
    assert (await local.add(cursors := writer(8).add(0)._replace(reserve=True))).status is AddStatus.OK
    disk.used_share = 0.98
    await bookie.check_disk()
    assert (await local.add(writer(7).add(2, recovery=True))).status is AddStatus.READ_ONLY
    assert (await local.add(writer(8).add(1)._replace(reserve=True))).status is AddStatus.OK
    assert (await local.read_lac(writer(7).lac(fence=True))).fenced
    disk.used_share = 0.995
    await bookie.check_disk()
    assert (await local.add(cursors)).status is AddStatus.READ_ONLY
    assert (await local.read_lac(writer(9).lac(fence=True))).fenced
    disk.used_share = 0.92
    await bookie.check_disk()
    assert await registered_state(metadata) is R
    disk.used_share = 0.80
    await bookie.check_disk()
    assert await registered_state(metadata) is W
    assert (await local.add(writer(8).add(2))).status is AddStatus.OK
    assert bookie.problems() == []


async def test_a_full_disk_is_noticed_by_the_next_group_after_a_moment_and_registered_soon(
    bookies: Any, disk: Any, metadata: MetadataStore, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bookie_module, "MEASUREMENT_S", 0.0)
    bookie = await bookies.start(gauge=disk)
    local = bookie.local()
    before = await metadata.get(Keyspace("test").bookie("bookie0"))
    assert before is not None
    disk.used_share = 0.995
    assert (await local.add(writer(7).add(0, recovery=True))).status is AddStatus.READ_ONLY
    async with asyncio.timeout(5):
        await anext(aiter(metadata.watch(before.key, from_revision=before.mod_revision + 1)))
    assert await registered_state(metadata) is R
    disk.used_share = 0.5
    assert (await local.add(writer(7).add(0))).status is AddStatus.OK


async def test_the_disk_is_measured_again_after_as_many_bytes_as_a_group_may_have(
    bookies: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bookie_module, "MEASUREMENT_S", 3600.0)
    measured = 0

    def gauge() -> DiskUsage:
        nonlocal measured
        measured += 1
        return DiskUsage(1 << 40, 1 << 40)

    monkeypatch.setattr(bookie_module, "DISK_CHECK_S", 3600.0)
    local = (await bookies.start(gauge=gauge)).local()
    assert (await local.add(writer(7).add(0))).status is AddStatus.OK
    before = measured
    for entry_id in range(1, 9):
        assert (await local.add(writer(7).add(entry_id, payload=bytes(GROUP_BYTES_MAX // 4)))).status is AddStatus.OK
    assert measured - before == 2


async def test_a_read_only_bookie_deletes_what_is_no_longer_needed_within_seconds(
    bookies: Any, disk: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Publishing may wait for the space. Its usual interval is an hour here."""
    collected = asyncio.Event()

    async def collect() -> None:
        collected.set()

    monkeypatch.setattr(bookie_module, "FULL_GC_INTERVAL_S", 0.001)
    bookie = await bookies.start(gauge=disk)
    monkeypatch.setattr(bookie, "collect", collect)
    await asyncio.sleep(0.01)
    assert not collected.is_set()
    disk.used_share = 0.96
    await bookie.check_disk()
    async with asyncio.timeout(5):
        await collected.wait()


async def test_a_bookie_that_starts_on_a_full_disk_registers_as_read_only(
    bookies: Any, disk: Any, metadata: MetadataStore
) -> None:
    disk.used_share = 0.97
    await bookies.start(gauge=disk)
    assert await registered_state(metadata) is R


def test_the_metrics_of_two_bookies_share_a_registry() -> None:
    registry = CollectorRegistry()
    BookieMetrics(registry, "a").incomplete.set(1)
    BookieMetrics(registry, "b").incomplete.set(0)
    values = [registry.get_sample_value("magnetar_bookie_limbo", {"bookie": name}) for name in ("a", "b")]
    assert values == [1, 0]


async def test_a_bookie_serves_while_the_metadata_store_refuses_its_requests(
    bookies: Any, disk: Any, metadata: MetadataStore, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise MetadataError("etcd refuses the request")

    bookie = await bookies.start(gauge=disk)
    assert (await bookie.local().add(writer(7).add(0))).status is AddStatus.OK
    disk.used_share = 0.96
    with monkeypatch.context() as refusing:
        for name in ("get", "range", "txn"):
            refusing.setattr(metadata, name, refuse)
        await bookie.check_disk()
        await bookie.collect()
    await bookie.check_disk()
    assert await registered_state(metadata) is R
