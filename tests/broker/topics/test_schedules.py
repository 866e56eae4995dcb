"""Messages with a due time, from the client to the topic, through brokers that come and go."""

import asyncio
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import AsyncMock

import pytest
from fastcrc import crc32

from magnetar.broker.broker import Broker
from magnetar.broker.topics import delay_limit
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.client import (
    EARLIEST,
    Batching,
    Client,
    ClientClosed,
    ClusterUnavailable,
    DeadLetter,
    InvalidArgument,
    MessageId,
    MessageTooLarge,
    OperationRefused,
    ProducerFenced,
    QuotaExceeded,
    Reader,
    connect,
)
from magnetar.client._producer.router import Router
from magnetar.client._producer.scheduled import ScheduledSends
from magnetar.client._transport.broker_error import BrokerError
from magnetar.placement.shard_table import ServingState
from magnetar.roles.schedule_client import schedule_client
from magnetar.shard.scheduling import finished_messages, scheduler_task
from magnetar.shard.scheduling.scheduler import ScheduledMessage
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.wire.names import DUE_PROPERTY
from testing.broker_world import PATIENCE_S, Calls, Cluster, ProduceClient, batch, eventually, sampled
from testing.sparse_schedules import resume_move, rewrite
from testing.timeouts import quotas_reported_early

HOUR_US = 3600 * 1_000_000


