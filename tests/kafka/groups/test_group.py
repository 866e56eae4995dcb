"""A consumer group: rebalances, members that vanish in each state, static members, timeouts."""

import pytest

from magnetar.kafka.groups import group as group_module
from magnetar.kafka.groups.events import GroupState, JoinRequest, JoinResult, StoreGroup, SyncResult
from magnetar.kafka.groups.group import (
    FIRST_JOIN_S,
    INVITED_S,
    LOST_S,
    METADATA_BYTES_MAX,
    PROTOCOLS_MAX,
    ConsumerGroup,
)
from magnetar.kafka.groups.member import MEMBER_BYTES
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode

SESSION_S = 10.0
REBALANCE_S = 60.0


class World:
    """A group with clients that do what Kafka's do. Every record is stored at once, unless `stores` is off."""

    def __init__(self) -> None:
        self.group = ConsumerGroup()
        self.now_s = 1000.0
        self.stores = True
        self.callers = 0
        self.responses = {}
        self.records = []

    def ask(self, event, *arguments):
        result = event(*arguments, self.now_s)
        self._drain()
        return result

    def _drain(self):
        while effects := self.group.take():
            for effect in effects:
                if isinstance(effect, StoreGroup):
                    self.records.append(effect)
                    if self.stores:
                        self.group.stored(effect.number, self.now_s)
                else:
                    assert effect.caller not in self.responses, "a request has one answer"
                    self.responses[effect.caller] = effect

    def join(self, name, member_id="", *, static=False, protocols=(("range", b"topics"),), **changes):
        """Returns the number of the request; `responses` has its answer when there is one."""
        self.callers += 1
        request = JoinRequest(
            self.callers, member_id, f"{name}-{self.callers}", name if static else None, name, "/127.0.0.1",
            SESSION_S, REBALANCE_S, "consumer", protocols,
        )  # fmt: skip
        self.ask(self.group.join, request._replace(**changes))
        return self.callers

    def enter(self, name, **changes):
        """A dynamic member that was invited joins."""
        invited = self.responses[self.join(name, **changes)]
        assert invited.error is ErrorCode.MEMBER_ID_REQUIRED
        return self.join(name, invited.member_id, **changes)

    def sync(self, joined, assignments=None):
        self.callers += 1
        member = self.group.members.get(joined.member_id)
        instance_id = member.instance_id if member else None
        if assignments is None and joined.members:
            assignments = {member_id: member_id.encode() for member_id, _, _ in joined.members}
        self.ask(self.group.sync, self.callers, joined.member_id, instance_id, joined.generation, assignments or {})
        return self.callers

    def pass_time(self, seconds, *beating):
        """Timers run when they are due; these members send heartbeats."""
        until_s = self.now_s + seconds
        steps = 0
        while (due := self.group.due_at()) is not None and due <= until_s:
            self.now_s = max(self.now_s, due - 0.01)
            for joined in beating:
                self.ask(self.group.heartbeat, joined.member_id, None, joined.generation)
            self.now_s = max(self.now_s, due)
            self.ask(self.group.tick)
            steps += 1
            assert steps < 1000, "a timer that changes nothing"
        self.now_s = until_s

    def stable(self, *names, static=False):
        """All of these are in one generation. Returns their answers to JoinGroup, the leader first."""
        waiting = [self.join(name, static=True) if static else self.enter(name) for name in names]
        self.pass_time(FIRST_JOIN_S)
        joined = sorted((self.responses[caller] for caller in waiting), key=lambda one: not one.members)
        callers = [self.sync(one) for one in joined]
        assert [self.responses[caller].assignment for caller in callers] == [one.member_id.encode() for one in joined]
        assert self.group.state is GroupState.STABLE
        return joined


@pytest.fixture
def world():
    return World()


def rejoined(world, joined):
    """The member has learned from a heartbeat that it has to join again."""
    error = world.ask(world.group.heartbeat, joined.member_id, None, joined.generation)
    assert error is ErrorCode.REBALANCE_IN_PROGRESS
    return world.join(joined.member_id.rpartition("-")[0], joined.member_id)


