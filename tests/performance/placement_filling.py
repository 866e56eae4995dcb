"""Fills simulated disks, with many ratios of shards, segments and disk size: `placement_filling.py [SEEDS]`.

The brokers' decisions are the real ones, and the even shares are those of the real planner. The brokers decide at the
same moment, on reports that are up to three seconds old. Nothing is deleted or rebalanced, and a run ends when the even
share of a disk is FULL.
"""

import random
import sys
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from magnetar.ledger.ensembles.current import MoveReason
from magnetar.ledger.placement.ensemble import choose_ensemble
from magnetar.metadata.model.records import Fragment, LedgerPurpose, LedgerRecord, LedgerState
from magnetar.repair.rebalance.planner import plan
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from testing.placement_model import THREE_COPIES, Bookie, Model

FULL = 0.85
DISK_BYTES = 200 << 20
BURST_S, BURST_EVERY_S, BURST_FACTOR = 15, 60, 5


@dataclass(frozen=True)
class Cluster:
    """`racks`, `hosts` and the relative `sizes` are repeated over the bookies.

    `fill_s` is the time in which the usual traffic would fill the three smallest disks, and `segments` says how many
    full segments fit on the smallest one.
    """

    bookies: int
    shards: int
    brokers: int = 1
    racks: str = ""
    hosts: str = ""
    sizes: tuple = (1,)
    fill_s: float = 100
    segments: float = 10
    bursts: bool = False


class LateModel(Model):
    """A bookie's registration is a second old, and its rate is the average of the two seconds before that."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._past = deque(maxlen=3)

    def _reports(self):
        self._past.append(super()._reports())
        (_, older), (registered, loads) = self._past[0], self._past[len(self._past) // 2]
        return registered, {
            name: [
                one._replace(bytes_per_s=(one.bytes_per_s + older.get(name, pair)[0].bytes_per_s) // 2) for one in pair
            ]
            for name, pair in {**self._past[-1][1], **loads}.items()
        }


def model_of(cluster, seed=0):
    rng = random.Random(seed)

    def nth(values, number):
        return values[number % len(values)] if values else ""

    bookies = [
        Bookie(f"bookie{n}", nth(cluster.racks, n), DISK_BYTES * nth(cluster.sizes, n), host=nth(cluster.hosts, n))
        for n in range(cluster.bookies)
    ]
    weights = [rng.lognormvariate(0, 1) for _ in range(cluster.shards)]
    rates = [weight / sum(weights) * DISK_BYTES / cluster.fill_s for weight in weights]
    offered = [rates[broker :: cluster.brokers] for broker in range(cluster.brokers)]
    return LateModel(bookies, offered, seed=seed, segment_bytes=int(DISK_BYTES / cluster.segments))


def even_parts(bookies):
    """Returns the part of all copies that a plan gives to each bookie."""
    empty = {one.name: replace(one, stored_bytes=0).registration() for one in bookies}
    members = choose_ensemble(THREE_COPIES.quorum, list(empty.values()), 1, random.Random(0))
    ledger = LedgerRecord(
        ledger_id=1, shard_id=1, purpose=LedgerPurpose.DATA, state=LedgerState.CLOSED, epoch=1, token=b"",
        write_quorum=3, ack_quorum=2, fragments=(Fragment(0, members),), created_us=0, last_entry=0, length=1 << 20,
    )  # fmt: skip
    found = plan(LedgerSnapshot(1, empty, dict.fromkeys(empty, 1), [ledger], {}))
    return {share.bookie_id: share.even / (3 << 20) for share in found.shares}


def fill(model, *, bursts=False):
    """Runs the model until the disks are FULL, and returns these figures:

    - lead: By how much of its size a disk was above its even share at most, once any disk was half full.
    - fullest: The used fraction of the fullest disk at the end.
    - moves: How often an average shard's segment was ended early.
    - peak: The most that a bookie received in a second, as a multiple of its even part, once any disk was half full.
    """
    bookies = list(model.bookies.values())
    parts, lead, peak, even = even_parts(bookies), 0.0, 0.0, 0.0
    while even < FULL:
        model.factor = BURST_FACTOR if bursts and model.now % BURST_EVERY_S < BURST_S else 1
        model.step()
        stored = sum(one.stored_bytes for one in bookies)
        even = max(parts[one.name] * stored / one.size_bytes for one in bookies)
        if (fullest := max(one.stored_bytes / one.size_bytes for one in bookies)) > 0.5:
            lead = max(lead, *((one.stored_bytes - parts[one.name] * stored) / one.size_bytes for one in bookies))
            peak = max(peak, *(one.rate / (3 * model.rate * parts[one.name]) for one in bookies))
    moves = model.moves[MoveReason.FILLING] / len(model.shards)
    return {"lead": lead, "fullest": fullest, "moves": moves, "peak": peak}


QUICK = {
    "four bookies": Cluster(4, 64, fill_s=50, segments=50),
    "one shard": Cluster(4, 1, segments=0.5),
    "three racks": Cluster(6, 40, racks="abc"),
    "bursts": Cluster(6, 40, fill_s=250, bursts=True),
    "unequal disks": Cluster(7, 30, sizes=(1, 2, 4), fill_s=50),
    "unequal racks": Cluster(7, 30, racks="abbcccc"),
    "two racks": Cluster(5, 30, racks="ab"),
    "unequal hosts": Cluster(6, 30, hosts="xyyzzz"),
    "five brokers": Cluster(6, 30, brokers=5),
}
LONG = {
    "one shard, 30 bookies": Cluster(30, 1, segments=0.5),
    "three shards, unequal disks": Cluster(12, 3, sizes=(1, 2, 4, 1), racks="abc", segments=1),
    "small segments": Cluster(12, 20, segments=500),
    "800 shards": Cluster(6, 800, racks="abc", fill_s=300, segments=800),
    "2,000 shards, 4 bookies": Cluster(4, 2000, fill_s=200, segments=800),
    "2,000 shards, 30 bookies": Cluster(30, 2000, racks="abc"),
    "30 unequal bookies, bursts": Cluster(30, 200, racks="abcde", sizes=(1, 2, 4), fill_s=150, bursts=True),
    "20 brokers, a shard each": Cluster(12, 20, brokers=20, segments=1),
    "20 brokers, 4 bookies": Cluster(4, 200, brokers=20),
    "20 brokers, 30 bookies": Cluster(30, 400, brokers=20, racks="abc", fill_s=40),
    "20 brokers, unequal, bursts": Cluster(13, 200, brokers=20, racks="abbcc", sizes=(1, 2), fill_s=150, bursts=True),
}


def main():
    print(f"{'cluster':30}  largest lead  fullest disk  moves per shard  peak rate")
    for name, cluster in (QUICK | LONG).items():
        seeds = range(int(sys.argv[1]) if sys.argv[1:] else 1)
        runs = [fill(model_of(cluster, seed), bursts=cluster.bursts) for seed in seeds]
        lead, fullest, moves, peak = (max(run[figure] for run in runs) for figure in runs[0])
        print(f"{name:30}  {lead:12.1%}  {fullest:12.1%}  {moves:15.1f}  {peak:9.1f}", flush=True)


if __name__ == "__main__":
    main()
