"""The state machine of a group with `group.protocol=consumer`, one event at a time."""

import pytest

from magnetar.kafka.groups.events import GroupState
from magnetar.kafka.groups.incremental import group as module
from magnetar.kafka.groups.incremental.group import IncrementalGroup
from magnetar.kafka.groups.incremental.records import (
    AWAY_EPOCH,
    GroupHeader,
    Heartbeat,
    HeartbeatRejected,
    HeartbeatResult,
    Subscription,
    Topic,
)
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode

SESSION_S, REBALANCE_S = 45.0, 10.0
ORDERS = {b"o": Topic("orders", 2)}


def partitions(*numbers, topic=b"o"):
    return frozenset((topic, number) for number in numbers)


def beat(group, member_id, epoch, owned=None, now_s=0.0, **fields):
    fields = {"rebalance_s": REBALANCE_S, "subscription": Subscription(pattern="o.*"), "topics": ORDERS} | fields
    return group.heartbeat(Heartbeat(member_id, epoch, owned=owned, **fields), now_s)


def error_of(*arguments, **fields):
    with pytest.raises(HeartbeatRejected) as rejected:
        beat(*arguments, **fields)
    return rejected.value.error


@pytest.fixture
def group():
    """Member `a` has both partitions in epoch 1."""
    group = IncrementalGroup(GroupHeader(), (), 0.0, SESSION_S, MemberBudget())
    assert beat(group, "a", 0, instance_id="first") == HeartbeatResult(1, partitions(0, 1))
    return group


@pytest.fixture
def revoking(group):
    """Member `b` has joined, and `a` was told to release partition 1."""
    assert beat(group, "b", 0) == HeartbeatResult(2, partitions(), is_waiting=True)
    assert beat(group, "a", 1, partitions(0, 1)) == HeartbeatResult(1, partitions(0))
    return group


def test_a_partition_moves_only_after_its_owner_has_released_it(revoking):
    for still_owned in (None, partitions(0, 1)):
        assert beat(revoking, "a", 1, still_owned).epoch == 1
        assert beat(revoking, "b", 2, partitions()).assignment == partitions()
    assert revoking.commit("a", None, 1, 0.0) is ErrorCode.NONE, "the owner commits before it releases"
    assert revoking.state is GroupState.RECONCILING
    assert beat(revoking, "a", 1, partitions(0)) == HeartbeatResult(2, partitions(0))
    assert beat(revoking, "b", 2) == HeartbeatResult(2, partitions(1))
    assert revoking.commit("a", None, 1, 0.0) is ErrorCode.STALE_MEMBER_EPOCH
    assert revoking.state is GroupState.STABLE


def test_a_heartbeat_in_a_stable_group_stores_and_returns_nothing(group):
    beat(group, "a", 1, partitions(0, 1))
    group.mark_stored()
    assert (beat(group, "a", 1), group.unstored) == (HeartbeatResult(1), set())


def test_a_member_that_does_not_release_in_time_is_removed_despite_its_heartbeats(revoking):
    beat(revoking, "a", 1, now_s=REBALANCE_S - 1)
    assert revoking.due_at() == REBALANCE_S
    revoking.tick(REBALANCE_S)
    assert beat(revoking, "b", 2).assignment == partitions(0, 1)
    assert error_of(revoking, "a", 1) is revoking.commit("a", None, 1, 0.0) is ErrorCode.UNKNOWN_MEMBER_ID


def test_a_member_that_missed_its_new_epoch_continues_unless_it_claims_other_partitions(revoking):
    for _ in range(2):
        assert beat(revoking, "a", 1, partitions(0)) == HeartbeatResult(2, partitions(0))
    for epoch, owned in ((1, partitions(0, 1)), (1, None), (3, partitions(0))):
        assert error_of(revoking, "a", epoch, owned) is ErrorCode.FENCED_MEMBER_EPOCH


def test_a_fenced_member_rejoins_with_its_id_and_frees_what_it_had_to_release(revoking):
    assert beat(revoking, "a", 0, instance_id="first") == HeartbeatResult(2, partitions(0))
    assert beat(revoking, "b", 2).assignment == partitions(1)


def test_a_commit_may_cross_a_new_epoch_in_which_the_member_lost_nothing(group):
    assert beat(group, "a", 1, topics={b"o": Topic("orders", 3)}) == HeartbeatResult(2, partitions(0, 1, 2))
    errors = [group.commit("a", None, epoch, 0.0) for epoch in range(4)]
    assert errors == [ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.NONE, ErrorCode.NONE, ErrorCode.STALE_MEMBER_EPOCH]
    assert group.commit("", None, -1, 0.0) is ErrorCode.UNKNOWN_MEMBER_ID, "a tool cannot reset an active group"


def test_a_static_member_is_replaced_only_after_it_has_stopped(group):
    assert error_of(group, "new", 0, instance_id="first") is ErrorCode.UNRELEASED_INSTANCE_ID
    assert beat(group, "a", AWAY_EPOCH, instance_id="first") == HeartbeatResult(AWAY_EPOCH)
    assert group.commit("a", "first", AWAY_EPOCH, 0.0) is ErrorCode.STALE_MEMBER_EPOCH
    assert beat(group, "new", 0, instance_id="first") == HeartbeatResult(1, partitions(0, 1))
    assert error_of(group, "a", 1, instance_id="first") is ErrorCode.FENCED_INSTANCE_ID


def test_a_static_member_that_is_away_keeps_only_its_share_and_only_for_its_session(group):
    beat(group, "a", AWAY_EPOCH, instance_id="first")
    assert beat(group, "b", 0, now_s=1.0).assignment == partitions(1)
    group.tick(SESSION_S)
    assert beat(group, "b", 2).assignment == partitions(0, 1)


def test_the_member_that_first_sees_a_new_topic_gets_only_its_share(revoking):
    assignment = beat(revoking, "b", 2, topics=ORDERS | {b"n": Topic("offers", 8)}).assignment
    assert len({partition for partition in assignment if partition[0] == b"n"}) == 4


def test_a_member_keeps_its_topics_while_they_cannot_be_looked_up(group):
    assert beat(group, "a", 1, partitions(0, 1), topics=None) == HeartbeatResult(1, partitions(0, 1))


@pytest.mark.parametrize(("limit", "value"), [("MEMBERS_MAX", 1), ("PARTITIONS_MAX", 2), ("METADATA_BYTES_MAX", 80)])
def test_a_member_that_does_not_fit_changes_nothing(group, monkeypatch, limit, value):
    monkeypatch.setattr(module, limit, value)
    assert error_of(group, "b", 0, topics={b"n": Topic("offers", 1)}) is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert (group.header(), list(group.members)) == (GroupHeader(1, ORDERS), ["a"])
    assert beat(group, "a", 1).epoch == 1


def test_partitions_count_against_the_memory_of_the_broker():
    group = IncrementalGroup(GroupHeader(), (), 0.0, SESSION_S, MemberBudget(10_000))
    assert error_of(group, "a", 0, topics={b"o": Topic("orders", 64)}) is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert beat(group, "a", 0).epoch == 1
