"""Sends rows at a rate and waits for the result of each. Runs in an environment of its own, without magnetar.

    python rows_and_results.py SERVERS SOURCE TARGET --rate ROWS --seconds N

The time of a row counts from the moment at which it was due. What is measured begins when the step answers, and after
WARM_UP_S. Prints one JSON object: messages, p50_ms, p99_ms.
"""

import argparse
import json
import sys
import threading
import time

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

READY_S = 120.0
"""Until the first result: Spark's JVM starts."""
PROBE_S = 0.2
WARM_UP_S = 10.0
"""Of rows at the same rate: the JVM compiles what is busy."""
QUIET_S = 30.0
TICK_S = 0.001


def send(producer: Producer, topic: str, rate: float, seconds: float) -> None:
    begin, rows = time.time_ns(), int(rate * seconds)
    for number in range(1, rows + 1):
        due_ns = begin + int(number / rate * 1e9)
        while (left_s := (due_ns - time.time_ns()) / 1e9) > 0:
            time.sleep(max(left_s, TICK_S))
        producer.produce(topic, json.dumps({"number": number, "sent_ns": due_ns}))
        producer.poll(0)
    producer.flush(QUIET_S)


def wait_for_first(producer: Producer, consumer: Consumer, topic: str) -> None:
    """Raises TimeoutError."""
    ends = time.monotonic() + READY_S
    while time.monotonic() < ends:
        producer.produce(topic, json.dumps({"number": 0, "sent_ns": 0}))
        producer.poll(0)
        if consumer.poll(PROBE_S) is not None:
            return
    raise TimeoutError(f"no result within {READY_S:g} s")


def measure(servers: str, source: str, target: str, rate: float, seconds: float) -> dict[str, float]:
    producer = Producer({"bootstrap.servers": servers, "acks": "all", "linger.ms": 0, "log_level": 0})
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "measuring", "enable.auto.commit": False})
    consumer.assign([TopicPartition(target, 0, 0)])
    wait_for_first(producer, consumer, source)
    sending = threading.Thread(target=send, args=(producer, source, rate, WARM_UP_S + seconds))
    sending.start()
    latencies_ms, first, last = [], int(rate * WARM_UP_S), int(rate * (WARM_UP_S + seconds))
    number = 0
    while number < last and (message := consumer.poll(QUIET_S)) is not None:
        row = json.loads(message.value())
        number = max(number, row["number"])
        if row["number"] > first:
            latencies_ms.append((time.time_ns() - row["sent_ns"]) / 1e6)
    sending.join()
    consumer.close()
    if len(latencies_ms) < last - first:
        raise TimeoutError(f"{last - first - len(latencies_ms)} of {last - first} results are missing")
    latencies_ms.sort()
    p50, p99 = (latencies_ms[int(len(latencies_ms) * share)] for share in (0.5, 0.99))
    return {"messages": len(latencies_ms), "p50_ms": p50, "p99_ms": p99}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("servers", "source", "target"):
        parser.add_argument(name)
    parser.add_argument("--rate", type=float, default=1000.0)
    parser.add_argument("--seconds", type=float, default=20.0)
    asked = parser.parse_args()
    admin = AdminClient({"bootstrap.servers": asked.servers})
    for created in admin.create_topics([NewTopic(name, 1, 1) for name in (asked.source, asked.target)]).values():
        created.result()
    try:
        print(json.dumps(measure(asked.servers, asked.source, asked.target, asked.rate, asked.seconds)))
    except TimeoutError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
