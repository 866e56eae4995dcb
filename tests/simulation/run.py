"""Runs seeds of the simulator: `make sim SEEDS=n WITH=a,b`, `make sim SEED=x`. See README.md.

Each seed runs in its own process. These are forked from a process that has imported everything, so all seeds start from
the same state.
"""

import argparse
import gc
import json
import logging
import os
import random
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import NoReturn

FOLDER = Path(__file__).resolve().parent
sys.path.insert(0, str(FOLDER.parent))
if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "PYTHONHASHSEED": "0"})

from simulation import shortcuts  # noqa: E402

shortcuts.take()

import structlog  # noqa: E402
from simulation import combinations, finders, planted  # noqa: E402
from simulation.engine import Simulation  # noqa: E402

PIPELINES = "pipelines"
"""This workload has its own program, because the other seeds should not wait for its imports."""
ALL_PLANTS = "all"
STALE_PLANT = ("TypeError", "AttributeError")
"""These errors mean that a planted bug no longer fits the code that it replaces."""
TOLD_EVERY = 100
SEED_BITS = 40
SEED_CPU_S_MAX = 180
"""A seed takes a few seconds of processor time, so one that takes this long is in an endless loop."""


@dataclass(frozen=True)
class Outcome:
    seed: int
    violation: str
    digest: str = ""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    turns: int = 0
    facts: str = ""
    tail: str = ""


def features_of(seed: int, arguments: argparse.Namespace) -> list[str]:
    if arguments.simulation is Simulation:
        return combinations.draw(seed, arguments.features)
    return list(dict.fromkeys([PIPELINES, *arguments.features]))


def run_seed(seed: int, arguments: argparse.Namespace, digest: bool) -> Outcome:
    """In this process, which is used up by it. The `digest` of a run without a violation costs time."""
    processor_time = time.process_time
    if arguments.simulation is Simulation:
        simulation = Simulation(seed, arguments.calls, *combinations.resolve(features_of(seed, arguments)))
    else:
        simulation = arguments.simulation(seed, arguments.calls, *features_of(seed, arguments)[1:])
    plant, verbose = arguments.plant, arguments.verbose
    logging.disable(logging.WARNING)  # Clients warn about what the workload does on purpose,
    logging.getLogger("magnetar.client").addFilter(lambda record: record.funcName != "_failed")  # and workers.
    structlog.configure(
        processors=[simulation.log],
        wrapper_class=structlog.make_filtering_bound_logger(20 if verbose else 40),
        cache_logger_on_first_use=False,
    )
    if plant:
        arguments.plants[plant]()
    violation = simulation.run()
    world = simulation.world
    return Outcome(
        seed,
        violation,
        world.transcript.digest() if digest or violation else "",
        world.loop.time(),
        processor_time(),
        world.loop.turns,
        simulation.facts,
        world.transcript.tail(10**9 if verbose else 120) if violation or verbose else "",
    )


class Child:
    """One seed in a process of its own, forked so that each begins in the same state."""

    def __init__(self, seed: int, arguments: argparse.Namespace) -> None:
        self.seed = seed
        self._data = bytearray()
        reader, writer = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(reader)
            self._run(arguments, writer)
        os.close(writer)
        self.reader = reader

    def _run(self, arguments: argparse.Namespace, writer: int) -> NoReturn:
        gc.disable()
        gc.collect = lambda: 0  # A collection would run the `finally` blocks of killed processes.
        signal.setitimer(signal.ITIMER_PROF, SEED_CPU_S_MAX)
        try:
            digest = bool(arguments.seed) or arguments.twice
            outcome = run_seed(self.seed, arguments, digest)
        except BaseException:
            outcome = Outcome(self.seed, f"crash: {traceback.format_exc()}")
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(json.dumps(outcome.__dict__).encode())
        os._exit(0)

    def read(self) -> Outcome | None:
        """What there is to read; the outcome when that is all."""
        data = os.read(self.reader, 1 << 20)
        self._data += data
        if data:
            return None
        os.close(self.reader)
        _, status = os.waitpid(self.pid, 0)
        if not self._data:
            ended = "spin: a callback does not end" if status == signal.SIGPROF else f"crash: status {status}"
            return Outcome(self.seed, ended)
        return Outcome(**json.loads(self._data))

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


