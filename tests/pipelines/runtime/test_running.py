"""Pipelines on a real cluster: each row counts once, whatever ends an instance."""

import asyncio
import gc
import json
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

import pyarrow.parquet
import pytest
from prometheus_client import CollectorRegistry

from magnetar.cli.data.run import _sample
from magnetar.client import (
    EARLIEST,
    LATEST,
    ClusterUnavailable,
    InvalidArgument,
    MessageId,
    OperationRefused,
    ProducerFenced,
    Schema,
    connect,
)
from magnetar.client.admin import Subscriptions
from magnetar.client.positions import ReceivedShard
from magnetar.pipelines import Parquet, Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime import instance as instances
from magnetar.pipelines._runtime import outage_monitor, runner, sources, steps
from magnetar.pipelines._runtime.metrics import RunCollector
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._sql import windows
from magnetar.pipelines._state import changelog, changelog_tail
from magnetar.pipelines._state import checkpoint as commit
from magnetar.pipelines._state import store as state
from magnetar.pipelines._state.changelog import RUN, PipelineLog, StateReplay, state_topic
from magnetar.pipelines._state.checkpoint import BEGIN, COMMIT, StateRow, encode
from magnetar.pipelines._state.progress import Progress, positions_in
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._tools import admin
from magnetar.pipelines._tools.admin import delete_pipeline, describe_pipeline, reset_pipeline
from magnetar.pipelines._tools.preview import find_pipeline_columns
from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone

