"""The assignors of incremental groups, on generated groups."""

import random

import pytest

from magnetar.kafka.groups.incremental.assignors import assign_ranges, assign_uniformly, preferred_assignor
from magnetar.kafka.groups.incremental.records import Member, Topic


def a_group(rng, *, is_alike):
    """Returns members that own partitions at random, and their topics."""
    topics = {b"%d" % number: Topic(str(number), rng.randint(1, 20)) for number in range(rng.randint(1, 5))}
    owners = {(key, number): rng.randrange(8) for key, topic in topics.items() for number in range(topic.partitions)}
    members = [
        Member(
            f"m{number}",
            topics=frozenset(key for key in topics if is_alike or rng.random() < 0.6),
            assigned=frozenset(partition for partition, owner in owners.items() if owner == number),
        )
        for number in range(rng.randint(1, 10))
    ]
    return members, topics


@pytest.mark.parametrize("assign", [assign_ranges, assign_uniformly])
def test_each_partition_goes_to_one_subscriber_and_stays_there(assign):
    for seed in range(150):
        members, topics = a_group(random.Random(seed), is_alike=False)
        assignment = assign(members, topics)
        wanted = {(key, number) for one in members for key in one.topics for number in range(topics[key].partitions)}
        assert sorted(partition for share in assignment.values() for partition in share) == sorted(wanted)
        assert all(key in one.topics for one in members for key, _ in assignment[one.member_id])
        settled = [one._replace(assigned=frozenset(assignment[one.member_id])) for one in reversed(members)]
        again = assign(settled, topics)
        assert all(one.assigned == set(again[one.member_id]) for one in settled), "a new coordinator moves nothing"


def test_no_move_could_make_a_uniform_assignment_more_even():
    for seed in range(150):
        members, topics = a_group(random.Random(seed), is_alike=False)
        assignment = assign_uniformly(members, topics)
        for share in assignment.values():
            takers = [one for one in members if any(key in one.topics for key, _ in share)]
            assert all(len(share) - len(assignment[one.member_id]) <= 1 for one in takers), seed


def test_members_with_the_same_topics_give_up_as_few_partitions_as_possible():
    for seed in range(150):
        members, topics = a_group(random.Random(seed), is_alike=True)
        assignment = assign_uniformly(members, topics)
        share, extra = divmod(sum(topic.partitions for topic in topics.values()), len(members))
        loads = sorted((len(one.assigned) for one in members), reverse=True)
        fewest = sum(max(0, load - share - (place < extra)) for place, load in enumerate(loads))
        assert sum(len(one.assigned.difference(assignment[one.member_id])) for one in members) == fewest, seed
        assert {len(found) for found in assignment.values()} <= {share, share + 1}


def test_ranges_have_the_same_numbers_in_equal_topics_and_follow_the_instance_ids():
    topics = {b"a": Topic("a", 3), b"b": Topic("b", 3)}
    members = [Member("1", "second", topics=frozenset(topics)), Member("2", "first", topics=frozenset(topics))]
    assignment = {key: sorted(found) for key, found in assign_ranges(members, topics).items()}
    assert assignment == {"2": [(b"a", 0), (b"a", 1), (b"b", 0), (b"b", 1)], "1": [(b"a", 2), (b"b", 2)]}


@pytest.mark.parametrize(
    ("votes", "chosen"), [([""], "uniform"), (["", "", "range"], "range"), (["range", "uniform"], "uniform")]
)
def test_the_group_uses_the_assignor_that_most_members_ask_for(votes, chosen):
    assert preferred_assignor(Member("m", assignor=vote) for vote in votes) == chosen
