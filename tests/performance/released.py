"""This checkout beside the latest release: the loads of `magnetar bench`, in turns of half a second.

    python tests/performance/released.py [--only WORDS] [--turns 24] [--runs 4] [--data-dir DIR] [--against CHECKOUT]

Each version has a cluster and a client of its own, and both clusters run all the time. The speed of a virtual machine
can change by half within seconds, so only turns that follow each other are compared: a figure is the median of their
ratios, with the lowest and highest quartile. Processor time counts all processes, the client's too.

A second table has what needs a run of its own, such as a fault: the median of each version, and its extremes.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import psutil

TESTS = Path(__file__).resolve().parents[1]
FLIGHTS = TESTS / "data" / "flights-2013-01.csv.gz"
TIME_SLICE_S = 0.5
AS_CLIENT = "--as-client"

LOADS = {
    "publish 1 KiB": "publish --size 1024",
    "publish 100 B, send_many": "publish --size 100 --in-flight 32",
    "publish flights with keys, lz4": f"publish --file {FLIGHTS} --key-column tailnum --compression lz4 --in-flight 32",
    "publish 100 B, send_nowait": "publish --mode nowait --size 100",
    "publish unbatched, 512 under way": "publish --mode single --batch 1 --in-flight 512",
    "publish batches of ten to 1,000 topics": "publish --size 100 --batch 10 --topics 1000 --in-flight 512",
    "publish from 1,000 producers": "publish --size 100 --mode single --topics 1000 --in-flight 1000",
    "publish to 100 topics": "publish --size 1024 --batch 10 --topics 100 --in-flight 256",
    "publish to 10,000 topics": "publish --size 1024 --batch 10 --topics 10000 --in-flight 256",
    "publish on top of 1 GB": "publish --size 1024 --backlog 1000000000",
    "publish to two brokers": "publish --local 3,2 --size 1024 --batch 100 --topics 16 --in-flight 256",
    "publish 1 KiB at 10,000 /s": "publish --size 1024 --rate 10000 --batch 250",
    "publish from 1,000 producers at 3,000 /s": "publish --size 100 --mode single --topics 1000 --rate 3000",
    "publish one at a time": "latency --size 1024",
    "consume 100 B in batches": "consume --size 100 --form batches",
    "consume 100 B as messages": "consume --size 100 --form messages",
    "consume 1 KiB, 10 subscriptions": "consume --size 1024 --subscriptions 10",
    "catch up from disk": "catch-up --bytes 300000000",
    "queue, 1 consumer": "queue --size 100 --consumers 1",
    "queue, 8 consumers": "queue --size 100 --consumers 8",
}

RUNS = {
    "a broker is killed": ("failover --local 3,2 --seconds 8", ["pause_s"]),
    "a bookie stops": ("failover --local 3,1 --fault bookie --seconds 8", ["p999_ratio"]),
    "catch up beside a tail": ("catch-up --bytes 400000000 --tail-rate 10 --seconds 5", ["mb_per_s", "tail_p99_ratio"]),
    "costs of 1 KiB": ("publish --size 1024 --seconds 15", ["bytes_written_per_byte", "brokers_rss_growth_mb"]),
    "costs of 100 B": ("publish --size 100 --in-flight 32 --seconds 3", ["frames_per_message"]),
}
"""A load, and which of its results to compare."""

FIGURES = {"rate": "messages/s", "cpu": "processor time", "p50": "p50", "p99": "p99", "memory": "memory of servers"}

TimeSlice = dict[str, float]


def as_client(arguments: list[str]) -> None:
    """`magnetar bench` of the version on Python's path. It runs its load once for each line of its standard input."""
    from magnetar.cli import main as command
    from magnetar.cli.bench import measuring

    async def take_turns(_client: Any, target: Any, run: Any, seconds: float) -> None:
        processes = [psutil.Process(), *(psutil.Process(member.process.pid) for member in target.members)]
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            before_s = cpu_s(processes)
            tally = await run(seconds)
            turn = {"rate": tally.messages / tally.elapsed_s, "cpu": (cpu_s(processes) - before_s) / tally.messages}
            turn["memory"] = sum(server.memory_info().rss for server in processes[1:])
            print(json.dumps({**turn, **tally.latencies.figures_ms()}), flush=True)
        # An orderly end would close and delete every topic, which takes a release minutes if there are thousands.
        for member in target.members:
            member.process.kill()
            member.process.wait()
        os._exit(0)

    measuring.probe = lambda _folder: asyncio.sleep(0)  # The limits of the machine are not reported here.
    measuring._run_once = take_turns
    sys.argv = ["magnetar", "bench", *arguments]
    command.main()


def cpu_s(processes: list[psutil.Process]) -> float:
    return sum(times.user + times.system for times in (process.cpu_times() for process in processes))


@contextmanager
def started(load: str, variables: Mapping[str, str], data_dir: Path) -> Iterator[subprocess.Popen[str]]:
    """A client with its cluster, warmed up. It stops the cluster when its standard input ends."""
    options = [*load.split(), "--seconds", str(TIME_SLICE_S), "--timeout", "60"]
    with tempfile.TemporaryDirectory(dir=data_dir) as folder, subprocess.Popen(
        [sys.executable, __file__, AS_CLIENT, *options, "--data-dir", folder],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={**os.environ, **variables},
    ) as client:  # fmt: skip
        next_line(client)
        yield client


