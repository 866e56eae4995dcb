"""The in-memory state of a pipeline, which also tracks how much of the changelog is still needed.

The state is divided into *spaces*, each of which maps keys to values:

- `pipeline`: The input topics and tables, the host, `life` (the random id of this state) and `generation` (a number
  that each reset increases). The names of the producers and subscriptions are built from the last two.
- `position/<topic>`: The first processed offset and the next offset, by shard id. See `progress.py`.
- `state/<step>`: The function's `state` dict, with keys as JSON. For the values, see `_model/state_values.py`.
- `columns`: The columns that queries see, by topic.
- `result-columns`: The columns of the results, by sink.
- `result-keys`: Whether the results of a step have had the keys of their input messages, by step.
- `table/<topic>`: The newest row, by key.
- `table-keys`: The key columns that were found for a table, by topic. See `_sql/running/table_keys.py`.
- `deleted/<topic>`: The recently deleted keys of a table with partitions. See `table_order.py`.
- `windows/<step>`: The end of the last closed window, and the first needed row of each shard. See `windows.py`.
- `deferred`: The offsets that joins have yet to process. See `deferred_rows.py`.
- `versions/<step>/<topic>`: The rows in a table's history, by time and key.
- `running/<step>/<name>`: The state of a running query. See `_sql/running/keyed_state.py`.
- `steps`: The definition with which each step last ran. See `step_records.py`.
- `former-queries`, `former/keys/<target>` and `staged/<target>`: What a rebuild needs to replace the results of former
  queries. See `former_results.py`.
- `former/steps/<offset>/<step>/<name>`: The definition and the published keys that a running query had at a reset.
- `dropped`: A digest of the definition with which `--drop` last emptied a step, by step.
- `counts`: The counters that `magnetar pipelines list` shows.
- `target`: The number of the last result, by target.
- `filled-after`: What the table of each sink must have. See `sink_tables.py`.
- `geo-terms`: The term of each replicated namespace at the last start in its primary.
- `result/<target>`: The results that may not have been delivered, by number.

Pure: this module does no I/O.
"""

import heapq
import json
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any

from magnetar.pipelines._state.checkpoint import Change, StateRow
from magnetar.pipelines._state.spill_file import RowsInFile, StateFile, StateFull

PIPELINE, POSITIONS, WINDOWS = "pipeline", "position/", "windows/"
TABLES, DELETED, VERSIONS, RUNNING = "table/", "deleted/", "versions/", "running/"
COUNTS, RESULTS, DROPPED = "counts", "result/", "dropped"
COLUMNS, RESULT_COLUMNS, RESULT_KEYS = "columns", "result-columns", "result-keys"
TABLE_KEYS, FUNCTIONS, TARGETS = "table-keys", "state/", "target"
STEPS, FORMER_QUERIES, STAGED = "steps", "former-queries", "staged/"
FORMER, FORMER_KEYS, FORMER_STEPS = "former/", "former/keys/", "former/steps/"

FILLED_AFTER, DEFERRED, GEO_TERMS = "filled-after", "deferred", "geo-terms"

RESET_FROM = "reset"
"""Key, in the `pipeline` space, that is set between a reset and the next start.

It is `earliest`, `earlier` if the reset returns to some of the processed rows, or else `later`.
"""

LAST_RESET = "last-reset"
"""Key, in the `pipeline` space, to which the next start moves the value of RESET_FROM."""

FORGOTTEN_SHARDS = "forgotten-shards/"
"""Followed by a topic, the key in the `pipeline` space of the subscription whose position in a shard was deleted."""

SEEN = "seen/"
"""Followed by a topic, the key in the `pipeline` space of what the last start has seen of it. See `progress.py`."""

PROGRAM = "program"
"""Key, in the `pipeline` space, of the name, the inputs and the target of each step at the last start."""

SOURCE_KEYS = "source-keys"
"""The space with the key columns that the last row of each mirrored topic had."""

DEBEZIUM_COLUMNS = "debezium-columns"
"""The space with the last columns and heartbeat of each topic from Debezium, and each shard's source position."""

CLOSED = "closed"
"""Key of the end of the last closed window. The same space holds the first needed row of each shard."""

UNAVAILABLE = "away"
"""Key, in the `pipeline` space, of the names of the unavailable targets."""

LOG_BYTES_MIN = 64 << 20
"""The changelog size below which the changelog is not compacted."""

BESIDE_ROWS_MAX = 64 << 10
"""The upper bound for the estimated overhead of a commit, which is its size minus the size of its rows.

A larger difference comes from the keys of the rows, and is not overhead.
"""

MEMORY_BYTES_MAX = 64 << 20
"""Bytes of rows kept in memory. Small rows use up to ten times their size. Above this limit, the spaces that grow with
user data are spilled to a file.
"""

STATE_BYTES_MAX = 10 << 30

LARGE = (FUNCTIONS, TABLES, DELETED, VERSIONS, RUNNING, FORMER, STAGED)
"""Name prefixes of the spaces that grow with user data."""