def outcomes(seeds: Iterable[int], arguments: argparse.Namespace) -> Iterator[Outcome]:
    """Of the seeds, in the order in which they end; as many at a time as there are jobs."""
    waiting = iter(seeds)
    children: dict[int, Child] = {}
    try:
        while True:
            while len(children) < arguments.jobs and (seed := next(waiting, None)) is not None:
                child = Child(seed, arguments)
                children[child.reader] = child
            if not children:
                return
            for reader in select.select(list(children), [], [])[0]:
                outcome = children[reader].read()
                if outcome is not None:
                    del children[reader]
                    yield outcome
    finally:
        for child in children.values():
            child.kill()


def parser_of_options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="runs seeds of the simulator")
    parser.add_argument("--seeds", type=int, default=int(os.environ.get("SEEDS") or 20))
    parser.add_argument("--first", type=int, default=int(os.environ.get("FIRST") or 0))
    parser.add_argument("--seed", type=int, default=int(os.environ.get("SEED") or 0))
    parser.add_argument("--calls", type=int, default=int(os.environ.get("CALLS") or 0), help="1 runs only the drills")
    parser.add_argument(
        "--with",
        dest="features",
        type=lambda text: [name for name in text.split(",") if name],
        default=[],
        help=f"features, separated by commas; by default each seed draws its own: {', '.join(combinations.NAMES)}",
    )
    parser.add_argument("--record", action="store_true", help="with --plant all: store the seeds that find the bugs")
    parser.add_argument("--plant", default=os.environ.get("PLANT") or "")
    parser.add_argument("--verbose", action="store_true", help="the whole transcript, with what is logged")
    parser.add_argument("--brief", action="store_true", help="no transcript")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--only", default="", help="with --plant all: those whose name has this in it")
    parser.add_argument("--keep-going", action="store_true")
    parser.add_argument("--twice", action="store_true", help="run each seed twice, and compare the transcripts")
    return parser


def main(
    simulation: type[Simulation] = Simulation,
    plants: Mapping[str, Callable[[], None]] = planted.PLANTS,
    races: Collection[str] = (),
) -> int:
    parser = parser_of_options()
    arguments = parser.parse_args()
    arguments.simulation, arguments.plants = simulation, plants
    if simulation is Simulation:
        if PIPELINES in arguments.features:
            os.execv(sys.executable, [sys.executable, str(FOLDER / "pipelines.py"), *sys.argv[1:]])
        if problem := combinations.problem_with(arguments.features):
            parser.error(problem)
    else:
        arguments.features = [name for name in arguments.features if name != PIPELINES]
        if arguments.features not in ([], *([name] for name in races)):
            parser.error(f"{PIPELINES} combines only with one of its races: {', '.join(races)}")
    if arguments.seeds < 1:
        parser.error("--seeds must be at least 1")
    if arguments.plant not in ("", ALL_PLANTS, *plants):
        parser.error(f"--plant must be {ALL_PLANTS} or one of: {', '.join(plants)}")
    if not any(arguments.only in name for name in plants):
        parser.error(f"no planted bug has {arguments.only!r} in its name; there are: {', '.join(plants)}")
    if arguments.plant in plants and not arguments.features:
        arguments = with_plant(arguments, arguments.plant)
    gc.freeze()
    if arguments.seed:
        outcome = next(outcomes([arguments.seed], arguments))
        report(outcome, arguments)
        return 1 if outcome.violation else 0
    first = arguments.first or random.SystemRandom().getrandbits(SEED_BITS)
    if arguments.plant == ALL_PLANTS:
        return find_all(arguments)
    print(f"seeds {first} to {first + arguments.seeds - 1}", flush=True)
    return run_many(first, arguments)


