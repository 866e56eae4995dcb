"""Periodic messages are stored once for each time, however many instances publish them."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import LATEST, Client, InvalidArgument, Periodic, connect
from magnetar.client._admin import periodic
from testing.broker_world import PATIENCE_S, Cluster, eventually

NOON = datetime(2031, 5, 5, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
HOURLY = {"name": "report", "cron": "0 * * * *"}


class Clock:
    """The clock of all instances. `confirmed` counts the instances that know that a time's message is stored."""

    def __init__(self) -> None:
        self.now = NOON - HOUR / 2
        self.confirmed: Counter[datetime] = Counter()

    async def set(self, now: datetime, due: datetime, instances: int = 1) -> None:
        self.now = now
        await eventually(lambda: self.confirmed[due] == instances)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock, publish = Clock(), Periodic._publish

    async def counted(self: Periodic, due: datetime) -> bool:
        is_stored = await publish(self, due)
        clock.confirmed[due] += is_stored
        return is_stored

    monkeypatch.setattr(periodic, "_now", lambda: clock.now)
    monkeypatch.setattr(periodic, "CLOCK_CHECKED_S", 0.01)
    monkeypatch.setattr(Periodic, "_publish", counted)
    return clock


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def stored(client: Client) -> list[datetime | None]:
    async with client.reader("ticks", stop=LATEST, by_time=True) as reader:
        return [message.event_time async for message in reader]


async def test_the_message_has_the_name_as_its_key_and_the_time_as_its_event_time(client: Client, clock: Clock) -> None:
    options = {"name": "report", "cron": "0 14 * * *", "timezone": "Europe/Berlin", "properties": {"a": "1"}}
    async with client.periodic("ticks", b"go", **options) as report, client.reader("ticks") as reader:
        assert report.next_time == NOON
        clock.now = NOON
        message = await reader.receive(PATIENCE_S)
    assert (message.payload, message.key, message.event_time, message.properties) == (b"go", "report", NOON, {"a": "1"})


@pytest.mark.slow
async def test_five_instances_store_each_time_once_through_a_split(
    broker: Broker, client: Client, clock: Clock
) -> None:
    async with AsyncExitStack() as stack:
        for _ in range(5):
            own = await stack.enter_async_context(connect(broker.address, timeout=PATIENCE_S))
            await stack.enter_async_context(own.periodic("ticks", **HOURLY))
        await clock.set(NOON, NOON, 5)
        [shard] = (await client.admin.topics.describe("ticks")).shards
        await client.admin.topics.split("ticks", shard.shard)
        await stack.enter_async_context(client.periodic("ticks", **HOURLY))
        await clock.set(NOON, NOON, 6)
        await clock.set(NOON + HOUR, NOON + HOUR, 6)
    assert await stored(client) == [NOON, NOON + HOUR]


@pytest.mark.slow
async def test_a_restart_publishes_the_last_missed_time_and_a_first_start_none(client: Client, clock: Clock) -> None:
    clock.now = NOON + HOUR / 2
    for _ in range(2):
        assert not await client.periodic("ticks", **HOURLY)._was_missed(NOON)
    async with client.periodic("ticks", **HOURLY):
        await clock.set(NOON + HOUR, NOON + HOUR)
    clock.now = NOON + 5.5 * HOUR
    async with client.periodic("ticks", **HOURLY) as report:
        await clock.set(clock.now, NOON + 5 * HOUR)
        assert not await report._was_missed(NOON + 5 * HOUR)
    assert await stored(client) == [NOON + HOUR, NOON + 5 * HOUR]
    changed = client.periodic("ticks", name="report", cron="15 * * * *")
    assert not await changed._was_missed(NOON + 5.25 * HOUR)


@pytest.mark.slow
async def test_a_missed_time_is_published_when_the_shards_no_longer_know_the_name(client: Client, clock: Clock) -> None:
    async with client.producer("ticks", name="periodic.report"):
        clock.now = NOON + 24 * HOUR
    async with client.periodic("ticks", name="report", cron="0 12 5 * *"):
        await clock.set(clock.now, NOON)
    assert await stored(client) == [NOON]


@pytest.mark.slow
async def test_a_clock_that_jumps_neither_repeats_a_time_nor_floods_the_topic(client: Client, clock: Clock) -> None:
    async with client.periodic("ticks", **HOURLY):
        await clock.set(NOON, NOON)
        clock.now = NOON - 3 * HOUR
        await asyncio.sleep(0.05)
        await clock.set(NOON + 1000.5 * HOUR, NOON + 1000 * HOUR)
    assert await stored(client) == [NOON, NOON + 1000 * HOUR]


@pytest.mark.slow
async def test_a_time_during_an_outage_is_published_afterwards(
    cluster: Cluster, broker: Broker, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.periodic("ticks", **HOURLY) as report:
        patient, report._new_producer = report._new_producer, lambda name: client.producer("ticks", timeout=0.1)
        address = broker.address
        await broker.stop()
        clock.now = NOON
        await eventually(lambda: "will be tried again" in caplog.text)
        report._new_producer = patient
        await cluster.start_broker("second", listen=address)
        await clock.set(NOON + HOUR / 2, NOON)
        assert await stored(client) == [NOON]


async def test_mistakes_are_reported_at_the_start_and_not_at_the_first_time(client: Client) -> None:
    with pytest.raises(InvalidArgument, match="must be bytes"):
        await client.periodic("ticks", "text", **HOURLY).__aenter__()


async def test_closing_the_client_ends_the_background_task(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.periodic("ticks", **HOURLY).__aenter__()
        [task] = [task for task in asyncio.all_tasks() if task.get_name() == "periodic report"]
    assert task.done()