def test_members_that_start_together_share_one_generation(world):
    leader, follower = world.stable("a", "b")
    assert leader.generation == follower.generation == 1
    assert [member_id for member_id, _, _ in leader.members] == [leader.member_id, follower.member_id]
    assert follower.members == ()
    assert follower.leader == leader.member_id
    assert world.ask(world.group.heartbeat, follower.member_id, None, 1) is ErrorCode.NONE


def test_a_member_that_comes_begins_a_rebalance_and_one_that_leaves_too(world):
    (a,) = world.stable("a")
    second = world.enter("b")
    assert second not in world.responses
    first = rejoined(world, a)
    a, b = world.responses[first], world.responses[second]
    assert a.generation == b.generation == 2
    assert len(a.members) == 2
    world.sync(b), world.sync(a)
    assert world.ask(world.group.leave, [(b.member_id, None)]) == [ErrorCode.NONE]
    assert len(world.responses[rejoined(world, a)].members) == 1


def test_the_assignment_is_answered_after_it_was_stored(world):
    waiting = world.enter("a")
    world.pass_time(FIRST_JOIN_S)
    joined = world.responses[waiting]
    world.stores = False
    sync = world.sync(joined)
    assert sync not in world.responses
    assert world.group.state is GroupState.SYNCING
    assert world.records[-1].record.members[0].assignment == joined.member_id.encode()
    world.group.stored(world.records[-1].number, world.now_s)
    world._drain()
    assert world.responses[sync] == SyncResult(sync, ErrorCode.NONE, "consumer", "range", joined.member_id.encode())


def test_the_protocol_is_one_that_all_support_and_most_prefer(world):
    both = (("range", b""), ("sticky", b""))
    waiting = [world.enter("a", protocols=both), *(world.enter(name, protocols=both[::-1]) for name in "bc")]
    world.pass_time(FIRST_JOIN_S)
    assert {world.responses[caller].protocol for caller in waiting} == {"sticky"}
    refused = world.join("d", protocols=(("other", b""),))
    assert world.responses[refused].error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    refused = world.join("d", protocols=both, protocol_type="connect")
    assert world.responses[refused].error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL


# --- members that vanish in each state ---


def test_a_client_that_does_not_come_back_with_its_id_holds_up_a_rebalance_only_shortly(world):
    (a,) = world.stable("a")
    vanished = world.responses[world.join("b")]
    waiting = world.enter("c")
    again = rejoined(world, a)
    assert again not in world.responses
    world.pass_time(INVITED_S)
    assert world.responses[again].generation == world.responses[waiting].generation == 2
    assert world.responses[world.join("b", vanished.member_id)].error is ErrorCode.UNKNOWN_MEMBER_ID


def test_a_member_that_vanishes_while_all_join_is_left_out(world):
    a, b = world.stable("a", "b")
    waiting = world.enter("c")
    again = rejoined(world, a)
    world.pass_time(SESSION_S)
    assert len(world.responses[again].members) == 2
    assert waiting in world.responses
    assert b.member_id not in world.group.members


def test_a_member_that_lives_but_does_not_join_is_left_out_at_the_deadline(world):
    a, b = world.stable("a", "b")
    waiting = world.enter("c")
    again = rejoined(world, a)
    world.pass_time(REBALANCE_S - 1, b)
    assert waiting not in world.responses
    world.pass_time(1, b)
    assert waiting in world.responses
    assert len(world.responses[again].members) == 2
    error = world.ask(world.group.heartbeat, b.member_id, None, b.generation)
    assert error is ErrorCode.UNKNOWN_MEMBER_ID


def test_a_member_whose_connection_is_lost_while_it_waits_does_not_count_as_joined(world):
    (a,) = world.stable("a")
    lost = world.enter("b")
    world.ask(world.group.gone, lost)
    again = rejoined(world, a)
    assert again not in world.responses
    world.pass_time(LOST_S)
    assert len(world.responses[again].members) == 1
    assert lost not in world.responses


