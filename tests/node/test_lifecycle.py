"""Parts are stopped in the reverse order, within a time limit."""

import asyncio
import platform
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest

from magnetar.node.lifecycle import Stack

AFTER_A_PEAK = """
import asyncio, psutil
from magnetar.node.lifecycle import release_free_memory

blocks = [b"x" * (50_000 + number % 2) for number in range(1_000)]
blocks = blocks[::50] + blocks[-1:]
before = psutil.Process().memory_info().rss
asyncio.run(release_free_memory())
print(before - psutil.Process().memory_info().rss)
"""


def noting(stopped: list[str], name: str) -> Callable[[], Awaitable[None]]:
    async def stop() -> None:
        stopped.append(name)

    return stop


async def test_parts_stop_in_the_reverse_order_whatever_one_of_them_raises() -> None:
    async def fail() -> None:
        raise OSError("no")

    stack, stopped = Stack(), list[str]()
    stack.push("first", noting(stopped, "first"))
    stack.push("failing", fail)
    stack.push("last", noting(stopped, "last"))
    assert await stack.close_in_time()
    assert stopped == ["last", "first"]


async def test_stopping_ends_in_time_even_if_a_part_ignores_its_cancellation() -> None:
    going_on = asyncio.Event()

    async def stubborn() -> None:
        while not going_on.is_set():
            try:
                await going_on.wait()
            except asyncio.CancelledError:
                continue

    stack, stopped = Stack(), list[str]()
    stack.push("never reached", noting(stopped, "never reached"))
    stack.push("stubborn", stubborn)
    stack.stop_s = lambda: 0.05
    assert not await stack.close_in_time()
    assert stopped == []
    going_on.set()


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's allocator")
def test_free_memory_between_blocks_in_use_is_returned_to_the_operating_system() -> None:
    released_bytes = int(subprocess.check_output([sys.executable, "-c", AFTER_A_PEAK]))
    assert released_bytes > 40_000_000
