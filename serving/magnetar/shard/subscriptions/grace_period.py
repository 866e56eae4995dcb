"""The grace period in which the consumers of a shard's former owner may reconnect.

When a shard moves to another broker, the new owner does not know which messages consumers still hold until they
reconnect. During this period a queue delivers nothing, because the messages that those consumers hold must not go to
other consumers. For a stream, the shard is reserved for the consumer that was active.

The period is only a limit. A queue ends it as soon as one of these is true:

- All consumers that the former owner named in a hand-off have attached.
- As many consumers have returned as they say there were (`consumer_count.py`).
- Every message that the former owner may have delivered is acknowledged, or held by a consumer that has returned.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress


class GracePeriod:
    """The grace period of one subscription. It ends early once all of the former owner's consumers have attached.

    Args:
        ends_at: The event loop time at which the period ends.
        on_change: Called when the period begins or ends.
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
        """Sets the consumers that have not reconnected yet, and their deadline in event loop time.

        A consumer without a name cannot be recognised when it reconnects, so if one is expected, the period lasts until
        the deadline.
        """
        self._expected = dict.fromkeys(names)
        self._ends_at = until
        if not self._expected:
            self.end()

    def begin(self) -> None:
        """Starts the period when the first consumer of a queue attaches."""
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
        """Records that this consumer has attached."""
        self._arrived.set()
        if name and name in self._expected:
            del self._expected[name]
            if not self._expected:
                self.end()

    async def wait_to_attach(self, consumer: str, is_vacant: Callable[[], bool], *, stands_by: bool) -> None:
        """Makes a stream consumer wait, so that the consumer that was active on the former owner can attach first.

        Args:
            is_vacant: Returns whether no consumer is attached.
            stands_by: Whether this consumer reports that it was on standby, which implies that another consumer was
                active. If the former owner crashed, this report is the only sign that an active consumer is expected.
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
