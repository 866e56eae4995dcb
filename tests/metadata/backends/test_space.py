"""The size and the quota of real stores, as a broker reports them."""

import math
import shutil
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.health.metadata_space_task import ETCD_QUOTA_BYTES, MetadataSpaceTask
from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, Put

KEYS = Keyspace("space")


async def measured(store: EtcdMetadata, quota: int = 0) -> tuple[float, ...]:
    await MetadataSpaceTask(store, KEYS, quota, registry := CollectorRegistry(), lambda: 1, lambda: True).round()
    names = "used_bytes", "quota_bytes", "full_in_seconds"
    return tuple(registry.get_sample_value(f"magnetar_broker_metadata_{name}") for name in names)


async def test_etcd_is_measured_against_its_default_quota_or_the_setting(etcd: Any) -> None:
    async with await EtcdMetadata.open(etcd.url) as store:
        used, quota, left_s = await measured(store)
        assert (used > 0, quota, left_s) == (True, ETCD_QUOTA_BYTES, math.inf)
        assert (await measured(store, 8 << 30))[1] == 8 << 30


async def test_the_metadata_server_is_measured_against_its_disk(metadata_server: Any, tmp_path: Path) -> None:
    async with await EtcdMetadata.open(metadata_server.url) as store:
        await store.txn([], [Put(KEYS.schema(1), bytes(500_000))])
        used, quota, _ = await measured(store, 8 << 30)
    assert used > 500_000
    assert quota == pytest.approx(shutil.disk_usage(tmp_path).free, rel=0.5)


async def test_the_error_of_an_etcd_at_its_quota_begins_with_the_lack_of_space(etcd_cluster, monkeypatch) -> None:
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", "400000")
    (member,) = etcd_cluster(1)
    async with await EtcdMetadata.open(member.url) as store:
        with pytest.raises(MetadataError) as refused:
            await store.txn([], [Put(KEYS.schema(1), bytes(500_000))])
    assert str(rpc_error_of(refused.value)).startswith("the metadata store has no space left")
