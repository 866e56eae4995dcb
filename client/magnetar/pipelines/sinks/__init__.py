"""Sinks: the databases and data lakes that a pipeline writes its results to.

Each result has a sequence number. A sink stores the number of its last result in the same transaction as the rows, and
writes only if the stored number is the one that the pipeline expects. A repeated write therefore changes nothing, and
if two instances write at the same time, one of them gets a Conflict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from magnetar.client.errors import MagnetarError

if TYPE_CHECKING:
    import pyarrow as pa

JSON_TYPE = {b"type": b"JSON"}
"""Metadata that marks an Arrow field as containing JSON text."""

LAKE_PAUSE_S = 60.0
"""Minimum time between writes to a data lake. Each write creates a file, and many small files slow a lake down."""


class Conflict(MagnetarError):
    """Another write committed first. Nothing was written, and the caller must read the last result number again."""


class SinkUnavailable(MagnetarError):
    """The target is unresponsive, locked or full. The write can be retried later, and may already have succeeded."""


class SinkRejected(MagnetarError):
    """The target rejected the rows, and retrying will not help. Nothing was written."""


class Sink(Protocol):
    """A table or folder that receives the results of a pipeline. All methods block.

    Attributes:
        name: Identifies the target in the pipeline's state and in errors. It contains no secrets, and no host name so
            that a database can move.
        key: The column by which a row replaces an earlier row, or None if rows are appended.
        pause_s: The minimum time between two writes, in seconds.
        widens: Whether an integer column can be widened to a floating-point column.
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
        """Reads the number of the last result that the target has stored for a writer.

        Args:
            writer: The name under which the results are numbered.

        Returns:
            The result number, or 0 if the target has no results from this writer.

        Raises:
            SinkUnavailable: The target is temporarily unavailable.
            SinkRejected: The target cannot be read, and retrying will not help.
        """

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Atomically stores rows and advances the writer's result number from `after` to `last`.

        Creates the table and adds columns as the rows require.

        Args:
            writer: The name under which the results are numbered.
            after: The result number that the target must currently have.
            last: The number of the last result in this write.
            rows: The rows to store.

        Raises:
            Conflict: The target's result number is not `after`.
            SinkUnavailable: The target is temporarily unavailable. The write may have succeeded.
            SinkRejected: The target does not accept the rows.
        """
