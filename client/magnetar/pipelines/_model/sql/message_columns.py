"""Makes the keys and properties of messages columns of queries.

A message column is added to the JSON of a row before the row is converted. Tables, windows and sessions therefore keep
it like any field. A program has to ask for it, because the payloads of some topics have fields with the same names.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.json_values import json_text, object_of
from magnetar.pipelines._model.row_group import RowGroup

MESSAGE_TYPES = {"_key": "VARCHAR", "_properties": "MAP(VARCHAR, VARCHAR)"}


def message_types(names: Sequence[str], declared: Mapping[str, str]) -> dict[str, str]:
    """Returns the type of each message column that a program asks for. Raises InvalidArgument."""
    if not isinstance(names, list | tuple) or not all(name in MESSAGE_TYPES for name in names):
        raise InvalidArgument(f'message_columns must be a list of "_key" and "_properties" (message_columns=`{names}`)')
    return {name: declared.get(name, type) for name, type in MESSAGE_TYPES.items() if name in names}


def check_stored(names: Collection[str], payloads: Iterable[bytes]) -> None:
    """Raises InvalidArgument if a table has stored a row without one of these columns, which would read as NULL."""
    for payload in filter(None, payloads):
        for name in (one for one in names if not _may_have(payload, [one])):
            raise InvalidArgument(
                f"the stored rows of a table lack the message column {name}: read the table again with "
                "`magnetar pipelines reset`:"
            )


def with_message_columns(types: Mapping[str, str], rows: RowGroup) -> RowGroup:
    """Returns the rows with these columns, which replace fields of the same names. Raises StepFailed."""
    return RowGroup([_with_values(types, row) for row in rows]) if types else rows


def _with_values(types: Mapping[str, str], row: InputRow) -> InputRow:
    payload = row.payload.strip()
    if not payload.startswith(b"{"):  # It is a deletion, or will become a dead letter.
        return row
    values = {name: _key(row, type) if name == "_key" else dict(row.properties) for name, type in types.items()}
    if _may_have(payload, values):
        with suppress(ValueError):
            return row._replace(payload=json_text(object_of(payload) | values).encode())
    fields = payload[1:].lstrip()
    return row._replace(payload=json.dumps(values)[:-1].encode() + (b"" if fields == b"}" else b",") + fields)


def _may_have(payload: bytes, names: Collection[str]) -> bool:
    return any(f'"{name}"'.encode() in payload for name in names)


def _key(row: InputRow, type: str) -> str | None:
    if row.key is not None and type == "BLOB":
        return (row.key.encode() if isinstance(row.key, str) else row.key).hex()
    try:
        return row.key.decode() if isinstance(row.key, bytes) else row.key
    except UnicodeDecodeError:
        raise StepFailed(
            f'the key of a message is not text: declare columns={{"_key": "BLOB"}} ({row.described})'
        ) from None
