"""The history of a table, for queries that look up a key's row as of a given time: `ASOF JOIN prices_history`.

A window sees all versions before its end. The history keeps the versions since the start of the oldest open window, and
the last earlier version of each key. An older version cannot match any time that can still be queried.
"""

from collections.abc import Sequence
from typing import TypeAlias

import duckdb
import pyarrow as pa

from magnetar.pipelines._model.columns import INDEX, TIME
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.watermark import StepWatermarks
from magnetar.pipelines._sql.window_buffer import AFTER, KEY, WINDOW, OpenRows

GARBAGE_VERSIONS_MIN = 1000
"""The minimum number of versions for a cleanup, which removes old versions.

A cleanup also waits until the number has doubled since the last cleanup.
"""

VersionId: TypeAlias = tuple[str, int]
"""Identifies a version by its row's key and its event time."""


class TableVersions(OpenRows):
    """Row versions, with their key in the column KEY. A later row replaces a row with the same key and time."""

    def __init__(self, step: str, stream: str, of: StepWatermarks, connection: duckdb.DuckDBPyConnection) -> None:
        super().__init__(step, stream, of, connection)
        self._rows_max = GARBAGE_VERSIONS_MIN
        self._new: list[tuple[int, VersionId, int]] = []
        self._forgotten: list[VersionId] = []

    def _create_views(self, names: Sequence[str]) -> None:
        columns = "".join(f"{quoted(name)}, " for name in names)
        self._connection.execute(
            f"CREATE OR REPLACE TEMP VIEW {self.shown} AS SELECT {columns}{WINDOW} FROM {self._stored} "
            f"JOIN {self._panes} ON {TIME} < make_timestamp({WINDOW})"
        )
        self._create_query_view()

    @property
    def weight(self) -> int:
        return 1 + self._rows // 100

    def show(self, ends: Sequence[int]) -> None:
        self._connection.register(self._panes[1:-1], pa.table({WINDOW: pa.array(ends, pa.int64())}))

    def store(self) -> None:
        if self._waiting:
            new = pa.concat_tables(self._waiting)
            places = {
                place: at for at, place in enumerate(zip(new[KEY].to_pylist(), new[TIME].to_pylist(), strict=True))
            }
            self._waiting = [new.take(pa.array(places.values(), pa.int64()))]
            self._connection.register("_new", self._waiting[0])
            self._execute(f"DELETE FROM {self._stored} WHERE ({KEY}, {TIME}) IN (SELECT ({KEY}, {TIME}) FROM _new)")
        super().store()

    def forget(self, closed_us: int) -> None:
        if self._rows > self._rows_max:
            following = f"lead({TIME}) OVER (PARTITION BY {KEY} ORDER BY {TIME})"
            is_old = f"coalesce({following} <= make_timestamp({self._size.needed_from(closed_us)}), false)"
            self._forgotten += self._execute(f"SELECT {KEY}, epoch_us({TIME}) FROM {self._stored} QUALIFY {is_old}")
            self._execute(f"CREATE OR REPLACE TABLE {self._stored} AS FROM {self._stored} QUALIFY NOT {is_old}")
            [[self._rows]] = self._execute(f"SELECT count(*) FROM {self._stored}")
            self._rows_max = max(GARBAGE_VERSIONS_MIN, 2 * self._rows)

    def add(self, rows: pa.Table) -> None:
        times = rows[TIME].cast(pa.int64()).to_pylist()
        ids = zip(rows[KEY].to_pylist(), times, strict=True)
        self._new += zip(rows[INDEX].to_pylist(), ids, rows[AFTER].to_pylist(), strict=True)
        super().add(rows)

    def load(self, rows: pa.Table) -> None:
        """Loads the versions that an earlier run stored."""
        super().add(rows)

    def take_changes(self) -> tuple[list[tuple[int, VersionId, int]], list[VersionId]]:
        """Returns the versions that were added and removed since the last call.

        Each added version is given as its INDEX, its id and its AFTER value (see `window_buffer.py`), and each removed
        version as its id.
        """
        changes = self._new, self._forgotten
        self._new, self._forgotten = [], []
        return changes
