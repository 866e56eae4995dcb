"""Counts the sessions that healthy brokers lose while clients publish at full speed and other programs fill all cores.

A cluster of this checkout and one of another version run at the same time, so both meet the same load. The exit code is
1 if this checkout lost more sessions. Each lost session is a takeover.
"""

import argparse
import asyncio
import os
import re
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from cluster.harness import Cluster, Process

from magnetar.client import MagnetarError, connect
from testing.released_version import SOURCES, released_environment

TOPICS = 6
SENDERS, MESSAGES = 24, 200
PROGRESS_S = 30.0
BUSY = "import sys, time\nend = time.monotonic() + float(sys.argv[1])\nwhile time.monotonic() < end: pass"
SETTINGS = {
    "broker": {"segment_bytes": 16 << 20, "default_retention_s": 1, "trim_interval_s": 5},
    "bookie": {"gc_interval_s": 10},
}
"""These delete the messages soon, so that a long run does not fill the disk."""


async def publish(servers: str, seconds: float) -> None:
    """Prints the number of confirmed messages, the number of failed calls and the longest wait."""
    payloads = [os.urandom(100) for _ in range(MESSAGES)]
    sent = failed = 0
    longest_s = 0.0

    async def send(topic: str) -> None:
        nonlocal sent, failed, longest_s
        async with client.producer(topic) as producer:
            while (began := time.monotonic()) < ends_at:
                try:
                    await producer.send_many(payloads)
                    sent += MESSAGES
                except MagnetarError:
                    failed += 1
                longest_s = max(longest_s, time.monotonic() - began)

    async with connect(servers) as client:
        for number in range(TOPICS):
            await client.admin.topics.create(f"t{number}", shards=1)
        ends_at = time.monotonic() + seconds
        await asyncio.gather(*(send(f"t{number % TOPICS}") for number in range(SENDERS)))
    print(f"{sent / seconds:,.0f} messages/s, {failed} failed calls, longest wait {longest_s:.1f} s")


def lost_sessions(cluster: Cluster) -> int:
    """Counts the sessions that were replaced. A session that was resumed is logged again with the same number."""
    lost = 0
    for name in cluster.brokers:
        process = cluster.processes[name]
        sessions = set(re.findall(r"\"session\": (\d+).*(?:session lost|registered again)", process.log.read_text()))
        if not process.alive:
            sys.exit(f"{name} has ended:\n{process.tail()}")
        lost += max(0, len(sessions) - 1)
    return lost


def compare(options: argparse.Namespace, folder: Path, stack: ExitStack) -> bool:
    def start(name: str, *arguments: object) -> Process:
        process = Process(name, folder)
        process.start([sys.executable, *map(str, arguments)])
        stack.callback(process.kill)
        return process

    if options.other:
        path = os.pathsep.join(str(options.other.resolve() / source) for source in SOURCES)
    else:
        path = released_environment(folder / "released")["PYTHONPATH"]
    clusters = {name: Cluster(folder / name, brokers=options.brokers, settings=SETTINGS) for name in ("this", "other")}
    for process in clusters["other"].processes.values():
        process.inside = ("env", f"PYTHONPATH={path}", "PYTHONDONTWRITEBYTECODE=1")
    for cluster in clusters.values():
        stack.enter_context(cluster)
    for number in range(options.busy):
        start(f"busy{number}", "-c", BUSY, options.seconds + PROGRESS_S)
    publishers = {
        name: start(name, __file__, "--publish", one.servers, "--seconds", options.seconds)
        for name, one in clusters.items()
    }
    began = time.monotonic()
    while (left_s := began + options.seconds - time.monotonic()) > 0:
        time.sleep(min(left_s, PROGRESS_S))
        counts = ", ".join(f"{name} {lost_sessions(one)}" for name, one in clusters.items())
        print(f"takeovers after {time.monotonic() - began:.0f} s: {counts}", file=sys.stderr)
    for name, publisher in publishers.items():
        if publisher.wait(120):
            sys.exit(f"publishing failed:\n{publisher.tail()}")
        print(f"{name:5}  {lost_sessions(clusters[name])} takeovers, {publisher.lines()[-1]}")
    return lost_sessions(clusters["this"]) <= lost_sessions(clusters["other"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=900, help="how long to publish (default: 900)")
    parser.add_argument("--other", type=Path, help="another checkout (default: the last release)")
    parser.add_argument("--brokers", type=int, default=3)
    parser.add_argument(
        "--busy", type=int, default=2 * len(os.sched_getaffinity(0)), help="the number of busy programs"
    )
    parser.add_argument("--data-dir", help="where the clusters store their data")
    parser.add_argument("--publish", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.other and not (options.other / "serving/magnetar").is_dir():
        parser.error(f"--other is not a checkout of Magnetar: {options.other}")
    if options.publish:
        asyncio.run(publish(options.publish, options.seconds))
        return
    with tempfile.TemporaryDirectory(dir=options.data_dir) as folder, ExitStack() as stack:
        sys.exit(0 if compare(options, Path(folder).resolve(), stack) else 1)


if __name__ == "__main__":
    main()
