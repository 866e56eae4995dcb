"""How fast a running count works through a backlog: a pipeline beside Quix Streams, in one run.

    python tests/performance/peers/running_count.py [--rows N] [--keys N ...] [--data-dir DIR]

Both read the same topic of one cluster, and the last count of each key is checked. A measurement
lasts from the first result to the last, so that it leaves out the start of the process. The pipeline publishes one
result for each key in a group of rows, and Quix Streams one for each row.
"""

import argparse
import json
import os
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import fetching
import psutil
import servers

sys.path.insert(0, str(Path(__file__).parents[2]))

from cluster.harness import Cluster

from magnetar.client.sync import EARLIEST, LATEST, Client, connect

STEPS = Path(__file__).parent / "steps"
SENT_ROWS = 10_000
POLL_S = 0.25
QUIET_S = 15.0
"""A job counts as finished when it has published no result for this long."""
RUN_S = 1200.0


def publish(client: Client, topic: str, rows: int, keys: int) -> Counter[int]:
    users = random.Random(1).choices(range(keys), k=rows)
    client.admin.topics.create(topic, partitions=1)
    with client.producer(topic) as producer:
        for at in range(0, rows, SENT_ROWS):
            some = users[at : at + SENT_ROWS]
            payloads = [json.dumps({"user_id": user, "page": f"/items/{user % 97}"}).encode() for user in some]
            producer.send_many(payloads, [str(user) for user in some])
    return Counter(users)


def cpu_seconds(client: Client, target: str, process: psutil.Process) -> float:
    """Waits for the last result, and returns the CPU time of the job between its first and its last results."""
    seen, used, changed_at, deadline = 0, [], time.monotonic(), time.monotonic() + RUN_S
    while not used or time.monotonic() - changed_at < QUIET_S:
        if time.monotonic() > deadline or process.status() == psutil.STATUS_ZOMBIE:
            raise TimeoutError(f"{target} did not finish")
        time.sleep(POLL_S)
        if (end := sum(shard.end_offset for shard in client.admin.topics.describe(target).shards)) > seen:
            seen, changed_at = end, time.monotonic()
            used.append(sum(process.cpu_times()[:2]))
    return used[-1] - used[0]


def measure(client: Client, target: str, process: psutil.Process, expected: Counter[int]) -> tuple[float, float, int]:
    """Returns the rows per second, the rows per second of CPU time, and the number of results."""
    used_s = cpu_seconds(client, target, process)
    with client.reader(target, start=EARLIEST, stop=LATEST) as reader:
        results = [(message.publish_time.timestamp(), json.loads(message.payload)) for message in reader]
    assert {row["user_id"]: row["clicks"] for _, row in results} == expected, f"{target} has wrong counts"
    first_s, last_s = results[0][0], results[-1][0]
    rows = expected.total() - sum(
        {row["user_id"]: row["clicks"] for at, row in results if at <= first_s + POLL_S}.values()
    )
    return rows / (last_s - first_s), rows / used_s, len(results)


def compare(cluster: Cluster, client: Client, folder: Path, rows: int, keys: int) -> None:
    source, rates = f"clicks-{keys}", []
    expected = publish(client, source, rows, keys)
    python = fetching.python("quix", ("quixstreams==3.28.1",))
    for kind, name in (("pipeline", "`magnetar run`, exactly once"), ("quix", "Quix Streams, at least once")):
        target = f"{kind}-{keys}"
        client.admin.topics.create(target, partitions=1)
        command = {
            "pipeline": [
                sys.executable,
                "-m",
                "magnetar",
                "run",
                STEPS / "magnetar_count.py",
                "--server",
                cluster.servers,
            ],
            "quix": [python, STEPS / "quix_count.py", cluster.kafka_servers, source, target],
        }[kind]
        (folder / target).mkdir()
        with servers.process(list(map(str, command)), folder / target, STEP_SOURCE=source, STEP_TARGET=target) as job:
            rate, cpu_rate, results = measure(client, target, psutil.Process(job.pid), expected)
        rates.append(rate)
        print(f"| {keys:,} | {name} | {rate:,.0f} | {cpu_rate:,.0f} | {results:,} |", flush=True)
    print(f"| {keys:,} | Ratio | {rates[0] / rates[1]:.1f} | | |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=500_000)
    parser.add_argument("--keys", type=int, nargs="+", default=[1000, 100_000])
    parser.add_argument("--data-dir", type=Path, default=Path(), help="on the disk to measure")
    asked = parser.parse_args()
    os.environ.pop("MAGNETAR_SERVER", None)
    print("| Keys | System | Rows/s | Rows/s of its CPU time | Results |\n|---|---|---|---|---|", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="magnetar-count-", dir=asked.data_dir.resolve()) as name,
        Cluster(Path(name), bookies=3, brokers=1, kafka=True) as cluster,
        connect(cluster.servers) as client,
    ):
        for keys in asked.keys:
            compare(cluster, client, Path(name), asked.rows, keys)


if __name__ == "__main__":
    main()
