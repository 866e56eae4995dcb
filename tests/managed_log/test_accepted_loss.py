"""Two of three disks are lost for good: the log goes on without what only they had, once an operator accepts that."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import pytest
from pyroaring import BitMap64

from magnetar.bookie.admission import unknown_read
from magnetar.broker.admin.losses import LossAdmin
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.errors import RecoveryUndecided
from magnetar.ledger.loss_task import accept_loss
from magnetar.ledger.transport.bookie_rpc import STORED, AddGroup, EntryOutcome, EntryReply, ReadGroup, ReadResult
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.managed_log.cursors.schedule_outbox import NOTHING_OUTGOING
from magnetar.managed_log.errors import LogUndecided, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.losses import substitutes
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.codec import encode_ledger
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import CopyClaim, SubscriptionType
from magnetar.metadata.store import Put
from magnetar.metadata.txns.copies import moved
from magnetar.node.rpc import RpcError
from magnetar.v1 import admin_pb2 as pb
from testing.bookie_cluster import Connection, Unreachable
from testing.log_world import Cluster, OpenLog, come_back, payloads_of, until

QUEUE = SubscriptionType.QUEUE
FAST = LogSettings(retry_first_s=0.001, retry_last_s=0.01)
SURVIVOR = "bookie2"
LOST = ("bookie0", "bookie1")


async def without_survivor(cluster: Cluster, owner: OpenLog, *payloads: bytes) -> None:
    """Only the other two bookies get these. The survivor gets the next one again."""
    cluster.cut.add(SURVIVOR)
    for payload in payloads:
        await owner.append(payload)
    come_back(cluster, owner.log, SURVIVOR)


async def lose_disks(cluster: Cluster) -> None:
    for name in LOST:
        await cluster.lose_disk(name)
    await until(lambda: len([b for b in cluster.directory.registered() if b.ledger_floor]) == len(LOST))


async def accept(cluster: Cluster, broker_id: str = "broker1") -> None:
    await ManagedLog.recover_and_close(await cluster.claim(broker_id), cluster.parts(FAST), accept_loss=True)
    await cluster.vanish(broker_id)


def loss_admin(cluster: Cluster) -> LossAdmin:
    topics = TopicCatalog(cluster.store, cluster.keyspace, cast(Any, None), lambda: 0)
    return LossAdmin(cluster.store, cluster.keyspace, cluster.directory, *[cast(Any, None)] * 3, topics)


async def test_a_log_goes_on_without_entries_that_no_bookie_has(cluster: Cluster) -> None:
    owner = await cluster.open(settings=FAST)
    await owner.append(b"first")
    await without_survivor(cluster, owner, b"lost", b"lost too")
    await owner.append(b"second", b"third")
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    with pytest.raises(LogUndecided):
        await cluster.open("broker1", FAST)
    await cluster.vanish("broker1")
    await accept(cluster)
    successor = await cluster.open("broker2", FAST)
    assert successor.log.end_offset == 5
    assert await successor.read_all() == [b"first", b"second", b"third"]
    [entry] = [entry for entry in await successor.log.read(1) if entry.first_offset == 1]
    assert (entry.end_offset, payloads_of(entry)) == (3, [])
    assert await successor.append(b"new") == 5
    await cluster.check()


async def test_cursors_beyond_the_last_entry_return_to_it_and_get_what_comes_next(cluster: Cluster) -> None:
    """Else they would skip as many new messages as old ones were lost, also after another takeover."""
    owner = await cluster.open(settings=FAST)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.append(b"kept")
    await without_survivor(cluster, owner, b"lost", b"lost too", b"and this")
    await owner.log.create_cursor("t", 2, QUEUE, 0)
    await owner.log.ack("s", floor=2, ranges=[(3, 4)])
    await owner.log.redeliver("t", CursorRedelivery(BitMap64([2]), count=1, due_us=10**18))
    await owner.log.create_cursor("schedule", 3, QUEUE, 0)
    await owner.log.set_outgoing("schedule", (), NOTHING_OUTGOING.followed_by([0, 2], 1))
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    await accept(cluster)
    successor = await cluster.open("broker2", FAST)
    assert successor.log.end_offset == 1
    assert await successor.append(b"new", b"newer", b"newest") == 1
    successor = await cluster.take_over(successor, "broker3", FAST)
    cursor = successor.log.cursors["s"]
    assert (cursor.floor, cursor.acked_above, cursor.backlog(4)) == (1, 0, 3)
    assert not successor.log.cursors["t"].returned, "the new message at this offset was never delivered"
    assert not successor.log.cursors["schedule"].outgoing.offsets, "it would be published before its time"


async def test_new_messages_do_not_count_as_deleted_if_lost_ones_with_their_offsets_were(cluster: Cluster) -> None:
    """Kafka Streams deletes all that it has processed."""
    owner = await cluster.open(settings=FAST)
    await owner.append(b"kept")
    await without_survivor(cluster, owner, b"lost", b"lost too")
    await owner.log.delete_below(3)
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    await accept(cluster)
    successor = await cluster.open("broker2", FAST)
    assert await successor.append(b"new") == 1
    assert successor.log.kept_from == 1


async def test_a_loss_is_not_accepted_while_a_bookie_may_have_the_entries(cluster: Cluster) -> None:
    owner = await cluster.open(settings=FAST)
    await without_survivor(cluster, owner, b"only on the others")
    await cluster.vanish("broker0")
    cluster.cut = {*LOST}
    with pytest.raises(LogUndecided, match=r"may have entries does not respond.*bookie0"):
        await accept(cluster)
    cluster.cut.clear()
    await cluster.vanish("broker1")
    successor = await cluster.open("broker2", FAST)
    assert await successor.read_all() == [b"only on the others"]


async def test_the_old_writer_confirms_nothing_after_a_loss_was_accepted(cluster: Cluster) -> None:
    owner = await cluster.open(settings=FAST)
    await owner.append(b"kept")
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    await accept(cluster)
    late = owner.send(b"late")
    await until(lambda: owner.log.released is not None)
    successor = await cluster.open("broker2", FAST)
    assert late.first_offset < 0
    assert await successor.read_all() == [b"kept"]


async def test_readers_pass_what_a_closed_segment_has_lost(cluster: Cluster) -> None:
    owner = await cluster.open(settings=FAST)
    await owner.append(b"first")
    await without_survivor(cluster, owner, b"lost")
    await owner.append(b"second")
    await until(lambda: len(cluster.entries[SURVIVOR].durable_entries(owner.log.record.segments[-1].ledger_id)) == 2)
    cluster.cut.add(SURVIVOR)  # It stays cut off until the ledger is closed, because a probe would resend the entry.
    await owner.append(b"the last is lost, too")
    await owner.log.ownership.close_idle()
    cluster.cut.clear()
    await lose_disks(cluster)
    [segment] = (await cluster.shard_record()).segments
    closed = (await cluster.ledgers())[segment.ledger_id]
    successor = await cluster.open("broker0", FAST)
    with pytest.raises(ReadFailed):
        await successor.log.read(1)
    await accept_loss(closed, cluster.directory, partial(substitutes, closed, segment))
    assert await successor.read_all() == [b"first", b"second"]
    assert successor.log.end_offset == 4


@pytest.mark.parametrize("known", [(), ("t",)])
async def test_cursors_that_are_lost_are_known_to_be_missing(cluster: Cluster, known: tuple[str, ...]) -> None:
    """Their subscriptions get everything again: they may have held messages."""
    owner = await cluster.open(settings=FAST)
    await owner.append(b"kept")
    for name in known:
        await owner.log.create_cursor(name, 2, QUEUE, 0)
        await until(lambda: cluster.entries[SURVIVOR].durable_entries(owner.log.record.cursor_ledger))
    cluster.cut.add(SURVIVOR)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    assert not owner.log.has_lost_cursors
    await lose_disks(cluster)
    cluster.cut.clear()
    await cluster.vanish("broker0")
    owner.log.ownership.abandon()
    await accept(cluster)
    successor = await cluster.open("broker2", FAST)
    assert await successor.read_all() == [b"kept"]
    assert successor.log.has_lost_cursors
    assert {*successor.log.cursors} == {*known}


@pytest.mark.slow
async def test_nothing_is_deleted_before_missing_cursors_are_there_again(cluster: Cluster) -> None:
    settings = replace(FAST, segment_bytes=2_000)
    owner = await cluster.open(settings=settings)
    while len(owner.log.record.segments) < 4:
        await owner.append(b"%0300d" % owner.sent)
    await owner.log.create_cursor("t", 2, QUEUE, 0)
    kept = owner.log.end_offset
    await without_survivor(cluster, owner, b"lost")
    await owner.log.ack("t", floor=kept + 1)
    await until(lambda: cluster.entries[SURVIVOR].durable_entries(owner.log.record.cursor_ledger))
    cluster.cut.add(SURVIVOR)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await lose_disks(cluster)
    cluster.cut.clear()
    await cluster.vanish("broker0")
    owner.log.ownership.abandon()
    await accept(cluster)
    successor = await cluster.open("broker2", settings)
    await until(lambda: successor.log.is_idle)
    assert {*successor.log.cursors} == {"t"}
    assert successor.log.start_offset == 0


async def test_messages_behind_the_lost_end_of_a_segment_are_kept(cluster: Cluster, monkeypatch: Any) -> None:
    """The next ledger confirms messages before the records have the end of the one before."""
    owner = await cluster.open(settings=replace(FAST, segment_bytes=200))
    while not owner.log.record.next_ledger:
        await owner.append(b"%030d" % owner.sent)
    cluster.store.silent = True
    linked, kept = owner.log.record.next_ledger, owner.sent
    cluster.cut.add(SURVIVOR)
    await owner.append(b"0" * 200)
    await until(lambda: owner.log._appender.writer.ledger_id == linked)
    add = Connection.add

    def add_without_catching_up(self: Connection, group: AddGroup) -> Any:
        """The old ledger's writer may still retry the entry that the survivor has missed."""
        is_missed = self.bookie_id == SURVIVOR and group.ledger_id != linked
        return Unreachable(SURVIVOR).add(group) if is_missed else add(self, group)

    monkeypatch.setattr(Connection, "add", add_without_catching_up)
    cluster.cut.clear()
    behind = await owner.append(b"behind")
    await until(lambda: cluster.entries[SURVIVOR].durable_entries(linked))
    owner.log.ownership.abandon()
    cluster.store.silent = False
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    monkeypatch.undo()
    await accept(cluster)
    successor = await cluster.open("broker2", FAST)
    assert await successor.read_all() == [*(b"%030d" % number for number in range(kept)), b"behind"]
    assert successor.log.end_offset == behind + 1
    await cluster.check()


