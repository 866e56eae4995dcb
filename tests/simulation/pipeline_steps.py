"""Injects faults into a pipeline instance at specific steps of its work, or a moment after them.

The instance's process is killed, or is paused until another instance has taken over. The time between two steps is only
milliseconds, so a fault at a random time would hardly ever hit it.
"""

import asyncio
import inspect
import random
from collections.abc import Callable
from functools import wraps
from typing import Any

from simulation.loop import PROCESS, Process
from simulation.pipeline_table import SimulatedTable
from simulation.world import World

from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.sources import PipelineSources
from magnetar.pipelines._state.changelog import PipelineLog

STEPS: tuple[tuple[type, str], ...] = (
    (PipelineLog, "__aenter__"),
    (PipelineLog, "commit"),
    (PipelineLog, "trim"),
    (PipelineSources, "open"),
    (PipelineSources, "receive"),
    (PipelineSources, "ack"),
    (Publishing, "publish"),
    (Publishing, "arrived"),
    (Publishing, "_publish_to"),
    (SimulatedTable, "write"),
)
SHARES = (0.0, 0.01, 0.03, 0.05)
"""Of the steps at which something strikes."""
WITHIN_S = (0.0, 0.001, 0.005, 0.3)
PAUSED = 0.3
"""Share of the strikes that only halt the process, for up to so long."""
PAUSES_S = (0.3, 3.0, 12.0, 40.0)


class Strikes:
    """Those of one run. `names` are the hosts of instances."""

    def __init__(self, world: World, names: tuple[str, ...], seed: int) -> None:
        self._world, self._names = world, names
        self._rng = random.Random(f"strikes {seed}")
        self.share = self._rng.choice(SHARES)
        for owner, name in STEPS:
            setattr(owner, name, self._struck(getattr(owner, name)))

    def _struck(self, step: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.iscoroutinefunction(step):

            @wraps(step)
            async def steps(*arguments: Any, **named: Any) -> Any:
                await self._reached(f"before {step.__name__}")
                result = await step(*arguments, **named)
                await self._reached(f"after {step.__name__}")
                return result

            return steps

        @wraps(step)
        def step_at_once(*arguments: Any, **named: Any) -> Any:
            self._strikes(f"before {step.__name__}")
            result = step(*arguments, **named)
            self._strikes(f"after {step.__name__}")
            return result

        return step_at_once

    async def _reached(self, where: str) -> None:
        if self._strikes(where):
            await asyncio.sleep(0)  # Neither a dead process nor one that stands still comes back from here.

    def _strikes(self, where: str) -> bool:
        process = PROCESS.get()
        if process.name not in self._names or self._rng.random() >= self.share:
            return False
        strike = self._pause if self._rng.random() < PAUSED else self._kill
        delay_s = self._rng.random() * self._rng.choice(WITHIN_S)
        self._world.transcript.note(process.name, "is struck", where, strike.__name__, delay_s)
        if delay_s:
            self._world.loop.call_later(delay_s, strike, process, context=self._world.loop.outside.context)
            return False
        strike(process)
        return True

    def _kill(self, process: Process) -> None:
        if self._world.clients.get(process.name) is process:
            self._world.kill_client(process.name)

    def _pause(self, process: Process) -> None:
        world = self._world
        if process.alive and world.clients.get(process.name) is process:
            world.pause(process.name)
            pause_s = self._rng.random() * self._rng.choice(PAUSES_S)
            world.loop.call_later(pause_s, self._resume, process, context=world.loop.outside.context)

    def _resume(self, process: Process) -> None:
        if process.alive:
            self._world.resume(process.name)
