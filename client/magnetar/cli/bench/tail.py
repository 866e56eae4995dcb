"""A live tail: messages at a constant rate, and a consumer that receives each of them at once."""

import asyncio
import os
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from magnetar.cli.bench.latencies import Latencies
from magnetar.cli.bench.load import Tally

if TYPE_CHECKING:
    from magnetar.client import Client, Producer, StreamConsumer

BURST_MAX = 10_000
"""The maximum number of messages sent between clock readings, so that a run at an impossible rate ends on time."""
TICK_S = 0.001
"""Messages that are due within this time are sent together."""
DUE = struct.Struct("<d")
"""The first bytes of each payload: its due time, by the clock of this process."""
ARRIVE_S = 30.0
"""How long the consumer may take to receive the last messages."""


class Tail:
    """Publishes and consumes a live tail, measuring latency from a message's due time to its receipt."""

    def __init__(self, producer: Producer, consumer: StreamConsumer, size: int, per_s: float) -> None:
        self._producer = producer
        self._consumer = consumer
        self._filler = os.urandom(max(0, size - DUE.size))
        self._per_s = per_s
        self._tally = Tally()
        self._sent = 0
        self._stopped = False
        self._received = asyncio.Event()

    def stop(self) -> None:
        """Sends no more messages in this run."""
        self._stopped = True

    async def run(self, seconds: float) -> Tally:
        """Sends for this time, or until `stop`. Returns when all messages were received. Raises TimeoutError."""
        self._tally, self._sent, self._stopped = Tally(), 0, False
        begin = time.perf_counter()
        await self._send(begin, seconds)
        async with asyncio.timeout(ARRIVE_S):
            while self._tally.messages < self._sent:
                self._received.clear()
                await self._received.wait()
        self._tally.elapsed_s = time.perf_counter() - begin
        return self._tally

    async def _send(self, begin: float, seconds: float) -> None:
        from magnetar.client import QueueFull

        while (passed := time.perf_counter() - begin) < seconds and not self._stopped:
            due_by_now = min(int(passed * self._per_s) + 1, self._sent + BURST_MAX)
            while self._sent < due_by_now:
                payload = DUE.pack(begin + self._sent / self._per_s) + self._filler
                try:
                    self._producer.send_nowait(payload)
                    self._sent += 1
                except QueueFull:
                    await self._producer.flush()
            next_due = begin + self._sent / self._per_s
            await asyncio.sleep(max(TICK_S, next_due - time.perf_counter()))
        await self._producer.flush()

    async def receive(self) -> None:
        """Runs until it is cancelled."""
        from magnetar.client._tooling.consumers import batches_until_outage

        async for batch in batches_until_outage(self._consumer):
            now = time.perf_counter()
            tally = self._tally
            for payload in batch.payloads:
                tally.latencies.record(now - DUE.unpack_from(payload)[0])
                tally.add(1, len(payload))
            self._consumer.ack(batch)
            self._received.set()


@asynccontextmanager
async def new_tail(
    client: Client, topic: str, size: int, per_s: float, compression: str = "none"
) -> AsyncIterator[Tail]:
    async with (
        client.producer(topic, compression=compression) as producer,  # type: ignore[arg-type]
        client.stream_consumer(topic, subscription="tail") as consumer,
    ):
        tail = Tail(producer, consumer, size, per_s)
        receiving = asyncio.create_task(tail.receive())
        try:
            yield tail
        finally:
            receiving.cancel()
            await asyncio.gather(receiving, return_exceptions=True)


def ratio(beside: Latencies, quiet: Latencies, percentile: str) -> float | None:
    """Returns the first latency divided by the second, or None if either is missing."""
    slow, fast = beside.figures_ms().get(percentile), quiet.figures_ms().get(percentile)
    return round(slow / fast, 2) if slow and fast else None