async def test_a_bookie_that_fails_to_answer_once_still_has_its_entries(cluster: Cluster, monkeypatch: Any) -> None:
    owner = await cluster.open(settings=FAST)
    for payload in (b"first", b"second"):
        await owner.append(payload)
    await owner.log.ownership.close_idle()
    await lose_disks(cluster)
    [segment] = (await cluster.shard_record()).segments
    closed = (await cluster.ledgers())[segment.ledger_id]
    responses = Connection.read
    failures = [SURVIVOR]

    async def unknown() -> ReadResult:
        return unknown_read("too many reads are queued")

    def read(self: Connection, group: ReadGroup) -> Any:
        if failures == [self.bookie_id]:
            failures.clear()
            return unknown()
        return responses(self, group)

    monkeypatch.setattr(Connection, "read", read)
    with suppress(RecoveryUndecided):
        await accept_loss(closed, cluster.directory, partial(substitutes, closed, segment))
    successor = await cluster.open("broker0", FAST)
    assert await successor.read_all() == [b"first", b"second"]


async def test_nothing_is_replaced_in_a_ledger_whose_bookies_change_meanwhile(
    cluster: Cluster, monkeypatch: Any
) -> None:
    """The bookie that left the ledger has deleted what its successor has."""
    owner = await cluster.open(settings=FAST)
    await owner.append(b"first")
    await without_survivor(cluster, owner, b"lost")
    await owner.append(b"second")
    await owner.log.ownership.close_idle()
    await lose_disks(cluster)
    await cluster.vanish("broker0")
    [closed] = (await cluster.ledgers()).values()
    responses = Connection.read
    looks = iter((False, True))

    async def deleted() -> ReadResult:
        successor = moved(closed, SURVIVOR, "bookie3")
        await cluster.store.inner.txn([], [Put(cluster.keyspace.ledger(closed.ledger_id), encode_ledger(successor))])
        return ReadResult((EntryReply(EntryOutcome.UNKNOWN),) * 3, "the ledger was deleted here")

    def read(self: Connection, group: ReadGroup) -> Any:
        is_second_look = self.bookie_id == SURVIVOR and group.headers_only and next(looks)
        return deleted() if is_second_look else responses(self, group)

    monkeypatch.setattr(Connection, "read", read)
    await raise_level(cluster.store, cluster.keyspace, NEWEST_LEVEL)
    admin = loss_admin(cluster)
    request = pb.RecoverLedgerRequest(ledger_id=closed.ledger_id, accept_loss=True)
    with pytest.raises(RpcError, match="bookies changed during the request; try again"):
        await admin.recover(request, cast(Any, None))
    assert not any(cluster.entries[name].durable_entries(closed.ledger_id) for name in LOST)


