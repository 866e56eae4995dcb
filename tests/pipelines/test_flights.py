"""Real flights and weather through a pipeline: its results are those of the same SQL over the files."""

import json
from contextlib import suppress

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import instance, sources
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import PipelineLog
from testing.flights import DAYS, days, files, messages
from testing.forked_standalone import standalone

FLIGHTS = 6000
PATIENCE_S = 60.0


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


def killed_in_call(monkeypatch, owner, name, call):
    """The next instance ends before this call of the method does its work."""
    original, calls = getattr(owner, name), iter(range(1000))

    async def method(self, *arguments):
        if next(calls) == call:
            raise Killed
        await original(self, *arguments)

    monkeypatch.setattr(owner, name, method)
    return lambda: monkeypatch.setattr(owner, name, original)


async def read(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [json.loads(message.payload) async for message in reader]


async def test_windows_over_flights_equal_sql_over_the_files_after_kills_and_a_split(monkeypatch):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 500)
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    pipeline = Pipeline("flights-and-weather")
    pipeline.stream("flights", time="time_hour", late="1 day")
    pipeline.table("weather")
    pipeline.sql(DAYS.format(start="window_start"), every="1 day", to="days")
    pipeline.sql("SELECT origin, flight FROM flights WHERE dep_time IS NULL", to="cancelled")
    with standalone() as address, files(FLIGHTS) as connection:
        async with connect(address, timeout=PATIENCE_S) as client:
            async with client.producer("weather") as producer:
                await producer.send_many(*messages(connection, "weather"))
            payloads, keys = messages(connection, "flights")
            for part in (slice(0, FLIGHTS // 2), slice(FLIGHTS // 2, FLIGHTS)):
                async with client.producer("flights") as producer:
                    await producer.send_many(payloads[part], keys[part])
                for call, (owner, name) in enumerate([(PipelineLog, "commit"), (Publishing, "_publish_to")] * 2):
                    restore = killed_in_call(monkeypatch, owner, name, 2 * call)
                    with suppress(Killed):
                        await PipelineRun(client, pipeline, wait=False).run()
                    restore()
                if part.start == 0:
                    await client.admin.topics.split("flights")
            await PipelineRun(client, pipeline, wait=False).run()
            [subscription] = await client.admin.subscriptions.list("weather")
            assert subscription.backlog_messages == 0  # The state has the rows of tables, so their topic may go.
            found, cancelled = await read(client, "days"), await read(client, "cancelled")
        assert len(found) >= 3 * 4  # Three airports. The last days wait for rows that may be late.
        assert found == days(connection)[: len(found)]
        expected = connection.execute("SELECT origin, flight FROM flights WHERE dep_time IS NULL").fetchall()
        assert sorted((row["origin"], row["flight"]) for row in cancelled) == sorted(expected)
