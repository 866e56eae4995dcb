"""What is deleted, and when."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from magnetar.managed_log.deletion import delete_shard
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed
from magnetar.managed_log.segments import chain as chains
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.shards import OwnershipLost, ShardChange, ShardMetadata, ShardNotFound
from magnetar.metadata.model.records import LedgerRecord, Owner, Segment, ShardState, SubscriptionType
from magnetar.metadata.store import OPERATIONS_MAX
from testing.faulty_store import before, deliver, hang_after, lose_reply
from testing.log_world import Cluster, OpenLog, until

QUEUE = SubscriptionType.QUEUE
SMALL = LogSettings(segment_bytes=1_000, trim_open_bytes=500, retry_first_s=0.001, retry_last_s=0.01)
HOUR_US = 3600 * 1_000_000
WEEK_US = 7 * 24 * HOUR_US


async def filled(cluster: Cluster, segments: int, settings: LogSettings = SMALL) -> OpenLog:
    owner = await cluster.open(settings=settings)
    while len(owner.log.record.segments) + owner.log.record.pages * chains.SEGMENTS_PER_PAGE < segments:
        await owner.append(b"%040d" % owner.sent)
    await idle(owner)
    return owner


async def idle(owner: OpenLog) -> None:
    await until(lambda: owner.log.is_idle)


async def test_what_all_subscriptions_acknowledged_is_deleted_and_no_more(cluster: Cluster) -> None:
    owner = await filled(cluster, 8)
    segments = owner.log.record.segments
    await owner.log.create_cursor("fast", 1, QUEUE, 0)
    await owner.log.create_cursor("slow", 2, QUEUE, 0)
    await owner.log.ack("fast", floor=owner.log.end_offset)
    await owner.log.trim()
    assert owner.log.start_offset == 0
    await owner.log.ack("slow", floor=segments[3].first_offset + 1)
    await idle(owner)
    assert owner.log.start_offset == segments[3].first_offset
    assert owner.log.record.segments == segments[3:]
    await cluster.check()
    with pytest.raises(OffsetTrimmed) as trimmed:
        await owner.log.read(0)
    assert trimmed.value.start_offset == segments[3].first_offset
    successor = await cluster.take_over(owner)
    assert successor.log.start_offset == segments[3].first_offset
    assert await successor.read_all() == [b"%040d" % n for n in range(segments[3].first_offset, owner.log.end_offset)]


async def test_the_last_publish_time_is_known_though_its_message_is_trimmed_while_it_is_read(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new owner reads it before its first append, which would fail."""
    owner = await filled(cluster, 2)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    last_us = await owner.log.last_time_us()
    log = (await cluster.take_over(owner)).log
    closed_ledger, reached, trimmed = log._reads._closed_ledger, asyncio.Event(), asyncio.Event()

    async def late_once(ledger_id: int):
        if not reached.is_set():
            reached.set()
            await trimmed.wait()
        return await closed_ledger(ledger_id)

    log._reads._sources.clear()
    monkeypatch.setattr(log._reads, "_closed_ledger", late_once)
    finding = asyncio.create_task(log._find_last_time())
    await reached.wait()
    await log.ack("s", floor=log.end_offset)
    await log.trim()
    await until(lambda: log.start_offset == log.end_offset)
    trimmed.set()
    assert await finding == last_us


