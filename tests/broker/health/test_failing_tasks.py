"""A background task that keeps failing is retried, and makes the cluster unhealthy until it recovers."""

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from magnetar.auth import authorizer
from magnetar.client import connect
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata import watch_prefix
from magnetar.metadata.store import Delete, Put
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings
from magnetar.placement.served_shards import ServedShards
from magnetar.roles.bookie import repair_workers
from magnetar.roles.identity_provider import identity_provider
from testing.broker_world import PATIENCE_S, eventually


@pytest.fixture
async def directory(cluster):
    directory = cluster.new_directory()
    await directory.start()
    yield directory
    await directory.stop()


async def fail(*_arguments, **_options):
    raise RuntimeError("a bug")


async def test_trimming_is_reported_while_it_fails_and_then_continues(cluster):
    other = await cluster.start_broker("a", trim_interval_s=3600)
    broker = await cluster.start_broker("b", trim_interval_s=0.01)
    await eventually(lambda: len(other.view.brokers()) == 2)
    async with connect(other.address, timeout=PATIENCE_S) as client:
        with capture_logs(), pytest.MonkeyPatch.context() as patch:  # Rendering tracebacks would stall the loop.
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
        with capture_logs(), pytest.MonkeyPatch.context() as patch:  # Rendering tracebacks would stall the loop.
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


async def test_unreadable_keys_of_the_identity_provider_are_reported(broker, tmp_path, monkeypatch):
    for name in ("node.tokens_task.READ_S", "node.tokens_task.UNKNOWN_KEY_S", "runtime.supervisor.OUTAGE_S"):
        monkeypatch.setattr(f"magnetar.{name}", 0.01)
    key = jwt.algorithms.ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP256R1()).public_key())
    file, parts = tmp_path / "jwks.json", Stack()
    file.write_text(f'{{"keys": [{key}]}}')
    settings = BrokerSettings(id="a", jwt_issuer="https://id.example", jwt_keys=str(file), jwt_audience="test")
    await identity_provider(settings, CollectorRegistry(), parts)
    broker.tasks.adopt(*parts.supervisors)
    moved = file.rename(tmp_path / "moved")
    await eventually(lambda: "read the identity provider's keys" in broker.tasks.problems())
    moved.rename(file)
    await eventually(lambda: not broker.tasks.problems())
    await parts.close()


@pytest.mark.parametrize(
    ("task", "work", "pause"),
    [
        ("audit", "audit_task.AuditTask._pass", "audit_task.RETRY_S"),
        ("scrub", "scrub.Scrubber._finish", "scrub.RETRY_S"),
        ("find displaced copies", "displaced_copies.DisplacedCopies.offer", "displaced_copies.PASS_S"),
        ("rebalance", "workers.OperationsTask._advance_all", "rebalance.operation_loop.RETRY_S"),
        ("balance the bookies", "balancing.balancer_task.Balancer.step", "balancing.balancer_task.PASS_S"),
    ],
)
async def test_a_failing_task_of_a_bookie_is_reported(cluster, directory, monkeypatch, task, work, pause):
    for name in (pause, "scrub.FIRST_PASS_AFTER_S", "audit_task.PASS_S"):
        monkeypatch.setattr(f"magnetar.repair.{name}", 0.01)
    bookie, registry = cluster.bookies["bookie0"], CollectorRegistry()
    workers = repair_workers(bookie, directory, cluster.store, cluster.keyspace, registry)
    with capture_logs(), pytest.MonkeyPatch.context() as patch:  # Rendering tracebacks would stall the loop.
        patch.setattr(f"magnetar.repair.{work}", fail)
        workers.start()
        await eventually(lambda: registry.get_sample_value("magnetar_repair_failing_tasks", {"bookie": bookie.id}))
        await bookie._report()
        await eventually(lambda: any(f'"{task}" keeps failing' in str(one.notices) for one in directory.registered()))
    await eventually(lambda: not workers.tasks.problems())
    await workers.stop()


async def test_new_bookies_are_noticed_after_an_unreadable_key(cluster, directory):
    key = cluster.keyspace.bookies_prefix() + "not/a/bookie"
    with capture_logs() as logged:
        await cluster.store.txn([], [Put(key, b"")])
        await eventually(lambda: any("tracking the registered bookies" in entry["event"] for entry in logged))
    await cluster.store.txn([], [Delete(key)])
    await cluster.start_bookie("new")
    await eventually(lambda: "new" in {one.bookie_id for one in directory.registered()})
