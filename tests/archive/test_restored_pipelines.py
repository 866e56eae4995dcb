"""A metadata restore can cut a pipeline's topics at different points. No later row or result is dropped silently."""

import asyncio
import json
import re
from datetime import datetime

import pytest
from archive.archived_cluster import ArchivedCluster, payloads

from magnetar.client import EARLIEST
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._state.changelog import is_running
from magnetar.pipelines._tools.admin import reset_pipeline
from testing.geo_admin import until

pytestmark = pytest.mark.slow

INPUT, STATE = "public/default/in", "public/pipelines/copy"
PIPELINE = Pipeline("copy")


@PIPELINE.each(INPUT, to="out")
def copy(row):
    return row


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.IDLE_S", 0.1)
    monkeypatch.setattr("magnetar.shard.subscriptions.shard_subscriptions.RECONNECT_GRACE_S", 0.0)


async def process(cluster: ArchivedCluster, *numbers: int) -> list[int]:
    """Publishes rows, runs the pipeline, and returns all of its results."""

    async def is_stopped() -> bool:
        return not await is_running(cluster.client, PIPELINE.name)

    async with cluster.client.producer(INPUT) as producer:
        for number in numbers:
            await producer.send(b'{"n": %d}' % number)
    try:
        await PipelineRun(cluster.client, PIPELINE, wait=False).run()
    finally:
        await until(is_stopped)
    return [json.loads(payload)["n"] for payload in payloads(await cluster.rows("out"))]


async def restore_without_ends(cluster: ArchivedCluster, topics: list[str]) -> None:
    """Processes the rows 0 to 2. The given topics then lose everything that they received after row 0."""
    await cluster.create(INPUT, evicts=False)
    await process(cluster, 0)
    await cluster.back_up()
    for topic in topics:
        [shard] = cluster.broker.served.of_topic(topic)
        shard.log._appender.end_segment()
    assert await process(cluster, 1, 2) == [0, 1, 2]
    await cluster.lose_metadata()
    await cluster.restore_metadata()


@pytest.mark.parametrize("topics", [[], [STATE], [STATE, INPUT]])
async def test_new_results_are_not_taken_for_duplicates(cluster: ArchivedCluster, topics: list[str]) -> None:
    await restore_without_ends(cluster, topics)
    results = await process(cluster, 3, 4, 5)
    assert (sorted(set(results)) if topics == [STATE] else results) == [0, 1, 2, 3, 4, 5]


async def test_a_pipeline_stops_at_a_new_row_with_an_offset_that_it_has_processed(cluster: ArchivedCluster) -> None:
    await restore_without_ends(cluster, [INPUT])
    for numbers in ((3, 4, 5), ()):
        with pytest.raises(StepFailed, match="reuse the offsets") as raised:
            await process(cluster, *numbers)
    [start] = re.findall(r"--from (\S+)`", str(raised.value))
    await reset_pipeline(cluster.client, PIPELINE.name, datetime.fromisoformat(start))
    assert await process(cluster) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("topics", [[], [INPUT]])
async def test_a_position_without_a_time_is_checked_by_the_time_of_its_commit(
    cluster: ArchivedCluster, monkeypatch: pytest.MonkeyPatch, topics: list[str]
) -> None:
    monkeypatch.setattr("magnetar.pipelines._runtime.restores.CLOCK_SKEW_US", 0)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(StepsOfRun, "_processed_until", lambda *_: 0)
        await restore_without_ends(cluster, topics)
    if not topics:
        assert await process(cluster, 3) == [0, 1, 2, 3]
    for number in (3, 4) if topics else ():
        with pytest.raises(StepFailed, match="reuse the offsets"):
            await process(cluster, number, number, number)


@pytest.mark.parametrize(("loses_end", "has_times"), [(True, True), (False, True), (True, False)])
async def test_dlt_stops_only_if_new_rows_reuse_loaded_offsets(
    cluster: ArchivedCluster, monkeypatch: pytest.MonkeyPatch, loses_end: bool, has_times: bool
) -> None:
    from magnetar.pipelines.dlt import dlt, rows

    state: dict[str, object] = {}
    monkeypatch.setenv("RUNTIME__DLTHUB_TELEMETRY", "false")
    monkeypatch.setattr(dlt.current, "resource_state", lambda: state)

    async def load(*numbers: int, **options: object) -> list[int]:
        async with cluster.client.producer(INPUT) as producer:
            for number in numbers:
                await producer.send(b'{"n": %d}' % number)
        return [
            row["n"] for row in await asyncio.to_thread(list, rows(INPUT, servers=cluster.broker.address, **options))
        ]

    await cluster.create(INPUT, evicts=False)
    assert await load(0) == [0]
    await cluster.back_up()
    if loses_end:
        [shard] = cluster.broker.served.of_topic(INPUT)
        shard.log._appender.end_segment()
    assert await load(1, 2) == [1, 2]
    if not has_times:  # An earlier release has stored the position.
        del state["published_us"], state["restores"]
    assert await load() == []
    await cluster.lose_metadata()
    await cluster.restore_metadata()
    if loses_end:
        with pytest.raises(Exception, match="reuse the offsets"):
            await load(3, 4, 5)
        assert await load(start=EARLIEST) == [0, 3, 4, 5]
    await cluster.admin.topics.split(INPUT)
    assert await load(6) == [6]
    assert await load(7) == [7]