async def test_what_only_the_target_of_a_copy_has_is_not_lost(four_bookies: Cluster) -> None:
    cluster = four_bookies
    owner = await cluster.open(settings=FAST)
    for payload in (b"copied", b"not copied"):
        await owner.append(payload)
    await owner.log.ownership.close_idle()
    [segment] = (await cluster.shard_record()).segments
    [closed] = (await cluster.ledgers()).values()
    [target] = {*cluster.bookies} - closed.bookies()
    source = min(closed.bookies())
    copied = cluster.entries[source].durable_entries(closed.ledger_id)[0]
    add = AddGroup(closed.ledger_id, closed.epoch, closed.token, (copied,), recovery=True)
    assert await cluster.directory.rpc(target).add(add) == STORED
    for name in closed.bookies():
        await cluster.lose_disk(name)
    claimed = replace(closed, copy=CopyClaim(target, source, b"mark"))
    await accept_loss(claimed, cluster.directory, partial(substitutes, closed, segment))
    successor = await cluster.open("broker0", FAST)
    assert await successor.read_all() == [b"copied"]
    assert successor.log.end_offset == 2


async def test_nothing_is_given_up_while_a_bookie_is_down_that_no_record_names(four_bookies: Cluster) -> None:
    """The ledger can have moved there after the backup from which the metadata comes."""
    cluster = four_bookies
    owner = await cluster.open(settings=FAST)
    await owner.append(b"moved")
    await owner.log.ownership.close_idle()
    await cluster.vanish("broker0")
    [closed] = (await cluster.ledgers()).values()
    [fourth] = {*cluster.bookies} - closed.bookies()
    entries = cluster.entries[min(closed.bookies())].durable_entries(closed.ledger_id)
    add = AddGroup(closed.ledger_id, closed.epoch, closed.token, tuple(entries.values()), recovery=True)
    assert await cluster.directory.rpc(fourth).add(add) == STORED
    await cluster.bookies.pop(fourth).stop()
    for name in closed.bookies():
        await cluster.lose_disk(name)
    await until(lambda: {one.bookie_id for one in cluster.directory.registered()} == closed.bookies())
    await raise_level(cluster.store, cluster.keyspace, NEWEST_LEVEL)
    admin = loss_admin(cluster)
    request = pb.RecoverLedgerRequest(ledger_id=closed.ledger_id, accept_loss=True)
    with pytest.raises(RpcError, match=f"{fourth} may have the entries but does not respond"):
        await admin.recover(request, cast(Any, None))
