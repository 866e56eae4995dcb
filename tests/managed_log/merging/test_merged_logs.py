"""A log merges its segments on a clock that the test sets."""

import asyncio
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie.admission import Remove
from magnetar.managed_log import appender
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.managed_log.losses import lost_offsets
from magnetar.managed_log.merging import groups, merger
from magnetar.managed_log.metrics import MergeMetrics
from magnetar.managed_log.owned_shard import MergeParts
from magnetar.managed_log.segments import chain
from magnetar.managed_log.segments.compaction import CompactionRules
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata.cluster.cluster_records import segments as all_segments
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import Segment, SubscriptionType
from magnetar.wire.entry import encode_lost
from testing.broker_world import eventually
from testing.log_world import SHARD_ID, Cluster

HOUR_US = 3600 * 1_000_000
YEAR = RetentionRules(retention_us=365 * 24 * HOUR_US, exact_retention=True)


def hours(count):
    return replace(YEAR, retention_us=count * HOUR_US)


class Aging(Cluster):
    """`sent` has the messages by offset."""

    def __init__(self, folder):
        super().__init__(folder)
        self.registry = CollectorRegistry()
        self.merges, self.rules, self.sent, self.opened = True, YEAR, [], None
        self._metrics = MergeMetrics(self.registry)

    def parts(self, settings, cache_bytes=0):
        return replace(super().parts(settings, 0), merging=MergeParts(self.merges, self._metrics))

    def counted(self, name):
        return self.registry.get_sample_value(f"magnetar_broker_segment_merge_{name}_total")

    async def later(self, count=1):
        if self.opened is not None and self.opened.log.released is None:
            await self.opened.log.ownership.close()
        self.logs.clear()
        self.clock.now += int(count * HOUR_US)
        self.opened = await self.open()
        self.log = self.opened.log
        self.log.keeping = self.rules

    def pass_an_hour(self):
        """An open log does not follow a jump of the clock by itself."""
        self.clock.now += HOUR_US
        self.log._delay_time = self.clock.now, asyncio.get_running_loop().time()

    async def settle(self):
        await self.log.trim()
        while tasks := set(self.log._shard._tasks):
            await asyncio.wait(tasks)
            await asyncio.sleep(0)
        assert self.log.released is None

    async def live(self, count, *, merges=True, messages=1):
        self.merges = merges
        for _ in range(count):
            await self.later()
            for _ in range(messages):
                self.sent.append(b"message %06d" % len(self.sent))
                await self.opened.append(self.sent[-1])
            await self.settle()
        self.merges = True

    async def segments(self):
        return await all_segments(await ShardMetadata.load(self.store.inner, self.keyspace, SHARD_ID))

    async def contents(self):
        found, offset = [], self.log.start_offset
        while entries := await self.log.read(offset):
            found += [(e.first_offset, e.end_offset, e.publish_time_us, type(e), list(e.batches)) for e in entries]
            offset = entries[-1].end_offset
        return found

    async def stored_bytes(self):
        """Returns everything in the ledgers that have a record."""
        found = b""
        for ledger in (await self.ledgers()).values():
            if ledger.last_entry >= 0:
                entries = await self.client().reader(ledger).read(0, ledger.last_entry)
                found += b"".join(bytes(entry.payload) for entry in entries)
        return found


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(merger, "PAUSE_S_MAX", 0)
    cluster = Aging(tmp_path)
    await cluster.start()
    yield cluster
    await cluster.stop()


@pytest.fixture
def short_pages(monkeypatch):
    for module in (chain, groups):
        monkeypatch.setattr(module, "SEGMENTS_PER_PAGE", 16)


@pytest.mark.parametrize(
    ("count", "segments_max"),
    [(100, 36), pytest.param(365 * 24, 100, marks=[pytest.mark.long, pytest.mark.timeout(900)])],
)
async def test_a_message_an_hour_leaves_few_segments(cluster, count, segments_max):
    await cluster.later()
    for hour in range(count):
        cluster.sent.append(b"message %06d" % hour)
        await cluster.opened.append(cluster.sent[-1])
        cluster.pass_an_hour()
        await cluster.settle()
    await cluster.later(0)
    segments = await cluster.segments()
    assert segments[-1].messages == 1
    assert len(segments) <= segments_max
    assert await cluster.opened.read_all() == cluster.sent
    assert cluster.counted("written_bytes") <= 5 * sum(segment.bytes for segment in segments)
    await cluster.check()


async def test_an_old_log_with_pages_catches_up_and_keeps_its_entries(cluster, short_pages):
    await cluster.live(70, merges=False, messages=2)
    before, record = await cluster.contents(), cluster.log.record
    assert record.pages == 4
    await cluster.later(3000)
    await cluster.settle()
    assert (cluster.log.record.pages, len(await cluster.segments()) <= 4) == (0, True)
    assert await cluster.contents() == before
    assert cluster.log.record.compaction.rewritten_to == 0
    for offset, _, time_us, _, _ in before:
        assert await cluster.log.offset_at(time_us) == offset
    await cluster.check()


