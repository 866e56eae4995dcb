"""Token buckets and reservations, in virtual time."""

import asyncio
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.shard.limits.accounts import Throttle
from magnetar.shard.limits.pacer import ConsumerPacer, Reservations
from magnetar.shard.limits.rates import Charge, Meter, broker_share


def meter(messages: int = 0, size_bytes: int = 0) -> Meter:
    new = Meter(0.0)
    new.messages.set_limit(messages)
    new.bytes.set_limit(size_bytes)
    return new


def reservations(of: Meter) -> Reservations:
    throttle = Throttle()
    throttle.delivery = (of,)
    return Reservations(throttle)


@settings(max_examples=40, derandomize=True)
@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 500)), max_size=20))
def test_waits_equal_those_of_a_queue_that_is_served_at_the_rate(arrivals: list[tuple[int, int]]) -> None:
    limited, now_s, served_s = meter(100), 0.0, 0.0
    for pause, messages in arrivals:
        now_s += pause / 10
        served_s = max(served_s, now_s) + messages / 100
        wait_s = Charge([limited], messages, 0, now_s).wait_s(now_s)
        assert wait_s == pytest.approx(max(served_s - now_s - 0.5, 0), abs=1e-6)


def test_the_tightest_limit_determines_the_wait() -> None:
    assert Charge([meter(100, 1000), meter(0, 100)], 150, 450, 0).wait_s(0) == 4


def test_a_changed_limit_applies_to_waiting_clients() -> None:
    limited = meter(2)
    charge = Charge([limited], 101, 0, 0)
    assert charge.wait_s(0) == 50
    limited.messages.set_limit(100)
    assert charge.wait_s(0) == 1
    limited.messages.set_limit(0)
    assert charge.wait_s(1) == 0
    limited.messages.set_limit(2)
    assert Charge([limited], 3, 0, 1).wait_s(1) == 1


def test_throttled_time_counts_once_however_many_clients_and_limits_are_involved() -> None:
    limited = meter(100, 100)
    charges = [Charge([limited], 35, 35, 0) for _ in range(10)]
    for now_s in (1, 2, 60):
        for charge in charges:
            charge.wait_s(now_s)
        assert limited.throttled_s == min(now_s, 3)


def test_a_client_that_does_not_wait_causes_limited_debt() -> None:
    limited = meter(10)
    for _ in range(100):
        Charge([limited], 1000, 0, 0, debt_s_max=60)
    assert limited.debt_s == 60


def test_a_delivery_that_grew_while_it_waited_is_sent_and_charged_in_full() -> None:
    limited = meter(100)
    consumer = reservations(limited)
    assert consumer.reserve(100, 0, 0) == 0.5
    assert consumer.reserve(300, 0, 0.5) == 0
    consumer.spend(300, 0, 0.5)
    assert limited.debt_s == 2


async def test_a_consumer_whose_credit_grew_while_it_waited_gets_only_what_it_paid_for() -> None:
    limited = meter(2)
    Charge([limited], 1000, 0, asyncio.get_running_loop().time())
    pacer = ConsumerPacer(reservations(limited).throttle, lambda: None, splits_batches=True)
    assert pacer.allow(1, 10) == 0
    limited.messages.set_limit(10**9)
    assert pacer.allow(500, 10) == 1
    pacer.close()


def test_a_consumer_that_leaves_while_it_waits_leaves_no_debt() -> None:
    limited = meter(100)
    consumer = reservations(limited)
    assert consumer.reserve(10_000, 0, 0) > 0
    consumer.cancel(0)
    assert reservations(limited).reserve(50, 0, 0) == 0


@pytest.mark.parametrize(
    ("others", "share"), [([], 90), ([10], 80), ([math.inf], 45), ([math.inf, 10], 40), ([50, 60], 30), ([35, 10], 45)]
)
def test_a_broker_gets_an_equal_share_plus_what_others_leave(others: list[float], share: float) -> None:
    assert broker_share(90, others) == share
