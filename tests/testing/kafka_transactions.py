"""What the tests of Kafka's transactions share: a reader, and a proxy that delays a request."""

import asyncio
from contextlib import suppress
from typing import Self

from aiokafka import AIOKafkaConsumer, TopicPartition

PATIENCE_S = 60.0
SCENARIO = ["a0", "a1", "c0", "c1", "e0", "e1"]
"""What remains of the scenario that every client runs on a topic with two partitions.

Each transaction sends its letter to both partitions. `a` commits with the offset 1, `b` aborts with 2, `c` commits with
3, `d` is fenced with 4 by a second producer, and that producer commits `e`.
"""
SCENARIO_OFFSET = 3


async def values(bootstrap: str, topic: str, isolation_level: str = "read_committed") -> list[str]:
    """Returns the values up to the current end of each partition, one partition after the other."""
    found: list[str] = []
    consumer = AIOKafkaConsumer(bootstrap_servers=bootstrap, isolation_level=isolation_level, fetch_max_wait_ms=10)
    async with asyncio.timeout(PATIENCE_S), consumer:
        cluster = await consumer._client.fetch_all_metadata()
        for number in sorted(cluster.partitions_for_topic(topic) or ()):
            partition = TopicPartition(topic, number)
            consumer.assign([partition])
            await consumer.seek_to_beginning(partition)
            end = (await consumer.end_offsets([partition]))[partition]
            while await consumer.position(partition) < end:
                found += (one.value.decode() for one in (await consumer.getmany(timeout_ms=50)).get(partition, ()))
    return found


async def committed(bootstrap: str, topic: str) -> int | None:
    """Returns the offset in partition 0 of the group that is named like the topic."""
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id=topic, enable_auto_commit=False) as consumer:
        offset: int | None = await consumer.committed(TopicPartition(topic, 0))
        return offset


async def check_scenario(bootstrap: str, topic: str) -> None:
    assert sorted(await values(bootstrap, topic)) == SCENARIO
    assert len(await values(bootstrap, topic, "read_uncommitted")) == len(SCENARIO) + 4
    assert await committed(bootstrap, topic) == SCENARIO_OFFSET


class DelayingProxy:
    """Forwards Kafka connections to `target`, a port on this host, and can hold back one request.

    The client gets no response, and gives up the connection after its timeout. The broker's side stays open, as it does
    when a network delays packets.
    """

    def __init__(self) -> None:
        self.target = 0
        self.has_held = False
        self._key: int | None = None
        self._released = asyncio.Event()
        self._responded = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def hold(self, key: int | None) -> None:
        """Holds back the next request of this API, or no further request."""
        self._key = key

    async def release(self) -> None:
        """Delivers the request, and waits until the broker has responded to it or closed its connection."""
        assert self.has_held, "the client did not send the request"
        self._released.set()
        async with asyncio.timeout(PATIENCE_S):
            await self._responded.wait()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.create_task(self._forward(reader, writer)))

    async def _forward(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        try:
            from_broker, to_broker = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:
            to_client.close()
            return
        responses = asyncio.create_task(_copy(from_broker, to_client))
        try:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                while True:
                    size = await from_client.readexactly(4)
                    request = await from_client.readexactly(int.from_bytes(size, "big"))
                    if int.from_bytes(request[:2], "big") == self._key:
                        self._key, self.has_held = None, True
                        await self._released.wait()
                        responses.cancel()
                        await asyncio.wait([responses])
                        to_broker.write(size + request)
                        with suppress(ConnectionError):
                            await from_broker.read(1)
                        self._responded.set()
                        return
                    to_broker.write(size + request)
        finally:
            responses.cancel()
            to_broker.close()
            to_client.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
    writer.close()
