"""Prepares a run of small batches from Kafka producers for a Fetch response, without Python code for each batch.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, repeat
from operator import sub
from typing import NamedTuple

from magnetar.metadata.model.leader_epochs import LeaderEpochs
from magnetar.wire.batch import KAFKA_BODY_AT, count_kafka_batches
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_records import all_placed

MEAN_BYTES_MAX = 8 << 10
"""Larger batches are better sent as views, because a run copies its batches."""


class RecordRun(NamedTuple):
    """Consecutive record batches as consumers receive them. `stored_bytes` is their size in the log."""

    records: bytes
    batches: int
    messages: int
    stored_bytes: int


def leading_run(
    batches: Sequence[EntryBatch], offset: int, bytes_max: int, messages_max: float, epochs: LeaderEpochs
) -> RecordRun | None:
    """Returns the first batches that fit the limits, need no conversion and have the same leader epoch.

    Returns None if there are none, if the batches do not follow `offset` without a gap, or if they are large.
    """
    first_offsets, counts, stored, selections, present = zip(*batches, strict=True)
    ends = list(accumulate(counts, initial=offset))
    if ends[:-1] != list(first_offsets) or any(selections) or any(present):
        return None
    totals = list(accumulate(map(sub, map(len, stored), repeat(KAFKA_BODY_AT)), initial=0))
    if min(map(len, stored)) < KAFKA_BODY_AT or totals[-1] > MEAN_BYTES_MAX * len(batches):
        return None
    end_max = min([offset + messages_max, *(start for _, start in epochs.starts if start > offset)])
    fitting = min(bisect_right(totals, bytes_max), bisect_right(ends, end_max)) - 1
    count = count_kafka_batches(stored[: max(fitting, 0)])
    if not count:
        return None
    records = all_placed(stored[:count], KAFKA_BODY_AT, first_offsets, epochs.at(offset))
    return RecordRun(records, count, ends[count] - offset, totals[count] + count * KAFKA_BODY_AT)
