"""A group of rows of one topic, with the fields that queries need stored as columns.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import overload

from magnetar.pipelines._model.functions import InputRow


class RowGroup(Sequence[InputRow]):
    """A sequence of rows that also exposes their fields as lists, each with one entry per row.

    Attributes:
        payloads: The payloads as they were sent. A payload with a schema is converted to JSON only in its row.
    """

    def __init__(self, rows: Sequence[InputRow] = ()) -> None:
        self._rows = rows
        self.payloads: list[bytes] = [row.payload for row in rows]
        self.shards: list[int] = [row.shard for row in rows]
        self.offsets: list[int] = [row.offset for row in rows]
        self.publish_times_us: list[int | None] = [row.publish_time_us for row in rows]
        self.event_times_us: list[int | None] = [row.event_time_us for row in rows]
        self.is_new: list[bool] = [row.is_new for row in rows]

    @classmethod
    def of(cls, rows: Sequence[InputRow]) -> RowGroup:
        return rows if isinstance(rows, RowGroup) else RowGroup(rows)

    def __len__(self) -> int:
        return len(self.payloads)

    @overload
    def __getitem__(self, index: int) -> InputRow: ...
    @overload
    def __getitem__(self, index: slice) -> list[InputRow]: ...
    def __getitem__(self, index: int | slice) -> InputRow | list[InputRow]:
        if isinstance(index, slice):
            return [self._row(one) for one in range(*index.indices(len(self)))]
        if not -len(self) <= index < len(self):
            raise IndexError(index)
        return self._row(index)

    def key(self, index: int) -> str | bytes | None:
        """Returns the message key of a row."""
        return self._rows[index].key

    def _row(self, index: int) -> InputRow:
        return self._rows[index]