PATIENCE_S = 60.0


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server):
    async with connect(server, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(instances, "IDLE_S", 0.1)
    monkeypatch.setattr(runner, "STANDBY_S", 0.05)
    monkeypatch.setattr(runner, "CLOSE_S", PATIENCE_S)
    monkeypatch.setattr(outage_monitor, "RESPONSE_S", PATIENCE_S)  # A busy machine is no outage.


def counting(name):
    """Its results show a row that counts twice, and one that is missing."""
    pipeline = Pipeline(name)

    @pipeline.each(f"{name}-in", to=f"{name}-out")
    def count(row, state):
        seen = state[row["user"]] = state.get(row["user"], 0) + 1
        return {"user": row["user"], "seen": seen}

    return pipeline


async def publish(client, topic, count, first=0):
    rows = [json.dumps({"user": n % 7, "n": n}).encode() for n in range(first, first + count)]
    async with client.producer(topic) as producer:
        await producer.send_many(rows, [str(n % 7) for n in range(first, first + count)])


async def read(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [message async for message in reader]


async def stored_state(client, pipeline):
    replay = StateReplay(state_topic(pipeline))
    for message in await read(client, replay.topic):
        replay.add(message)
    return replay.whole()


def check_counts(messages, count):
    """For each user 1, 2, 3 ... in this order."""
    seen = Counter()
    for message in messages:
        row = json.loads(message.payload)
        assert message.key == str(row["user"])
        seen[row["user"]] += 1
        assert row["seen"] == seen[row["user"]]
    assert seen == Counter(n % 7 for n in range(count))


async def finish(client, pipeline, **options):
    """Runs until all that is stored is done."""
    async with asyncio.timeout(PATIENCE_S):
        await PipelineRun(client, pipeline, wait=False, **options).run()


def killed_at(monkeypatch, owner, name, call, *, before):
    """The next instance ends in this call of the method, before or after the method has done its work."""
    original, calls = getattr(owner, name), iter(range(1000))

    async def method(self, *arguments):
        is_end = next(calls) == call
        if is_end and before:
            raise Killed
        await original(self, *arguments)
        if is_end:
            raise Killed

    monkeypatch.setattr(owner, name, method)
    return lambda: monkeypatch.setattr(owner, name, original)


async def test_each_row_counts_once_wherever_instances_are_killed(client, monkeypatch):
    """Meanwhile its log is shortened, so that its beginning can be deleted, and its state outgrows the memory."""
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    monkeypatch.setattr(instances, "TRIM_S", 0.0)
    monkeypatch.setattr(state, "LOG_BYTES_MIN", 1000)
    monkeypatch.setattr(state, "MEMORY_BYTES_MAX", 200)
    monkeypatch.setattr(changelog, "ROWS_AT_ONCE", 10)
    pipeline = counting("kills")
    await client.admin.topics.create("kills-out", shards=2)
    await publish(client, "kills-in", 200)
    for owner, name in ((PipelineLog, "commit"), (Publishing, "_publish_to"), (Publishing, "publish")):
        for before in (True, False):
            for call in (0, 2):
                restore = killed_at(monkeypatch, owner, name, call, before=before)
                with suppress(Killed):
                    await finish(client, pipeline)
                restore()
    await publish(client, "kills-in", 50, first=200)
    await finish(client, pipeline)
    await finish(client, pipeline)
    check_counts(await read(client, "kills-out"), 250)
    log = await client.admin.subscriptions.describe(state_topic("kills"), RUN)
    assert log.shards[0].floor > 20


async def test_each_row_of_a_query_has_its_result_once_and_finds_the_table(client, monkeypatch):
    """Rows of the table come first, whenever they were published, and are kept when their topic is trimmed."""
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    pipeline = Pipeline("joined")
    pipeline.table("joined-users", name="users")
    pipeline.stream("joined-in", name="clicks", columns={"n": "BIGINT"})
    pipeline.sql(
        "SELECT n, name FROM clicks JOIN users USING (user)", to="joined-out", errors="dead-letter", key="name"
    )
    await publish(client, "joined-in", 100)
    async with client.producer("joined-users") as producer:
        for name in ("old", "new"):
            users = [json.dumps({"user": user, "name": f"{name}{user}"}).encode() for user in range(7)]
            await producer.send_many(users, list("0123456"))
    for call in (0, 2, 4):
        for owner, name in ((PipelineLog, "commit"), (Publishing, "_publish_to")):
            restore = killed_at(monkeypatch, owner, name, call, before=call == 2)
            with suppress(Killed):
                await finish(client, pipeline)
            restore()
    async with client.producer("joined-in") as producer:
        await producer.send_many([b'{"user": 1, "n": "x"}', b'{"user": 1, "n": 100}'])
    await finish(client, pipeline)
    found = await read(client, "joined-out")
    rows = [json.loads(message.payload) for message in found]
    assert sorted(row["n"] for row in rows) == list(range(101))
    assert all(row["name"] == f"new{row['n'] % 7 if row['n'] < 100 else 1}" for row in rows)
    assert all(message.key == row["name"] for message, row in zip(found, rows, strict=True))
    [dead] = await read(client, "joined-in.joined.dead")
    assert dead.payload == b'{"user": 1, "n": "x"}'
    assert dead.properties["dead-letter.reason"] == 'n has type BIGINT, and this value does not fit: "x"'


async def test_a_query_waits_for_the_first_row_of_its_table(client):
    pipeline, lines = Pipeline("early"), asyncio.Queue()
    pipeline.table("early-users", name="users", key="user")
    pipeline.stream("early-in", name="clicks")
    pipeline.sql("SELECT n, name FROM clicks LEFT JOIN users USING (user)", to="early-out")
    await publish(client, "early-in", 1)
    await finish(client, pipeline, report=lines.put_nowait)
    assert "no rows yet in public/default/early-users" in await lines.get()
    instance = PipelineRun(client, pipeline, report=lines.put_nowait)
    running = asyncio.create_task(instance.run())
    async with (
        asyncio.timeout(PATIENCE_S),
        client.stream_consumer("early-out", subscription="test", start=EARLIEST) as results,
    ):
        assert "no rows yet" in await lines.get()
        async with client.producer("early-users") as producer:
            await producer.send(b'{"user": 0, "name": "Ann"}')
        assert json.loads((await results.receive()).payload) == {"n": 0, "name": "Ann"}
        instance.stop()
        await running


async def test_a_sample_from_a_time_finds_the_table_as_a_run_would(client):
    pipeline = Pipeline("shown")
    pipeline.table("shown-users", name="users", key="user")
    pipeline.stream("shown-in", name="clicks")
    pipeline.sql("SELECT clicks.n FROM clicks JOIN users USING (user)", to="shown-out")
    await publish(client, "shown-users", 7)
    await publish(client, "shown-in", 2)
    first = min(await read(client, "shown-in"), key=lambda message: message.publish_time)
    assert sorted(await _sample(client, pipeline, first.publish_time, 10)) == [b'{"n":0}', b'{"n":1}']


async def test_a_query_that_was_left_out_for_a_while_finds_its_table_again(client):
    def pipeline(*, with_table):
        found = Pipeline("while")
        found.stream("while-in", name="clicks")
        found.each("while-in", name="see")(lambda row: None)
        if with_table:
            found.table("while-users", name="users", key="user")
            found.sql("SELECT n, name FROM clicks JOIN users USING (user)", to="while-out")
        return found

    async with client.producer("while-users") as producer:
        await producer.send(b'{"user": 0, "name": "Ann"}')
    await publish(client, "while-in", 1)
    for with_table in (True, False, True):
        await finish(client, pipeline(with_table=with_table))
    await publish(client, "while-in", 1)
    await finish(client, pipeline(with_table=True))
    assert [json.loads(message.payload) for message in await read(client, "while-out")] == [{"n": 0, "name": "Ann"}] * 2


async def test_a_second_instance_stands_by_and_takes_over(client):
    pipeline, lines = counting("two"), asyncio.Queue()
    await publish(client, "two-in", 10)
    first = PipelineRun(client, pipeline)
    second = PipelineRun(client, pipeline, report=lines.put_nowait)
    running = asyncio.create_task(first.run())
    async with client.stream_consumer("two-out", subscription="test", start=EARLIEST) as results:
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(10):
                await results.receive()
            standing_by = asyncio.create_task(second.run())
            assert await lines.get() == "another instance is running; this one is on standby"
            with pytest.raises(OperationRefused, match="stop it first"):
                await delete_pipeline(client, "two")
            assert (await describe_pipeline(client, "two")).host == socket.gethostname()
            first.stop()
            await running
            await publish(client, "two-in", 10, first=10)
            for _ in range(10):
                await results.receive()
            second.stop()
            await standing_by
    check_counts(await read(client, "two-out"), 20)
    assert (await describe_pipeline(client, "two")).host is None


async def test_a_run_that_ends_by_itself_does_not_stand_by_without_end(client, monkeypatch):
    monkeypatch.setattr(runner, "OTHER_ENDS_S", 0.1)
    monkeypatch.setattr(runner, "STANDBY_S", 0.1)
    pipeline = counting("lasting")
    await publish(client, "lasting-in", 1)
    first = PipelineRun(client, pipeline)
    running = asyncio.create_task(first.run())
    async with client.stream_consumer("lasting-out", subscription="test", start=EARLIEST) as results:
        async with asyncio.timeout(PATIENCE_S):
            await results.receive()
        with pytest.raises(OperationRefused, match="another instance is running"):
            await finish(client, pipeline)
    first.stop()
    await running


async def test_an_owner_that_does_not_answer_is_waited_for(client, monkeypatch):
    """Else its shard would seem to be empty: a table would lack rows, and a run with `wait=False` would end before."""
    monkeypatch.setattr(runner, "RETRY_S", 0.05)
    describe, silent, lines = Subscriptions.describe, Counter({"public/default/unasked-in": 1}), []

    async def answered_in_part(self, topic, subscription):
        found = await describe(self, topic, subscription)
        if not silent[topic]:
            return found
        silent[topic] -= 1
        return replace(found, shards=(), consumers=(), uncounted_shards=1)

    monkeypatch.setattr(Subscriptions, "describe", answered_in_part)
    await publish(client, "unasked-in", 10)
    await finish(client, counting("unasked"), report=lines.append)
    check_counts(await read(client, "unasked-out"), 10)
    assert "waiting for the cluster: the broker that owns a shard is not responding" in lines[0]
    silent[state_topic("unasked")] = 1
    with pytest.raises(ClusterUnavailable, match="try again"):
        await describe_pipeline(client, "unasked")


@pytest.mark.parametrize("error", [ClusterUnavailable, ProducerFenced])
async def test_a_failed_instance_frees_its_database_before_the_next_one_runs(client, monkeypatch, error):
    monkeypatch.setattr(runner, "RETRY_S", 0.05)
    name, process, databases, counts = (
        error.__name__.lower(),
        instances.PipelineInstance._process,
        weakref.WeakSet(),
        [],
    )

    async def fail_twice(self, *arguments):
        databases.add(self._steps.queries)
        counts.append(len(databases))
        await process(self, *arguments)
        if len(counts) < 3:
            raise error("the instance has failed")

    monkeypatch.setattr(instances.PipelineInstance, "_process", fail_twice)
    await publish(client, f"{name}_in", 1)
    pipeline = Pipeline(name)
    pipeline.sql(f"SELECT * FROM {name}_in", to=f"{name}_out")
    gc.disable()
    try:
        await finish(client, pipeline)
    finally:
        gc.enable()
    assert counts == [1, 1, 1]


async def test_a_replaced_instance_cannot_commit(client):
    """It finds out with its next row, and stands by. What it did with that row is done by the other one."""
    pipeline, lines = counting("fenced"), asyncio.Queue()
    first = PipelineRun(client, pipeline, report=lines.put_nowait)
    running = asyncio.create_task(first.run())
    async with asyncio.timeout(PATIENCE_S):
        assert "fenced is running and reads" in await lines.get()
        assert "retention deletes the rows" in await lines.get()
        async with PipelineLog(client, pipeline.name):
            await publish(client, "fenced-in", 10)
            assert "taken over" in await lines.get()
        first.stop()
        await running
    await finish(client, pipeline)
    check_counts(await read(client, "fenced-out"), 10)


async def test_results_are_committed_before_they_are_published(client, monkeypatch):
    """Else other results could have their numbers after a crash, and brokers would drop these."""
    commit, publish_to, committed = PipelineLog.commit, Publishing._publish_to, set()

    async def noted(self):
        await commit(self)
        committed.update(self.state.rows(f"{state.RESULTS}public/default/order-out"))

    async def checked(self, target, results):
        assert committed.issuperset(str(number) for number, _ in results)
        await publish_to(self, target, results)

    monkeypatch.setattr(PipelineLog, "commit", noted)
    monkeypatch.setattr(Publishing, "_publish_to", checked)
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    await publish(client, "order-in", 60)
    await finish(client, counting("order"))
    check_counts(await read(client, "order-out"), 60)


async def test_a_former_instance_cannot_commit_what_the_new_one_would_miss(client, monkeypatch):
    """Even if it tries at the moment when the new one has read the state."""
    read_state = PipelineLog._read

    async def commit_after(self):
        await read_state(self)
        former.state.put("state/count", "user", StateRow(b"1"))
        with pytest.raises(ProducerFenced):
            await former.commit()

    await changelog.create_state_topic(client, "former")
    async with PipelineLog(client, "former") as former:
        monkeypatch.setattr(PipelineLog, "_read", commit_after)
        async with PipelineLog(client, "former"):
            pass


async def test_a_reset_reads_the_topics_again_with_empty_state(client, monkeypatch):
    """Also if the one before it was interrupted."""
    pipeline = counting("again")
    await publish(client, "again-in", 10)
    await finish(client, pipeline)
    restore = killed_at(monkeypatch, admin, "_store_reset", 0, before=True)
    with pytest.raises(Killed):
        await reset_pipeline(client, "again", LATEST)
    restore()
    await reset_pipeline(client, "again", EARLIEST)
    assert (await describe_pipeline(client, "again")).lag_messages == 10
    with pytest.raises(InvalidArgument, match="would have its results twice"):
        await finish(client, pipeline)
    await finish(client, pipeline, no_rebuild=["count"])
    results = await read(client, "again-out")
    check_counts(results[:10], 10)
    check_counts(results[10:], 10)
    assert len(await client.admin.subscriptions.list("again-in")) == 1
    restore = killed_at(monkeypatch, admin, "_store_reset", 0, before=False)
    with pytest.raises(Killed):
        await reset_pipeline(client, "again", LATEST)
    restore()
    assert len(await client.admin.subscriptions.list("again-in")) == 2
    await delete_pipeline(client, "again")
    assert await client.admin.subscriptions.list("again-in") == []
    with pytest.raises(InvalidArgument, match="no pipeline of this name"):
        await describe_pipeline(client, "again")


async def test_commands_read_the_end_of_a_large_state_alone(client, monkeypatch):
    """Behind its newest commit there are parts of one that was interrupted."""
    pipeline = counting("vast")
    pipeline.sql("SELECT n FROM numbers", to="vast-numbers")
    await publish(client, "vast-in", 10)
    await publish(client, "numbers", 10)
    await finish(client, pipeline)
    monkeypatch.setattr(commit, "PART_BYTES_MAX", 1000)
    async with PipelineLog(client, "vast") as log:
        for key in range(1000):
            log.state.put("state/count", str(key), StateRow(b"1" * 100))
        await log.commit()
        rest = encode(COMMIT, "interrupted", 1, 0, [("state/count", str(key), StateRow(b"1")) for key in range(100)])
        await log._producer.send_many(rest[:-1])
        size = log.state.living_bytes
    read_parts, decode = [], changelog_tail.decode_part
    monkeypatch.setattr(changelog_tail, "decode_part", lambda *args, **kw: read_parts.append(1) or decode(*args, **kw))
    found = await describe_pipeline(client, "vast")
    assert (found.lag_messages, found.state_bytes) == (0, size)
    assert (await find_pipeline_columns(client, pipeline)).topics["public/default/numbers"] == {
        "user": "BIGINT",
        "n": "BIGINT",
    }
    await reset_pipeline(client, "vast", EARLIEST)
    assert len(read_parts) < 100 < len(await read(client, state_topic("vast")))
    found = await describe_pipeline(client, "vast")
    assert (found.lag_messages, found.state_bytes) == (20, (await stored_state(client, "vast")).living_bytes)
    assert found.state_bytes < 5000
    await finish(client, pipeline, no_rebuild=[step.name for step in pipeline.steps])
    check_counts((await read(client, "vast-out"))[10:], 10)


async def test_commands_read_nothing_that_the_state_topic_may_have_deleted(client, monkeypatch):
    """Starts that end with an error leave messages behind the newest commit."""
    pipeline, read_from, reader = counting("failing"), [], client.reader
    await finish(client, pipeline)
    async with PipelineLog(client, "failing") as log:
        log.state.put("counts", "rows", StateRow(b"1"))
        await log.commit()
        [needed] = (await client.admin.subscriptions.describe(log.topic, RUN)).shards
        await client.admin.subscriptions.seek(log.topic, RUN, MessageId(needed.shard, needed.end_offset - 1))
        await log._producer.send_many(encode(BEGIN, "failed", 0, 0, []) * 10)
    monkeypatch.setattr(
        client, "reader", lambda topic, **options: read_from.append(options) or reader(topic, **options)
    )
    assert (await describe_pipeline(client, "failing")).state == "stopped"
    assert min(options["start"].offset for options in read_from) == needed.end_offset - 1


async def test_an_export_leaves_out_the_subscription_of_a_pipeline(client):
    """After a reset or in another cluster, nothing would consume it."""
    await publish(client, "exported/eu/in", 1)
    await client.admin.subscriptions.create("exported/eu/in", "audit.v1.2", type="stream")
    pipeline = Pipeline("exported")
    pipeline.each("exported/eu/in", to="exported/eu/out", name="copy")(lambda row: row)
    await finish(client, pipeline)
    assert len(await client.admin.subscriptions.list("exported/eu/in")) == 2
    topics = (await client.admin.definitions.export("exported")).to_dict()["topics"]
    assert list(topics["exported/eu/in"]["subscriptions"]) == ["audit.v1.2"]


async def test_after_a_reset_windows_are_counted_again(client):
    pipeline = Pipeline("recount")
    pipeline.stream("recount-in", name="clicks", time="n")
    pipeline.sql("SELECT window_start, count(*) AS rows FROM clicks GROUP BY ALL", every="1 minute", to="recount-out")
    await publish(client, "recount-in", 200)
    await finish(client, pipeline)
    await finish(client, pipeline)
    await reset_pipeline(client, "recount", EARLIEST)
    await finish(client, pipeline, no_rebuild=["recount-out"])
    found = [json.loads(message.payload) for message in await read(client, "recount-out")]
    minutes = [{"window_start": f"1970-01-01T00:0{minute}:00Z", "rows": 60} for minute in range(3)]
    assert found == minutes * 2


async def test_a_pipeline_with_open_windows_that_has_handled_all_rows_waits_for_nothing(client):
    pipeline, lines = Pipeline("idle"), asyncio.Queue()
    pipeline.stream("idle-in", name="clicks", time="n")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 minute", to="idle-out")
    await publish(client, "idle-in", 30)
    await finish(client, pipeline)
    instance = PipelineRun(client, pipeline, report=lines.put_nowait)
    running = asyncio.create_task(instance.run())
    async with asyncio.timeout(PATIENCE_S):
        assert "idle is running and reads" in await lines.get()
        found = await describe_pipeline(client, "idle")
        assert (found.state, found.lag_messages, found.waiting_for) == ("running", 0, ())
        instance.stop()
        await running


async def test_rows_that_are_ahead_of_the_clock_are_reported_once_and_close_no_window(client, monkeypatch):
    pipeline, lines, behind_s = Pipeline("ahead"), [], 3600
    pipeline.stream("ahead-in", name="clicks", time="at", late="0 seconds")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 second", to="ahead-out")
    async with client.producer("ahead-in") as producer:
        await producer.send_many([b'{"at": %d}' % (time.time() - ago_s) for ago_s in (20, 10)])
    with monkeypatch.context() as wrong:
        wrong.setattr(steps, "wall_clock_us", lambda: time.time_ns() // 1000 - behind_s * 10**6)
        await finish(client, pipeline, report=lines.append)
    assert len([line for line in lines if "ahead of this machine's clock" in line]) == 1
    assert (await describe_pipeline(client, "ahead")).event_time is None
    await finish(client, pipeline)
    assert [message.payload for message in await read(client, "ahead-out")] == [b'{"rows":1}']


async def test_a_position_for_the_first_start_is_answered_at_later_ones(client):
    """Else its author would wait for results that never come."""
    pipeline, lines = counting("once"), []
    await publish(client, "once-in", 10)
    await finish(client, pipeline, start=LATEST, report=lines.append)
    assert [line for line in lines if "--from" in line] == []
    await publish(client, "once-in", 1)
    await finish(client, pipeline, start=EARLIEST, report=lines.append)
    assert [line for line in lines if "`magnetar pipelines reset once --from ...`" in line]
    assert len(await read(client, "once-out")) == 1


async def test_a_stop_does_not_wait_for_all_windows_that_can_close(client, monkeypatch):
    """After an import of old data there may be very many. The next start closes the rest."""
    monkeypatch.setattr(windows, "WINDOWS_AT_ONCE", 1)
    pipeline = Pipeline("old")
    pipeline.stream("old-in", name="clicks", time="n")
    pipeline.sql("SELECT window_start, count(*) AS rows FROM clicks GROUP BY ALL", every="1 second", to="old-out")
    await client.admin.topics.create("old-in", shards=1)
    await publish(client, "old-in", 40)
    stopped = PipelineRun(client, pipeline)
    close_windows = StepsOfRun.close_windows

    def stop(self, now_s):
        stopped.stop()
        return close_windows(self, now_s)

    with monkeypatch.context() as patched:
        patched.setattr(StepsOfRun, "close_windows", stop)
        async with asyncio.timeout(PATIENCE_S):
            await stopped.run()
    assert len(await read(client, "old-out")) == 1
    await finish(client, pipeline)
    assert [json.loads(message.payload)["rows"] for message in await read(client, "old-out")] == [1] * 29


async def test_after_a_change_windows_begin_where_the_last_one_has_closed(client):
    """No row is in a window of both lengths."""

    def pipeline(every):
        found = Pipeline("longer")
        found.stream("longer-in", name="clicks", time="n")
        found.sql("SELECT window_start, count(*) AS rows FROM clicks GROUP BY ALL", every=every, to="longer-out")
        return found

    await client.admin.topics.create("longer-in", shards=1)
    await publish(client, "longer-in", 140)
    await finish(client, pipeline("1 minute"))
    await publish(client, "longer-in", 260, first=140)
    await finish(client, pipeline("5 minutes"))
    found = [json.loads(message.payload) for message in await read(client, "longer-out")]
    assert [(row["window_start"][11:19], row["rows"]) for row in found] == [
        ("00:00:00", 60), ("00:01:00", 60), ("00:00:00", 180),
    ]  # fmt: skip


async def test_a_row_that_is_late_for_the_windows_around_it_is_a_dead_letter(client):
    pipeline = Pipeline("paid")
    pipeline.stream("paid-orders", name="orders", time="at")
    pipeline.stream("paid-payments", name="payments", time="at")
    pipeline.sql(
        "SELECT o.id, p.at - o.at AS after FROM orders o LEFT JOIN payments p USING (id) ORDER BY id",
        every="1 minute", within={"payments": "1 minute"}, to="paid-out",
    )  # fmt: skip
    orders = [(1, 0), (2, 5), (3, 50), (4, 540)]
    payments = [(1, 10), (3, 100), (4, 600), (2, 20)]  # The last one comes when the windows of its time can be closed.
    for topic, rows in (("paid-orders", orders), ("paid-payments", payments)):
        await client.admin.topics.create(topic, shards=1)
        async with client.producer(topic) as producer:
            await producer.send_many([json.dumps({"id": id, "at": at}).encode() for id, at in rows])
    await finish(client, pipeline)
    found = [json.loads(message.payload) for message in await read(client, "paid-out")]
    assert found == [{"id": 1, "after": "00:00:10"}, {"id": 2, "after": None}, {"id": 3, "after": "00:00:50"}]
    [late] = await read(client, "paid-payments.paid.dead")
    assert late.payload == b'{"id": 2, "at": 20}'
    assert late.properties["dead-letter.reason"] == "the windows of its time have closed"


def test_positions_go_a_week_after_their_shards():
    pipeline, stored, topic = counting("old"), state.PipelineState(), "public/default/old-in"
    running = StepsOfRun(pipeline, stored, ResultColumns(stored, {}), "s", Counter())
    for shard in "012":
        stored.put(f"position/{topic}", shard, StateRow(b'{"next": 5}'))
    running.layout({topic: {2: ReceivedShard((0,), at_end=False, finished=False)}})
    running.forget_retired(1000.0)
    running.layout({topic: dict.fromkeys((1, 2), ReceivedShard((), at_end=False, finished=False))})
    running.forget_retired(1000.0 + steps.RETIRED_S)
    assert positions_in(stored, topic) == {1: Progress(5), 2: Progress(5)}


def test_what_is_done_in_a_shard_is_known_at_once_after_very_many_splits_and_merges():
    """Each doubles the ways to the first shard."""
    pipeline, topic = counting("cut"), "public/default/cut-in"
    stored = state.PipelineState()
    running = StepsOfRun(pipeline, stored, ResultColumns(stored, {}), "s", Counter())
    parents = {0: ()}
    for merged in range(0, 300, 3):
        parents |= {merged + 1: (merged,), merged + 2: (merged,), merged + 3: (merged + 1, merged + 2)}
    running.layout({topic: {one: ReceivedShard(above, at_end=True, finished=False) for one, above in parents.items()}})
    running._taken[topic, 300], running._next[topic, 300] = 3, 4
    assert running.passed() == [(topic, MessageId(300, 3))]


def test_a_look_how_far_a_shard_is_does_not_undo_what_is_handled_meanwhile():
    """The look is in the event loop, and steps are in a thread."""

    class Slow(state.PipelineState):
        def rows(self, space):
            found = super().rows(space)
            if space == "position/t":
                running._next["t", 0] = 5
            return found

    stored = Slow()
    running = StepsOfRun(counting("looks"), stored, ResultColumns(stored, {}), "s", Counter())
    assert running.next_in("t", 0) == 5
    assert running.next_in("t", 0) == 5


def test_a_shard_that_the_client_does_not_know_yet_has_rows_to_come():
    """The topic was split while the pipeline started: its tables are not complete without the new shards."""
    pipeline, stored, topic = counting("ends"), state.PipelineState(), "public/default/ends-in"
    running = StepsOfRun(pipeline, stored, ResultColumns(stored, {}), "s", Counter())
    ends = {(topic, shard): 5 for shard in (1, 2, 3)}
    running.layout({topic: {2: ReceivedShard((1,), at_end=True, finished=True)}})
    assert not running.has_reached(ends)
    running.layout({topic: {3: ReceivedShard((2,), at_end=True, finished=False)}})
    assert running.has_reached(ends)


async def test_rows_that_come_again_after_a_seek_are_in_their_window_once(client):
    pipeline, seen = Pipeline("sought"), threading.Event()
    pipeline.stream("sought-in", name="clicks", time="n")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 minute", to="sought-out")
    pipeline.each("sought-in", name="see")(lambda row: seen.set() if row["n"] == 29 else None)
    await client.admin.topics.create("sought-in", shards=1)
    await publish(client, "sought-in", 30)
    instance = PipelineRun(client, pipeline)
    running = asyncio.create_task(instance.run())
    async with (
        asyncio.timeout(PATIENCE_S),
        client.stream_consumer("sought-out", subscription="test", start=EARLIEST) as results,
    ):
        await asyncio.to_thread(seen.wait, PATIENCE_S)
        [subscription] = await client.admin.subscriptions.list("sought-in")
        await client.admin.subscriptions.seek("sought-in", subscription.subscription, EARLIEST)
        await publish(client, "sought-in", 170, first=30)
        assert json.loads((await results.receive()).payload) == {"rows": 60}
        instance.stop()
        await running


async def test_the_topic_keeps_rows_of_windows_that_the_state_has_as_open(client, monkeypatch):
    """Also when they have closed since: without results, that is not stored."""
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    monkeypatch.setattr(instances, "IDLE_S", 0.001)  # So each group is committed before windows close.
    pipeline = Pipeline("silent")
    pipeline.stream("silent-in", name="clicks", time="n")
    pipeline.sql("SELECT count(*) AS rows FROM clicks HAVING rows > 60", every="1 minute", to="silent-out")
    await publish(client, "silent-in", 200)
    await finish(client, pipeline)
    stored = (await stored_state(client, "silent")).rows("windows/silent-out")
    [subscription] = await client.admin.subscriptions.list("silent-in")
    for cursor in (await client.admin.subscriptions.describe("silent-in", subscription.subscription)).shards:
        assert cursor.floor <= (json.loads(stored[str(cursor.shard)].value)[0] if str(cursor.shard) in stored else 0)


async def test_a_dead_letter_before_a_split_does_not_keep_what_follows(client, monkeypatch):
    """The sealed shard is there for another subscription, and no window has its last row."""
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    pipeline = Pipeline("tail")
    pipeline.stream("tail-in", name="clicks", time="n")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 minute", to="tail-out")
    await client.admin.topics.create("tail-in", shards=1)
    await client.admin.subscriptions.create("tail-in", "other", start=EARLIEST)
    await publish(client, "tail-in", 200)
    async with client.producer("tail-in") as producer:
        await producer.send(b"no JSON")
    await client.admin.topics.split("tail-in")
    await publish(client, "tail-in", 800, first=200)
    await finish(client, pipeline)
    [subscription] = [one for one in await client.admin.subscriptions.list("tail-in") if one.subscription != "other"]
    cursors = (await client.admin.subscriptions.describe("tail-in", subscription.subscription)).shards
    assert cursors[0].floor == 201
    assert min(cursor.floor for cursor in cursors[1:]) > 201


async def test_a_topic_that_no_step_reads_is_named_while_the_pipeline_keeps_its_messages(client):
    pipeline, lines = counting("moved"), []
    await finish(client, pipeline)
    moved = Pipeline("moved")
    moved.each("moved-elsewhere", name="count")(lambda row: None)
    await finish(client, moved, report=lines.append)
    assert [line for line in lines if "no step reads public/default/moved-in" in line]
    [kept] = await client.admin.subscriptions.list("moved-in")
    await client.admin.subscriptions.delete("moved-in", kept.subscription)
    lines.clear()
    await finish(client, moved, report=lines.append)
    assert [line for line in lines if "no step" in line] == []
    assert (await describe_pipeline(client, "moved")).topics == ("public/default/moved-elsewhere",)


async def test_a_pipeline_whose_state_was_deleted_says_that_it_starts_over(client):
    pipeline, lines = counting("reset"), []
    await publish(client, "reset-in", 10)
    await finish(client, pipeline, report=lines.append)
    assert [line for line in lines if "reset," in line] == []
    [left] = await client.admin.subscriptions.list("reset-in")
    await client.admin.topics.delete(state_topic("reset"))
    await finish(client, pipeline, report=lines.append)
    remedy = f"magnetar subscriptions delete public/default/reset-in {left.subscription}"
    assert [line for line in lines if "reset starts over," in line and line.endswith(remedy)]


async def test_a_table_that_no_step_reads_is_kept_until_it_is_dropped(client):
    async def run(query, **options):
        pipeline = Pipeline("dropped")
        pipeline.table("dropped-users", name="users", key="user")
        pipeline.stream("dropped-in", name="clicks")
        pipeline.sql(query, to="dropped-out")
        await finish(client, pipeline, **options)
        return len((await stored_state(client, "dropped")).rows("table/public/default/dropped-users"))

    await publish(client, "dropped-users", 3)
    await publish(client, "dropped-in", 3)
    joined, alone, lines = "SELECT c.n FROM clicks c JOIN users USING (user)", "SELECT n FROM clicks", []
    assert await run(joined) == 3
    assert await run(alone, report=lines.append) == 3
    assert [line for line in lines if "release them with --drop public/default/dropped-users" in line]
    lines.clear()
    assert await run(joined, drop=["public/default/dropped-users"], report=lines.append) == 3
    assert await run(alone, drop=["dropped-users"], report=lines.append) == 3
    used, unknown = [line for line in lines if line.startswith("--drop")]
    assert used == "--drop public/default/dropped-users deletes nothing: a step still has this name, or reads it"
    assert unknown.endswith("no stored state has this name; you can drop public/default/dropped-users")
    lines.clear()
    assert await run(alone, drop=["public/default/dropped-users"], report=lines.append) == 0
    assert [line for line in lines if line.startswith("--drop")] == []
    assert await client.admin.subscriptions.list("dropped-users") == []
    assert await run(joined) == 3


async def test_rows_that_were_deleted_before_they_were_read_are_counted(client):
    pipeline, lines = counting("gaps"), []
    await publish(client, "gaps-in", 10)
    await finish(client, pipeline)
    await publish(client, "gaps-in", 5, first=10)
    [subscription] = await client.admin.subscriptions.list("gaps-in")
    await client.admin.subscriptions.seek("gaps-in", subscription.subscription, LATEST)
    await publish(client, "gaps-in", 1, first=15)
    await finish(client, pipeline, report=lines.append)
    assert "5 rows were deleted, or skipped by a seek, before this pipeline read them" in lines
    found = await describe_pipeline(client, "gaps")
    assert (found.missing_rows, found.lag_messages) == (5, 0)


async def test_rows_of_an_open_window_that_are_gone_at_the_next_start_are_counted(client, monkeypatch):
    """Its result lacks them."""
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 10)
    pipeline, lines = Pipeline("lost"), []
    pipeline.stream("lost-in", name="clicks", time="n")
    pipeline.sql("SELECT count(*) AS rows FROM clicks", every="1 minute", to="lost-out")
    await client.admin.topics.create("lost-in", shards=1)
    await publish(client, "lost-in", 100)
    await finish(client, pipeline)
    [subscription] = await client.admin.subscriptions.list("lost-in")
    [cursor] = (await client.admin.subscriptions.describe("lost-in", subscription.subscription)).shards
    await client.admin.subscriptions.seek("lost-in", subscription.subscription, MessageId(cursor.shard, 80))
    await publish(client, "lost-in", 100, first=100)
    await finish(client, pipeline, report=lines.append)
    assert "20 rows were deleted, or skipped by a seek, before this pipeline read them" in lines
    assert [json.loads(message.payload)["rows"] for message in await read(client, "lost-out")] == [60, 40, 60]
    lines.clear()
    await finish(client, pipeline, report=lines.append)
    assert [line for line in lines if "deleted" in line] == []


async def test_a_run_says_that_the_cluster_does_not_answer_and_ends_without_it(monkeypatch):
    """Here a process listens that is not a broker. Calls alone would wait for the client's timeout."""
    monkeypatch.setattr(outage_monitor, "RESPONSE_S", 0.05)
    lines = asyncio.Queue()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with connect(f"127.0.0.1:{listener.getsockname()[1]}", timeout=2 * PATIENCE_S) as away:
            instance = PipelineRun(away, counting("away"), report=lines.put_nowait)
            async with asyncio.timeout(PATIENCE_S):
                running = asyncio.create_task(instance.run())
                said = await lines.get()
                assert (
                    said
                    == "the cluster is not responding: waiting until the check for another running instance completes"
                )
                instance.stop()
                await running
    assert lines.get_nowait().startswith("stopped while the cluster was unavailable")


async def test_a_slow_function_is_no_outage(client, monkeypatch):
    """Else a stop would interrupt it."""
    monkeypatch.setattr(sources, "COUNT_S", 0.0)
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 1)
    pipeline, waited_for = Pipeline("busy"), []
    pipeline.each("busy-in", name="see")(lambda row: waited_for.append(instance.waiting.what))
    instance = PipelineRun(client, pipeline, wait=False)
    await publish(client, "busy-in", 10)
    await instance.run()
    assert waited_for == [""] * 10


async def test_metrics_count_rows_results_and_commits(client):
    pipeline = counting("measured")
    await publish(client, "measured-in", 10)
    measured = PipelineRun(client, pipeline, wait=False)
    await measured.run()
    registry = CollectorRegistry()
    registry.register(RunCollector("measured", lambda: measured.statistics))
    values = {
        name: registry.get_sample_value(f"magnetar_pipeline_{name}", {"pipeline": "measured"})
        for name in ("rows_total", "results_total", "starts_total", "commit_seconds_count", "state_bytes")
    }
    assert (values["rows_total"], values["results_total"], values["starts_total"]) == (10, 10, 1)
    assert values["commit_seconds_count"] >= 2
    assert values["state_bytes"] > 0
    assert not measured.statistics.has_open_windows


async def test_dead_letters_do_not_count_as_results(client):
    pipeline = Pipeline("letters")
    pipeline.stream("letters-in", name="clicks")
    pipeline.sql("SELECT (n * 100)::UTINYINT AS small FROM clicks", to="letters-out", errors="dead-letter")
    await publish(client, "letters-in", 5)
    running = PipelineRun(client, pipeline, wait=False)
    await running.run()
    assert (running.rows, running.results, running.statistics.counts[steps.DEAD_LETTERS]) == (5, 3, 2)
    letters = await read(client, "letters-in.letters.dead")
    assert sorted(json.loads(letter.payload)["n"] for letter in letters) == [3, 4]


async def test_the_time_up_to_which_windows_have_closed_is_shown(client):
    pipeline = Pipeline("hours")
    pipeline.stream("hours-in", name="clicks", time="at", late="0 seconds")
    pipeline.sql("SELECT count(*) AS n FROM clicks", every="1 hour", to="hours-out")
    async with client.producer("hours-in") as producer:
        for hour in ("01", "05"):
            await producer.send(f'{{"at": "2026-01-01T{hour}:10:00Z"}}'.encode(), key="one shard")
    running = PipelineRun(client, pipeline, wait=False)
    await running.run()
    closed = datetime(2026, 1, 1, 5, tzinfo=UTC)
    assert running.statistics.event_time == (await describe_pipeline(client, "hours")).event_time == closed
    assert running.statistics.has_open_windows  # That of the second row.
    registry = CollectorRegistry()
    registry.register(RunCollector("hours", lambda: running.statistics))
    found = registry.get_sample_value("magnetar_pipeline_event_time_seconds", {"pipeline": "hours"})
    assert found == closed.timestamp()


async def test_a_row_that_fails_ends_the_run_after_those_before_it(client):
    pipeline = Pipeline("halves")

    @pipeline.each("halves-in", to="halves-out")
    def half(row):
        return {"half": 10 / row["n"]}

    async with client.producer("halves-in") as producer:
        await producer.send_many([b'{"n": 1}', b'{"n": 2}', b'{"n": 0}', b'{"n": 5}'])
    for _ in range(2):
        with pytest.raises(StepFailed, match=r"ZeroDivisionError.* step=`half` topic=`public/default/halves-in` id=`"):
            await finish(client, pipeline)
    assert [message.payload for message in await read(client, "halves-out")] == [b'{"half":10.0}', b'{"half":5.0}']
    going_on = Pipeline("halves")
    going_on.each("halves-in", to="halves-out", errors="dead-letter")(half)
    lines = []
    await finish(client, going_on, report=lines.append)
    [line] = [line for line in lines if "dead letters" in line]
    assert line.startswith("new dead letters: 1; the last one is in public/default/halves-in.halves.dead: the function")
    assert [message.payload for message in await read(client, "halves-out")][2:] == [b'{"half":2.0}']
    [dead] = await read(client, "halves-in.halves.dead")
    assert dead.payload == b'{"n": 0}'
    assert dead.properties["dead-letter.topic"] == "public/default/halves-in"
    assert "ZeroDivisionError" in dead.properties["dead-letter.reason"]


async def test_earlier_results_arrive_also_if_a_query_fails(client, monkeypatch, tmp_path):
    """Those that are under way to a topic, and those that wait for a lake."""
    loop, is_sent, has_failed = asyncio.get_running_loop(), threading.Event(), asyncio.Event()
    send, handle = Publishing._publish_to, StepsOfRun.handle

    async def send_late(self, *arguments):
        is_sent.set()
        await has_failed.wait()
        await send(self, *arguments)

    def handle_noted(self, *arguments):
        try:
            return handle(self, *arguments)
        except StepFailed:
            assert is_sent.wait(PATIENCE_S)
            loop.call_soon_threadsafe(has_failed.set)
            raise

    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 1)
    monkeypatch.setattr(Publishing, "_publish_to", send_late)
    monkeypatch.setattr(StepsOfRun, "handle", handle_noted)
    pipeline = Pipeline("casts")
    for target, name in (("casts-out", "topic"), (Parquet(str(tmp_path)), "lake")):
        pipeline.sql('SELECT CAST(n AS INTEGER) AS n FROM "casts-in"', to=target, name=name)
    async with client.producer("casts-in") as producer:
        await producer.send_many([b'{"n": "1"}', b'{"n": "x"}'])
    with pytest.raises(StepFailed, match="step=`"):
        await finish(client, pipeline)
    assert [message.payload for message in await read(client, "casts-out")] == [b'{"n":1}']
    assert pyarrow.parquet.read_table(tmp_path).to_pylist() == [{"n": 1}]


