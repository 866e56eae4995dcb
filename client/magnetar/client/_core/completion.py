"""Something that ends once, with success or an error, and that many callers may await. Pure: it has no event loop.

One object serves a whole group of messages, so that a single message costs none. Callers register a listener. It is
called once, when the completion ends or other ones take its place, and then checks the state.
"""

from __future__ import annotations

from collections.abc import Callable

from magnetar.client.errors import MagnetarError


class Completion:
    """ended     the outcome is known and final
    error     why it failed; None for success, or if it has not ended
    listened  how many members of the group have a listener
    """

    __slots__ = ("_listeners", "ended", "error", "listened")

    def __init__(self) -> None:
        self.ended = False
        self.error: MagnetarError | None = None
        self.listened = 0
        self._listeners: list[Callable[[], None]] | None = None

    def listen(self, listener: Callable[[], None], members: int = 1) -> None:
        """Call the listener once, at the end, or now if it has ended."""
        self.listened += members
        if self.ended:
            listener()
        elif self._listeners is None:
            self._listeners = [listener]
        else:
            self._listeners.append(listener)

    def end(self, error: MagnetarError | None = None) -> None:
        """Set the outcome. Only the first call counts."""
        if not self.ended:
            self.ended = True
            self.error = error
            self._notify()

    def _notify(self) -> None:
        listeners, self._listeners = self._listeners, None
        for listener in listeners or ():
            listener()


class Both(Completion):
    """Ends when both parts have ended, with the first error."""

    __slots__ = ("_parts",)

    def __init__(self, *parts: Completion) -> None:
        super().__init__()
        self._parts = parts
        for part in parts:
            part.listen(self._check)

    def _check(self) -> None:
        if all(part.ended for part in self._parts):
            self.end(next((part.error for part in self._parts if part.error is not None), None))
