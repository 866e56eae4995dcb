"""Prometheus evaluates the manual's query for KEDA, over the metrics of real brokers and over outages."""

import json
import shutil
import subprocess

import pytest
import yaml
from docs.manual import ROOT, blocks_of
from prometheus_client import CollectorRegistry

from magnetar.broker.stats.lag import SHOWN_MAX
from magnetar.client import connect
from testing.broker_world import Cluster, eventually

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is needed: apt-get install prometheus")

METRIC = "magnetar_subscription_backlog_messages"
PAUSED = "magnetar_subscription_paused"
UP = {'up{job="magnetar-brokers",instance="a"}': "1x40", 'up{job="magnetar-brokers",instance="b"}': "1x40"}


def backlog(instance, topic="public/default/orders", subscription="billing"):
    return f'{METRIC}{{instance="{instance}",topic="{topic}",subscription="{subscription}"}}'


def check(tmp_path, *cases):
    """Each case has series with a sample every 15 s, and the query's result at some times. None means no result."""
    [block] = blocks_of(ROOT / "docs/operations/scale-workers.md")
    [trigger] = yaml.safe_load("\n".join(block.text.splitlines()[1:-1]))["spec"]["triggers"]
    tests = [
        {
            "interval": "15s",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": trigger["metadata"]["query"],
                    "eval_time": time,
                    "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
                }
                for time, value in results.items()
            ],
        }
        for series, results in cases
    ]
    (file := tmp_path / "tests.yaml").write_text(json.dumps({"tests": tests}))
    result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_workers_are_not_stopped_while_the_backlog_is_unknown(tmp_path):
    b_fails = UP | {'up{job="magnetar-brokers",instance="b"}': "1x7 0x32"}
    check(
        tmp_path,
        (UP | {backlog("a"): "_x8 300x3 stale", backlog("b"): "_x8 5x3 stale"}, {"1m": 0, "2m": 305, "6m": 0}),
        (b_fails | {backlog("b"): "900x7 stale", backlog("a"): "_x12 900x28"}, {"150s": 900, "8m": 900}),
        (b_fails | {backlog("b"): "900x7 stale"}, {"8m": 1}),
        ({}, {"1m": None}),
    )


async def scraped(broker, registry):
    await broker.lag_task.stored.refresh()
    await broker.lag_task.measure()
    await broker.controlled.refresh()
    samples = [one for family in registry.collect() for one in family.samples if one.name in (METRIC, PAUSED)]
    return UP | {backlog("a", **one.labels).replace(METRIC, one.name): f"{one.value}x40" for one in samples}


async def test_the_query_finds_a_backlog_without_workers_and_after_a_crash(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
        async with connect(f"127.0.0.1:{broker.port}") as client:
            others = [f"s{number}" for number in range(SHOWN_MAX)]
            topics = {"orders": {"shards": 2, "subscriptions": ["billing"]}, "old": {"subscriptions": others}}
            await client.admin.definitions.apply({"topics": topics})
            empty = await scraped(broker, registry)
            for topic, count in (("old", 50), ("orders", 7)):
                async with client.producer(topic) as producer:
                    for number in range(count):
                        await producer.send(b"job", key=str(number))
            hidden = await scraped(broker, registry)
            assert backlog("a") not in hidden
            await client.admin.topics.delete("old")
        waiting = await scraped(broker, registry)
        await cluster.kill(broker)
        await cluster.end_session(broker)
        broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
        await eventually(lambda: broker.served.idle_count == 2)
        crashed = await scraped(broker, registry)
        cluster.brokers.remove(broker)
        await broker.stop()
        broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
        closed = await scraped(broker, registry)
    results = (empty, 0), (hidden, 1), (waiting, 7), (crashed, 7), (closed, 7)
    check(tmp_path, *((series, {"5m": value}) for series, value in results))


async def test_the_query_starts_no_workers_for_a_paused_subscription(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
        async with connect(broker.address) as client:
            await client.admin.definitions.apply({"topics": {"orders": {"subscriptions": ["billing", "audit"]}}})
            async with client.producer("orders") as producer:
                await producer.send_many([b"job"] * 7)
            for name in ("billing", "audit"):
                await client.admin.subscriptions.pause("orders", name)
        cluster.brokers.remove(broker)
        await broker.stop()
        broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
        paused = await scraped(broker, registry)
        assert backlog("a") in paused
        async with connect(broker.address) as client:
            await client.admin.subscriptions.resume("orders", "billing")
        resumed = await scraped(broker, registry)
    b_fails = paused | {'up{job="magnetar-brokers",instance="b"}': "0x40"}
    check(tmp_path, (paused, {"5m": 0}), (b_fails, {"5m": 0}), (resumed, {"5m": 7}))
