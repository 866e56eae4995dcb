"""The format of the state topic: a sequence of commits, each stored in one or more messages.

A message is an Arrow IPC stream. Its rows are state changes, and its metadata identifies its commit. A commit takes
effect once its last part is stored, and that part also carries a summary of the state. A row that is too large for one
message is stored in pieces.

Only the functions that handle rows import pyarrow, because the console reads summaries without it.

Pure: this module does no I/O.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from magnetar.client.errors import MagnetarError
from magnetar.pipelines._state.arrow_metadata import schema_metadata

FORMAT = 1
PART_BYTES_MAX = 1 << 20
"""Maximum size of the rows in one part, unless a single row is larger."""

WHOLE_BYTES_MAX = 1 << 20
"""The maximum size of a row that is stored whole.

A larger row is stored in pieces of this size, because together with its key and columns it might not fit in a message.
"""

ROW_BYTES = 64
"""Overhead counted for each row in addition to its values."""

PIECE = "piece"
"""The space (a section of the state, see `store.py`) under which the pieces of a large row are stored.

The key is `last` for the final piece of a row, and `more` for the others.
"""

BEGIN, COMMIT, RESET = "begin", "commit", "reset"
"""The kinds of message. A reset is a commit that first empties the spaces listed in `store.FORGOTTEN`."""

COLUMNS = {
    "space": "string",
    "key": "string",
    "value": "binary",
    "message_key": "binary",
    "event_time": "int64",
    "properties": "string",
}
"""The names and Arrow types of the columns of a message."""


class StateUnreadable(MagnetarError):
    """The state topic contains data that this version cannot read, or part of the state is missing."""


class StateRow(NamedTuple):
    """A value in the state. For a result, the payload and the other message fields. `properties` is a JSON object."""

    value: bytes
    message_key: bytes | None = None
    event_time_us: int | None = None
    properties: str | None = None

    @property
    def size_bytes(self) -> int:
        return ROW_BYTES + len(self.value) + len(self.message_key or b"") + len(self.properties or "")


Change: TypeAlias = tuple[str, str, StateRow | None]
"""The space, the key, and the new row (None for a deletion)."""


class CommitPart(NamedTuple):
    """One message of the state topic.

    Attributes:
        mark: Identifies the instance that wrote the message.
        number: The sequence number of the commit within that instance.
        part: The zero-based index of this part among the commit's `parts`.
        oldest: The offset of the oldest message that the state needs.
        summary: A summary of the state after the commit (see `summary.py`). Only the last part has it.
    """

    kind: str
    mark: str
    number: int
    part: int
    parts: int
    oldest: int
    changes: Sequence[Change]
    summary: Mapping[str, Any] | None = None

    @property
    def ends_commit(self) -> bool:
        """Whether this part completes its commit. Brokers never store a part without the preceding parts."""
        return self.kind != BEGIN and self.part + 1 == self.parts


def encode(
    kind: str,
    mark: str,
    number: int,
    oldest: int,
    changes: Sequence[Change],
    summary: Mapping[str, Any] | None = None,
) -> list[bytes]:
    """Encodes a commit as messages."""
    groups = list(_groups(changes)) or [[]]
    last = len(groups) - 1
    return [
        encode_part(CommitPart(kind, mark, number, part, len(groups), oldest, group, summary if part == last else None))
        for part, group in enumerate(groups)
    ]


def encode_part(part: CommitPart) -> bytes:
    """Encodes one part of a commit as a message payload, which `decode_part` reads."""
    facts = {**part._asdict(), "format": FORMAT}
    del facts["changes"]
    return _stream(part.changes, json.dumps(facts))


def _stream(changes: Sequence[Change], facts: str) -> bytes:
    import pyarrow as pa

    rows = [(space, key, *(row or (None,) * 4)) for space, key, row in changes]
    schema = pa.schema(COLUMNS.items(), {"magnetar": facts})
    columns = [pa.array([row[index] for row in rows], field.type) for index, field in enumerate(schema)]
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, schema) as writer:
        writer.write_batch(pa.record_batch(columns, schema=schema))
    return bytes(sink.getvalue())


def decode_part(payload: bytes, *, with_changes: bool = True) -> CommitPart:
    """Decodes a message. Without its changes, this is much faster and does not need pyarrow. Raises StateUnreadable."""
    try:
        facts = json.loads(schema_metadata(payload, b"magnetar"))
        if facts.pop("format") > FORMAT:
            raise StateUnreadable("the state was written by a newer version: run the pipeline with that version")
        return CommitPart(**facts, changes=_changes(payload) if with_changes else ())
    except (KeyError, TypeError, ValueError) as error:
        raise StateUnreadable(f"a message of the state topic is not a commit: {error}") from None


def _changes(stream: bytes) -> list[Change]:
    """Returns the rows of an Arrow stream. Raises ValueError or KeyError."""
    import pyarrow as pa

    try:
        with pa.ipc.open_stream(stream) as reader:
            columns = reader.read_all().to_pydict()
    except pa.ArrowException as error:
        raise ValueError(str(error)) from None
    rows = zip(*(columns[name] for name in COLUMNS), strict=True)
    return [(space, key, None if row[0] is None else StateRow(*row)) for space, key, *row in rows]


class CommitAssembly:
    """Assembles parts into commits. A commit that an instance did not finish is dropped."""

    def __init__(self) -> None:
        self._parts: list[CommitPart] = []

    def add(self, part: CommitPart) -> list[Change] | None:
        """Adds a part. Returns the changes of the commit if this part completes it, and None otherwise."""
        continued = bool(self._parts) and (part.mark, part.number) == (self._parts[-1].mark, self._parts[-1].number)
        if not continued:
            self._parts = []
        if part.part != len(self._parts):
            return None
        self._parts.append(part)
        if len(self._parts) < part.parts:
            return None
        whole, self._parts = self._parts, []
        return list(_joined(change for one in whole for change in one.changes))


def _groups(changes: Sequence[Change]) -> Iterator[Sequence[Change]]:
    start, size = 0, 0
    for index, (space, key, row) in enumerate(changes):
        cost = len(space) + len(key) + (row.size_bytes if row else ROW_BYTES)
        if size + cost > PART_BYTES_MAX and index > start:
            yield changes[start:index]
            start, size = index, 0
        size += cost
        if cost > WHOLE_BYTES_MAX:
            for piece in _pieces(changes[index]):
                yield [piece]
            start, size = index + 1, 0
    if start < len(changes):
        yield changes[start:]


def _pieces(change: Change) -> Iterator[Change]:
    """Divides a change with a large row into pieces, which `_joined` puts together again."""
    whole = _stream([change], "")
    for at in range(0, len(whole), WHOLE_BYTES_MAX):
        is_last = at + WHOLE_BYTES_MAX >= len(whole)
        yield PIECE, "last" if is_last else "more", StateRow(whole[at : at + WHOLE_BYTES_MAX])


def _joined(changes: Iterable[Change]) -> Iterator[Change]:
    pieces: list[bytes] = []
    for space, key, row in changes:
        if space != PIECE or row is None:
            yield space, key, row
            continue
        pieces.append(row.value)
        if key == "last":
            yield from _changes(b"".join(pieces))
            pieces = []
