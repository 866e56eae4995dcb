"""Pipelines and queries with only the permissions that the manual lists, in a cluster that requires group ACLs."""

import asyncio
import json
import sys
from dataclasses import replace

import pytest

from magnetar.client import EARLIEST, LATEST, InvalidArgument, NotAuthorized
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import reset_pipeline
from testing.broker_fixtures import cluster
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]

pytestmark = pytest.mark.slow

TOTALS = "SELECT id, sum(price) * {} AS price FROM prices GROUP BY id"
COPY = "SELECT id, price * {} AS price FROM prices"
JOINED = "SELECT id, price * {} AS price FROM prices JOIN items USING (id)"


class Team:
    """Runs the pipeline `shop`, whose topics belong to someone else."""

    def __init__(self, shared, client):
        self.shared, self.client, self.reports = shared, client, []

    async def run(self, query, **options):
        pipeline = Pipeline("shop")
        pipeline.stream("prices")
        if "items" in query:
            pipeline.table("items")
        pipeline.sql(query, to="out", **options)
        await PipelineRun(self.client, pipeline, wait=False, report=self.reports.append).run()

    async def prices(self):
        async with self.shared.root.reader("out", start=EARLIEST, stop=LATEST) as reader:
            return [json.loads(message.payload)["price"] async for message in reader]

    def see_trimmed(self, monkeypatch, name):
        """Describes the topic as if its first message were gone."""
        describe = type(self.client.admin.topics).describe

        async def trimmed(topics, topic, **options):
            found = await describe(topics, topic, **options)
            shards = tuple(replace(one, start_offset=1) for one in found.shards)
            return replace(found, shards=shards) if topic.endswith(name) else found

        monkeypatch.setattr(type(self.client.admin.topics), "describe", trimmed)


@pytest.fixture
async def team(shared):
    access = shared.admin.access
    await access.group_acls("required")
    await access.grant("token:shop", "public/pipelines/shop", "admin")
    await access.grant("token:shop", "out", "produce")
    await shared.admin.topics.create("out")
    for topic in ("prices", "items"):
        await access.grant("token:shop", topic, "consume", subscriptions="shop.*")
        await access.grant("token:shop", f"{topic}.shop.dead", "produce")
    for topic, row in (("items", {"id": 1}), ("prices", {"id": 1, "price": 4})):
        async with shared.root.producer(topic) as producer:
            await producer.send(json.dumps(row).encode(), key="1")
    return Team(shared, await shared.native(await shared.token("shop")))


async def test_a_pipeline_is_edited_and_reset_without_administering_its_input(team):
    with pytest.raises(InvalidArgument, match="let an administrator run `magnetar topics policy public/default/out"):
        await team.run(TOTALS.format(1))
    await team.shared.admin.topics.policy("out", cleanup="compact")
    await team.run(TOTALS.format(1))
    await team.shared.admin.access.revoke("token:shop", "public/pipelines/shop")
    await team.shared.admin.access.grant(
        "token:shop", "public/pipelines/shop", ["produce", "consume"], subscriptions="run"
    )
    await team.run(TOTALS.format(10))
    assert await team.prices() == [4, 40]
    await reset_pipeline(team.client, "shop", EARLIEST)
    await team.run(TOTALS.format(100))
    assert (await team.prices())[-1] == 400


@pytest.mark.parametrize("topic", ["prices", "out"])
async def test_a_keyed_copy_is_rebuilt_if_one_of_its_topics_is_compacted(team, topic):
    await team.shared.admin.topics.policy(topic, cleanup="compact")
    for factor in (1, 10):
        await team.run(COPY.format(factor), key="id")
    assert await team.prices() == [4, 40]


async def test_only_a_compacted_stream_that_has_lost_its_start_needs_the_policy(team, monkeypatch):
    for topic in ("prices", "items"):
        await team.shared.admin.topics.policy(topic, cleanup="compact,delete", retention="1d")
    await team.run(JOINED.format(1), key="id")
    team.see_trimmed(monkeypatch, "items")
    await team.run(JOINED.format(10), key="id")
    team.see_trimmed(monkeypatch, "prices")
    with pytest.raises(NotAuthorized, match="admin public/default/prices"):
        await team.run(JOINED.format(100), key="id")
    assert await team.prices() == [4, 40]


async def test_a_query_reads_a_table_without_being_refused_anything(team, tmp_path):
    shared = team.shared
    await shared.admin.topics.policy("prices", cleanup="compact")
    async with shared.root.producer("prices") as producer:
        await producer.send(b'{"id": 1, "price": 5}', key="1")
    (tmp_path / "token").write_text(await shared.token("shop"))
    options = ("--server", shared.broker.tls_address, "--ca", shared.ca, "--token-file", tmp_path / "token")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "magnetar", "sql", "SELECT price FROM prices", *options, stdout=asyncio.subprocess.PIPE
    )
    assert (await process.communicate())[0].split() == [b"price", b"5"]
    assert (process.returncode, shared.audited(decision="refused")) == (0, [])
