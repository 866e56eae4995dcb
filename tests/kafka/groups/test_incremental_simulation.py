"""Seeded runs of an incremental group with lost responses, crashes, changing topics and new coordinators.

The checks use only what the clients have been told, and not the group's own record of who owns what.
"""

import os
import random
from dataclasses import dataclass, field

import pytest

from magnetar.kafka.groups.events import GroupState
from magnetar.kafka.groups.incremental.codec import decode_header, decode_member, encode_header, encode_member
from magnetar.kafka.groups.incremental.group import IncrementalGroup
from magnetar.kafka.groups.incremental.records import (
    AWAY_EPOCH,
    LEAVE_EPOCH,
    GroupHeader,
    Heartbeat,
    HeartbeatRejected,
    Subscription,
    Topic,
)
from magnetar.kafka.groups.member_budget import MemberBudget
from magnetar.kafka.protocol.errors import ErrorCode

SEEDS = 40 * int(os.environ.get("EXAMPLES_FACTOR", "1"))
STEPS = 300
SESSION_S, REBALANCE_S = 45.0, 20.0
NAMES = ("a1", "a2", "b1")
EMPTY = frozenset()


@dataclass
class Client:
    """A consumer. It consumes `owned`, and changes that to `told` some time after a response."""

    member_id: str
    instance_id: str | None
    assignor: str | None
    subscription: Subscription
    forbidden: str
    epoch: int = 0
    owned: frozenset = EMPTY
    told: frozenset = EMPTY
    sent: frozenset | None = None
    """The partitions in the last request that got a response, or None if the next request must have all fields."""
    commits: set = field(default_factory=set)
    """Each epoch and partition with which a delayed commit could still arrive."""


