"""Runs the queries of `backlog.py` in this checkout and in another one, in alternating turns.

Each checkout has its own process and server, and uses its own `backlog.py`. The speed of a virtual machine changes
within seconds, so only adjacent turns are compared.
"""

import asyncio
import gc
import itertools
import os
import runpy
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from types import SimpleNamespace

BENCHMARK = "tests/performance/backlog.py"


def compare(other: Path, queries: Sequence[str], rows: int, seconds: float) -> None:
    """Prints the median rates and ratios. A new round starts only if it is likely to end within `seconds`."""
    deadline = time.monotonic() + seconds
    with _worker(Path(__file__).resolve().parents[2], rows) as ours, _worker(other.resolve(), rows) as theirs:
        rates = {(worker, query): list[float]() for worker in (ours, theirs) for query in queries}
        order, round_s = [ours, theirs], 0.0
        for worker in order:
            _response(worker)
        while not round_s or time.monotonic() + round_s < deadline:
            began = time.monotonic()
            for query in queries:
                for worker in order:
                    print(query, file=worker.stdin, flush=True)
                    rates[worker, query].append(float(_response(worker)))
            order, round_s = order[::-1], time.monotonic() - began
    print("| flights | rows/s | rows/s of the other checkout | ratio | each turn |\n|---|---|---|---|---|")
    for query in queries:
        new, old = rates[ours, query], rates[theirs, query]
        ratios = [one / base for one, base in zip(new, old, strict=True)]
        turns = " ".join(f"{ratio:.2f}" for ratio in ratios)
        print(f"| {query} | {median(new):,.0f} | {median(old):,.0f} | {median(ratios):.2f} | {turns} |")


def _worker(checkout: Path, rows: int) -> subprocess.Popen[str]:
    sources = os.pathsep.join(str(one.parent) for one in checkout.glob("*/magnetar"))
    command = [sys.executable, __file__, str(checkout), str(rows)]
    environment = os.environ | {"PYTHONPATH": sources}
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)


def _response(worker: subprocess.Popen[str]) -> str:
    assert worker.stdout is not None
    return worker.stdout.readline() or sys.exit("a checkout's benchmark failed")


async def _serve(checkout: Path, rows: int) -> None:
    """Publishes the flights, then measures each query that standard input names and prints its rows per CPU second."""
    backlog = SimpleNamespace(**runpy.run_path(str(checkout / BENCHMARK)))
    assert Path(sys.modules["magnetar.pipelines"].__path__[0]).is_relative_to(checkout)
    gc.set_threshold(*backlog.GC_THRESHOLDS)
    numbers = itertools.count()
    with backlog.standalone() as address, backlog.files(rows, backlog.year()) as connection:
        async with backlog.connect(address, timeout=backlog.TIMEOUT_S) as client:
            for topic in ("weather", "flights"):
                await backlog.publish(client, topic, *backlog.messages(connection, topic))
            print("ready", flush=True)
            while query := (await asyncio.to_thread(sys.stdin.readline)).strip():
                pipeline = backlog.pipeline_of(f"backlog-{next(numbers)}", *backlog.QUERIES[query])
                gc.collect()
                seconds, count, _ = await backlog.measured(client, pipeline)
                print(count / seconds, flush=True)


if __name__ == "__main__":
    asyncio.run(_serve(Path(sys.argv[1]), int(sys.argv[2])))
