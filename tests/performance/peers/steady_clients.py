"""The producer or the consumer of the steady load (see `steady.py`), in a process of its own.

    python steady_clients.py produce|consume confluent-kafka|idempotent|python SERVERS TOPIC

Each line of standard input starts a turn, and has its number of messages and their rate per second. At the end of the
turn, the process prints a line of JSON. A payload starts with its due time, by the clock that all processes share.
"""

import asyncio
import json
import os
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition

PARTITIONS = 16
KEYS = 1000
TIMEOUT_S = 60.0
TICK_S = 0.001
"""The shortest pause of a producer. The messages that become due meanwhile are sent together."""
DUE = struct.Struct("d")
FILLER = os.urandom(1024 - DUE.size)


def next_turn() -> list[int]:
    """Waits for a turn, and returns its number of messages and their rate. Returns [] after the last turn."""
    return [int(word) for word in sys.stdin.readline().split()]


def send_when_due(send: Callable[..., object], count: int, per_s: int) -> Iterator[float]:
    """Sends the messages of a turn, and yields the pauses that the caller has to make."""
    begin_s = time.monotonic()
    for number in range(count):
        due_s = begin_s + number / per_s
        if (early_s := due_s - time.monotonic()) > 0:
            yield max(early_s, TICK_S)
        send(DUE.pack(due_s) + FILLER, key=b"%d" % (number % KEYS))


def age_ms(payload: bytes) -> float:
    return 1e3 * (time.monotonic() - DUE.unpack_from(payload)[0])


def report(latencies_ms: list[float]) -> None:
    latencies_ms.sort()
    print(json.dumps({f"p{rank}": latencies_ms[len(latencies_ms) * rank // 100] for rank in (50, 99)}), flush=True)


def produce_kafka(servers: str, topic: str, *, idempotent: bool) -> None:
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": idempotent, "log_level": 0})
    while turn := next_turn():
        for pause_s in send_when_due(lambda payload, key: producer.produce(topic, payload, key), *turn):
            time.sleep(pause_s)
            producer.poll(0)
        if producer.flush(TIMEOUT_S):
            raise TimeoutError("the cluster did not confirm all messages")
        print("{}", flush=True)


def consume_kafka(servers: str, topic: str) -> None:
    settings = {"bootstrap.servers": servers, "group.id": topic, "enable.auto.commit": False, "log_level": 0}
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
        while turn := next_turn():
            count, per_s = turn
            latencies_ms, until_s = [], time.monotonic() + count / per_s + TIMEOUT_S
            while len(latencies_ms) < count:
                if time.monotonic() > until_s:
                    raise TimeoutError(f"only {len(latencies_ms)} of {count} messages arrived")
                if (message := consumer.poll(1)) is None:
                    continue
                if message.error():  # The client retries. A broker may not know a new topic yet.
                    print(message.error(), file=sys.stderr)
                else:
                    latencies_ms.append(age_ms(message.value()))
            report(latencies_ms)


async def produce(servers: str, topic: str) -> None:
    from magnetar.client import connect

    async with connect(servers, timeout=TIMEOUT_S) as client, client.producer(topic) as producer:
        while turn := await asyncio.to_thread(next_turn):
            for pause_s in send_when_due(producer.send_nowait, *turn):
                await asyncio.sleep(pause_s)
            await producer.flush()
            print("{}", flush=True)


async def consume(servers: str, topic: str) -> None:
    """Reads without acknowledging, because the Kafka consumer commits no offsets either."""
    from magnetar.client import EARLIEST, connect

    async with connect(servers, timeout=TIMEOUT_S) as client, client.reader(topic, start=EARLIEST) as reader:
        while turn := await asyncio.to_thread(next_turn):
            count, per_s = turn
            async with asyncio.timeout(count / per_s + TIMEOUT_S):
                report([age_ms((await reader.receive()).payload) for _ in range(count)])


def main(role: str, client: str, servers: str, topic: str) -> None:
    if client == "python":
        asyncio.run((produce if role == "produce" else consume)(servers, topic))
    elif role == "produce":
        produce_kafka(servers, topic, idempotent=client == "idempotent")
    else:
        consume_kafka(servers, topic)


if __name__ == "__main__":
    main(*sys.argv[1:])
