"""A subscription that delivers nothing without a reason is counted and woken."""

from collections.abc import Callable

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.broker.health.stall_watch import CHECK_S, STALLED_CHECKS, StallWatch
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from testing.broker_world import Calls, Cluster, ProduceClient, batch
from testing.consume_world import ConsumeClient


async def test_only_a_standstill_without_a_reason_counts(
    cluster: Cluster, connect: Callable[[Broker], Calls], monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = CollectorRegistry()
    broker = await cluster.start_broker(registry=registry)
    calls = connect(broker)
    watch = StallWatch(broker.served, broker.metrics.returned.stalled_seconds)

    async def stalled_s(looks: int) -> float:
        for _ in range(looks):
            await watch.check()
        return registry.get_sample_value("magnetar_broker_stalled_seconds_total") or 0.0

    shard = (await calls.resolve()).shards[0].shard_id
    async with ProduceClient(calls) as producer, ConsumeClient(calls) as client:
        await producer.open(shard)
        await client.open(shard, messages=1)
        await client.caught_up()
        await producer.publish(batch(0), batch(1, 0))
        await client.offsets(1)
        assert await stalled_s(2 * STALLED_CHECKS) == 0, "the consumer has no credit"
        with monkeypatch.context() as broken:
            broken.setattr(DispatchTask, "wake", lambda self: None)
            await client.credit(5)
            (subscription,) = next(iter(broker.served)).subscriptions.values()
            while subscription.facts().standstill is None:
                await client.ack((0, 1), request_id=1)
            assert await stalled_s(STALLED_CHECKS - 1) == 0
        assert await stalled_s(1) == CHECK_S
        assert (await client.delivery()).first_offset == 1, "it was woken"
        assert await stalled_s(2 * STALLED_CHECKS) == CHECK_S
