"""Compares relayed with direct publishing, with TLS and tokens. Needs root, and Debian's iproute2 and haproxy.

The client is given a broker that does not own the topic. In the relayed runs, its packets to the owner are dropped.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import deque
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from cluster.balanced import OUTSIDE, BalancedCluster, balanced_cluster

from magnetar.client import connect

EXTRA_S_GOAL, RATIO_GOAL = 1.0, 0.7
MESSAGES_PER_SEND, SENDS_IN_FLIGHT, MESSAGE_BYTES = 500, 8, 1024


async def publish(server: str, seconds: float) -> dict[str, float]:
    payloads = [os.urandom(MESSAGE_BYTES) for _ in range(MESSAGES_PER_SEND)]
    began = time.monotonic()
    async with connect(server) as client, client.producer("t") as producer:
        await producer.send(b"first")
        connected, messages, sending = time.monotonic(), 0, deque()
        while time.monotonic() < connected + seconds:
            sending.append(asyncio.ensure_future(producer.send_many(payloads)))
            messages += len(payloads)
            if len(sending) == SENDS_IN_FLIGHT:
                await sending.popleft()
        await asyncio.gather(*sending)
        return {"first_s": connected - began, "per_s": messages / (time.monotonic() - connected), "messages": messages}


def cpu_s(cluster: BalancedCluster) -> float:
    """Returns the CPU time of the servers and of the clients that have ended."""
    stats = [Path(f"/proc/{one.pid}/stat").read_text().rpartition(")")[2].split() for one in cluster.processes.values()]
    return sum(int(one[11]) + int(one[12]) for one in stats) / os.sysconf("SC_CLK_TCK") + sum(os.times()[2:4])


def measure(cluster: BalancedCluster, owner: str, seconds: float, *, is_relayed: bool) -> dict[str, float]:
    [entry] = set(cluster.brokers) - {owner}
    command = [sys.executable, __file__, "--publish-to", cluster.tls_address(entry), "--seconds", str(seconds)]
    before_s, before_bytes = cpu_s(cluster), cluster.metric(entry, "magnetar_broker_relayed_bytes_total")
    with cluster.network.cut(OUTSIDE, [owner] if is_relayed else []):
        result = json.loads(subprocess.run([*cluster.outside, *command], stdout=subprocess.PIPE, check=True).stdout)
    relayed_bytes = cluster.metric(entry, "magnetar_broker_relayed_bytes_total") - before_bytes
    assert (relayed_bytes >= result["messages"] * MESSAGE_BYTES) == is_relayed
    print("relayed" if is_relayed else "direct", result, file=sys.stderr)
    return {**result, "cpu_us": (cpu_s(cluster) - before_s) / result["messages"] * 1e6}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--publish-to", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.publish_to:
        print(json.dumps(asyncio.run(publish(options.publish_to, options.seconds))))
        return 0
    with tempfile.TemporaryDirectory() as folder, balanced_cluster(Path(folder), brokers=2) as cluster:
        with cluster.connect() as client:
            client.admin.topics.create("t", partitions=1)
            with client.producer("t") as producer:
                producer.send(b"")
            owner = cluster.owner(client, "t")
        runs = [measure(cluster, owner, options.seconds, is_relayed=one) for one in [False, True] * options.rounds]
    direct, relayed = ({key: median(run[key] for run in runs[first::2]) for key in runs[0]} for first in (0, 1))
    for name, one in ("direct", direct), ("relayed", relayed):
        print(f"{name:8} first send {one['first_s']:.2f} s, {one['per_s']:,.0f} messages/s, {one['cpu_us']:.0f} us CPU")
    extra_s, ratio = relayed["first_s"] - direct["first_s"], relayed["per_s"] / direct["per_s"]
    print(f"the first send takes {extra_s:.2f} s longer (goal: under {EXTRA_S_GOAL})")
    print(f"the rate is {ratio:.2f} of the direct rate (goal: {RATIO_GOAL})")
    return 0 if extra_s < EXTRA_S_GOAL and ratio >= RATIO_GOAL else 1


if __name__ == "__main__":
    sys.exit(main())
