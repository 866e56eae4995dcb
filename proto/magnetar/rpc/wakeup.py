"""A lightweight signal on which a task that sends or commits frames waits for more work."""

import asyncio


class Wakeup:
    """Lets one task at a time wait until another task notifies it. Create it in the event loop that uses it.

    A notification is lost if no task is waiting, so do not `await` between checking the condition and calling `wait`.

    This class makes a third as many function calls as `asyncio.Event`, which matters because each message wakes about a
    dozen tasks.
    """

    __slots__ = ("_create_future", "_waiter")

    def __init__(self) -> None:
        self._create_future = asyncio.get_running_loop().create_future
        self._waiter: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        """Returns a future that completes at the next `notify`. The future may be cancelled."""
        assert self._waiter is None or self._waiter.done(), "only one task can wait"
        self._waiter = waiter = self._create_future()
        return waiter

    def notify(self) -> None:
        waiter = self._waiter
        if waiter is not None:
            self._waiter = None
            if not waiter.done():
                waiter.set_result(None)
