"""Builds the errors that all sinks raise.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from magnetar.pipelines.sinks import Conflict, SinkRejected
from magnetar.runtime.extras import install_command

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_FULL = re.compile(r"no space left on device|disk is full|free disk space", re.IGNORECASE)


def conflict(target: str) -> Conflict:
    return Conflict(f"another write to {target} committed first")


@contextmanager
def translated(failure: Callable[[Exception], Exception]) -> Iterator[None]:
    """Raises what `failure` returns for an exception of a library."""
    try:
        yield
    except Conflict, SinkRejected:
        raise
    except Exception as error:
        raise failure(error) from error


def missing_library(sink: str, library: str, extra: str) -> SinkRejected:
    return SinkRejected(f"{sink}() needs {library}: run {install_command(extra)}")


def one_line(error: Exception) -> str:
    """Returns a library's error message on one line, without colour codes or the SQL that SQLAlchemy appends."""
    text = _COLOUR.sub("", str(error)).partition("\n[SQL: ")[0]
    return "No space left on device" if _FULL.search(text) else " ".join(text.split())
