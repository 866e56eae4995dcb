"""How often the progress of subscriptions in a sealed shard is recorded."""

import asyncio
from collections.abc import Callable

import pytest
import structlog

from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.subscriptions.sealed_cursors import SLOTS_FIRST_S, SLOTS_MAX_S, DrainedRecorder, DrainProgress


async def test_slots_that_are_left_are_recorded_with_growing_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """However often consumers attach and acknowledge meanwhile."""
    loop = asyncio.get_running_loop()
    pauses: list[float] = []
    recorded: list[bool] = []
    done = asyncio.Event()

    def call_later(delay: float, callback: Callable[..., None], *args: object) -> asyncio.TimerHandle:
        pauses.append(delay)
        return loop.call_at(loop.time(), callback, *args)

    async def record(name: str, with_slots: bool) -> DrainProgress:
        if with_slots:
            recorder.note(name)
        recorded.append(with_slots)
        if len(pauses) == 10:
            done.set()
            return DrainProgress.SETTLED
        return DrainProgress.LEFT

    recorder = DrainedRecorder(1, record, Supervisor(structlog.get_logger()))
    monkeypatch.setattr(loop, "call_later", call_later)
    recorder.note("audit")
    await done.wait()
    recorder.stop()
    assert pauses[:3] == [SLOTS_FIRST_S, 2 * SLOTS_FIRST_S, 4 * SLOTS_FIRST_S]
    assert pauses[-1] == SLOTS_MAX_S
    assert sum(recorded) <= len(pauses)
