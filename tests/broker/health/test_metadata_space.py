"""Health warns weeks before the metadata store is full."""

import math
from collections.abc import Callable
from typing import Any

from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.broker.health.metadata_space import DAY_S, decode_samples
from magnetar.broker.health.metadata_space_task import MetadataSpaceTask
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import Calls, Cluster
from testing.memory_store import MemoryStore

KEYS = Keyspace("space")
QUOTA = 1_000_000


class SizedStore(MemoryStore):
    used_bytes = 0

    async def space(self) -> tuple[int, int]:
        return self.used_bytes, QUOTA


def task_for(store: Any, now_s: float) -> MetadataSpaceTask:
    return MetadataSpaceTask(store, KEYS, 0, CollectorRegistry(), lambda: int(now_s * 1e6), lambda: True)


async def first_notice(share_at: Callable[[float], float], days: int) -> tuple[float, str]:
    """Every round runs in a new task, as if all brokers had been restarted."""
    store = SizedStore()
    for hour in range(0, 24 * days, 3):
        store.used_bytes = int(QUOTA * share_at(hour / 24))
        await task_for(store, hour * 3600).round()
        assert len((await store.get(KEYS.sizes())).value) < 2_000
        if notices := await task_for(store, hour * 3600).notices():
            return hour / 24, notices[0]
    return math.inf, ""


def daily_swing(day: float) -> float:
    return 0.01 * math.sin(2 * math.pi * day)


async def test_steady_growth_is_reported_a_month_ahead_although_brokers_restart() -> None:
    day, notice = await first_notice(lambda day: 0.01 + day / 84 + daily_swing(day), 84)
    assert 40 < day < 56
    assert "the metadata store will be full in about" in notice


async def test_growth_that_begins_after_quiet_weeks_is_reported_within_days() -> None:
    day, _ = await first_notice(lambda day: 0.1 + max(0, day - 20) / 20, 30)
    assert 20 < day < 22


async def test_a_swing_and_a_single_import_are_no_trend() -> None:
    assert await first_notice(lambda day: 0.1 + daily_swing(day) + 0.5 * (day > 10), 30) == (math.inf, "")


def test_damaged_samples_and_those_from_the_future_are_skipped() -> None:
    assert decode_samples(b"10 1\n\xff\n20 x\n30 3\n%d 4\n" % DAY_S, 40) == [(10, 1), (30, 3)]


async def test_health_has_the_notice_and_stays_healthy(cluster: Cluster, broker: Broker, calls: Calls) -> None:
    store = broker.metadata_space._store = SizedStore()
    store.used_bytes = QUOTA * 9 // 10
    health = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
    assert health.healthy
    assert any(notice.startswith("the metadata store is 90% full") for notice in health.notices)
