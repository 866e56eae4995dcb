"""Taking over a shard whose owner vanished, is still there, or crashed at any of its transactions."""

import asyncio
import tracemalloc
from collections.abc import Sequence
from dataclasses import replace
from random import Random

import pytest

from magnetar.ledger.writer import CommitOutcome
from magnetar.ledger.writer_task import LedgerOwnership, WriterTask
from magnetar.managed_log import recovery
from magnetar.managed_log.cursors.cursor import PART_BYTES_MAX
from magnetar.managed_log.cursors.schedule_outbox import LIST_MESSAGES_MAX, OutgoingList
from magnetar.managed_log.errors import LogDamaged, LogReleased, LogUndecided
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.codec import encode_ledger
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, LedgerState, Segment, SubscriptionType
from magnetar.metadata.store import Operation, Put
from magnetar.wire.entry import encode_entry
from testing.faulty_store import Fault, deliver, hang, hang_after
from testing.log_world import SHARD_ID, Cluster, OpenLog, make_batch, until

SMALL = LogSettings(
    segment_bytes=1_500, cursor_ledger_bytes=600, retry_first_s=0.001, retry_last_s=0.01, recovery_attempts=2
)
QUEUE = SubscriptionType.QUEUE


async def test_all_that_was_answered_is_there_after_the_owner_vanished(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    sent = [b"%d" % number for number in range(60)]
    for payload in sent:
        await owner.append(payload)
    owner.log.ownership.abandon()
    successor = await cluster.take_over(owner, settings=SMALL)
    assert await successor.read_all() == sent
    assert await successor.append(b"next") == 60
    await cluster.check()


@pytest.mark.parametrize(("entries", "entry_bytes"), [(200, 1), (20, 30_000)], ids=["many small", "large"])
async def test_the_next_owner_replays_only_the_end_of_a_segment(
    cluster: Cluster, entries: int, entry_bytes: int
) -> None:
    owner = await cluster.open(settings=LogSettings(replay_bytes=100_000, replay_pause_s=0))
    for _ in range(entries):
        await owner.append(bytes(entry_bytes))
    successor = await cluster.take_over(owner)
    assert len(successor.log.record.segments) == 1
    assert entries * 0.5 <= successor.log.producers_covered_offset <= entries


async def test_the_next_owner_replays_few_of_many_small_batches_that_share_entries(cluster: Cluster) -> None:
    owner = await cluster.open(settings=LogSettings(replay_bytes=500_000, replay_pause_s=0))
    for _ in range(10):
        await asyncio.gather(*(owner.append(b"x") for _ in range(100)))
    successor = await cluster.take_over(owner)
    assert successor.log.producers_covered_offset >= 500


@pytest.mark.slow
@pytest.mark.parametrize("parts", [1, 6])
@pytest.mark.parametrize("since", [0, 300], ids=["just stored", "stored before 300 changes"])
async def test_of_the_cursors_the_next_owner_reads_their_last_snapshot_and_what_changed_since(
    cluster: Cluster, parts: int, since: int
) -> None:
    owner = await cluster.open()
    producers = [b"%d" % part * PART_BYTES_MAX for part in range(parts)]
    owner.log.producer_snapshot = lambda: (producers, 7)
    await owner.append(*[b"x"] * 3_000)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    for floor in range(1, 1_001):
        await owner.log.ack("s", floor=floor)
    await owner.log._cursors.store_snapshot()
    for floor in range(1_001, 1_001 + since):
        await owner.log.ack("s", floor=floor)
    cluster.reads.clear()
    successor = await cluster.take_over(owner)
    assert successor.log.cursors["s"].floor == 1_000 + since
    assert (successor.producer_chunks, successor.log.producers_covered_offset) == (producers, 7)
    cursor_ledger = owner.log.record.cursor_ledger
    assert min(ask.first_entry for ask in cluster.reads if ask.ledger_id == cursor_ledger) > 500


async def take_over_with_peak_bytes(cluster, owner):
    tracemalloc.start()
    try:
        return await cluster.take_over(owner), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
async def test_replaying_many_small_cursor_changes_takes_little_memory_for_each(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = 3_000
    monkeypatch.setattr(recovery, "REPLAY_READ_ENTRIES_MAX", 100)
    owner = await cluster.open()
    await owner.append(*[b"x"] * changes)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    for floor in range(1, changes + 1):
        await owner.log.ack("s", floor=floor)
    successor, peak_bytes = await take_over_with_peak_bytes(cluster, owner)
    assert successor.log.cursors["s"].floor == changes
    assert peak_bytes < 250 * changes


@pytest.mark.slow
async def test_replaying_megabytes_of_cursor_changes_does_not_hold_them_all(cluster: Cluster) -> None:
    owner = await cluster.open(settings=LogSettings(cursor_ledger_bytes=64 << 20))
    await owner.append(*[b"x"] * 20_000)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    offsets = tuple(range(20_000 - LIST_MESSAGES_MAX, 20_000))
    for number in range(2_000):
        await owner.log.set_outgoing("s", (), OutgoingList(number, offsets))
    successor, peak_bytes = await take_over_with_peak_bytes(cluster, owner)
    assert successor.log.cursors["s"].outgoing == OutgoingList(1_999, offsets)
    assert peak_bytes < 3_000_000  # The changes have 6 MB.


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_the_replayed_cursors_do_not_depend_on_the_sizes_of_the_reads(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = Random(seed)
    monkeypatch.setattr(recovery, "REPLAY_READ_ENTRIES", rng.choice([1, 5, 256]))
    monkeypatch.setattr(recovery, "REPLAY_READ_ENTRIES_MAX", rng.choice([1, 3, 2_048]))
    monkeypatch.setattr(recovery, "REPLAY_KEPT_BYTES_MAX", [0, 200, 64 << 20][seed % 3])
    owner = await cluster.open()
    producers = [b"%d" % part * PART_BYTES_MAX for part in range(rng.choice([0, 3]))]
    owner.log.producer_snapshot = lambda: (producers, 7)
    await owner.append(*[b"x"] * 200)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    acked, snapshots = rng.sample(range(1, 200), 60), rng.sample(range(60), 2)
    for number, offset in enumerate(acked):
        await owner.log.ack("s", ranges=[(offset, offset + 1)])
        if number in snapshots:
            await owner.log._cursors.store_snapshot()
    successor = await cluster.take_over(owner)
    assert list(successor.log.cursors["s"].acked) == sorted(acked)
    assert successor.producer_chunks == producers


async def test_an_idle_shard_is_taken_over_without_creating_a_ledger(cluster: Cluster) -> None:
    owner = await cluster.open()
    await owner.append(b"a")
    successor = await cluster.take_over(owner)
    before = set(await cluster.ledgers())
    third = await cluster.take_over(successor, "broker2")
    assert set(await cluster.ledgers()) == before
    assert await third.read_all() == [b"a"]
    assert all(ledger.state is LedgerState.CLOSED for ledger in (await cluster.ledgers()).values())


async def test_after_a_claim_the_old_owners_appends_fail_and_confirmed_messages_stay(cluster: Cluster) -> None:
    owner = await cluster.open(settings=LogSettings(entry_bytes=200, entries_before_grouping=8))

    async def produce() -> None:
        number = 0
        while not owner.released:
            owner.send(b"%d" % number)
            number += 1
            await asyncio.sleep(0)

    producing = asyncio.create_task(produce())
    await until(lambda: owner.log.end_offset > 50)
    successor = await cluster.take_over(owner)
    found = await successor.read_all()
    await producing
    with pytest.raises(LogReleased, match="owner=`broker1`"):
        owner.send(b"x")
    confirmed = [payload for batch in owner.appended for payload in batch.context]
    assert found[: len(confirmed)] == confirmed
    assert found == [b"%d" % number for number in range(len(found))]
    assert len(owner.released) == 1
    assert await successor.append(b"x") == len(found)
    await cluster.check()


async def test_a_ledger_without_entries_is_unlinked_and_deleted(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    while not owner.log.record.next_ledger:
        await owner.append(b"0" * 50)
    ahead = owner.log.record.next_ledger
    successor = await cluster.take_over(owner, settings=SMALL)
    assert ahead not in await cluster.ledgers()
    assert len(await successor.read_all()) == owner.log.end_offset
    await cluster.check()


@pytest.mark.parametrize("crash", [hang, hang_after])
@pytest.mark.parametrize("at", [0, 1])
async def test_a_takeover_that_crashes_is_begun_again_by_the_next_owner(
    cluster: Cluster, crash: Fault, at: int
) -> None:
    owner = await cluster.open(settings=SMALL)
    while not owner.log.record.next_ledger:
        await owner.append(b"%050d" % owner.sent)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", floor=2)
    owner.log.ownership.abandon()
    await cluster.vanish("broker0")
    seen = iter(range(9))
    cluster.store.fault_of = lambda _: crash if next(seen) >= at else deliver
    taking_over = asyncio.create_task(cluster.open("broker1", SMALL))
    await cluster.store.hanging.wait()
    taking_over.cancel()
    cluster.store.heal()
    await cluster.vanish("broker1")
    third = await cluster.open("broker2", SMALL)
    assert await third.read_all() == [b"%050d" % number for number in range(owner.sent)]
    assert third.log.cursors["s"].floor == 2
    await cluster.check()


async def test_a_broker_that_renewed_its_session_goes_on(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.append(b"a")
    session = await cluster.register("broker0")
    await owner.log.ownership.renew_session(session)
    for _ in range(40):
        await owner.append(b"0" * 50)
    assert len((await cluster.shard_record()).segments) > 1
    assert (await cluster.shard_record()).owner == session
    assert owner.released == []


# --- the next ledger ---


class Handmade:
    """A shard whose ledgers a test writes itself."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    async def write(self, *ledgers: list[tuple[int, list[bytes]]]) -> list[LedgerRecord]:
        """The first is the open segment, beginning at 0, the second is linked ahead; entries are (offset, payloads)."""
        client = self.cluster.client()
        metadata = await self.cluster.claim("broker0")
        records = [client.plan(90 + n, 1, LedgerPurpose.DATA, 1) for n in range(len(ledgers))]
        record = replace(metadata.record, segments=(Segment(90, 0),), next_ledger=91 if len(ledgers) > 1 else 0)
        await metadata.commit(ShardChange(record, put_ledgers=tuple(records)))
        for ledger, entries in zip(records, ledgers, strict=True):
            handle = client.writer(ledger, commit=_refuse, on_confirmed=lambda _: None, on_lost=lambda _: None)
            await _write(handle, entries)
        await self.cluster.vanish("broker0")
        return records


async def _refuse(old: LedgerRecord, new: LedgerRecord) -> CommitOutcome:
    return CommitOutcome.LOST


async def _write(handle: WriterTask, entries: list[tuple[int, list[bytes]]]) -> None:
    for first_offset, payloads in entries:
        handle.add(encode_entry(first_offset, 1000 + first_offset, [(make_batch(*payloads), b"", len(payloads))]))
    await handle.drain()
    handle.abandon()


async def test_the_ledger_linked_ahead_counts_if_it_begins_where_the_one_before_ends(cluster: Cluster) -> None:
    await Handmade(cluster).write([(0, [b"a", b"b"])], [(2, [b"c"]), (3, [b"d"])])
    successor = await cluster.open("broker1")
    assert await successor.read_all() == [b"a", b"b", b"c", b"d"]
    first, second = (await cluster.shard_record()).segments
    assert (first.ledger_id, first.messages, first.first_time_us) == (90, 2, 1000)
    assert (second.ledger_id, second.messages, second.first_time_us) == (91, 2, 1002)
    await cluster.check()


async def test_a_ledger_linked_ahead_that_begins_elsewhere_is_dropped(cluster: Cluster) -> None:
    await Handmade(cluster).write([(0, [b"a", b"b"])], [(3, [b"stale"])])
    successor = await cluster.open("broker1")
    assert await successor.read_all() == [b"a", b"b"]
    assert set(await cluster.ledgers()) == {90}
    await cluster.check()


@pytest.mark.parametrize("kept", [[b"a", b"b"], []])
async def test_after_a_restore_the_ledger_linked_ahead_shows_where_the_one_before_ended(
    cluster: Cluster, kept: list[bytes]
) -> None:
    """After the backup, the owner recovered its ledger without the last entries, and sent these again to the next."""
    entries = [(n, [payload]) for n, payload in enumerate([*kept, b"sent", b"again"])]
    records = await Handmade(cluster).write(entries, [(len(kept), [b"sent"]), (len(kept) + 1, [b"again"])])
    restored = replace(records[0], possible_bookies=tuple(cluster.entries))
    key = cluster.keyspace.shard_ledger(SHARD_ID, restored.ledger_id)
    await cluster.store.inner.txn([], [Put(key, encode_ledger(restored))])
    successor = await cluster.open("broker1")
    assert await successor.read_all() == [*kept, b"sent", b"again"]
    assert set(await cluster.ledgers()) == ({90, 91} if kept else {91})
    for ledger in (await cluster.ledgers()).values():
        stored = await cluster.client().reader(ledger).read(0, ledger.last_entry)
        assert ledger.length == sum(len(entry.payload) for entry in stored)
    await cluster.check()


async def test_an_empty_segment_is_replaced_by_the_ledger_linked_ahead(cluster: Cluster) -> None:
    await Handmade(cluster).write([], [(0, [b"c"])])
    successor = await cluster.open("broker1")
    assert await successor.read_all() == [b"c"]
    assert set(await cluster.ledgers()) == {91}
    await cluster.check()


async def test_a_segment_that_contradicts_its_record_is_not_opened(cluster: Cluster) -> None:
    await Handmade(cluster).write([(7, [b"a"])])
    with pytest.raises(LogDamaged, match="segment does not begin at the offset in its metadata"):
        await cluster.open("broker1")


async def test_a_takeover_that_cannot_be_decided_changes_nothing_and_works_later(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.append(b"a")
    owner.log.ownership.abandon()
    await cluster.bookies["bookie0"].stop()
    await cluster.bookies["bookie1"].stop()
    with pytest.raises(LogUndecided, match="could not find the ledger's end"):
        await cluster.take_over(owner, settings=SMALL)
    (ledger,) = (await cluster.ledgers()).values()
    assert ledger.state is LedgerState.IN_RECOVERY
    await cluster.start_bookie("bookie0")
    await until(lambda: len(cluster.directory.registered()) == 2)
    await cluster.vanish("broker1")
    successor = await cluster.open("broker2", SMALL)
    assert await successor.read_all() == [b"a"]


# --- fenced without a claim ---


@pytest.mark.parametrize("linked_ahead", [False, True])
async def test_a_fenced_ledger_is_recovered_by_its_own_owner(cluster: Cluster, linked_ahead: bool) -> None:
    owner = await cluster.open(settings=replace(SMALL, entry_bytes=200, entries_before_grouping=8))
    await owner.append(b"first")
    while linked_ahead and not owner.log.record.next_ledger:
        await owner.append(b"0" * 50)
    count = owner.log.end_offset
    ledger = owner.open_ledgers[owner.log.record.segments[-1].ledger_id]
    fencing = asyncio.create_task(cluster.fence(ledger))
    batches = [owner.send(b"%d" % number) for number in range(100)]
    await owner.stored(batches[-1])
    await fencing
    batches.append(owner.send(b"last"))
    await owner.stored(batches[-1])
    found = await owner.read_all()
    assert found[count:] == [*(b"%d" % number for number in range(100)), b"last"]
    assert [batch.first_offset for batch in owner.appended] == list(range(len(found)))
    assert owner.released == []
    assert ledger.ledger_id != owner.log.record.segments[-1].ledger_id
    await until(lambda: owner.log.is_idle)
    await cluster.check()
    successor = await cluster.take_over(owner)
    assert await successor.read_all() == found


async def test_a_shard_fenced_while_the_store_is_silent_is_released_without_an_owner(
    cluster: Cluster,
) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.append(b"a")
    cluster.store.silent = True
    await cluster.fence(owner.open_ledgers[owner.log.record.segments[-1].ledger_id])
    owner.send(b"b")
    await until(lambda: owner.released != [])
    assert owner.released[0].owner is None


async def test_a_fenced_cursor_ledger_is_replaced(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    for _ in range(10):
        await owner.append(b"a")
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    fenced = owner.log.record.cursor_ledger
    await cluster.fence(owner.open_ledgers[fenced])
    await owner.log.ack("s", floor=3, ranges=[(5, 7)])
    assert owner.log.record.cursor_ledger != fenced
    assert fenced not in await cluster.ledgers()
    successor = await cluster.take_over(owner)
    cursor = successor.log.cursors["s"]
    assert (cursor.floor, list(cursor.acked)) == (3, [5, 6])


# --- a crash at any transaction ---


class Workload:
    """Appends and acknowledges; knows what it was answered."""

    def __init__(self, owner: OpenLog) -> None:
        self.owner = owner
        self.payloads: list[bytes] = []
        self.answered = 0
        self.floor = 0
        self.acked: set[int] = set()
        self.created = False
        self.pending: set[int] = set()

    async def run(self, count: int) -> None:
        for number in range(count):
            self.payloads.append(b"%050d" % number)
            await self.owner.append(self.payloads[-1])
            self.answered = len(self.payloads)
            if number == 2:
                await self.owner.log.create_cursor("s", 1, QUEUE, 0)
                self.created = True
            if number > 2:
                floor, ranges = (number - 3, []) if number % 5 == 0 else (0, [(number - 1, number)])
                self.pending = {*range(floor), *(o for r in ranges for o in range(*r))}
                await self.owner.log.ack("s", floor=floor, ranges=ranges)
                self.floor = max(self.floor, floor)
                self.acked |= {o for r in ranges for o in range(*r)}

    async def check(self, successor: OpenLog) -> None:
        start = successor.log.start_offset
        found = await successor.read_all()
        stored = self.payloads[start : start + len(found)]
        assert found == stored
        assert start + len(found) >= self.answered
        asked = self.acked | {*range(self.floor), *self.pending}
        assert start <= next(offset for offset in range(1000) if offset not in asked)
        if self.created:
            cursor = successor.log.cursors["s"]
            assert all(cursor.is_acked(offset) for offset in {*self.acked, *range(self.floor)})
            assert not any(cursor.is_acked(offset) for offset in range(300) if offset not in asked)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [hang, hang_after])
@pytest.mark.parametrize("at", range(36))
async def test_a_crash_at_any_transaction_loses_nothing_that_was_answered(
    cluster: Cluster, crash: Fault, at: int
) -> None:
    owner = await cluster.open(settings=SMALL)
    seen = 0

    def fault(operations: Sequence[Operation]) -> Fault:
        nonlocal seen
        seen += 1
        return crash if seen > at else deliver

    cluster.store.fault_of = fault
    work = Workload(owner)
    running = asyncio.create_task(work.run(200))
    crashed = asyncio.create_task(cluster.store.hanging.wait())
    await asyncio.wait({running, crashed}, return_when=asyncio.FIRST_COMPLETED)
    assert crashed.done(), "the workload makes more transactions than that"
    for _ in range(at % 7):
        await asyncio.sleep(0)
    owner.log.ownership.abandon()
    running.cancel()
    await asyncio.wait({running})
    cluster.store.heal()
    successor = await cluster.take_over(owner, settings=SMALL)
    await work.check(successor)
    await cluster.check()
    end = successor.log.end_offset
    assert await successor.append(b"next") == end
    if work.created:
        await successor.log.ack("s", floor=end)
    third = await cluster.take_over(successor, "broker2", SMALL)
    await third.append(b"z")
    assert not work.created or third.log.cursors["s"].floor == end
    await cluster.check()


async def test_the_bookies_of_a_replaced_cursor_ledger_do_not_prove_ownership(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    assert await owner.log.ownership.ask_bookies() is LedgerOwnership.MINE
    cluster.store.fault_of = lambda _: hang_after if owner.log.record.next_cursor else deliver
    owner.log._cursors.roll()
    await until(lambda: owner.log.record.next_cursor != 0)
    owner.log._cursors.roll()
    await cluster.store.hanging.wait()
    cluster.store.heal()
    # The new owner knows only the new ledger, and fences that one.
    await cluster.take_over(owner, settings=SMALL)
    assert await owner.log.ownership.ask_bookies() is LedgerOwnership.UNKNOWN