async def test_a_stop_waits_for_the_row_that_is_under_way_alone(client, monkeypatch):
    monkeypatch.setattr(steps, "GROUP_S", 0.0)
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 20)
    pipeline = Pipeline("slow")

    @pipeline.each("slow-in", to="slow-out")
    def stopping(row):
        instance.stop()
        return row

    instance = PipelineRun(client, pipeline)
    await publish(client, "slow-in", 20)
    await instance.run()
    assert len(await read(client, "slow-out")) == 1
    await finish(client, pipeline)
    assert len(await read(client, "slow-out")) == 1 + 19


async def test_a_result_has_the_event_time_and_the_key_of_its_row(client):
    time = datetime(2013, 1, 1, 5, 15, tzinfo=UTC)
    pipeline = Pipeline("times")
    pipeline.each("times-in", to="times-out", name="same")(lambda row: row)
    async with client.producer("times-in") as producer:
        await producer.send(b'{"a":1}', key=b"\xff", event_time=time)
        await producer.send(b'{"a":2}')
    await finish(client, pipeline)
    found = [(one.payload, one.key, one.event_time) for one in await read(client, "times-out")]
    assert sorted(found) == [(b'{"a":1}', b"\xff", time), (b'{"a":2}', None, None)]


async def test_results_of_four_mebibytes_arrive_and_few_of_them_are_in_memory_at_once(client, monkeypatch):
    groups, handle = [], StepsOfRun.handle

    def counted(self, messages, start):
        end, failure = handle(self, messages, start)
        groups.append(end - start)
        return end, failure

    monkeypatch.setattr(StepsOfRun, "handle", counted)
    monkeypatch.setattr(steps, "GROUP_BYTES", 12 << 20)
    pipeline = Pipeline("large")
    pipeline.each("large-in", to="large-out", name="grow")(lambda row: [{"x": "x" * ((4 << 20) - 8)}] * 3)
    await publish(client, "large-in", 2)
    await finish(client, pipeline)
    assert [len(message.payload) for message in await read(client, "large-out")] == [4 << 20] * 6
    assert groups == [1, 1]


