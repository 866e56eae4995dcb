"""A metadata restore can cut a pipeline's topics at different points. No later row or result is dropped silently."""

from __future__ import annotations

import json
import re
from datetime import datetime

import pytest
from archive.archived_cluster import ArchivedCluster, payloads

from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime.runner import PipelineRun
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
