"""Runs seeds of a simulated pipeline: `make sim WITH=pipelines`. See README.md.

The runner, its client and the brokers are real. Two machines run the pipeline. An operator resets the pipeline, seeks
its subscription, and splits and merges the shards of its stream and of the table that the stream is joined with.
"""

import asyncio
import json
import logging
import os
import random
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "PYTHONHASHSEED": "0"})

from simulation.run import main  # First: see `shortcuts.py`.

# isort: split
from simulation import planted_pipelines
from simulation.engine import Simulation
from simulation.entropy import EPOCH_S
from simulation.faults import Faults
from simulation.loop import PROCESS, Process
from simulation.pipeline_checks import AHEAD_S, EVERY_US, Expected, Results, Row, Window, microseconds_of, stale_join
from simulation.pipeline_races import MACHINES, RACES, PipelineRace
from simulation.pipeline_steps import Strikes
from simulation.pipeline_table import SimulatedTable
from simulation.world import Shape, World

from magnetar.client import EARLIEST, LATEST, Batching, Client, MagnetarError, Producer, TopicNotFound
from magnetar.client._transport import connection
from magnetar.client.message import Message, to_microseconds
from magnetar.pipelines import Pipeline  # Now, and not in each run.
from magnetar.pipelines._model.event_time import SECOND_US
from magnetar.pipelines._runtime import runner, sources  # Now, and not in each run.
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._sql import queries  # noqa: F401  # Now, and not in each run.
from magnetar.pipelines._state import checkpoint  # Now, and not in each run.
from magnetar.pipelines._state.changelog import state_topic
from magnetar.pipelines._tools.admin import reset_pipeline
from magnetar.pipelines.sinks import SinkRejected

NAME, ROWS, COUNTS, WINDOWS = "simulated", "rows", "counts", "windows"
VERSIONS = "versions"
"""A table. Before rows of a key are published, the key may get a new version."""
STATE = state_topic(NAME)
DEAD = f"{ROWS}.{NAME}.dead"
KEYS = 6
LAST_KEYS = 30
"""Keys of the last rows: each shard gets some."""
BURST_ROWS_MAX = 6
FAULTS = ("kill broker", "pause", "cut one", "break connections", "slow host", "jump clock", "restart server")
SHARDS_MAX = 4
PART_BYTES = 400
"""Of a part of a commit in half of the runs."""
LAG_S = 10.0
"""The rows of some keys have times that are up to so much older."""
RESHARDS_MAX = 10
SOON_S, UNNOTICED_S = 4.0, 15.0
CUTS_S = (1.0, 4.0, 10.0)
THREAD_S = (0.0, 0.001, 0.02)
"""What is done in a thread takes up to so long."""
LOOK_S = 15.0
ENDS_S = 90.0
"""All results must be there so long after the last row and the last fault."""


