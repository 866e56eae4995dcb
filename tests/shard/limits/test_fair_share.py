"""Tenants share the queue of batches that wait to be stored."""

import asyncio

import pytest

from magnetar.client import connect
from magnetar.shard.limits import fair_share
from magnetar.shard.limits.fair_share import ACTIVE_S, SHARE_BYTES, FairShares, TenantShare
from magnetar.shard.producers.budget import ByteBudget


async def test_shares_apply_only_while_another_tenant_publishes() -> None:
    shares, now_s = FairShares(), 0.0
    shares._now_s = lambda: now_s
    assert shares.publishing("a") is None
    assert shares.publishing("a") is None
    assert shares.publishing("b") is not None
    assert shares.publishing("a") is not None
    now_s += ACTIVE_S + 1
    assert shares.publishing("a") is None


async def test_a_shard_that_cannot_write_does_not_block_its_tenant() -> None:
    share, pending = TenantShare(), ByteBudget(1 << 30)
    pending.take(SHARE_BYTES)
    share.appended(pending, SHARE_BYTES)
    assert share.is_full
    await asyncio.wait_for(share.wait(), 10)
    assert not share.is_full
    pending.release(SHARE_BYTES)
    pending.take(SHARE_BYTES)
    share.appended(pending, SHARE_BYTES)
    assert share.is_full, "the expired batch must not be released twice"


@pytest.mark.slow
async def test_a_greedy_tenant_with_many_connections_queues_only_its_share(broker, monkeypatch) -> None:
    monkeypatch.setattr(fair_share, "COUNTED_S", 600)
    monkeypatch.setattr(fair_share, "ACTIVE_S", 600)
    take, queued = broker.budget.take, []
    monkeypatch.setattr(broker.budget, "take", lambda size: (queued.append(broker.budget.used_bytes), take(size)))

    async def publish(number: int) -> None:
        async with (
            connect(broker.address) as client,
            client.producer(f"greedy/a/t{number}", compression="none") as producer,
        ):
            ids = await producer.send_many([bytes(100_000)] * 40)
        assert [one.offset for one in ids] == list(range(40))

    await asyncio.gather(*map(publish, range(4)))
    assert max(queued) > SHARE_BYTES
    queued.clear()
    async with connect(broker.address) as client, client.producer("quiet/a/t") as producer:
        await producer.send(b"x")
    await asyncio.gather(*map(publish, range(4, 8)))
    assert max(queued) < SHARE_BYTES
