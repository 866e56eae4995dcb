"""Consumer lag, as metrics show it and as the health of the cluster reports it."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.broker.health import checks as health
from magnetar.broker.stats import lag, stored_lags
from magnetar.broker.stats.lag import LagMeasurement, Lags, SubscriptionLag
from magnetar.metadata.model.records import RetentionPolicy
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import TOPIC, Calls, Cluster, ProduceClient, batch, eventually
from testing.consume_world import EARLIEST, QUEUE, ConsumeClient

Connect = Callable[[Broker], Calls]
METRICS = ("backlog_messages", "backlog_bytes", "oldest_seconds")


class Scraped:
    """A broker with a topic of two shards, and what its metrics show."""

    def __init__(self, broker: Broker, registry: CollectorRegistry, calls: Calls) -> None:
        self.broker = broker
        self.calls = calls
        self.shards: list[int] = []
        self._registry = registry

    async def lags(self, metric: str = "backlog_messages") -> dict[str, float]:
        """By subscription."""
        await self.broker.lag_task.measure()
        samples = [s for family in self._registry.collect() for s in family.samples]
        found = [s for s in samples if s.name == f"magnetar_subscription_{metric}"]
        assert {s.labels["topic"] for s in found} <= {TOPIC}
        shown = {s.labels["subscription"]: s.value for s in found}
        assert len(shown) == len(found)
        return shown

    async def subscribe(self, name: str) -> None:
        request = pb.CreateSubscriptionRequest(topic=TOPIC, subscription=name, type=QUEUE)
        await self.calls.admin("CreateSubscription", request, pb.CreateSubscriptionResponse)

    async def publish(self, messages: int) -> None:
        """So many to each shard."""
        async with ProduceClient(self.calls) as client:
            for place, shard in enumerate(self.shards):
                await client.open(shard, place + 1)
                slot = place * (1 << 16) // len(self.shards)
                await client.publish(batch(messages - 1, count=messages, size=100, slot=slot), handle=place + 1)
                await client.responses(1)

    async def health(self) -> pb.ClusterHealthResponse:
        return await self.calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)


@pytest.fixture
async def scraped(cluster: Cluster, connect: Connect) -> Scraped:
    registry = CollectorRegistry()
    broker = await cluster.start_broker(registry=registry)
    world = Scraped(broker, registry, connect(broker))
    world.shards = [shard.shard_id for shard in (await world.calls.create_topic(shards=2)).shards]
    return world


async def test_a_subscription_of_several_shards_is_one_series_until_it_catches_up(scraped: Scraped) -> None:
    await scraped.subscribe("audit")
    assert await scraped.lags() == {}
    await scraped.publish(10)
    assert await scraped.lags() == {"audit": 20}
    assert (await scraped.lags("backlog_bytes"))["audit"] > 2_000
    assert 0 <= (await scraped.lags("oldest_seconds"))["audit"] < 20
    async with ConsumeClient(scraped.calls) as client:
        for shard, left in zip(scraped.shards, (10, 0), strict=True):
            await client.open(shard, shard)
            await client.ack((0, 10), handle=shard, request_id=shard)
            assert (await scraped.lags()).get("audit", 0) == left
    assert [await scraped.lags(metric) for metric in METRICS] == [{}, {}, {}]


async def test_the_series_of_a_deleted_subscription_vanishes(scraped: Scraped) -> None:
    await scraped.subscribe("audit")
    await scraped.subscribe("billing")
    await scraped.publish(10)
    assert await scraped.lags() == {"audit": 20, "billing": 20}
    request = pb.DeleteSubscriptionRequest(topic=TOPIC, subscription="audit")
    await scraped.calls.admin("DeleteSubscription", request, pb.DeleteSubscriptionResponse)
    assert await scraped.lags() == {"billing": 20}


async def test_an_idle_shard_counts_with_the_lag_that_it_was_closed_with(scraped: Scraped) -> None:
    await scraped.subscribe("audit")
    await scraped.publish(10)
    served = scraped.broker.served
    await eventually(lambda: not any(shard.in_use for shard in served))
    await scraped.broker.idle_shards.close_unused(0.0, lambda _: False)
    assert (len(served), served.idle_count) == (0, 2)
    assert await scraped.lags() == {"audit": 20}
    for shard in scraped.shards:
        await served.open(shard)
    assert await scraped.lags() == {"audit": 20}
    await scraped.calls.admin("DeleteTopic", pb.DeleteTopicRequest(topic=TOPIC), pb.DeleteTopicResponse)
    assert await scraped.lags() == {}


async def test_health_names_a_subscription_that_holds_much_while_it_has_no_consumer(
    scraped: Scraped, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "HELD_BYTES_MIN", 2_000)  # More than one of the two shards holds.
    await scraped.subscribe("audit")
    await scraped.publish(10)
    await scraped.broker.lag_task.measure()
    found = await scraped.health()
    assert (found.healthy, list(found.problems)) == (True, [])
    [notice] = found.notices
    assert f"subscription audit of topic {TOPIC} has no consumer" in notice
    assert f"`magnetar subscriptions delete {TOPIC} audit`" in notice
    async with ConsumeClient(scraped.calls) as client:
        for shard in scraped.shards:
            await client.open(shard, shard, start=EARLIEST)
        await scraped.broker.lag_task.measure()
        assert list((await scraped.health()).notices) == []


async def test_health_names_a_broker_that_does_not_report_its_subscriptions(scraped: Scraped, cluster: Cluster) -> None:
    other = await cluster.start_broker("other")
    await eventually(lambda: len(scraped.broker.view.brokers()) == 2)
    assert list((await scraped.health()).notices) == []
    await cluster.kill(other)
    found = await scraped.health()
    assert found.healthy
    [notice] = found.notices
    assert notice.startswith("broker other did not report its shards: ")


def measured(*shards: Lags) -> LagMeasurement:
    measurement = LagMeasurement(1_000)
    for _ in measurement.steps((), dict(enumerate(shards))):
        pass
    return measurement


def test_a_subscription_is_shown_if_it_is_behind_most_by_any_metric(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lag, "SHOWN_MAX", 1)
    others = {("t", f"s{number}"): SubscriptionLag(8, 8, 101) for number in range(2 * lag.RANKED_PER_STEP)}
    most = {
        ("t", "many"): SubscriptionLag(9, 1, 500),
        ("t", "large"): SubscriptionLag(1, 9, 500),
        ("t", "old"): SubscriptionLag(1, 1, 100),
    }
    assert measured(most, others).behind_most == measured(others, most).behind_most == most


def test_a_consumer_in_one_shard_attends_the_subscription(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lag, "REPORTED_MAX", 1)
    free, attended = SubscriptionLag(1, 5, 100), SubscriptionLag(2, 7, 50, consumers=1)
    small = SubscriptionLag(1, 4, 100)
    found = measured({("t", "a"): free, ("t", "b"): free, ("t", "c"): small}, {("t", "a"): attended})
    assert found.behind_most["t", "a"] == SubscriptionLag(3, 12, 50, 1)
    assert found.unattended == {("t", "b"): free}


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
async def test_a_backlog_is_shown_after_a_restart_without_any_client(
    cluster: Cluster, connect: Connect, scraped: Scraped, is_killed: bool
) -> None:
    await scraped.subscribe("audit")
    await scraped.publish(10)
    if is_killed:
        await cluster.kill(scraped.broker)
        await cluster.end_session(scraped.broker)
    else:
        cluster.brokers.remove(scraped.broker)
        await scraped.broker.stop()
    registry = CollectorRegistry()
    broker = await cluster.start_broker(registry=registry)
    restarted = Scraped(broker, registry, connect(broker))
    if is_killed:
        await eventually(lambda: broker.served.idle_count == 2)
    await broker.lag_task.stored.refresh()
    assert await restarted.lags() == {"audit": 20}
    assert (await restarted.lags("backlog_bytes"))["audit"] > 2_000
    assert is_killed or len(broker.served) == 0, "cleanly closed shards stay closed"
    await broker.shard(TOPIC, scraped.shards[0])
    assert await restarted.lags() == {"audit": 20}, "a shard that was opened counts once"
    await broker.delete_topic(TOPIC)
    await eventually(lambda: not broker.lag_task.stored.lags)
    assert await restarted.lags() == {}


@pytest.mark.parametrize(("changes_max", "reads"), [(2, 2), (1, 0)])
async def test_many_shards_that_change_their_owner_are_scanned_instead_of_read_one_by_one(
    cluster: Cluster, scraped: Scraped, monkeypatch: pytest.MonkeyPatch, changes_max: int, reads: int
) -> None:
    monkeypatch.setattr(stored_lags, "CHANGES_MAX", changes_max)
    monkeypatch.setattr(stored_lags, "REFRESH_S", 3600)
    await scraped.subscribe("audit")
    await scraped.publish(10)
    cluster.brokers.remove(scraped.broker)
    await scraped.broker.stop()
    stored = (await cluster.start_broker()).lag_task.stored
    await stored.refresh()
    read, shards_read = stored._read, []

    async def recorded(shard_id: int) -> bool:
        shards_read.append(shard_id)
        return await read(shard_id)

    monkeypatch.setattr(stored, "_read", recorded)
    stored._owners_changed(scraped.shards)
    assert not stored.lags
    for _ in range(2):
        await stored.refresh()
    assert (len(shards_read), sorted(stored.lags)) == (reads, sorted(scraped.shards))


@pytest.mark.parametrize("quota_bytes", [0, 1_000])
async def test_a_scan_of_many_shards_reads_only_the_topics_that_have_a_quota(
    cluster: Cluster, scraped: Scraped, monkeypatch: pytest.MonkeyPatch, quota_bytes: int
) -> None:
    monkeypatch.setattr(stored_lags, "READS_PER_REFRESH", 1)
    monkeypatch.setattr(stored_lags, "REFRESH_S", 3600)
    await scraped.subscribe("audit")
    await scraped.publish(10)
    quota = RetentionPolicy(quota_bytes=quota_bytes)
    await scraped.broker.topics.change_policy(TOPIC, lambda policy: replace(policy, keeping=quota))
    cluster.brokers.remove(scraped.broker)
    await scraped.broker.stop()
    broker = await cluster.start_broker()
    await broker.lag_task.stored.refresh()
    assert (broker.topics.known_layout(TOPIC) is not None, len(broker.served)) == (bool(quota_bytes), bool(quota_bytes))
