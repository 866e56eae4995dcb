"""The owner closes an idle log and keeps the shard; a claimed log is recovered and closed without being opened."""

import asyncio

import pytest

from magnetar.managed_log.errors import LogReleased, LogUndecided
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import LedgerState, SubscriptionType
from testing.faulty_store import hang_after
from testing.log_world import Cluster, OpenLog, until

QUEUE = SubscriptionType.QUEUE
SMALL = LogSettings(
    segment_bytes=1_500, cursor_ledger_bytes=600, retry_first_s=0.001, retry_last_s=0.01, recovery_attempts=2
)


async def recover_and_close(cluster: Cluster, metadata: ShardMetadata) -> None:
    await ManagedLog.recover_and_close(metadata, cluster.parts(SMALL))


async def test_an_idle_log_that_was_closed_keeps_its_owner_and_needs_no_recovery(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    for number in range(40):
        await owner.append(b"%050d" % number)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", floor=2, ranges=[(5, 7)])
    before = owner.log.record
    await owner.log.ownership.close_idle()
    record = await cluster.shard_record()
    assert (record.owner, record.epoch) == (before.owner, before.epoch)
    assert (record.next_ledger, record.cursor_ledger, record.next_cursor) == (0, 0, 0)
    assert {ledger.state for ledger in (await cluster.ledgers()).values()} == {LedgerState.CLOSED}
    assert owner.released == []
    with pytest.raises(LogReleased):
        owner.send(b"x")
    again = await cluster.open(settings=SMALL)
    assert len(await again.read_all()) == 40
    assert (again.log.cursors["s"].floor, again.log.cursors["s"].backlog(40)) == (2, 36)
    assert again.producer_chunks == [b"table"]
    assert await again.append(b"next") == 40
    await cluster.check()


async def test_batches_in_flight_are_stored_before_an_idle_log_closes(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    batches = [owner.send(b"%050d" % number) for number in range(60)]
    await owner.log.ownership.close_idle()
    assert [batch.first_offset for batch in batches] == list(range(60))
    assert len(await (await cluster.open(settings=SMALL)).read_all()) == 60


async def test_a_claim_by_another_broker_wins_over_the_close_of_an_idle_log(cluster: Cluster) -> None:
    owner = await cluster.open(settings=SMALL)
    await owner.append(b"a")
    successor = await cluster.take_over(owner, settings=SMALL)
    with pytest.raises(LogReleased):
        await owner.log.ownership.close_idle()
    assert (await cluster.shard_record()).epoch == successor.log.record.epoch
    assert await successor.append(b"b") == 1


async def test_an_acknowledged_segment_is_ended_before_its_idle_log_closes(cluster: Cluster) -> None:
    owner = await cluster.open()
    await owner.append(b"a")
    assert not owner.log.trimmer.end_acknowledged()  # There is no acknowledgement yet.
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    assert not owner.log.trimmer.end_acknowledged()
    await owner.log.ack("s", floor=1)
    assert owner.log.trimmer.end_acknowledged()
    await until(lambda: not owner.log.trimmer.end_acknowledged())
    assert await owner.log.trim() == 1
    await owner.log.ownership.close_idle()
    assert await cluster.ledgers() == {}


async def used_and_left(cluster: Cluster) -> OpenLog:
    """A log with an open ledger, one linked ahead, and a cursor ledger, whose owner is gone."""
    owner = await cluster.open(settings=SMALL)
    while not owner.log.record.next_ledger:
        await owner.append(b"%050d" % owner.sent)
    await owner.log.create_cursor("s", 1, QUEUE, 0)
    await owner.log.ack("s", floor=2)
    owner.log.ownership.abandon()
    await cluster.vanish("broker0")
    return owner


async def test_a_claimed_shard_is_recovered_and_closed_without_opening_its_log(cluster: Cluster) -> None:
    owner = await used_and_left(cluster)
    metadata = await cluster.claim("broker1")
    cluster.store.transactions.clear()
    await recover_and_close(cluster, metadata)
    assert len(cluster.store.transactions) == 1
    record = await cluster.shard_record()
    assert (record.owner, record.epoch) == (metadata.session, metadata.epoch)
    assert {ledger.state for ledger in (await cluster.ledgers()).values()} == {LedgerState.CLOSED}
    await cluster.check()
    opened = await cluster.open("broker1", SMALL)
    assert await opened.read_all() == [b"%050d" % number for number in range(owner.sent)]
    assert opened.log.cursors["s"].floor == 2


async def test_a_recovery_that_fails_or_crashes_can_be_repeated(cluster: Cluster) -> None:
    owner = await used_and_left(cluster)
    metadata = await cluster.claim("broker1")
    cluster.cut |= set(cluster.bookies)
    with pytest.raises(LogUndecided):
        await recover_and_close(cluster, metadata)
    cluster.cut.clear()
    cluster.store.fault_of = lambda _: hang_after
    recovering = asyncio.create_task(recover_and_close(cluster, metadata))
    await cluster.store.hanging.wait()
    recovering.cancel()
    cluster.store.heal()
    await recover_and_close(cluster, await cluster.claim("broker1"))
    opened = await cluster.open("broker1", SMALL)
    assert len(await opened.read_all()) == owner.sent
    assert opened.log.cursors["s"].floor == 2
    await cluster.check()
