"""Decides which columns of a replaced row keep their values, in PostgreSQL and Delta.

A column that no result has belongs to other programs, and keeps its value. Any other column is reset by each result
that lacks it, wherever that result is in the order of results. A sink cannot know that a later result will have a
column, and it cannot revisit the rows that it has replaced. It therefore works as follows:

1. When a replaced row keeps a value that a reset would have removed, the sink marks the column as kept. The mark is
   stored like a result number, in the same transaction as the rows.
2. The sink rejects a write that has a marked column. The user then lists the column in `replace=`, which resets it from
   the first result on, or removes the field from the results.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Sequence

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import SinkRejected
from magnetar.pipelines.sinks.column_types import Column, matching_names


def checked_replace(replace: Sequence[str], key: object) -> tuple[str, ...]:
    """Validates the `replace` argument of a sink. Raises InvalidArgument."""
    if not isinstance(replace, list | tuple) or not all(isinstance(name, str) and name for name in replace):
        raise InvalidArgument(f"replace must be a list of column names (replace=`{replace!r}`)")
    if replace and key is None:
        raise InvalidArgument("replace= has no effect on a table whose rows are appended: also pass key=")
    return tuple(replace)


def replaced_columns(target: str, replace: Sequence[str], columns: Sequence[Column]) -> set[str]:
    """Returns the table's names for the columns in `replace`. Raises SinkRejected if the table lacks one of them."""
    names = matching_names(replace, [column.name for column in columns])
    if unknown := [name for name in replace if name not in names]:
        raise SinkRejected(f"{target} has no column {unknown[0]}, which is listed in replace=")
    return set(names.values())


def mark_of(writer: str, column: str) -> str:
    """Returns the writer name under which a column is marked as kept."""
    return f"{writer} kept {column}"


def check_not_kept(
    target: str, written: Sequence[str], replaced: Collection[str], is_kept: Callable[[str], bool]
) -> None:
    """Raises SinkRejected if one of the written columns is marked as kept."""
    for name in written:
        if name not in replaced and is_kept(name):
            raise SinkRejected(
                f"{target}: a result has the field {name}, but earlier results without this field replaced some rows, "
                f'which kept their old values in that column: remove the field, or pass replace=["{name}"] to the '
                "sink and reset the pipeline to replace those values too"
            )