FORGOTTEN = (POSITIONS, FUNCTIONS, WINDOWS, DEFERRED, RUNNING, SOURCE_KEYS, DEBEZIUM_COLUMNS)
"""The spaces that a reset empties. Tables are kept, because their topics may have deleted the rows."""


class PipelineState:
    """Rows by space and key. Changes are collected for the next commit.

    Args:
        is_temporary: Whether the state is never committed, so that its changes need not be collected.

    Attributes:
        _sizes: The bytes of rows in each space.
        _ages: The offset at which each row was last committed, oldest first. Spilled rows have their age in the file.
        _log: The offset and size of each commit, starting with the oldest commit that is still needed.
    """

    def __init__(self, *, is_temporary: bool = False) -> None:
        self._is_temporary = is_temporary
        self._spaces: dict[str, MutableMapping[str, StateRow]] = {}
        self._file: StateFile | None = None
        self._sizes: Counter[str] = Counter()
        self._changed: dict[tuple[str, str], None] = {}
        self._ages: OrderedDict[tuple[str, str], int] = OrderedDict()
        self._log: deque[tuple[int, int]] = deque()
        self._log_bytes = self._large_bytes = 0
        self._bytes_beside_rows = 0
        """The overhead that a commit adds to the log beyond its rows, as measured at the last commit."""
        self.living_bytes = 0

    def rows(self, space: str) -> Mapping[str, StateRow]:
        return self._spaces.get(space, {})

    def keys(self, space: str) -> Iterator[str]:
        """Returns the keys of a space in ascending order. The caller may change their rows meanwhile."""
        rows = self.rows(space)
        return iter(rows if isinstance(rows, RowsInFile) else sorted(rows))

    @property
    def spaces(self) -> list[str]:
        """The spaces that have rows."""
        return [space for space, rows in self._spaces.items() if rows]

    @property
    def has_changed(self) -> bool:
        return bool(self._changed)

    @property
    def changed_rows(self) -> int:
        return len(self._changed)

    @property
    def oldest(self) -> int:
        """The offset of the oldest commit that is still needed, or 0 if there is none yet."""
        in_memory = next(iter(self._ages.values()), None)
        in_file = None if self._file is None else self._file.oldest
        return min((age for age in (in_memory, in_file) if age is not None), default=0)

    @property
    def kept_bytes(self) -> int:
        """The size that the state would have after a reset."""
        return sum(size for space, size in self._sizes.items() if not space.startswith(FORGOTTEN))

    def committed_at(self, space: str, key: str) -> int | None:
        """Returns the offset of the commit that holds an in-memory row, or None if the row is not committed."""
        return self._ages.get((space, key))

    def put(self, space: str, key: str, row: StateRow | None) -> None:
        """Change a row; None deletes it. Raises StateFull."""
        self._set(space, key, row)
        if row is not None and self.living_bytes > STATE_BYTES_MAX:
            raise StateFull(
                "the state of a pipeline is limited to 10 GB: make functions delete the keys they no longer need, and "
                "pass ttl= to running queries"
            )
        if not self._is_temporary:
            self._changed[space, key] = None

    def update(self, space: str, key: str, row: StateRow | None) -> None:
        """Like `put`, but leaves an equal row alone, so that it causes no commit."""
        if self.rows(space).get(key) != row:
            self.put(space, key, row)

    def get_json(self, space: str, key: str, default: Any = None) -> Any:
        row = self.rows(space).get(key)
        return default if row is None else json.loads(row.value)

    def update_json(self, space: str, key: str, value: object) -> None:
        """Like `update`, for a value that is stored as JSON."""
        self.update(space, key, None if value is None else StateRow(json.dumps(value).encode()))

    def take_changes(self) -> list[Change]:
        """Returns and clears the changes for the next commit.

        If the log is long, the oldest rows are included again, so that the start of the log can be trimmed.
        """
        changes = [(space, key, self.rows(space).get(key)) for space, key in self._changed]
        if self._log_bytes > max(LOG_BYTES_MIN, 2 * self.living_bytes):
            capacity = _size_of(changes) + self._bytes_beside_rows
            for _, (space, key) in self._by_age():
                if capacity <= 0:
                    break
                if (space, key) not in self._changed:
                    row = self.rows(space)[key]
                    changes.append((space, key, row))
                    capacity -= row.size_bytes
        self._changed = {}
        return changes

    def committed(self, changes: Sequence[Change], offset: int, size_bytes: int) -> None:
        """Records that these changes were stored in messages starting at this offset."""
        ages, has_file = self._ages, self._file is not None
        for space, key, row in changes:
            ages.pop(id := (space, key), None)
            if row is not None and not (has_file and space.startswith(LARGE)):
                ages[id] = offset
        if self._file is not None:
            self._file.committed((change for change in changes if self._is_in_file(change[0])), offset)
        self._bytes_beside_rows = min(max(0, size_bytes - _size_of(changes)), BESIDE_ROWS_MAX)
        self._log.append((offset, size_bytes))
        self._log_bytes += size_bytes
        oldest = self.oldest
        while self._log and self._log[0][0] < oldest:
            self._log_bytes -= self._log.popleft()[1]

    def replay(self, changes: Sequence[Change], offset: int, size_bytes: int, *, is_reset: bool = False) -> None:
        """Applies changes that were read from the log."""
        # A reset without this key was written by a version that forgot the published keys too.
        if is_reset and any(change[:2] == (PIPELINE, RESET_FROM) for change in changes):
            self._set_published_keys_aside(offset)
        for space in [space for space in self._spaces if is_reset and space.startswith(FORGOTTEN)]:
            self._empty(space)
        for space, key, row in changes:
            self._set(space, key, row)
        self.committed(changes, offset, size_bytes)

    def _set(self, space: str, key: str, row: StateRow | None) -> None:
        if space not in self._spaces:
            self._spaces[space] = RowsInFile(self._file, space) if self._file and space.startswith(LARGE) else {}
        rows = self._spaces[space]
        former = rows.get(key)
        added = (row.size_bytes if row else 0) - (former.size_bytes if former else 0)
        self.living_bytes += added
        self._sizes[space] += added
        if row is not None:
            rows[key] = row
        elif former is not None:
            del rows[key]
        if self._file is None and space.startswith(LARGE):
            self._large_bytes += added
            if self._large_bytes > MEMORY_BYTES_MAX:
                self._move_to_file()

    def _set_published_keys_aside(self, offset: int) -> None:
        """Renames the spaces from which the next start learns what the running queries have published."""
        names = {
            space: f"{FORMER_STEPS}{offset}/{space.removeprefix(RUNNING)}"
            for space in self._spaces
            if space.startswith(RUNNING) and space.endswith(("/step", "/published"))
        }
        for space, name in names.items():
            rows, self._sizes[name] = self._spaces.pop(space), self._sizes.pop(space, 0)
            self._spaces[name] = rows if self._file is None else RowsInFile(self._file, name)
            if self._file is not None:
                self._file.rename(space, name)
        self._ages = OrderedDict(((names.get(space, space), key), age) for (space, key), age in self._ages.items())

    def _empty(self, space: str) -> None:
        """Empties a space in bulk, because a state may have millions of rows."""
        rows, size = self._spaces.pop(space), self._sizes.pop(space, 0)
        self.living_bytes -= size
        if self._file is not None and space.startswith(LARGE):
            self._file.empty(space)
            return
        if space.startswith(LARGE):
            self._large_bytes -= size
        for key in rows:
            self._ages.pop((space, key), None)

    def _move_to_file(self) -> None:
        self._file = StateFile()
        for space in [space for space in self._spaces if space.startswith(LARGE)]:
            rows = sorted(self._spaces[space].items())
            self._file.fill(space, ((key, row, self._ages.pop((space, key), None)) for key, row in rows))
            self._spaces[space] = RowsInFile(self._file, space)

    def _is_in_file(self, space: str) -> bool:
        return self._file is not None and space.startswith(LARGE)

    def _by_age(self) -> Iterator[tuple[int, tuple[str, str]]]:
        in_memory = ((age, id) for id, age in self._ages.items())
        return in_memory if self._file is None else heapq.merge(in_memory, self._file.by_age())


