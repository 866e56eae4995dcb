import asyncio
import random
from functools import partial

import pytest

from magnetar.broker_api import turns as module
from magnetar.broker_api.turns import SLOW_MAX, SLOW_TOTAL_MAX, TURN_BYTES_MAX, TURNS_MAX, Turn, Turns
from magnetar.metadata.model.limits import Scope
from magnetar.shard.limits.accounts import Account, Throttle


def requested(turns, sizes, events, **options):
    kinds = "granted", "lost", "waiting"
    found = [
        Turn(size, *(partial(events.append, (kind, n)) for kind in kinds), **options) for n, size in enumerate(sizes)
    ]
    for turn in found:
        turns.request(turn)
    return found


async def test_a_smaller_batch_does_not_overtake():
    turns, events = Turns(), []
    first, _, _ = requested(turns, [1, TURN_BYTES_MAX + 1, 1], events)
    turns.end(first)
    turns.end(first)
    assert events == [("granted", 0), ("granted", 1)]


async def test_only_a_few_turns_are_granted_and_a_withdrawn_one_never_is():
    turns = Turns()
    *granted, withdrawn, last = requested(turns, [1] * (TURNS_MAX + 2), [])
    assert list(turns.granted) == granted
    turns.end(withdrawn)
    turns.end(granted[0])
    assert list(turns.granted) == [*granted[1:], last]


async def test_a_few_slow_senders_are_overtaken_and_then_the_oldest_loses_its_turn(monkeypatch):
    monkeypatch.setattr(module, "PROMPT_S", 0.001)
    monkeypatch.setattr(module, "ARRIVAL_S", 0.02)
    turns, events, granted = Turns(), [], asyncio.Event()
    requested(turns, [TURN_BYTES_MAX] * (SLOW_MAX + 1), events)
    turns.request(Turn(1, granted.set))
    await granted.wait()
    assert events[: SLOW_MAX + 2] == [*(("granted", n) for n in range(SLOW_MAX + 1)), ("lost", 0)]


MIB = 1 << 20


async def test_turns_rotate_among_principals():
    turns, order = Turns(), []
    for principal in "aaaabbc":
        turns.request(Turn(2 * TURN_BYTES_MAX, partial(order.append, principal), principal=principal))
    while turns.granted:
        turns.end(next(iter(turns.granted)))
    assert "".join(order) == "aabcaba"


@pytest.mark.parametrize("size_bytes", [6 * MIB, TURN_BYTES_MAX])
async def test_another_principal_never_waits_for_the_slow_uploads_of_one(monkeypatch, size_bytes):
    monkeypatch.setattr(module, "PROMPT_S", 0.001)
    turns = Turns()
    requested(turns, [60 * MIB] * 5, [], principal="a")
    while True:
        [other] = requested(turns, [size_bytes], [], principal="b")
        assert other in turns.granted
        turns.end(other)
        if len(turns.granted) > SLOW_MAX:
            break
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("seed", range(5))
async def test_any_mix_of_senders_stays_within_the_memory_and_everyone_gets_a_turn(monkeypatch, seed):
    monkeypatch.setattr(module, "PROMPT_S", 0.0)
    rng, turns, events = random.Random(seed), Turns(), []
    for _ in range(300):
        requested(turns, [rng.choice((6, 30, 64)) * MIB], events, principal=rng.choice("aaabcde"))
        if rng.random() < 0.8:
            turns.end(rng.choice(list(turns.granted)))
        await asyncio.sleep(0)
        assert sum(turn.size_bytes for turn in turns.granted) <= (2 + SLOW_TOTAL_MAX) * TURN_BYTES_MAX
    while turns.granted:
        turns.end(next(iter(turns.granted)))
    assert events.count(("granted", 0)) == 300


async def test_waiting_senders_are_told_so_unless_the_broker_stores_nothing(monkeypatch):
    monkeypatch.setattr(module, "REPORT_S", 0.001)
    turns, told = Turns(), asyncio.Event()
    [first] = requested(turns, [TURN_BYTES_MAX], [])
    turns.request(Turn(1, lambda: None, on_waiting=told.set))
    for _ in range(3):
        told.clear()
        await told.wait()
    turns.arrived(first)
    told.clear()
    await asyncio.sleep(0.02)
    assert not told.is_set()


def limited_to(bytes_per_s):
    account = Account(Scope("principal", "a"), asyncio.get_running_loop().time())
    account.meters["publish"].bytes.set_limit(bytes_per_s)
    return Throttle("", (account,))


async def test_a_debt_withholds_only_the_turns_of_its_limit_and_an_unused_turn_is_refunded():
    turns, throttle = Turns(), limited_to(1_000)
    unused, second, third, withdrawn = requested(turns, [6 * MIB] * 4, [], throttle=throttle)
    [unlimited] = requested(turns, [6 * MIB], [])
    assert list(turns.granted) == [unused, unlimited]
    turns.end(withdrawn)
    turns.end(unused)
    assert list(turns.granted) == [unlimited, second]
    assert second.settle(3 * MIB) == 3 * MIB - 1
    turns.end(second)
    assert third.payment.wait_s(asyncio.get_running_loop().time()) == pytest.approx(3 * MIB / 1_000, rel=0.01)