class PipelineSimulation(Simulation):
    """One run. It has a smaller cluster than the others, and its own workload. Each call sends a few rows."""

    CALLS = 25

    def __init__(self, seed: int, calls: int, race: str = "") -> None:
        self._race = race
        self.seed, self._bursts = seed, calls or self.CALLS
        rng = self._rng = random.Random(f"pipeline {seed}")
        shape = Shape(bookies=1, brokers=rng.choice([1, 2]), write_quorum=1, ack_quorum=1, segment_s=3600.0)
        self.world = World(seed, shape, self._unexpected)
        self.world.watch_boundaries(self.fail)
        logging.disable()  # Of the client, which notices when its process stands still.
        self._in_loop = self.world.loop.run_in_executor
        self.world.loop.run_in_executor = self._in_thread  # type: ignore[method-assign]
        self._faults = Faults(self.world, seed)
        self._faults.kinds = [kind for kind in FAULTS if rng.random() < 0.4]
        self._strikes = Strikes(self.world, MACHINES, seed)
        self._table = SimulatedTable(random.Random(f"table {seed}"))
        self._over_us = EVERY_US * rng.choice([1, 1, 2])
        self._has_small_commits = rng.random() < 0.5
        if self._has_small_commits:
            checkpoint.PART_BYTES_MAX, connection.BATCHES_PER_FRAME_MAX = PART_BYTES, 1
        sources.GROUP_ROWS_MAX = rng.choice([3, 20, 10_000])
        runner.STANDBY_S = rng.choice([0.5, 2.0])
        self._pipeline = self._declared()
        self._lags_s = {f"k{key}": rng.choice([0.0, rng.random() * LAG_S]) for key in range(KEYS)}
        self._sent: dict[int, tuple[float, float]] = {}
        self._versions: dict[str, int] = {}
        """The newest confirmed version of each key."""
        self._versions_before: dict[int, int] = {}
        """For the number of each row, the version of its key that was confirmed before the row was published."""
        self._changes = rng.choice([0.1, 0.5, 1.0])
        self._runs: dict[str, PipelineRun] = {}
        self._may_run, self._is_over = asyncio.Event(), False
        self._resets = 0

    @property
    def facts(self) -> str:
        return f"rows={len(self._sent)} resets={self._resets} strikes={self._strikes.share}"

    async def _main(self) -> None:
        world, rng = self.world, self._rng
        await world.start()
        outside = Process("operator")
        async with world.client(outside) as client:
            for topic in (ROWS, VERSIONS, COUNTS, WINDOWS, DEAD):
                await client.admin.topics.create(topic, shards=rng.choice([1, 2, 3]))
                # Else its messages would be deleted before they are checked.
                await client.admin.subscriptions.create(topic, "kept", type="stream", start=EARLIEST)
            await (self._run_race(client) if self._race else self._run_under_faults(client, outside))

    async def _run_under_faults(self, client: Client, outside: Process) -> None:
        world, rng = self.world, self._rng
        self._may_run.set()
        machines = [world.spawn(Process("init"), self._keep_running(name), name) for name in MACHINES]
        if self._faults.kinds:
            self._faults.start()
        producer = await client.producer(ROWS).__aenter__()
        self._versions_producer = await client.producer(VERSIONS).__aenter__()
        operations = [partial(self._cut, topic=topic) for topic in (ROWS, VERSIONS)]
        operations += [self._seek, self._reset, self._lose]
        work = [self._publish(producer), *(one(client) for one in operations if rng.random() < 0.5)]
        publishing, *operating = [world.spawn(outside, one, "operator") for one in work]
        await publishing
        self._is_over = True
        await asyncio.gather(*operating)
        await self._heal()
        await self._send(producer, [f"last{number}" for number in range(LAST_KEYS)])
        await self._check(client)
        for machine in machines:
            machine.cancel()

    async def _run_race(self, client: Client) -> None:
        def start(name: str) -> None:
            process = self.world.client_process(name)
            self.world.spawn(process, self._run(name, process), name)

        async def reset() -> None:
            self._resets += 1
            await reset_pipeline(client, NAME, EARLIEST)

        await self._heal()
        self._changes = 1.0
        async with client.producer(ROWS) as producer, client.producer(VERSIONS) as self._versions_producer:
            send = partial(self._send, producer, list(self._lags_s))
            await RACES[self._race](
                PipelineRace(self.world, partial(_read, client, COUNTS), start, send, reset, self.fail)
            )
            await send()
        await self._check(client)

    async def _heal(self) -> None:
        if self._faults.kinds:
            await self._faults.stop()
        self._strikes.share, self._table.fails = 0.0, False
        for host in self.world.hosts.values():
            host.clock_offset_us = 0

    def _in_thread(self, executor: Any, work: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        """Meanwhile the event loop of an instance goes on."""
        if PROCESS.get(self.world.loop.outside).name not in MACHINES:
            return self._in_loop(executor, work, *arguments)
        future = self.world.loop.create_future()

        def finish() -> None:
            done = self._in_loop(executor, work, *arguments)
            if not future.cancelled():
                error = done.exception()
                future.set_result(done.result()) if error is None else future.set_exception(error)

        self.world.loop.call_later(self._rng.random() * self._rng.choice(THREAD_S), finish)
        return future

    # --- the pipeline ---

    def _declared(self) -> Pipeline:
        pipeline = Pipeline(NAME)
        pipeline.stream(ROWS, time="made", late="1 second")
        pipeline.table(VERSIONS, columns={"k": "VARCHAR", "version": "BIGINT"})

        @pipeline.each(ROWS, to=COUNTS)
        def count(row: dict[str, Any], state: dict[str, int]) -> dict[str, Any]:
            state[row["k"]] = state.get(row["k"], 0) + 1
            return {"n": row["n"], "k": row["k"], "count": state[row["k"]]}

        pipeline.sql(f"SELECT n, k, version FROM {ROWS} LEFT JOIN {VERSIONS} USING (k)", to=self._table, name="copied")
        pipeline.sql(
            f"SELECT window_start, k, list(n ORDER BY n) AS numbers FROM {ROWS} GROUP BY ALL",
            every=f"{EVERY_US // SECOND_US} seconds",
            over=f"{self._over_us // SECOND_US} seconds",
            to=WINDOWS,
        )
        return pipeline

    async def _keep_running(self, name: str) -> None:
        """Starts an instance on this machine again whenever it has ended."""
        world = self.world
        while True:
            await self._may_run.wait()
            process = world.client_process(name)
            running = world.spawn(process, self._run(name, process), name)
            gone = asyncio.ensure_future(world.gone(process))
            await asyncio.wait({running, gone}, return_when=asyncio.FIRST_COMPLETED)
            if running.done() and (error := running.exception()) is not None and not isinstance(error, SinkRejected):
                self.fail(f"run: {name} ended: {error!r}")
            await asyncio.sleep(self._rng.choice([0.01, 1.0, 5.0]) * self._rng.random())

    async def _run(self, name: str, process: Process) -> None:
        async with self.world.client(process) as client:
            if self._has_small_commits:  # The parts of a commit are stored one by one.
                producer, small = client.producer, {"batching": Batching(max_messages=1)}
                client.producer = lambda topic, **more: producer(topic, **more | (small if topic == STATE else {}))
            report = partial(self.world.transcript.note, name, "reports")
            again = [step.name for step in self._pipeline.steps]  # After a reset, they append their results again.
            run = PipelineRun(client, self._pipeline, report=report, memory="100MB", no_rebuild=again)
            self._runs[name] = run
            await run.run()

    # --- what happens beside it ---

    async def _publish(self, producer: Producer) -> None:
        rng = self._rng
        pause_s = rng.choice([0.3, 1.0, 2.0])
        for _ in range(self._bursts):
            await self._send(producer, [f"k{rng.randrange(KEYS)}" for _ in range(rng.randint(1, BURST_ROWS_MAX))])
            await asyncio.sleep(min(rng.expovariate(1 / pause_s), 8.0) if rng.random() < 0.98 else 14.0)

    async def _send(self, producer: Producer, keys: Sequence[str]) -> None:
        """Rows of these keys. Some are late, and some devices have a wrong clock."""
        rng, world = self._rng, self.world
        if rng.random() < self._changes:
            await self._change_versions(keys)
        rows, began = {}, world.loop.time()
        for number, key in enumerate(keys, start=len(self._sent)):
            roll, made = rng.random(), EPOCH_S + began - rng.random() - self._lags_s.get(key, 0.0)
            made -= rng.random() * 8.0 if roll < 0.1 else 0.0
            made += 100_000.0 if roll > 0.995 else AHEAD_S * rng.random() if roll > 0.95 else 0.0
            rows[number] = (key, json.dumps({"n": number, "k": key, "made": round(made, 3)}).encode())
            self._sent[number] = (began, began)
            self._versions_before[number] = self._versions.get(key, 0)
        await producer.send_many([payload for _, payload in rows.values()], [key for key, _ in rows.values()])
        self._sent |= dict.fromkeys(rows, (began, world.loop.time()))

    async def _change_versions(self, keys: Sequence[str]) -> None:
        new = {key: self._versions.get(key, 0) + 1 for key in keys}
        payloads = [json.dumps({"k": key, "version": version}).encode() for key, version in new.items()]
        await self._versions_producer.send_many(payloads, list(new))
        self._versions |= new

    async def _cut(self, client: Client, topic: str) -> None:
        """Splits and merges the shards of the topic."""
        rng, topics, pause_s = self._rng, client.admin.topics, self._rng.choice(CUTS_S)
        for _ in range(RESHARDS_MAX):
            await asyncio.sleep(rng.expovariate(1 / pause_s))
            if self._is_over:
                return
            with suppress(MagnetarError):
                found = [one for one in (await topics.describe(topic)).shards if one.state == "OPEN"]
                found.sort(key=lambda one: one.slots)
                if len(found) >= SHARDS_MAX or (len(found) > 1 and rng.random() < 0.5):
                    first = rng.randrange(len(found) - 1)
                    async with self._deafened(SOON_S * rng.random()) if rng.random() < 0.5 else nullcontext():
                        await topics.merge(topic, [one.shard for one in found[first : first + 2]])
                else:
                    one = rng.choice(found)
                    await topics.split(topic, one.shard, at=[rng.randint(one.slots[0] + 1, one.slots[1])])

    @asynccontextmanager
    async def _deafened(self, pause_s: float) -> AsyncIterator[None]:
        """No machine hears one of the brokers, also for a while after the block. So one parent of a shard may be
        finished long before the other."""
        network, broker = self.world.network, self._rng.choice(self.world.brokers())
        for machine in MACHINES:
            network.cut(broker, machine)
        try:
            yield
            await asyncio.sleep(pause_s)
        finally:
            for machine in MACHINES:
                network.heal(broker, machine)

    async def _lose(self, _client: Client) -> None:
        """Both machines hear nothing of a broker, almost until their connections notice it."""
        await asyncio.sleep(10.0 * self._rng.random())
        async with self._deafened(UNNOTICED_S - 4.0 * self._rng.random()):
            pass

    async def _seek(self, client: Client) -> None:
        """Back, whatever the pipeline does: it has handled these rows."""
        while not self._is_over:
            await asyncio.sleep(self._rng.expovariate(0.1))
            with suppress(MagnetarError):
                topic = self._rng.choice([ROWS, ROWS, VERSIONS])
                for one in await client.admin.subscriptions.list(topic):
                    if one.subscription.startswith(f"{NAME}."):
                        await client.admin.subscriptions.seek(topic, one.subscription, EARLIEST)

    async def _reset(self, client: Client) -> None:
        await asyncio.sleep(5.0 + 25.0 * self._rng.random())
        self._may_run.clear()
        for name in MACHINES:
            if self._rng.random() < 0.5 and name in self._runs:
                self._runs[name].stop()
                await asyncio.sleep(self._rng.random())
            self.world.kill_client(name)
        for _ in range(3):
            self._resets += 1
            with suppress(MagnetarError):
                await reset_pipeline(client, NAME, EARLIEST)
                break
        self._may_run.set()

    # --- what must hold ---

    async def _check(self, client: Client) -> None:
        ends_at = self.world.loop.time() + ENDS_S
        problem = "-"
        while problem:
            await asyncio.sleep(LOOK_S)
            problem = await self._problem(client)
            if problem and self.world.loop.time() > ends_at:
                self.fail(problem)

    async def _problem(self, client: Client) -> str:
        parents = {one.shard: one.parents for one in (await client.admin.topics.describe(ROWS)).shards}
        rows = [_row(message) for message in await _read(client, ROWS)]
        counts = defaultdict(list)
        for message in await _read(client, COUNTS):
            result = json.loads(message.payload)
            counts[result["k"]].append((result["n"], result["count"]))
        windows = [json.loads(message.payload) for message in await _read(client, WINDOWS)]
        results = Results(
            counts,
            [Window(microseconds_of(one["window_start"]), one["k"], tuple(one["numbers"])) for one in windows],
            [json.loads(message.payload)["n"] for message in await _read(client, DEAD)],
            [row["n"] for row in self._table.rows],
        )
        expected = Expected(rows, parents, self._sent, self._over_us, self._resets)
        return expected.problem(results) or stale_join(self._table.rows, self._versions_before)


async def _read(client: Client, topic: str) -> list[Message]:
    try:
        async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
            return [message async for message in reader]
    except TopicNotFound:
        return []


def _row(message: Message) -> Row:
    row = json.loads(message.payload)
    time_us, id = round(row["made"] * SECOND_US), message.id
    return Row(row["n"], row["k"], time_us, id.shard, id.offset or 0, to_microseconds(message.publish_time))


if __name__ == "__main__":
    sys.exit(main(PipelineSimulation, planted_pipelines.PLANTS, RACES))
