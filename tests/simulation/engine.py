"""One run: it builds the clusters, and takes its features through the steps in `feature.py`."""

import asyncio
import sys
import traceback
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NoReturn, TypeVar

import structlog
from simulation import entropy
from simulation.checkers import HEALED_S
from simulation.faults import Faults
from simulation.feature import Feature, Life
from simulation.geo_history import EAST, WEST
from simulation.loop import Process
from simulation.oracle import Oracle, Violation
from simulation.workload import Actor, Scene, Workload
from simulation.world import Shape, World

from magnetar.client import Client

FAULTS_S = 40.0
LOOK_S = 0.25
DISK_FAULTS = ("full disk", "failing sync", "lose disk", "unreadable")
"""A cluster with a single bookie is spared these."""

T = TypeVar("T")
F = TypeVar("F", bound=Feature)


class Role:
    errors: tuple[type[Exception], ...] = ()

    def __init__(self, live: Life, actor: Actor) -> None:
        self.live = partial(live, actor)


class Site:
    """A cluster with its applications and its faults. The `name` is empty if the run has no other cluster."""

    def __init__(self, world: World, calls: int, fail: Callable[[str], NoReturn]) -> None:
        world.watch_boundaries(fail)
        self.name = world.site
        self.world = world
        self.oracle = Oracle(world.loop.time, fail, world.boundaries.lineages)
        self.workload = Workload(world, self.oracle, Scene(calls), world.seed)
        self.faults = Faults(world, world.seed)
        self.has_faults = True
        if world.shape.bookies == 1:
            self.spare(*DISK_FAULTS)

    def spare(self, *kinds: str) -> None:
        """Leaves these kinds of fault out."""
        self.faults.kinds = [kind for kind in self.faults.kinds if kind not in kinds] or ["kill broker"]

    def add(self, life: Life) -> None:
        name = getattr(life, "func", life).__name__.lstrip("_")
        self.workload.add(f"{name}{len(self.workload.actors)}{self.world.suffix}", partial(Role, life))

    async def call(self, work: Callable[[Client], Awaitable[T]], timeout_s: float = 2 * HEALED_S) -> T:
        """Runs `work` in a new client process that no fault strikes."""

        async def run() -> T:
            async with self.world.client(process) as client:
                return await work(client)

        process = Process(f"operator{self.world.suffix}")
        task = self.world.spawn(process, run(), process.name)
        if not (await asyncio.wait({task}, timeout=timeout_s))[0]:
            name = getattr(work, "func", work).__qualname__
            self.oracle.fail(f"liveness: {name} of {process.name} did not end within {timeout_s} s")
        return task.result()

    async def restart_brokers(self) -> None:
        for name in self.world.brokers():
            self.world.kill(name)
            self.world.start_host(name)
        hosts = self.world.hosts
        await self.until(lambda: [name for name in hosts if not hosts[name].running], "liveness: no start")

    async def until(self, obstacle: Callable[[], Any], kind: str = "liveness") -> None:
        """Waits until `obstacle`, which may be a coroutine function, returns nothing."""
        deadline = self.oracle.now() + HEALED_S
        while found := await left if asyncio.iscoroutine(left := obstacle()) else left:
            if self.oracle.now() > deadline:
                self.oracle.fail(f"{kind}: after {HEALED_S} s without faults, {found}")
            await asyncio.sleep(LOOK_S)


