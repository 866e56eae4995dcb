"""The gaps that aborted transactions leave are no missing rows, and they hide none.

A history has a letter for each message: `c` is committed, `a` is aborted, and `p` is published without a transaction.
"""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from magnetar.client import EARLIEST, LATEST
from magnetar.client._tooling.admin import aborted_ranges
from magnetar.client.sync import connect
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.pipelines import Pipeline, read_table, run_pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import is_running
from magnetar.pipelines._tools.admin import describe_pipeline
from magnetar.v1.admin_pb2 import AbortedRanges
from testing.forked_standalone import standalone_addresses
from testing.geo_admin import until
from testing.older_servers import restore_without_former_shards
from testing.open_transaction import publish_aborted
from testing.undo_world import undoable_cluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("deleting_finished")]

PATIENCE_S = 60.0

with_and_without_windows = pytest.mark.parametrize("every", [None, "1 day"])


class Numbers:
    """A topic whose rows hold their offsets, and a pipeline that copies them."""

    def __init__(self, cluster):
        self.cluster, self.history, self.reports = cluster, "", []

    @property
    def log(self):
        [shard] = self.cluster.broker.served.of_topic("public/default/t")
        return shard.log

    async def publish(self, history):
        client = self.cluster.client
        async with client.producer("t") as producer:
            for letter in history:
                row = json.dumps({"n": len(self.history), "at": "2026-01-01T00:00:00Z"}).encode()
                self.history += letter
                if letter == "a":
                    await publish_aborted(client, producer, row, key="k")
                elif letter == "c":
                    async with client.transaction() as transaction:
                        transaction.send(producer, row, key="k")
                else:
                    await producer.send(row, key="k")
        await until(self._is_settled)

    async def _is_settled(self):
        shards = self.cluster.broker.served.of_topic("public/default/t")
        return all(one.log.stable_offset == one.log.end_offset for one in shards)

    def _new_run(self, every, *, is_table=False, **options):
        pipeline, columns = Pipeline("p"), {"n": "BIGINT", "at": "TIMESTAMPTZ"}
        pipeline.table("t", key="n", columns=columns) if is_table else pipeline.stream("t", time="at", columns=columns)
        pipeline.sql("SELECT n FROM t", to="out", every=every)
        return PipelineRun(self.cluster.client, pipeline, report=self.reports.append, **options)

    async def _is_stopped(self):
        return not await is_running(self.cluster.client, "p")

    async def run(self, every=None, **options):
        await self._new_run(every, wait=False, **options).run()
        await until(self._is_stopped)

    @asynccontextmanager
    async def running(self, every):
        async def has_started():
            return any("is running" in one for one in self.reports)

        run = self._new_run(every, wait=True)
        task = asyncio.create_task(run.run())
        try:
            await until(has_started)
            yield
        finally:
            run.stop()
            await task
        await until(self._is_stopped)

    async def has_no_lag(self):
        return (await describe_pipeline(self.cluster.client, "p")).lag_messages == 0

    async def subscription(self):
        [name] = (await self.cluster.admin.topics.describe("t")).subscriptions
        return name

    async def seek(self, position):
        await self.cluster.admin.subscriptions.seek("t", await self.subscription(), position)

    async def missing(self):
        """Returns the number of missing rows, which the reports must agree with."""
        count = (await describe_pipeline(self.cluster.client, "p")).missing_rows
        assert sum(int(one.split()[0]) for one in self.reports if "rows were deleted" in one) == count
        return count

    async def results(self):
        async with self.cluster.client.reader("out", start=EARLIEST, stop=LATEST) as reader:
            return sorted([json.loads(message.payload)["n"] async for message in reader])

    async def check_complete(self):
        assert await self.results() == [n for n, letter in enumerate(self.history) if letter != "a"]
        assert await self.missing() == 0