async def test_state_without_its_step_is_an_error_until_it_is_dropped(client, monkeypatch):
    await publish(client, "renamed-in", 3)
    await finish(client, counting("renamed"))
    renamed = Pipeline("renamed")
    renamed.each("renamed-in", name="other")(lambda row: None)
    with pytest.raises(InvalidArgument, match=r'step count has stored state .*: pass name="count" to each'):
        await finish(client, renamed)
    parts, threads, add = [], set(), StateReplay.add
    monkeypatch.setattr(StateReplay, "add", lambda *args: threads.add(threading.current_thread()) or add(*args))
    async with PipelineLog(client, "renamed", lambda: parts.append(1)) as log:  # As a query with this name has it.
        assert threading.current_thread() not in threads  # Else connections would not answer.
        assert parts  # A state that is read for long is no outage.
        log.state.put("versions/count/public/default/prices", "1 a", StateRow(b"{}"))
        await log.commit()
    await finish(client, renamed, drop=["count"])
    assert [space for space in (await stored_state(client, "renamed")).spaces if "/count" in space] == []
    await finish(client, renamed)


def test_the_command_goes_on_after_kill_9(server, tmp_path):
    (tmp_path / "counts.py").write_text("""
from magnetar.pipelines import Pipeline
pipeline = Pipeline("command")
@pipeline.each("command-in", to="command-out")
def count(row, state):
    seen = state[row["user"]] = state.get(row["user"], 0) + 1
    return {"user": row["user"], "seen": seen}
""")
    command = ["run", str(tmp_path / "counts.py"), "--server", server]

    def check_that_sigterm_ends_it_in_order():
        with ForkedServer(command, stderr=subprocess.PIPE, text=True) as process:
            while "command is running and reads" not in process.stderr.readline():
                assert process.poll() is None
            process.terminate()
            assert process.stderr.readline() == "command: 0 rows, 0 results\n"
            assert process.wait(PATIENCE_S) == 0

    async def feed_and_kill():
        async with connect(server, timeout=PATIENCE_S) as client, asyncio.timeout(PATIENCE_S):
            async with client.stream_consumer("command-out", subscription="test", start=EARLIEST) as results:
                for turn in range(2):  # The second one dies at any time, also while it starts.
                    process = await asyncio.to_thread(ForkedServer, command, stderr=subprocess.DEVNULL)
                    try:
                        for part in range(5):
                            await publish(client, "command-in", 100, first=turn * 500 + part * 100)
                        await results.receive()
                    finally:
                        process.send_signal(signal.SIGKILL)
                        process.wait()
            assert (
                await asyncio.to_thread(subprocess.call, [sys.executable, "-m", "magnetar", *command, "--no-wait"]) == 0
            )
            await asyncio.to_thread(check_that_sigterm_ends_it_in_order)
            check_counts(await read(client, "command-out"), 1000)

    asyncio.run(feed_and_kill())