def next_line(client: subprocess.Popen[str]) -> str:
    return client.stdout.readline() or sys.exit(f"a load failed: exit_code=`{client.wait()}`")


def turn_of(client: subprocess.Popen[str]) -> TimeSlice:
    print(file=client.stdin, flush=True)
    return json.loads(next_line(client))


def compared(load: str, other: Mapping[str, str], turns: int, data_dir: Path) -> list[tuple[TimeSlice, TimeSlice]]:
    """Pairs of turns: of this checkout, and of the other version. Each version goes first in half of them."""
    with ExitStack() as stack:
        clients = [stack.enter_context(started(load, variables, data_dir)) for variables in ({}, other)]
        pairs = []
        for number in range(turns):
            order = -1 if number % 2 else 1
            ours, theirs = [turn_of(client) for client in clients[::order]][::order]
            pairs.append((ours, theirs))
        return pairs


def ratio(pairs: list[tuple[TimeSlice, TimeSlice]], figure: str) -> str:
    if not all(ours.get(figure) and theirs.get(figure) for ours, theirs in pairs):
        return "-"
    low, middle, high = quantiles([ours[figure] / theirs[figure] for ours, theirs in pairs])
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


def run_of(load: str, variables: Mapping[str, str], data_dir: Path) -> TimeSlice:
    """The results of `magnetar bench`, with a new cluster."""
    options = [*load.split(), "--warm-up", "1", "--timeout", "60", "--data-dir", str(data_dir), "--output", "json"]
    command = [sys.executable, "-P", "-m", "magnetar.cli.main", "bench", *options]
    ran = subprocess.run(command, capture_output=True, text=True, env={**os.environ, **variables})
    if ran.returncode:
        sys.exit(f"a load failed: {ran.stderr.strip()}")
    result = json.loads(ran.stdout)
    brokers = [process for process in result["processes"] if process["role"].startswith("broker")]
    return {**result, "brokers_rss_growth_mb": sum(broker["rss_growth_mb"] or 0 for broker in brokers)}


def spread(runs: Iterable[TimeSlice], figure: str) -> str:
    found = [run[figure] for run in runs]
    return "-" if None in found else f"{median(found):.3g} ({min(found):.3g} to {max(found):.3g})"


def print_turns(names: list[str], other: Mapping[str, str], turns: int, data_dir: Path) -> None:
    print("| load | messages/s | " + "".join(f"{name} by the other's | " for name in FIGURES.values()).rstrip())
    print("|---|---|" + "---|" * len(FIGURES))
    for name in names:
        pairs = compared(LOADS[name], other, turns, data_dir)
        ratios = " | ".join(ratio(pairs, figure) for figure in FIGURES)
        print(f"| {name} | {median(ours['rate'] for ours, _ in pairs):,.0f} | {ratios} |", flush=True)
    print()


def print_runs(names: list[str], other: Mapping[str, str], runs: int, data_dir: Path) -> None:
    print("| load | result | this checkout | the other |\n|---|---|---|---|")
    for name in names:
        load, figures = RUNS[name]
        pairs = []
        for number in range(runs):
            order = -1 if number % 2 else 1
            pairs.append([run_of(load, variables, data_dir) for variables in ({}, other)[::order]][::order])
        for figure in figures:
            spreads = " | ".join(spread(version, figure) for version in zip(*pairs, strict=True))
            print(f"| {name} | `{figure}` | {spreads} |", flush=True)


def main() -> None:
    sys.path.insert(0, str(TESTS))
    from testing.released_version import SOURCES, unpack_released

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="loads whose name has this text")
    parser.add_argument("--skip", nargs="+", default=[], help="leave out the loads whose name has one of these texts")
    parser.add_argument("--turns", type=int, default=24, help="of each version, at least 2")
    parser.add_argument("--runs", type=int, default=4, help="of each version, for the second table")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    parser.add_argument("--against", type=Path, help="another checkout, instead of the latest release")
    asked = parser.parse_args()
    names = [name for name in (*LOADS, *RUNS) if asked.only in name and not any(text in name for text in asked.skip)]
    in_turns, in_runs = ([name for name in names if name in table] for table in (LOADS, RUNS))
    if not in_turns and not in_runs:
        parser.error(f"no load has {asked.only!r} in its name; there are: " + "; ".join([*LOADS, *RUNS]))
    if asked.turns < 2 or asked.runs < 1:
        parser.error("--turns must be at least 2, and --runs at least 1")
    if asked.against and not all((asked.against / source / "magnetar").is_dir() for source in SOURCES):
        # Python would import the installed version instead, and this checkout would be compared with itself.
        parser.error(f"--against must name the top folder of a checkout of Magnetar: folder=`{asked.against}`")
    with tempfile.TemporaryDirectory(prefix="magnetar-released-", dir=asked.data_dir) as name:
        folder = Path(name).resolve()
        checkout = asked.against.resolve() if asked.against else folder / "sources"
        if asked.against is None:
            unpack_released(checkout, *SOURCES)
        other = {"PYTHONPATH": os.pathsep.join(str(checkout / source) for source in SOURCES)}
        if in_turns:
            print_turns(in_turns, other, asked.turns, folder)
        if in_runs:
            print_runs(in_runs, other, asked.runs, folder)


if __name__ == "__main__":
    if sys.argv[1:2] == [AS_CLIENT]:
        as_client(sys.argv[2:])
    else:
        main()
