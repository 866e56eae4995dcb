"""Sinks: the databases and data lakes that a pipeline writes its results to.

Each result has a sequence number. A sink stores the number of its last result in the same transaction as the rows, and
writes only if the stored number is the one that the pipeline expects. A repeated write therefore changes nothing, and
if two instances write at the same time, one of them gets a Conflict.

A result is a row or a deletion. In the outbox (the results that wait in the pipeline's state), a deletion is a result
with an empty payload whose message key holds the values of the sink's key columns, encoded like the payload of a row:
`StepResult(b"", key=b'{"id":7}', ...)`. A step may add a deletion only if `can_delete` is true for its sink.

The sink converts each value to the type of its column in the table. If that would change a value, the sink raises
RowsRejected, and the sink writer stops the run or turns the result into a dead letter.
"""

import inspect
from annotationlib import Format
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from magnetar.client.errors import InvalidArgument, MagnetarError

if TYPE_CHECKING:
    import pyarrow as pa

JSON_TYPE = {b"type": b"JSON"}
"""Metadata that marks an Arrow field as containing JSON text."""

MIXED = b"magnetar.mixed"
"""Metadata key of a JSON field whose values are of several types. Its JSON strings stand for plain text."""

MISSING = b"magnetar.missing"
"""Metadata key of a field that some results lack. Its value has one byte per row, which is 1 for those results."""

DOCUMENT = b"magnetar.document"
"""Metadata key of a field whose text is that of JSON documents, as in a mirrored `jsonb` column.

A JSON column stores the text `42` of such a field as a number. Other columns treat it like any text.
"""

LAKE_PAUSE_S = 60.0
"""Minimum time between writes to a data lake. Each write creates a file, and many small files slow a lake down."""


class Conflict(MagnetarError):
    """Another write committed first. Nothing was written, and the caller must read the last result number again."""


class SinkUnavailable(MagnetarError):
    """The target is unresponsive, locked or full. The write can be retried later, and may already have succeeded."""


class SinkRejected(MagnetarError):
    """The target rejected the write, and retrying will not help. Nothing was written."""


class RowsRejected(SinkRejected):
    """The target rejected the values of some rows, and may accept the other rows. Nothing was written.

    Attributes:
        reasons: The reason for each rejected row, by its index. Empty if the target does not say which rows it
            rejected, as with a violated constraint.
    """

    def __init__(self, message: str, reasons: Mapping[int, str] | None = None) -> None:
        super().__init__(message)
        self.reasons = reasons or {}


class Sink(Protocol):
    """A table or folder that receives the results of a pipeline. All methods block.

    A sink may also have a method `columns(writer)`, which returns a `Column` for each column of its table and raises
    the same errors as `last`. Results are then checked against these columns, and their fields may be marked as MIXED,
    MISSING or DOCUMENT. If such a sink has a true attribute `creates_empty`, it may get a write without results, in
    which `last` equals `after`, so that the copy of an empty table exists.

    Attributes:
        name: Identifies the target in the pipeline's state and in errors. It contains no secrets. It also omits the
            host name, so that it stays the same if the database moves to another host.
        key: The column or columns by which a row replaces an earlier row, or None if rows are appended. `key_columns`
            returns them as a tuple.
        pause_s: The minimum time between two writes, in seconds.
        widens: Whether a numeric column can be widened after the table was created. A sink that can do so only in
            some tables has the attribute `widens_own_tables` instead, and sets `widens` in the columns of those.
    """

    @property
    def name(self) -> str: ...
    @property
    def key(self) -> str | tuple[str, ...] | None: ...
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

    def write(
        self, writer: str, after: int, last: int, rows: "pa.Table", deleted: Sequence[bool] | None = None
    ) -> None:
        """Atomically applies rows and deletions, and advances the writer's result number from `after` to `last`.

        Creates the table and adds columns as the rows require.

        Args:
            writer: The name under which the results are numbered.
            after: The result number that the target must currently have.
            last: The number of the last result in this write.
            rows: The results, in order. There may be none.
            deleted: For each row, whether it deletes the row with its key. Only the key columns of a deletion have a
                meaning. The argument is passed only if there are deletions, so a sink that cannot delete may omit it.

        Raises:
            Conflict: The target's result number is not `after`.
            SinkUnavailable: The target is temporarily unavailable. The write may have succeeded.
            RowsRejected: The target does not accept some of the rows.
            SinkRejected: The target does not accept the write.
        """


def key_columns(key: str | Sequence[str] | None) -> tuple[str, ...]:
    """Returns the names of the columns of a sink's key. The tuple is empty if the sink appends rows."""
    return () if key is None else (key,) if isinstance(key, str) else tuple(key)


def checked_key(key: str | Sequence[str] | None) -> str | tuple[str, ...] | None:
    """Validates the `key` argument of a sink, and returns a single column as a string. Raises InvalidArgument."""
    if key is None:
        return None
    names = key_columns(key) if isinstance(key, (str, list, tuple)) else ()
    if not names or not all(isinstance(name, str) and name for name in names) or len(set(names)) < len(names):
        raise InvalidArgument(f"key must be a column name or a list of different column names (key=`{key!r}`)")
    return names[0] if len(names) == 1 else names


def can_delete(sink: Sink) -> bool:
    """Returns whether a sink has a key and its `write` method takes deletions."""
    return sink.key is not None and _takes_deletions(sink)


def can_take_key(sink: Sink) -> bool:
    """Returns whether a sink has no key, and could delete rows if `set_key` gave it one."""
    return vars(sink).get("key", "") is None and _takes_deletions(sink)


def set_key(sink: Sink, columns: Sequence[str]) -> None:
    """Gives a sink the key that its query determines."""
    vars(sink)["key"] = checked_key(list(columns))


def _takes_deletions(sink: Sink) -> bool:
    return "deleted" in inspect.signature(sink.write, annotation_format=Format.FORWARDREF).parameters
