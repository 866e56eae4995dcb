"""A plugin of pytest that delays events at random, as a busy machine does: `make test-delayed`.

A test that fails with it relies on an order of events that it does not ensure. Only the process of the tests is
delayed. The seed decides the delays but not the order of threads, so a failure may need a few runs to come again.
"""

import asyncio
import random
import selectors
import threading
import time
from collections.abc import Generator

import pytest
from grpc.aio import _call

TOTAL_S = 0.7
"""Of all delays of one test. Tests may rely on getting an answer within a second."""


class Delays:
    """The delays of one test: few or many, short or long."""

    def __init__(self, seed: str) -> None:
        self._rng = random.Random(seed)
        self._share = self._rng.choice([0.05, 0.2, 0.5])
        self._longest_s = self._rng.choice([0.02, 0.1, 0.3])
        self.left_s = TOTAL_S

    def next_s(self, weight: float = 1.0) -> float:
        """Mostly 0."""
        if self._rng.random() >= self._share * weight:
            return 0.0
        delay_s = min(self._rng.random() * self._longest_s, self.left_s)
        self.left_s -= delay_s
        return delay_s


def delay_calls(delays: Delays, patch: pytest.MonkeyPatch) -> None:
    """A request or answer of gRPC is late, and those of other calls overtake it."""

    def delay(cls: type, name: str) -> None:
        real = getattr(cls, name)

        async def delayed(*arguments):
            if delay_s := delays.next_s():
                await asyncio.sleep(delay_s)
            return await real(*arguments)

        patch.setattr(cls, name, delayed)

    delay(_call.UnaryUnaryCall, "_invoke")
    delay(_call._StreamRequestMixin, "_write")
    delay(_call._StreamResponseMixin, "_read")


def delay_threads(delays: Delays, patch: pytest.MonkeyPatch) -> None:
    """The result of a thread reaches the event loop late."""
    real = asyncio.BaseEventLoop.call_soon_threadsafe

    def delayed(loop, *arguments, **named):
        if threading.get_ident() != loop._thread_id and (delay_s := delays.next_s()):
            time.sleep(delay_s)
        return real(loop, *arguments, **named)

    patch.setattr(asyncio.BaseEventLoop, "call_soon_threadsafe", delayed)


def delay_loops(delays: Delays, patch: pytest.MonkeyPatch) -> None:
    """An event loop pauses between two iterations, and its timers overtake its work."""
    real = selectors.DefaultSelector.select

    def delayed(selector, timeout=None):
        if delay_s := delays.next_s(weight=0.1):  # Iterations are many: they would use up the time at once.
            time.sleep(delay_s)
        return real(selector, timeout)

    patch.setattr(selectors.DefaultSelector, "select", delayed)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--delays", default="1", metavar="SEED", help="the seed of the delays")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    delays = Delays(f"{item.config.getoption('delays')} {item.nodeid}")
    with pytest.MonkeyPatch.context() as patch:
        for delay in (delay_calls, delay_threads, delay_loops):
            delay(delays, patch)
        return (yield)