@pytest.mark.parametrize("vanishes", ["leader", "follower"])
def test_a_member_that_vanishes_before_it_has_its_assignment_begins_a_rebalance(world, vanishes):
    callers = [world.enter(name) for name in "ab"]
    world.pass_time(FIRST_JOIN_S)
    leader, follower = (world.responses[caller] for caller in callers)
    remains = follower if vanishes == "leader" else leader
    sync = world.sync(remains)
    assert (sync in world.responses) == (vanishes == "follower")
    world.pass_time(SESSION_S, *([leader] if vanishes == "follower" else []))
    if vanishes == "leader":
        assert world.responses[sync].error is ErrorCode.REBALANCE_IN_PROGRESS
    joined = world.responses[rejoined(world, remains)]
    assert joined.leader == remains.member_id
    assert len(joined.members) == 1


def test_a_member_that_lives_but_never_asks_for_its_assignment_is_removed(world):
    callers = [world.enter(name) for name in "ab"]
    world.pass_time(FIRST_JOIN_S)
    leader, silent = (world.responses[caller] for caller in callers)
    world.sync(leader)
    world.pass_time(REBALANCE_S, leader, silent)
    assert silent.member_id not in world.group.members
    assert leader.member_id in world.group.members


def test_a_stable_group_notices_a_member_that_vanishes(world):
    a, b = world.stable("a", "b")
    world.pass_time(SESSION_S, a)
    assert b.member_id not in world.group.members
    joined = world.responses[rejoined(world, a)]
    assert joined.generation == 2
    assert len(joined.members) == 1


def test_a_member_may_wait_longer_than_its_session(world):
    a, b = world.stable("a", "b")
    waiting = world.enter("c")
    world.pass_time(3 * SESSION_S, a, b)
    assert waiting not in world.responses
    rejoined(world, a), rejoined(world, b)
    world.pass_time(SESSION_S - 1)
    assert world.responses[waiting].member_id in world.group.members


def test_without_members_the_group_is_empty_and_keeps_its_generation(world):
    world.stable("a", "b")
    world.pass_time(SESSION_S)
    assert world.group.state is GroupState.EMPTY
    assert world.group.due_at() is None
    assert world.records[-1].record.generation == 2
    (a,) = world.stable("a")
    assert a.generation == 3


# --- static members ---


def test_a_static_member_that_restarts_has_its_assignment_without_a_rebalance(world):
    leader, follower = world.stable("a", "b", static=True)
    for name, old in (("a", leader), ("b", follower)):
        joined = world.responses[world.join(name, static=True)]
        assert joined.generation == 1
        assert joined.member_id != old.member_id
        assert joined.leader == leader.member_id, "it must not assign again"
        assert world.responses[world.sync(joined)].assignment == old.member_id.encode()
        leader = leader if name == "b" else joined
        error = world.ask(world.group.heartbeat, old.member_id, name, 1)
        assert error is ErrorCode.FENCED_INSTANCE_ID


def test_a_static_member_need_not_know_what_it_had_before_it_restarted(world):
    """Consumers in Java name it with their topics: their partitions, and the generation."""

    def offer(partitions, generation, topic=b"orders"):
        metadata = b"\0\3\0\0\0\1\0\6" + topic + b"\xff\xff\xff\xff"
        owned = b"\0\0\0\1\0\6" + topic + b"\0\0\0\1\0\0\0\0" if partitions else b"\0\0\0\0"
        return (("range", metadata + owned + generation.to_bytes(4, "big", signed=True) + b"\xff\xff"),)

    first = world.join("a", static=True, protocols=offer(1, 7))
    world.pass_time(FIRST_JOIN_S)
    world.sync(world.responses[first])
    joined = world.responses[world.join("a", static=True, protocols=offer(0, -1))]
    assert joined.generation == world.responses[first].generation
    assert world.responses[world.sync(joined)].assignment
    joined = world.responses[world.join("a", static=True, protocols=offer(0, -1, b"others"))]
    assert joined.generation > world.responses[first].generation


def test_a_static_member_that_restarts_on_another_host_is_shown_there(world):
    """With its new timeouts, also at the next coordinator."""
    world.stable("a", static=True)
    world.join("a", static=True, client_id="new", client_host="/127.0.0.2", session_s=2 * SESSION_S)
    [member] = world.records[-1].record.members
    assert (member.client_id, member.client_host, member.session_s) == ("new", "/127.0.0.2", 2 * SESSION_S)
    world.pass_time(SESSION_S + 1)
    assert member.member_id in world.group.members


