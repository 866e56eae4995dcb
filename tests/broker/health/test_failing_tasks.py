"""A background task that keeps failing is retried, and makes the cluster unhealthy until it recovers."""

from __future__ import annotations

import pytest

from magnetar.auth import authorizer
from magnetar.client import connect
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata import watch_prefix
from magnetar.placement.served_shards import ServedShards
from testing.broker_world import PATIENCE_S, eventually


async def fail(*_arguments, **_options):
    raise RuntimeError("a bug")


async def test_trimming_is_reported_while_it_fails_and_then_continues(cluster):
    other = await cluster.start_broker("a", trim_interval_s=3600)
    broker = await cluster.start_broker("b", trim_interval_s=0.01)
    await eventually(lambda: len(other.view.brokers()) == 2)
    async with connect(other.address, timeout=PATIENCE_S) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ServedShards, "trim", fail)
            await eventually(broker.tasks.problems)
            health = await client.admin.cluster.health()
            assert not health.healthy
            assert any('task "trim" of broker b' in problem and "a bug" in problem for problem in health.problems)
            assert broker.metrics.tasks.failing.collect()[0].samples[0].value == 1
            counted = broker.metrics.tasks._failures.collect()[0].samples[0]
            assert (counted.labels, counted.value >= 3) == ({"task": "trim"}, True)
        await eventually(lambda: not broker.tasks.problems())
        assert (await client.admin.cluster.health()).healthy


async def test_a_shard_that_cannot_be_trimmed_is_reported_until_it_is_released(broker, monkeypatch):
    topic = await broker.topics.get_or_create("public/default/orders")
    shard = await broker.shard(topic.topic, topic.shards[0].shard_id)
    monkeypatch.setattr(ManagedLog, "trim", fail)
    for _ in range(3):
        await broker.served.trim()
    assert broker.tasks.problems() == {"trim a shard": "RuntimeError: a bug"}
    broker.served.release(shard, "moved")
    assert not broker.tasks.problems()


async def test_a_watch_that_cannot_apply_changes_is_reported(broker, monkeypatch):
    monkeypatch.setattr(watch_prefix, "RETRY_S", 0.01)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(broker.topics.policies, "changed", None)
            patch.setattr(broker.topics.policies, "listed", None)
            await client.admin.namespaces.policy("public/default", max_shards=3)
            await eventually(lambda: "follow the metadata" in broker.tasks.problems())
    await eventually(lambda: not broker.tasks.problems())


async def test_an_audit_file_that_cannot_be_written_is_reported(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(authorizer, "FLUSH_S", 0.01)
    file = tmp_path / "audit.log"
    broker = await cluster.start_broker(audit_file=str(file))
    file.unlink()
    file.mkdir()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("orders")
    await eventually(lambda: "write the audit log" in broker.tasks.problems())
    file.rmdir()
    await eventually(lambda: not broker.tasks.problems())
    assert "CreateTopic" in file.read_text()
