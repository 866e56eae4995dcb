from __future__ import annotations

import asyncio
from functools import partial

from magnetar.broker_api import turns as module
from magnetar.broker_api.turns import SLOW_MAX, TURN_BYTES_MAX, TURNS_MAX, Turn, Turns


def requested(turns, sizes, events):
    kinds = "granted", "lost", "advanced"
    found = [Turn(size, *(partial(events.append, (kind, n)) for kind in kinds)) for n, size in enumerate(sizes)]
    for turn in found:
        turns.request(turn)
    return found


async def test_a_smaller_batch_does_not_overtake_and_waiting_senders_hear_of_progress():
    turns, events = Turns(), []
    first, _, _ = requested(turns, [1, TURN_BYTES_MAX + 1, 1], events)
    turns.end(first)
    turns.end(first)
    assert events == [("granted", 0), ("advanced", 1), ("advanced", 2), ("granted", 1)]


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
