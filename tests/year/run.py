"""Simulates a year of daily deployments and short-lived clients, and reports whatever keeps growing.

    PYTHONHASHSEED=0 PYTHONPATH=tests python -m year.run [--cycles 52] [--keep-shards]

Every day, a broker is replaced by one with a new name, and one kind of client visits (`visitors.py`). A *cycle* has one
visit of each kind and a restart of a bookie, and every other cycle has a crash of a broker. A cycle ends
with a census (`census.py`).

The run does not cover tiered storage, geo-replication, compaction, schemas, the gateway's listeners or RocksDB's files.
"""

from simulation import shortcuts

shortcuts.take()

import argparse  # noqa: E402
import asyncio  # noqa: E402
import gc  # noqa: E402
import logging  # noqa: E402
import sys  # noqa: E402
import time  # noqa: E402
import traceback  # noqa: E402
from collections import Counter  # noqa: E402
from functools import partial  # noqa: E402
from typing import Any, NoReturn  # noqa: E402

import structlog  # noqa: E402
from simulation.world import Shape  # noqa: E402
from year import census, growth, limits  # noqa: E402
from year.cluster import SURVIVORS, AgingCluster, leave  # noqa: E402
from year.visitors import DAY_S, Visitors  # noqa: E402

from magnetar.broker.topics import unused_names  # noqa: E402
from magnetar.shard.producers import dedup  # noqa: E402

SHAPE = Shape(
    bookies=3, lease_s=3.0, segment_s=3600.0, cursor_ledger_bytes=1 << 10, has_copies=True, has_probes=True, merges=True
)
SETTLE_S = 1.0


async def live(cluster: AgingCluster, options: argparse.Namespace) -> list[Counter[str]]:
    world, visitors, samples = cluster.world, Visitors(cluster), []
    await world.start()
    await cluster.call(visitors.prepare)
    for cycle in range(options.cycles):
        for day, visit in enumerate(visitors.all):
            if day % options.deploy_every == 0:
                crashes = day == 0 and cycle % 2 == 1
                await cluster.replace_broker(world.brokers()[-1], crashes=crashes, overlaps=not options.keep_shards)
            if day == 1:
                await cluster.restart(f"bookie{1 + cycle % 2}")
            await cluster.call(partial(visit, name=f"guest{cycle:03}{day}"))
            await asyncio.sleep(SETTLE_S)
            cluster.skip(options.day_s)
            await asyncio.sleep(SETTLE_S)
        sample = census.stored(world) + census.in_modules()
        for name in SURVIVORS:
            sample += census.remembered(cluster.loop, world.hosts[name].process, world.hosts[name].running)
        samples.append(sample + census.remembered(cluster.loop, visitors.gateway_process, visitors.gateway))
        if options.verbose:
            print(f"cycle {cycle}: {len(samples[-1])} series, {time.process_time():.1f} s of CPU time", flush=True)
    return samples


def plant_leaks() -> None:
    """Keeps producer names for ever, in the metadata and in memory."""
    unused_names.UNUSED_US = dedup.NAMED_IDLE_US = 1 << 62


def main(options: argparse.Namespace) -> int:
    limits.shorten()
    cluster = AgingCluster(options.seed, SHAPE)
    if options.keep_shards:
        cluster.world.broker_settings |= {"balance": False, "rest_after_s": 1e9}
    if options.plant:
        plant_leaks()

    def log(_logger: Any, _level: str, event: dict[str, Any]) -> NoReturn:
        cluster.errors.append(f"{event} {traceback.format_exc() if sys.exception() else ''}")
        raise structlog.DropEvent

    logging.disable(logging.WARNING)
    structlog.configure(processors=[log], wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    samples = cluster.loop.run(live(cluster, options))
    grown = {name: values for name, values in growth.growing(samples).items() if not limits.allows(name, values[-1])}
    for series, values in grown.items():
        print(f"grows: {series}: {values[:: max(1, len(values) // 12)]}")
    for series in sorted(samples[-1]) if options.show else ():
        if options.show in series:
            print(series, [sample[series] for sample in samples])
    for error in cluster.errors[:5]:
        print(f"error: {error}")
    print(f"{len(samples[-1])} series, {len(grown)} growing, {len(cluster.errors)} errors")
    return 1 if grown or cluster.errors else 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cycles", type=int, default=52)
    parser.add_argument("--day-s", type=float, default=DAY_S, help="longer days reach all limits in fewer cycles")
    parser.add_argument("--deploy-every", type=int, default=1, metavar="DAYS")
    parser.add_argument("--keep-shards", action="store_true", help="shards stay open at the surviving broker")
    parser.add_argument("--plant", action="store_true", help="adds leaks, which the run must report")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--show", metavar="TEXT", help="prints the series whose names contain the text")
    parser.add_argument("--verbose", action="store_true")
    gc.disable()
    gc.collect = lambda: 0  # A collection would run the `finally` blocks of killed processes.
    try:
        leave(main(parser.parse_args()))
    except Exception:
        traceback.print_exc()
        leave(2)
