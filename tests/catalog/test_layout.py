"""Slots divided into shards."""

from collections.abc import Callable

import pytest

from magnetar.catalog.layout import (
    CHILDREN_MAX,
    OPEN_SHARDS_MAX,
    RESHARDS_KEPT,
    SHARDS_MAX,
    CannotReshard,
    ReshardPlan,
    deleting,
    even_ranges,
    isolate,
    may_retire,
    merge,
    new_topic,
    reshard_with_mark,
    resharded,
    retired,
    shard_of,
    split_at,
    split_evenly,
    splits_towards,
)
from magnetar.metadata.model.records import ReshardKind, ShardState, TopicRecord
from magnetar.wire.slots import SLOTS


@pytest.mark.parametrize("count", [1, 2, 3, 7, SHARDS_MAX])
def test_ranges_cover_every_slot_once_and_are_even(count: int) -> None:
    ranges = even_ranges(count)
    assert [slot for first, last in ranges for slot in (first, last + 1)][1:-1] == [
        bound for first, _ in ranges[1:] for bound in (first, first)
    ]
    assert (ranges[0][0], ranges[-1][1]) == (0, SLOTS - 1)
    sizes = {last - first + 1 for first, last in ranges}
    assert max(sizes) - min(sizes) <= 1


def test_the_records_of_a_new_topic_and_its_shards_agree() -> None:
    record, shards = new_topic("a/b/c", [7, 9], 5)
    assert [(s.shard_id, s.first_slot, s.last_slot) for s in record.shards] == [(7, 0, 32767), (9, 32768, 65535)]
    assert [(s.shard_id, s.first_slot, s.last_slot, s.owner, s.epoch, s.topic) for s in shards] == [
        (7, 0, 32767, None, 0, "a/b/c"),
        (9, 32768, 65535, None, 0, "a/b/c"),
    ]
    assert shard_of(record, 9) == record.shards[1]
    assert shard_of(record, 8) is None


def test_a_topic_marked_as_being_deleted_has_a_new_layout_epoch() -> None:
    record, _ = new_topic("a/b/c", [7], 5)
    going = deleting(record)
    assert (going.deleting, going.layout_epoch, going.shards[0].state) == (True, 2, ShardState.DELETING)


# --- cuts ---


def topic_of(*shard_ids: int) -> TopicRecord:
    return new_topic("a/b/c", shard_ids, 5)[0]


def after(record: TopicRecord, plan: ReshardPlan, *child_ids: int, mark: bytes = b"m") -> TopicRecord:
    """The record after the cut, which keeps what must always hold."""
    done = resharded(record, plan, child_ids, now_us=9, mark=mark, reason="a test")
    ranges = sorted((s.first_slot, s.last_slot) for s in done.shards if s.state is ShardState.OPEN)
    assert [first for first, _ in ranges] == [0, *(last + 1 for _, last in ranges[:-1])]
    assert ranges[-1][1] == SLOTS - 1
    return done


@pytest.mark.parametrize("count", [1, 2, 8, 9, 20, SHARDS_MAX])
def test_splits_lead_to_the_shards_of_a_topic_that_is_created_with_so_many(count: int) -> None:
    record, next_id, rounds = topic_of(1), 2, 0
    while splits := splits_towards(record, count):
        rounds += 1
        for shard_id, first_slots in splits:
            children = range(next_id, next_id + len(first_slots) + 1)
            record, next_id = after(record, split_at(record, shard_id, first_slots), *children), children.stop
    assert sorted((s.first_slot, s.last_slot) for s in record.shards if s.state is ShardState.OPEN) == even_ranges(
        count
    )
    assert rounds <= 2


def test_a_split_seals_the_parent_and_its_children_have_all_of_its_slots() -> None:
    record = after(topic_of(1, 2), split_at(topic_of(1, 2), 1, [30000, 20000]), 7, 8, 9)
    assert [(s.shard_id, s.first_slot, s.last_slot, s.state.name, s.parents, s.born_epoch) for s in record.shards] == [
        (1, 0, 32767, "SEALED", (), 0),
        (2, 32768, 65535, "OPEN", (), 0),
        (7, 0, 19999, "OPEN", (1,), 2),
        (8, 20000, 29999, "OPEN", (1,), 2),
        (9, 30000, 32767, "OPEN", (1,), 2),
    ]
    assert (record.layout_epoch, record.scaling.split_us, record.scaling.merged_us) == (2, 9, 0)
    done = reshard_with_mark(record, b"m")
    assert done is not None
    assert (done.kind, [p.shard_id for p in done.parents], [c.shard_id for c in done.children]) == (
        ReshardKind.SPLIT,
        [1],
        [7, 8, 9],
    )
    assert reshard_with_mark(record, b"other") is reshard_with_mark(record, b"") is None


def test_a_merge_joins_neighbours_in_any_order() -> None:
    record = topic_of(1, 2, 3)
    merged = after(record, merge(record, [3, 2]), 7)
    assert [(s.shard_id, s.state.name, s.parents) for s in merged.shards] == [
        (1, "OPEN", ()),
        (2, "SEALED", ()),
        (3, "SEALED", ()),
        (7, "OPEN", (2, 3)),
    ]
    assert (merged.scaling.split_us, merged.scaling.merged_us) == (0, 9)


