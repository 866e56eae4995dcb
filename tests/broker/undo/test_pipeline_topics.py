"""A pipeline whose topics were deleted, restored or created again neither repeats rows nor loses results silently."""

import json

import pytest

from magnetar.client import EARLIEST, LATEST, OperationRefused
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import is_running
from magnetar.pipelines._tools.admin import DELIVERED, describe_pipeline, subscriptions_of
from testing.geo_admin import until
from testing.older_servers import restore_without_former_shards

SUMS = "SELECT k, sum(n) AS n FROM t GROUP BY k"


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.IDLE_S", 0.05)
    monkeypatch.setattr("magnetar.shard.subscriptions.shard_subscriptions.RECONNECT_GRACE_S", 0.0)


async def send(cluster, n, keys="abcdefgh"):
    async with cluster.client.producer("t") as producer:
        for key in keys:
            row = {"k": key, "n": n, "at": "2026-01-01T00:00:00Z"}
            await producer.send(json.dumps(row).encode(), key=key)


async def run(cluster, query=SUMS, rebuild=(), *, is_table=False, close_windows=False, **arguments):
    """Runs a query to the end of its input, and returns the reports."""

    async def is_stopped():
        return not await is_running(cluster.client, "p")

    pipeline, reports = Pipeline("p"), []
    pipeline.table("t") if is_table else pipeline.stream("t", time="at")
    pipeline.sql(query, to="out", **arguments)
    try:
        await PipelineRun(
            cluster.client, pipeline, wait=False, rebuild=rebuild, close_windows=close_windows, report=reports.append
        ).run()
    finally:
        await until(is_stopped)
    return "\n".join(reports)


async def sums(cluster):
    found = {}
    async with cluster.client.reader("out", start=EARLIEST, stop=LATEST) as reader:
        while messages := await reader.receive_batch():
            found |= {one.key: json.loads(one.payload)["n"] for one in messages}
    return found


@pytest.mark.parametrize("splits", [0, 1])
async def test_processed_rows_of_a_restored_topic_are_not_counted_again(cluster, splits):
    await cluster.admin.topics.create("t")
    await cluster.admin.topics.policy("t", retention="3650d")
    for _ in range(splits):
        await cluster.admin.topics.split("t")
    await send(cluster, 1)
    await run(cluster)
    before = await cluster.moment()
    await send(cluster, 2)
    await run(cluster)
    await send(cluster, 4)
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", before)
    for rebuild in ((), ["out"]):
        await run(cluster, rebuild=rebuild)
        assert await sums(cluster) == dict.fromkeys("abcdefgh", 7)


@pytest.mark.parametrize("names_shards", [False, True])
async def test_open_windows_continue_in_a_restored_topic(cluster, names_shards, monkeypatch):
    if not names_shards:
        restore_without_former_shards(monkeypatch)
    await send(cluster, 1)
    await run(cluster, every="1 day", key="k")
    before = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", before)
    assert bool((await cluster.broker.topics.get("public/default/t")).former_shards) == names_shards
    await send(cluster, 2)
    assert "missing" not in await run(cluster, every="1 day", key="k", close_windows=True)
    assert await sums(cluster) == dict.fromkeys("abcdefgh", 3)


async def test_the_missing_rows_of_a_replaced_topic_are_counted_once_until_they_return(cluster):
    await send(cluster, 1, "ab")
    await run(cluster, every="1 day", key="k")
    await send(cluster, 2, "abc")
    before = await cluster.moment()
    await cluster.admin.topics.delete("t")
    assert "5 of its rows are missing: to undo the deletion" in await run(cluster, every="1 day", key="k")
    await send(cluster, 4, "a")
    await run(cluster, every="1 day", key="k")
    assert (await describe_pipeline(cluster.client, "p")).missing_rows == 5
    await cluster.admin.topics.restore("t", before, last_positions=True, merge=True)
    await run(cluster, every="1 day", key="k", close_windows=True)
    assert (await describe_pipeline(cluster.client, "p")).missing_rows == 0
    assert await sums(cluster) == {"a": 7, "b": 3, "c": 2}


async def test_a_topic_that_was_created_again_is_read_from_its_start(cluster):
    await send(cluster, 1, "ab")
    await run(cluster)
    await cluster.admin.topics.delete("t")
    await send(cluster, 2, "acd")
    await run(cluster)
    assert await sums(cluster) == {"a": 3, "b": 1, "c": 2, "d": 2}


async def test_a_deleted_target_is_reported_and_compacted_again(cluster):
    await send(cluster, 1, "ab")
    await run(cluster, is_table=True)
    await cluster.admin.topics.delete("out")
    assert "run the pipeline with --rebuild out" in await run(cluster, is_table=True)
    assert (await cluster.admin.topics.policy("out")).cleanup == "compact"
    assert "was deleted" not in await run(cluster, rebuild=["out"], is_table=True)
    assert await sums(cluster) == {"a": 1, "b": 1}


@pytest.mark.parametrize("runs_between", [False, True])
@pytest.mark.parametrize("shards", [1, 3])
async def test_two_deletions_are_undone_beginning_with_the_last(cluster, shards, runs_between):
    topics, times = cluster.admin.topics, []
    await topics.create("t", shards=shards)
    for n in (1, 4):
        await send(cluster, n)
        await run(cluster)
        await send(cluster, 2 * n)
        times.append(await cluster.moment())
        await topics.delete("t")
    await send(cluster, 16)
    await run(cluster)
    await topics.restore("t", times[1], last_positions=True, merge=True)
    await send(cluster, 32)
    if runs_between:
        await run(cluster)
    await topics.restore("t", times[0], last_positions=True, merge=True)
    await send(cluster, 64)
    await run(cluster)
    assert await sums(cluster) == dict.fromkeys("abcdefgh", 127)
    assert (await describe_pipeline(cluster.client, "p")).missing_rows == 0
    for time in times:
        with pytest.raises(OperationRefused, match="already been restored"):
            await topics.restore("t", time, last_positions=True, merge=True)


async def test_a_pipeline_does_not_wait_for_rows_that_it_has_received(cluster):
    await send(cluster, 1)
    await run(cluster)
    [(topic, subscription)] = await subscriptions_of(cluster.client, "p")
    await send(cluster, 2, "a")
    async with cluster.client.stream_consumer(topic, subscription=subscription) as consumer:
        await consumer.receive(timeout=20)
        assert DELIVERED in str((await cluster.admin.subscriptions.describe(topic, subscription)).waiting_for)
        found = await describe_pipeline(cluster.client, "p")
    assert (found.lag_messages, found.waiting_for) == (1, ())


async def test_the_gaps_of_a_merge_are_not_missing_rows(cluster):
    await cluster.admin.topics.create("t", shards=3)
    await send(cluster, 1)
    before = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await send(cluster, 2)
    await cluster.admin.topics.restore("t", before, merge=True)
    await send(cluster, 4)
    assert "were deleted" not in await run(cluster)
    assert await sums(cluster) == dict.fromkeys("abcdefgh", 7)
