"""Three times its capacity slows a cluster down, in bounded memory, and it recovers without a restart.

The load comes from librdkafka, with one message in each batch, because Python clients would run out of CPU time first.
"""

import statistics
import time
from collections import Counter
from contextlib import suppress

import psutil
import pytest
from cluster.harness import Cluster

PRODUCERS, PARTITIONS, IN_FLIGHT = 30, 100, 3000
OVERLOAD_S = 60.0


class Load:
    def __init__(self, servers):
        from confluent_kafka import Producer

        settings = {"linger.ms": 0, "batch.num.messages": 1, "queue.buffering.max.messages": 1000, "log_level": 0}
        self.producers = [Producer({"bootstrap.servers": servers, **settings}) for _ in range(PRODUCERS)]
        self.counts = Counter()

    def run(self, seconds, rate=None):
        """Offers the rate, or keeps IN_FLIGHT messages in flight. Returns the confirmed messages per second."""
        began, before = time.monotonic(), self.counts.copy()
        while (passed := time.monotonic() - began) < seconds:
            due = rate * passed + before["offered"] if rate else self.counts["confirmed"] + IN_FLIGHT
            for number in range(self.counts["offered"], int(due)):
                self.counts["offered"] += 1
                with suppress(BufferError):
                    self.producers[number % PRODUCERS].produce("load", bytes(1024), str(number), on_delivery=self._done)
            for producer in self.producers:
                producer.poll(0)
            time.sleep(0.01)
        return (self.counts["confirmed"] - before["confirmed"]) / passed

    def _done(self, error, _message):
        self.counts["failed" if error else "confirmed"] += 1


def median_send_s(producer):
    times = []
    for _ in range(200):
        began = time.monotonic()
        producer.send(b"")
        times.append(time.monotonic() - began)
    return statistics.median(times)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_cluster_outlasts_a_minute_at_three_times_its_capacity(tmp_path):
    def memory_mb():
        return sum(psutil.Process(cluster.pid(name)).memory_info().rss for name in cluster.brokers) / 1e6

    with Cluster(tmp_path, metadata="etcd", kafka=True) as cluster, cluster.connect() as client:
        client.admin.topics.create("load", partitions=PARTITIONS)
        load = Load(cluster.kafka_servers)
        with client.producer("probe") as probe:
            usual_s = median_send_s(probe)
            load.run(10)
            capacity, usual_mb = load.run(10), memory_mb()
            rate = load.run(OVERLOAD_S, 3 * capacity)
            grown_mb = memory_mb() - usual_mb
            assert not any([producer.flush(120) for producer in load.producers])  # noqa: C419
            after_s = median_send_s(probe)
        print(f"\n{capacity:.0f}/s at capacity, {rate:.0f}/s in overload; the brokers grew by {grown_mb:.0f} MB")
        print(f"a send took {usual_s * 1e3:.1f} ms before, and {after_s * 1e3:.1f} ms afterwards")
        stored = sum(shard.end_offset for shard in client.admin.topics.describe("load").shards)
        assert (stored, load.counts["failed"]) == (load.counts["confirmed"], 0)
        assert not any("lease was lost" in process.log.read_text() for process in cluster.processes.values())
        assert grown_mb < 400, "the caches of the two brokers hold only 134 MB"
        assert after_s < 3 * usual_s
