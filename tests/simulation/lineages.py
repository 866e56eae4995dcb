"""Tracks the parents and the offset range of every shard, including deleted shards, from their metadata records.

A sealed shard accepts no more messages and is never reopened. Its end offset never changes, and is above every message
that a client has seen in it. A child begins at the highest end offset of its parents, so the offsets of a key only
increase.
"""

from collections.abc import Callable
from typing import NoReturn

from magnetar.metadata.model.records import ShardRecord, ShardState, TopicRecord
from magnetar.wire.slots import SLOTS


class Lineages:
    """Hears of each shard record that is written. `fail` ends the run."""

    def __init__(self, fail: Callable[[str], NoReturn]) -> None:
        self._fail = fail
        self._starts: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        self._highest_seen: dict[int, int] = {}
        self._parents: dict[int, tuple[int, ...]] = {}
        self._layouts: dict[str, frozenset[int]] = {}
        self.restoring: dict[int, bool] = {}
        """The shards that a restore has created, and whether it is still filling them unseen."""

    def put(self, record: ShardRecord) -> None:
        shard = record.shard_id
        if shard not in self._starts or self.restoring.get(shard):
            self._ends.pop(shard, None)
            self._begin(record)
        if record.state is ShardState.DELETING:
            return
        end = record.segments[-1].end_offset if record.segments else record.start_offset
        if record.state is ShardState.SEALED and self._ends.setdefault(shard, end) != end:
            self._fail(f"sealed: a shard's end changed: shard={shard} {self._ends[shard]} -> {end}")
        if record.state is ShardState.OPEN and shard in self._ends:
            self._fail(f"sealed: a shard was opened again: shard={shard}")
        self._check_end(shard)

    def seen(self, shard: int, offset: int) -> None:
        """A client was confirmed, or has received, the message at this offset."""
        if offset > self._highest_seen.get(shard, -1):
            self._highest_seen[shard] = offset
            self._check_end(shard)

    def _check_end(self, shard: int) -> None:
        end, seen = self._ends.get(shard), self._highest_seen.get(shard, -1)
        if end is not None and seen >= end:
            self._fail(f"sealed: a shard ends before a message that was seen in it: shard={shard} {end=} {seen=}")

    def _begin(self, record: ShardRecord) -> None:
        """Its parents may be sealed by the same transaction, and come after it."""
        self._starts[record.shard_id] = record.start_offset
        self._parents[record.shard_id] = record.parents

    def put_topic(self, record: TopicRecord) -> None:
        """The open shards have each slot once. A shard leaves the topic after its parents: no client would see them."""
        present = {shard.shard_id for shard in record.shards}
        restored = present if record.restoring else present & self.restoring.keys()
        self.restoring.update(dict.fromkeys(restored, bool(record.restoring)))
        for shard in self._layouts.get(record.topic, frozenset()) - present:
            if not record.deleting and not present.isdisjoint(self._parents.get(shard, ())):
                self._fail(f"layout: a shard was retired before its parent: shard={shard} {self._parents[shard]}")
        self._layouts[record.topic] = frozenset(present)
        ranges = sorted(
            (s.first_slot, s.last_slot) for s in record.shards if s.state is ShardState.OPEN and not s.added
        )
        bounds = [-1, *(last for _, last in ranges)]
        if not record.deleting and ([first - 1 for first, _ in ranges] != bounds[:-1] or bounds[-1] != SLOTS - 1):
            self._fail(f"layout: the open shards do not have each slot once: topic={record.topic} {ranges}")

    def check(self) -> None:
        """At the end of each transaction."""
        for shard, parents in self._parents.items():
            gap = self._starts[shard] - max(self._ends.get(parent, -1) for parent in parents) if parents else 0
            if gap < 0 or (gap and shard not in self.restoring):  # A copy begins where its source was trimmed.
                self._fail(f"offsets: a child does not begin at its parents' highest end: shard={shard}")

    def was_cut(self, topic: str) -> bool:
        return any(self._parents.get(shard) for shard in self._layouts.get(topic, ()))

    def is_sealed(self, shard: int) -> bool:
        return shard in self._ends

    def start_of(self, shard: int) -> int:
        return self._starts.get(shard, 0)

    def end_of(self, shard: int) -> int:
        """Of a sealed shard."""
        return self._ends[shard]

    def parents(self, shard: int) -> tuple[int, ...]:
        return self._parents.get(shard, ())

    def ancestors(self, shard: int) -> list[int]:
        """All of them, the nearest first."""
        found: dict[int, None] = {}
        waiting = list(self._parents.get(shard, ()))
        while waiting:
            parent = waiting.pop(0)
            found[parent] = None
            waiting += self._parents.get(parent, ())
        return list(found)
