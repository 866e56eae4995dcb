"""The source of the messages that `testing.message` builds. It records what a handler does with its message."""

from typing import Literal, NamedTuple
from weakref import WeakSet

from magnetar.client._core.completion import Completion
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message, Origin


class Outcome(NamedTuple):
    """What a handler has done with a message from `testing.message`.

    Attributes:
        action: The method of the consumer that it called.
        delay: The seconds that it passed to `nack` or `postpone`, or None.
    """

    action: Literal["nack", "postpone", "dead_letter"]
    delay: float | None = None


class BuiltSource(Origin):
    def __init__(self, topic: str) -> None:
        super().__init__(topic, 0)
        self.outcome: Outcome | None = None
        _in_use.add(self)

    def error(self) -> InvalidArgument:
        return InvalidArgument("this message has no consumer to acknowledge it: use testing.drain() for such a test")

    def extend(self, *arguments: object) -> None:  # type: ignore[override]
        """Does nothing, because the message has no deadline."""

    def record(self, outcome: Outcome) -> Completion:
        """Returns an ended completion. As with a real message, only the first outcome counts."""
        self.outcome = self.outcome or outcome
        done = Completion()
        done.end()
        return done


_in_use = WeakSet[BuiltSource]()


def built_source(message: object) -> BuiltSource | None:
    """Returns the source of a built message, and None for any other object."""
    source = message._batch.source if isinstance(message, Message) else None
    return source if isinstance(source, BuiltSource) else None


def has_built_messages() -> bool:
    """Returns whether a test is using a built message, and so may be calling a handler without a worker."""
    return bool(_in_use)
