"""A broker that cannot trust its clock deletes nothing by age."""

from datetime import timedelta

import pytest

from magnetar.broker.health.clock import HOLD_MAX_US, ClockCheck, Reading
from magnetar.client import EARLIEST, connect
from testing.broker_world import Cluster

SECOND = 1_000_000
MONTH = 30 * 86_400 * SECOND
NOW = 600 * MONTH


def compared(own: int, bookies: list[int], silent: int = 0) -> ClockCheck:
    check = ClockCheck(60 * SECOND)
    readings = {f"k{n}": Reading(NOW + offset, NOW + offset) for n, offset in enumerate(bookies)}
    check.compare(readings, silent, NOW + own, 0)
    return check


@pytest.mark.parametrize(
    ("own", "bookies", "silent", "is_trusted", "stamp"),
    [
        (SECOND, [0, 0, 0], 0, True, SECOND),
        (0, [0, 0, MONTH], 0, True, 0),
        (MONTH, [0, 0, 0], 0, False, 0),
        (-MONTH, [0, 0, 0], 0, False, 0),
        (MONTH, [MONTH, 0, 0], 0, False, MONTH),
        (MONTH, [MONTH], 2, False, MONTH),
        (-MONTH, [0], 0, False, 0),
        (0, [], 3, False, 0),
    ],
)
def test_a_clock_needs_a_majority(own: int, bookies: list[int], silent: int, is_trusted: bool, stamp: int) -> None:
    check = compared(own, bookies, silent)
    assert (check.is_trusted(NOW + own, 0), check.time_us(NOW + own, 0)) == (is_trusted, NOW + stamp)


def test_a_jump_between_two_checks_ends_trust_at_once() -> None:
    check = compared(0, [0, 0, 0])
    assert check.is_trusted(NOW + MONTH, MONTH)
    assert not check.is_trusted(NOW + MONTH, SECOND)
    assert check.time_us(NOW - MONTH, SECOND) == NOW + SECOND


@pytest.mark.parametrize(("jump", "hold"), [(MONTH, HOLD_MAX_US), (-600 * SECOND, 600 * SECOND)])
def test_a_single_host_accepts_a_jump_after_a_hold(jump: int, hold: int) -> None:
    check = ClockCheck(60 * SECOND)
    check.resume(NOW, NOW + jump, 0)
    for steady in (0, hold - 1, hold):
        check.compare_with_past(NOW + jump + steady, steady)
        assert check.is_trusted(NOW + jump + steady, steady) == (steady == hold)


async def test_a_single_host_that_restarts_a_month_ahead_expires_nothing_until_told_to(cluster: Cluster) -> None:
    broker = await cluster.start_broker(clock_tolerance_s=60)
    async with connect(broker.address) as client:
        await client.admin.topics.create("t")
        await client.admin.topics.policy("t", ttl=timedelta(days=7))
        await client.admin.subscriptions.create("t", "s", start=EARLIEST)
        async with client.producer("t") as producer:
            await producer.send_many([b"x"] * 10)
    cluster.ahead_us = MONTH
    for tolerance_s, is_paused, left in ((60, True, 10), (0, False, 0), (60, False, 0)):
        cluster.brokers.remove(broker)
        await broker.stop()
        broker = await cluster.start_broker(clock_tolerance_s=tolerance_s)
        async with connect(broker.address) as client:
            await client.admin.subscriptions.list("t")
            [shard] = broker.served
            await shard.follow_policy()
            await shard.expiry.expire()
            assert (await client.admin.subscriptions.list("t"))[0].backlog_messages == left
            notices = (await client.admin.cluster.health()).notices
            assert any("the clock moved 30 days forward" in notice for notice in notices) == is_paused