def test_a_static_member_gets_its_new_id_after_it_was_stored(world):
    world.stable("a", static=True)
    world.stores = False
    caller = world.join("a", static=True)
    assert caller not in world.responses
    world.group.stored(world.records[-1].number, world.now_s)
    world._drain()
    assert world.responses[caller].member_id == world.records[-1].record.members[0].member_id


def test_a_static_member_with_other_topics_begins_a_rebalance(world):
    leader, _ = world.stable("a", "b", static=True)
    caller = world.join("b", static=True, protocols=(("range", b"more topics"),))
    assert caller not in world.responses
    again = world.join("a", leader.member_id, static=True)
    assert world.responses[caller].generation == world.responses[again].generation == 2


def test_a_static_member_keeps_its_place_until_its_session_ends(world):
    a, b = world.stable("a", "b", static=True)
    assert world.ask(world.group.leave, [("", "a"), ("", "unknown")]) == [
        ErrorCode.NONE, ErrorCode.UNKNOWN_MEMBER_ID,
    ]  # fmt: skip
    joined = world.responses[world.join("b", b.member_id, static=True)]
    assert joined.members == ((b.member_id, "b", b"topics"),)
    assert a.member_id not in world.group.members


def test_a_second_client_with_the_same_instance_id_replaces_one_that_waits(world):
    first = world.join("a", static=True)
    second = world.join("a", static=True)
    assert world.responses[first].error is ErrorCode.FENCED_INSTANCE_ID
    world.pass_time(FIRST_JOIN_S)
    assert world.responses[second].error is ErrorCode.NONE


# --- the next coordinator ---


def test_the_next_coordinator_goes_on_with_the_same_generation(world):
    leader, follower = world.stable("a", "b")
    world.group = ConsumerGroup(world.records[-1].record, world.now_s)
    assert world.group.record() == world.records[-1].record
    world.pass_time(SESSION_S - 1)
    for joined in (leader, follower):
        assert world.ask(world.group.heartbeat, joined.member_id, None, 1) is ErrorCode.NONE
        assert world.responses[world.sync(joined)].assignment == joined.member_id.encode()
    # A follower that was joining when the coordinator moved gets what it had.
    assert world.responses[world.join("b", follower.member_id)].generation == 1


def test_a_static_member_whose_new_id_was_not_stored_joins_again(world):
    """To "fenced" its client would end for good."""
    world.stable("a", static=True)
    before = world.records[-1].record
    restarted = world.responses[world.join("a", static=True, protocols=(("range", b"more topics"),))]
    assert restarted.error is ErrorCode.NONE
    world.group = ConsumerGroup(before, world.now_s)
    error = world.ask(world.group.heartbeat, restarted.member_id, "a", restarted.generation)
    assert error is ErrorCode.UNKNOWN_MEMBER_ID


# --- requests that do not fit ---


def test_commits_are_accepted_from_members_and_for_groups_without_any(world):
    assert world.ask(world.group.commit, "", None, -1) is ErrorCode.NONE
    a, b = world.stable("a", "b")
    assert world.ask(world.group.commit, "", None, -1) is ErrorCode.UNKNOWN_MEMBER_ID
    assert world.ask(world.group.commit, a.member_id, None, 0) is ErrorCode.ILLEGAL_GENERATION
    waiting = world.enter("c")
    assert world.ask(world.group.commit, a.member_id, None, 1) is ErrorCode.NONE
    rejoined(world, a), rejoined(world, b)
    assert world.ask(world.group.commit, a.member_id, None, 2) is ErrorCode.REBALANCE_IN_PROGRESS
    assert waiting in world.responses


def test_the_number_of_members_is_limited(world, monkeypatch):
    monkeypatch.setattr(group_module, "MEMBERS_MAX", 3)
    late = world.responses[world.join("late")]
    for name in "abc":
        world.join(name, confirms_id=False)
    assert world.responses[world.join("more")].error is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert world.responses[world.join("late", late.member_id)].error is ErrorCode.GROUP_MAX_SIZE_REACHED