@pytest.fixture
async def numbers(tmp_path, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.IDLE_S", 0.05)
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.LAST_CHECK_S", PATIENCE_S)
    monkeypatch.setattr("magnetar.shard.subscriptions.shard_subscriptions.RECONNECT_GRACE_S", 0.0)
    async with undoable_cluster(tmp_path) as cluster:
        await cluster.admin.topics.create("t")
        yield Numbers(cluster)


@with_and_without_windows
@pytest.mark.parametrize("histories", ["aacapaaca", "a c a ac ca aa p"])
async def test_aborted_messages_are_not_missing_in_any_run(numbers, histories, every):
    for history in histories.split():
        await numbers.publish(history)
        await numbers.run(every)
    await numbers.run(every, close_windows=True)
    await numbers.check_complete()


@with_and_without_windows
async def test_aborted_messages_are_neither_missing_nor_lag_in_a_running_pipeline(numbers, every):
    async with numbers.running(every):
        for history in ("ac", "acap", "a"):
            await numbers.publish(history)
            await until(numbers.has_no_lag)
    await numbers.run(every, close_windows=True)
    await numbers.check_complete()


@with_and_without_windows
@pytest.mark.parametrize("histories", ["caa", "c a", "a"])
async def test_aborted_messages_at_the_end_are_not_missing_after_their_deletion(numbers, histories, every):
    for history in histories.split():
        await numbers.publish(history)
        await numbers.run(every)
    await numbers.run(every, close_windows=True)
    await numbers.cluster.roll("t")
    await numbers.cluster.trimmed("t")
    await numbers.run(every)
    assert await numbers.missing() == 0


async def test_a_stopping_pipeline_passes_the_aborted_messages_at_the_end(numbers, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.sources.COUNT_S", 10 * PATIENCE_S)
    async with numbers.running(None):
        await numbers.publish("c")
        await until(numbers.has_no_lag)
        await numbers.publish("a")
    await numbers.cluster.roll("t")
    await numbers.cluster.trimmed("t")
    await numbers.run()
    await numbers.check_complete()


@pytest.mark.parametrize("names_shards", [False, True])
async def test_a_restored_topic_that_ends_with_aborted_messages_is_recognized(numbers, names_shards, monkeypatch):
    cluster = numbers.cluster
    if not names_shards:
        restore_without_former_shards(monkeypatch)
    await cluster.admin.topics.policy("t", retention="1d")
    await numbers.publish("ccaaa")
    await numbers.run()
    before = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", before)
    await numbers.publish("c")
    await numbers.run()
    assert [one for one in numbers.reports if "was restored" in one]
    await numbers.check_complete()


@with_and_without_windows
@pytest.mark.parametrize("histories", ["ca a aca", "p p p"])
async def test_a_split_leaves_no_missing_rows(numbers, histories, every):
    before, *after = histories.split()
    await numbers.publish(before)
    await numbers.run(every)
    await numbers.cluster.admin.topics.split("t")
    for history in after:
        await numbers.publish(history)
        await numbers.run(every)
    await numbers.run(every, close_windows=True)
    await numbers.check_complete()


async def test_a_deleted_row_after_aborted_messages_is_missing(numbers):
    await numbers.publish("ca")
    await numbers.run()
    await numbers.publish("p")
    await numbers.seek(LATEST)
    await numbers.cluster.roll("t")
    await numbers.cluster.trimmed("t")
    await numbers.run()
    assert await numbers.missing() == 1


async def test_a_table_that_begins_with_aborted_messages_has_lost_none(numbers):
    await numbers.publish("aac")
    await numbers.run(is_table=True)
    assert not [one for one in numbers.reports if "deleted" in one]


@pytest.mark.parametrize("skipped", ["apa", "pac"])
async def test_skipped_rows_beside_aborted_messages_are_missing_until_they_return(numbers, skipped):
    await numbers.publish("c")
    await numbers.run()
    await numbers.publish(skipped)
    await numbers.seek(LATEST)
    await numbers.publish("ac")
    await numbers.run()
    assert (await numbers.missing(), await numbers.results()) == (3 - skipped.count("a"), [0, 5])
    numbers.reports.clear()
    await numbers.seek(EARLIEST)
    await numbers.run()
    await numbers.check_complete()


@with_and_without_windows
async def test_a_row_that_no_bookie_has_is_missing_between_aborted_messages(numbers, every, monkeypatch):
    await numbers.publish("capac")
    read = numbers.log.read

    async def with_accepted_loss(offset, **options):
        entry = (await read(offset, **options))[0]
        return Span.of([StoredEntry(2, 3, entry.publish_time_us, ()) if offset == 2 else entry])

    monkeypatch.setattr(numbers.log, "read", with_accepted_loss)
    await numbers.run(every, close_windows=True)
    assert (await numbers.missing(), await numbers.results()) == (1, [0, 4])


async def test_a_gap_that_the_broker_does_not_explain_is_missing(numbers, monkeypatch):
    monkeypatch.setattr("magnetar.broker.stats.shard_owners.describe_aborted", lambda *_: AbortedRanges())
    await numbers.publish("cac")
    await numbers.run()
    assert await numbers.missing() == 1


async def test_the_aborted_offsets_come_in_pages_and_outlast_their_broker(numbers, monkeypatch):
    monkeypatch.setattr("magnetar.broker.stats.describe.ABORTED_RANGES_MAX", 2)
    await numbers.publish("aapacaapa")
    await numbers.cluster.admin.topics.policy("t", retention="1d")
    await numbers.run()
    shard = numbers.log.shard_id
    await numbers.cluster.new_broker()
    asked = numbers.cluster.client, "t", await numbers.subscription()
    assert await aborted_ranges(*asked, shard, range(1, 1 << 63)) == [
        range(1, 2),
        range(3, 4),
        range(5, 7),
        range(8, 9),
    ]
    assert await aborted_ranges(*asked, shard, range(9), only_first=True) == [range(2), range(3, 4)]
    assert await aborted_ranges(*asked, shard + 1, range(9)) == []


def test_the_aborted_transactions_of_kafka_are_not_missing(capsys):
    kafka = pytest.importorskip("confluent_kafka")
    pipeline = Pipeline("copy")
    pipeline.sql("SELECT n FROM numbers", to="copied")
    with standalone_addresses("--kafka-port", 0) as addresses, connect(addresses["server"]) as client:
        client.admin.topics.create("numbers", partitions=1)
        producer = kafka.Producer({"bootstrap.servers": addresses["kafka"], "transactional.id": "numbers"})
        producer.init_transactions(PATIENCE_S)
        for n in range(5):
            producer.begin_transaction()
            producer.produce("numbers", b'{"n": %d}' % n)
            producer.flush(PATIENCE_S)
            (producer.commit_transaction if n % 2 else producer.abort_transaction)(PATIENCE_S)
        producer.close()
        run_pipeline(pipeline, client=client)
        assert read_table("copied", client=client)["n"].to_pylist() == [1, 3]
    assert "rows were deleted" not in capsys.readouterr().err
