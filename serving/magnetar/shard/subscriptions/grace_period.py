"""The time in which the consumers of a shard's former owner may reconnect.

Until then a queue delivers nothing: the messages that they hold must not go to others. And the shard of a stream stays
with the consumer that was active.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress


class GracePeriod:
    """It ends earlier when all consumers that the former owner had are attached.

    ends_at    in the loop's time
    on_change  called when it has begun or ended
    """

    def __init__(self, ends_at: float, on_change: Callable[[], None]) -> None:
        self._ends_at = ends_at
        self._on_change = on_change
        self._timer: asyncio.TimerHandle | None = None
        self._expected: dict[str, None] = {}
        self._arrived = asyncio.Event()

    @property
    def is_running(self) -> bool:
        return self._timer is not None

    def expect(self, names: Iterable[str], until: float) -> None:
        """These consumers are not back yet, and have until this time of the loop.

        One without a name cannot be recognised when it reconnects: then only the time counts.
        """
        self._expected = dict.fromkeys(names)
        self._ends_at = until
        if not self._expected:
            self.end()

    def begin(self) -> None:
        """The first consumer of a queue is attached."""
        loop = asyncio.get_running_loop()
        if self._timer is None and loop.time() < self._ends_at:
            self._timer = loop.call_at(self._ends_at, self.end)
            self._on_change()

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._ends_at = None, 0.0
        self._on_change()

    def arrived(self, name: str) -> None:
        """This consumer is attached."""
        self._arrived.set()
        if name and name in self._expected:
            del self._expected[name]
            if not self._expected:
                self.end()

    async def until_turn(self, consumer: str, is_vacant: Callable[[], bool], *, stands_by: bool) -> None:
        """Waits until this consumer of a stream may attach: after the one that was active at the former owner.

        `stands_by`: it was another one. After a crash of the former owner, nothing else is known of it. `is_vacant`: no
        consumer is attached.
        """
        active = next(iter(self._expected), None)

        def comes_later() -> bool:
            if active is None:
                return stands_by and is_vacant()
            return consumer != active and active in self._expected

        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._ends_at):
                while comes_later():
                    await self._arrived.wait()
                    self._arrived.clear()
