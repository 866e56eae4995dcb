"""Decides whether `ack` of a stream consumer also covers the earlier messages.

It does for a loop that receives and acknowledges by itself, because that loop has passed the earlier messages. Once
another thread or task has acknowledged a message, or has received one while the loop was running, the loop's own `ack`
proves nothing about them either. From then on, every `ack` covers only the messages that it names. The same holds
once the loop has acknowledged out of order.
"""

import asyncio
import threading
from collections.abc import Callable


class Receivers:
    """Tracks the threads or tasks that use one stream consumer.

    Attributes:
        caller: Returns an identity of the calling thread or task.
        latest: The caller that has received last. Call `note` before another one receives.
        is_shared: Whether several threads or tasks handle messages.
    """

    __slots__ = ("_is_running", "_lock", "caller", "is_shared", "latest")

    def __init__(self, *, of_threads: bool) -> None:
        self.caller: Callable[[], object] = threading.get_ident if of_threads else _current_task
        self.latest: object = None
        self.is_shared = False
        self._is_running: Callable[[], bool] | None = None
        self._lock = threading.RLock()

    def note(self) -> None:
        """Records that the caller receives messages."""
        if (caller := self.caller()) == self.latest:
            return
        with self._lock:
            if self._is_running is not None and self._is_running():
                self.is_shared = True
            self.latest = caller
            if isinstance(caller, asyncio.Task):
                self._is_running = lambda: not caller.done()
            else:
                self._is_running = None if caller is None else threading.current_thread().is_alive

    def is_cumulative(self, is_callback: bool = False) -> bool:
        """Returns whether an `ack` that the caller makes now covers the earlier messages.

        Args:
            is_callback: Whether the caller is `on_shards`, which runs in a task of its own while the loop waits for it.
        """
        if self.caller() != self.latest and self.latest is not None and not is_callback:
            self.is_shared = True
        return not self.is_shared


def _current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:  # The call comes from another thread.
        return None
