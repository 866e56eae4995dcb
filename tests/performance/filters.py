"""Compares a filter that matches a tenth of the messages with discarding the others in the consumer.

    python tests/performance/filters.py --messages 200000

Each round consumes the same backlog from a standalone server in both ways. The figures are the medians of the rounds.
"""

import argparse
import asyncio
import tempfile
import time
from statistics import median

from magnetar.client import EARLIEST, Client, connect
from magnetar.client.testing import standalone

TOPIC = "events"
ROUNDS = 3


async def seconds_for(client: Client, kind: str, messages: int, *, has_filter: bool) -> float:
    opened = client.stream_consumer if kind == "stream" else client.queue_consumer
    began, left = time.monotonic(), messages // 10
    async with opened(TOPIC, subscription="s", start=EARLIEST, where={"type": "0"} if has_filter else None) as consumer:
        async for message in consumer:
            consumer.ack(message)
            left -= message.properties["type"] == "0"
            if not left:
                break
    elapsed_s = time.monotonic() - began
    await client.admin.subscriptions.delete(TOPIC, "s")
    return elapsed_s


async def measure(address: str, messages: int) -> None:
    async with connect(address) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "keeps")
        async with client.producer(TOPIC) as producer:
            for number in range(messages):
                producer.send_nowait(bytes(100), properties={"type": str(number % 10), "id": str(number)})
                if number % 1_000 == 0:
                    await producer.flush()
        print(f"{'':<8}{'discarding, s':>15}{'filter, s':>15}{'speed ratio':>15}")
        for kind in ("stream", "queue"):
            rounds = [
                [await seconds_for(client, kind, messages, has_filter=one) for one in (False, True)]
                for _ in range(ROUNDS)
            ]
            plain_s, filtered_s = map(median, zip(*rounds, strict=True))
            print(f"{kind:<8}{plain_s:>15.2f}{filtered_s:>15.2f}{plain_s / filtered_s:>15.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--data-dir", help="where the server keeps its temporary data")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.data_dir) as folder, standalone(data_dir=folder) as address:
        asyncio.run(measure(address, options.messages))


if __name__ == "__main__":
    main()
