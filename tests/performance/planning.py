"""Plans a rebalance after 80 bookies with unequal disks have grown to 100, as a server does.

For each number of segments, it prints the CPU time and the peak memory of the planning process, and how late the
server's event loop woke up meanwhile. The records are generated, so the time to list them is not included.
"""

import argparse
import asyncio
import random
import resource
import sys
import time
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from magnetar.metadata.listing import PAGE_KEYS
from magnetar.metadata.model.codec import encode_ledger
from magnetar.repair.rebalance.computing import compute
from magnetar.repair.rebalance.planner import plan
from magnetar.repair.rebalance.snapshot import EncodedLedgers, LedgerSnapshot
from testing.snapshots import DISK, bookie, ledger, snapshot

RACKS = 5
TICK_S = 0.002


def generated(segments: int) -> LedgerSnapshot:
    rng, ledgers = random.Random(1), EncodedLedgers()
    bookies = [bookie(f"k{n}", rack=f"r{n % RACKS}", disk=rng.choice([8, 9]) * DISK) for n in range(100)]

    def record(number: int) -> bytes:
        members = [f"k{rng.randrange(rack, 80, RACKS)}" for rack in rng.sample(range(RACKS), 3)]
        return encode_ledger(ledger(number, members, length=rng.randint(1 << 20, 64 << 20), created_us=number))

    for first in range(1, segments, PAGE_KEYS):
        ledgers.extend([record(number) for number in range(first, first + PAGE_KEYS)])
    return replace(snapshot(bookies, []), ledgers=ledgers)


async def measure(segments: int) -> None:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    planning, late_ms = asyncio.create_task(compute(plan, generated(segments))), []
    while not planning.done():
        started = time.perf_counter()
        await asyncio.sleep(TICK_S)
        late_ms.append((time.perf_counter() - started - TICK_S) * 1e3)
    found, used = planning.result(), resource.getrusage(resource.RUSAGE_CHILDREN)
    print(
        f"{segments:,} segments: {used.ru_utime - before.ru_utime:.1f} s, {used.ru_maxrss >> 10} MiB, "
        f"{len(found.moves):,} moves, skew {found.skew_before:.1%} -> {found.skew_after:.1%}; event loop late by "
        f"{sorted(late_ms)[len(late_ms) * 99 // 100]:.1f} ms (p99), {max(late_ms):.1f} ms (longest)"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("segments", type=int, nargs="*", default=[100_000, 1_000_000])
    for count in sorted(parser.parse_args().segments):
        asyncio.run(measure(count))
