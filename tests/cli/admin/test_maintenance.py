"""The commands for a bookie's maintenance and for deleted data, and what `bookies list` shows of a lost bookie."""

import asyncio
import json
import re
import subprocess

import pytest

from magnetar.client import InvalidArgument, OperationRefused, connect
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.codec import encode_loss
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import Loss
from magnetar.metadata.store import Put
from testing.broker_world import Cluster
from testing.forked_server import ForkedServer


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await raise_level(cluster.store, cluster.keyspace, NEWEST_LEVEL)
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        yield cluster


async def test_maintenance_and_the_time_for_deleted_data_are_stored_beside_the_other_settings(cluster):
    async with connect((await cluster.start_broker()).address) as client:
        admin = client.admin
        await admin.bookies.maintenance("bookie1", "1h", dry_run=True)
        started = await admin.bookies.maintenance("bookie0", "2h")
        assert (await admin.cluster.repair(delay=5, keep_deleted="10m")).keep_deleted == 600
        assert [one.maintenance_until for one in await admin.bookies.list()][:2] == [started.until, None]
        bookie = cluster.bookies["bookie0"]
        await bookie.collect()
        assert bookie.collector.kept.limits.protected_us == 600_000_000
        assert (await admin.bookies.maintenance("bookie0", 0)).until is None
        assert not any(one.maintenance_until for one in await admin.bookies.list())
        assert (await admin.cluster.repair()).keep_deleted == 600
        with pytest.raises(InvalidArgument, match="at most 7 days"):
            await admin.bookies.maintenance("bookie0", "8d")
        with pytest.raises(OperationRefused, match="no such bookie"):
            await admin.bookies.maintenance("bookie9", "1h")


@pytest.mark.slow
async def test_the_commands_show_a_bookie_that_is_down_for_maintenance(cluster):
    address = (await cluster.start_broker()).address

    async def run(command, code=0):
        words = [*command.split(), "--server", address]
        with ForkedServer(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            text, _ = await asyncio.to_thread(process.communicate, timeout=60)
        assert process.returncode == code, text
        return text

    await run("produce orders -m one")
    assert "no such bookie" in await run("bookies maintenance bookie1 bookie9", 1)
    assert (await run("bookies maintenance bookie0 bookie2 --for 2h")).count("is in maintenance until") == 2
    await cluster.bookies.pop("bookie0").stop()
    loss = Loss("bookie0", 1, address="host0:7660", rack="r1")
    await cluster.store.txn([], [Put(cluster.keyspace.loss("bookie0"), encode_loss(loss))])
    listed = await run("bookies list")
    assert re.search(r"bookie0 +host0:7660 +LOST, MAINTENANCE for .* r1 ", listed), listed
    assert re.search(r"bookie1 .* \d+ % ", listed), listed
    health = " ".join((await run("cluster health --all", 10)).split())
    assert "maintenance until" in health
    assert "wait until repair" not in health
    assert "down for maintenance" in health
    assert "bookie1 is in maintenance" not in health
    assert "warning" not in await run("bookies forget-disk bookie0 --dry-run")
    assert "warning: bookie0 is down" in await run("bookies maintenance bookie1 --dry-run")
    ended = json.loads(await run("bookies maintenance bookie0 --end --output json"))
    assert ended == {"id": "bookie0", "until": None, "warning": "", "dry_run": False}
    for name in ("bookie1", "bookie2"):
        await cluster.bookies.pop(name).stop()
    assert "no running bookie has a full copy of" in await run("bookies forget-disk bookie0 --dry-run")


async def test_an_unavailable_member_of_the_metadata_store_blocks_a_rollout(cluster):
    failing = {}

    async def failing_endpoints():
        return failing

    async def etcd_versions():
        return {}

    cluster.store.failing_endpoints, cluster.store.etcd_versions = failing_endpoints, etcd_versions
    broker = await cluster.start_broker()
    async with connect(broker.address) as client:
        assert await client.admin.cluster.check_rollout() == ()
        failing["etcd2:2379"] = "connection refused"
        [blocker] = await client.admin.cluster.check_rollout()
        assert "member at etcd2:2379 is unavailable" in blocker
