"""Bookies whose copies have different ages relink a restored shard at the same time."""

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from magnetar.bookie.metadata_copy.relinking import extension, merged_since_backup, replacement
from magnetar.metadata.model.codec import decode_ledger, encode_ledger
from magnetar.metadata.model.records import (
    EPOCHS_SKIPPED,
    CompactionState,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    RestoredEnd,
    Segment,
    ShardRecord,
    ShardState,
)

RESTORED = ShardRecord(
    1, "t/n/x", ShardState.OPEN, 1, None, 0, 65535, lost_ends=3 * EPOCHS_SKIPPED, restored_ends=(RestoredEnd(3, None),)
)


def ledger_of(segment, offset_reuses=0):
    fragments = (Fragment(0, ("b",)),)
    ledger = LedgerRecord(segment.ledger_id, 1, LedgerPurpose.DATA, LedgerState.CLOSED, 1, b"", 1, 1, fragments)
    return decode_ledger(encode_ledger(replace(ledger, merged=segment, offset_reuses=offset_reuses)))


def next_step(record, pages, merged, count_max):
    steps = (replacement(record, pages, whole, count_max) for whole in merged)
    return extension(record, pages, merged, (), ()) or next(filter(None, steps), None)


@pytest.mark.parametrize("seed", range(60))
def test_the_list_is_valid_after_every_step_and_ends_as_the_newest_copy_has_it(seed):
    rng = Random(seed)
    chain = [Segment(n + 1, 2 * n, n + 1, 2, 10) for n in range(40)]
    count, ledgers, merges = rng.randrange(5, 38), {one.ledger_id: one for one in chain}, []
    closed, tail = chain[:count], rng.choice([(), (Segment(count + 1, 2 * count),)])
    while len(chain) > 6:
        first = rng.randrange(len(chain) - 2)
        group = chain[first : first + rng.randrange(2, 6)]
        offset, number = group[0].first_offset, len(merges) + 1
        new = Segment(100 + number, offset, group[0].first_time_us, group[-1].end_offset - offset, 10, merge=number)
        chain[first : first + len(group)], ledgers[new.ledger_id] = [new], new
        merges.append(ledger_of(new))
    pages = [tuple(closed[at : at + 4]) for at in range(0, count - 5, 4)]
    record = replace(RESTORED, segments=(*closed[4 * len(pages) :], *tail), pages=len(pages))
    copies = [merged_since_backup(record, merges[:n]) for n in (rng.randrange(len(merges)), len(merges))]
    linked = {one.ledger_id for one in (*closed, *tail)}
    while steps := [step for merged in copies if (step := next_step(record, pages, merged, rng.randrange(1, 4)))]:
        record, pages, new, unlinked = rng.choice(steps)
        listed = [one for part in (*pages, record.segments) for one in part]
        linked = (linked - set(unlinked)) | ({new.ledger_id} if new else set())
        assert sorted(linked) == sorted(one.ledger_id for one in listed)
        assert (listed[0].first_offset, record.pages, all(pages)) == (0, len(pages), True)
        assert all(a.end_offset == b.first_offset and a.messages for a, b in pairwise(listed))
        for one in filter(lambda one: one.messages, listed):
            whole = ledgers[one.ledger_id]
            assert (one.first_offset - one.trimmed, one.end_offset) == (whole.first_offset, whole.end_offset)
    listed = [one for part in (*pages, record.segments) for one in part if one.messages]
    assert listed == chain[: len(listed)]
    assert listed[-1].end_offset >= 2 * count


def test_only_ledgers_that_were_merged_between_the_backup_and_the_next_restore_are_used():
    record = replace(RESTORED, compaction=CompactionState(merges=5))
    earlier, later = (Segment(100 + number, 0, 1, 8, merge=number) for number in (5, 6))
    ledgers = [ledger_of(earlier), ledger_of(later), ledger_of(replace(later, merge=7), EPOCHS_SKIPPED)]
    assert merged_since_backup(record, ledgers) == [later]


def test_a_log_that_has_received_messages_since_the_restore_is_not_extended():
    whole, ends = Segment(100, 0, 1, 8, merge=1), (RestoredEnd(3, 2),)
    record = replace(RESTORED, segments=(Segment(1, 0, 1, 2),), restored_ends=ends)
    assert next_step(record, [], [whole], 4).linked.end_offset == 8
    for new in (Segment(2, 2), Segment(2, 2, 2, 3)):
        assert next_step(replace(record, segments=(*record.segments, new)), [], [whole], 4) is None


def test_new_messages_that_end_where_a_merged_ledger_ends_are_not_replaced():
    segments = Segment(1, 0, 1, 2), Segment(2, 2, 2, 6)
    record = replace(RESTORED, segments=segments, restored_ends=(RestoredEnd(3, 2),))
    assert next_step(record, [], [Segment(100, 0, 1, 8, merge=1)], 4) is None