@pytest.mark.parametrize(
    ("slot", "ranges"),
    [
        (0, [(0, 0), (1, 32767)]),
        (500, [(0, 499), (500, 500), (501, 32767)]),
        (32767, [(0, 32766), (32767, 32767)]),
    ],
)
def test_an_isolated_slot_gets_a_shard_of_its_own(slot: int, ranges: list[tuple[int, int]]) -> None:
    assert list(isolate(topic_of(1, 2), 1, slot).ranges) == ranges


def test_only_the_last_cuts_are_kept() -> None:
    record = topic_of(0)
    for number in range(0, 2 * RESHARDS_KEPT, 4):
        record = after(record, split_evenly(record, number, 2), number + 1, number + 2, mark=b"split %d" % number)
        record = after(record, merge(record, [number + 1, number + 2]), number + 4, mark=b"merge %d" % number)
    assert len(record.cuts) == RESHARDS_KEPT
    record = after(record, split_evenly(record, 2 * RESHARDS_KEPT, 2), 1001, 1002, mark=b"last")
    assert len(record.cuts) == RESHARDS_KEPT
    assert reshard_with_mark(record, b"split 0") is None
    assert reshard_with_mark(record, b"merge 0") is not None
    assert reshard_with_mark(record, b"last") is not None


def test_a_sealed_shard_retires_after_its_parents() -> None:
    record = after(topic_of(1), split_evenly(topic_of(1), 1, 2), 2, 3)
    record = after(record, split_evenly(record, 2, 2), 4, 5)
    assert [may_retire(record, shard_id) for shard_id in (1, 2, 3)] == [True, False, False]
    later = retired(record, 1)
    assert (shard_of(later, 1), later.layout_epoch, may_retire(later, 2)) == (None, record.layout_epoch + 1, True)


CUT_TWICE = after(topic_of(1, 2), split_evenly(topic_of(1, 2), 1, 2), 3, 4)
CUT_TWICE = after(CUT_TWICE, split_evenly(CUT_TWICE, 4, 2), 5, 6)
ONE_SLOT = after(topic_of(1), isolate(topic_of(1), 1, 0), 2, 3)


@pytest.mark.parametrize(
    ("refused", "message"),
    [
        (
            lambda: split_at(topic_of(1, 2), 2, [32768]),
            "slot 32768 is the first slot of shard 2: split at a slot between 32769 and 65535",
        ),
        (lambda: split_at(topic_of(1, 2), 2, [5]), "slot 5 is not in shard 2: split at a slot between 32769 and 65535"),
        (lambda: split_at(topic_of(1), 1, []), "the request does not say where to split the shard"),
        (lambda: split_at(topic_of(1), 1, range(1, 9)), "into at most 8 parts: specify at most 7 slots"),
        (lambda: split_evenly(topic_of(1), 1, CHILDREN_MAX + 1), "into 9 parts: choose a number from 2 to 8"),
        (lambda: split_evenly(topic_of(1), 1, 1), "into 1 parts: choose a number from 2 to 8"),
        (lambda: split_evenly(ONE_SLOT, 2, 2), "shard 2 has only one slot, so it cannot be split"),
        (
            lambda: split_evenly(CUT_TWICE, 1, 2),
            "into 3 and 4, and its slots are now in 3, 5 and 6: use one of those shards",
        ),
        (lambda: split_evenly(CUT_TWICE, 9, 2), "the topic has no open shard 9: choose one of 2, 3, 5 and 6"),
        (lambda: isolate(topic_of(1, 2), 1, 40000), "the key has slot 40000, which is in shard 2: split that shard"),
        (
            lambda: merge(topic_of(1, 2, 3), [3, 1]),
            "shards 1 and 3 are not neighbours, because shard 2 lies between them",
        ),
        (lambda: merge(topic_of(1, 2, 3, 4), [4, 1]), "not neighbours, because shards 2 and 3 lie between them"),
        (lambda: merge(topic_of(1, 2), [1, 1]), "a merge needs 2 to 4 neighbouring shards"),
        (lambda: merge(CUT_TWICE, [4, 3]), "shard 4 was split into 5 and 6: use one of those shards"),
        (lambda: split_evenly(topic_of(*range(OPEN_SHARDS_MAX)), 0, 2), "has 256 open shards, and 256 are allowed"),
    ],
)
def test_an_impossible_cut_is_refused_with_the_next_step(refused: Callable[[], object], message: str) -> None:
    with pytest.raises(CannotReshard) as caught:
        refused()
    assert message in str(caught.value)


def test_a_shard_that_was_split_and_merged_very_often_names_the_present_one() -> None:
    record, newest = topic_of(1), 1
    for _ in range(RESHARDS_KEPT // 2):
        parts = range(newest + 1, newest + 5)
        record = after(record, split_evenly(record, newest, len(parts)), *parts)
        newest += len(parts) + 1
        record = after(record, merge(record, parts), newest)
    with pytest.raises(CannotReshard, match=f"into 2, 3, 4 and 5, and its slots are now in {newest}: use that shard"):
        split_evenly(record, 1, 2)


def test_a_shard_that_was_merged_names_the_shard_with_its_slots() -> None:
    record = after(topic_of(1, 2), merge(topic_of(1, 2), [1, 2]), 3)
    with pytest.raises(CannotReshard, match="shard 2 was merged into 3: use that shard"):
        split_evenly(record, 2, 2)
    record = after(record, split_evenly(record, 3, 4), 4, 5, 6, 7)
    with pytest.raises(CannotReshard, match="shard 2 was merged into 3, and its slots are now in 6 and 7: use one of"):
        split_evenly(record, 2, 2)