def _size_of(changes: Sequence[Change]) -> int:
    return sum(row.size_bytes for _, _, row in changes if row)


class StoredValues(Mapping[str, bytes]):
    """The values of a space, as the function of a step reads them."""

    def __init__(self, state: PipelineState, space: str) -> None:
        self._state, self._space = state, space

    def __getitem__(self, key: str) -> bytes:
        return self._state.rows(self._space)[key].value

    def __iter__(self) -> Iterator[str]:
        return iter(self._state.rows(self._space))

    def __len__(self) -> int:
        return len(self._state.rows(self._space))


def generation_in(state: PipelineState) -> int:
    """Returns the current generation. A reset starts the next generation, which uses new subscriptions."""
    return int(state.rows(PIPELINE)["generation"].value)


def repeats_rows(state: PipelineState) -> bool:
    """Returns whether the next start follows a reset that has returned to processed rows."""
    return state.rows(PIPELINE).get(RESET_FROM, StateRow(b"later")).value != b"later"


def names_in(state: PipelineState, pipeline: str) -> tuple[str, str]:
    """Returns the pipeline's `life` (the random id of its state) and the name of its subscription on input topics."""
    life = state.rows(PIPELINE)["life"].value.decode()
    return life, f"{pipeline}.{life}.{generation_in(state)}"


def topics_in(state: PipelineState, kind: str = "topics") -> list[str]:
    """Returns the topics that the pipeline read at its last start, or only the tables if `kind` is `tables`."""
    return list(state.get_json(PIPELINE, kind, []))


def targets_unavailable(state: PipelineState) -> list[str]:
    """Returns the sinks that the instance could not reach at its last commit."""
    return topics_in(state, UNAVAILABLE)