@pytest.fixture(autouse=True)
def clocks_are_looked_at_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests put the clock forward."""
    monkeypatch.setattr(scheduler_task, "CLOCK_CHECKED_S", 0.02)


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
async def reader(client: Client) -> AsyncIterator[Reader]:
    """Of the topic."""
    await client.admin.topics.create("orders")
    async with client.reader("orders", start=EARLIEST) as reader:
        yield reader


async def test_a_message_enters_its_topic_when_it_is_due_as_it_was_sent(
    cluster: Cluster, client: Client, reader: Reader
) -> None:
    event_time, hour = datetime(2020, 2, 3, 4, 5, 6, 789_012, tzinfo=UTC), timedelta(hours=1)
    due = datetime.now(UTC) + 2 * hour
    async with client.producer("orders") as producer:
        later = await producer.send(b"later", key="k", properties={"a": "1"}, event_time=event_time, deliver_at=due)
        await producer.send(b"soon", deliver_after=hour)
        await producer.send(b"past", deliver_after=-hour)
        await producer.send(b"now")
    assert [(await reader.receive()).payload for _ in range(2)] == [b"past", b"now"]
    cluster.ahead_us += HOUR_US + 1
    soon = await reader.receive()
    assert (soon.payload, soon.key, soon.properties) == (b"soon", None, {})
    cluster.ahead_us += HOUR_US
    last = await reader.receive()
    assert (last.payload, last.key, last.properties, last.event_time) == (b"later", "k", {"a": "1"}, event_time)
    assert last.publish_time >= due
    assert later.shard != last.id.shard


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_flushing_and_closing_wait_for_the_first_message_with_a_due_time(
    client: Client, is_flushed: bool
) -> None:
    """It opens the schedule first."""
    async with client.producer("orders") as producer:
        sending = asyncio.create_task(producer.send(b"1", deliver_after=timedelta(hours=1)))
        await asyncio.sleep(0)
        if is_flushed:
            await producer.flush()
            assert sending.done()
    assert (await sending).offset == 0


async def test_no_message_overtakes_one_that_waits_for_its_schedule(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    hour = timedelta(hours=1)
    opened, later = ScheduledSends._open, []

    async def open_and_send(sends: ScheduledSends) -> Any:
        schedule = await opened(sends)
        later.append(asyncio.create_task(producer.send(b"2", sequence=2, deliver_after=hour)))
        return schedule

    monkeypatch.setattr(ScheduledSends, "_open", open_and_send)
    async with client.producer("orders", name="shop") as producer:
        assert (await producer.send(b"1", sequence=1, deliver_after=hour)).offset == 0
        assert (await later[0]).offset == 1


@pytest.mark.parametrize("name", [None, "shop"])
async def test_a_message_creates_a_schedule_again_that_was_deleted(client: Client, name: str | None) -> None:
    """Deleting it takes all messages back."""
    async with client.producer("orders", name=name) as producer:
        for _ in range(2):
            sending = [producer.send(b"%d" % number, key="k", deliver_after=timedelta(hours=1)) for number in range(3)]
            assert [sent.offset for sent in await asyncio.gather(*sending)] == [0, 1, 2]
            await client.admin.topics.delete("orders.later")


async def test_flushing_ends_although_later_messages_try_to_open_the_schedule(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ScheduledSends, "_open", AsyncMock(side_effect=ClusterUnavailable("no broker answers")))
    async with client.producer("orders") as producer:

        async def send_again_and_again() -> None:
            while True:
                with suppress(ClusterUnavailable):
                    await producer.send(b"1", deliver_after=timedelta(hours=1))

        sending = asyncio.create_task(send_again_and_again())
        await asyncio.sleep(0)
        async with asyncio.timeout(PATIENCE_S / 2):
            await producer.flush()
        sending.cancel()


async def test_flushing_waits_for_a_message_that_creates_its_schedule_again(broker: Broker, client: Client) -> None:
    hour = timedelta(hours=1)
    async with client.producer("orders") as producer:
        await producer.send(b"0", deliver_after=hour)
        for shard in broker.served:
            shard.pause_producers()
        sending = asyncio.create_task(producer.send(b"1", deliver_after=hour))
        await asyncio.sleep(0)
        flushing = asyncio.create_task(producer.flush())
        await asyncio.sleep(0)
        await client.admin.topics.delete("orders.later")
        await flushing
        assert [shard.log.end_offset for shard in broker.served if shard.topic.endswith("orders.later")] == [1]
        assert (await sending).offset == 0


async def test_flushing_sends_messages_with_a_due_time_although_the_topic_stores_nothing(
    broker: Broker, client: Client
) -> None:
    async with client.producer("orders", batching=Batching(linger=PATIENCE_S * 2)) as producer:

        def send() -> list[asyncio.Task[MessageId]]:
            delays = None, timedelta(hours=1)
            return [asyncio.create_task(producer.send(b"1", deliver_after=delay)) for delay in delays]

        opening = send()
        await asyncio.sleep(0)
        await producer.flush()
        await asyncio.gather(*opening)
        [shard] = broker.served.of_topic("public/default/orders")
        shard.pause_producers()
        now, later = send()
        await asyncio.sleep(0)
        flushing = asyncio.create_task(producer.flush())
        async with asyncio.timeout(PATIENCE_S):
            await later
        assert not now.done()
        broker.served.release(shard, "it stored nothing")
        await flushing
        await now


async def test_a_message_is_not_lost_behind_one_that_creates_its_schedule_again(
    broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a higher sequence it would count as stored."""
    fail, later = Router.shard_failed, []

    def fail_and_send(shard_producers: Router, refused: BrokerError) -> None:
        later.append(asyncio.create_task(send(2)))
        fail(shard_producers, refused)

    async with client.producer("orders", name="shop") as producer:

        async def send(sequence: int) -> MessageId:
            return await producer.send(b"x", sequence=sequence, deliver_after=timedelta(hours=1))

        await send(0)
        for shard in broker.served:
            shard.pause_producers()
        first = asyncio.create_task(send(1))
        await asyncio.sleep(0)
        monkeypatch.setattr(Router, "shard_failed", fail_and_send)
        await client.admin.topics.delete("orders.later")
        assert (await first).offset == 0
        with pytest.raises(InvalidArgument, match="send it again first"):
            await later[0]
        assert (await send(2)).offset == 1


