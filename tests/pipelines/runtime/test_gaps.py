"""The broker's causes for offsets, and the rows that they show to be missing."""

from types import SimpleNamespace

import pytest

from magnetar.broker.stats import offset_causes
from magnetar.managed_log.segments.gaps import CompactedEntry
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.pipelines._runtime.recovery.gaps import missing_in
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1.common_pb2 import Range

CAUSES = [
    (range(2), "trimmed"),
    (range(2, 5), "stored"),
    (range(5, 6), "aborted"),
    (range(6, 7), "compacted"),
    (range(7, 8), "republished"),
    (range(8, 12), "lost"),
]


@pytest.mark.parametrize(
    ("gap", "is_compacted", "missing"),
    [
        (range(8), False, (5, True)),
        (range(8), True, (3, False)),
        (range(5, 8), False, (0, False)),
        (range(7, 20), False, (12, True)),
        (range(7, 20), True, (4, True)),
    ],
)
def test_stored_deleted_and_unexplained_offsets_are_missing(gap, is_compacted, missing):
    assert missing_in(gap, CAUSES, is_sparse=is_compacted, trims_superseded=is_compacted) == missing


async def test_the_broker_explains_gaps_until_it_has_read_enough(monkeypatch):
    entries = [CompactedEntry(2, 10, 0, ()), StoredEntry(10, 20, 0, ()), CompactedEntry(20, 30, 0, ())]

    async def read(offset, uncommitted):
        return [one for one in entries if one.first_offset <= offset < one.end_offset]

    monkeypatch.setattr(offset_causes, "READS_MAX", 2)
    log, aborted = SimpleNamespace(start_offset=2, end_offset=30, read=read), [Range(start=4, end=6)]
    gaps = [Range(start=1, end=7), Range(start=9, end=25)]
    found = await offset_causes.explain_offsets(log, gaps, pb.AbortedRanges(ranges=aborted))
    assert [(one.start, one.end, pb.OffsetCause.Name(one.cause)[13:]) for one in found.ranges] == [
        (1, 2, "TRIMMED"), (2, 4, "COMPACTED"), (4, 6, "ABORTED"), (6, 7, "COMPACTED"), (9, 10, "COMPACTED"),
        (10, 20, "LOST"),
    ]  # fmt: skip
    assert found.explained_to == 20