@pytest.mark.parametrize("rule", ["age", "size", "acknowledged", "deleted by request"])
async def test_a_merged_log_begins_where_it_would_without_merging(tmp_path, short_pages, rule):
    async def starts(merges):
        cluster, found = Aging(tmp_path / str(merges)), []
        await cluster.start()
        await cluster.live(40, merges=False)
        size_bytes = (await cluster.segments())[0].bytes
        cluster.merges = merges
        await cluster.later(500)
        await cluster.log.create_cursor("s", 1, SubscriptionType.STREAM, 0 if rule == "acknowledged" else 40)
        await cluster.settle()
        assert (len(await cluster.segments()) < 10) == merges
        for step in (1, 2, 3, 7, 18, 19, 33, 38):
            if rule == "age":
                cluster.rules = replace(YEAR, retention_us=(540 - step) * HOUR_US - HOUR_US * 3 // 2)
            elif rule == "size":
                cluster.rules = RetentionRules(retention_bytes=(40 - step) * size_bytes)
            elif rule == "acknowledged":
                cluster.rules = RetentionRules()
                await cluster.log.ack("s", floor=step)
            else:
                await cluster.log.delete_below(step)
            cluster.merges = False  # Segments that are merged already are trimmed in parts regardless.
            await cluster.later(0)
            await cluster.settle()
            found.append(start := cluster.log.start_offset)
            assert await cluster.opened.read_all() == cluster.sent[start:]
            assert await cluster.log.offset_at(1) == start
            with pytest.raises(OffsetTrimmed):
                await cluster.log.read(start - 1)
            await cluster.check()
        await cluster.stop()
        return found

    assert await starts(True) == await starts(False) == [1, 2, 3, 7, 18, 19, 33, 38]


async def test_an_idle_log_is_reopened_when_a_merge_or_a_part_is_due(cluster):
    await cluster.live(3)
    await cluster.later(0)
    assert cluster.log.merger.look_again_us() == groups.NEVER_US
    await cluster.live(2)
    await cluster.later(0)
    assert round((cluster.log.look_again_us() - cluster.clock.now) / HOUR_US) == 16
    await cluster.later(16.1)
    await cluster.settle()
    assert len(await cluster.segments()) == 2
    assert cluster.log.merger.look_again_us() == groups.NEVER_US
    cluster.log.keeping = hours(21)
    assert round((cluster.log.look_again_us() - cluster.clock.now) / HOUR_US) == 2


@pytest.mark.parametrize(
    "rules",
    [
        pytest.param(replace(YEAR, compaction=CompactionRules()), id="compacted"),
        pytest.param(replace(YEAR, erases=True), id="erased"),
        pytest.param(hours(120), id="soon deleted"),
        pytest.param(RetentionRules(retention_bytes=2000), id="small size limit"),
    ],
)
async def test_some_topics_are_not_merged(cluster, rules):
    await cluster.live(6, merges=False)
    cluster.rules = rules
    await cluster.later(100)
    await cluster.settle()
    assert len(await cluster.segments()) == 6


async def test_dropped_messages_leave_a_merged_ledger_once_the_topic_erases(cluster):
    await cluster.live(9, merges=False)
    await cluster.later(100)
    await cluster.settle()
    cluster.rules = hours(104.5)
    await cluster.later(0)
    await cluster.settle()
    assert cluster.log.start_offset == 3
    assert cluster.sent[2] in await cluster.stored_bytes()
    for count, start in ((104.5, 3), (102.5, 5)):
        cluster.log.keeping = replace(hours(count), erases=True)
        await cluster.settle()
        stored = await cluster.stored_bytes()
        assert [message for message in cluster.sent if message in stored] == cluster.sent[start:]
        assert await cluster.opened.read_all() == cluster.sent[start:]
    await cluster.check()


async def test_a_recorded_loss_stays_a_loss(cluster, monkeypatch):
    await cluster.live(2, merges=False)
    with monkeypatch.context() as patch:
        patch.setattr(appender, "encode_entry", lambda offset, time_us, *_: encode_lost(offset, offset + 1, time_us))
        await cluster.live(1, merges=False)
    await cluster.live(3, merges=False)
    await cluster.later(100)
    before = await cluster.contents()
    assert not before[2][-1]
    await cluster.settle()
    assert (len(await cluster.segments()), await cluster.contents()) == (2, before)


def test_the_substitute_for_a_lost_first_entry_begins_where_the_merged_ledger_does():
    shortened = Segment(1, 15, 1, messages=5, merge=1, trimmed=5)
    assert lost_offsets(shortened, None, encode_lost(12, 20, 1)) == (10, 12)


async def test_an_unreadable_segment_stays_and_the_others_are_merged(cluster):
    await cluster.live(10, merges=False)
    await cluster.later(200)
    lost = (await cluster.segments())[4]
    for bookie in cluster.bookies.values():
        await bookie.collector._commits.control(Remove(lost.ledger_id, cluster.clock.now))
    await cluster.settle()
    assert (len(await cluster.segments()), cluster.counted("failures")) == (10, 1)
    await cluster.check()
    cluster.pass_an_hour()
    await cluster.settle()
    assert [segment.messages for segment in await cluster.segments()] == [4, 1, 4, 1]
    assert lost in await cluster.segments()


async def test_a_merge_never_leaves_fewer_copies(cluster):
    await cluster.live(6, merges=False)
    await cluster.later(100)
    cluster.cut.add("bookie2")
    await cluster.settle()
    assert len(await cluster.segments()) == 6
    await cluster.check()


async def test_a_takeover_during_a_merge_deletes_the_unfinished_ledger(cluster):
    await cluster.live(6, merges=False)
    await cluster.later(100)
    old = cluster.opened
    cluster.disk.clear()
    await old.log.trim()
    await eventually(lambda: old.log.record.compaction.next_ledger)
    new = await cluster.take_over(old)
    cluster.disk.set()
    await eventually(lambda: old.released)
    assert (len(await cluster.segments()), await new.read_all()) == (6, cluster.sent)
    await cluster.check()