class World:
    def __init__(self, seed):
        self.rng, self.now_s, self.numbers = random.Random(seed), 0.0, iter(range(10**9))
        self.budget = MemberBudget()
        self.group = IncrementalGroup(GroupHeader(), (), 0.0, SESSION_S, self.budget)
        self.topics, self.clients, self.gone = {}, [], []
        self.header, self.stored, self.writes = encode_header(GroupHeader(), 0), {}, []

    # --- the coordinator ---

    def write(self):
        members = self.group.members
        if changes := {key: encode_member(members[key]) if key in members else None for key in self.group.unstored}:
            self.writes.append((encode_header(self.group.header(), 0), changes))
        self.group.mark_stored()

    def make_durable(self, count):
        for header, changes in self.writes[:count]:
            self.header = header
            self.stored = {key: value for key, value in (self.stored | changes).items() if value is not None}
        del self.writes[:count]

    def fail_over(self):
        self.make_durable(self.rng.randint(0, len(self.writes)))
        self.writes.clear()
        self.group.close()
        members = map(decode_member, self.stored.values())
        self.group = IncrementalGroup(decode_header(self.header), members, self.now_s, SESSION_S, self.budget)
        for client in self.clients:
            client.sent = None

    def wait(self, seconds):
        self.now_s += seconds
        if (due_s := self.group.due_at()) is not None and due_s <= self.now_s:
            self.group.tick(self.now_s)

    def ask(self, request, *, is_lost):
        result = self.group.heartbeat(request, self.now_s)
        self.write()
        if not is_lost and any(request.member_id in changes for _, changes in self.writes):
            self.make_durable(len(self.writes))
        return None if is_lost else result

    # --- clients ---

    def topics_of(self, client):
        names, pattern = client.subscription
        return {
            key: topic
            for key, topic in self.topics.items()
            if topic.name in names or (pattern and topic.name.startswith(pattern) and topic.name != client.forbidden)
        }

    def heartbeat(self, client, *, is_lost=False):
        owned = None if client.sent == client.owned else client.owned
        request = Heartbeat(
            client.member_id, client.epoch, client.instance_id, None, "", "", REBALANCE_S, client.assignor,
            client.subscription, self.topics_of(client), owned,
        )  # fmt: skip
        client.sent = None
        try:
            result = self.ask(request, is_lost=is_lost)
        except HeartbeatRejected as rejected:
            if rejected.error is ErrorCode.FENCED_MEMBER_EPOCH:
                raise  # Neither a lost response nor a new coordinator may fence a member.
            client.epoch, client.owned, client.told = 0, EMPTY, EMPTY
            if rejected.error is not ErrorCode.UNKNOWN_MEMBER_ID:
                self.crash(client)
            return
        if result is not None:
            assert result.epoch >= client.epoch
            client.epoch, client.sent = result.epoch, client.owned
            if result.assignment is not None:
                assert all(self.group.topics[key].name != client.forbidden for key, _ in result.assignment)
                client.told = result.assignment
            client.owned |= client.told

    def a_subscription(self, forbidden):
        names = frozenset(name for name in NAMES if name != forbidden and self.rng.random() < 0.5)
        return Subscription(names, self.rng.choice(["", "a"]))

    def start(self):
        instance_id, assignor = self.rng.choice([None, None, "x", "y"]), self.rng.choice([None, None, "range"])
        forbidden = self.rng.choice(["", "a2"])
        client = Client(f"m{next(self.numbers)}", instance_id, assignor, self.a_subscription(forbidden), forbidden)
        self.clients.append(client)

    def stop(self, client):
        self.crash(client)
        client.owned, client.commits = EMPTY, set()
        epoch = AWAY_EPOCH if client.instance_id else LEAVE_EPOCH
        if client.member_id in self.group.members:
            self.ask(Heartbeat(client.member_id, epoch, client.instance_id), is_lost=self.rng.random() < 0.3)

    def crash(self, client):
        """The client sends no more heartbeats, but may still consume and commit."""
        self.clients.remove(client)
        self.gone = [*self.gone[-3:], client]

    def change_topic(self):
        name = self.rng.choice(NAMES)
        key = next((key for key, topic in self.topics.items() if topic.name == name), None)
        if key is None:
            self.topics[b"%d" % next(self.numbers)] = Topic(name, self.rng.randint(1, 6))
        elif self.rng.random() < 0.3:
            del self.topics[key]
        else:
            self.topics[key] = Topic(name, self.topics[key].partitions + 1)

    # --- a run ---

    def step(self):
        rng, chance = self.rng, self.rng.random()
        client = rng.choice(self.clients) if self.clients else None
        if client is None or (chance < 0.06 and len(self.clients) < 6):
            self.start()
        elif chance < 0.60:
            self.heartbeat(client, is_lost=rng.random() < 0.2)
        elif chance < 0.78:
            client.owned = client.told
        elif chance < 0.81:
            rng.choice([self.stop, self.stop, self.crash])(client)
        elif chance < 0.83:
            client.subscription = self.a_subscription(client.forbidden)
        elif chance < 0.88:
            self.change_topic()
        elif chance < 0.90:
            self.fail_over()
        else:
            self.wait(rng.choice([1, 1, 1, 5, 15]))

    def may_commit(self, client, epoch):
        return self.group.commit(client.member_id, client.instance_id, epoch, self.now_s) is ErrorCode.NONE

    def check(self):
        owners = {}
        for client in (*self.clients, *self.gone):
            if client.member_id in self.group.members:
                for partition in client.owned:
                    assert owners.setdefault(partition, client) is client, "a partition has two owners"
                    client.commits.add((client.epoch, partition))
        for client in (*self.clients, *self.gone):
            member = self.group.members.get(client.member_id)
            for epoch, partition in client.commits:
                if owners.get(partition, client) is not client and (member is None or epoch != member.epoch):
                    assert not self.may_commit(client, epoch), "a former owner can overwrite an offset"

    def settle(self):
        """Without faults, the group reaches an assignment of all partitions, which a new coordinator keeps."""
        for _ in range(14):
            self.wait(5)
            for client in list(self.clients):
                self.heartbeat(client)
                client.owned = client.told
                self.check()
        assert self.group.state is (GroupState.STABLE if self.clients else GroupState.EMPTY)
        wanted = {key: topic for client in self.clients for key, topic in self.topics_of(client).items()}
        consumed = sorted(partition for client in self.clients for partition in client.owned)
        assert consumed == sorted((key, number) for key, topic in wanted.items() for number in range(topic.partitions))
        assert all(key in self.topics_of(client) for client in self.clients for key, _ in client.owned)
        assert all(self.may_commit(client, client.epoch) for client in self.clients)
        before = self.group
        self.write()
        self.make_durable(len(self.writes))
        self.fail_over()
        assert (self.group.members, self.group.targets) == (before.members, before.targets)
        self.group.close()
        assert self.budget.used_bytes == 0


def run(seed):
    world = World(seed)
    for _ in range(STEPS):
        world.step()
        world.check()
    world.settle()


@pytest.mark.slow
def test_no_partition_has_two_owners_and_every_partition_gets_one():
    for seed in range(SEEDS):
        try:
            run(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def test_the_checks_notice_a_coordinator_that_does_not_wait_for_a_release(monkeypatch):
    put = IncrementalGroup._put
    monkeypatch.setattr(IncrementalGroup, "_put", lambda group, member: put(group, member._replace(revoking=EMPTY)))
    with pytest.raises(AssertionError, match="two owners"):
        list(map(run, range(SEEDS)))