async def test_closing_a_client_waits_for_the_first_message_with_a_due_time(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        producer = await client.producer("orders").__aenter__()
        sending = asyncio.create_task(producer.send(b"1", deliver_after=timedelta(hours=1)))
        await asyncio.sleep(0)
    assert (await sending).offset == 0


async def test_a_message_whose_schedule_cannot_be_opened_fails_when_its_producer_is_closed(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ScheduledSends, "_open", lambda _: asyncio.sleep(PATIENCE_S))
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer("orders") as producer:
            sending = asyncio.create_task(producer.send(b"1", deliver_after=timedelta(hours=1)))
            await asyncio.sleep(0)
            monkeypatch.setattr(producer, "_timeout_s", 0.01)  # For closing only: opening may take long.
        with pytest.raises(ClientClosed, match="the message is not stored"):
            await sending


@pytest.mark.slow
@pytest.mark.parametrize("is_split", [False, True])
async def test_a_new_owner_publishes_a_list_again_that_the_old_one_has_published(
    cluster: Cluster,
    broker: Broker,
    client: Client,
    reader: Reader,
    monkeypatch: pytest.MonkeyPatch,
    is_split: bool,
) -> None:
    """The old owner dies after its topic has stored the list, and before it acknowledges it.

    The topic's shard may be split meanwhile.
    """
    target = broker.schedules.target
    assert target is not None
    publish, published = target.publish, asyncio.Event()

    async def publish_and_hang(*arguments: Any) -> Mapping[int, str]:
        await publish(*arguments)
        published.set()
        return await asyncio.Future()

    monkeypatch.setattr(target, "publish", publish_and_hang)
    async with client.producer("orders") as producer:
        for number in range(5):
            await producer.send(str(number).encode(), key="k", deliver_after=timedelta(hours=1))
        cluster.ahead_us += HOUR_US + 1
        await asyncio.wait_for(published.wait(), PATIENCE_S)
        if is_split:
            await client.admin.topics.split("orders")
        await cluster.start_broker("broker1", trim_interval_s=0.1)
        await cluster.kill(broker)
        await cluster.end_session(broker)
        await producer.send(b"5", key="k", deliver_after=timedelta(seconds=-1))
        cluster.ahead_us += HOUR_US
        await producer.send(b"6", key="k", deliver_after=timedelta(hours=1))
    assert [(await reader.receive()).payload for _ in range(7)] == [b"%d" % number for number in range(7)]


async def test_an_idle_schedule_is_opened_in_time(cluster: Cluster, broker: Broker, client: Client) -> None:
    async def idle() -> ServingState | None:
        await broker.idle_shards.close_unused(0.0, lambda shard_id: False)
        await broker.idle_shards.open_due()
        return broker.served.state(schedule)

    async with client.producer("orders") as producer:
        schedule = (await producer.send(b"1", deliver_after=timedelta(hours=2))).shard
        assert await idle() is ServingState.SERVING
    shard = broker.served.get(schedule)
    assert shard is not None
    await eventually(lambda: not shard.in_use)
    assert await idle() is ServingState.IDLE
    cluster.ahead_us += HOUR_US
    assert await idle() is ServingState.IDLE
    cluster.ahead_us += HOUR_US - 30 * 1_000_000
    assert await idle() is ServingState.SERVING
    assert await idle() is ServingState.SERVING
    cluster.ahead_us += 30 * 1_000_000
    async with client.reader("orders", start=EARLIEST) as reader:
        assert (await reader.receive()).payload == b"1"


async def test_after_all_brokers_have_stopped_schedules_need_no_client_to_go_on(cluster: Cluster) -> None:
    broker = await cluster.start_broker()
    async with connect(broker.address) as client, client.producer("orders") as producer:
        await producer.send(b"1", deliver_after=timedelta(hours=1))
    cluster.brokers.remove(broker)
    await broker.stop()
    cluster.ahead_us += HOUR_US
    again = await cluster.start_broker("broker1", trim_interval_s=0.05)
    await eventually(lambda: again.metrics.published_messages.value == 1)


@pytest.mark.parametrize("event", ["none", "split", "restart", "lost cursor"])
async def test_a_sparse_schedule_frees_its_space_and_keeps_the_ids_and_the_order_of_its_messages(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    due = datetime.now(UTC) + timedelta(days=360)
    async with client.producer("orders", compression="none") as producer:
        sends = [
            producer.send(bytes(1000), key="k", deliver_after="1h")
            if number % 20
            else producer.send(b"%d" % number, key="k", deliver_at=due)
            for number in range(60)
        ]
        ids = (await asyncio.gather(*sends))[::20]
        if event == "split":
            await client.admin.topics.split("orders.later")
        ids.append(await producer.send(b"60", key="k", deliver_at=due))
    cluster.ahead_us += 2 * HOUR_US
    shard = await broker.shard("public/default/orders.later", ids[0].shard)
    task = shard.work.find(SchedulerTask)
    await eventually(lambda: task.messages <= len(ids))
    await rewrite(shard, monkeypatch)
    assert shard.log.backlog_bytes(0) < 5000
    if event == "restart":
        await broker.stop()
        broker = await cluster.start_broker("broker1")
    elif event == "lost cursor":
        task.stop()
        await shard.log.seek(SCHEDULE_SUBSCRIPTION, 0)
        task.start()
    async with connect(broker.address, timeout=PATIENCE_S) as other, other.producer("orders") as producer:
        assert [one.message.id for one in await other.admin.subscriptions.peek("orders.later", "schedule")] == ids
        assert await producer.cancel(ids.pop(1))
        cluster.ahead_us += 360 * 24 * HOUR_US
        async with other.reader("orders", start=EARLIEST) as again:
            found = [await again.receive() for _ in range(60)][57:]
    assert [(one.payload, one.key, one.properties) for one in found] == [(n, "k", {}) for n in (b"0", b"40", b"60")]
    assert [one.original_id for one in found] == ids


async def test_the_health_check_reports_a_sparse_schedule_that_cannot_free_its_space(
    broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with client.producer("orders") as producer:
        ids = [await producer.send(b"", deliver_after="1h") for _ in range(2)]
        assert await producer.cancel(ids[1])
    log = broker.served.get(ids[0].shard).log
    monkeypatch.setattr("magnetar.managed_log.compactor.Removal.rewrite_all", AsyncMock(side_effect=TimeoutError))
    monkeypatch.setattr("magnetar.managed_log.compactor.FAILURES_REPORTED", 1)
    assert not broker.policy_notices.notices()
    monkeypatch.setattr(finished_messages, "SPARSE", 1)
    monkeypatch.setattr(finished_messages, "SPARSE_BYTES_MIN", 0)
    await log.trim()
    await eventually(broker.policy_notices.notices)
    assert any(
        "orders.later" in one and "bookies did not respond" in one
        for one in (await client.admin.cluster.health(fresh=True)).notices
    )


async def test_a_move_that_an_older_version_has_begun_is_completed(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader
) -> None:
    async with client.producer("orders") as producer:
        id = await producer.send(b"far", key="k", deliver_after="1h")
    await resume_move(shard := broker.served.get(id.shard), [0])
    await eventually(lambda: shard.log.cursors[SCHEDULE_SUBSCRIPTION].floor == 1)
    assert shard.log.end_offset == 2
    cluster.ahead_us += 2 * HOUR_US
    last = await reader.receive()
    assert (last.payload, last.key, last.properties, last.original_id) == (b"far", "k", {}, id)


async def test_metrics_count_scheduled_messages_and_show_how_late_they_are(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish, go_on = broker.schedules.target.publish, asyncio.Event()

    async def publish_late(*arguments: Any) -> Any:
        await go_on.wait()
        return await publish(*arguments)

    def figures() -> tuple[float, ...]:
        metrics = broker.metrics.schedules
        return (
            sampled(metrics._messages, "magnetar_broker_scheduled_messages"),
            sampled(metrics._late, "magnetar_broker_schedule_late_seconds"),
        )

    monkeypatch.setattr(broker.schedules.target, "publish", publish_late)
    async with client.producer("orders") as producer:
        for _ in range(3):
            await producer.send(b"", deliver_after=timedelta(hours=1))
    await eventually(lambda: figures() == (3, 0))
    cluster.ahead_us += 2 * HOUR_US
    await eventually(lambda: figures()[1] >= 3600)
    go_on.set()
    for _ in range(3):
        await reader.receive()
    await eventually(lambda: figures() == (0, 0))


async def test_a_message_that_its_topic_refuses_does_not_hold_up_others(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader
) -> None:
    async with client.producer("orders") as producer:
        for payload in (b"1", bytes(2_000_000), b"2"):
            await producer.send(payload, key="k", deliver_after=timedelta(hours=1))
        broker.api.publishing.sizes.default_bytes = 1_000_000
        cluster.ahead_us += HOUR_US + 1
        assert [(await reader.receive()).payload for _ in range(2)] == [b"1", b"2"]
        task = next(shard.work.find(SchedulerTask) for shard in broker.served if SchedulerTask in shard.work)
        await eventually(lambda: bool(task.refused()))
        [notice] = (await client.admin.cluster.health()).notices
        assert "1 message in public/default/orders.later cannot be published to the target topic" in notice
        assert "too large" in notice
        broker.api.publishing.sizes.default_bytes = 5_000_000
        cluster.ahead_us += HOUR_US
        assert len((await reader.receive()).payload) == 2_000_000
        await eventually(lambda: not task.refused())


async def test_refused_messages_that_were_taken_back_leave_room_for_others(
    cluster: Cluster, broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler_task, "REFUSED_MAX", 1)
    async with client.producer("orders") as producer:
        ids = [await producer.send(bytes(2_000_000), deliver_after=timedelta(hours=hours)) for hours in (1, 3)]
    broker.api.publishing.sizes.default_bytes = 1_000_000
    task = next(shard.work.find(SchedulerTask) for shard in broker.served if SchedulerTask in shard.work)
    for id in ids:
        cluster.ahead_us += 2 * HOUR_US
        await eventually(lambda id=id: list(task.refused()) == [id.offset])  # type: ignore[misc]
        assert await client.admin.subscriptions.skip("orders.later", "schedule", id=id) == 1


async def test_a_refused_message_is_not_lost_when_a_later_one_is_stored_and_the_owner_dies(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = broker.schedules.target
    assert target is not None
    publish, all_stored = target.publish, asyncio.Event()
    [topic] = broker.served.of_topic("public/default/orders")

    async def publish_and_hang(*arguments: Any) -> Any:
        refused = await publish(*arguments)
        if topic.log.end_offset == 2:
            all_stored.set()
            await asyncio.Future()
        return refused

    monkeypatch.setattr(target, "publish", publish_and_hang)
    async with client.producer("orders") as producer:
        for payload in (b"1", bytes(200_000), b"2"):
            await producer.send(payload, key="k", deliver_after=timedelta(hours=1))
        broker.api.publishing.sizes.default_bytes = 100_000
        cluster.ahead_us += HOUR_US + 1
        await asyncio.wait_for(all_stored.wait(), PATIENCE_S)
    await cluster.start_broker("broker1", trim_interval_s=0.05)
    await cluster.kill(broker)
    await cluster.end_session(broker)
    cluster.ahead_us += HOUR_US
    assert [len((await reader.receive()).payload) for _ in range(3)] == [1, 1, 200_000]


@pytest.mark.slow
async def test_a_schedule_refuses_more_than_it_can_remember(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler_task, "SCHEDULED_MAX", 1)
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer("orders") as producer:
        await producer.send(b"1", deliver_after=timedelta(hours=1))
        with (
            quotas_reported_early(),
            pytest.raises(QuotaExceeded, match="too many scheduled messages are waiting here"),
        ):
            await producer.send(b"2", deliver_after=timedelta(hours=1))


@pytest.mark.slow
async def test_a_broker_that_has_too_many_delayed_messages_takes_a_few_more_in_each_schedule(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delay_limit, "MESSAGES_MAX", 3)
    monkeypatch.setattr(scheduler_task, "DELAYED_FEW", 2)
    broker = await cluster.start_broker("broker1", trim_interval_s=0.02)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer("orders") as orders, client.producer("bills") as bills:
            hour = timedelta(hours=1)
            for _ in range(3):
                await orders.send(b"1", deliver_after=hour)
            await eventually(lambda: broker.delay_limit.is_reached)
            with quotas_reported_early(), pytest.raises(QuotaExceeded, match="in this broker: try again later, or add"):
                await orders.send(b"2", deliver_after=hour)
            await bills.send(b"3", deliver_after=hour)
        await client.admin.topics.delete("orders.later")
        await eventually(lambda: not broker.delay_limit.is_reached)


async def test_only_its_topic_takes_messages_from_a_schedule(client: Client) -> None:
    async with client.producer("orders") as producer:
        await producer.send(b"1", deliver_after=timedelta(hours=1))
    topic, subscriptions = "orders.later", client.admin.subscriptions
    for attempt in (
        client.queue_consumer(topic, subscription="schedule").__aenter__(),
        client.stream_consumer(topic, subscription="mine").__aenter__(),
        subscriptions.create(topic, "mine"),
        subscriptions.delete(topic, "schedule"),
        subscriptions.seek(topic, "schedule", EARLIEST),
    ):
        with pytest.raises(OperationRefused, match="subscribe to that topic instead"):
            await attempt
    await client.admin.topics.delete("orders")
    assert await client.admin.topics.list() == []


async def test_a_message_that_waits_is_shown_with_its_time_and_can_be_taken_back(
    cluster: Cluster, client: Client, reader: Reader
) -> None:
    due, subscriptions = datetime.now(UTC) + timedelta(days=30), client.admin.subscriptions
    async with client.producer("orders") as producer:
        sent = await producer.send(b"1", deliver_at=due)
        await producer.send(b"2", deliver_at=due)
    [cause] = [cause for cause in await subscriptions.explain("orders") if cause.code == "scheduled"]
    assert "2 messages in orders.later will be published when due" in cause.text
    [first, _] = await subscriptions.peek("orders.later", "schedule")
    assert (first.message.id, first.due) == (sent, due)
    assert await subscriptions.skip("orders.later", "schedule", id=sent) == 1
    cluster.ahead_us += 30 * 24 * HOUR_US
    assert (await reader.receive()).payload == b"2"


async def test_a_message_that_is_being_published_cannot_be_taken_back(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may take long, if the topic is at its quota."""
    target = broker.schedules.target
    assert target is not None
    publish, begun, go_on = target.publish, asyncio.Event(), asyncio.Event()

    async def publish_late(*arguments: Any) -> Any:
        begun.set()
        await go_on.wait()
        return await publish(*arguments)

    monkeypatch.setattr(target, "publish", publish_late)
    subscriptions = client.admin.subscriptions
    async with client.producer("orders") as producer:
        due = await producer.send(b"due", deliver_after=timedelta(hours=1))
        await producer.send(b"later", deliver_after=timedelta(hours=2))
        cluster.ahead_us += HOUR_US + 1
        await asyncio.wait_for(begun.wait(), PATIENCE_S)
        assert await subscriptions.skip("orders.later", "schedule", id=due) == 0
        assert await subscriptions.skip("orders.later", "schedule", count=2) == 1
        go_on.set()
        assert (await reader.receive()).payload == b"due"


async def test_dead_letters_stay_when_their_topic_is_deleted_whatever_their_name(client: Client) -> None:
    async with client.queue_consumer("orders", subscription="s", dead_letter=DeadLetter(after=3, topic="orders.later")):
        pass
    await client.admin.topics.delete("orders")
    assert await client.admin.topics.list() == ["public/default/orders.later"]


async def test_an_owner_that_was_replaced_and_publishes_its_list_late_changes_nothing(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = broker.schedules.target
    assert target is not None
    publish, go_on, late = target.publish, asyncio.Event(), list[asyncio.Task[Mapping[int, str]]]()

    async def publish_late(*arguments: Any) -> Mapping[int, str]:
        await go_on.wait()
        return await publish(*arguments)

    async def begin(*arguments: Any) -> Mapping[int, str]:
        """Not even the release of the shard cancels it."""
        late.append(asyncio.create_task(publish_late(*arguments)))
        return await asyncio.shield(late[0])

    monkeypatch.setattr(target, "publish", begin)
    async with client.producer("orders") as producer:
        schedule = (await producer.send(b"1", deliver_after=timedelta(hours=1))).shard
        cluster.ahead_us += HOUR_US + 1
        await eventually(lambda: bool(late))
        other = await cluster.start_broker("broker1", trim_interval_s=0.05)
        await other.ownership.seize(schedule)
        await other.served.open(schedule, preferred_or_not=True)
        assert (await reader.receive()).payload == b"1"
        go_on.set()
        await asyncio.wait(late)
        await producer.send(b"2")
    assert (await reader.receive()).payload == b"2"


async def test_messages_with_a_sequence_are_scheduled_once(cluster: Cluster, client: Client, reader: Reader) -> None:
    for _ in range(2):
        async with client.producer("orders", name="shop") as producer:
            await producer.send(b"1", key="k", sequence=1, deliver_after=timedelta(hours=1))
            await producer.send(b"2", key="k", sequence=2)
            await producer.send(b"3", key="k", sequence=3, deliver_after=timedelta(seconds=-1))
        cluster.ahead_us += HOUR_US + 1
    assert sorted([(await reader.receive()).payload for _ in range(3)]) == [b"1", b"2", b"3"]
    async with client.producer("orders") as producer:
        await producer.send(b"4")
    assert (await reader.receive()).payload == b"4"


async def test_a_producer_that_waits_for_its_schedule_is_closed_at_once_when_that_is_cancelled(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ScheduledSends, "_open", lambda _: asyncio.sleep(2 * PATIENCE_S))
    producer = await client.producer("orders").__aenter__()
    sending = asyncio.create_task(producer.send(b"1", deliver_after=timedelta(hours=1)))
    await asyncio.sleep(0)
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(0.01)
    closing.cancel()
    done, _ = await asyncio.wait({closing, sending}, timeout=PATIENCE_S / 2)
    assert done == {closing, sending}
    assert isinstance(sending.exception(), ClientClosed)
    assert not client._lifetime.children


async def test_cancelling_the_end_of_a_producer_waits_for_no_message_with_a_due_time(
    broker: Broker, client: Client
) -> None:
    delays = None, timedelta(hours=1)
    producer = await client.producer("orders").__aenter__()
    for delay in delays:
        await producer.send(b"1", deliver_after=delay)
    for shard in broker.served:
        shard.pause_producers()
    sending = {asyncio.create_task(producer.send(b"2", deliver_after=delay)) for delay in delays}
    await asyncio.sleep(0)
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(0.01)
    closing.cancel()
    done, _ = await asyncio.wait({closing, *sending}, timeout=PATIENCE_S / 2)
    assert done == {closing, *sending}


async def test_a_message_with_a_sequence_that_failed_with_its_schedule_is_not_passed(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a higher one it would count as stored."""
    hour = timedelta(hours=1)
    async with client.producer("orders", name="shop") as producer:
        with monkeypatch.context() as outage:
            outage.setattr(ScheduledSends, "_open", AsyncMock(side_effect=ClusterUnavailable("no broker answers")))
            with pytest.raises(ClusterUnavailable):
                await producer.send(b"1", sequence=1, deliver_after=hour)
        with pytest.raises(InvalidArgument, match="a sequence must be 0 to"):
            await producer.send(b"1", sequence="1", deliver_after=hour)  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="cancelled_sequence=`1`"):
            await producer.send(b"2", sequence=2, deliver_after=hour)
        assert [(await producer.send(b"x", sequence=n, deliver_after=hour)).offset for n in (1, 2)] == [0, 1]


async def test_times_that_cannot_be_are_refused(cluster: Cluster) -> None:
    broker = await cluster.start_broker()
    async with connect(broker.address) as client, client.producer("orders") as producer:
        now = datetime.now(UTC)
        for due, problem in (
            ({"deliver_at": now + timedelta(days=367)}, "up to 366 days ahead"),
            ({"deliver_at": now.replace(tzinfo=None)}, "must have a timezone"),
            ({"deliver_at": now, "deliver_after": timedelta(1)}, "pass one of them"),
            ({"deliver_after": "soon"}, "must be a timedelta"),
        ):
            with pytest.raises(InvalidArgument, match=problem):
                await producer.send(b"1", **due)  # type: ignore[arg-type]
        with pytest.raises(MessageTooLarge, match="at most 4 MiB"):
            await producer.send(bytes(5_000_000), deliver_after=timedelta(1))
        assert await client.admin.topics.list() == ["public/default/orders"]
        await producer.send(b"1", deliver_after=timedelta(1))


@pytest.mark.slow
async def test_a_schedule_goes_on_when_it_is_split_and_when_its_broker_stops(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader
) -> None:
    async with client.producer("orders") as producer:

        async def schedule(payload: bytes) -> None:
            await producer.send(payload, key=payload.decode(), deliver_after=timedelta(hours=1))

        await schedule(b"1")
        await client.admin.topics.split("orders.later")
        await schedule(b"2")
        await cluster.start_broker("broker1", trim_interval_s=0.05)
        await schedule(b"3")
        cluster.brokers.remove(broker)
        await broker.stop()
        await schedule(b"4")
    cluster.ahead_us += HOUR_US + 1
    assert sorted([(await reader.receive()).payload for _ in range(4)]) == [b"1", b"2", b"3", b"4"]


async def test_a_broker_publishes_to_itself_also_if_its_address_works_only_elsewhere(cluster: Cluster) -> None:
    """Clients reach it through a translated address."""
    broker = await cluster.start_broker(advertised_address="127.0.0.1:1")
    here = schedule_client(broker.ports.links)
    message = ScheduledMessage(0, 0, 0, 1, b"1", None, None, None)
    await broker.topics.create("public/default/orders", 1)
    assert await here.publish("public/default/orders", "p", [(7, message)]) is None
    await here.close()
    assert broker.metrics.published_messages.value == 1


async def test_times_that_no_client_would_send_do_not_hold_up_others(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader
) -> None:
    """Everyone who may publish to the topic may publish to its schedule directly."""
    async with client.producer("orders") as producer:
        shard = (await producer.send(b"1", deliver_after=timedelta(hours=1))).shard
        async with client.producer("orders.later") as direct:
            for digits in (19, 5_000):
                await direct.send(b"never", properties={DUE_PROPERTY: "9" * digits})
        await producer.send(b"2", deliver_after=timedelta(hours=1))
        cluster.ahead_us += HOUR_US + 1
        assert [(await reader.receive()).payload for _ in range(2)] == [b"1", b"2"]
        far = await client.admin.subscriptions.peek("orders.later", "schedule")
        assert [(one.message.id.shard, one.due and one.due.year) for one in far] == [(shard, 9892)] * 2


async def test_a_message_whose_event_time_has_no_date_is_refused_alone(broker: Broker) -> None:
    here = schedule_client(broker.ports.links)
    messages = [(number, ScheduledMessage(0, 0, 0, 1, b"1", None, None, (number % 2) << 62)) for number in (6, 7, 8)]
    await broker.topics.create("public/default/orders", 1)
    number, problem = await here.publish("public/default/orders", "p", messages) or (0, "")
    assert number == 7
    assert "event time" in problem
    await here.close()


async def test_a_batch_that_cannot_be_read_does_not_hold_up_others(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, calls: Calls
) -> None:
    damaged = bytearray(batch(0))
    damaged[-15:] = b"\xff" * 15
    struct.pack_into(">I", damaged, 8, crc32.iscsi(memoryview(damaged)[12:]))
    async with client.producer("orders") as producer, ProduceClient(calls) as raw:
        shard_id = (await producer.send(b"1", deliver_after=timedelta(hours=1))).shard
        await raw.send_open(shard_id, topic="public/default/orders.later")
        await raw.until(lambda: bool(raw.opened))
        await raw.publish(bytes(damaged))
        await raw.responses(1)
        await producer.send(b"2", deliver_after=timedelta(hours=1))
    shard = broker.served.get(shard_id)
    assert shard is not None
    await eventually(lambda: bool(shard.work.find(SchedulerTask) and shard.work.find(SchedulerTask).refused()))
    cluster.ahead_us += HOUR_US + 1
    assert [(await reader.receive()).payload for _ in range(2)] == [b"1", b"2"]


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_key_keeps_its_order_when_its_schedule_is_split(
    cluster: Cluster, broker: Broker, client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch, is_remote: bool
) -> None:
    """The parent needs a list for each message, and keeps one that is due much later."""
    monkeypatch.setattr("magnetar.shard.scheduling.scheduler.LIST_MESSAGES_MAX", 1)
    due = datetime.now(UTC) + timedelta(hours=1)
    async with client.producer("orders") as producer:
        await producer.send(b"far", key="k", deliver_after=timedelta(days=9))
        await asyncio.gather(*(producer.send(b"%d" % number, key="k", deliver_at=due) for number in range(10)))
        await client.admin.topics.split("orders.later")
        child = (await producer.send(b"10", key="k", deliver_at=due)).shard
    if is_remote:
        other = await cluster.start_broker("broker1")
        await other.ownership.seize(child)
        await other.served.open(child, preferred_or_not=True)
    cluster.ahead_us += 2 * HOUR_US
    assert [int((await reader.receive()).payload) for _ in range(11)] == list(range(11))


async def test_a_key_keeps_its_order_when_its_due_time_passes_between_two_messages(
    client: Client, reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    due = datetime.now(UTC) - timedelta(seconds=1)
    async with client.producer("orders") as producer:
        with monkeypatch.context() as earlier:
            earlier.setattr(
                "magnetar.client._producer.scheduled.real_wall_clock_us", lambda: int(due.timestamp() - 9) * 10**6
            )
            first = await producer.send(b"1", key="k", deliver_at=due)
        second = await producer.send(b"2", key="k", deliver_at=due)
        async with client.transaction() as tx:
            tx.send(producer, b"3", key="k", deliver_at=due)
    received = [await reader.receive() for _ in range(3)]
    assert [one.payload for one in received] == [b"1", b"2", b"3"]
    assert first.shard == second.shard == tx.ids[0].shard != received[0].id.shard


@pytest.mark.parametrize("has_scheduled", [False, True])
async def test_a_replaced_producer_cannot_schedule(broker: Broker, client: Client, has_scheduled: bool) -> None:
    async with client.producer("orders", name="shop") as old:
        if has_scheduled:
            await old.send(b"old", deliver_after=3600)
            await eventually(lambda: "public/default/orders.later" in broker.schedules._shards)
        async with client.producer("orders", name="shop") as new:
            for offset in range(2):
                with pytest.raises(ProducerFenced):
                    await old.send(b"late", deliver_after=3600)
                assert (await new.send(b"new", deliver_after=3600)).offset == has_scheduled + offset
