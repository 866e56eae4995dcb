"""Which ancestors hold a shard back, from records alone."""

from dataclasses import replace

import pytest

from magnetar.metadata.model.records import (
    Anchor,
    Drained,
    LayoutShard,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.shard.subscriptions import lineage

TOPIC = "public/default/orders"
NOTHING_LEFT = Drained()


def layout(*shards: tuple[int, int, tuple[int, ...]]) -> TopicRecord:
    """Of (id, born_epoch, parents); the parents are sealed."""
    sealed = {parent for _, _, parents in shards for parent in parents}
    return TopicRecord(
        TOPIC,
        max(born for _, born, _ in shards) or 1,
        tuple(
            LayoutShard(number, 0, 65_535, ShardState.SEALED if number in sealed else ShardState.OPEN, parents, born)
            for number, born, parents in shards
        ),
    )


HALVES = [(1, 0, 32_767), (2, 32_768, 65_535)]
CUT_TWICE = layout((1, 0, ()), (2, 2, (1,)), (3, 3, (2,)))


def began(start: Anchor = Anchor.EARLIEST, layout_epoch: int = 1, seeks: int = 0) -> SubscriptionRecord:
    return SubscriptionRecord(TOPIC, "audit", 7, SubscriptionType.STREAM, start, 0, layout_epoch, 0, seeks)


def test_a_shard_that_no_cut_created_waits_for_nothing() -> None:
    assert not lineage.unconsumed(CUT_TWICE, 1, began(), 0, {})


def test_an_empty_shard_between_does_not_hide_the_ancestors_above_it() -> None:
    assert [*lineage.unconsumed(CUT_TWICE, 3, began(), 0, {2: NOTHING_LEFT})] == [1]
    assert not lineage.unconsumed(CUT_TWICE, 3, began(), 0, {1: NOTHING_LEFT, 2: NOTHING_LEFT})


def test_a_merged_shard_waits_for_all_parents_and_a_common_ancestor_once() -> None:
    found = layout((1, 0, ()), (2, 2, (1,)), (3, 2, (1,)), (4, 3, (3, 2)))
    assert [ancestor.shard_id for ancestor in lineage.ancestors(found, 4)] == [1, 2, 3]
    assert [*lineage.unconsumed(found, 4, began(), 0, {1: NOTHING_LEFT, 3: NOTHING_LEFT})] == [2]


def test_a_retired_ancestor_holds_nothing_back() -> None:
    retired = layout((2, 2, (1,)), (3, 3, (2,)))
    assert not lineage.unconsumed(retired, 3, began(), 0, {2: NOTHING_LEFT})


@pytest.mark.parametrize("seeks", [0, 2])
def test_a_record_counts_only_under_the_seeks_of_the_shards_own_cursor(seeks: int) -> None:
    """The shard applied a seek that its parent has not applied yet, or the reverse."""
    assert [*lineage.unconsumed(CUT_TWICE, 2, began(seeks=1), 1, {1: Drained(seeks)})] == [1]
    assert not lineage.unconsumed(CUT_TWICE, 2, began(seeks=1), 1, {1: Drained(1)})


def test_an_ancestor_with_messages_left_in_some_slots_holds_back_a_stream() -> None:
    assert lineage.unconsumed(CUT_TWICE, 2, began(), 0, {1: Drained(0, b"\1")})


def test_a_queue_waits_only_for_slots_of_its_own_that_are_left() -> None:
    split = layout((1, 0, ()), (2, 2, (1,)), (3, 2, (1,)), (4, 3, (2,)))
    low, high = (replace(split.shards[at], first_slot=first, last_slot=last) for at, first, last in HALVES)
    split = replace(split, shards=(split.shards[0], low, high, replace(split.shards[3], last_slot=99)))
    queue = replace(began(), type=SubscriptionType.QUEUE)
    left = lineage.left_in(1 << 7 | 1 << 40_000, 0)
    assert lineage.unconsumed(split, 2, queue, 0, {1: left}) == {1: 1 << 7}
    assert lineage.unconsumed(split, 3, queue, 0, {1: left}) == {1: 1 << 40_000}
    assert lineage.unconsumed(split, 4, queue, 0, {1: left}) == {1: 1 << 7, 2: (1 << 100) - 1}
    assert lineage.unconsumed(split, 4, queue, 0, {1: left, 2: NOTHING_LEFT}) == {1: 1 << 7}
    assert not lineage.unconsumed(split, 4, queue, 0, {1: lineage.left_in(1 << 100, 0), 2: NOTHING_LEFT})


def test_a_subscription_that_began_at_the_end_wants_nothing_of_shards_that_were_sealed_before() -> None:
    assert not lineage.unconsumed(CUT_TWICE, 3, began(Anchor.LATEST, 3), 0, {})
    assert [*lineage.unconsumed(CUT_TWICE, 3, began(Anchor.LATEST, 2), 0, {})] == [2], "2 was sealed in epoch 3"
    assert [*lineage.unconsumed(CUT_TWICE, 3, began(Anchor.EARLIEST, 3), 0, {})] == [1, 2]


def test_a_shard_that_was_sought_by_itself_holds_back_though_the_subscription_began_at_the_end() -> None:
    left = lineage.left_in(lineage.ALL_SLOTS, 0)
    assert [*lineage.unconsumed(CUT_TWICE, 3, began(Anchor.LATEST, 3), 0, {1: left})] == [1]


def test_a_seek_to_the_end_counts_once_the_shards_own_cursor_has_applied_it() -> None:
    sought = began(Anchor.LATEST, 3, seeks=1)
    assert [*lineage.unconsumed(CUT_TWICE, 3, sought, 0, {})] == [1, 2]
    assert not lineage.unconsumed(CUT_TWICE, 3, sought, 1, {})


def test_a_subscription_begins_at_the_start_of_shards_that_were_born_after_it() -> None:
    first, second, third = CUT_TWICE.shards
    born_later = [lineage.is_born_later(shard, began(layout_epoch=2)) for shard in (first, second, third)]
    assert born_later == [False, False, True]


@pytest.mark.parametrize(("first", "last"), [(0, 65_535), (0, 0), (9, 20), (65_535, 65_535)])
def test_all_slots_are_exactly_those_of_the_shard(first: int, last: int) -> None:
    bits = lineage.slots_of(LayoutShard(1, first, last, ShardState.OPEN))
    assert [slot for slot in range(65_536) if bits >> slot & 1] == list(range(first, last + 1))
