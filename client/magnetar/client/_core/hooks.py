"""The two hooks through which `magnetar.integrations.tracing` extends the client. Both are None if tracing is off."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol


class MessageHooks(Protocol):
    """Observes how the application processes a `Message`."""

    def processing(self, message: Any) -> AbstractContextManager[object]:
        """Returns a context manager that encloses a worker's handler."""

    def entered(self, message: Any) -> None:
        """Records the start of a `with message:` block."""

    def exited(self, message: Any, error: BaseException | None) -> None:
        """Records the end of a `with message:` block."""


producer_class: Callable[..., Any] | None = None
"""Creates the producers of `Client.producer`, in place of the class `Producer`."""

messages: MessageHooks | None = None
