"""Pauses and limits are measured where handlers start, in four worker processes, on three brokers and six shards.

make cluster-test ONLY=tests/cluster/test_limited_jobs.py
"""

import signal
import sys
import time
from bisect import bisect_left
from itertools import accumulate

import pytest
from cluster.harness import Cluster, Process, pass_time, until

from magnetar.client import EARLIEST

pytestmark = pytest.mark.long

WORKER = """
import os, sys, time
from magnetar.client.sync import connect

servers, topic, seconds, concurrency, is_ordered = sys.argv[1:]

def handle(message):
    os.write(1, b"%f 1\\n" % time.monotonic())
    time.sleep(float(seconds))
    os.write(1, b"%f -1\\n" % time.monotonic())

with connect(servers) as client:
    with client.queue_consumer(topic, subscription="workers", key_ordered=is_ordered == "True") as queue:
        queue.run(handle, concurrency=int(concurrency))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), brokers=3) as cluster:
        yield cluster


class Fleet:
    def __init__(self, cluster, client, folder):
        self.cluster, self.client, self.topic = cluster, client, folder.name
        self.workers = [Process(f"worker{number}", folder) for number in range(4)]

    def start(self, jobs, seconds, threads=8, key_ordered=False, **limits):
        admin = self.client.admin
        admin.topics.create(self.topic, shards=6)
        admin.subscriptions.create(self.topic, "workers", type="queue", start=EARLIEST)
        admin.subscriptions.limit(self.topic, "workers", **limits)
        with self.client.producer(self.topic) as producer:
            producer.send_many([b"job"] * jobs, keys=[str(number % 500) for number in range(jobs)])
        admin.subscriptions.pause(self.topic, "workers")
        arguments = [self.cluster.servers, self.topic, seconds, threads, key_ordered]
        for worker in self.workers:
            worker.start([sys.executable, "-c", WORKER, *map(str, arguments)])
        until(
            "all workers are attached", lambda: len(admin.subscriptions.describe(self.topic, "workers").consumers) == 24
        )
        admin.subscriptions.resume(self.topic, "workers")

    def events(self):
        lines = (line.split() for worker in self.workers for line in worker.lines())
        return sorted((float(at), int(change)) for at, change in lines)

    def starts(self):
        return [at for at, change in self.events() if change == 1]

    def counts(self, period_s):
        """Returns the fewest and the most starts in any period of this length."""
        starts = self.starts()
        counts = [bisect_left(starts, at + period_s) - index for index, at in enumerate(starts)]
        return min(counts[: bisect_left(starts, starts[-1] - period_s)]), max(counts)


@pytest.fixture
def fleet(cluster, tmp_path):
    cluster.heal()
    with cluster.connect() as client:
        fleet = Fleet(cluster, client, tmp_path)
        yield fleet
        for worker in fleet.workers:
            worker.kill()


@pytest.mark.parametrize(
    ("rate", "seconds", "threads", "key_ordered"),
    [(1.5, 2.0, 1, False), (20, 0.15, 1, False), (20, 0.5, 8, True), (200, 0.1, 8, False), (1000, 0, 8, False)],
)
def test_handlers_start_at_the_rate(fleet, rate, seconds, threads, key_ordered):
    period_s = max(10, 20 / rate)
    fleet.start(int(rate * 30), seconds, threads, key_ordered, rate=rate)
    pass_time(period_s + 4)
    fewest, most = fleet.counts(period_s)
    print(f"\n{rate}/s: {fewest} to {most} starts in {period_s:.1f} s")
    assert 0.9 * rate * period_s <= fewest <= most <= 1.1 * rate * period_s


def test_frozen_workers_and_a_crash_of_the_broker_with_the_bucket_cause_no_burst(cluster, fleet):
    fleet.start(2000, 0.01, rate=50)
    pass_time(3)
    for number in (signal.SIGSTOP, signal.SIGCONT):
        for worker in fleet.workers:
            worker.signal(number)
        pass_time(3)
    cluster.kill(cluster.owner(fleet.client, fleet.topic))
    pass_time(12)
    last = [at for at in fleet.starts() if at > time.monotonic() - 3]
    print(f"\nat most {fleet.counts(1)[1]} starts in a second, and {len(last)} in the last three")
    assert fleet.counts(1)[1] <= 50 * 1.5  # The next owner starts with a full bucket.
    assert fleet.counts(10)[1] <= 500 * 1.1
    assert len(last) >= 0.9 * 150


@pytest.mark.parametrize(("seconds", "threads", "busy_min"), [(0.5, 2, 5.0), (0.05, 8, 4.5), (0, 8, 0)])
def test_the_concurrency_is_kept_and_used(fleet, seconds, threads, busy_min):
    fleet.start(100_000, seconds, threads, concurrency=6)
    pass_time(6)
    starts = fleet.starts()
    per_s = len(starts) / (time.monotonic() - starts[0])
    print(f"\njobs of {seconds} s: {per_s:.0f}/s, {per_s * seconds:.1f} of 6 places busy")
    assert max(accumulate(change for _, change in fleet.events())) <= 6
    assert per_s * seconds >= busy_min


@pytest.mark.parametrize("seconds", [0, 0.2])
def test_no_handler_starts_a_second_after_a_pause(fleet, seconds):
    fleet.start(300_000, seconds)
    pass_time(2)
    began = time.monotonic()
    fleet.client.admin.subscriptions.pause(fleet.topic, "workers")
    pass_time(2)
    print(f"\nthe last handler started {fleet.starts()[-1] - began:.3f} s after the call began")
    assert began - 1 < fleet.starts()[-1] < began + 1
