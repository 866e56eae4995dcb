"""Estimates which segments will soon be deleted or evicted, so that automatic balancing does not copy them in vain.

Two estimates are combined:

- A shard's policy may give its segments a *lifetime* on bookies. A segment that is long overdue is held by something
  else, such as a backlog, and is expected to stay.
- Consumers and size limits delete segments at times that no policy states. A shard's *head* is the creation time of its
  oldest closed segment, and is expected to keep advancing as fast as it did in the last one or two hours.

A wrong estimate costs only a needless copy or a delay.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord

SOON_US = 3600 * 1_000_000
OVERDUE_US = 3 * SOON_US
"""A ledger is created in advance and then stays open, so its last message can be hours younger than the ledger."""


class Sample(NamedTuple):
    time_us: int
    head_us: int


History = Mapping[int, tuple[Sample, Sample]]
"""For each shard, an older and a newer observation of its head."""


@dataclass(frozen=True, slots=True)
class Expiry:
    """The estimates at one time. The segments of a shard that were created before its horizon will soon be gone."""

    now_us: int
    lifetimes_us: Mapping[int, int]
    horizons_us: Mapping[int, int]

    def is_lasting(self, record: LedgerRecord) -> bool:
        if record.purpose is LedgerPurpose.CURSOR or record.created_us < self.horizons_us.get(record.shard_id, 0):
            return False
        lifetime_us = self.lifetimes_us.get(record.shard_id)
        return lifetime_us is None or not -OVERDUE_US < record.created_us + lifetime_us - self.now_us <= SOON_US


def observe(
    ledgers: Iterable[LedgerRecord], history: History, now_us: int, new_us: int
) -> tuple[dict[int, int], History]:
    """Returns the horizon of each shard, and the history for the next call.

    Args:
        new_us: A shard that is seen for the first time must have kept a segment for this long. Otherwise it may be a
            queue whose segments are deleted as soon as they are closed.
    """
    heads: dict[int, int] = {}
    for record in ledgers:
        if record.purpose is LedgerPurpose.DATA:
            heads[record.shard_id] = min(record.created_us, heads.get(record.shard_id, record.created_us))
    horizons, updated = {}, {}
    for shard, head_us in heads.items():
        sample = Sample(now_us, head_us)
        older, newer = history.get(shard, (sample, sample))
        if now_us - newer.time_us >= SOON_US:
            older, newer = newer, sample
        updated[shard] = older, newer
        if shard not in history and now_us - head_us < new_us:
            horizons[shard] = now_us + SOON_US
        elif head_us > older.head_us:
            horizons[shard] = head_us + (head_us - older.head_us) * SOON_US // max(1, now_us - older.time_us)
    return horizons, updated
