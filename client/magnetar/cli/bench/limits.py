"""The limits of this machine: how fast its disk and gRPC are without Magnetar."""

import asyncio
import os
import statistics
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from magnetar.rpc.channel import open_channel

DISK_PROBE_S = 0.8
DISK_PROBE_BYTES = 512 << 10
GRPC_PROBE_FRAMES = 2000
GRPC_PROBE_FRAME_BYTES = 100
GRPC_PROBE_BLOCKS = 200
GRPC_PROBE_BLOCK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Limits:
    """The speeds of the disk and of gRPC, as measured by `probe_disk` and `probe_grpc`."""

    disk_mb_per_s: float
    grpc_frames_per_s: float
    grpc_mb_per_s: float

    def or_better(self, other: Limits) -> Limits:
        return Limits(
            max(self.disk_mb_per_s, other.disk_mb_per_s),
            max(self.grpc_frames_per_s, other.grpc_frames_per_s),
            max(self.grpc_mb_per_s, other.grpc_mb_per_s),
        )


async def probe(folder: Path) -> Limits:
    return Limits(await asyncio.to_thread(probe_disk, folder), *await probe_grpc())


def probe_disk(folder: Path) -> float:
    """Returns the MB/s of 512 KiB writes with fdatasync in this directory, which bounds a log's throughput."""
    block = os.urandom(DISK_PROBE_BYTES)
    path = folder / "disk-probe"
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    rates: list[float] = []
    try:
        stop_at = time.perf_counter() + DISK_PROBE_S
        # Measure at least once, even if a busy machine has paused this thread until after the deadline.
        while not rates or time.perf_counter() < stop_at:
            begin = time.perf_counter()
            for _ in range(8):
                os.write(descriptor, block)
                getattr(os, "fdatasync", os.fsync)(descriptor)  # macOS has no fdatasync.
            rates.append(8 * DISK_PROBE_BYTES / (time.perf_counter() - begin) / 1e6)
    finally:
        os.close(descriptor)
        path.unlink()
    return statistics.median(rates)


async def probe_grpc() -> tuple[float, float]:
    """Returns frames/s for 100-byte frames and MB/s for 1 MiB frames, over one loopback stream in this process."""

    async def echo(_requests: Any, context: Any) -> None:
        while await context.read() is not grpc.aio.EOF:
            await context.write(b"")

    handler = grpc.stream_stream_rpc_method_handler(echo)
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("probe", {"Echo": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with open_channel(f"127.0.0.1:{port}") as channel:
            frames_s = await _echo(channel, os.urandom(GRPC_PROBE_FRAME_BYTES), GRPC_PROBE_FRAMES, 256)
            blocks_s = await _echo(channel, os.urandom(GRPC_PROBE_BLOCK_BYTES), GRPC_PROBE_BLOCKS, 16)
    finally:
        await server.stop(0)
    return GRPC_PROBE_FRAMES / frames_s, GRPC_PROBE_BLOCKS * GRPC_PROBE_BLOCK_BYTES / blocks_s / 1e6


async def _echo(channel: Any, frame: bytes, count: int, window: int) -> float:
    call = channel.stream_stream("/probe/Echo")()
    capacity = asyncio.Semaphore(window)

    async def read() -> None:
        for _ in range(count):
            await call.read()
            capacity.release()

    begin = time.perf_counter()
    reader = asyncio.create_task(read())
    for _ in range(count):
        await capacity.acquire()
        await call.write(frame)
    await reader
    elapsed = time.perf_counter() - begin
    await call.done_writing()
    await call.code()  # Let the server's handler finish. If it were interrupted, it would log an error on stderr.
    return elapsed
