"""Runs the placement of segments for a simulated month: `placement_month.py [DAYS [BROKERS...]]`.

100 bookies in three racks have disks of 1, 2 and 4 parts, which end up about half full. Traffic has a daily peak of
three times its low, grows by half in a month, and is kept for seven days. One shard has a tenth of it. The brokers'
decisions are the real ones, and the disks are those of `testing/placement_model.py`.
"""

import math
import random
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from magnetar.repair.balancing.rounds import ROTATION_US, SKEW_START
from magnetar.repair.rebalance.planner import TOLERANCE
from testing.placement_model import DAY, HOUR, Bookie, Model

SETTLED_DAYS = 4
BROKER_BYTES_PER_S = 5e6


def model_of(brokers, bookies, seed, *, is_random=False):
    rng = random.Random(seed)
    total = brokers * BROKER_BYTES_PER_S
    weights = [[rng.lognormvariate(0, 1) for _ in range(max(3, 120 // brokers))] for _ in range(brokers)]
    scale = 0.9 * total / sum(map(sum, weights))
    offered = [[weight * scale for weight in some] for some in weights]
    offered[0].append(min(0.1 * total, 30e6))
    part = total * 1.5 * 3 * 7 * DAY / 0.5 / bookies / (7 / 3)
    disks = [Bookie(f"bookie{n}", "abc"[n % 3], int(part * 2 ** (n // 3 % 3))) for n in range(bookies)]
    return Model(disks, offered, seed=seed, step_s=300 if brokers < 50 else 900, is_random=is_random)


def excesses(model):
    """Returns how many bytes each bookie holds above its even share, and that share. Each rack holds one copy."""
    stored, sizes = Counter(), Counter()
    for bookie in model.bookies.values():
        stored[bookie.rack] += bookie.stored_bytes
        sizes[bookie.rack] += bookie.size_bytes
    even = {name: stored[one.rack] * one.size_bytes / sizes[one.rack] for name, one in model.bookies.items()}
    return {name: (model.bookies[name].stored_bytes - share, share) for name, share in even.items()}


def balance(model):
    """Applies the thresholds of automatic balancing, and returns the bytes that it moves."""
    first_hour = (model.now - ROTATION_US / 1e6) / HOUR
    rotated = max(
        sum(size for hour, size in one.by_hour.items() if hour >= first_hour) for one in model.bookies.values()
    )
    found = excesses(model)
    if all(abs(excess) <= max(rotated, SKEW_START * share) for excess, share in found.values()):
        return 0.0
    moved = 0.0
    for name, (excess, share) in found.items():
        if abs(excess) > TOLERANCE * share:
            model.bookies[name].store(-excess, int(model.now // HOUR) - 84)
            moved += max(0.0, excess)
    return moved


def month(brokers, days=30, bookies=100, seed=0, *, is_random=False):
    model = model_of(brokers, bookies, seed, is_random=is_random)
    worst, moved, in_use = 0.0, 0.0, []
    for hour in range(days * 24):
        model.factor = (1 + 0.5 * math.sin(hour / 24 * 2 * math.pi)) * (1 + 0.5 * hour / 720)
        model.run(HOUR)
        moved += balance(model)
        in_use += [len(broker.bookies_in_use()) for broker in model.brokers]
        if hour >= SETTLED_DAYS * 24:
            worst = max(worst, *(abs(excess) / share for excess, share in excesses(model).values()))
    return {
        "deviation": worst,
        "moved": moved / model.written_bytes,
        "segments": model.segments,
        "in_use": sum(in_use) / len(in_use),
    }


def main():
    days = int(sys.argv[1]) if sys.argv[1:] else 30
    print("brokers  placement  largest deviation  moved by balancing  segments  bookies per broker")
    for brokers in map(int, sys.argv[2:] or (3, 10, 100)):
        for name, is_random in (("current", False), ("random", True)):
            found = month(brokers, days, is_random=is_random)
            print(
                f"{brokers:7}  {name:9}  {found['deviation']:17.1%}  {found['moved']:18.1%}  {found['segments']:8.0f}  "
                f"{found['in_use']:18.1f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
