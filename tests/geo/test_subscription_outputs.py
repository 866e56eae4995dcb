"""Scheduled messages, dead letters and pipelines in a replicated namespace."""

import asyncio
import json
from dataclasses import replace

import pytest

from magnetar.client import EARLIEST, LATEST, DeadLetter, NotPrimary
from magnetar.metadata.model.geo_records import GeoPhase
from magnetar.node.rpc import unavailable
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_pb2
from testing.broker_world import eventually
from testing.geo_admin import until
from testing.geo_links import copied, numbers, publish
from testing.geo_subscriptions import (
    BILLING,
    Call,
    backlog,
    fail_over,
    has_backlog,
    pass_hours,
    record_of,
    reported,
    subscribe,
)
from testing.geo_world import TOPIC, Regions, Site

LATER, DEAD = f"{TOPIC}.later", "shop/eu/failures"

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]


def hold_messages(site: Site, topic: str) -> None:
    async def intercept(method: str, request: bytes, call: Call) -> bytes:
        if method == "Replicate" and geo_pb2.ReplicateRequest.FromString(request).topic == topic:
            raise unavailable("the call was lost")
        return await call()

    site.link.intercept = intercept


def release_messages(site: Site) -> None:
    site.link.intercept = lambda _method, _request, call: call()


async def schedule(regions: Regions, *hours: int) -> None:
    """Schedules one message for each number of hours, and waits until the standby has them."""
    async with (await regions.east.client()).producer(TOPIC) as producer:
        for number in hours:
            await producer.send(f"east {number} ".encode(), deliver_after=number * 3600)
    await has_backlog(regions.west, sorted(hours), "schedule", LATER)


def schedule_shard(site: Site) -> ServedShard:
    [shard] = site.broker.served.of_topic(LATER)
    return shard


async def is_waiting_for(site: Site, shard: ServedShard, topic: str) -> None:
    await eventually(
        lambda: f"output topic yet: try again (topic=`{topic}`" in site.broker.geo.subscriptions.status(shard).problem
    )


async def test_only_the_primary_publishes_scheduled_messages_and_a_new_one_publishes_the_rest(linked: Regions) -> None:
    await schedule(linked, 1, 3)
    pass_hours(linked.west, 4)
    pass_hours(linked.east, 2)
    await has_backlog(linked.west, [3], "schedule", LATER)
    assert await numbers(linked.west) == [1]
    shard = schedule_shard(linked.west)

    async def is_idle() -> bool:
        await linked.west.broker.idle_shards.close_unused(0.0, lambda _shard: False)
        return shard.released.is_set()

    await until(is_idle)
    await fail_over(linked.west)
    await copied(linked.east, 2)
    pass_hours(linked.east, 2)
    await has_backlog(linked.east, [], "schedule", LATER)
    assert await numbers(linked.east) == await numbers(linked.west) == [1, 3]


async def test_a_scheduled_message_stays_scheduled_at_the_standby_until_it_has_arrived_there(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.subscriptions.LINK_WAIT_S", 0.05)
    await schedule(linked, 1)
    hold_messages(linked.east, TOPIC)
    pass_hours(linked.east, 2)
    await copied(linked.east, 1)
    await is_waiting_for(linked.east, schedule_shard(linked.east), TOPIC)
    assert await backlog(linked.west, "schedule", LATER) == [1]
    release_messages(linked.east)
    await has_backlog(linked.west, [], "schedule", LATER)
    assert await numbers(linked.west) == [1]


async def test_a_scheduler_pauses_during_a_switch_and_resumes_if_it_is_undone(linked: Regions) -> None:
    await schedule(linked, 1)
    east, task = linked.east, schedule_shard(linked.east).work.find(SchedulerTask)
    assert task is not None
    await east.store_record(replace(east.record(), phase=GeoPhase.DRAINING, deadline_us=1 << 62))
    await task.finish()
    pass_hours(east, 2)
    await task.finish()
    assert (task.messages, task.is_needed) == (1, False)
    await east.store_record(replace(east.record(), phase=GeoPhase.ACTIVE))
    await copied(east, 1)


async def test_a_failed_message_is_acknowledged_at_the_standby_only_after_its_dead_letter_is_there(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.subscriptions.LINK_WAIT_S", 0.05)
    east, client = linked.east, await linked.east.client()
    await client.admin.namespaces.policy("shop/eu", geo_subscriptions=BILLING)
    await subscribe(east)
    await publish(east, [5])
    await copied(linked.west, 1)
    hold_messages(east, DEAD)
    async with client.queue_consumer(
        TOPIC, subscription=BILLING, dead_letter=DeadLetter(after=1, topic=DEAD)
    ) as consumer:
        await consumer.nack(await consumer.receive())
        await has_backlog(east, [])

    async def is_stored() -> bool:
        record = await record_of(east)
        return record is not None and record.geo is not None and record.geo.outputs == (DEAD,)

    await until(is_stored)
    east.brokers.remove(broker := east.broker)
    await broker.stop()
    await east.start_broker()
    assert await backlog(east) == []
    await is_waiting_for(east, *east.broker.served.of_topic(TOPIC), DEAD)
    assert await backlog(linked.west) == [5]
    release_messages(east)
    await has_backlog(linked.west, [])
    assert await backlog(linked.west, "redrive", DEAD) == [5]


async def test_a_local_consumer_of_the_standby_is_told_how_to_keep_dead_letters(linked: Regions) -> None:
    consumer = (await linked.west.client()).queue_consumer(TOPIC, subscription="x", dead_letter=DeadLetter(after=1))
    with pytest.raises(NotPrimary, match="a local subscription needs one with --geo off"):
        await consumer.__aenter__()


@pytest.mark.process
@pytest.mark.parametrize("name", ["east", "west"])
async def test_a_pipeline_runs_in_either_cluster_with_a_local_subscription(linked: Regions, name: str) -> None:
    from magnetar.pipelines import Pipeline
    from magnetar.pipelines._runtime.runner import PipelineRun

    site = getattr(linked, name)
    client, pipeline = await site.client(), Pipeline("copy")
    pipeline.stream(TOPIC, columns={"n": "BIGINT"})
    pipeline.sql(f'SELECT n FROM "{TOPIC}"', to="out")
    async with (await linked.east.client()).producer(TOPIC) as producer:
        await producer.send(b'{"n": 1}')
    run = PipelineRun(client, pipeline, start=EARLIEST)
    async with client.reader("out", start=EARLIEST, create=True) as reader, asyncio.TaskGroup() as tasks:
        tasks.create_task(run.run())
        assert json.loads((await reader.receive()).payload) == {"n": 1}
        run.stop()
    await reported(linked.east)
    [record] = await site.broker.topics.subscriptions.all(TOPIC)
    assert (record.is_local, record.geo) == (True, None)
    assert await site.peer.broker.topics.subscriptions.all(TOPIC) == []
    await client.admin.subscriptions.seek(TOPIC, record.name, LATEST)