async def test_a_second_signal_does_not_wait_for_a_function_that_hangs(server, client, tmp_path):
    (tmp_path / "hangs.py").write_text(
        "import time\nfrom magnetar.pipelines import Pipeline\npipeline = Pipeline('hangs')\n"
        "pipeline.each('hangs-in', name='hang')(lambda row: print('hangs', flush=True) or time.sleep(3600))\n"
    )
    await publish(client, "hangs-in", 1)
    command = ["run", str(tmp_path / "hangs.py"), "--server", server]
    with ForkedServer(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        assert await asyncio.to_thread(process.stdout.readline) == "hangs\n"
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(process.wait, PATIENCE_S) in (128 + signal.SIGINT, 128 + signal.SIGTERM)


async def test_rows_may_be_written_with_a_schema(client):
    """Kafka's serialisers and native producers write these bytes. Dead letters keep them."""
    pipeline = Pipeline("typed")

    @pipeline.each("typed-in", to="typed-out", errors="dead-letter")
    def total(row):
        return {"total": row["count"] * row["price"], "at": row["at"]}

    fields = [{"name": name, "type": "long"} for name in ("count", "price")]
    time = {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    schema = Schema.avro(json.dumps({"type": "record", "name": "Sale", "fields": [*fields, time]}))
    async with client.producer("typed-in", schema=schema) as producer, client.producer("typed-in") as plain:
        await producer.send({"count": 2, "price": 21, "at": datetime(2026, 1, 2, tzinfo=UTC)})
        await plain.send(b"\0\0\0\0\xffwrong")
    await PipelineRun(client, pipeline, wait=False).run()
    assert [message.payload for message in await read(client, "typed-out")] == [
        b'{"total":42,"at":"2026-01-02T00:00:00Z"}'
    ]
    assert [message.payload for message in await read(client, "typed-in.typed.dead")] == [b"\0\0\0\0\xffwrong"]


async def test_a_missing_library_makes_no_dead_letters(client, monkeypatch):
    pipeline = Pipeline("avro")
    pipeline.stream("avro-in", name="sales", columns={"count": "BIGINT"})
    pipeline.sql("SELECT count FROM sales", to="avro-out")
    fields = [{"name": "count", "type": "long"}]
    schema = Schema.avro(json.dumps({"type": "record", "name": "Sale", "fields": fields}))
    await publish(client, "avro-in", 1)
    await finish(client, pipeline)  # From now on the columns are known, and no sample is read.
    async with client.producer("avro-in", schema=schema) as producer:
        await producer.send({"count": 2})
    with monkeypatch.context() as patched:
        patched.setitem(sys.modules, "fastavro", None)
        with pytest.raises(InvalidArgument, match=r"needs fastavro: run .* pip install .*/.*\[schemas\]'"):
            await finish(client, pipeline)
    await finish(client, pipeline)
    assert [message.payload for message in await read(client, "avro-out")] == [b'{"count":null}', b'{"count":2}']
