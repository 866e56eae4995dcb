"""In which order a consumer takes shards that were split and merged, decision by decision.

Shards 1 and 2 were merged into 3, which was split into 4 and 5.
"""

import pytest

from magnetar.client._fetcher.ancestors import Ancestors, TakenEnd, ancestors_of, begin_at

PARENTS = {1: (), 2: (), 3: (1, 2), 4: (3,), 5: (3,)}


@pytest.fixture
def ancestors() -> Ancestors:
    """All shards are open; only 1 and 2 deliver."""
    ancestors = Ancestors()
    ancestors.adopt(PARENTS)
    for shard in PARENTS:
        ancestors.opened(shard, delivers=shard < 3)
    return ancestors


def ended(ancestors: Ancestors, *shards: int, seeks: int = 0, fully_consumed: bool = False) -> None:
    for shard in shards:
        ancestors.took_end(shard, TakenEnd(10 * shard, seeks, fully_consumed))


def test_the_ancestors_of_a_shard_are_all_above_it_that_are_left_the_oldest_first() -> None:
    assert [ancestors_of(shard, PARENTS) for shard in (1, 3, 5)] == [[], [1, 2], [1, 2, 3]]
    assert ancestors_of(4, {3: (1, 2), 4: (3,)}) == [3]


def test_a_child_is_next_when_the_user_has_taken_all_ancestors_not_only_parents(ancestors: Ancestors) -> None:
    assert ancestors.all_taken(1)
    ended(ancestors, 1, 3)
    assert not ancestors.all_taken(4)
    ended(ancestors, 2)
    assert ancestors.all_taken(4)


def test_a_consumer_follows_when_it_has_taken_all_ancestors_under_the_same_number_of_seeks(
    ancestors: Ancestors,
) -> None:
    ended(ancestors, 1, seeks=1)
    assert ancestors.follow(3) is None
    ended(ancestors, 2, seeks=2)
    assert ancestors.follow(3) is None
    ended(ancestors, 1, seeks=2)
    assert ancestors.follow(3) == 2
    assert ancestors.follow(3) is None, "it was opened with this number already"


def test_a_consumer_does_not_follow_to_a_shard_that_its_broker_delivers_without_it(ancestors: Ancestors) -> None:
    ended(ancestors, 1, 2, fully_consumed=True)
    assert ancestors.follow(3) is None, "the broker hears that they are drained"
    ended(ancestors, 1)
    ancestors.opened(3, delivers=True)
    assert ancestors.follow(3) is None


@pytest.mark.parametrize("event", ["withdraw", "moved"])
def test_it_takes_that_back_from_all_descendants_when_an_ancestor_is_not_its_own_any_more(
    ancestors: Ancestors, event: str
) -> None:
    ended(ancestors, 1, 2, 3)
    assert [ancestors.follow(shard) for shard in (3, 4, 5)] == [0, 0, 0]
    assert ancestors.may_lose(1)
    assert getattr(ancestors, event)(1) == [3, 4, 5]
    assert getattr(ancestors, event)(1) == []
    assert ancestors.follow(4) is None
    ended(ancestors, 1)
    assert ancestors.follow(4) == 0


def test_a_lost_shard_is_reopened_as_followed_if_it_was_taken_with_all_its_ancestors(ancestors: Ancestors) -> None:
    ended(ancestors, 1, 3, fully_consumed=True)
    assert ancestors.follow_again(1) is None, "no other consumer gets its messages"
    assert ancestors.follow_again(2) is None, "it was not taken to its end"
    ended(ancestors, 3)
    assert ancestors.follow_again(3) is None, "an ancestor was not taken to its end"
    ended(ancestors, 2, seeks=1)
    assert ancestors.follow_again(3) is None, "a seek has reached only one of the shards"
    ended(ancestors, 2)
    assert ancestors.follow_again(3) == 0
    assert ancestors.withdraw(2) == [3]
    assert ancestors.follow_again(3) is None, "another consumer may get the messages of an ancestor"


def test_a_drained_ancestor_can_only_be_lost_by_a_move(ancestors: Ancestors) -> None:
    ended(ancestors, 1, 2)
    assert ancestors.follow(3) == 0
    ancestors.acknowledged(1, 9)
    assert ancestors.may_lose(1)
    ancestors.acknowledged(1, 10)
    assert not ancestors.may_lose(1)
    assert ancestors.withdraw(1) == []
    assert ancestors.moved(1) == [3]


