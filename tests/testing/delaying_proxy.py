"""A TCP proxy on loopback that stands for the distance between two regions."""

import asyncio
from contextlib import suppress
from typing import Self

CHUNK_BYTES = 256 << 10
CHUNKS_MAX = 256
"""The maximum number of chunks that are on their way in one direction of a connection."""


class DelayingProxy:
    """Forwards connections to a port on loopback, and delays each direction by half of the round trip time.

    Attributes:
        is_down: While true, new connections are closed at once.
        target_port: Where new connections lead. Open connections stay where they are, as after a change in DNS.
    """

    def __init__(self, target_port: int, round_trip_s: float) -> None:
        self.is_down = False
        self.target_port = target_port
        self._delay_s = round_trip_s / 2
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port: int = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        connections = list(self._connections)
        self.reset()
        await asyncio.gather(*connections, return_exceptions=True)

    def reset(self) -> None:
        """Breaks all connections. The bytes that are on their way are lost."""
        for task in self._connections:
            task.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._connect(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_down:
            return
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
            tasks = []
            for source, sink in ((reader, far_writer), (far_reader, writer)):
                chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)
                tasks += map(asyncio.create_task, (self._receive(source, chunks), self._deliver(chunks, sink)))
            try:
                await asyncio.wait(tasks[1::2], return_when=asyncio.FIRST_COMPLETED)
            finally:
                far_writer.transport.abort()
                for task in tasks:
                    task.cancel()

    async def _receive(self, source: asyncio.StreamReader, chunks: asyncio.Queue[tuple[float, bytes]]) -> None:
        time = asyncio.get_running_loop().time
        with suppress(OSError):
            while data := await source.read(CHUNK_BYTES):
                await chunks.put((time() + self._delay_s, data))
        await chunks.put((time() + self._delay_s, b""))

    async def _deliver(self, chunks: asyncio.Queue[tuple[float, bytes]], sink: asyncio.StreamWriter) -> None:
        time = asyncio.get_running_loop().time
        with suppress(OSError):
            while True:
                due, data = await chunks.get()
                await asyncio.sleep(due - time())
                if not data:
                    return
                sink.write(data)
                await sink.drain()