async def test_nothing_is_deleted_while_a_subscription_may_have_no_cursor_yet(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("known", 1, QUEUE, 0)
    owner.log.trimmer.is_held = True
    await owner.log.ack("known", floor=owner.log.end_offset)
    assert await owner.log.trim() == 0
    await owner.log.create_cursor("created meanwhile", 2, QUEUE, 0)
    owner.log.trimmer.is_held = False
    await owner.log.trim()
    assert owner.log.start_offset == 0


async def test_without_subscriptions_messages_stay_for_the_retention_time(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    assert await owner.log.trim() == 0
    cluster.clock.now += WEEK_US + 60_000_000
    await owner.append(b"new")
    assert await owner.log.trim() == 0, "a clock that jumps makes no message old"
    successor = await cluster.take_over(owner, settings=SMALL)
    assert await successor.log.trim() == 3
    await idle(successor)
    await successor.log.trim()
    await cluster.check()
    assert (await successor.read_all())[-1] == b"new"


async def aged(cluster: Cluster, rules: RetentionRules, hours: int) -> OpenLog:
    """A log of six segments, all acknowledged, and opened again so long after its last message."""
    owner = await filled(cluster, 6)
    owner.log.keeping = rules
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", floor=owner.log.end_offset)
    assert await owner.log.trim() == 0
    cluster.clock.now += hours * HOUR_US
    successor = await cluster.take_over(owner, settings=SMALL)
    successor.log.keeping = rules
    return successor


async def test_acknowledged_messages_are_kept_as_long_as_the_policy_says(cluster: Cluster) -> None:
    early = await aged(cluster, RetentionRules(retention_us=3 * HOUR_US), hours=2)
    assert await early.log.trim() == 0
    assert await early.read_all() == [b"%040d" % n for n in range(early.log.end_offset)]
    cluster.clock.now += 2 * HOUR_US
    late = await cluster.take_over(early, "broker2", settings=SMALL)
    late.log.keeping = early.log.keeping
    await late.log.trim()
    assert late.log.start_offset == late.log.end_offset
    await cluster.check()


async def test_a_policy_that_is_set_during_a_trim_keeps_what_that_has_not_deleted_yet(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("s", 1, QUEUE, 0)

    async def set_policy(_: str) -> None:
        owner.log.keeping = RetentionRules(retention_us=HOUR_US)

    cluster.store.after_get = set_policy
    await owner.log.ack("s", floor=owner.log.end_offset)
    await idle(owner)
    assert owner.log.keeping.retention_us == HOUR_US
    assert owner.log.start_offset == 0
    assert await owner.log.trim() == 0


async def test_what_was_deleted_by_request_is_gone_also_at_a_new_owner(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    segments = owner.log.record.segments
    kept_from = segments[2].first_offset + 1
    await owner.log.delete_below(kept_from)
    await owner.log.delete_below(kept_from - 5)
    successor = await cluster.take_over(owner, settings=SMALL)
    assert (successor.log.start_offset, successor.log.kept_from) == (0, kept_from)
    await successor.log.trim()
    assert (successor.log.start_offset, successor.log.kept_from) == (segments[2].first_offset, kept_from)
    await cluster.check()


async def test_what_a_subscription_needs_stays_when_it_is_deleted_by_request(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.delete_below(owner.log.end_offset)
    assert await owner.log.trim() == 0
    await owner.log.ack("s", floor=owner.log.end_offset)
    await owner.log.trim()
    assert owner.log.start_offset == owner.log.record.segments[-1].first_offset


async def test_no_more_acknowledged_bytes_are_kept_than_the_policy_says(cluster: Cluster) -> None:
    sizes = RetentionRules(retention_us=3 * HOUR_US, retention_bytes=2_500)
    owner = await aged(cluster, RetentionRules(retention_us=3 * HOUR_US), hours=1)
    segments = owner.log.record.segments
    owner.log.keeping = sizes
    await owner.log.trim()
    kept = owner.log.record.segments
    assert kept == segments[-len(kept) :]
    assert sum(one.bytes for one in kept) >= 2_500 > sum(one.bytes for one in kept[1:])


async def test_what_a_subscription_needs_is_kept_whatever_the_policy_says(cluster: Cluster) -> None:
    owner = await aged(cluster, RetentionRules(retention_us=HOUR_US), hours=9)
    second = owner.log.record.segments[1]
    await owner.log.seek("s", second.first_offset)
    await owner.log.trim()
    assert owner.log.start_offset == second.first_offset


async def test_everything_can_go_and_the_log_goes_on_where_it_was(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    while owner.log._appender.open_bytes < 500:
        await owner.append(b"x" * 40)
    end = owner.log.end_offset
    newest = await owner.log.publish_time_of(end - 1)
    await owner.log.ack("s", floor=end)
    await idle(owner)
    await owner.log.trim()
    await idle(owner)
    await owner.log.trim()
    assert (owner.log.start_offset, owner.log.end_offset) == (end, end)
    assert owner.log.record.segments == ()
    assert set(await cluster.ledgers()) == {owner.log.record.cursor_ledger}
    cluster.clock.now -= 3_600_000_000
    successor = await cluster.take_over(owner, settings=SMALL)
    assert await successor.append(b"next") == end
    assert await successor.log.publish_time_of(end) >= newest
    await cluster.check()


async def test_an_open_segment_stays_while_it_is_small_or_not_acknowledged(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.append(b"a")
    await owner.log.create_cursor("s", 1, QUEUE, 1)
    await owner.log.trim()
    await idle(owner)
    assert owner.log.start_offset == 0
    await owner.append(b"b" * 600)
    await owner.log.trim()
    await idle(owner)
    assert owner.log.start_offset == 0
    assert (await cluster.shard_record()).segments[0].messages == 0


async def test_trimming_never_passes_what_the_producers_table_covers(cluster: Cluster) -> None:
    owner = await filled(cluster, 6)
    segments = owner.log.record.segments
    owner.log.producer_snapshot = lambda: ([b"old"], segments[2].first_offset)
    owner.log._cursors.covered_offset = 0
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", floor=segments[5].first_offset)
    await owner.log.trim()
    assert owner.log.start_offset == segments[2].first_offset
    await cluster.check()


async def test_a_takeover_after_trimming_still_has_what_the_producers_table_lacks(cluster: Cluster) -> None:
    owner = await filled(cluster, 6)
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    await owner.log.trim()
    successor = await cluster.take_over(owner)
    assert successor.log.start_offset <= successor.log.producers_covered_offset


@pytest.mark.slow
async def test_long_histories_are_trimmed_in_bounded_transactions_through_their_pages(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chains, "SEGMENTS_PER_PAGE", 20)
    owner = await filled(cluster, 70)
    assert owner.log.record.pages >= 2
    before = len(cluster.store.transactions)
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    await owner.log.trim()
    await idle(owner)
    assert owner.log.record.pages == 0
    assert len(owner.log.record.segments) == 1
    assert max(map(len, cluster.store.transactions[before:])) <= OPERATIONS_MAX
    await cluster.check()


async def test_a_page_that_was_read_before_it_was_trimmed_stops_no_trimming(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader may get its answer late."""
    monkeypatch.setattr(chains, "SEGMENTS_PER_PAGE", 10)
    owner = await filled(cluster, 14)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    page, metadata = owner.log.record.first_page, owner.log._shard.metadata
    old = await metadata.page(page)
    await owner.log.ack("s", floor=old[5].first_offset)
    await owner.log.trim()
    await idle(owner)
    assert (owner.log.start_offset, owner.log.record.pages) == (old[5].first_offset, 1)
    with monkeypatch.context() as late:
        late.setattr(metadata, "page", AsyncMock(return_value=old))
        await owner.log._reads.load_page(page)
    await owner.log.ack("s", floor=owner.log.end_offset)
    await owner.log.trim()
    await idle(owner)
    assert owner.log.record.pages == 0
    await cluster.check()


async def test_a_read_of_a_segment_that_is_trimmed_meanwhile_raises_offset_trimmed(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    owner.cache.forget(1)
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    successor = await cluster.take_over(owner, settings=SMALL)
    reads = successor.log._reads
    source = await reads._source_at(0)
    await successor.log.trim()
    with pytest.raises(OffsetTrimmed):
        await reads._entries(source, 0, 0, 1)


async def test_a_time_is_found_though_its_segment_is_trimmed_meanwhile(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    time_us = await owner.log.publish_time_of(owner.log.record.segments[0].messages - 1)
    owner.cache.forget(1)
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    successor = await cluster.take_over(owner, settings=SMALL)

    async def trim(_: str) -> None:
        """Right after the ledger of the first segment was looked up."""
        cluster.store.after_get = None
        await successor.log.trim()

    cluster.store.after_get = trim
    assert await successor.log.offset_at(time_us) == successor.log.start_offset > 0


async def test_a_lost_reply_while_trimming_costs_nothing(cluster: Cluster) -> None:
    owner = await filled(cluster, 6)
    answered = iter([True])
    cluster.store.fault_of = lambda operations: lose_reply if len(operations) > 8 and next(answered, False) else deliver
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    await idle(owner)
    assert len(owner.log.record.segments) == 1
    assert not next(answered, False)
    await cluster.check()


async def test_a_deleted_shard_leaves_nothing(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "SEGMENTS_PER_PAGE", 5)
    owner = await filled(cluster, 22)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    owner.send(b"dropped")
    await owner.log.ownership.delete()
    with pytest.raises(ShardNotFound):
        await ShardMetadata.load(cluster.store, cluster.keyspace, 1)
    space = cluster.keyspace
    for prefix in (space.shards_prefix(), f"{space.root}pages/", space.ledgers_prefix(), space.index_prefix()):
        assert (await cluster.store.inner.range(prefix)).items == ()
    assert (await cluster.store.inner.range(space.owned_prefix())).items == ()


async def test_a_deletion_leaves_no_ledger_that_stale_reads_do_not_show(cluster: Cluster) -> None:
    """Its space would never be free again."""
    owner = await filled(cluster, 2, replace(SMALL, inline_bytes=0))
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", ranges=[(1, 2)])
    await owner.log.ownership.close()
    key = cluster.keyspace.ledger((await cluster.shard_record()).cursor_ledger)
    assert await cluster.store.get(key) is not None
    metadata = await cluster.claim("broker1")
    cluster.store.stale[key] = [None, None]
    await delete_shard(metadata)
    assert (await cluster.store.inner.range(cluster.keyspace.ledgers_prefix())).items == ()
    assert not cluster.store.stale[key]


@pytest.mark.parametrize("segments", [2, 8], ids=["in the record", "in a page"])
async def test_a_deletion_that_another_broker_has_finished_reports_the_lost_ownership(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, segments: int
) -> None:
    monkeypatch.setattr(chains, "SEGMENTS_PER_PAGE", 5)
    await (await filled(cluster, segments)).log.ownership.close()
    paused = await cluster.claim("broker1")
    await paused.update(lambda: ShardChange(replace(paused.record, state=ShardState.DELETING)))
    await cluster.vanish("broker1")
    await delete_shard(await cluster.claim("broker2"))
    with pytest.raises(OwnershipLost):
        await delete_shard(paused)


async def test_a_deletion_includes_a_segment_whose_ledger_a_stale_read_does_not_show(cluster: Cluster) -> None:
    await (await filled(cluster, 2)).log.ownership.close()
    metadata = await cluster.claim("broker1")
    cluster.store.stale[cluster.keyspace.ledger(metadata.record.segments[0].ledger_id)] = [None]
    await delete_shard(metadata)
    for prefix in (cluster.keyspace.ledgers_prefix(), cluster.keyspace.index_prefix()):
        assert (await cluster.store.inner.range(prefix)).items == ()


@pytest.mark.slow
async def test_a_deletion_that_was_cut_off_is_finished_by_the_next_owner(cluster: Cluster) -> None:
    owner = await filled(cluster, 40)
    seen = iter(range(100))
    cluster.store.fault_of = lambda _: hang_after if next(seen) >= 2 else deliver
    deleting = asyncio.create_task(owner.log.ownership.delete())
    await cluster.store.hanging.wait()
    deleting.cancel()
    cluster.store.heal()
    successor = await cluster.take_over(owner)
    await successor.log.ownership.delete()
    with pytest.raises(ShardNotFound):
        await ShardMetadata.load(cluster.store, cluster.keyspace, 1)


async def test_a_change_that_waits_when_the_shard_is_lost_fails_with_the_reason(cluster: Cluster) -> None:
    """Not as a cancellation: that would end the task that trims all shards of a broker."""
    owner = await filled(cluster, 4)
    await idle(owner)
    cluster.store.silent = True
    changes = [asyncio.create_task(owner.log.ownership.renew_session(Owner("broker0", n))) for n in (1, 2)]
    for _ in range(5):
        await asyncio.sleep(0)
    owner.log.ownership.abandon()
    for change in changes:
        with pytest.raises(LogReleased):
            await change


async def test_a_trim_that_needs_a_snapshot_when_the_shard_is_lost_does_not_hang(cluster: Cluster) -> None:
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await idle(owner)
    owner.log.ownership.abandon()
    with pytest.raises(LogReleased):
        async with asyncio.timeout(1):
            await owner.log._cursors.store_snapshot()


async def test_a_trim_that_is_cancelled_cancels_no_acknowledgement(cluster: Cluster) -> None:
    """They are stored together. A broker that stops ends its trimming, and answers its clients all the same."""
    owner = await filled(cluster, 4)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    owner.log.trimmer.is_held = True
    await owner.log.ack("s", floor=owner.log.end_offset - 1)
    owner.log.trimmer.is_held = False
    owner.log._cursors.covered_offset = 0
    trimming = asyncio.create_task(owner.log.trim())
    await until(lambda: owner.log._cursors._snapshot_requested)
    acked = owner.log.ack("s", floor=owner.log.end_offset)
    trimming.cancel()
    await acked


async def test_a_log_that_is_not_closed_in_time_cancels_no_trim(cluster: Cluster) -> None:
    """Both may wait for the same snapshot. The cancellation would end the task that trims all shards of a broker."""
    owner = await filled(cluster, 4, replace(SMALL, inline_bytes=0))
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await idle(owner)
    owner.log._cursors.covered_offset = 0
    closing = asyncio.create_task(owner.log.ownership.close())
    await until(lambda: owner.log._cursors._snapshot_requested)
    snapshot = owner.log._cursors.store_snapshot()
    closing.cancel()
    with pytest.raises(LogReleased):
        await snapshot


async def test_a_cursor_that_moves_back_before_a_trim_is_sent_keeps_its_messages(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = await filled(cluster, 8)
    trimmer, gate = owner.log.trimmer, asyncio.Event()
    reached, ledgers_of = asyncio.Event(), trimmer.ledgers_of

    async def slow(segments: tuple[Segment, ...]) -> list[LedgerRecord]:
        reached.set()
        await gate.wait()
        return await ledgers_of(segments)

    monkeypatch.setattr(trimmer, "ledgers_of", slow)
    await owner.log.create_cursor("s", 1, QUEUE, owner.log.end_offset)
    await reached.wait()
    await owner.log.seek("s", 0)
    gate.set()
    await idle(owner)
    assert (owner.log.start_offset, owner.log.cursors["s"].floor) == (0, 0)


async def test_a_cursor_that_moves_back_while_a_trim_is_stored_begins_above_what_goes(cluster: Cluster) -> None:
    """A floor below the log's start could never be acknowledged, and nothing would ever be trimmed again."""
    owner = await filled(cluster, 8)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await idle(owner)
    reached, gate = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        reached.set()
        await gate.wait()

    cluster.store.fault_of = lambda _: before(wait)
    await owner.log.ack("s", floor=owner.log.end_offset)
    await reached.wait()
    await owner.log.seek("s", 0)
    gate.set()
    await idle(owner)
    assert owner.log.start_offset > 0
    assert owner.log.cursors["s"].floor == owner.log.start_offset


async def test_a_full_disk_gets_room_when_a_subscription_is_deleted_while_producers_wait(cluster: Cluster) -> None:
    """Publishing goes on without a restart. The open segment is freed, too: there may be thousands of them."""
    owner = await filled(cluster, 4)
    end = owner.log.end_offset
    await owner.log.create_cursor("reads", 1, QUEUE, end)
    await owner.log.create_cursor("holds", 2, QUEUE, 0)
    await cluster.fill_disks(0.96)
    waiting = owner.send(b"waits for room")
    await until(lambda: "read-only" in owner.log.stalled_because())
    await owner.log.trim()
    assert owner.log.start_offset == 0
    await owner.log.delete_cursor("holds")
    while owner.log.start_offset < end:
        await owner.log.trim()
        await asyncio.sleep(0)
    assert waiting.first_offset < 0
    record = owner.log.record
    assert await cluster.indexed() <= {
        record.cursor_ledger,
        record.next_ledger,
        *(s.ledger_id for s in record.segments),
    }
    await cluster.fill_disks(0.5)
    await owner.stored(waiting)
    assert await owner.read_all() == [b"waits for room"]


async def test_cursors_are_stored_on_read_only_bookies_and_on_others_if_there_are_some(cluster: Cluster) -> None:
    await cluster.fill_disks(0.96)
    owner = await cluster.open()
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    assert owner.open_ledgers[owner.log.record.cursor_ledger].bookies() == {"bookie0", "bookie1", "bookie2"}
    await cluster.fill_disks(0.995)
    changed = asyncio.create_task(owner.log.create_cursor("t", 2, QUEUE, 0))
    await until(lambda: owner.log._cursors.writer is not None and owner.log._cursors.writer.stalled is not None)
    assert not changed.done()
    await cluster.fill_disks(0.96)
    await changed


async def test_large_new_messages_do_not_let_small_old_ones_count_as_large(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Most segments are in pages, which a new owner has not read."""
    monkeypatch.setattr(chains, "SEGMENTS_PER_PAGE", 10)
    former = await filled(cluster, 35)
    small_end = former.log.end_offset
    for _ in range(3):
        await former.append(bytes(20_000))
    await former.log.create_cursor("s", 1, QUEUE, 0)
    owner = await cluster.take_over(former, settings=SMALL)
    assert owner.log.record.pages == 3
    held = sum(segment.bytes for segment in {await owner.log.segment_at(one) for one in range(small_end + 3)})
    assert 95_000 < held < 105_000
    within = next(offset for offset in range(small_end) if owner.log.backlog_bytes(offset) <= 80_000)
    assert 0 < small_end - within < 600

    owner.log.keeping = RetentionRules(retention_bytes=held)
    await owner.log.ack("s", floor=owner.log.end_offset)
    await owner.log.trim()
    assert owner.log.start_offset == 0
    owner.log.keeping = RetentionRules(retention_bytes=80_000)
    await owner.log.trim()
    assert within - 20 <= owner.log.start_offset <= within
