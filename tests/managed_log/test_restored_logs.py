"""An open ledger comes back from a backup, and its writer had replaced bookies since: no confirmed entry is dropped."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from magnetar.ledger.loss_task import take_stock
from magnetar.managed_log.errors import LogUndecided
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.backup import restored
from magnetar.metadata.store import Delete, KeyValue, Put
from testing.log_world import SHARD_ID, Cluster, OpenLog, until

FAST = LogSettings(retry_first_s=0.001, retry_last_s=0.01, recovery_attempts=2)
BOOKIES = 6
MESSAGES = [b"known", b"only on new members", b"the last"]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path)
    await cluster.start(BOOKIES)
    yield cluster
    await cluster.stop()


async def records(cluster: Cluster) -> tuple[KeyValue, ...]:
    return (await cluster.store.inner.range(cluster.keyspace.shard_prefix(SHARD_ID))).items


async def restore(cluster: Cluster, backup: tuple[KeyValue, ...]) -> None:
    """Of the shard alone: other records do not matter here."""
    gone = [Delete(item.key) for item in await records(cluster)]
    put = partial(restored, cluster.keyspace, bookies=tuple(cluster.entries))
    await cluster.store.inner.txn([], gone)
    await cluster.store.inner.txn([], [Put(*put((item.key, item.value))) for item in backup])


async def accept_loss(cluster: Cluster) -> None:
    await cluster.vanish("broker1")
    try:
        await ManagedLog.recover_and_close(await cluster.claim("broker1"), cluster.parts(FAST), accept_loss=True)
    finally:
        await cluster.vanish("broker1")


def members(owner: OpenLog) -> set[str]:
    [ledger] = owner.open_ledgers.values()
    return set(ledger.fragments[-1].bookies)


async def replaced_after_backup(cluster: Cluster) -> set[str]:
    """Restores records that name none of the bookies with the last messages. Returns those."""
    owner = await cluster.open(settings=FAST)
    await owner.append(MESSAGES[0])
    backup, former = await records(cluster), members(owner)
    for name in sorted(former):
        await cluster.bookies.pop(name).stop()
    await until(lambda: not members(owner) & former)
    for payload in MESSAGES[1:]:
        await owner.append(payload)
    present = members(owner)
    owner.log.ownership.abandon()
    await cluster.vanish("broker0")
    for name in sorted(former):
        await cluster.start_bookie(name)
    await restore(cluster, backup)
    await until(lambda: len(cluster.directory.registered()) == BOOKIES)
    return present


async def test_messages_are_found_at_bookies_that_the_backup_does_not_name(cluster: Cluster) -> None:
    await replaced_after_backup(cluster)
    successor = await cluster.open("broker1", FAST)
    assert await successor.read_all() == MESSAGES
    assert not any(ledger.possible_bookies for ledger in (await cluster.ledgers()).values())
    assert await successor.append(b"new") == len(MESSAGES)


async def test_a_log_does_not_end_while_bookies_that_may_have_its_last_messages_are_away(cluster: Cluster) -> None:
    cluster.cut = set(sorted(await replaced_after_backup(cluster))[:2])
    with pytest.raises(LogUndecided, match="restored from a backup") as undecided:
        await cluster.open("broker1", FAST)
    assert all(name in str(undecided.value) for name in cluster.cut)
    with pytest.raises(LogUndecided, match="may have entries does not respond"):
        await accept_loss(cluster)
    cluster.cut.pop()
    successor = await cluster.open("broker2", FAST)
    assert await successor.read_all() == MESSAGES


async def test_a_loss_is_accepted_without_what_other_bookies_have(cluster: Cluster) -> None:
    """Two new members lost their disks, so it is unknown whether there were more entries."""
    present = sorted(await replaced_after_backup(cluster))
    for name in present[:2]:
        await cluster.lose_disk(name)
    await until(lambda: len([one for one in cluster.directory.registered() if one.ledger_floor]) == 2)
    with pytest.raises(LogUndecided, match="restored from a backup"):
        await cluster.open("broker1", FAST)
    [ledger] = [one for one in (await cluster.ledgers()).values() if one.possible_bookies]
    assert (await take_stock(ledger, cluster.directory))[0].last_entry == len(MESSAGES) - 1
    await accept_loss(cluster)
    successor = await cluster.open("broker2", FAST)
    assert await successor.read_all() == MESSAGES