class Simulation:
    """See the module.

    Attributes:
        sites: The clusters. `site` and `world` are the first one.
        faults_s: The faults end after this time, or when the applications have used up their calls.
    """

    features: Sequence[Feature] = ()

    def __init__(self, seed: int, calls: int, kinds: Sequence[type[Feature]], parts: Sequence[str] = ()) -> None:
        self.seed = seed
        self.calls = calls or [kind.calls for kind in kinds if kind.calls][-1]
        self.faults_s = FAULTS_S
        self._parts = parts
        self.features = [kind(self) for kind in kinds]
        shape = Shape()
        for feature in self.features:
            shape = feature.shape(shape)
        self.world = World(seed, shape, self._unexpected, EAST if shape.has_peer else "")
        peers = [World(seed, shape, self._unexpected, WEST, beside=self.world)] if shape.has_peer else []
        self.sites = [Site(world, self.calls, self.fail) for world in (self.world, *peers)]
        self.site, self.now, self.note = self.sites[0], self.world.loop.time, self.world.transcript.note
        for feature in self.features:
            feature.attach()
        for site in self.sites:
            for life in [life for feature in self.features for life in feature.actors(site)]:
                site.add(life)

    def has(self, name: str) -> bool:
        return any(feature.name == name for feature in self.features)

    def all(self, kind: type[F]) -> list[F]:
        return [feature for feature in self.features if isinstance(feature, kind)]

    def get(self, kind: type[F]) -> F:
        return self.all(kind)[0]

    def has_part(self, name: str, is_drawn: bool) -> bool:
        """Returns whether an optional part of a workload runs. If `--with` names any parts, exactly those run."""
        return name in self._parts if self._parts else is_drawn

    def one_of(self, parts: Sequence[str]) -> str:
        """Returns the part that `--with` names. Otherwise, consecutive seeds take the parts in turn."""
        return next((name for name in parts if name in self._parts), parts[self.seed % len(parts)])

    @property
    def facts(self) -> str:
        return " ".join(filter(None, (feature.facts for feature in self.features)))

    def run(self) -> str:
        """Returns the rule that was violated, or an empty string."""
        entropy.take_over(self.seed, self.world.loop)
        try:
            self.world.loop.run(self._main())
        except Violation as violation:
            return str(violation)
        except Exception as error:
            return f"crash: {error!r}\n{traceback.format_exc()}"
        return ""

    async def _main(self) -> None:
        for site in self.sites:
            self.note("seed", self.seed, "faults", ", ".join(site.faults.kinds), site.workload.scene)
            await site.world.start()
        for feature in self.features:
            await feature.prepare()
        await self._work_under_faults()
        for feature in reversed(self.features):
            await feature.stop()
        for feature in self.features:
            await feature.verify()
        for feature in self.features:
            await feature.drill()

    async def _work_under_faults(self) -> None:
        for site in self.sites:
            if site.has_faults:
                site.faults.start()
        for feature in self.features:
            await feature.start()
        working = [asyncio.create_task(site.workload.run()) for site in self.sites]
        await asyncio.wait(working, timeout=self.faults_s)
        for site in self.sites:
            await site.faults.stop()
            site.workload.stop()
        for feature in self.features:
            feature.heal()
        for task in working:
            await self.finish(task, "the calls of clients")

    async def finish(self, work: asyncio.Future[Any], what: str) -> None:
        """Waits for work that must end now that the faults have ended."""
        if not (await asyncio.wait({work}, timeout=HEALED_S))[0]:
            self.fail(f"liveness: {what} do not end within {HEALED_S} s after all faults ended")
        work.result()

    def fail(self, words: str) -> NoReturn:
        """Ends the run. `words` begins with the name of the violated rule and a colon."""
        violation = Violation(words)
        self.world.transcript.note("VIOLATION", words)
        self.world.loop.fail(violation)
        raise violation

    def _unexpected(self, words: str) -> None:
        self.world.transcript.note("ERROR", words)
        self.world.loop.fail(Violation(f"internal error: {words}"))

    def log(self, _logger: Any, level: str, event: dict[str, Any]) -> NoReturn:
        """Records what a server logs. An error ends the run, unless a feature expects it."""
        words = " ".join(f"{key}={value}" for key, value in event.items() if key not in ("event", "exc_info"))
        self.world.transcript.note("LOG", level, event.get("event"), words)
        is_error = level in ("error", "critical", "exception")
        if is_error and not any(feature.expects_error(event["event"]) for feature in self.features):
            error = event.get("exc_info")
            if error is True:
                error = sys.exc_info()[1]
            trace = "".join(traceback.format_exception(error)) if isinstance(error, BaseException) else ""
            self._unexpected(f"{event.get('event')} {words} {trace}")
        raise structlog.DropEvent
