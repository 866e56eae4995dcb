"""Compares the latency of publishing before and while automatic balancing fills a fourth bookie at its default rate.

Exits with 1 if balancing raises the 99th percentile by more than half.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import Cluster, until
from cluster.rebalancing import fill, join

from magnetar.client.sync import Client

RATIO_MAX = 1.5
PAUSE_S = 0.004


def p99_ms(client: Client, seconds: float) -> float:
    latencies = []
    with client.producer("measured") as producer:
        producer.send(b"warm-up")
        end = time.perf_counter() + seconds
        while (started := time.perf_counter()) < end:
            producer.send(bytes(1000))
            latencies.append(time.perf_counter() - started)
            time.sleep(PAUSE_S)
    return sorted(latencies)[len(latencies) * 99 // 100] * 1e3


def ratio(cluster: Cluster, seconds: float) -> float:
    with cluster.connect() as client:
        rebalance = client.admin.rebalance
        fill(client, "filled", int(2 * (seconds + 2) * rebalance.auto(enabled=False).throttle))
        join(cluster, "bookie3")
        usual = p99_ms(client, seconds)
        rebalance.auto(enabled=True, delay=0)
        until("a round starts", rebalance.list)
        balancing, operation = p99_ms(client, seconds), rebalance.status()
    assert operation.ended is None, "the round ended before the measurement"
    print(f"p99 {usual:.1f} ms, and {balancing:.1f} ms while balancing at {operation.rate / 1e6:.1f} MB/s")
    return balancing / usual


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="The duration of each measurement.")
    seconds = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder), settings={"broker": {"segment_bytes": 8 << 20}})
        try:
            cluster.start()
            return int(ratio(cluster, seconds) > RATIO_MAX)
        finally:
            cluster.close()


if __name__ == "__main__":
    sys.exit(main())
