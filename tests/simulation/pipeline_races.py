"""Races of a pipeline's instances. Each begins with no instance running. `pipeline_checks.py` has the rules."""

import asyncio
from collections.abc import Awaitable, Callable, Sized
from typing import Any, NamedTuple

from simulation.gates import Gate
from simulation.pipeline_table import SimulatedTable
from simulation.races.race import replaced
from simulation.rpc import ClientCall
from simulation.world import World

from magnetar.pipelines._runtime.instance import PipelineInstance
from magnetar.pipelines._state import checkpoint
from magnetar.pipelines._state.changelog import PipelineLog
from magnetar.pipelines.sinks import SinkUnavailable

MACHINES = FIRST, SECOND = "machine0", "machine1"
SETTLE_S = 4.0
"""After this time, an instance has committed, published and acknowledged the rows that were sent."""


class PipelineRace(NamedTuple):
    """`results` reads a target topic, `start` starts an instance, and `send` publishes a row for each key."""

    world: World
    results: Callable[[], Awaitable[Sized]]
    start: Callable[[str], None]
    send: Callable[[], Awaitable[None]]
    reset: Callable[[], Awaitable[None]]
    fail: Callable[[str], object]

    async def begin(self) -> None:
        await self.send()
        self.start(FIRST)
        await asyncio.sleep(2 * SETTLE_S)

    async def crash_at(self, gate: Gate) -> None:
        await self.send()
        await gate.reached()
        await asyncio.sleep(1.0)
        self.world.kill_client(FIRST)
        gate.open()


async def crash_before_commit(race: PipelineRace) -> None:
    """An instance has processed rows, and dies before it stores any part of their commit."""
    await race.begin()
    await race.crash_at(Gate(PipelineLog, "commit"))
    race.start(SECOND)
    await asyncio.sleep(2 * SETTLE_S)  # Newer versions in the joined table would hide the loss of older ones.


async def crash_in_commit(race: PipelineRace) -> None:
    """An instance dies when it has stored half of the parts of a commit that changes the state of its function."""
    prepare, torn = PipelineLog._prepare, asyncio.Event()

    def first_half(log: PipelineLog) -> Any:
        changes, oldest, parts = prepare(log)
        if any(space.startswith("state/") for space, _, _ in changes):
            torn.set()
            parts = parts[: (len(parts) + 1) // 2]
        return changes, oldest, parts

    await race.begin()
    with replaced(checkpoint, "PART_BYTES_MAX", 400), replaced(PipelineLog, "_prepare", first_half):
        await race.crash_at(Gate(PipelineLog, "commit", after=True, only=lambda _: torn.is_set()))
    race.start(SECOND)


async def start_together(race: PipelineRace) -> None:
    """Two instances both find no other. Rows arrive at the first one just after the second one has read the state."""
    starting = Gate(PipelineInstance, "run")
    race.start(SECOND)
    await starting.reached()
    starting.let_others_pass()
    await race.begin()
    loaded = Gate(PipelineLog, "_read", after=True)
    starting.open()
    await loaded.reached()
    await race.send()
    await asyncio.sleep(SETTLE_S)
    race.world.kill_client(FIRST)
    loaded.open()


async def reset_after_results(race: PipelineRace) -> None:
    """After a reset, a target must not discard the new results as duplicates of the earlier ones."""
    await race.begin()
    race.world.kill_client(FIRST)
    before = len(await race.results())
    await asyncio.sleep(SETTLE_S)
    await race.reset()
    race.start(SECOND)
    await asyncio.sleep(2 * SETTLE_S)
    if (new := len(await race.results()) - before) != before:
        race.fail(f"reset: a topic got {new} of {before} new results")


async def silent_connection(race: PipelineRace) -> None:
    """Rows keep being published while the consumers of an instance hear nothing, almost until they notice that."""
    await race.begin()
    await race.send()
    await asyncio.sleep(SETTLE_S)
    deliveries = Gate(ClientCall, "read", after=True, only=lambda call: call._method.endswith("/Consume"))
    for _ in range(7):
        await race.send()
        await asyncio.sleep(2.0)
    deliveries.open()


async def unanswered_write(race: PipelineRace) -> None:
    """The table stores its first write, but the response is lost."""
    write = SimulatedTable.write

    def losing(table: SimulatedTable, *arguments: Any) -> None:
        is_first = not table.rows
        write(table, *arguments)
        if is_first:
            raise SinkUnavailable("the response was lost")

    with replaced(SimulatedTable, "write", losing):
        await race.begin()


RACES = {
    steps.__name__.replace("_", "-"): steps
    for steps in (
        crash_before_commit,
        crash_in_commit,
        start_together,
        reset_after_results,
        silent_connection,
        unanswered_write,
    )
}
