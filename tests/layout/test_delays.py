"""The delays of `make test-delayed` depend on private names of gRPC and asyncio: they must still take effect."""

import asyncio

import grpc.aio
import pytest

from testing.delays import TOTAL_S, Delays, delay_calls, delay_loops, delay_threads

DELAY_S = 0.05


class OneDelay:
    def __init__(self):
        self.left = [DELAY_S]

    def next_s(self, weight=1.0):
        return self.left.pop() if self.left else 0.0


async def refused_call():
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="UNIMPLEMENTED"):
            await channel.unary_unary("/no.Service/Method")(b"")
    await server.stop(0)


async def result_of_thread():
    done = asyncio.Event()
    await asyncio.to_thread(asyncio.get_running_loop().call_soon_threadsafe, done.set)
    await done.wait()


@pytest.mark.parametrize(
    ("delay", "work"),
    [(delay_calls, refused_call), (delay_threads, result_of_thread), (delay_loops, lambda: asyncio.sleep(0))],
    ids=["call", "thread", "loop"],
)
async def test_each_kind_of_event_is_delayed(delay, work):
    delays, loop = OneDelay(), asyncio.get_running_loop()
    began = loop.time()
    with pytest.MonkeyPatch.context() as patch:
        delay(delays, patch)
        await work()
    assert not delays.left
    assert loop.time() - began >= DELAY_S


def test_the_delays_of_one_test_are_limited():
    delays = Delays("a seed")
    assert sum(delays.next_s() for _ in range(100_000)) == pytest.approx(TOTAL_S)