def test_a_shard_whose_child_is_delivered_without_following_is_drained(ancestors: Ancestors) -> None:
    """Its loss concerns no consumer of the subscription."""
    assert not ancestors.is_fully_consumed(1)
    ancestors.opened(3, delivers=True)
    assert ancestors.is_fully_consumed(1)
    assert not ancestors.is_fully_consumed(3)


def test_before_a_message_its_ancestors_are_acknowledged_to_the_ends_that_the_user_took(ancestors: Ancestors) -> None:
    ended(ancestors, 2, 3)
    ended(ancestors, 1, fully_consumed=True)
    assert ancestors.acknowledged_first(4, 0) == [(2, 20), (3, 30)]
    ancestors.withdraw(2)
    assert ancestors.acknowledged_first(4, 0) == [(2, 20), (3, 30)], "the user took it before, all the same"
    ancestors.acknowledged(2, 20)
    assert ancestors.acknowledged_first(4, 0) == [(3, 30)]
    assert ancestors.acknowledged_first(4, 1) == [], "the end was taken before a seek, the message after it"
    ancestors.moved(3)
    assert ancestors.acknowledged_first(4, 0) == []


def test_nothing_is_acknowledged_before_messages_that_came_without_following(ancestors: Ancestors) -> None:
    """A topic may have hundreds of sealed shards that are kept for a while. Their ends need no acknowledgement each."""
    ended(ancestors, 1, 2)
    ancestors.opened(3, delivers=True)
    assert ancestors.acknowledged_first(3, 0) == []
    ancestors.moved(1)
    ended(ancestors, 1)
    assert ancestors.acknowledged_first(3, 0) == [(1, 10), (2, 20)]
    ancestors.opened(3, delivers=False)
    assert ancestors.follow(3) == 0
    ancestors.opened(3, delivers=True)
    assert ancestors.acknowledged_first(3, 0) == [(1, 10), (2, 20)]


def test_drained_ancestors_are_looked_at_once_for_all_acknowledgements_until_one_is_taken_again(
    ancestors: Ancestors, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended(ancestors, 1, 2, 3, fully_consumed=True)
    assert ancestors.acknowledged_first(4, 0) == []
    with monkeypatch.context() as patch:
        patch.delattr("magnetar.client._fetcher.ancestors.ancestors_of")
        assert ancestors.acknowledged_first(4, 0) == []
    ancestors.moved(2)
    ended(ancestors, 2)
    assert ancestors.acknowledged_first(4, 1) == []
    assert ancestors.acknowledged_first(4, 0) == [(2, 20)]


def test_a_retired_shard_holds_nothing_back(ancestors: Ancestors) -> None:
    ended(ancestors, 2)
    ancestors.adopt({2: (), 3: (1, 2), 4: (3,), 5: (3,)})
    assert ancestors.all_taken(3)
    assert not ancestors.all_taken(4)


def test_nothing_is_kept_of_retired_shards() -> None:
    ancestors = Ancestors()
    kept = []
    for shard in range(1, 100):
        ancestors.adopt({shard: (), shard + 1: (shard,)})
        ancestors.opened(shard, delivers=True)
        ancestors.took_end(shard, TakenEnd(10, 0, fully_consumed=False))
        ancestors.opened(shard + 1, delivers=False)
        assert ancestors.follow(shard + 1) == 0
        ancestors.withdraw(shard)
        kept.append(sum(map(len, vars(ancestors).values())))
    assert kept[-1] == kept[1]


def test_a_topic_with_a_thousand_sealed_shards_costs_no_minutes() -> None:
    """Split and merged 400 times: each shard has all earlier ones above it."""
    parents: dict[int, tuple[int, ...]] = {1: ()}
    for last in range(1, 1200, 3):
        parents |= {last + 1: (last,), last + 2: (last,), last + 3: (last + 1, last + 2)}
    ancestors = Ancestors()
    ancestors.adopt(parents)
    reached = [1]
    for shard in parents:
        reached += ancestors.took_end(shard, TakenEnd(10, 0, fully_consumed=True))
    assert sorted(reached) == sorted(parents)


def test_a_reader_starts_at_a_message_if_every_other_shard_is_older_or_newer() -> None:
    assert begin_at(3, PARENTS) == [1, 2]
    assert begin_at(1, {1: (), 4: (1,), 5: (1,)}) == []
    assert begin_at(4, PARENTS) is None, "shard 5 has other keys"
    assert begin_at(1, PARENTS) is None
