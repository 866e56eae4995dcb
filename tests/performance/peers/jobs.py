"""Measures what one job costs: a message that is published, delivered to a queue's worker, and acknowledged.

Each system keeps three fsynced copies and uses its Python client. The clusters run at the same time and take turns. A
second table shows each of Magnetar's processes, per job and per idle second. Run it with `make bench NAME=jobs`.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import fetching
import psutil
import servers

CLIENT = Path(__file__).with_name("job_client.py")
CLUSTERS = {"magnetar": partial(servers.magnetar, kafka=False), "nats": servers.nats, "pulsar": servers.pulsar}
WARM_UP_JOBS = {"magnetar": 2_000, "nats": 2_000, "pulsar": 40_000}
"""A JVM needs many calls before it compiles its hot code."""
TURN_S, TURNS, IDLE_S = 5, 3, 5


def usage(process: psutil.Process) -> tuple[float, int]:
    """Returns the CPU time of a process in seconds, and how often its threads have been woken."""
    threads = [psutil.Process(thread.id) for thread in process.threads()]
    cpu_ns = sum(int(Path(f"/proc/{thread.pid}/schedstat").read_text().split()[0]) for thread in threads)
    return cpu_ns / 1e9, sum(thread.num_ctx_switches().voluntary for thread in threads)


class Side:
    """A running cluster with its client."""

    def __init__(self, system: str, running: ExitStack, data_dir: str) -> None:
        others = set(psutil.Process().children(recursive=True))
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(dir=data_dir))).resolve()
        address = running.enter_context(CLUSTERS[system](folder, fsync=True))
        self.servers = sorted(set(psutil.Process().children(recursive=True)) - others, key=lambda one: one.pid)
        python = sys.executable if system == "magnetar" else fetching.python()
        self.client = running.enter_context(
            subprocess.Popen(
                [python, CLIENT, system, address], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        )
        self.send(WARM_UP_JOBS[system], 1000)

    def send(self, count: int, rate: int) -> dict[str, float]:
        print(count, rate, file=self.client.stdin, flush=True)
        return json.loads(self.client.stdout.readline())

    def turn(self, rate: int) -> dict[str, float]:
        count, before_s = rate * TURN_S, self._servers_cpu_s()
        result = self.send(count, rate)
        return {
            "CPU time of the servers, ms": 1e3 * (self._servers_cpu_s() - before_s) / count,
            "CPU time of the client, ms": 1e3 * result["cpu_s"] / count,
            "Median latency, ms": 1e3 * result["p50_s"],
            "99th percentile, ms": 1e3 * result["p99_s"],
        }

    def _servers_cpu_s(self) -> float:
        return sum(sum(process.cpu_times()[:2]) for process in self.servers)

    def print_processes(self, rate: int) -> None:
        processes = [*self.servers, psutil.Process(self.client.pid)]
        first = list(map(usage, processes))
        self.send(rate * TURN_S, rate)
        busy = list(map(usage, processes))
        time.sleep(IDLE_S)
        idle = list(map(usage, processes))
        print(
            "\n| Process | CPU time per job, ms | Wake-ups per job | Idle: CPU time, ms/s | Idle: wake-ups per second |"
        )
        print("|---|---|---|---|---|")
        for process, (cpu_s, woken), (busy_s, busy_woken), (idle_s, idle_woken) in zip(
            processes, first, busy, idle, strict=True
        ):
            role = next((word for word in process.cmdline() if word in ("metadata", "bookie", "broker")), "client")
            jobs = rate * TURN_S
            per_job = f"{1e3 * (busy_s - cpu_s) / jobs:.2f} | {(busy_woken - woken) / jobs:.1f}"
            per_second = f"{1e3 * (idle_s - busy_s) / IDLE_S:.1f} | {(idle_woken - busy_woken) / IDLE_S:.0f}"
            print(f"| {role} | {per_job} | {per_second} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", type=int, nargs="+", default=[50, 500], help="jobs per second")
    parser.add_argument("--peers", nargs="*", choices=["nats", "pulsar"], default=["nats", "pulsar"])
    parser.add_argument("--data-dir", default=".")
    options = parser.parse_args()
    systems = ["magnetar", *options.peers]
    with ExitStack() as running:
        sides = [Side(system, running, options.data_dir) for system in systems]
        for rate in options.rates:
            _warm_up, *turns = [[side.turn(rate) for side in sides] for _ in range(1 + TURNS)]
            print(f"\n| {rate} jobs per second | {' | '.join(systems)} |\n|---|{'---|' * len(systems)}")
            for figure in turns[0][0]:
                cells = [f"{median(turn[number][figure] for turn in turns):.2f}" for number in range(len(sides))]
                print(f"| {figure} | {' | '.join(cells)} |", flush=True)
        sides[0].print_processes(options.rates[0])


if __name__ == "__main__":
    main()
