"""Consumers that come, vanish and restart at random, while their coordinator moves: the group becomes stable again."""

import random

from magnetar.kafka.groups.events import GroupRecord, GroupState, JoinRequest, StoreGroup
from magnetar.kafka.groups.group import ConsumerGroup
from magnetar.kafka.groups.member import MEMBER_BYTES, REBALANCE_MIN_S
from magnetar.kafka.protocol.errors import ErrorCode

SESSION_S = 10.0
REBALANCE_S = 20.0
PROTOCOLS = (("range", b"topics"),)


class Member:
    """Does what Kafka's consumers do, one step a second. `waits`: its request that is not answered."""

    def __init__(self, name, *, is_static):
        self.name = name
        self.instance_id = name if is_static else None
        self.member_id, self.generation, self.assignment = "", -1, None
        self.waits, self.joined = 0, None

    def step(self, world):
        if self.waits:
            response = world.responses.pop(self.waits, None)
            if response is not None:
                self.waits = 0
                self.answered(response, world)
        elif self.assignment is None:
            self.join(world)
        else:
            group, now_s = world.group, world.now_s
            self.failed(group.heartbeat(self.member_id, self.instance_id, self.generation, now_s))

    def join(self, world):
        self.assignment, self.waits = None, world.caller()
        request = JoinRequest(
            self.waits, self.member_id, f"{self.name}-{self.waits}", self.instance_id, self.name, "",
            SESSION_S, REBALANCE_S, "consumer", PROTOCOLS,
        )  # fmt: skip
        self.joined = None
        world.group.join(request, world.now_s)

    def answered(self, response, world):
        if response.error is ErrorCode.MEMBER_ID_REQUIRED:
            self.member_id = response.member_id
        elif response.error is not ErrorCode.NONE:
            self.failed(response.error)
        elif self.joined is None:
            self.joined, self.member_id, self.generation = response, response.member_id, response.generation
            assigned = {member_id: b"%d" % response.generation for member_id, _, _ in response.members}
            self.waits = world.caller()
            world.group.sync(self.waits, self.member_id, self.instance_id, self.generation, assigned, world.now_s)
        else:
            self.assignment = response.assignment

    def failed(self, error):
        if error is not ErrorCode.NONE:
            assert error is not ErrorCode.FENCED_INSTANCE_ID, "no other client has its instance id"
            self.assignment = self.joined = None
        if error is ErrorCode.UNKNOWN_MEMBER_ID:
            self.member_id = ""


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.group = ConsumerGroup()
        self.now_s, self.callers, self.responses = 0.0, 0, {}
        self.stored, self.storing = GroupRecord(), []
        self.members = []

    def caller(self):
        self.callers += 1
        return self.callers

    def step(self):
        self.now_s += 1
        for member in self.members:
            member.step(self)
        if (due_s := self.group.due_at()) is not None and due_s <= self.now_s:
            self.group.tick(self.now_s)
            assert (self.group.due_at() or self.now_s + 1) > self.now_s, "a timer that changes nothing"
        if self.storing and self.rng.random() < 0.7:
            for effect in self.storing:
                self.stored = effect.record
                self.group.stored(effect.number, self.now_s)
            self.storing = []
        for effect in self.group.take():
            if isinstance(effect, StoreGroup):
                self.storing.append(effect)
            else:
                assert effect.caller not in self.responses
                self.responses[effect.caller] = effect

    def disturb(self):
        match self.rng.randrange(6):
            case 0 if self.members:  # It is killed; the coordinator may notice that its connection is lost.
                member = self.members.pop(self.rng.randrange(len(self.members)))
                if member.waits and self.rng.random() < 0.5:
                    self.group.gone(member.waits, self.now_s)
            case 1 if self.members:  # It restarts.
                at = self.rng.randrange(len(self.members))
                old = self.members[at]
                self.members[at] = Member(old.name, is_static=old.instance_id is not None)
            case 2:  # The coordinator moves. Its clients repeat what was not answered.
                self.group, self.storing, self.responses = ConsumerGroup(self.stored, self.now_s), [], {}
                for member in self.members:
                    if member.waits:
                        member.waits, member.joined, member.assignment = 0, None, None
            case 3 if self.members:
                member = self.rng.choice(self.members)
                if member.member_id and not member.waits:
                    self.group.leave([(member.member_id, member.instance_id)], self.now_s)
                    self.members.remove(member)
            case _ if len(self.members) < 5:
                self.members.append(Member(f"c{self.caller()}", is_static=self.rng.random() < 0.4))


def test_whatever_happens_the_living_members_share_one_generation_afterwards():
    for seed in range(100):
        world = World(seed)
        for _ in range(60):
            if world.rng.random() < 0.3:
                world.disturb()
            world.step()
        for _ in range(round(2 * (SESSION_S + REBALANCE_S + REBALANCE_MIN_S))):
            world.step()
        group = world.group
        assert group.state is (GroupState.STABLE if world.members else GroupState.EMPTY), seed
        assert {member.member_id for member in world.members} == set(group.members), seed
        assert {member.generation for member in world.members} <= {group.generation}, seed
        for member in world.members:
            assert member.assignment == group.members[member.member_id].assignment != b"", seed
        taken = [one.offered_bytes + len(one.assignment) + MEMBER_BYTES for one in group.members.values()]
        assert group._capacity.used_bytes == sum(taken), seed
        assert ConsumerGroup(world.stored).record() == group.record() == world.stored, seed
