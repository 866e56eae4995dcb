"""How much processor time a pipeline that is behind takes for its rows, and for what.

    python tests/performance/backlog.py [--rows ROWS] [--against CHECKOUT] [--seconds 210]

`make bench-backlog`. The flights of 2013, 16 columns in JSON, are stored before the pipeline starts. It counts the
processor time of its process alone: so other work on the machine changes little. Python's `json.loads` of the same rows
is there to compare machines.
"""

import argparse
import asyncio
import gc
import json
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parent / "peers"))

from performance.backlog_turns import BENCHMARK, compare

from magnetar.cli.main import GC_THRESHOLDS
from magnetar.client import EARLIEST, Client, connect
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._sql import growing_columns, window_steps
from testing.flights import DAYS, files, messages, year
from testing.forked_standalone import standalone

SENT_AT_ONCE = 50_000
TIMEOUT_S = 60.0

QUERIES = {
    "joined with weather, by day": (DAYS.format(start="window_start"), "1 day"),
    "counted by airport and hour": (
        "SELECT window_start, origin, count(*) AS flights, sum(distance) AS distance FROM flights GROUP BY ALL",
        "1 hour",
    ),
    "one of 13 selected": ("SELECT origin, dest, flight, dep_delay FROM flights WHERE dep_delay > 60", None),
    "each selected": ("SELECT time_hour, flight, origin, dest, arr_delay - dep_delay AS lost FROM flights", None),
}

spent: Counter[str] = Counter()
"""Seconds of the threads in which steps work, by what they do."""


def counted(owner: Any, name: str, what: str) -> None:
    """Count the processor time of this function."""
    original: Callable[..., Any] = getattr(owner, name)

    def function(*arguments: Any, **options: Any) -> Any:
        began = time.thread_time()
        try:
            return original(*arguments, **options)
        finally:
            spent[what] += time.thread_time() - began

    setattr(owner, name, function)


def pipeline_of(name: str, query: str, every: str | None) -> Pipeline:
    pipeline = Pipeline(name)
    pipeline.stream("flights", time="time_hour", late="1 day")
    pipeline.table("weather")
    pipeline.sql(query, every=every, to=f"{name}-results")
    return pipeline


async def publish(client: Client, topic: str, payloads: list[bytes], keys: list[str]) -> None:
    async with client.producer(topic) as producer:
        # Else it deletes what the first pipeline has handled.
        await client.admin.subscriptions.create(topic, "keeps", start=EARLIEST)
        for at in range(0, len(payloads), SENT_AT_ONCE):
            await producer.send_many(payloads[at : at + SENT_AT_ONCE], keys[at : at + SENT_AT_ONCE])


async def measured(client: Client, pipeline: Pipeline) -> tuple[float, int, int]:
    """Seconds, rows and results from the first flight on: what a start takes is not counted."""
    run, start = PipelineRun(client, pipeline, wait=False), list[tuple[float, int]]()
    handle = StepsOfRun.handle

    def handle_from_first(steps: StepsOfRun, some: Any, at: int) -> Any:
        if not start and some[0].topic.endswith("flights"):
            start.append((time.process_time(), run.rows))
            spent.clear()
        return handle(steps, some, at)

    StepsOfRun.handle = handle_from_first  # type: ignore[method-assign]
    try:
        await run.run()
    finally:
        StepsOfRun.handle = handle  # type: ignore[method-assign]
    [(began, rows)] = start
    return time.process_time() - began, run.rows - rows, run.results


async def main(rows: int) -> None:
    gc.set_threshold(*GC_THRESHOLDS)
    counted(StepsOfRun, "handle", "steps")
    counted(StepsOfRun, "close_windows", "steps")
    for module in (growing_columns, window_steps):
        counted(module, "to_rows", "columns")
    with standalone() as address, files(rows, year()) as connection:
        async with connect(address, timeout=TIMEOUT_S) as client:
            flights = messages(connection, "flights")
            await publish(client, "weather", *messages(connection, "weather"))
            await publish(client, "flights", *flights)
            began = time.process_time()
            for payload in flights[0]:
                json.loads(payload)
            print(f"json.loads: {len(flights[0]) / (time.process_time() - began):,.0f} rows/s\n")
            print("| flights | rows/s | results | JSON to columns | queries | messages and commits |")
            print("|---|---|---|---|---|---|")
            for number, (what, query) in enumerate(QUERIES.items()):
                seconds, count, results = await measured(client, pipeline_of(f"backlog-{number}", *query))
                assert count == len(flights[0])
                shares = (spent["columns"], spent["steps"] - spent["columns"], seconds - spent["steps"])
                parts = " | ".join(f"{share / seconds:.0%}" for share in shares)
                print(f"| {what} | {count / seconds:,.0f} | {results:,} | {parts} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1 << 30, help="flights; there are 336,776")
    parser.add_argument("--against", type=Path, help="another checkout, to compare with in alternating turns")
    parser.add_argument("--seconds", type=float, default=210, help="the time limit of a comparison")
    asked = parser.parse_args()
    if asked.against is None:
        asyncio.run(main(asked.rows))
    elif (asked.against / BENCHMARK).is_file():
        compare(asked.against, list(QUERIES), asked.rows, asked.seconds)
    else:
        parser.error(f"--against must name the top folder of a checkout that has {BENCHMARK}")
