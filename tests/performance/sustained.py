"""Publishes single messages to many partitions at a steady rate, until the bookies hold a few gigabytes.

confluent-kafka sends each message as its own batch, to 100 partitions on three bookies. Each minute prints a line. The
goal is that the last minute has the first minute's rate, at most 1.25 times its bytes written per byte, and at most
twice its longest wait.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

sys.path.insert(0, str(Path(__file__).parents[1]))
from cluster.harness import Cluster

PARTITIONS = 100


def one_minute(producer, bookies, rate, body):
    def written():
        return sum(bookie.io_counters().write_bytes for bookie in bookies) / len(bookies)

    def delivered(error, message):
        assert error is None, error
        waits.append(message.latency())

    began, before, sent, waits = time.monotonic(), written(), 0, []
    while (passed_s := time.monotonic() - began) < 60:
        while sent < passed_s * rate and len(producer) < rate:
            producer.produce("load", body, partition=sent % PARTITIONS, on_delivery=delivered)
            sent += 1
        producer.poll(0)
        time.sleep(0.01)
    return {
        "per-s": len(waits) / 60, "p50-ms": median(waits) * 1e3, "longest-ms": max(waits) * 1e3,
        "written": (written() - before) / len(waits) / len(body),
    }  # fmt: skip


def main(folder, arguments):
    with Cluster(folder, bookies=3, brokers=1, kafka=True) as cluster:
        settings = {"bootstrap.servers": cluster.kafka_servers, "log_level": 0}
        body, rows = os.urandom(arguments.size), []
        admin = AdminClient(settings)
        admin.create_topics([NewTopic("load", PARTITIONS)])["load"].result()
        producer = Producer(settings | {"linger.ms": 0, "batch.num.messages": 1})
        for partition in range(PARTITIONS):
            producer.produce("load", body, partition=partition)
        producer.flush()
        bookies = [psutil.Process(cluster.pid(name)) for name in cluster.bookies]
        for minute in range(1, arguments.minutes + 1):
            rows.append(one_minute(producer, bookies, arguments.rate, body))
            print("minute", minute, " ".join(f"{name} {value:.1f}" for name, value in rows[-1].items()), flush=True)
        producer.flush()
    ratio = {name: rows[-1][name] / rows[0][name] for name in ("per-s", "written", "longest-ms")}
    print("the last minute relative to the first:", ", ".join(f"{name} {value:.2f}" for name, value in ratio.items()))
    return ratio["per-s"] < 0.97 or ratio["written"] > 1.25 or ratio["longest-ms"] > 2


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=7)
    parser.add_argument("--rate", type=int, default=2000, help="messages per second")
    parser.add_argument("--size", type=int, default=3000, help="bytes per message")
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(Path(temporary), parser.parse_args()))
