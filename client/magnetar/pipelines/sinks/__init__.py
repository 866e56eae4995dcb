"""Databases and lakes to which a pipeline writes its results.

Each result has a number. A sink stores the number of its last result in the same transaction as the rows, and writes
only while that number is the one that the pipeline knows. So a repeated write changes nothing, and of two instances
that write at the same time one gets a Conflict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from magnetar.client.errors import MagnetarError

if TYPE_CHECKING:
    import pyarrow as pa

JSON_TYPE = {b"type": b"JSON"}
"""Metadata of an Arrow field: its text is JSON."""

LAKE_PAUSE_S = 60.0
"""Between two writes to a lake: each makes a file, and many small files make a lake slow."""


class Conflict(MagnetarError):
    """Another write was faster. Nothing was written: ask for the last number again."""


class SinkUnavailable(MagnetarError):
    """The target does not answer, is locked or full. The same write succeeds later, or it has succeeded already."""


class SinkRejected(MagnetarError):
    """The target does not take these rows, and waiting does not change that. Nothing was written."""


class Sink(Protocol):
    """A table, or a folder. All its methods block.

    name      of the target in the state of the pipeline and in errors. It has no secrets and no host, so that a
              database can move
    key       column by which a row replaces an earlier one; None: rows are added
    pause_s   least time between two writes
    widens    whether a column of integers can become one of fractions
    """

    @property
    def name(self) -> str: ...
    @property
    def key(self) -> str | None: ...
    @property
    def pause_s(self) -> float: ...
    @property
    def widens(self) -> bool: ...

    def last(self, writer: str) -> int:
        """Number of the last result that the target has from this writer; 0: none. Raises SinkUnavailable,
        SinkRejected."""

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Store the rows up to the number `last`, all or none, and only while the target is at `after`.

        The table is made, and gets new columns, as the rows need them. Raises Conflict, SinkUnavailable, SinkRejected.
        """
