"""Lets a pipeline notice that a table was dropped or emptied, which leaves the result number of a database in place.

A sink's method `_contents(writer)` looks at the table at the start. A running pipeline must look within the write,
which would otherwise create the table again. `Sink.write` has no argument for that, so the observer is a context
variable.

Pure: this module does no I/O.
"""

from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum, auto

from magnetar.pipelines.sinks import SinkRejected


class Contents(Enum):
    """What a sink's table has. A table whose rows the sink cannot see counts as having rows."""

    MISSING = auto()
    EMPTY = auto()
    ROWS = auto()


class TableMissing(SinkRejected):
    """A write must not go to a missing or empty table, which would lack the earlier results."""


observer: ContextVar[Callable[[Contents], None] | None] = ContextVar("observer", default=None)
"""Receives the contents that a write finds. It may raise TableMissing."""


def observe(find: Callable[[], Contents]) -> None:
    """Shows the observer, if there is one, what a table has. A write calls this before it changes anything."""
    if (receive := observer.get()) is not None:
        receive(find())
