"""Runs a `Load` on the chart's Service. It is a program of its own, because it must use the DNS of Kubernetes.

It prints a line once the load runs, and ends when the test has written the load's faults to FAULTS in its folder.
"""

import json
import math
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from cluster.harness import until
from cluster.load import Load
from cluster.workload import QUEUE

from magnetar.client.sync import connect

SERVICE = "magnetar.default.svc:7650"
FAULTS = "faults.json"


def light_load(folder):
    cluster = SimpleNamespace(servers=SERVICE, connect=partial(connect, SERVICE, timeout=60))
    return Load(cluster, folder, shards=3, groups=(15, 15), per_s=100, consumers={QUEUE: 1})


def main(folder):
    load = light_load(folder)
    load.start()
    print("The longest pauses of a producer:", flush=True)
    faults = folder / FAULTS
    load.events += json.loads(until("the faults have ended", lambda: faults.exists() and faults.read_text(), math.inf))
    verdict = load.finish()
    print(*load.pauses(), f"{verdict.acked:,} messages were acknowledged, and {verdict.lost} were lost", sep="\n")
    assert not verdict.problems, verdict.problems


if __name__ == "__main__":
    main(Path(sys.argv[1]))
