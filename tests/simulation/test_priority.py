"""The turns of background work, in simulated time."""

import asyncio

import pytest
from simulation.loop import SimulatedLoop

from magnetar.ledger.priority import LIVE_S, Priority


@pytest.mark.parametrize(
    ("quiet_s", "durations_s", "cancelled", "starts_s"),
    [
        pytest.param(2 * LIVE_S, [0.03] * 3, None, [0, 0, 0], id="at once without live traffic"),
        pytest.param(0, [0.03] * 3, None, [0, 0.03, 0.06], id="one at a time beside live traffic"),
        pytest.param(0, [60, 0.03, 0.03], None, [0, 0.1, 0.13], id="a hung step loses its turn"),
        pytest.param(0, [0.11, 0.05, 0.05], None, [0, 0.1, 0.15], id="a late step does not end the next turn"),
        pytest.param(0, [0.09] * 5, None, [0, 0.09, 0.18, 0.25, 0.25], id="no step starves"),
        pytest.param(0, [0.03] * 3, 0, [0, 0.01, 0.04], id="a running step is cancelled"),
        pytest.param(0, [0.03] * 3, 1, [0, 0.03], id="a waiting step is cancelled"),
    ],
)
def test_steps_start_in_their_turn(quiet_s, durations_s, cancelled, starts_s):
    errors, started, waits = [], [], []
    loop, priority = SimulatedLoop("1", errors.append), Priority(waits.append)

    async def step(duration_s):
        async with priority.turn():
            started.append(loop.time() - quiet_s)
            await asyncio.sleep(duration_s)

    async def main():
        priority.note_write()
        await asyncio.sleep(quiet_s)
        steps = [asyncio.create_task(step(duration_s)) for duration_s in durations_s]
        if cancelled is not None:
            loop.call_later(0.01, steps.pop(cancelled).cancel)
        await asyncio.gather(*steps)

    loop.run(main())
    assert started == pytest.approx(starts_s, abs=0.004)
    assert max(waits, default=0) == pytest.approx(starts_s[-1], abs=0.004)
    assert not errors