def run_many(first: int, arguments: argparse.Namespace) -> int:
    started = time.monotonic()
    failed: list[Outcome] = []
    done = 0
    cpu_s = virtual_s = 0.0
    transcripts: dict[int, str] = {}
    times = 2 if arguments.twice else 1
    for outcome in outcomes((seed for seed in range(first, first + arguments.seeds) for _ in range(times)), arguments):
        done += 1
        if transcripts.setdefault(outcome.seed, outcome.digest) != outcome.digest:
            outcome = replace(outcome, violation="determinism: one seed has two transcripts")
        if done % TOLD_EVERY == 0:
            print(f"{done} seeds, {len(failed)} failed", flush=True)
        cpu_s += outcome.cpu_s
        virtual_s += outcome.virtual_s
        if outcome.violation:
            failed.append(outcome)
            if not arguments.keep_going:
                report(outcome, arguments)
                break
            names = ",".join(features_of(outcome.seed, arguments))
            print(f"{outcome.seed} with {names}: {outcome.violation.strip().splitlines()[0][:300]}", flush=True)
    passed = transcripts.keys() - {outcome.seed for outcome in failed}
    print(combinations.coverage([features_of(seed, arguments) for seed in sorted(passed)]))
    elapsed_s = time.monotonic() - started
    print(
        f"{done} seeds, {len(failed)} failed, {elapsed_s:.1f} s: {done / elapsed_s:.2f} seeds/s, "
        f"{done / (cpu_s or elapsed_s):.2f} a second of processor time; {virtual_s / done:.0f} virtual s a seed"
    )
    return 1 if failed else 0


def with_plant(arguments: argparse.Namespace, plant: str) -> argparse.Namespace:
    """Returns the options for a planted bug. Those that were not given are the ones that last found the bug."""
    finder = finders.load().get(plant, finders.Finder())
    return argparse.Namespace(
        **vars(arguments)
        | {
            "plant": plant,
            "features": arguments.features or finder.features,
            "calls": arguments.calls or (0 if arguments.features else finder.calls),
            "first": arguments.first or finder.seed,
        }
    )


def find_all(arguments: argparse.Namespace) -> int:
    """Plants one bug after the other, and says how many seeds it took to find each. A crash finds nothing."""
    missed = 0
    for plant in (name for name in arguments.plants if arguments.only in name):
        chosen = with_plant(arguments, plant)
        first = chosen.first or 1
        runs = chain(outcomes([first], chosen), outcomes(range(first + 1, first + chosen.seeds), chosen))
        tried, found = next(((tried, one) for tried, one in enumerate(runs, 1) if one.violation), (0, None))
        del runs  # This ends the seeds that still run.
        if found is None:
            missed += 1
            print(f"{plant}: not found in {chosen.seeds} seeds", flush=True)
        elif found.violation.startswith("crash:") or any(error in found.violation for error in STALE_PLANT):
            missed += 1
            report(found, chosen)
        else:
            print(f"{plant}: {tried} seeds, {found.seed}: {found.violation.splitlines()[0][:160]}", flush=True)
            if arguments.record:
                rule = found.violation.partition(":")[0]
                finders.store(plant, finders.Finder(features_of(found.seed, chosen), chosen.calls, found.seed, rule))
    return 1 if missed else 0


def report(outcome: Outcome, arguments: argparse.Namespace) -> None:
    names = ",".join(features_of(outcome.seed, arguments))
    if outcome.tail and not arguments.brief:
        print(outcome.tail)
    print(
        f"seed {outcome.seed}: {outcome.violation or 'no violation'}\ntranscript {outcome.digest}, "
        f"{outcome.virtual_s:.1f} virtual s, {outcome.cpu_s:.2f} s of processor time, {outcome.turns} callbacks, "
        f"with {names}: {outcome.facts}"
    )
    if outcome.violation:
        plant = f" PLANT={arguments.plant!r}" if arguments.plant else ""
        calls = f" CALLS={arguments.calls}" if arguments.calls else ""
        shares = "".join(f" {name}={os.environ[name]}" for name in ("CUTS", "STRICT") if os.environ.get(name))
        print(f"again: make sim SEED={outcome.seed}{plant} WITH={names}{calls}{shares}")


if __name__ == "__main__":
    sys.exit(main())