def test_a_client_that_asks_for_ids_and_never_joins_keeps_no_place(world, monkeypatch):
    monkeypatch.setattr(group_module, "MEMBERS_MAX", 3)
    (a,) = world.stable("a")
    asked = [world.responses[world.join("lost")] for _ in range(10)]
    assert {one.error for one in asked} == {ErrorCode.MEMBER_ID_REQUIRED}
    waiting = world.enter("b")
    rejoined(world, a)
    world.pass_time(INVITED_S)
    assert world.responses[waiting].error is ErrorCode.NONE


def test_a_member_that_offers_little_fits_whatever_others_offer(world):
    """Consumers offer more after an assignment, and end for good when they are refused."""

    def offer(size_bytes):
        return (("range", bytes(size_bytes)),)

    share = METADATA_BYTES_MAX // 4
    waiting = [world.enter("greedy", protocols=offer(3 * share)), world.enter("small", protocols=offer(share // 2))]
    world.pass_time(FIRST_JOIN_S)
    greedy, small = (world.responses[caller] for caller in waiting)
    world.sync(greedy), world.sync(small)
    assert world.responses[world.join("other", protocols=offer(3 * share))].error is ErrorCode.GROUP_MAX_SIZE_REACHED
    again = world.responses[world.join("small", small.member_id, protocols=offer(share))]
    assert (again.error, [member_id for member_id, _, _ in again.members]) == (ErrorCode.NONE, [small.member_id])
    assert world.ask(world.group.heartbeat, greedy.member_id, None, 1) is ErrorCode.UNKNOWN_MEMBER_ID
    back = world.responses[world.join("greedy", protocols=offer(3 * share))]
    assert back.error is ErrorCode.GROUP_MAX_SIZE_REACHED


def test_one_host_does_not_take_the_room_of_all_groups():
    capacity = MemberBudget(10 * MEMBER_BYTES)

    def join(host, groups):
        """How many of so many new groups accept a member."""
        errors = []
        for _ in range(groups):
            world = World()
            world.group = ConsumerGroup(capacity=capacity)
            worlds.append(world)
            world.join("a", confirms_id=False, client_host=host)
            world.pass_time(FIRST_JOIN_S)
            errors.append(world.responses[1].error)
        assert set(errors) <= {ErrorCode.NONE, ErrorCode.GROUP_MAX_SIZE_REACHED}
        return errors.count(ErrorCode.NONE)

    worlds = []
    assert join("greedy", 20) == 9
    assert join("other", 20) == 4
    assert join("greedy", 1) == 0
    for world in worlds:
        world.group.close()
    assert (capacity.used_bytes, join("greedy", 1)) == (0, 1)


def test_a_session_timeout_has_limits(world):
    for session_s in (0.0, 1e6):
        assert world.responses[world.join("a", session_s=session_s)].error is ErrorCode.INVALID_SESSION_TIMEOUT


def test_a_client_that_cannot_confirm_its_id_joins_at_once(world):
    caller = world.join("a", confirms_id=False)
    world.pass_time(FIRST_JOIN_S)
    assert isinstance(world.responses[caller], JoinResult)
    assert world.responses[caller].error is ErrorCode.NONE


def test_what_members_offer_is_limited(world):
    """All of it is compared at each join, kept in memory, and stored in one message."""
    many = tuple((str(number), b"") for number in range(PROTOCOLS_MAX + 1))
    assert world.responses[world.join("a", protocols=many)].error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    long = "x" * METADATA_BYTES_MAX
    assert world.responses[world.join("a", protocols=((long, b""),))].error is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert world.responses[world.join(long, static=True)].error is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert world.responses[world.join("a", protocols=many[1:])].error is ErrorCode.MEMBER_ID_REQUIRED


def test_an_id_that_was_given_to_a_dynamic_member_is_not_valid_for_a_static_one(world):
    """Two members with one instance id would end the group's timer when they vanish."""
    world.stable("a", static=True)
    invited = world.responses[world.join("b")]
    joined = world.responses[world.join("a", invited.member_id, static=True)]
    assert joined.error is ErrorCode.UNKNOWN_MEMBER_ID
    world.pass_time(REBALANCE_S + 2 * SESSION_S)
    assert world.group.state is GroupState.EMPTY
