"""A lightweight future that completes once, with success or an error, and that many callers can await.

One object serves a whole group of messages, which avoids an allocation per message. Callers register a listener. The
listener is called once, when the completion ends or is replaced by other completions, and must then check the state.

Pure: this module does no I/O and uses no event loop.
"""

from collections.abc import Callable

from magnetar.client.errors import MagnetarError


class Completion:
    """The shared outcome of a group of operations.

    Attributes:
        ended: Whether the outcome is known and final.
        error: The failure. None on success, or if the completion has not ended.
        listened: The number of members of the group that have a listener.
    """

    __slots__ = ("_listeners", "ended", "error", "listened")

    def __init__(self) -> None:
        self.ended = False
        self.error: MagnetarError | None = None
        self.listened = 0
        self._listeners: list[Callable[[], None]] | None = None

    def listen(self, listener: Callable[[], None], members: int = 1) -> None:
        """Calls the listener once when the completion ends, or immediately if it has already ended."""
        self.listened += members
        if self.ended:
            listener()
        elif self._listeners is None:
            self._listeners = [listener]
        else:
            self._listeners.append(listener)

    def hurry(self) -> None:
        """Reports, from any thread, that somebody waits for the outcome."""

    def end(self, error: MagnetarError | None = None) -> None:
        """Sets the outcome. Only the first call has an effect."""
        if not self.ended:
            self.ended = True
            self.error = error
            self._notify()

    def _notify(self) -> None:
        listeners, self._listeners = self._listeners, None
        for listener in listeners or ():
            listener()


class Both(Completion):
    """A completion that ends when two other completions have both ended. It has the first error of the two, if any."""

    __slots__ = ("_parts",)

    def __init__(self, *parts: Completion) -> None:
        super().__init__()
        self._parts = parts
        for part in parts:
            part.listen(self._check)

    def _check(self) -> None:
        if all(part.ended for part in self._parts):
            self.end(next((part.error for part in self._parts if part.error is not None), None))
