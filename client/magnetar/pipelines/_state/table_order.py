"""Orders the rows that one key of a table has in several partitions, as a table view does.

Within a partition, the later row wins. Between partitions, the row that was first published later wins. A stored row
therefore has a *stamp* in its `properties`, with that time and its shard. A deleted key keeps its stamp in a separate
space until all partitions have been read past it. Any row replaces a row without a stamp.

Pure: this module does no I/O.
"""

import json

from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import DELETED, TABLES, PipelineState

DELETION_KEPT_US = 3600 * 1_000_000
"""How far all partitions must be past a deletion before it is forgotten. This allows for differences between clocks."""


def put_if_newer(state: PipelineState, topic: str, key: str, row: StateRow | None, time_us: int, shard: int) -> bool:
    """Stores a row, or deletes the key if it is None. Returns False if another partition had a later change."""
    deletion = state.rows(DELETED + topic).get(key)
    known = state.rows(TABLES + topic).get(key) or deletion
    before = (0, 0) if known is None else _stamp(known)
    if before[1] != shard and before > (time_us, shard):
        return False
    stamp = f'{{"time":{max(time_us, before[0])},"shard":{shard}}}'
    state.put(TABLES + topic, key, None if row is None else row._replace(properties=stamp))
    if row is None or deletion is not None:
        state.put(DELETED + topic, key, StateRow(b"", properties=stamp) if row is None else None)
    return True


def forget_deletions(state: PipelineState, topic: str, reached_us: int) -> None:
    """Forgets old deletions, given the publish time up to which all partitions have been processed."""
    deletions = state.rows(DELETED + topic).items()
    for key in [key for key, row in deletions if _stamp(row)[0] + DELETION_KEPT_US < reached_us]:
        state.put(DELETED + topic, key, None)


def _stamp(row: StateRow) -> tuple[int, int]:
    fields = json.loads(row.properties or "{}")
    return fields.get("time", 0), fields.get("shard", 0)
