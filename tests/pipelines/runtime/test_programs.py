"""Whole programs of users: what each part does is tested elsewhere, here they work together."""

import json
from datetime import UTC, datetime, timedelta

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.forked_standalone import standalone
from testing.tables import delta_table

PATIENCE_S = 60.0

PAGE_VIEWS = """
from magnetar.pipelines import Pipeline

pipeline = Pipeline("page-views")
pipeline.sql("SELECT window_start, page, count(*) AS views FROM clicks GROUP BY ALL", every="1 minute", to="page-views")
"""

CLICKS_PER_COUNTRY = """
from magnetar.pipelines import Delta, Pipeline

pipeline = Pipeline("clicks-per-country")
pipeline.stream("clicks", time="clicked_at", late="30 seconds")
pipeline.table("users", key="user_id")

pipeline.sql('''
    SELECT window_start, country, count(*) AS clicks
    FROM clicks JOIN users USING (user_id)
    GROUP BY ALL
    ''', every="1 minute", to=Delta("LAKE"))

@pipeline.each("clicks", to="suspicious")
def many_clicks(click, state):
    seen = state[click["user_id"]] = state.get(click["user_id"], 0) + 1
    return click if seen == 1000 else None
"""

BEGIN = datetime(2025, 5, 1, 12, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


async def test_clicks_are_counted_by_page_and_by_country_and_suspicious_ones_are_found(tmp_path):
    lake = delta_table(tmp_path)
    clicks = [
        {"user_id": number % 2, "page": "/shop", "clicked_at": (BEGIN + number * MINUTE / 1000).isoformat()}
        for number in range(2000)
    ]
    users = [{"user_id": 0, "country": "DE"}, {"user_id": 1, "country": "FR"}]
    last = {"user_id": 2, "page": "/", "clicked_at": (BEGIN + 10 * MINUTE).isoformat()}
    with standalone() as server:
        async with connect(server, timeout=PATIENCE_S) as client:
            await client.admin.topics.create("clicks", shards=1)
            for topic, rows in (("users", users), ("clicks", [*clicks, last])):
                async with client.producer(topic) as producer:
                    for row in rows:
                        time = datetime.fromisoformat(row.get("clicked_at", BEGIN.isoformat()))
                        producer.send_nowait(json.dumps(row).encode(), event_time=time)
            for program in (PAGE_VIEWS, CLICKS_PER_COUNTRY.replace("LAKE", str(tmp_path / "delta"))):
                exec(program, names := {})
                await PipelineRun(client, names["pipeline"], wait=False).run()

            async def read(topic):
                async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
                    return [json.loads(message.payload) async for message in reader]

            views, suspicious = await read("page-views"), await read("suspicious")
    minutes = [(BEGIN + number * MINUTE).replace(tzinfo=None) for number in range(2)]
    assert views == [{"window_start": f"{at.isoformat()}Z", "page": "/shop", "views": 1000} for at in minutes]
    assert suspicious == clicks[-2:]
    found = [(row["window_start"].replace(tzinfo=None), row["country"], row["clicks"]) for row in lake.read()]
    assert sorted(found) == [(at, country, 500) for at in minutes for country in ("DE", "FR")]
