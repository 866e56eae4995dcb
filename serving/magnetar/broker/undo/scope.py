"""Limits the restore of a subscription to what one mistake covered: some shards, some offsets, or a filter's drops.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterable

from pyroaring import BitMap64

from magnetar.broker.undo.backlog import offsets_between
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.subscriptions.filtering import ShardFilters
from magnetar.wire.filters import Filter

PARTS_MAX = 4096
_PART = re.compile(r"([0-9]{1,19})(?::([0-9]{1,19})(?:-([0-9]{1,19}))?)?")


class Scope:
    """The value of `--only`. The empty text covers everything. Raises ValueError."""

    def __init__(self, text: str) -> None:
        self._whole: set[int] = set()
        self._ranges: dict[int, list[tuple[int, int]]] = {}
        for part in text.split(",", PARTS_MAX - 1) if text else ():
            found = _PART.fullmatch(part)
            if found is None or (found[3] and int(found[3]) < int(found[2])):
                raise ValueError(
                    f"--only takes up to {PARTS_MAX} shards, message ids or ranges, such as 7,8:20,9:5-12 "
                    f"(part=`{part[:60]}`)"
                )
            shard, first, last = found.groups()
            if first is None:
                self._whole.add(int(shard))
            else:
                self._ranges.setdefault(int(shard), []).append((int(first), int(last or first) + 1))
        self.named_shards = self._whole | self._ranges.keys()

    def has_whole(self, shard_id: int) -> bool:
        return not self.named_shards or shard_id in self._whole

    def offsets(self, shard_id: int, first: int, end: int) -> BitMap64:
        """Returns the covered offsets with first <= offset < end."""
        covered = BitMap64()
        for low, high in [(first, end)] if self.has_whole(shard_id) else self._ranges.get(shard_id, ()):
            covered |= offsets_between(max(low, first), min(high, end))
        return covered


class FilterChange:
    """Compares the former filter of a subscription with those that it has had since."""

    def __init__(self, former: Filter, later: Iterable[Filter]) -> None:
        self._filters = ShardFilters()
        self._later = {str(number): one for number, one in enumerate(later)}
        for name, conditions in {"former": former, **self._later}.items():
            self._filters.set(name, conditions)

    def unaffected(self, payload: bytes) -> BitMap64:
        """Returns the offsets of an entry that pass every later filter, or that the former filter rejects too."""
        offsets = BitMap64()
        for entry in stored_entries(payload):
            for one in entry.batches:
                batch = LoadedBatch(one.first_offset, one.count, one.batch, entry.publish_time_us)
                dropped = self._rejected(self._later, batch) - self._rejected(["former"], batch)
                offsets |= offsets_between(one.first_offset, one.end_offset) - dropped
        return offsets

    def _rejected(self, names: Iterable[str], batch: LoadedBatch) -> BitMap64:
        offsets = BitMap64()
        for name in names:
            for first, end in self._filters.rejected(name, batch):
                offsets.add_range(first, end)
        return offsets
